//! The Redis interface: its replies, its limits, and what nodes answer after a cut.

pub(super) mod network_partitions;
pub(super) mod limits;
mod raw;
pub(super) mod replies;
