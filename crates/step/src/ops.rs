//! The shard's interface: operations, their waiters, and the reports of finished work.

use gramme_api::digest_of;
use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{Mark, Place, Scope, Space};
use gramme_merkle::Digest;
use gramme_object::{Key, Object};
use gramme_quorum::Seat;
use gramme_ring::change::Rank;
use gramme_ring::{NodeId, PartitionId};
use gramme_vclock::{Context, Dot};
use gramme_wire::peer::{Asked, Class, Progress, RequestHeader, RootsReply, Slice, Span, Status, Told};
use smallvec::SmallVec;

use crate::io::{LoadFailed, Page, Rows};
use crate::ids::{RequestId, Sequence};

/// How durable a batch must be before it is acknowledged or shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// It survives the end of the process.
    #[default]
    Written,
    /// It survives a loss of power.
    Synced,
}

/// A key's newest state. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Ready {
    pub object: Arc<Object>,
    /// The stored form of `object`; empty if nothing is stored.
    pub stored: Bytes,
    /// The object's digest in its leaf, if computed.
    pub digest: Option<Digest>,
    /// The last batch that changed the key, and how durable that must be before the state may be shown.
    pub staged: Option<(Sequence, Level)>,
}

impl Ready {
    /// The key's digest in its leaf, or in the sum of its target's hints.
    pub fn digest(&self, key: &Key) -> Digest {
        self.digest.unwrap_or_else(|| digest_of(key, &self.object))
    }

    /// Digest and size of the state's row, if there is one.
    pub fn entry(&self, key: &Key) -> Entry {
        match self.stored.is_empty() {
            true => Entry::default(),
            false => Entry { digest: Some(self.digest(key)), bytes: self.stored.len() as u64 },
        }
    }

    /// A state for readers that is not stored in this form.
    pub fn of(object: Object) -> Self {
        let stored = if object.is_empty() { Bytes::new() } else { object.encode().into() };
        Self { object: Arc::new(object), stored, digest: None, staged: None }
    }
}

/// The node that waits for an answer, perhaps this one, and the number of its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    pub node: NodeId,
    pub id: RequestId,
}

/// A coordinator that waits for a read.
#[derive(Clone, Debug)]
pub struct Reader {
    pub caller: Caller,
    /// Size in bytes above which values may be left out. 0 if none may.
    pub withhold: u32,
    /// What it asks for beyond the object.
    pub asked: Option<Box<Asked>>,
}

/// A key's state at one moment. Versions seen later are not in it.
#[derive(Clone, Debug)]
pub struct View {
    pub object: Arc<Object>,
    /// The stored form of `object`; empty if nothing is stored.
    pub stored: Bytes,
    /// The answer to what was asked beyond the object.
    pub told: Option<Box<Told>>,
}

impl View {
    pub fn of(ready: Ready) -> Self {
        let Ready { object, stored, .. } = ready;
        Self { object, stored, told: None }
    }

    /// Leaves out values of more than `limit` bytes, and notes that. Returns how many.
    pub fn withhold(&mut self, limit: usize) -> u64 {
        if self.stored.len() <= limit {
            return 0;
        }
        let (hollow, withheld) = self.object.withhold(limit);
        let count = withheld.len() as u64;
        if count == 0 {
            return 0;
        }
        self.stored = hollow.encode().into();
        self.object = Arc::new(hollow);
        let nothing = || {
            Box::new(Told {
                slice: Default::default(),
                covered: Vec::new(),
                seen: Context::new(),
                withheld: Vec::new(),
            })
        };
        self.told.get_or_insert_with(nothing).withheld = withheld;
        count
    }
}

/// Who waits for a write.
#[derive(Clone, Debug)]
pub enum Writer {
    /// A coordinator. `dot` is its new version, if it brings one.
    Peer {
        caller: Caller,
        partition: PartitionId,
        seat: Seat,
        dot: Option<Dot>,
    },
    /// Another node, which delivers a hint.
    Hint {
        caller: Caller,
        partition: PartitionId,
    },
    /// A task of an exchange, and its peer.
    Exchange(u64, NodeId),
    /// A replica that compares the shared partitions. `reply` is as of its request.
    Roots {
        caller: Caller,
        reply: Box<RootsReply>,
    },
    /// A replica that wants tenures closed.
    Close {
        caller: Caller,
        partition: PartitionId,
    },
    /// A record of bucket properties.
    Properties(Scope, (u64, u64)),
    /// A layout.
    Layout(Rank),
    /// This node's vote on the next layout.
    Vote,
    /// A node that asks for this node's progress with moving partitions.
    Progress {
        caller: Caller,
        progress: Box<Progress>,
    },
    /// A node whose copy of a partition this one takes over.
    TakeOver {
        caller: Caller,
        partition: PartitionId,
    },
    Nobody,
}

/// Rows in one page of a listing.
pub const PAGE_ROWS: usize = 1_000;
/// Rows that are read at once for anything else.
pub const ROWS: usize = 128;

/// Who waits for a scan.
#[derive(Clone, Debug)]
pub enum Scanner {
    /// A coordinator.
    Keys(Box<KeyScan>),
    /// A coordinator that reads a page of a group.
    Span(Box<SpanScan>),
    /// A run of handoff, which delivers the hints for this node.
    Handoff(u64, NodeId),
    /// A leaf that an exchange compares, and its peer.
    Leaf(u64, NodeId),
    /// The scrub, with the number of its read.
    Scrub(u64),
    /// A partition that is being dropped.
    Dropping(PartitionId),
    /// A node that compares.
    Range(Box<RangeScan>),
}

/// A page of keys that a coordinator asks for.
#[derive(Clone, Debug)]
pub struct KeyScan {
    pub caller: Caller,
    pub partition: PartitionId,
    pub bucket_type: String,
    /// `None` for all buckets of the type.
    pub bucket: Option<Bytes>,
}

/// Rows of a group that a coordinator asks for.
#[derive(Clone, Debug)]
pub struct SpanScan {
    pub caller: Caller,
    pub header: RequestHeader,
    pub prefix: Place,
    pub span: Span,
    /// The spaces that are still to be read: an owner's data, or a fallback's hints for each node.
    pub spaces: Vec<Space>,
    pub found: Slice,
}

/// A comparison that another node asks for.
#[derive(Clone, Debug)]
pub struct RangeScan {
    pub caller: Caller,
    pub partition: PartitionId,
    pub last: Mark,
    /// The caller's keys, with their clocks' digests.
    pub keys: Vec<(Key, u128)>,
}

/// A write's recipient, its required durability, and whether it is foreground work.
#[derive(Clone, Debug)]
pub struct Demand {
    pub writer: Writer,
    pub level: Level,
    pub class: Class,
}

/// A row's digest and size in the sums of its partition or hints. Empty if there is no row.
#[derive(Clone, Copy, Debug, Default)]
pub struct Entry {
    /// Its part of the leaf.
    pub digest: Option<Digest>,
    pub bytes: u64,
}

/// Dots that are new to a partition: usually one.
pub type News = SmallVec<[Dot; 1]>;

/// A key's new state, to be staged in place of an old one.
#[derive(Debug)]
pub struct Next<'a> {
    pub old: &'a Ready,
    pub object: Arc<Object>,
    /// Its stored form.
    pub stored: Bytes,
    /// Dots that are new to the partition.
    pub news: News,
    pub level: Level,
    pub class: Class,
}

/// A state to merge.
#[derive(Clone, Debug)]
pub struct Brought {
    pub object: Object,
    /// Its stored form.
    pub stored: Bytes,
}

/// An operation on a key's object, done once the object is loaded.
#[derive(Debug)]
pub enum Operation {
    /// Tell the reader the state.
    Read(Reader),
    /// Add the state to a read of several hints.
    ReadHint(u64),
    /// Merge another state, and tell the writer when it is durable to the level.
    Merge { brought: Box<Brought>, demand: Demand },
    /// Report the key as loaded, for a put that this node coordinates.
    Coordinate(RequestId),
    /// Drop a hint that was delivered, if it has not changed since.
    Forget(Bytes),
    /// Drop these versions, which another replica has seen replaced, and tell the writer.
    Bury(Vec<Dot>, Writer),
    /// Forget what every owner has seen replaced. Given in a last-write-wins bucket: the time up to which all writes reached
    /// an owner, in milliseconds since 1970.
    Reclaim(Option<u64>),
    /// Drop values that have expired by this time, in milliseconds since 1970. `is_by_clock` says whether the bucket shows the
    /// last writer.
    Purge { millis: u64, is_by_clock: bool },
    /// Delete a row of a partition that is being dropped.
    Drop,
}

impl Operation {
    /// Whether a request waits for it.
    pub const fn is_waited_for(&self) -> bool {
        match self {
            Self::Read(_) | Self::ReadHint(_) | Self::Coordinate(_) => true,
            Self::Merge { demand, .. } => matches!(demand.class, Class::Foreground),
            Self::Forget(_) | Self::Bury(..) | Self::Reclaim(_) | Self::Purge { .. } | Self::Drop => false,
        }
    }

    /// The bytes that the operation keeps in memory while it waits. With at least one, it counts as a batch to come.
    pub fn bytes(&self) -> u64 {
        match self {
            Self::Merge { brought, .. } => brought.stored.len() as u64,
            Self::Forget(stored) => stored.len() as u64,
            Self::Bury(..) | Self::Reclaim(_) | Self::Purge { .. } | Self::Drop => 1,
            Self::Read(_) | Self::ReadHint(_) | Self::Coordinate(_) => 0,
        }
    }
}

impl Scanner {
    /// How many rows it wants at once.
    pub const fn rows(&self) -> usize {
        match self {
            Self::Keys(_) => PAGE_ROWS,
            Self::Span(scan) => scan.span.limit as usize,
            _ => ROWS,
        }
    }
}

/// Who waits for a batch to be durable.
#[derive(Debug)]
pub enum Waiter {
    Read(Reader, Place, View),
    ReadHint(u64, Ready),
    Write(Writer, Status, Covered),
    /// A key that may leave the overlay then, if nothing was staged since.
    Slot(Place, Sequence),
    /// A scan whose rows include staged ones.
    Scan(u64, Rows, Option<Place>, usize),
}

/// The refused versions of a write.
#[derive(Clone, Debug, Default)]
pub struct Covered {
    /// Versions that were seen here and replaced.
    pub dots: Vec<Dot>,
    /// The state that replaced them, in its stored form. A replica that ends those versions must have it.
    pub object: Bytes,
}

/// What the shard reports as done.
#[derive(Debug)]
pub enum Done {
    /// The key of a put is loaded, or cannot be read.
    Loaded { put: RequestId, result: Result<(), LoadFailed> },
    /// The result of a read. A crash cannot undo it.
    Read { reader: Reader, place: Place, result: Result<View, LoadFailed> },
    /// A write is as durable as requested, or was not done. `covered` names its versions that were replaced already.
    Written { writer: Writer, status: Status, covered: Covered },
    /// A page has been read.
    Scanned { scanner: Scanner, result: Result<Page, LoadFailed> },
}

impl Done {
    /// The partition, if the report goes to a node.
    pub const fn partition(&self) -> Option<PartitionId> {
        match self {
            Self::Read { place, .. } => Some(place.partition),
            Self::Written {
                writer:
                    Writer::Peer { partition, .. }
                    | Writer::Hint { partition, .. }
                    | Writer::Close { partition, .. }
                    | Writer::TakeOver { partition, .. },
                ..
            } => Some(*partition),
            _ => None,
        }
    }
}

/// The reply to a write that is durable to this level.
pub const fn done(level: Level) -> Status {
    match level {
        Level::Written => Status::DoneBuffered,
        Level::Synced => Status::DoneSynced,
    }
}
