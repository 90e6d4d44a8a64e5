//! The parts of a get: replies, verdicts, questions and its state.

use std::sync::Arc;

use gramme_object::Object;
use gramme_ring::NodeId;
use gramme_vclock::{Context, Dot};

use crate::tracker::Roll;
use crate::{Failure, Seat, Shortfall};

/// One replica's reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GetReply {
    /// All versions that it holds. An empty object if there are none.
    Object(Arc<Object>),
    /// The versions of a copy that does not count, and why. They are merged into the answer.
    Uncounted(Arc<Object>, Failure),
    /// A failure. A disk error belongs here, and is never an empty object.
    Failed(Failure),
}

/// Next action after a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GetVerdict {
    /// Wait for more.
    Wait,
    /// Ask these owners for the fate of versions that they do not hold, see [`GetRequest::on_covered`].
    Ask(Vec<Question>),
    /// Ask these replicas for values that they withheld, see [`GetRequest::on_values`]. Call
    /// [`GetRequest::on_patience_over`] a little later, since others may have them.
    AskValues(Vec<Question>),
    /// All replies so far withhold a value that another replica may still send. Call [`GetRequest::on_patience_over`] a
    /// little later.
    WaitForValue,
    /// Answer the client with the merged replies.
    Answer(Object),
    /// All replicas have answered, and a version that the client's session needs is missing. Ask others, or ask again later.
    Behind,
    /// Answer the client that the get has failed.
    Fail(Shortfall),
    /// Every replica answered or failed. Take [`GetRequest::repairs`], and forget the request.
    Finished,
}

/// The additional parts of a replica's reply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Beside {
    /// The part of the session that it has merged or overwritten.
    pub seen: Context,
    /// Versions whose values were left out.
    pub withheld: Vec<Dot>,
}

/// A question to a replica: the fate of versions that it lacks, or the values that it withheld.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    pub node: NodeId,
    pub dots: Vec<Dot>,
}

/// A repair for a replica that lacks versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    pub node: NodeId,
    /// The seat that it was asked for.
    pub seat: Seat,
    /// The state to merge.
    pub object: Object,
}

#[derive(Clone, Debug)]
pub(super) struct Answer {
    pub(super) object: Arc<Object>,
    /// Why the copy does not count towards R, if it does not.
    pub(super) uncounted: Option<Failure>,
    /// The part of the session that this replica has merged or overwritten.
    pub(super) seen: Option<Box<Context>>,
    /// Versions that it holds, and sent without their values.
    pub(super) withheld: Vec<Dot>,
    /// The versions that it was asked about.
    pub(super) asked: Vec<Dot>,
    /// How many questions it has not answered yet: about the fate of versions, and for values.
    pub(super) open: u8,
    pub(super) fetching: u8,
    /// Versions that it has seen replaced. They are dropped with the answer if the replica fails later.
    pub(super) dead: Vec<Dot>,
}

/// One get in progress.
///
/// ```
/// use gramme_object::Object;
/// use gramme_quorum::{GetReply, GetRequest, GetVerdict, Sets};
/// use gramme_ring::NodeId;
/// let mut get = GetRequest::new(&Sets::one(vec![NodeId(1), NodeId(2), NodeId(3)], 2), 0);
/// assert_eq!(get.on_reply(NodeId(1), GetReply::Object(Object::new().into())), GetVerdict::Wait);
/// let verdict = get.on_reply(NodeId(3), GetReply::Object(Object::new().into()));
/// assert_eq!(verdict, GetVerdict::Answer(Object::new()));
/// ```
#[derive(Clone, Debug)]
pub struct GetRequest {
    /// How many owners must answer.
    pub(super) primaries: u8,
    pub(super) roll: Roll<Answer>,
    /// What the client's session has read or written.
    pub(super) session: Context,
    /// Versions that came with the answer to a question. No replica is asked about them.
    pub(super) fresh: Vec<Dot>,
    pub(super) patience: Patience,
    /// Whether it is too late for questions.
    pub(super) is_over: bool,
}

/// Whether to wait for a value that others have withheld.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Patience {
    /// The wait has not begun.
    New,
    /// It may come unasked.
    Waits,
    /// The wait is over: the value is requested.
    Over,
}
