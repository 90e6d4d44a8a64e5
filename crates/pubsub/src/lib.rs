#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod broker;
mod inbox;
mod link;
mod query;
mod subscriptions;
#[cfg(test)]
mod tests;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use broker::{Broker, Stats};
pub use gramme_wire::peer::{ChannelMessage as Message, SubscriptionFilter, SubscriptionKind};
pub use inbox::{Delivery, Inbox};
pub use link::Link;
pub use query::TooManyNames;
pub use subscriptions::{SubscribeError, Subscriber};

/// The maximum length of a channel name or pattern, in bytes. It bounds the time to match one pattern.
pub const MAX_NAME_BYTES: usize = 1_024;
/// The maximum size of a message together with its channel name, in bytes.
///
/// The transport sends a frame above 64 KiB on a separate stream, where later frames could overtake it.
pub const MAX_MESSAGE_BYTES: usize = 60 << 10;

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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
