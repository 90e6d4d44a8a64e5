//! Pauses the exchanges with a node while it receives the writes that it has missed.
//!
//! Until then, most of its Merkle leaves differ, so an exchange would list most keys and send rows that are already on their
//! way. Only that node knows all the senders. Each sender therefore sends it notices, which it passes on to its peers. A notice
//! is valid only briefly, so a sender that fails needs no cleanup.

use gramme_ring::NodeId;
use gramme_step::{Instant, StepContext};
use gramme_wire::PeerMessage;
use gramme_wire::peer::CatchingUp;

/// The interval between the notices of one sender, in microseconds.
pub(crate) const NOTICE_INTERVAL_US: u64 = 500_000;
/// The time for which a notice pauses exchanges, in microseconds.
const NOTICE_VALIDITY_US: u64 = 3 * NOTICE_INTERVAL_US;
/// The time after which notices are ignored until an exchange has completed, in microseconds.
const MAX_PAUSE_US: u64 = 3_600_000_000;

/// Notifies the peer `to` that `node` is receiving missed writes.
pub(crate) fn send_notice(cx: &mut StepContext, to: NodeId, node: NodeId) {
    let id = cx.next_request_id();
    cx.send(to, id, 0, PeerMessage::CatchingUp(CatchingUp { node }));
}

/// The time in which exchanges with one peer neither start nor continue.
#[derive(Debug, Default)]
pub(super) struct Pause {
    /// The time of the first notice since the last completed exchange.
    since: Option<Instant>,
    until: Instant,
}

impl Pause {
    pub(super) const fn until(&self) -> Instant {
        self.until
    }

    pub(super) fn on_notice(&mut self, now: Instant) {
        let since = *self.since.get_or_insert(now);
        self.until = (now + NOTICE_VALIDITY_US).min(since + MAX_PAUSE_US);
    }

    pub(super) const fn on_exchange_completed(&mut self) {
        self.since = None;
    }
}
