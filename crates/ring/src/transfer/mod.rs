//! State machines that track the progress of partition transfers.
//!
//! A partition moves in stages ([`Assignment`](crate::change::Assignment)). A stage may end only when enough
//! old owners reject stale writes and enough new owners have all data. These conditions are easy to evaluate
//! incorrectly. A sync that started before its source was fenced misses late writes. A sync for one transfer
//! proves nothing about the next, and neither does a sync from before a disk loss. A node that drops its data
//! on the assumption that the other owners have it may drop the only replica of a late write.
//!
//! Each concern therefore has its own sans-I/O type:
//!
//! - [`InboundTransfers`] tracks the old owners that this node has synced from, for each partition that it is
//!   acquiring.
//! - [`OutboundTransfers`] tracks the owners that have received the partitions that this node no longer owns.
//!   The node drops a partition once a majority of its owners have.
//! - [`TransferTracker`] collects progress reports from all nodes and decides which partitions can advance.
//!
//! Copying the data and agreeing on layouts are left to the caller. The rules are described in
//! `docs/rebalancing.md` and tested in `tests/change/`. All operations are linear in the number of partitions
//! being transferred.
//!
//! ```rust
//! use gramme_ring::transfer::InboundTransfers;
//! use gramme_ring::{change::{PartitionChange, LayoutDelta}, Layout, Member, NodeId, PartitionId};
//!
//! let members = (1..=2).map(|id| Member::new(NodeId(id))).collect();
//! let layout = Layout::new(1, 0, 1, members, &[0]).expect("valid layout");
//! let changes = vec![(0, PartitionChange::Start(vec![NodeId(2)]))];
//! let moving = layout.apply(&LayoutDelta { changes, ..layout.empty_delta() }).expect("valid delta");
//!
//! // The only partition is being transferred to node 2.
//! let partition = PartitionId { prefix: 0, depth: 0 };
//! let mut inbound = InboundTransfers::default();
//! inbound.on_layout(NodeId(2), &moving);
//! assert_eq!(inbound.pending_from(NodeId(1), |_, _| true), [partition]);
//! // A sync that started before node 1 had stored the new layout is ignored.
//! inbound.on_received(partition, NodeId(1), layout.id());
//! assert_eq!(inbound.completed(moving.id(), |_, _| true), []);
//! inbound.on_received(partition, NodeId(1), moving.id());
//! assert_eq!(inbound.completed(moving.id(), |_, _| true), [partition]);
//! ```

mod inbound;
mod outbound;
mod tracker;

pub use inbound::InboundTransfers;
pub use outbound::OutboundTransfers;
pub use tracker::{ProgressReport, TransferTracker};
