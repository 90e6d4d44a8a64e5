//! The parts of a get: replies, verdicts, questions and its state.

use std::sync::Arc;

use gramme_object::Object;
use gramme_ring::NodeId;
use gramme_vclock::{Context, Dot};

use crate::tracker::QuorumTracker;
use crate::{QuorumNotMet, ReplicaError, ReplicaPosition};

/// One replica's reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GetReply {
    /// All versions that it holds. An empty object if there are none.
    Object(Arc<Object>),
    /// The versions of a copy that does not count, and why. They are merged into the answer.
    Ineligible(Arc<Object>, ReplicaError),
    /// A failure. A disk error belongs here, and is never an empty object.
    Failed(ReplicaError),
}

/// Next action after a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GetAction {
    /// Wait for more.
    Wait,
    /// Ask these owners for the fate of versions that they do not hold, see [`GetFsm::on_dots_checked`].
    CheckDots(Vec<DotQuery>),
    /// Ask these replicas for values that they withheld, see [`GetFsm::on_values`]. Call
    /// [`GetFsm::on_value_timeout`] a little later, since others may have them.
    FetchValues(Vec<DotQuery>),
    /// All replies so far withhold a value that another replica may still send. Call [`GetFsm::on_value_timeout`] a
    /// little later.
    WaitForValue,
    /// Answer the client with the merged replies.
    ReplicaResponse(Object),
    /// All replicas have answered, and a version that the client's session needs is missing. Ask others, or ask again later.
    SessionNotSatisfied,
    /// Answer the client that the get has failed.
    Fail(QuorumNotMet),
    /// Every replica answered or failed. Take [`GetFsm::read_repairs`], and forget the request.
    Finished,
}

/// The additional parts of a replica's reply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplyExtras {
    /// The part of the session that it has merged or overwritten.
    pub seen: Context,
    /// Versions whose values were left out.
    pub omitted: Vec<Dot>,
}

/// A question to a replica: the fate of versions that it lacks, or the values that it withheld.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DotQuery {
    pub node: NodeId,
    pub dots: Vec<Dot>,
}

/// A repair for a replica that lacks versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadRepair {
    pub node: NodeId,
    /// The seat that it was asked for.
    pub position: ReplicaPosition,
    /// The state to merge.
    pub object: Object,
}

#[derive(Clone, Debug)]
pub(super) struct ReplicaResponse {
    pub(super) object: Arc<Object>,
    /// Why the copy does not count towards R, if it does not.
    pub(super) ineligible: Option<ReplicaError>,
    /// The part of the session that this replica has merged or overwritten.
    pub(super) seen: Option<Box<Context>>,
    /// Versions that it holds, and sent without their values.
    pub(super) omitted: Vec<Dot>,
    /// The versions that it was asked about.
    pub(super) queried: Vec<Dot>,
    /// How many questions it has not answered yet: about the fate of versions, and for values.
    pub(super) pending_queries: u8,
    pub(super) pending_fetches: u8,
    /// Versions that it has seen replaced. They are dropped with the answer if the replica fails later.
    pub(super) superseded: Vec<Dot>,
}

/// One get in progress.
///
/// ```
/// use gramme_object::Object;
/// use gramme_quorum::{GetReply, GetFsm, GetAction, QuorumSets};
/// use gramme_ring::NodeId;
/// let mut get = GetFsm::new(&QuorumSets::single(vec![NodeId(1), NodeId(2), NodeId(3)], 2), 0);
/// assert_eq!(get.on_reply(NodeId(1), GetReply::Object(Object::new().into())), GetAction::Wait);
/// let verdict = get.on_reply(NodeId(3), GetReply::Object(Object::new().into()));
/// assert_eq!(verdict, GetAction::ReplicaResponse(Object::new()));
/// ```
#[derive(Clone, Debug)]
pub struct GetFsm {
    /// How many owners must answer.
    pub(super) pr: u8,
    pub(super) tracker: QuorumTracker<ReplicaResponse>,
    /// What the client's session has read or written.
    pub(super) session: Context,
    /// Versions that came with the answer to a question. No replica is asked about them.
    pub(super) from_queries: Vec<Dot>,
    pub(super) value_wait: ValueWait,
    /// Whether it is too late for questions.
    pub(super) deadline_passed: bool,
}

/// Whether to wait for a value that others have withheld.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueWait {
    /// The wait has not begun.
    NotStarted,
    /// It may come unasked.
    Waiting,
    /// The wait is over: the value is requested.
    Expired,
}
