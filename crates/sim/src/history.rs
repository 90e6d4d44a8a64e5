//! The history of a run: the requests of clients, the answers, and the data that was destroyed meanwhile.
//!
//! Nothing in it comes from the system's own clocks. Each value is written only once in a run, and so identifies its write.
//! Histories are saved as lines of JSON, so that clients of real processes can record one too.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, Write as _};

use serde::{Deserialize, Serialize};

/// Identifies a write, and is also the value written. The n-th write of a history has number n, from 1.
pub type WriteId = u64;

/// The kind of a key's bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BucketKind {
    /// Siblings; each acknowledged copy is synced.
    #[default]
    Fsync,
    /// Siblings; one acknowledged copy is synced.
    OneOfN,
    /// Siblings; acknowledged copies need not be synced.
    Buffered,
    /// The last write wins; each acknowledged copy is synced.
    Lww,
}

impl BucketKind {
    /// All kinds.
    pub const ALL: [Self; 4] = [Self::Fsync, Self::OneOfN, Self::Buffered, Self::Lww];
}

/// A key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRecord {
    pub kind: BucketKind,
    /// The nodes that hold the key, if they are known.
    #[serde(default)]
    pub owners: Vec<usize>,
    /// Layouts that change the key's owners, or the stage of that change: from when on the first node, and until when not all
    /// nodes had them.
    #[serde(default)]
    pub transfers: Vec<(u64, u64)>,
}

/// The outcome of a write, as its writer knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WriteOutcome {
    /// The writer got no answer, or does not know whether the write was done.
    #[default]
    Unknown,
    /// The write was certainly not done.
    Rejected,
    /// The write was acknowledged.
    Acked {
        at: u64,
        /// The least number of replicas that acknowledged it.
        acks: u8,
        /// The number of fallbacks among these.
        #[serde(default)]
        fallbacks: u8,
        /// The number of these that had synced it.
        synced: u8,
    },
}

impl WriteOutcome {
    /// The least number of owners that acknowledged the write.
    #[must_use]
    pub const fn primaries(self) -> u8 {
        match self {
            Self::Acked { acks, fallbacks, .. } => acks.saturating_sub(fallbacks),
            Self::Unknown | Self::Rejected => 0,
        }
    }
}

/// One write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteRecord {
    pub client: usize,
    /// The key's number.
    pub key: usize,
    /// The writes that the sent context covers: those that the writer had read, or written itself.
    pub read: Vec<WriteId>,
    pub is_delete: bool,
    /// When the value expires, if it was written at the time of sending, by a correct clock.
    #[serde(default)]
    pub expires: Option<u64>,
    /// When it was sent.
    pub sent: u64,
    pub outcome: WriteOutcome,
}

impl WriteRecord {
    /// The time of the acknowledgement.
    #[must_use]
    pub const fn acked(&self) -> Option<u64> {
        match self.outcome {
            WriteOutcome::Acked { at, .. } => Some(at),
            _ => None,
        }
    }
}

/// A read that was answered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRecord {
    pub client: usize,
    /// The key's number.
    pub key: usize,
    /// The least number of owners that answered.
    pub r: u8,
    /// Whether only fallbacks answered. They may lack what the owners have seen and forgotten.
    #[serde(default)]
    pub by_fallbacks: bool,
    /// The writes that its session had read or written, which the read must show.
    #[serde(default)]
    pub session: Vec<WriteId>,
    /// The values in the answer, sorted.
    pub values: Vec<WriteId>,
    /// When it was sent.
    pub sent: u64,
    /// When it was answered.
    pub responded: u64,
}

/// A change of a bucket's properties.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeRecord {
    /// Identifies the bucket.
    pub kind: BucketKind,
    /// The value that was set, which no other change sets.
    pub value: u32,
    /// When it was sent.
    pub sent: u64,
    /// When the change was answered, and whether it succeeded.
    pub result: Option<(u64, bool)>,
}

/// N from some time on. While a change spreads, nodes have different values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaCountRecord {
    pub at: u64,
    /// The smallest N of any node.
    pub min: u8,
    /// The largest N of any node.
    pub max: u8,
}

/// Data of one node that was destroyed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLoss {
    pub node: usize,
    /// The earliest time from which writes may be lost.
    pub since: u64,
    /// The end of the damage. Later writes are not affected.
    pub at: u64,
    /// The affected key; all keys if there is none.
    #[serde(default)]
    pub key: Option<usize>,
    /// Whether synced data was destroyed, too.
    pub synced: bool,
    /// When the node counted again, with all data that others still had.
    #[serde(default)]
    pub repaired_at: Option<u64>,
}

/// A broken promise that the simulator noticed itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RuntimeViolation {
    /// Replicas differ after everything was healed and read.
    Diverged(String),
    /// Something grows without limit, or never ends.
    Unbounded(String),
    /// Work is not done, though no fault prevents it.
    NoProgress(String),
    /// A node did something forbidden, such as not starting, ending, or sending messages that cannot be decoded.
    Protocol(String),
}

/// A line of a saved history.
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

/// The history of a whole run.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// N when the cluster was founded.
    pub replicas: u8,
    /// Changes of N, in order of time.
    pub replica_counts: Vec<ReplicaCountRecord>,
    /// The largest difference between two clocks by which values expire.
    pub skew: u64,
    /// All keys, by number.
    pub keys: Vec<KeyRecord>,
    /// All writes, by number less one.
    pub writes: Vec<WriteRecord>,
    /// All reads, in the order of their answers.
    pub reads: Vec<ReadRecord>,
    /// Possible reads while owners changed, which nobody made: the answers of quorums that lack values of other owners.
    pub views: Vec<ReadRecord>,
    /// The last reads after everything was healed, several for each key.
    pub final_reads: Vec<ReadRecord>,
    pub data_losses: Vec<DataLoss>,
    /// When the fault began that lasts for ever on one node. If that node is frozen, its requests may end much later.
    pub permanent_fault_since: Option<u64>,
    /// Changes of bucket properties, in the order in which they were sent.
    pub changes: Vec<ChangeRecord>,
    /// The final value of each bucket's property, if it was set.
    pub properties: Vec<(BucketKind, Option<u32>)>,
    /// The write-ids of each dot of a partition. Only here does a history look at dots, and only as names.
    pub dots: BTreeMap<(u32, String), BTreeSet<u64>>,
    /// The dots of each value.
    pub dots_by_write: BTreeMap<WriteId, BTreeSet<String>>,
    /// Broken promises that the simulator noticed itself.
    pub violations: Vec<RuntimeViolation>,
}

/// Why a history cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file cannot be read.
    #[error("cannot read the history: {0}")]
    Io(#[from] std::io::Error),
    /// A line is not one of a history.
    #[error("line {number} is not a line of a history: {error}")]
    Line {
        /// The line's number, from 1.
        number: usize,
        error: serde_json::Error,
    },
    /// A record refers to a key or write that does not exist.
    #[error("the history refers to {0}, which does not exist")]
    Dangling(String),
}

impl History {
    /// The smallest and the largest N of any node between two times.
    #[must_use]
    pub fn replicas_between(&self, from: u64, end: u64) -> (u8, u8) {
        let initial = ReplicaCountRecord { at: 0, min: self.replicas, max: self.replicas };
        let later = self.replica_counts.partition_point(|count| count.at <= from);
        let before = later.checked_sub(1).map_or(initial, |last| self.replica_counts[last]);
        let during = self.replica_counts[later..].iter().take_while(|count| count.at <= end);
        during.fold((before.min, before.max), |(min, max), count| (min.min(count.min), max.max(count.max)))
    }

    /// The write with this number, if there is one.
    #[must_use]
    pub fn write(&self, id: WriteId) -> Option<&WriteRecord> {
        self.writes.get(id.checked_sub(1)? as usize)
    }

    /// Saves the history as lines of JSON, without dots.
    ///
    /// # Errors
    /// Errors of the output.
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

    /// Reads a history that was saved by [`Self::write_to`], or by clients of real processes.
    ///
    /// # Errors
    /// [`ReadError`] if the lines are not a history.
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
