//! Changing owners while clients read and write: the machinery under a cluster's layouts.
//!
//! A planner needs none of this. A store that moves data without losing a write does: it takes each partition through its
//! stages ([`Entry`]), agrees on one [`Step`] after the other, and says what is lost with nodes that never come back ([`GivenUp`]).

pub use crate::assignment::{Entry, Evidence, Quorums};
pub use crate::force::GivenUp;
pub use crate::partitioner::MAX_SPLITS;
pub use crate::layout::{Rank, Roster};
pub use crate::delta::{Move, Step, StepError};
