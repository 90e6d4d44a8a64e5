//! Requests about the ring and their responses: who owns what, and plans that change it.

use gramme_gossip::MemberState;
use gramme_ring::change::LayoutId;
use gramme_ring::{Member, NodeId, PlanError as PlacementError};

/// The most changes in one plan.
pub const MAX_PLAN_CHANGES: usize = 4_096;

/// A change that an operator wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlanChange {
    /// Give partitions to a node that has joined.
    Add(Member),
    /// Have a node hand over all that it owns, and leave.
    Remove(NodeId),
    /// Refuse a client, by the id that is made from its name.
    Revoke(NodeId),
    /// Have a node take the place of another, which leaves. Nothing else moves for that.
    Replace { old: NodeId, new: NodeId },
    /// Continue without a node that is down and gone for good. Others take its place. Data that only it had is lost.
    ForceRemove(NodeId),
    /// Change a node's weight.
    Weight(NodeId, u32),
    /// Change a node's zone.
    Zone(NodeId, String),
    /// Change N.
    Replicas(u8),
    /// Split each partition in two, with the same owners. This must be the only change of its plan.
    Split,
}

impl PlanChange {
    /// The node that is given up.
    pub const fn force_removed_node(&self) -> Option<NodeId> {
        if let Self::ForceRemove(node) = self { Some(*node) } else { None }
    }
}

/// An operator's command about a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlanCommand {
    /// Add changes to those staged here.
    Stage(Vec<PlanChange>),
    /// Show the staged changes and their effects.
    Show,
    /// Have the staged changes decided.
    Commit,
    /// Drop the staged changes. If it is unknown whether they were committed, make sure that they are not, or say that they
    /// were.
    Discard,
    /// Give the partitions that are still being copied back to their old owners. Those that have arrived stay where they are.
    Cancel,
    /// Continue without these members, which are gone for good. Without them there is no majority to decide on that.
    UnsafeRecover(Vec<NodeId>),
}

/// The effects of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanView {
    /// The layout that the plan was made for.
    pub layout: LayoutId,
    pub changes: Vec<PlanChange>,
    /// N before and after.
    pub replicas: (u8, u8),
    /// Q before and after.
    pub partition_count: (u32, u32),
    pub nodes: Vec<PlanNode>,
    /// Partitions whose owners change.
    pub partitions: usize,
    /// Copies of partitions that must be made on nodes that have none.
    pub moved_replicas: usize,
    /// About how many bytes these copies have.
    pub bytes: u64,
    /// Partitions with more owners in one zone than an even spread would have.
    pub zone_imbalanced: usize,
    /// Partitions that are still moving under an earlier plan, and must arrive before this one can be committed.
    pub transferring: usize,
    /// Partitions that have no owner left without the nodes that are forgotten. All their keys are lost.
    pub lost: usize,
    /// Partitions that lose more than half of their owners with those nodes, so acknowledged writes may be gone.
    pub quorum_lost: usize,
}

/// A node in a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanNode {
    pub id: NodeId,
    /// The asked node's opinion of it.
    pub state: MemberState,
    /// Its zone afterwards.
    pub zone: String,
    /// Its weight afterwards. 0 if it leaves.
    pub weight: u32,
    /// Partitions that it owns now.
    pub before: usize,
    /// Partitions that it owns afterwards.
    pub after: usize,
}

/// Why a plan was not staged, shown or committed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// Nothing is staged here. Nothing was changed.
    #[error("nothing is staged at this node; stage a change first")]
    Empty,
    /// A change names a node that is not a member. Nothing was changed.
    #[error("{0} is not a member of the cluster")]
    NotMember(NodeId),
    /// A node that is to be added has not joined. Nothing was changed.
    #[error("{0} has not joined the cluster, so nobody knows its address")]
    NotJoined(NodeId),
    /// A member, or a node that is to become one, does not answer. Nothing was changed.
    #[error(
        "{0} does not answer: start it. If it is gone for good, abort this plan, and continue without that node first (`gramme \
         plan force-remove {0}`)"
    )]
    NodeUnreachable(NodeId),
    /// A node that is to be given up answers, or did lately. Nothing was changed.
    #[error(
        "{0} answers, or did a short while ago; only nodes that are gone for good can be given up. `gramme plan remove {0}` lets a living one leave"
    )]
    NodeStillAlive(NodeId),
    /// A node that would stay does not answer, or has another layout. Nothing was changed.
    #[error("{0} would stay, and does not answer or has another layout: wait for it, or give it up as well")]
    SurvivorUnavailable(NodeId),
    /// This node has lost data and perhaps votes, or has not heard from all others since its start. Nothing was changed.
    #[error(
        "this node takes no part in decisions yet: it has lost data, or has just started, and waits for the other members. \
         Stage and commit the plan at another node. If most nodes say this, and some are gone for good, use `gramme plan unsafe-recover`"
    )]
    CannotVote,
    /// A majority of the members is left. Nothing was changed.
    #[error(
        "a majority of the members is left and can decide: `gramme plan force-remove` goes on without the others"
    )]
    MajorityAvailable,
    /// A node that is to be added is a member already. Nothing was changed.
    #[error("{0} is a member already")]
    AlreadyMember(NodeId),
    /// A node that is to be added was removed. Nothing was changed.
    #[error("{0} was removed, and is refused for ever; let it join anew, under another identity")]
    Removed(NodeId),
    /// There is no such placement. Nothing was changed.
    #[error("{0}")]
    Impossible(PlacementError),
    /// The plan has more changes than it may have. Nothing was changed.
    #[error("a plan may have at most {MAX_PLAN_CHANGES} changes")]
    TooMany,
    /// A split is staged together with other changes. Nothing was changed.
    #[error(
        "a split is a plan of its own: commit what is staged first (`gramme plan commit`), or drop it (`gramme plan abort`)"
    )]
    SplitNotExclusive,
    /// Partitions are still moving. Nothing was changed.
    #[error("{transferring} partitions are still moving; wait until they have arrived, or cancel the move")]
    TransfersInProgress { transferring: usize },
    /// No partition is being copied, so there is nothing to cancel. Nothing was changed.
    #[error("no partition is being copied, so there is nothing to cancel")]
    NoTransfers,
    /// Another layout was decided since the plan was staged. The plan was dropped, and nothing was changed.
    #[error("the layout has changed since this was staged; stage it again, and look at what it comes to")]
    StalePlan,
    /// Too few members have answered. Nothing was changed, and nothing will be.
    #[error(
        "a majority of the members must agree, and too few have answered: nothing was changed. Start the others, or see \
         `gramme plan unsafe-recover --help` if they are gone for good"
    )]
    NoMajority,
    /// Too few members have answered in time. The plan may have been committed, or may yet be.
    #[error(
        "it is not certain yet whether the plan was committed: too few members have answered in time. `gramme plan abort` \
         makes sure that it is not, or says that it was"
    )]
    OutcomeUnknown,
    /// What was to be aborted was committed.
    #[error("the plan was committed before it could be aborted; `gramme transfers` shows what moves")]
    Committed,
    /// This node has missed the layout after the one that the plan was made for.
    #[error(
        "the layout has changed more than once meanwhile; `gramme status` and `gramme transfers` show the present one"
    )]
    LayoutChanged,
    /// This node is waiting for the decision on an earlier request.
    #[error("this node is committing another change; try again when that is done")]
    Busy,
}

impl From<PlacementError> for PlanError {
    fn from(error: PlacementError) -> Self {
        Self::Impossible(error)
    }
}

/// The progress of moving partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransfersView {
    pub layout: LayoutId,
    /// Partitions whose new owners are still copying.
    pub write_both_read_old: usize,
    /// Partitions that are read from their new owners, and still written to the old ones, too.
    pub write_both_read_new: usize,
    /// Whether some partitions still need new owners in place of those gone for good.
    pub is_under_replicated: bool,
    /// Whether an operator has paused copying to new owners.
    pub is_paused: bool,
    pub nodes: Vec<TransferNode>,
}

/// The progress of one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferNode {
    pub id: NodeId,
    /// The asked node's opinion of it.
    pub state: MemberState,
    /// Whether it is to leave.
    pub is_leaving: bool,
    /// Whether it has reported in the last seconds.
    pub has_responded: bool,
    /// Whether it has the present layout on its disk.
    pub has_layout: bool,
    /// Partitions that it gains.
    pub inbound: usize,
    /// Those of them that it has completely.
    pub complete: usize,
    /// Whether it still holds data of others: partitions to hand over, or hints.
    pub has_pending_handoff: bool,
}

/// What a cluster gives up if it goes on without members that are gone for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataLossReport {
    /// How many partitions there are.
    pub partitions: usize,
    /// Partitions that have no owner left. All their keys are lost.
    pub lost: usize,
    /// Partitions that lose more than half of their owners, so acknowledged writes may be gone.
    pub quorum_lost: usize,
    /// N afterwards.
    pub replicas: u8,
    /// Members that remain.
    pub members: usize,
}
