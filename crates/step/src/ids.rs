//! Newtypes for monotonic times, request IDs and batch sequence numbers.

use std::ops::Add;

/// A time on the node's monotonic clock, in microseconds since an arbitrary origin.
///
/// All deadlines and intervals use this clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(pub u64);

impl Instant {
    /// Returns the microseconds elapsed since `earlier`, or 0 if `earlier` is later than `self`.
    #[must_use]
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Adds a number of microseconds, saturating on overflow.
impl Add<u64> for Instant {
    type Output = Self;

    fn add(self, micros: u64) -> Self {
        Self(self.0.saturating_add(micros))
    }
}

/// The ID of a request between nodes, which its reply repeats. The sender chooses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// The sequence number of a write batch. Each run numbers a shard's batches consecutively from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BatchSeq(pub u64);

impl RequestId {
    /// Returns the index of the shard that issued this ID, on a node with 2^`bits` shards.
    #[must_use]
    pub const fn shard(self, bits: u8) -> usize {
        (self.0 % (1 << bits)) as usize
    }
}
