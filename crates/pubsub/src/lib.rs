#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod broker;
mod inbox;
mod incoming;
mod link;
mod outgoing;
mod query;
mod receivers;
mod subscriptions;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;

pub use broker::{Broker, Stats};
pub use gramme_wire::peer::{ChannelMessage as Message, SubscriptionFilter, SubscriptionKind};
pub use inbox::{CloseReason, Delivery, Inbox};
pub use link::Link;
pub use query::TooManyNames;
pub use receivers::ReceiverQuery;
pub use subscriptions::{SubscribeError, Subscriber};

/// The maximum length of a channel name or pattern, in bytes. It bounds the time to match one pattern.
pub const MAX_NAME_BYTES: usize = 1_024;
/// The maximum size of a message's payload, in bytes.
pub const MAX_PAYLOAD_BYTES: usize = 16 << 20;
/// The channel on which a node announces a Sentinel failover to its own clients. No other node's failure affects it.
pub const SWITCH_MASTER_CHANNEL: &str = "+switch-master";

/// The time for which a node waits for a slow or unreachable node before it accepts that messages are lost.
const PATIENCE: Duration = Duration::from_secs(5);
/// The estimated memory of a message in addition to its channel and payload, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 192;
/// The number of messages of the largest size that the limits for waiting messages always allow for.
const MIN_WAITING_MESSAGES: usize = 3;
/// The number of steps, such as compared or copied bytes, after which a task lets other tasks run.
const STEPS_PER_TURN: usize = 256 << 10;

/// Counts the work of a task, so that it does not delay the clients on the same thread.
#[derive(Default)]
struct Pacer(usize);

impl Pacer {
    /// Records `steps` of work. Returns `true` if the task should now yield.
    const fn is_due(&mut self, steps: usize) -> bool {
        self.0 += steps;
        let is_due = self.0 >= STEPS_PER_TURN;
        if is_due {
            self.0 = 0;
        }
        is_due
    }
}

fn memory_of(message: &Message) -> usize {
    message.channel.len() + message.payload.len() + MESSAGE_OVERHEAD_BYTES
}

/// Copies a message, because its bytes may be part of a much larger receive buffer.
fn detach(message: &Message) -> Message {
    let [channel, payload] = [&message.channel, &message.payload].map(|part| Bytes::copy_from_slice(part));
    Message { channel, payload, ..*message }
}
