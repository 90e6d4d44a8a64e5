//! What must be known about partitions that change their owners.
//!
//! A partition moves in stages ([`Assignment`](crate::entry::Assignment)), and each stage may end only on evidence: enough old owners refuse
//! writes that are out of date, and enough new owners have everything. Evidence is easy to count wrongly. A copy that began
//! before its source refused late writes misses those. A copy made for one change proves nothing about the next, and neither
//! does one made before a disk was lost. And a node that drops its data because "the others have it by now" may drop the
//! only copy of a late write.
//!
//! So each question has a type of its own, without input or output:
//!
//! - [`InboundTransfers`]: from whom has this node taken everything that it is to own?
//! - [`OutboundTransfers`]: which owners have taken over what this node owns no more? It drops a partition once more than half of
//!   them have.
//! - [`TransferTracker`]: what do all nodes report, and which partitions may go on?
//!
//! How copies are made and who decides is left to the caller. The rules are in `docs/rebalancing.md`, and `tests/change/`
//! checks them.
//! Everything is O(partitions that move).
//!
//! ```rust
//! use gramme_ring::transfer::InboundTransfers;
//! use gramme_ring::{change::{PartitionChange, LayoutDelta}, Layout, Member, NodeId, PartitionId};
//!
//! let members = (1..=2).map(|id| Member::new(NodeId(id))).collect();
//! let layout = Layout::new(1, 0, 1, members, &[0]).expect("sound");
//! let changes = vec![(0, PartitionChange::Start(vec![NodeId(2)]))];
//! let moving = layout.apply(&LayoutDelta { changes, ..layout.empty_delta() }).expect("it follows");
//!
//! // Node 2 is to own the only partition.
//! let partition = PartitionId { prefix: 0, depth: 0 };
//! let mut inbound = InboundTransfers::default();
//! inbound.on_layout(NodeId(2), &moving);
//! assert_eq!(inbound.pending_from(NodeId(1), |_, _| true), [partition]);
//! // A copy that began before node 1 had the new layout on its disk does not count.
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
