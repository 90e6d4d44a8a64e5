//! Builds the response to a put, and sends it to the client or the forwarding node.
//!
//! The context returned to a writer covers only the versions that it had read and its own write. If its
//! version is the only live one, it gets the object's context, which is equivalent and does not grow. If a
//! sibling remains and the writer chains puts using the returned contexts, the versions that it superseded
//! are omitted from the context once every owner has merged and synced the write. Until then a power failure
//! could bring them back, so the context must list them.

use gramme_api::{PutResult, Response};
use gramme_base::planted;
use gramme_object::{ConflictResolution, Key, TimeBounds, VisibleObject};
use gramme_quorum::{PutError, PutFsm, Receipt};
use gramme_shard::empty_header;
use gramme_step::StepContext;
use gramme_vclock::Context;
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ForwardReply, PutOutput, ReplicaStatus};

use super::{PreparedWrite, PutParams};
use crate::dedup::PutRequester;

/// The time to live of the reply to a forwarded put, in microseconds.
const REPLY_TTL_US: u64 = 5_000_000;
/// How many individual versions a writer's causal context may list before a put shortens it.
const SHORT_CONTEXT_DOTS: usize = 16;

/// Returns `true` if the writer's causal context is large enough for the put to try to shorten it.
pub(super) fn should_shorten_context(read: &Context, return_body: bool) -> bool {
    !return_body && read.extra_dots().len() > SHORT_CONTEXT_DOTS
}

/// Builds the result of a put that has reached its quorum.
pub(super) fn build_result(
    key: &Key,
    params: &PutParams,
    fsm: &PutFsm,
    prepared: &PreparedWrite,
    receipt: Receipt,
) -> PutOutput {
    let visible = (params.options.return_body && prepared.is_stored).then(|| {
        let state = (*prepared.state).clone();
        state
            .visible(
                ConflictResolution::for_key(key, params.properties.allow_mult),
                TimeBounds::exact(prepared.applied_at_ms),
            )
            .unwrap_or_default()
    });
    let is_only_version = prepared.is_only_version() && prepared.is_stored || planted!(FullContext);
    let context = match &visible {
        Some(object) => object.context().clone(),
        None if is_only_version => prepared.state.context().clone(),
        None => {
            let mut context = prepared.writer_context.clone();
            context.insert(prepared.dot);
            // Versions that this put superseded on every owner can be omitted. If an owner has not merged the
            // put, a superseded version may still be live there, and the writer's next put would become its
            // sibling.
            if should_shorten_context(&prepared.writer_context, params.options.return_body)
                && (fsm.is_unanimous() || planted!(ShortenAtQuorum))
            {
                context.retain_extra_dots(|dot| prepared.state.versions().is_live(dot));
            }
            context
        }
    };
    let object = visible.map(VisibleObject::into_message);
    PutOutput {
        context,
        receipt,
        object,
        dot: Some(prepared.dot),
        replies: prepared.replies.clone(),
        ..PutOutput::default()
    }
}

/// Sends the outcome of a put to one requester.
pub(super) fn send_outcome(
    cx: &mut StepContext,
    requester: PutRequester,
    outcome: Result<PutOutput, PutError>,
) {
    match requester {
        PutRequester::Client(request_id, key) => {
            let response = put_response(cx, &key, outcome);
            cx.reply(request_id, response);
        }
        PutRequester::StrictReader(request_id, key) => {
            let response = crate::strict::get_response(cx, &key, outcome);
            cx.reply(request_id, response);
        }
        PutRequester::Peer(node, id, key) => {
            let status = if outcome.is_ok() { ReplicaStatus::DoneBuffered } else { ReplicaStatus::Rejected };
            // The owner's partition state is reported in replies to reads and writes instead.
            let header = empty_header(status);
            let message = PeerMessage::ForwardReply(Box::new(ForwardReply {
                header,
                timestamp: cx.hybrid_clock.latest(&key),
                outcome,
            }));
            cx.send(node, id, REPLY_TTL_US, message);
        }
    }
}

fn put_response(cx: &StepContext, key: &Key, outcome: Result<PutOutput, PutError>) -> Response {
    Response::Put(outcome.and_then(|done| {
        let context = done.dot.map(|_| cx.config.signing_keys.sign(key, &done.context)).unwrap_or_default();
        let object = done.object.map(|object| object.decode()).transpose();
        let object = object.map_err(|_| PutError::Disk)?;
        let copy = done.copy.map(|copy| copy.into_visible().ok_or(PutError::Disk)).transpose()?;
        let PutOutput { receipt, replies, token, flow, .. } = done;
        Ok(PutResult { context, receipt, object: object.or(copy), replies, token, flow })
    }))
}
