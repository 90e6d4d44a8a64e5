//! Rebalancing: layout changes and the transfer of partitions between owners (`docs/rebalancing.md`).
//!
//! | Module | Purpose |
//! |---|---|
//! | `plan` | Lets an operator stage changes, review their effects and commit them |
//! | `consensus` | Decides the next layout by a vote of the members |
//! | `adopt` | Adopts a new layout |
//! | `deferred` | Holds requests that arrive before their layout |
//! | `transfers` | Advances partitions through the transfer stages |
//! | `cleanup` | Drains and deletes the partitions that this node no longer owns |
//! | `receiving` | Estimates the rate and the remaining time of recovery and transfers |
//! | `status_poll` | Polls all members for their progress on behalf of clients |
//! | `unsafe_recovery` | Forces a layout without a majority |
//! | `upgrade` | Keeps the cluster version at or below what the members support |
//!
//! Anti-entropy copies the data of moving partitions (`repair/src/antientropy/transfer.rs`). The shard store
//! adds, splits and drops partitions (`shard/src/store/ownership.rs`).

pub(crate) mod adopt;
pub(crate) mod cleanup;
pub(crate) mod consensus;
pub(crate) mod deferred;
pub(crate) mod plan;
pub(crate) mod receiving;
mod site_plan;
pub(crate) mod status_poll;
pub(crate) mod transfers;
pub(crate) mod unsafe_recovery;
pub(crate) mod upgrade;
