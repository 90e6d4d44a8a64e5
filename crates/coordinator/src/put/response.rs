//! When a put is answered, and with which context.
//!
//! A writer's new context covers what it had read and its own write, no more. If its version is the only live one, it gets
//! the object's context, which means the same and does not grow. If another version remains beside its own, and the writer
//! goes on from its own answers, the versions that it has replaced are left out of the context once every owner has merged
//! and synced the write. Until then a loss of power could bring them back, so they must be named.

use gramme_api::{Response, Stored};
use gramme_base::planted;
use gramme_object::{Key, Object, Resolution, Time};
use gramme_quorum::{PutError, Receipt};
use gramme_shard::bare_header;
use gramme_step::Cx;
use gramme_vclock::Context;
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ForwardReply, PutDone, Status};

use super::super::dedup::Asker;
use super::super::pending::Put;

/// How long the answer to a forwarded put is worth sending, in microseconds.
const ANSWER_TTL: u64 = 5_000_000;
/// A writer whose context has at most this many dots does not wait for a shorter one.
const SHORT: usize = 16;

/// Whether a writer that had read this should get a shorter context than that and its own write.
pub(super) fn shortens(read: &Context, return_body: bool) -> bool {
    !return_body && read.outside().len() > SHORT
}

impl Put {
    /// Whether the put's own version is the only live one.
    fn is_sole(&self) -> bool {
        self.write.as_ref().is_some_and(|kept| kept.state.versions().len() == 1)
    }

    pub(super) fn shortens(&self) -> bool {
        self.write.as_ref().is_some_and(|kept| shortens(&kept.read, self.options.return_body))
    }

    /// Whether the answer must wait although the quorum is reached.
    pub(super) fn waits(&self) -> bool {
        let is_stored = self.write.as_ref().is_some_and(|kept| kept.is_stored);
        match self.options.return_body || self.shortens() && self.is_sole() {
            true => !is_stored,
            false => self.shortens() && !self.counted.is_complete() && !planted!(ShortenAtQuorum),
        }
    }
}

/// The answer to a put. `None` before it was written.
pub(super) fn answer(put: &Put, receipt: Receipt) -> Option<PutDone> {
    let kept = put.write.as_ref()?;
    let shown = (put.options.return_body && kept.is_stored).then(|| {
        let state = (*kept.state).clone();
        state
            .shown(Resolution::of(&put.place.key, put.properties.allow_mult), Time::at(put.decided_at))
            .unwrap_or_default()
    });
    let is_sole = put.is_sole() && kept.is_stored || planted!(FullContext);
    let context = match &shown {
        Some(object) => object.context().clone(),
        None if is_sole => kept.state.context().clone(),
        None => {
            let mut context = kept.read.clone();
            context.insert(kept.dot);
            // Versions that this put has replaced at every owner need not be named again. If one owner has not merged the
            // put, a replaced version may still be live there, and the writer's next put would become its sibling.
            if put.shortens() && (put.counted.is_unanimous() || planted!(ShortenAtQuorum)) {
                context.retain_outside(|dot| kept.state.versions().is_live(dot));
            }
            context
        }
    };
    let object = shown.map(|object| object.encode().into());
    Some(PutDone { context, receipt, object, dot: Some(kept.dot), replies: kept.replies.clone() })
}

/// Tells one asker the outcome of a put.
pub(super) fn tell(cx: &mut Cx, asker: Asker, outcome: Result<PutDone, PutError>) {
    match asker {
        Asker::Client(ticket, key) => {
            let response = put_response(cx, &key, outcome);
            cx.reply(ticket, response);
        }
        Asker::Peer(node, id) => {
            let status = if outcome.is_ok() { Status::DoneBuffered } else { Status::Refused };
            // What the owner knows of the partition goes with its replies to reads and writes.
            let header = bare_header(status);
            let message = PeerMessage::ForwardReply(Box::new(ForwardReply { header, outcome }));
            cx.send(node, id, ANSWER_TTL, message);
        }
    }
}

fn put_response(cx: &Cx, key: &Key, outcome: Result<PutDone, PutError>) -> Response {
    Response::Put(outcome.and_then(|done| {
        let context = done.dot.map(|_| cx.config.secrets.seal(key, &done.context)).unwrap_or_default();
        let object = done.object.map(|object| Object::decode(&object)).transpose();
        let object = object.map_err(|_| PutError::Disk)?;
        Ok(Stored { context, receipt: done.receipt, object, replies: done.replies })
    }))
}
