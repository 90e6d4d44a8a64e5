//! The Redis interface: its replies, its limits, and what nodes answer after a cut.

pub(super) mod limits;
pub(super) mod network_partitions;
mod raw;
pub(super) mod replies;
