//! Shows each node's copy of a key, to explain the result of a read.
//!
//! All owners and possible fallbacks are asked. A node that has not answered in time is listed with its state. Nothing is
//! merged or repaired.

use std::collections::BTreeMap;
use std::sync::Arc;

use gramme_api::{Explained, Held, Holder, Response};
use gramme_gossip::Opinion;
use gramme_object::Key;
use gramme_quorum::{Failure, GetError, GetReply};
use gramme_ring::NodeId;
use gramme_shard::{Local, request_header};
use gramme_step::{RequestId, Ticket, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Read, ReadReply};

use crate::get::reply_of;
use crate::pending::{Coordinator, Explain};

/// Limit of concurrent explanations.
const UNDER_WAY: usize = 64;

impl Coordinator {
    pub fn start_explain(&mut self, local: &mut Local<'_>, ticket: Ticket, key: Key, timeout: u32) {
        let Local { cx, node, .. } = local;
        let refused = if node.properties(&key).is_none() {
            Some(GetError::UnknownType(key.bucket_type().to_owned()))
        } else {
            (self.explains.len() >= UNDER_WAY).then_some(GetError::Busy)
        };
        if let Some(error) = refused {
            return cx.reply(ticket, Response::Explained(Err(error)));
        }
        let place = node.map.place(key);
        let mut asked: Vec<NodeId> = node.map.holders(place.partition).collect();
        asked.extend(node.map.fallbacks(place.partition).iter());
        let (id, deadline) = (cx.next_request(), cx.after(timeout));
        cx.timers.set(deadline, Timer::Explain(id));
        for &to in &asked {
            let header = request_header(node, place.partition);
            let read = Read { header, key: place.key.clone(), withhold: 0, asked: None };
            cx.send(to, id, u64::from(timeout) * 1_000, PeerMessage::Read(read));
        }
        let held = BTreeMap::new();
        self.explains.insert(id, Explain { ticket, place, asked, held, blocked: None, deadline });
    }

    /// Takes a reply, if it belongs to an explanation.
    pub(crate) fn on_explain_reply(
        &mut self,
        local: &mut Local<'_>,
        from: NodeId,
        id: RequestId,
        mut reply: ReadReply,
    ) {
        let Some(explain) = self.explains.get_mut(&id) else { return };
        let held = match reply_of(&reply.header, &mut reply.object) {
            GetReply::Object(object) => Held::Copy { object: Arc::unwrap_or_clone(object), uncounted: None },
            GetReply::Uncounted(object, why) => {
                Held::Copy { object: Arc::unwrap_or_clone(object), uncounted: Some(why) }
            }
            GetReply::Failed(why) => Held::Unknown(why),
        };
        if let Held::Copy { object, .. } = &held
            && from == local.cx.me()
        {
            explain.blocked = local.shard.blocked(from, &explain.place, object);
        }
        self.note_held(local, id, from, held);
    }

    pub(crate) fn on_explain_failure(
        &mut self,
        local: &mut Local<'_>,
        id: RequestId,
        node: NodeId,
        why: Failure,
    ) {
        self.note_held(local, id, node, Held::Unknown(why));
    }

    fn note_held(&mut self, local: &mut Local<'_>, id: RequestId, node: NodeId, held: Held) {
        let Some(explain) = self.explains.get_mut(&id) else { return };
        if explain.asked.contains(&node) {
            explain.held.entry(node).or_insert(held);
        }
        if explain.held.len() == explain.asked.len() {
            self.on_explain_deadline(local, id);
        }
    }

    pub fn on_explain_deadline(&mut self, local: &mut Local<'_>, id: RequestId) {
        let Some(mut explain) = self.explains.remove(&id) else { return };
        let Local { cx, node, .. } = local;
        cx.timers.cancel(explain.deadline, Timer::Explain(id));
        let partition = explain.place.partition;
        let holder = |&id: &NodeId| {
            let slot = node.map.layout().slot_of(partition, id);
            let state = if id == cx.me() { Opinion::Alive } else { node.peers.state(id) };
            let held = explain.held.remove(&id).unwrap_or(Held::Unknown(Failure::Silent));
            Holder { node: id, slot, state, held }
        };
        let holders = explain.asked.iter().map(holder).collect();
        let epoch = node.map.epoch(partition).version;
        let explained = Explained { partition, epoch, blocked: explain.blocked, holders };
        cx.reply(explain.ticket, Response::Explained(Ok(explained)));
    }
}
