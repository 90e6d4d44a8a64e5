//! Sends a write again to a replica that lacks some of its withheld layers (`object/src/transfer.rs`).
//!
//! A replica lacks a layer if it was down, if it is a fallback, or if the write has overtaken the larger write that created
//! the layer. It then rejects every write to the key. Answering each with the layer would delay it even more. A write
//! therefore waits while one of its missing layers is in transit (`step/src/transit.rs`), and is then sent again unchanged.

use std::borrow::Cow;

use gramme_object::OutgoingObject;
use gramme_ring::NodeId;
use gramme_shard::ShardContext;
use gramme_step::{Copies, RequestId, StepContext};
use gramme_vclock::Dot;

use super::{PendingPut, PreparedWrite, Stage, send_write};
use crate::Coordinator;

/// The state of a write that a replica has rejected because it lacks layers.
#[derive(Debug)]
pub(super) struct Resend {
    node: NodeId,
    /// The layers that were added for the replica. Their encoding is not kept, because no memory limit would count it.
    added: Vec<Dot>,
    /// The missing layers, if the write waits for one of them. Empty if the write is in flight.
    awaited: Vec<Dot>,
}

impl PreparedWrite {
    /// Returns the object to send to `node`.
    pub(super) fn object_for(&self, node: NodeId) -> Cow<'_, OutgoingObject> {
        let extended = self.resend_to(node).and_then(|resend| self.object.with_layers(&resend.added));
        extended.map_or(Cow::Borrowed(&self.object), Cow::Owned)
    }

    /// Returns the versions that the object for `node` may have.
    pub(super) fn dots_for(&self, node: NodeId) -> impl Iterator<Item = Dot> {
        self.state.versions().dots().filter(move |dot| !self.is_withheld(node, *dot))
    }

    fn is_withheld(&self, node: NodeId, dot: Dot) -> bool {
        self.object.is_withheld(dot) && self.resend_to(node).is_none_or(|resend| !resend.added.contains(&dot))
    }

    fn resend_to(&self, node: NodeId) -> Option<&Resend> {
        self.resends.iter().find(|resend| resend.node == node)
    }
}

impl PendingPut {
    /// Returns `true` if the put must wait because one of `layers` is in transit to `node`.
    fn must_await(&self, cx: &StepContext, node: NodeId, layers: &[Dot]) -> bool {
        // A client must not wait for background work, which all other requests overtake.
        let copies = if self.fsm.has_responded() { Copies::All } else { Copies::Writes };
        cx.transit.has_any(node, self.hashed_key.hash, layers.iter().copied(), copies, cx.now.monotonic)
    }
}

impl Coordinator {
    /// Handles the reply of a replica that lacks the layers `missing`. Returns `false` if it counts as a failure of the write.
    pub(super) fn supply_layers(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        missing: &[Dot],
    ) -> bool {
        let Some(put) = self.puts.get_mut(id).filter(|put| put.is_waiting_for(node)) else { return false };
        let must_wait = put.must_await(local.cx, node, missing);
        let Stage::Replicating(write, _) = &mut put.stage else { return false };
        let is_waiting = write.resend_to(node).is_some_and(|resend| !resend.awaited.is_empty());
        if is_waiting || !missing.iter().any(|dot| write.is_withheld(node, *dot)) {
            // The network may have duplicated an earlier reply.
            return write.resend_to(node).is_some();
        }
        let mut added = write.resend_to(node).map(|resend| resend.added.clone()).unwrap_or_default();
        write.resends.retain(|resend| resend.node != node);
        if must_wait {
            write.resends.push(Resend { node, added, awaited: missing.to_vec() });
            self.has_writes_awaiting_layers = true;
        } else {
            added.extend_from_slice(missing);
            write.resends.push(Resend { node, added, awaited: Vec::new() });
            local.cx.stats.collection_writes_resent += 1;
            send_write(local.cx, local.cluster, put, node);
        }
        true
    }

    /// Sends the writes again whose missing layers are no longer in transit.
    pub fn resend_waiting_writes(&mut self, local: &mut ShardContext<'_>) {
        if !std::mem::take(&mut self.has_writes_awaiting_layers) {
            return;
        }
        for put in self.puts.iter_mut() {
            let resends = put.write().into_iter().flat_map(|write| &write.resends);
            let mut released = Vec::new();
            for Resend { node, awaited, .. } in resends.filter(|resend| !resend.awaited.is_empty()) {
                if put.must_await(local.cx, *node, awaited) {
                    self.has_writes_awaiting_layers = true;
                } else if put.fsm.is_pending(*node) {
                    released.push(*node);
                }
            }
            for node in released {
                if let Stage::Replicating(write, _) = &mut put.stage
                    && let Some(resend) = write.resends.iter_mut().find(|resend| resend.node == node)
                {
                    resend.awaited.clear();
                }
                send_write(local.cx, local.cluster, put, node);
            }
        }
    }
}
