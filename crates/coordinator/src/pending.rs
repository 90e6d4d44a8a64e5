//! The state of each request under way. The other files of this folder process it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{Blocked, Cursor, Found, Held, Mark, Place, Properties, Response};
use gramme_cluster::Need;
use gramme_object::{Key, Mutation, Object, Replies, StoredObject};
use gramme_quorum::{Failure, GetOptions, GetRequest, PutOptions, PutRequest, Question, Receipt};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Caller, Instant, Level, RequestId, Ticket};
use gramme_vclock::{Context, Dot};
use gramme_wire::peer::{self, Slice, Span, Sum};

use crate::dedup::{Duplicates, Identity};
use crate::memory::{Memory, Share};

/// Time for which a request waits for late replies after its quorum, in microseconds.
pub(crate) const LINGER: u64 = 2_000_000;

/// All requests that this node coordinates or forwards, by number.
#[derive(Debug, Default)]
pub struct Coordinator {
    pub(crate) gets: BTreeMap<RequestId, Box<Get>>,
    /// Open questions of gets about versions, by number.
    pub(crate) questions: BTreeMap<RequestId, Asked>,
    pub(crate) puts: BTreeMap<RequestId, Box<Put>>,
    pub(crate) forwards: BTreeMap<RequestId, Forward>,
    pub(crate) lists: BTreeMap<RequestId, List>,
    pub(crate) pages: BTreeMap<RequestId, Paging>,
    pub(crate) explains: BTreeMap<RequestId, Explain>,
    pub(crate) excerpts: BTreeMap<RequestId, Asking>,
    /// When the pace of background work allows the next excerpt.
    pub(crate) excerpts_paced: Instant,
    pub(crate) duplicates: Duplicates,
    /// Nodes that have asked for this node's progress, each with the puts that must end first.
    pub(crate) reports: Vec<(Caller, BTreeSet<Identity>)>,
    pub(crate) memory: Memory,
}

/// A get under way.
#[derive(Debug)]
pub(crate) struct Get {
    pub(crate) asker: GetAsker,
    pub(crate) place: Place,
    /// Whether a reader sees siblings, or the last writer among them.
    pub(crate) allow_mult: bool,
    /// What the client's session has read or written.
    pub(crate) session: Context,
    pub(crate) r: Need,
    pub(crate) pr: u8,
    pub(crate) sloppy: bool,
    /// Whether nodes that may keep hints are asked as well.
    pub(crate) is_wide: bool,
    /// Pause before all are asked again for versions that the session needs, in microseconds.
    pub(crate) pause: u64,
    pub(crate) request: GetRequest,
    /// The last state that a replica has sent.
    pub(crate) last: StoredObject,
    /// For a page: the rows that are asked for in place of the key, and each replica's reply.
    pub(crate) span: Option<Box<(Span, Vec<Sliced>)>>,
    pub(crate) deadline: Instant,
    pub(crate) memory: Share,
}

/// A replica's rows, and whether it is an owner whose copy counts.
pub(crate) type Sliced = (Slice, bool);

/// Who waits for a get.
#[derive(Clone, Copy, Debug)]
pub enum GetAsker {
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
pub(crate) struct Paging {
    pub(crate) ticket: Ticket,
    /// The request. Its span begins after the last key that was dealt with.
    pub(crate) asked: gramme_wire::client::Page,
    pub(crate) items: Vec<(Key, Found)>,
    /// The bytes of `items`, and how many keys were looked at for them.
    pub(crate) bytes: usize,
    pub(crate) rounds: u32,
    /// The next keys, and the key up to which these are all.
    pub(crate) rows: VecDeque<(Key, Row)>,
    pub(crate) through: Option<Key>,
    pub(crate) deadline: Instant,
    pub(crate) memory: Share,
}

/// What is known of a key of a page.
#[derive(Debug)]
pub(crate) enum Row {
    Unsettled,
    Asked,
    Known(Found),
}

/// A question of a get about versions.
#[derive(Debug)]
pub(crate) struct Asked {
    pub(crate) get: RequestId,
    pub(crate) question: Question,
    /// Whether it was asked for values, not for the fate of versions.
    pub(crate) is_for_values: bool,
}

/// A put under way.
#[derive(Debug)]
pub(crate) struct Put {
    pub(crate) identity: Identity,
    pub(crate) place: Place,
    /// The requested change, until it is decided.
    pub(crate) mutation: Option<Mutation>,
    /// The value read from R owners, if the mutation depends on it.
    pub(crate) found: Option<Object>,
    pub(crate) properties: Properties,
    /// Whether fallbacks may stand in.
    pub(crate) sloppy: bool,
    pub(crate) need: Need,
    pub(crate) options: PutOptions,
    /// How the present value is read.
    pub(crate) reading: GetOptions,
    pub(crate) counted: PutRequest,
    pub(crate) levels: Levels,
    pub(crate) deadline: Instant,
    /// Earliest possible time of the write, in milliseconds since 1970.
    pub(crate) decided_at: u64,
    /// The write as it was sent. `None` before that.
    pub(crate) write: Option<Kept>,
    /// The acknowledgements known at the quorum, until the answer is sent.
    pub(crate) receipt: Option<Receipt>,
    pub(crate) memory: Share,
}

/// A write, kept to be sent again with the same dot: in a later epoch, or to a fallback.
#[derive(Debug)]
pub(crate) struct Kept {
    pub(crate) dot: Dot,
    /// The writer's context.
    pub(crate) read: Context,
    pub(crate) object: Bytes,
    /// The state that is stored here.
    pub(crate) state: Arc<Object>,
    /// Whether it is as durable here as requested.
    pub(crate) is_stored: bool,
    pub(crate) replies: Replies,
}

/// A put that this node has forwarded.
#[derive(Debug)]
pub(crate) struct Forward {
    pub(crate) place: Place,
    pub(crate) identity: Identity,
    pub(crate) put: peer::Put,
    /// Owners not yet tried, the next one last.
    pub(crate) candidates: Vec<NodeId>,
    pub(crate) failed: Vec<(NodeId, Failure)>,
    /// The owner that has it now.
    pub(crate) sent_to: Option<NodeId>,
    pub(crate) deadline: Instant,
    pub(crate) _memory: Share,
}

/// A page of a listing under way.
#[derive(Debug)]
pub(crate) struct List {
    pub(crate) ticket: Ticket,
    pub(crate) bucket_type: String,
    pub(crate) bucket: Option<Bytes>,
    /// Where the listing stands.
    pub(crate) cursor: Cursor,
    /// Owners of the present partition that have not been asked, the next one last.
    pub(crate) candidates: Vec<NodeId>,
    pub(crate) asked: Option<NodeId>,
    pub(crate) failed: Vec<(NodeId, Failure)>,
    pub(crate) keys: Vec<Key>,
    pub(crate) rows: usize,
    pub(crate) deadline: Instant,
}

/// An explanation under way.
#[derive(Debug)]
pub(crate) struct Explain {
    pub(crate) ticket: Ticket,
    pub(crate) place: Place,
    /// The nodes asked, in the order of the preference list, and what they have answered.
    pub(crate) asked: Vec<NodeId>,
    pub(crate) held: BTreeMap<NodeId, Held>,
    pub(crate) blocked: Option<Vec<Blocked>>,
    pub(crate) deadline: Instant,
}

/// A client's request for an excerpt.
#[derive(Clone, Debug)]
pub struct ClientExcerpt {
    /// Of the first hash, only the keys after this one.
    pub after: Option<Key>,
    pub partition: PartitionId,
    pub wanted: Wanted,
    /// Whether one owner is enough, instead of a quorum.
    pub is_partial: bool,
    /// How long the client waits, in milliseconds.
    pub timeout: u32,
}

/// What an excerpt asks of each owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// The leaves of its hash tree.
    Leaves,
    /// Its rows between two hashes, both included.
    Rows(u64, u64),
}

/// An owner's part of an excerpt.
#[derive(Debug)]
pub(crate) enum Part {
    Leaves(Vec<(u32, Sum)>),
    Rows { objects: Vec<(Key, Bytes)>, through: Mark },
}

/// An excerpt under way.
#[derive(Debug)]
pub(crate) struct Asking {
    pub(crate) ticket: Ticket,
    pub(crate) partition: PartitionId,
    pub(crate) wanted: Wanted,
    /// Whether one owner is enough, instead of a quorum.
    pub(crate) is_partial: bool,
    pub(crate) waiting: BTreeSet<NodeId>,
    pub(crate) parts: BTreeMap<NodeId, Part>,
    pub(crate) failed: Vec<(NodeId, Failure)>,
    pub(crate) deadline: Instant,
    /// The response, while the pace of background work holds it back.
    pub(crate) held: Option<Response>,
}

/// How durable the copies of a put must be before they are acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Levels {
    pub(crate) own: Level,
    pub(crate) others: Level,
}

impl Levels {
    pub(crate) const fn of_node(self, is_own: bool) -> Level {
        if is_own { self.own } else { self.others }
    }
}
