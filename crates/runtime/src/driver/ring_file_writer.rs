//! Keeps the ring file up to date, so that a node that loses its data directory can still find its cluster.
//!
//! The initial member's original ring file lists only that member. With that file and an empty disk, the node
//! would form a separate cluster. The file is therefore rewritten whenever the stored layout or a node's
//! address changes.

use std::collections::BTreeMap;
use std::path::PathBuf;

use gramme_api::SigningKeys;
use gramme_config::ring_file::RingFile;
use gramme_ring::change::LayoutId;
use gramme_ring::{Layout, NodeId};
use gramme_wire::client::RingReply;
use tokio::task::JoinHandle;

/// A writer that updates the ring file in the background when the layout or addresses change.
pub(super) struct RingFileWriter {
    path: PathBuf,
    signing_keys: SigningKeys,
    /// The layout ID and node addresses that were last written to the ring file.
    written: (LayoutId, Vec<(NodeId, Vec<String>)>),
    /// The last logged summary of the cluster layout's members, replication factor and partition count, kept
    /// so that only changes are logged.
    logged_summary: String,
    write_task: Option<JoinHandle<()>>,
}

impl RingFileWriter {
    pub(super) fn new(path: PathBuf, file: &RingFile) -> Self {
        let written = (file.ring.layout.id(), file.ring.addresses.clone());
        let summary = layout_summary(&file.ring.layout);
        Self {
            path,
            signing_keys: file.signing_keys.clone(),
            written,
            logged_summary: summary,
            write_task: None,
        }
    }

    /// Rewrites the file of the cluster layout and node addresses (ring file) in the background if it is out
    /// of date. Does nothing while an earlier write is still running.
    ///
    /// Each node's address in `last_reached` is stored after its advertised addresses, because host names may
    /// not resolve at the next restart.
    pub(super) fn update(
        &mut self,
        layout: &Layout,
        ring: &RingReply,
        mut addresses: Vec<(NodeId, Vec<String>)>,
        last_reached: &BTreeMap<NodeId, String>,
    ) {
        let is_writing = self.write_task.as_ref().is_some_and(|task| !task.is_finished());
        for (node, own) in &mut addresses {
            let last_reached = last_reached.get(node).filter(|last_reached| !own.contains(last_reached));
            own.extend(last_reached.cloned());
        }
        if is_writing || self.written.0 == layout.id() && self.written.1 == addresses {
            return;
        }
        let summary = layout_summary(layout);
        if self.logged_summary != summary {
            tracing::info!("the layout is now version {}: {summary}", layout.version());
            self.logged_summary = summary;
        }
        self.written = (layout.id(), addresses.clone());
        let file = RingFile {
            ring: RingReply { layout: layout.clone(), addresses, ..ring.clone() },
            signing_keys: self.signing_keys.clone(),
        };
        let path = self.path.clone();
        self.write_task = Some(tokio::task::spawn_blocking(move || {
            if let Err(error) = file.write(&path) {
                tracing::warn!("cannot update the ring file: {error:#}");
            }
        }));
    }
}

/// Summarizes a layout's members, replication factor and partition count for the log.
fn layout_summary(layout: &Layout) -> String {
    let members: Vec<String> = layout.members().iter().map(|member| member.id.to_string()).collect();
    let moves = if layout.transferring().next().is_some() { ", some of which change owners" } else { "" };
    let count = members.len();
    let partitions = layout.partitions().len();
    let n = layout.replication_factor();
    format!("{count} members ({}), N = {n}, {partitions} partitions{moves}", members.join(", "))
}
