//! The history of a run: client requests, their responses, and the data losses that occurred.
//!
//! Nothing in a history depends on the system's own vector clocks or timestamps. Each value is written only
//! once per run, so it identifies its write. Histories are saved as JSON Lines, so that clients of real
//! processes can record them too.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, Write as _};

use serde::{Deserialize, Serialize};

/// The ID of a write in a test history, which is also used as the written value so that reads identify the
/// write. IDs are consecutive and start at 1.
pub type WriteId = u64;

/// The durability and conflict resolution settings of a key's bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BucketKind {
    /// A bucket that keeps siblings, and in which every acknowledging replica syncs the write to disk.
    #[default]
    Fsync,
    /// A bucket that keeps siblings, and in which one acknowledging replica syncs the write to disk.
    OneOfN,
    /// A bucket that keeps siblings, and in which acknowledging replicas need not sync the write to disk.
    Buffered,
    /// The last write wins, and every acknowledging replica syncs the write.
    Lww,
}

impl BucketKind {
    /// All bucket kinds.
    pub const ALL: [Self; 4] = [Self::Fsync, Self::OneOfN, Self::Buffered, Self::Lww];
}

/// The description of one key in a recorded test history, with its bucket kind and owner nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRecord {
    pub kind: BucketKind,
    /// The nodes that own or have owned the key, if known.
    #[serde(default)]
    pub owners: Vec<usize>,
    /// The time spans during which a new cluster layout that changed this key's owners or data transfer stage
    /// had not reached every node.
    ///
    /// Each span lasts from when the first node adopted the layout, or a node lost it, until all nodes had it.
    #[serde(default)]
    pub transfers: Vec<(u64, u64)>,
}

/// The outcome of a write, as observed by its client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WriteOutcome {
    /// The client received no response, or an error that leaves the outcome unknown.
    #[default]
    Unknown,
    /// The write was definitely not applied.
    Rejected,
    /// The write was acknowledged.
    Acked {
        at: u64,
        /// The minimum number of replicas that acknowledged the write.
        acks: u8,
        /// The number of replicas acknowledging a write that were fallbacks, meaning nodes that stood in for
        /// unavailable owners of the key.
        #[serde(default)]
        fallbacks: u8,
        /// The number of acknowledging replicas that had synced the write.
        synced: u8,
    },
}

impl WriteOutcome {
    /// Returns a lower bound on how many of the key's owners, excluding fallback nodes, acknowledged the
    /// write, or 0 if it was not acknowledged.
    #[must_use]
    pub const fn primaries(self) -> u8 {
        match self {
            Self::Acked { acks, fallbacks, .. } => acks.saturating_sub(fallbacks),
            Self::Unknown | Self::Rejected => 0,
        }
    }
}

/// A put or delete in a history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteRecord {
    pub client: usize,
    /// The index of the key in `History::keys`.
    pub key: usize,
    /// The IDs of the earlier writes that this write supersedes through its causal context, because its
    /// client had read or made them.
    pub read: Vec<WriteId>,
    pub is_delete: bool,
    /// The time at which the written value should expire on an accurate clock, counted from when the request
    /// was sent, if it expires.
    #[serde(default)]
    pub expires: Option<u64>,
    /// The time at which the write was sent.
    pub sent: u64,
    pub outcome: WriteOutcome,
}

impl WriteRecord {
    /// Returns the time of the acknowledgement, if the write was acknowledged.
    #[must_use]
    pub const fn acked(&self) -> Option<u64> {
        match self.outcome {
            WriteOutcome::Acked { at, .. } => Some(at),
            _ => None,
        }
    }
}

/// A successful read in a history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRecord {
    pub client: usize,
    /// The index of the key in `History::keys`.
    pub key: usize,
    /// A lower bound on the number of the key's owners that responded to a recorded read.
    pub r: u8,
    /// Whether a read was answered only by fallback nodes, which stand in for unavailable owners of the key.
    /// Fallbacks may lack causal information that the owners have already garbage-collected.
    #[serde(default)]
    pub by_fallbacks: bool,
    /// The node that coordinated the read, if exactly one owner counted toward it.
    #[serde(default)]
    pub single_reply_at: Option<usize>,
    /// The IDs of the writes that the client's session had already seen or made, which this read must
    /// reflect.
    #[serde(default)]
    pub session: Vec<WriteId>,
    /// The values that a recorded read returned, as sorted IDs of the writes that stored them.
    pub values: Vec<WriteId>,
    /// The time at which the read was sent.
    pub sent: u64,
    /// The time at which the response arrived.
    pub responded: u64,
}

/// A change to a bucket's properties in a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeRecord {
    /// The kind of the bucket whose properties were changed, which identifies the bucket because the
    /// simulation has one of each kind.
    pub kind: BucketKind,
    /// The bucket property value that this change set, which no other change sets.
    pub value: u32,
    /// The time at which the bucket property change was sent.
    pub sent: u64,
    /// The time of the response to the bucket property change, and whether the change succeeded.
    pub result: Option<(u64, bool)>,
}

/// The range of the replication factor N across all nodes, from the time `at` onward. Nodes disagree while a
/// change propagates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaCountRecord {
    pub at: u64,
    /// The smallest replication factor on any node.
    pub min: u8,
    /// The largest replication factor on any node.
    pub max: u8,
}

/// A record of data destroyed on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLoss {
    pub node: usize,
    /// The start of the period whose writes this data loss may have destroyed.
    pub since: u64,
    /// The end of the period whose writes this data loss may have destroyed. Later writes are not affected.
    pub at: u64,
    /// The key affected by the data loss, or `None` if all keys are affected.
    #[serde(default)]
    pub key: Option<usize>,
    /// Whether the data loss also destroyed data that had been synced to disk.
    pub synced: bool,
    /// The time at which a node that lost data had recovered what survived on other replicas and counted
    /// toward quorums again, if it did.
    #[serde(default)]
    pub repaired_at: Option<u64>,
}

/// An invariant violation that the simulator detected during the run, rather than from the history.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RuntimeViolation {
    /// Replicas still differ after all faults were healed and all keys were read.
    Diverged(String),
    /// A resource grows without limit, or a request never completes.
    Unbounded(String),
    /// The cluster makes no progress although no fault prevents it.
    NoProgress(String),
    /// A node violated the protocol, for example by failing to start, exiting unexpectedly, or sending an
    /// undecodable message.
    Protocol(String),
    /// The operations on a strict key were not linearizable or had wrong fencing tokens, or the routed puts on a
    /// key were not atomic although no node suspected another.
    NotLinearizable(String),
    /// A slow or dead node or link affected requests that did not need it, was taken for clock skew, or degraded
    /// the wrong node, too often or for too long.
    Unavailable(String),
}

/// One JSON line of a saved history.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Line {
    Cluster { replicas: u8 },
    ReplicaCount(ReplicaCountRecord),
    Key(KeyRecord),
    Write(WriteRecord),
    Read(ReadRecord),
    View(ReadRecord),
    FinalRead(ReadRecord),
    DataLoss(DataLoss),
    PermanentFault { since: u64 },
    Violation(RuntimeViolation),
}

/// The recorded operations and data losses of one run, which the checkers verify.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The replication factor N at cluster bootstrap.
    pub replicas: u8,
    /// The changes of the replication factor, in time order.
    pub replica_counts: Vec<ReplicaCountRecord>,
    /// The maximum clock skew between nodes that the history checker allows for when it checks expiry, in
    /// microseconds.
    pub skew: u64,
    /// All keys, indexed by key number.
    pub keys: Vec<KeyRecord>,
    /// All writes, indexed by write ID minus one.
    pub writes: Vec<WriteRecord>,
    /// All reads, in the order of their responses.
    pub reads: Vec<ReadRecord>,
    /// The computed results of possible quorum reads during ownership changes that would have missed a value
    /// stored on another owner.
    pub views: Vec<ReadRecord>,
    /// The final reads after all faults were healed, several per key.
    pub final_reads: Vec<ReadRecord>,
    pub data_losses: Vec<DataLoss>,
    /// The time at which one node's permanent fault started. If that node is frozen, its requests may
    /// complete much later.
    pub permanent_fault_since: Option<u64>,
    /// Changes of bucket properties, in the order in which they were sent.
    pub changes: Vec<ChangeRecord>,
    /// The value of each test bucket's `max_siblings` property at the end of the simulation, if it was set.
    pub properties: Vec<(BucketKind, Option<u32>)>,
    /// The test writes observed under each dot (the store's unique version ID), by partition and dot. The
    /// checkers use dots only as opaque names.
    pub dots: BTreeMap<(u32, String), BTreeSet<u64>>,
    /// The dots (the store's unique version IDs) under which each test write was observed.
    pub dots_by_write: BTreeMap<WriteId, BTreeSet<String>>,
    /// The invariant violations that the simulator detected during the run.
    pub violations: Vec<RuntimeViolation>,
}

/// Error returned if a saved history cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file cannot be read.
    #[error("cannot read the history: {0}")]
    Io(#[from] std::io::Error),
    /// A line is not a valid history record.
    #[error("line {number} is not a valid history record: {error}")]
    Line {
        /// The line number, starting at 1.
        number: usize,
        error: serde_json::Error,
    },
    /// A record refers to a key or write that does not exist.
    #[error("the history refers to {0}, which does not exist")]
    Dangling(String),
}

impl History {
    /// Returns the smallest and largest replication factor on any node between the times `from` and `end`.
    #[must_use]
    pub fn replicas_between(&self, from: u64, end: u64) -> (u8, u8) {
        let initial = ReplicaCountRecord { at: 0, min: self.replicas, max: self.replicas };
        let later = self.replica_counts.partition_point(|count| count.at <= from);
        let before = later.checked_sub(1).map_or(initial, |last| self.replica_counts[last]);
        let during = self.replica_counts[later..].iter().take_while(|count| count.at <= end);
        during.fold((before.min, before.max), |(min, max), count| (min.min(count.min), max.max(count.max)))
    }

    /// Returns the write with the given ID, if it exists.
    #[must_use]
    pub fn write(&self, id: WriteId) -> Option<&WriteRecord> {
        self.writes.get(id.checked_sub(1)? as usize)
    }

    /// Writes the recorded test history as JSON Lines, omitting the observed dots and the bucket property
    /// records.
    ///
    /// # Errors
    /// Returns any I/O error from `out`.
    pub fn write_to(&self, out: impl std::io::Write) -> std::io::Result<()> {
        let mut out = std::io::BufWriter::new(out);
        let mut line = |line: &Line| -> std::io::Result<()> {
            serde_json::to_writer(&mut out, line)?;
            out.write_all(b"\n")
        };
        line(&Line::Cluster { replicas: self.replicas })?;
        self.replica_counts.iter().try_for_each(|count| line(&Line::ReplicaCount(*count)))?;
        self.keys.iter().try_for_each(|key| line(&Line::Key(key.clone())))?;
        self.writes.iter().try_for_each(|write| line(&Line::Write(write.clone())))?;
        self.reads.iter().try_for_each(|read| line(&Line::Read(read.clone())))?;
        self.views.iter().try_for_each(|view| line(&Line::View(view.clone())))?;
        self.final_reads.iter().try_for_each(|read| line(&Line::FinalRead(read.clone())))?;
        self.data_losses.iter().try_for_each(|loss| line(&Line::DataLoss(loss.clone())))?;
        self.permanent_fault_since.into_iter().try_for_each(|since| line(&Line::PermanentFault { since }))?;
        self.violations.iter().try_for_each(|violation| line(&Line::Violation(violation.clone())))?;
        out.flush()
    }

    /// Reads a history that was saved by [`Self::write_to`] or by clients of real processes.
    ///
    /// # Errors
    /// Returns [`ReadError`] if the input cannot be read or is not a valid history.
    pub fn read_from(input: impl BufRead) -> Result<Self, ReadError> {
        let mut history = Self { replicas: 3, ..Self::default() };
        for (at, text) in input.lines().enumerate() {
            let text = text?;
            if text.trim().is_empty() {
                continue;
            }
            let line = serde_json::from_str(&text);
            match line.map_err(|error| ReadError::Line { number: at + 1, error })? {
                Line::Cluster { replicas } => history.replicas = replicas,
                Line::ReplicaCount(count) => history.replica_counts.push(count),
                Line::Key(key) => history.keys.push(key),
                Line::Write(write) => history.writes.push(write),
                Line::Read(read) => history.reads.push(read),
                Line::View(view) => history.views.push(view),
                Line::FinalRead(read) => history.final_reads.push(read),
                Line::DataLoss(loss) => history.data_losses.push(loss),
                Line::PermanentFault { since } => history.permanent_fault_since = Some(since),
                Line::Violation(violation) => history.violations.push(violation),
            }
        }
        history.check_references()?;
        Ok(history)
    }

    fn check_references(&self) -> Result<(), ReadError> {
        let keys = self.writes.iter().map(|write| write.key);
        let keys =
            keys.chain(self.reads.iter().chain(&self.views).chain(&self.final_reads).map(|read| read.key));
        if let Some(key) = keys.into_iter().find(|key| *key >= self.keys.len()) {
            return Err(ReadError::Dangling(format!("key {key}")));
        }
        let read = self.writes.iter().flat_map(|write| &write.read);
        match read.into_iter().find(|id| self.write(**id).is_none()) {
            Some(id) => Err(ReadError::Dangling(format!("write {id}"))),
            None => Ok(()),
        }
    }
}
