//! Sends a write again to a replica that lacks some of its withheld layers (`object/src/transfer.rs`).
//!
//! A replica lacks a layer if it was down, if it is a fallback, or if the write has overtaken the larger write that created
//! the layer. It then rejects every write to the key. Answering each with the layer would delay it even more. A write
//! therefore waits if another put is already sending one of its missing layers, and is then sent again unchanged.

use gramme_base::debug_panic;
use gramme_object::MessageObject;
use gramme_ring::NodeId;
use gramme_shard::ShardContext;
use gramme_step::RequestId;
use gramme_vclock::Dot;

use super::{PendingPut, PreparedWrite, Stage, send_write};
use crate::Coordinator;
use crate::table::Entry;

/// The state of a write that a replica has rejected because it lacks layers.
#[derive(Debug)]
pub(super) struct Resend {
    node: NodeId,
    /// The layers that were added for the replica. Their encoding is not kept, because no memory limit would count it.
    added: Vec<Dot>,
    /// The put that is sending a missing layer, or `None` if the write is in flight.
    awaited: Option<RequestId>,
}

impl PreparedWrite {
    /// Returns the object to send to `node`.
    pub(super) fn object_for(&self, node: NodeId) -> MessageObject {
        let extended = self.resend_to(node).and_then(|resend| self.object.with_layers(&resend.added));
        extended.as_ref().unwrap_or(&self.object).to_message()
    }

    fn is_withheld(&self, node: NodeId, dot: Dot) -> bool {
        self.object.is_withheld(dot) && self.resend_to(node).is_none_or(|resend| !resend.added.contains(&dot))
    }

    fn resend_to(&self, node: NodeId) -> Option<&Resend> {
        self.resends.iter().find(|resend| resend.node == node)
    }

    fn is_awaiting_layers(&self, node: NodeId) -> bool {
        self.resend_to(node).is_some_and(|resend| resend.awaited.is_some())
    }
}

impl PendingPut {
    /// Returns `true` if one of `layers` is in flight to `node` as part of this put.
    fn is_sending(&self, node: NodeId, layers: &[Dot]) -> bool {
        self.write().is_some_and(|write| {
            let is_sent = |dot: &Dot| write.state.versions().is_live(*dot) && !write.is_withheld(node, *dot);
            self.fsm.is_pending(node) && !write.is_awaiting_layers(node) && layers.iter().any(is_sent)
        })
    }
}

impl Coordinator {
    /// Asserts that a put waits for layers only while the put that sends them has no reply.
    pub(crate) fn assert_layers_in_flight(&self) {
        for resend in self.puts.iter().filter_map(|put| put.write()).flat_map(|write| &write.resends) {
            let is_pending = |id| self.puts.get(id).is_some_and(|put| put.is_waiting_for(resend.node));
            assert!(resend.awaited.is_none_or(is_pending), "no put is sending the layers");
        }
    }

    /// Handles the reply of a replica that lacks the layers `missing`. Returns `false` if it counts as a failure of the write.
    pub(super) fn supply_layers(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        missing: &[Dot],
    ) -> bool {
        let Some(put) = self.puts.get(id).filter(|put| put.is_waiting_for(node)) else { return false };
        let is_sender = |other: &&Entry<PendingPut>| {
            other.id() != id && other.hashed_key.key == put.hashed_key.key && other.is_sending(node, missing)
        };
        let awaited = self.puts.iter().find(is_sender).map(Entry::id);
        let Some(put) = self.puts.get_mut(id) else {
            debug_panic!("the put has ended");
            return false;
        };
        let Stage::Replicating(write, _) = &mut put.stage else { return false };
        if write.is_awaiting_layers(node) || !missing.iter().any(|dot| write.is_withheld(node, *dot)) {
            // The network may have duplicated an earlier reply.
            return write.resend_to(node).is_some();
        }
        let mut added = write.resend_to(node).map(|resend| resend.added.clone()).unwrap_or_default();
        if awaited.is_none() {
            added.extend_from_slice(missing);
        }
        write.resends.retain(|resend| resend.node != node);
        write.resends.push(Resend { node, added, awaited });
        if awaited.is_some() {
            self.has_writes_awaiting_layers = true;
        } else {
            local.cx.stats.collection_writes_resent += 1;
            send_write(local.cx, local.cluster, put, node);
        }
        true
    }

    /// Sends the writes again that were waiting for the put `id`, at the replicas for which it `has_ended`.
    pub(super) fn resend_waiting_writes(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        has_ended: impl Fn(NodeId) -> bool,
    ) {
        if !std::mem::take(&mut self.has_writes_awaiting_layers) {
            return;
        }
        for put in self.puts.iter_mut() {
            let Stage::Replicating(write, _) = &mut put.stage else { continue };
            let mut released = Vec::new();
            for resend in &mut write.resends {
                if resend.awaited == Some(id) && has_ended(resend.node) {
                    resend.awaited = None;
                    released.push(resend.node);
                }
                self.has_writes_awaiting_layers |= resend.awaited.is_some();
            }
            for node in released {
                send_write(local.cx, local.cluster, put, node);
            }
        }
    }
}
