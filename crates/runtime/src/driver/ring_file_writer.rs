//! Keeps the ring file up to date, so that a node that loses its data still knows its cluster.
//!
//! The founder's original ring file lists only the founder. With that file and an empty disk, the node would form a cluster
//! of its own. So the file is rewritten whenever the stored layout or a node's address changes.

use std::collections::BTreeMap;
use std::path::PathBuf;

use gramme_api::Secrets;
use gramme_config::ring_file::RingFile;
use gramme_ring::change::Rank;
use gramme_ring::{Layout, NodeId};
use gramme_wire::client::RingReply;
use tokio::task::JoinHandle;

/// Writes the ring file.
pub(super) struct Memory {
    path: PathBuf,
    secrets: Secrets,
    /// The layout's rank and the addresses in the file.
    written: (Rank, Vec<(NodeId, Vec<String>)>),
    /// What was logged of the layout.
    shape: String,
    writing: Option<JoinHandle<()>>,
}

impl Memory {
    pub(super) fn new(path: PathBuf, file: &RingFile) -> Self {
        let written = (file.ring.layout.rank(), file.ring.addresses.clone());
        let shape = shape(&file.ring.layout);
        Self { path, secrets: file.secrets.clone(), written, shape, writing: None }
    }

    /// Rewrites the file in the background if it is out of date. Does nothing while an earlier write is still running.
    ///
    /// The last address at which a node was `reached` follows its own ones, as names may not resolve at the next start.
    pub(super) fn keep(
        &mut self,
        layout: &Layout,
        ring: &RingReply,
        mut addresses: Vec<(NodeId, Vec<String>)>,
        reached: &BTreeMap<NodeId, String>,
    ) {
        let is_writing = self.writing.as_ref().is_some_and(|writing| !writing.is_finished());
        for (node, own) in &mut addresses {
            let reached = reached.get(node).filter(|reached| !own.contains(reached));
            own.extend(reached.cloned());
        }
        if is_writing || self.written.0 == layout.rank() && self.written.1 == addresses {
            return;
        }
        let shape = shape(layout);
        if self.shape != shape {
            tracing::info!("the layout is now version {}: {shape}", layout.version());
            self.shape = shape;
        }
        self.written = (layout.rank(), addresses.clone());
        let file = RingFile {
            ring: RingReply { layout: layout.clone(), addresses, ..ring.clone() },
            secrets: self.secrets.clone(),
        };
        let path = self.path.clone();
        self.writing = Some(tokio::task::spawn_blocking(move || {
            if let Err(error) = file.write(&path) {
                tracing::warn!("cannot update the ring file: {error:#}");
            }
        }));
    }
}

/// What operators change in a layout.
fn shape(layout: &Layout) -> String {
    let members: Vec<String> = layout.members().iter().map(|member| member.id.to_string()).collect();
    let moves = if layout.moving().next().is_some() { ", some of which change owners" } else { "" };
    let (count, partitions, n) = (members.len(), layout.partitions().len(), layout.replicas());
    format!("{count} members ({}), N = {n}, {partitions} partitions{moves}", members.join(", "))
}
