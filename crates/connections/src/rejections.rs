//! Counts and logs the connections and requests that the node rejects because of a limit or its version.
//!
//! Applications often hide such errors, so the node must report them. A flood of rejections must not flood
//! the log, so each reason is logged at most once per interval.

use std::fmt::Display;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// The minimum interval between two log messages for the same reason.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Declares [`Rejection`] and its tables from one list, so that they cannot disagree.
macro_rules! rejections {
    ($($(#[$doc:meta])* $variant:ident($name:literal, $message:literal),)+) => {
        /// The reason that the node rejected a client's connection or request.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Rejection {
            $($(#[$doc])* $variant,)+
        }

        impl Rejection {
            const COUNT: usize = [$($name),+].len();
            #[cfg(test)]
            const ALL: [Self; Self::COUNT] = [$(Self::$variant),+];
            /// The values of the `reason` label, in the order of the variants.
            pub const NAMES: [&'static str; Self::COUNT] = [$($name),+];

            const fn message(self) -> &'static str {
                match self {
                    $(Self::$variant => $message,)+
                }
            }
        }
    };
}

rejections! {
    /// A new connection was rejected, because the connection limit is reached.
    MaxConnections("max_connections", "rejected a connection, because max_connections is reached"),
    /// An idle connection was closed in favor of a new one.
    Evicted("evicted", "closed an idle connection, because max_connections is reached"),
    /// A connection was closed, because its client sent or read too slowly.
    SlowClient("slow_client", "closed the connection of a client that sends or reads too slowly"),
    /// A request or its response did not get memory.
    Memory("memory", "rejected a request, because the memory for requests and responses is in use"),
    /// A value, request or response exceeded a size limit.
    TooLarge("too_large", "rejected a request that exceeds a size limit such as max_value_bytes"),
    /// A page of a key listing did not get its turn in time.
    Listings("listings", "rejected a key listing, because too many are waiting"),
    /// A native client or another node sent a message that only a later release can read.
    Unsupported("unsupported", "rejected a message from a later release; upgrade this node"),
}

/// The number of rejected connections and requests for each [`Rejection`].
#[derive(Debug, Default)]
pub struct Rejections(Mutex<[Tally; Rejection::COUNT]>);

#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    count: u64,
    logged_at: Option<Instant>,
}

impl Rejections {
    /// Counts one rejection of `client`, and logs it unless the same reason was logged recently.
    pub fn record(&self, reason: Rejection, client: &dyn Display) {
        self.record_many(reason, 1, client);
    }

    /// Counts `count` rejections of `client`, and logs them unless the same reason was logged recently.
    pub fn record_many(&self, reason: Rejection, count: u64, client: &dyn Display) {
        let mut tallies = self.lock();
        let tally = &mut tallies[reason as usize];
        tally.count += count;
        if count > 0 && tally.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            tally.logged_at = Some(Instant::now());
            let total = tally.count;
            drop(tallies);
            tracing::warn!(%client, total, "{}", reason.message());
        }
    }

    /// Returns the number of rejections for `reason` since the node started.
    pub fn count(&self, reason: Rejection) -> u64 {
        self.snapshot()[reason as usize]
    }

    /// Returns the number of rejections for each reason, in the order of [`Rejection::NAMES`].
    pub fn snapshot(&self) -> [u64; Rejection::COUNT] {
        self.lock().map(|tally| tally.count)
    }

    fn lock(&self) -> MutexGuard<'_, [Tally; Rejection::COUNT]> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_is_counted_separately() {
        let rejections = Rejections::default();
        for reason in Rejection::ALL {
            rejections.record(reason, &"client");
        }
        assert_eq!(rejections.snapshot(), Rejection::ALL.map(|_| 1));
    }
}
