//! The connections to other nodes, and the sequence numbers that keep messages in order across them.
//!
//! One connection delivers frames in order. While a connection is replaced, however, frames can arrive on both. Each
//! node therefore numbers its messages, and a receiver drops any number that is not higher than the last.
//!
//! Messages use at most half of a connection's background buffer, so that repairs continue during a flood. Requests
//! of clients use another buffer.

use std::sync::Arc;
use std::time::Duration;

use gramme_transport::{Connection, FrameHeader, Kind, Priority};
use gramme_wire::PeerMessage;
use tokio::time::Instant;

/// The time for which publishers wait for a congested connection before its messages are dropped.
///
/// Without the wait, a pipeline could fill the buffer before the thread that sends it has had a turn.
const CONGESTION_GRACE: Duration = Duration::from_millis(100);

/// A connection to another node.
pub trait Link: Send + Sync {
    /// Queues a message for sending. Returns `false` if it was dropped.
    fn try_send(&self, message: &PeerMessage) -> bool;

    /// Returns `true` if the connection has no capacity for published messages.
    fn is_congested(&self) -> bool;
}

impl Link for Connection {
    fn try_send(&self, message: &PeerMessage) -> bool {
        let kind = if message.is_reply() { Kind::Reply } else { Kind::Request };
        let header = FrameHeader { kind, method: message.method(), id: 0, ttl: 0 };
        self.send_with(Priority::Background, header, |out| message.encode(out)).is_ok()
    }

    fn is_congested(&self) -> bool {
        self.is_half_full(Priority::Background)
    }
}

/// The sending side of a connection.
pub(crate) struct Outgoing {
    pub(crate) link: Arc<dyn Link>,
    pub(crate) congested_since: Option<Instant>,
}

impl Outgoing {
    /// Returns `true` if the connection is congested, but not for long enough to drop messages.
    pub(crate) fn should_wait(&mut self) -> bool {
        if self.link.is_congested() {
            return self.congested_since.get_or_insert_with(Instant::now).elapsed() < CONGESTION_GRACE;
        }
        self.congested_since = None;
        false
    }
}

/// The position of the last message that was accepted from a node.
#[derive(Default)]
pub(crate) struct Incoming {
    /// The sender's run and sequence number.
    last: Option<(u64, u64)>,
    previous_run: Option<u64>,
}

impl Incoming {
    /// Returns the number of messages that were missed before this one, or `None` if it must be dropped.
    pub(crate) fn accept(&mut self, run: u64, sequence: u64) -> Option<u64> {
        let missed = match self.last {
            Some((current, last)) if current == run => sequence.checked_sub(last)?.checked_sub(1)?,
            _ if self.previous_run == Some(run) => return None,
            // The run may have started long before this node did.
            earlier => {
                self.previous_run = earlier.map(|(previous, _)| previous);
                0
            }
        };
        self.last = Some((run, sequence));
        Some(missed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_and_repeated_messages_are_dropped() {
        let mut incoming = Incoming::default();
        let arrivals = [(7, 5), (7, 6), (7, 6), (7, 9), (7, 8), (3, 1), (7, 10), (3, 2)];
        assert_eq!(
            arrivals.map(|(run, sequence)| incoming.accept(run, sequence)),
            [Some(0), Some(0), None, Some(2), None, Some(0), None, Some(0)]
        );
    }
}
