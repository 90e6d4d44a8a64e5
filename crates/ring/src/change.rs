//! Changing owners while clients read and write: the machinery under a cluster's layouts.
//!
//! A planner needs none of this. A store that moves data without losing a write does: it takes each partition through its
//! stages ([`Assignment`]), agrees on one [`LayoutDelta`] after the other, and says what is lost with nodes that never come back ([`DataLossEstimate`]).

pub use crate::assignment::{Assignment, Quorums, TransferProgress};
pub use crate::delta::{DeltaError, LayoutDelta, PartitionChange};
pub use crate::force::DataLossEstimate;
pub use crate::layout::{LayoutId, Roster};
pub use crate::partitioner::MAX_SPLITS;
