//! Types for changing partition ownership while clients read and write.
//!
//! Planning a layout needs none of these. A store that moves data without losing writes uses them to take
//! each partition through its transfer stages ([`Assignment`]), to agree on a sequence of [`LayoutDelta`]s,
//! and to estimate the effect of permanently lost nodes ([`DataLossEstimate`]).

pub use gramme_base::ClusterVersion;

pub use crate::assignment::{Assignment, Quorums, TransferProgress};
pub use crate::delta::{DeltaError, LayoutDelta, PartitionChange};
pub use crate::force::DataLossEstimate;
pub use crate::layout::{LayoutId, Roster};
pub use crate::partitioner::MAX_SPLITS;
