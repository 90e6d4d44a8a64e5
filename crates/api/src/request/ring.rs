//! Requests and responses for partition ownership and for the plans that change it.

use gramme_base::ClusterVersion;
use gramme_gossip::MemberState;
use gramme_quorum::MAX_REPLICAS;
use gramme_ring::change::LayoutId;
use gramme_ring::{Member, NodeId, PlanError as PlacementError, Site};

use crate::{GuaranteeChange, Scope, SiteSummary};

/// The maximum number of cluster layout changes that an operator can stage in one plan.
pub const MAX_PLAN_CHANGES: usize = 4_096;

/// A change to the cluster layout that an operator stages in a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlanChange {
    /// A layout change that makes a joined node a member and assigns partitions to it.
    Add(Member),
    /// Transfers all partitions of a node to other nodes, and then removes the node.
    Remove(NodeId),
    /// Revokes a client's access. The ID is derived from the client's name.
    Revoke(NodeId),
    /// Transfers all partitions of `old` to `new`, and then removes `old`. No other replicas move.
    Replace { old: NodeId, new: NodeId },
    /// Removes a node that is down and permanently lost, and reassigns its partitions. Data that only this
    /// node had is lost.
    ForceRemove(NodeId),
    /// A layout change that sets a node's weight, which determines its share of the partitions.
    Weight(NodeId, u32),
    /// Changes a node's zone.
    Zone(NodeId, String),
    /// Sets the site of a member that has none.
    Site(NodeId, String),
    /// Replaces the list of sites, and sets N to the sum of their replicas.
    Sites(Vec<Site>),
    /// Changes the replication factor N.
    Replicas(u8),
    /// Splits each partition in two, keeping its owners. A split must be the only change in its plan.
    Split,
    /// Raises the cluster version to the highest that all members support. An upgrade must be the only change in
    /// its plan.
    Upgrade,
}

impl PlanChange {
    /// Returns the node that this change force-removes, if any.
    pub const fn force_removed_node(&self) -> Option<NodeId> {
        if let Self::ForceRemove(node) = self { Some(*node) } else { None }
    }
}

/// An operator command that stages, shows, commits or discards a plan of layout changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlanCommand {
    /// Adds cluster layout changes to the uncommitted plan on this node.
    Stage(Vec<PlanChange>),
    /// Returns the staged cluster layout changes and their effects.
    Show,
    /// Commits the staged cluster layout changes by a majority vote of the members.
    Commit,
    /// Like [`Commit`](Self::Commit), but only if the staged plan has this [ID](PlanView::id).
    CommitIf(String),
    /// Returns the effects of layout changes without staging them. Ignores the staged plan.
    Preview(Vec<PlanChange>),
    /// Commits exactly these changes without staging them, if the current layout is still `layout`.
    ///
    /// Unlike staging and committing, this cannot include another operator's changes or leave a staged plan behind.
    Apply { layout: LayoutId, changes: Vec<PlanChange> },
    /// Discards the staged cluster layout changes.
    ///
    /// If the outcome of an earlier commit is unknown, either prevents that commit or reports that it
    /// succeeded.
    Discard,
    /// Like [`Discard`](Self::Discard), but only if the staged plan has this [ID](PlanView::id).
    DiscardIf(String),
    /// Cancels partition transfers, returning the partitions that are still being copied to their old owners.
    /// Completed transfers are not reverted.
    Cancel,
    /// Removes the given permanently lost members without a majority vote, when the remaining members are not
    /// a majority.
    UnsafeRecover(Vec<NodeId>),
}

/// A staged plan of layout changes and its predicted effects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanView {
    /// The ID of the cluster layout on which the staged changes are based.
    pub layout: LayoutId,
    pub changes: Vec<PlanChange>,
    /// The replication factor N before and after the staged layout changes.
    pub replicas: (u8, u8),
    /// The wanted N before and after the staged layout changes.
    pub wanted_replicas: (u8, u8),
    /// The partition count before and after the staged layout changes.
    pub partition_count: (u32, u32),
    /// The cluster version before and after the staged layout changes.
    pub cluster_version: (ClusterVersion, ClusterVersion),
    pub nodes: Vec<PlanNode>,
    /// The sites after the staged layout changes.
    pub sites: Vec<SiteSummary>,
    pub guarantee_changes: Vec<GuaranteeChange>,
    /// The number of partitions whose owners change under the staged plan.
    pub partitions: usize,
    /// The number of partition replicas that must be copied to new owners.
    pub moved_replicas: usize,
    /// The estimated size of the replicas that the staged layout changes move, in bytes.
    pub bytes: u64,
    /// The number of partitions with more owners in one zone than an even distribution would give.
    pub zone_imbalanced: usize,
    /// The number of partitions that are still being transferred because of an earlier layout change. These
    /// transfers must finish before this plan can be committed.
    pub transferring: usize,
    /// The number of partitions whose owners are all force-removed. All their keys are lost.
    pub lost: usize,
    /// The number of partitions that lose more than half of their owners to force-removal, and may lose
    /// acknowledged writes.
    pub quorum_lost: usize,
}

impl PlanView {
    /// Identifies what an operator reviews: the changes, the cluster that results from them, and the data that they lose.
    ///
    /// The ID leaves out the layout version, member states and sizes, so that a force-removal keeps its ID while
    /// partitions move.
    pub fn id(&self) -> String {
        let Self { changes, replicas, partition_count, cluster_version, lost, quorum_lost, .. } = self;
        let nodes: Vec<_> = self.nodes.iter().map(|node| (node.id, &node.zone, node.weight)).collect();
        let reviewed = (changes, nodes, replicas, partition_count, cluster_version, lost, quorum_lost);
        blake3::hash(format!("{reviewed:?}").as_bytes()).to_hex().chars().take(12).collect()
    }
}

/// The effect of the staged cluster layout changes on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanNode {
    pub id: NodeId,
    /// The node's member state, as seen by the queried node.
    pub state: MemberState,
    /// The node's zone after the staged layout changes.
    pub zone: String,
    /// The node's site after the staged layout changes, or empty if it has none.
    pub site: String,
    /// The node's weight after the staged layout changes, or 0 if the node leaves.
    pub weight: u32,
    /// The number of partitions that the node currently owns.
    pub before: usize,
    /// The number of partitions that the node owns after the staged layout changes.
    pub after: usize,
}

/// Error returned when a plan of cluster layout changes cannot be staged, shown or committed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// No cluster layout changes are staged on this node. Nothing was changed.
    #[error("nothing is staged on this node; stage a change first")]
    Empty,
    /// Changes cannot be applied directly, because that would invalidate the staged plan. Nothing was changed.
    #[error(
        "other changes are staged on this node; nothing was changed. Review them with `gramme plan show`, and run \
         `gramme plan commit --id ID` or `gramme plan abort` first"
    )]
    AlreadyStaged,
    /// A layout change names a node that is not a member. Nothing was changed.
    #[error("{0} is not a member of the cluster; see `gramme status`")]
    NotMember(NodeId),
    /// A node to be added has not joined the cluster. Nothing was changed.
    #[error("{0} has not joined the cluster, so its address is unknown")]
    NotJoined(NodeId),
    /// A member or a node to be added is unreachable. Nothing was changed.
    #[error(
        "{0} is unreachable; start it. If it is permanently lost, also stage `gramme plan force-remove \
         {0}`, and commit again"
    )]
    NodeUnreachable(NodeId),
    /// A node to be force-removed is reachable, or was until recently. Nothing was changed.
    #[error(
        "{0} is reachable or was until recently; only permanently lost nodes can be force-removed. To \
         remove a running node, run `gramme plan remove {0}`"
    )]
    NodeStillAlive(NodeId),
    /// A node that would remain in the cluster is unreachable or has a different layout. Nothing was changed.
    #[error(
        "{0} would remain in the cluster, but is unreachable or has a different layout; wait for it, or \
         pass it to `gramme plan unsafe-recover` as well if it is permanently lost"
    )]
    SurvivorUnavailable(NodeId),
    /// This node cannot vote on layout changes, because it has lost data and possibly votes, or has not been
    /// contacted by all members since it started. Nothing was changed.
    #[error(
        "this node cannot vote on layout changes yet: it has lost data or has just started, and is \
         waiting for the other members. Stage and commit the plan on another node. If most nodes \
         report this error and some nodes are permanently lost, use `gramme plan unsafe-recover`"
    )]
    CannotVote,
    /// Unsafe recovery is not needed, because a majority of the members remains. Nothing was changed.
    #[error(
        "a majority of the members remains and can commit a plan; remove the lost nodes with `gramme \
         plan force-remove`"
    )]
    MajorityAvailable,
    /// A node to be added is already a member. Nothing was changed.
    #[error("{0} is already a member, or the staged plan already adds it; see `gramme plan show`")]
    AlreadyMember(NodeId),
    /// A node to be added was previously removed from the cluster. Nothing was changed.
    #[error("{0} was removed and is permanently rejected; join it again with a new identity")]
    Removed(NodeId),
    /// No valid replica placement exists for the staged layout changes. Nothing was changed.
    #[error("{0}")]
    Impossible(PlacementError),
    /// The staged layout changes do not fit the sites. Nothing was changed.
    #[error("{0}; nothing was changed")]
    Sites(SiteError),
    /// The plan lowers N to `replicas`, which is below a quorum that is stored for `scope`. Nothing was changed.
    #[error(
        "the property {property} of {} is above {replicas}, so requests would fail; nothing was changed. First run \
         `gramme props {} {property}={replicas}`",
        describe_scope(.scope),
        scope_arguments(.scope)
    )]
    QuorumTooLarge { scope: Scope, property: &'static str, replicas: u8 },
    /// The plan has more than `MAX_PLAN_CHANGES` staged layout changes. Nothing was changed.
    #[error("a plan may have at most {MAX_PLAN_CHANGES} changes")]
    TooMany,
    /// A partition split is staged together with other layout changes. Nothing was changed.
    #[error(
        "a split must be the only change in its plan; first commit the staged changes (`gramme plan \
         commit --id ID`) or discard them (`gramme plan abort`)"
    )]
    SplitNotExclusive,
    /// An upgrade of the cluster version is staged together with other layout changes. Nothing was changed.
    #[error(
        "an upgrade must be the only change in its plan; first commit the staged changes (`gramme plan \
         commit --id ID`) or discard them (`gramme plan abort`)"
    )]
    UpgradeNotExclusive,
    /// No member supports a higher version than the current cluster version. Nothing was changed.
    #[error(
        "the cluster is already at version {0}, the highest that its members support; nothing was changed"
    )]
    NoUpgrade(ClusterVersion),
    /// A layout change uses a feature that the current cluster version does not allow. Nothing was changed.
    #[error("the plan needs cluster version {0}; nothing was changed. Run `gramme plan upgrade` first")]
    NeedsUpgrade(ClusterVersion),
    /// These nodes have not announced their supported version since they last connected, so they may have been
    /// downgraded. Nothing was changed.
    #[error(
        "the supported cluster version of {} is unknown; nothing was changed. Start every unreachable node, or \
         remove it with `gramme plan force-remove` if it is permanently lost, and try again",
        list_nodes(.0)
    )]
    VersionUnknown(Vec<NodeId>),
    /// Some nodes do not support the cluster version that the plan requires. Nothing was changed.
    #[error(
        "the plan requires cluster version {required}, but {}; nothing was changed. Install a newer release on \
         these nodes and restart them",
        list_versions(.nodes)
    )]
    NodesTooOld { required: ClusterVersion, nodes: Vec<(NodeId, ClusterVersion)> },
    /// A layout change was rejected because partition transfers are still in progress. Nothing was changed.
    #[error(
        "{transferring} partitions are still being transferred; wait for the transfers to finish, or cancel them"
    )]
    TransfersInProgress { transferring: usize },
    /// No partition is being copied, so there is nothing to cancel. Nothing was changed.
    #[error("no partition is being copied, so there is nothing to cancel")]
    NoTransfers,
    /// The cluster layout changed after the operator staged changes to it. The plan was discarded, and
    /// nothing was changed.
    #[error(
        "the plan is stale because the layout has changed; nothing was committed. Stage the changes again \
         and review them with `gramme plan show`"
    )]
    StalePlan,
    /// The staged plan is not the one that the operator has reviewed. Nothing was changed.
    #[error(
        "this plan is not staged on this node: it has changed, is stale, or was staged on another node; nothing was \
         changed. Review the current plan with `gramme plan show` or by reloading the console, and stage any missing \
         changes again"
    )]
    Changed,
    /// A layout change failed because fewer than a majority of the members responded. Nothing was changed,
    /// and the plan will not be committed later.
    #[error(
        "fewer than a majority of the members responded; nothing was changed. Start the stopped \
         members, or see `gramme plan unsafe-recover --help` if they are permanently lost"
    )]
    NoMajority,
    /// Too few members responded before the timeout, so the outcome of a layout change is unknown. The plan
    /// may have been committed, or may still be committed later.
    #[error(
        "too few members responded in time, so it is unknown whether the plan was committed. Run \
         `gramme plan abort`, which either prevents the commit or reports that it succeeded"
    )]
    OutcomeUnknown,
    /// The plan of layout changes was committed before it could be aborted.
    #[error("the plan was committed before it could be aborted; run `gramme transfers` to see its progress")]
    Committed,
    /// The outcome of a submitted layout change is unknown, because this node missed the layout that directly
    /// followed the one it was based on.
    #[error(
        "the layout has changed more than once since the plan was staged; run `gramme status` and \
         `gramme transfers` to see the current layout"
    )]
    LayoutChanged,
    /// This node is waiting for the outcome of an earlier commit of layout changes.
    #[error(
        "this node is committing a plan, which can no longer be changed or aborted; this request changed nothing. Try \
         again when the commit has finished"
    )]
    Busy,
}

/// The reason that a plan does not fit the sites.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SiteError {
    #[error(
        "{node} is at the site {site}, which cannot change. Remove the node, and join its machine again as a new one"
    )]
    Moved { node: NodeId, site: String },
    #[error(
        "{0} needs a site, because the cluster has sites. Add it with `--site`, or list it in the layout file"
    )]
    Missing(NodeId),
    #[error(
        "{node} is at the site {site}, which does not exist. List the site under [sites] in the layout file"
    )]
    Unknown { node: NodeId, site: String },
    #[error("the site {site} has {replicas} replicas, but only {nodes} nodes with a weight above zero")]
    TooFewNodes { site: String, replicas: u8, nodes: u8 },
    #[error(
        "the sites need distinct names that are not empty, and from 1 to {MAX_REPLICAS} replicas together"
    )]
    Invalid,
    #[error(
        "the cluster has sites, so N is the sum of their replicas. Change them under [sites] in the layout file"
    )]
    ReplicasWithSites,
}

pub(super) fn describe_scope(scope: &Scope) -> String {
    match &scope.bucket {
        Some(bucket) => format!("the bucket '{}'", String::from_utf8_lossy(bucket)),
        None => format!("the bucket type '{}'", scope.bucket_type),
    }
}

/// Returns the arguments with which `gramme props` selects `scope`.
pub(super) fn scope_arguments(Scope { bucket_type, bucket }: &Scope) -> String {
    match bucket {
        Some(bucket) => format!("--type {bucket_type} '{}'", String::from_utf8_lossy(bucket)),
        None => format!("--type {bucket_type}"),
    }
}

fn list_nodes(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

fn list_versions(nodes: &[(NodeId, ClusterVersion)]) -> String {
    let parts = nodes.iter().map(|(node, version)| format!("{node} supports only version {version}"));
    parts.collect::<Vec<_>>().join(", ")
}

impl From<PlacementError> for PlanError {
    fn from(error: PlacementError) -> Self {
        Self::Impossible(error)
    }
}

/// The progress of partition transfers in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransfersView {
    pub layout: LayoutId,
    /// The number of partitions whose new owners are still copying data.
    pub write_both_read_old: usize,
    /// The number of partitions that are read from their new owners and still written to both old and new
    /// owners.
    pub write_both_read_new: usize,
    /// Whether some partitions still need new owners to replace force-removed nodes.
    pub is_under_replicated: bool,
    /// Whether an operator has paused partition transfers.
    pub is_paused: bool,
    /// The rate limit for background work that an operator has set for all nodes.
    pub limit_mib_per_sec: Option<u32>,
    pub nodes: Vec<TransferNode>,
}

/// The partition transfer progress of one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferNode {
    pub id: NodeId,
    /// The member's state, as seen by the queried node.
    pub state: MemberState,
    /// Whether the member is leaving the cluster.
    pub is_leaving: bool,
    /// Whether the member is much slower than its peers.
    pub is_degraded: bool,
    /// Whether the member has reported its partition transfer progress in the last few seconds.
    pub has_responded: bool,
    /// Whether the member has persisted the current layout.
    pub has_layout: bool,
    /// The number of partitions that are being transferred to the member.
    pub inbound: usize,
    /// The number of inbound partitions that the member has received completely.
    pub complete: usize,
    /// Whether the member still holds hints or partitions that it must hand off to other nodes.
    pub has_pending_handoff: bool,
    /// The progress of the member's recovery and inbound transfers, if it has any and has reported.
    pub receiving: Option<gramme_wire::peer::Receiving>,
}

/// The expected data loss from force-removing permanently lost members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataLossReport {
    /// The total number of partitions.
    pub partitions: usize,
    /// The number of partitions that have no owner left. All their keys are lost.
    pub lost: usize,
    /// The number of partitions that lose more than half of their owners, and may lose acknowledged writes.
    pub quorum_lost: usize,
    /// The replication factor N after the lost members are force-removed.
    pub replicas: u8,
    /// The number of members that remain after the lost members are force-removed.
    pub members: usize,
}
