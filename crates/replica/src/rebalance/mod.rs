//! Partitions that change their owners (`docs/rebalancing.md`).
//!
//! | file | what it does |
//! |---|---|
//! | `plan` | an operator stages changes, looks at their effects, and commits them |
//! | `decide` | the members decide on the next layout |
//! | `adopt` | adopts the next layout. `early` keeps requests that arrive before it |
//! | `transfers` | moves partitions on, stage by stage |
//! | `leave` | hands over and drops what this node no longer owns |
//! | `survey` | asks all members how far they are, for clients |
//! | `force` | going on without a majority |
//!
//! Anti-entropy copies the partitions that move (`repair/src/antientropy/transfer.rs`). The shard takes, splits and drops partitions
//! (`shard/src/store/ownership.rs`).

pub(crate) mod adopt;
pub(crate) mod cleanup;
pub(crate) mod consensus;
pub(crate) mod deferred;
pub(crate) mod plan;
pub(crate) mod status_poll;
pub(crate) mod transfers;
pub(crate) mod unsafe_recovery;
