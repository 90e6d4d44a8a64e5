//! Explain requests, which report each node's replica of a key to diagnose the result of a read.
//!
//! All owners and candidate fallbacks are queried. A node that does not respond in time is listed with its
//! member state. Nothing is merged or repaired.

use std::collections::BTreeMap;

use gramme_api::{ExplainResult, GcBlocker, HashedKey, ReplicaContent, ReplicaInfo, Response};
use gramme_base::debug_panic;
use gramme_gossip::MemberState;
use gramme_object::Key;
use gramme_quorum::{GetError, ReplicaError};
use gramme_ring::NodeId;
use gramme_shard::{ShardContext, request_header};
use gramme_step::{ClientRequestId, RequestId, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Read, ReadReply, ReadReplyDecoder};

use crate::Coordinator;
use crate::get::to_get_reply;
use crate::route::coordinator_of;
use crate::table::Request;

/// The maximum number of concurrent explain requests.
const MAX_CONCURRENT_EXPLAINS: usize = 64;

/// An in-flight explain request, which reads a key's state on each replica for diagnostics.
#[derive(Debug)]
pub(crate) struct PendingExplain {
    request_id: ClientRequestId,
    pub(crate) hashed_key: HashedKey,
    /// The nodes that an explain request queried for their state of the key, in preference list order.
    queried: Vec<NodeId>,
    contents: BTreeMap<NodeId, ReplicaContent>,
    gc_blockers: Option<Vec<GcBlocker>>,
}

impl Request for PendingExplain {
    const DEADLINE_TIMER: Option<fn(RequestId) -> Timer> = Some(Timer::Explain);
}

impl Coordinator {
    /// Starts an explain request, which reads the state of `key` on each replica for diagnostics. `timeout`
    /// is in milliseconds.
    pub fn start_explain(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        key: Key,
        timeout: u32,
    ) {
        let ShardContext { cx, cluster, .. } = local;
        let rejection = if cluster.properties(&key).is_none() {
            Some(GetError::UnknownType(key.bucket_type().to_owned()))
        } else {
            (self.explains.len() >= MAX_CONCURRENT_EXPLAINS).then_some(GetError::Overloaded)
        };
        if let Some(error) = rejection {
            return cx.reply(request_id, Response::Explain(Err(error)));
        }
        let hashed_key = cluster.map.hash_key(key);
        let mut queried: Vec<NodeId> = cluster.map.all_owners(hashed_key.partition).collect();
        queried.extend(cluster.map.fallbacks(hashed_key.partition).iter());
        let explain =
            PendingExplain { request_id, hashed_key, queried, contents: BTreeMap::new(), gc_blockers: None };
        let deadline = cx.deadline_after(timeout);
        let explain = self.explains.insert(cx, deadline, self.memory.acquire(0), explain);
        for &to in &explain.queried {
            let header = request_header(cluster, explain.hashed_key.partition);
            let read =
                Read { header, key: explain.hashed_key.key.clone(), omit_above_bytes: 0, extras: None };
            cx.send(to, explain.id(), u64::from(timeout) * 1_000, PeerMessage::Read(read));
        }
    }

    /// Records a replica's read reply if it belongs to an explain request, which reports a key's state on
    /// each replica.
    pub(crate) fn on_explain_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: ReadReply,
    ) {
        let Some(explain) = self.explains.get_mut(id) else { return };
        let (reply, _) = to_get_reply(reply, &mut ReadReplyDecoder::default());
        let content = reply.into_versions().and_then(|(object, ineligible)| {
            // The read allowed no omissions, so an incomplete object is as invalid as one that cannot be decoded.
            let object = object.complete().map_err(|_| ReplicaError::Disk)?;
            Ok(ReplicaContent::Object { object, ineligible })
        });
        let content = content.unwrap_or_else(ReplicaContent::Unknown);
        if let ReplicaContent::Object { object, .. } = &content
            && from == local.cx.local_id()
        {
            explain.gc_blockers = local.store.gc_blockers(from, &explain.hashed_key, object);
        }
        self.record_content(local, id, from, content);
    }

    pub(crate) fn on_explain_failure(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        reason: ReplicaError,
    ) {
        self.record_content(local, id, node, ReplicaContent::Unknown(reason));
    }

    fn record_content(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        content: ReplicaContent,
    ) {
        let Some(explain) = self.explains.get_mut(id) else { return };
        if explain.queried.contains(&node) {
            explain.contents.entry(node).or_insert(content);
        }
        if explain.contents.len() == explain.queried.len() {
            self.on_explain_deadline(local, id);
        }
    }

    /// Completes an explain request for a key's replicas, reporting the nodes that have not responded as
    /// timed out.
    pub fn on_explain_deadline(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(mut explain) = self.explains.remove(local.cx, id).map(|explain| explain.state) else {
            return debug_panic!("the request has ended");
        };
        let coordinator = coordinator_of(local, 0, &explain.hashed_key.key);
        let ShardContext { cx, cluster, .. } = local;
        let partition = explain.hashed_key.partition;
        let replica_info = |&id: &NodeId| {
            let index = cluster.map.layout().replica_index(partition, id);
            let state = if id == cx.local_id() { MemberState::Alive } else { cluster.peers.state(id) };
            let content =
                explain.contents.remove(&id).unwrap_or(ReplicaContent::Unknown(ReplicaError::Timeout));
            ReplicaInfo { node: id, index, state, content }
        };
        let replicas = explain.queried.iter().map(replica_info).collect();
        let epoch = cluster.map.epoch(partition).version;
        let result =
            ExplainResult { partition, epoch, coordinator, gc_blockers: explain.gc_blockers, replicas };
        cx.reply(explain.request_id, Response::Explain(Ok(result)));
    }
}
