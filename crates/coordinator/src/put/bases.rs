//! Sends the bases of a patched collection to a replica that lacks them.
//!
//! A write that creates a patch leaves out its bases (`object/src/crdt/patch.rs`). A replica lacks one if it was
//! down, if it is a fallback, or if the patch has overtaken the much larger write that created the base. It then
//! rejects every write to the key. Answering each with the whole state would delay the base even more, so at most
//! one whole state per key and replica is in flight. The other writes wait for it, and are then sent again.

use bytes::Bytes;
use gramme_base::debug_panic;
use gramme_ring::NodeId;
use gramme_shard::ShardContext;
use gramme_step::RequestId;

use super::{PendingPut, PreparedWrite, Stage, send_write};
use crate::Coordinator;

/// The state of a write that a replica has rejected because it lacks a base.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BaseTransfer {
    /// Another put is sending the bases.
    Waiting,
    /// This put has sent the whole state.
    Sent,
}

impl PreparedWrite {
    /// Returns the encoded state to send to `node`.
    pub(super) fn object_for(&self, node: NodeId) -> Bytes {
        match self.missing_base.contains(&(node, BaseTransfer::Sent)) {
            true => self.state.encode().into(),
            false => self.object.clone(),
        }
    }
}

impl PendingPut {
    /// Returns `true` if this put has sent a base to `node`, and is waiting for the reply.
    fn is_sending_base(&self, node: NodeId) -> bool {
        self.write().is_some_and(|prepared| {
            let has_base =
                || prepared.state.siblings().iter().any(|(dot, new)| *dot == prepared.dot && new.is_base());
            match prepared.is_partial {
                true => prepared.missing_base.contains(&(node, BaseTransfer::Sent)),
                false => has_base(),
            }
        }) && self.fsm.is_pending(node)
    }
}

impl Coordinator {
    /// Asserts that a put waits for a base only while another put is sending it.
    pub(crate) fn assert_bases_in_flight(&self) {
        for put in self.puts.iter() {
            for &(node, transfer) in put.write().into_iter().flat_map(|write| &write.missing_base) {
                assert!(
                    transfer == BaseTransfer::Sent || self.is_sending_base(put, node),
                    "no put is sending the base"
                );
            }
        }
    }

    /// Returns `true` if any put is sending a base of `put`'s key to `node`.
    fn is_sending_base(&self, put: &PendingPut, node: NodeId) -> bool {
        self.puts
            .iter()
            .any(|other| other.hashed_key.key == put.hashed_key.key && other.is_sending_base(node))
    }

    /// Handles the reply of a replica that lacks a base. Returns `false` if it counts as a failure of the write.
    pub(super) fn supply_base(&mut self, local: &mut ShardContext<'_>, id: RequestId, node: NodeId) -> bool {
        let Some(put) = self.puts.get(id).filter(|put| put.fsm.is_pending(node)) else { return false };
        let is_in_flight = self.is_sending_base(put, node);
        let Some(put) = self.puts.get_mut(id) else {
            debug_panic!("the put has ended");
            return false;
        };
        let Stage::Replicating(prepared @ PreparedWrite { is_partial: true, .. }, _) = &mut put.stage else {
            return false;
        };
        // The network may have duplicated the reply.
        if prepared.missing_base.iter().any(|(other, _)| *other == node) {
            return true;
        }
        if is_in_flight {
            prepared.missing_base.push((node, BaseTransfer::Waiting));
            self.has_writes_awaiting_base = true;
        } else {
            prepared.missing_base.push((node, BaseTransfer::Sent));
            local.cx.stats.collection_bases_sent += 1;
            send_write(local.cx, local.cluster, put, node);
        }
        true
    }

    /// Sends the writes again that were waiting for the put `id`, whose deadline has passed.
    pub(super) fn resend_after_deadline(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(put) = self.puts.get(id).filter(|_| self.has_writes_awaiting_base) else { return };
        for node in put.fsm.participants().collect::<Vec<_>>() {
            self.resend_after_base(local, id, node);
        }
    }

    /// Sends the writes again that were waiting for the put `id`, if that has sent a base to `node` and is about to
    /// receive its reply or failure.
    pub(super) fn resend_after_base(&mut self, local: &mut ShardContext<'_>, id: RequestId, node: NodeId) {
        let sender =
            self.puts.get(id).filter(|put| self.has_writes_awaiting_base && put.is_sending_base(node));
        let Some(key) = sender.map(|put| put.hashed_key.key.clone()) else { return };
        self.has_writes_awaiting_base = false;
        for put in self.puts.iter_mut() {
            let is_same_key = put.hashed_key.key == key;
            let Stage::Replicating(PreparedWrite { missing_base, .. }, _) = &mut put.stage else { continue };
            let count = missing_base.len();
            missing_base.retain(|entry| *entry != (node, BaseTransfer::Waiting) || !is_same_key);
            self.has_writes_awaiting_base |=
                missing_base.iter().any(|(_, state)| *state == BaseTransfer::Waiting);
            if missing_base.len() < count {
                send_write(local.cx, local.cluster, put, node);
            }
        }
    }
}
