//! The state of each request under way. The other files of this folder process it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use gramme_object::{Key, Mutation, Object, Replies, StoredObject};
use gramme_quorum::{Failure, GetOptions, GetRequest, PutOptions, PutRequest, Question, Receipt};
use gramme_ring::{NodeId, PartitionId};
use gramme_vclock::{Context, Dot};
use gramme_wire::peer::{self, Slice, Span, Sum};

use super::duplicates::{Duplicates, Identity};
use super::memory::{Memory, Share};
use crate::io::Ticket;
use crate::node::Need;
use crate::number::{Instant, RequestId};
use crate::place::{Mark, Place};
use crate::properties::Properties;
use crate::request::{Blocked, Cursor, Found, Held, Response};
use crate::work::{Caller, Level};

/// Time for which a request waits for late replies after its quorum, in microseconds.
pub(super) const LINGER: u64 = 2_000_000;

/// All requests that this node coordinates or forwards, by number.
#[derive(Debug, Default)]
pub(crate) struct Coordinator {
    pub(super) gets: BTreeMap<RequestId, Box<Get>>,
    /// Open questions of gets about versions, by number.
    pub(super) questions: BTreeMap<RequestId, Asked>,
    pub(super) puts: BTreeMap<RequestId, Box<Put>>,
    pub(super) forwards: BTreeMap<RequestId, Forward>,
    pub(super) lists: BTreeMap<RequestId, List>,
    pub(super) pages: BTreeMap<RequestId, Paging>,
    pub(super) explains: BTreeMap<RequestId, Explain>,
    pub(super) excerpts: BTreeMap<RequestId, Asking>,
    /// When the pace of background work allows the next excerpt.
    pub(super) excerpts_paced: Instant,
    pub(super) duplicates: Duplicates,
    /// Nodes that have asked for this node's progress, each with the puts that must end first.
    pub(super) reports: Vec<(Caller, BTreeSet<Identity>)>,
    pub(super) memory: Memory,
}

/// A get under way.
#[derive(Debug)]
pub(super) struct Get {
    pub(super) asker: GetAsker,
    pub(super) place: Place,
    /// Whether a reader sees siblings, or the last writer among them.
    pub(super) allow_mult: bool,
    /// What the client's session has read or written.
    pub(super) session: Context,
    pub(super) r: Need,
    pub(super) pr: u8,
    pub(super) sloppy: bool,
    /// Whether nodes that may keep hints are asked as well.
    pub(super) is_wide: bool,
    /// Pause before all are asked again for versions that the session needs, in microseconds.
    pub(super) pause: u64,
    pub(super) request: GetRequest,
    /// The last state that a replica has sent.
    pub(super) last: StoredObject,
    /// For a page: the rows that are asked for in place of the key, and each replica's reply.
    pub(super) span: Option<Box<(Span, Vec<Sliced>)>>,
    pub(super) deadline: Instant,
    pub(super) memory: Share,
}

/// A replica's rows, and whether it is an owner whose copy counts.
pub(super) type Sliced = (Slice, bool);

/// Who waits for a get.
#[derive(Clone, Copy, Debug)]
pub(crate) enum GetAsker {
    Client(Ticket),
    /// A put that depends on the present value.
    Put(RequestId),
    /// A page, for the replicas' rows.
    Span(RequestId),
    /// A page, for a key on which they differ.
    Item(RequestId),
}

/// A page of a group under way.
#[derive(Debug)]
pub(super) struct Paging {
    pub(super) ticket: Ticket,
    /// The request. Its span begins after the last key that was dealt with.
    pub(super) asked: gramme_wire::client::Page,
    pub(super) items: Vec<(Key, Found)>,
    /// The bytes of `items`, and how many keys were looked at for them.
    pub(super) bytes: usize,
    pub(super) rounds: u32,
    /// The next keys, and the key up to which these are all.
    pub(super) rows: VecDeque<(Key, Row)>,
    pub(super) through: Option<Key>,
    pub(super) deadline: Instant,
    pub(super) memory: Share,
}

/// What is known of a key of a page.
#[derive(Debug)]
pub(super) enum Row {
    Unsettled,
    Asked,
    Known(Found),
}

/// A question of a get about versions.
#[derive(Debug)]
pub(super) struct Asked {
    pub(super) get: RequestId,
    pub(super) question: Question,
    /// Whether it was asked for values, not for the fate of versions.
    pub(super) is_for_values: bool,
}

/// A put under way.
#[derive(Debug)]
pub(super) struct Put {
    pub(super) identity: Identity,
    pub(super) place: Place,
    /// The requested change, until it is decided.
    pub(super) mutation: Option<Mutation>,
    /// The value read from R owners, if the mutation depends on it.
    pub(super) found: Option<Object>,
    pub(super) properties: Properties,
    /// Whether fallbacks may stand in.
    pub(super) sloppy: bool,
    pub(super) need: Need,
    pub(super) options: PutOptions,
    /// How the present value is read.
    pub(super) reading: GetOptions,
    pub(super) counted: PutRequest,
    pub(super) levels: Levels,
    pub(super) deadline: Instant,
    /// Earliest possible time of the write, in milliseconds since 1970.
    pub(super) decided_at: u64,
    /// The write as it was sent. `None` before that.
    pub(super) write: Option<Kept>,
    /// The acknowledgements known at the quorum, until the answer is sent.
    pub(super) receipt: Option<Receipt>,
    pub(super) memory: Share,
}

/// A write, kept to be sent again with the same dot: in a later epoch, or to a fallback.
#[derive(Debug)]
pub(super) struct Kept {
    pub(super) dot: Dot,
    /// The writer's context.
    pub(super) read: Context,
    pub(super) object: Bytes,
    /// The state that is stored here.
    pub(super) state: Arc<Object>,
    /// Whether it is as durable here as requested.
    pub(super) is_stored: bool,
    pub(super) replies: Replies,
}

/// A put that this node has forwarded.
#[derive(Debug)]
pub(super) struct Forward {
    pub(super) place: Place,
    pub(super) identity: Identity,
    pub(super) put: peer::Put,
    /// Owners not yet tried, the next one last.
    pub(super) candidates: Vec<NodeId>,
    pub(super) failed: Vec<(NodeId, Failure)>,
    /// The owner that has it now.
    pub(super) sent_to: Option<NodeId>,
    pub(super) deadline: Instant,
    pub(super) _memory: Share,
}

/// A page of a listing under way.
#[derive(Debug)]
pub(super) struct List {
    pub(super) ticket: Ticket,
    pub(super) bucket_type: String,
    pub(super) bucket: Option<Bytes>,
    /// Where the listing stands.
    pub(super) cursor: Cursor,
    /// Owners of the present partition that have not been asked, the next one last.
    pub(super) candidates: Vec<NodeId>,
    pub(super) asked: Option<NodeId>,
    pub(super) failed: Vec<(NodeId, Failure)>,
    pub(super) keys: Vec<Key>,
    pub(super) rows: usize,
    pub(super) deadline: Instant,
}

/// An explanation under way.
#[derive(Debug)]
pub(super) struct Explain {
    pub(super) ticket: Ticket,
    pub(super) place: Place,
    /// The nodes asked, in the order of the preference list, and what they have answered.
    pub(super) asked: Vec<NodeId>,
    pub(super) held: BTreeMap<NodeId, Held>,
    pub(super) blocked: Option<Vec<Blocked>>,
    pub(super) deadline: Instant,
}

/// A client's request for an excerpt.
#[derive(Clone, Debug)]
pub(crate) struct ClientExcerpt {
    /// Of the first hash, only the keys after this one.
    pub(crate) after: Option<Key>,
    pub(crate) partition: PartitionId,
    pub(crate) wanted: Wanted,
    /// Whether one owner is enough, instead of a quorum.
    pub(crate) is_partial: bool,
    /// How long the client waits, in milliseconds.
    pub(crate) timeout: u32,
}

/// What an excerpt asks of each owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// The leaves of its hash tree.
    Leaves,
    /// Its rows between two hashes, both included.
    Rows(u64, u64),
}

/// An owner's part of an excerpt.
#[derive(Debug)]
pub(super) enum Part {
    Leaves(Vec<(u32, Sum)>),
    Rows { objects: Vec<(Key, Bytes)>, through: Mark },
}

/// An excerpt under way.
#[derive(Debug)]
pub(super) struct Asking {
    pub(super) ticket: Ticket,
    pub(super) partition: PartitionId,
    pub(super) wanted: Wanted,
    /// Whether one owner is enough, instead of a quorum.
    pub(super) is_partial: bool,
    pub(super) waiting: BTreeSet<NodeId>,
    pub(super) parts: BTreeMap<NodeId, Part>,
    pub(super) failed: Vec<(NodeId, Failure)>,
    pub(super) deadline: Instant,
    /// The response, while the pace of background work holds it back.
    pub(super) held: Option<Response>,
}

/// How durable the copies of a put must be before they are acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Levels {
    pub(super) own: Level,
    pub(super) others: Level,
}

impl Levels {
    pub(super) const fn of_node(self, is_own: bool) -> Level {
        if is_own { self.own } else { self.others }
    }
}
