//! When a put is answered, and with which context.
//!
//! A writer's new context covers what it had read and its own write, no more. If its version is the only live one, it gets
//! the object's context, which means the same and does not grow. If another version remains beside its own, and the writer
//! goes on from its own answers, the versions that it has replaced are left out of the context once every owner has merged
//! and synced the write. Until then a loss of power could bring them back, so they must be named.

use gramme_api::{PutResult, Response};
use gramme_base::planted;
use gramme_object::{ConflictResolution, Key, Object, TimeBounds};
use gramme_quorum::{PutError, Receipt};
use gramme_shard::empty_header;
use gramme_step::StepContext;
use gramme_vclock::Context;
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ForwardReply, ForwardResult, ReplicaStatus};

use super::super::dedup::PutRequester;
use super::super::pending::PendingPut;

/// How long the answer to a forwarded put is worth sending, in microseconds.
const REPLY_TTL_US: u64 = 5_000_000;
/// A writer whose context has at most this many dots does not wait for a shorter one.
const SHORT_CONTEXT_DOTS: usize = 16;

/// Whether a writer that had read this should get a shorter context than that and its own write.
pub(super) fn should_shorten_context(read: &Context, return_body: bool) -> bool {
    !return_body && read.extra_dots().len() > SHORT_CONTEXT_DOTS
}

impl PendingPut {
    /// Whether the put's own version is the only live one.
    fn is_only_version(&self) -> bool {
        self.write.as_ref().is_some_and(|prepared| prepared.state.versions().len() == 1)
    }

    pub(super) fn should_shorten_context(&self) -> bool {
        self.write.as_ref().is_some_and(|prepared| {
            should_shorten_context(&prepared.writer_context, self.options.return_body)
        })
    }

    /// Whether the answer must wait although the quorum is reached.
    pub(super) fn must_wait(&self) -> bool {
        let is_stored = self.write.as_ref().is_some_and(|prepared| prepared.is_stored);
        match self.options.return_body || self.should_shorten_context() && self.is_only_version() {
            true => !is_stored,
            false => self.should_shorten_context() && !self.fsm.is_complete() && !planted!(ShortenAtQuorum),
        }
    }
}

/// The answer to a put. `None` before it was written.
pub(super) fn build_result(put: &PendingPut, receipt: Receipt) -> Option<ForwardResult> {
    let prepared = put.write.as_ref()?;
    let visible = (put.options.return_body && prepared.is_stored).then(|| {
        let state = (*prepared.state).clone();
        state
            .visible(
                ConflictResolution::for_key(&put.hashed_key.key, put.properties.allow_mult),
                TimeBounds::exact(put.applied_at_ms),
            )
            .unwrap_or_default()
    });
    let is_only_version = put.is_only_version() && prepared.is_stored || planted!(FullContext);
    let context = match &visible {
        Some(object) => object.context().clone(),
        None if is_only_version => prepared.state.context().clone(),
        None => {
            let mut context = prepared.writer_context.clone();
            context.insert(prepared.dot);
            // Versions that this put has replaced at every owner need not be named again. If one owner has not merged the
            // put, a replaced version may still be live there, and the writer's next put would become its sibling.
            if put.should_shorten_context() && (put.fsm.is_unanimous() || planted!(ShortenAtQuorum)) {
                context.retain_extra_dots(|dot| prepared.state.versions().is_live(dot));
            }
            context
        }
    };
    let object = visible.map(|object| object.encode().into());
    Some(ForwardResult {
        context,
        receipt,
        object,
        dot: Some(prepared.dot),
        replies: prepared.replies.clone(),
    })
}

/// Tells one asker the outcome of a put.
pub(super) fn send_outcome(
    cx: &mut StepContext,
    requester: PutRequester,
    outcome: Result<ForwardResult, PutError>,
) {
    match requester {
        PutRequester::Client(request_id, key) => {
            let response = put_response(cx, &key, outcome);
            cx.reply(request_id, response);
        }
        PutRequester::Peer(node, id) => {
            let status = if outcome.is_ok() { ReplicaStatus::DoneBuffered } else { ReplicaStatus::Rejected };
            // What the owner knows of the partition goes with its replies to reads and writes.
            let header = empty_header(status);
            let message = PeerMessage::ForwardReply(Box::new(ForwardReply { header, outcome }));
            cx.send(node, id, REPLY_TTL_US, message);
        }
    }
}

fn put_response(cx: &StepContext, key: &Key, outcome: Result<ForwardResult, PutError>) -> Response {
    Response::Put(outcome.and_then(|done| {
        let context = done.dot.map(|_| cx.config.signing_keys.sign(key, &done.context)).unwrap_or_default();
        let object = done.object.map(|object| Object::decode(&object)).transpose();
        let object = object.map_err(|_| PutError::Disk)?;
        Ok(PutResult { context, receipt: done.receipt, object, replies: done.replies })
    }))
}
