//! The parts of inputs and effects that concern secondary indexes.

use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{ClientGet, GetResult};
use gramme_index::{Condition, Index};
use gramme_quorum::GetError;

use crate::ids::RequestId;

/// A stored row of a secondary index. Rows are ordered by build, and then by their bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct IndexRow {
    /// The number of the build to which the row belongs.
    pub build: u64,
    /// The encoded term and key.
    pub row: Bytes,
}

/// An index row with the number that is stored in it. Only the rows of the key directory have one other than 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexEntry {
    pub row: IndexRow,
    pub value: u64,
}

impl From<IndexRow> for IndexEntry {
    fn from(row: IndexRow) -> Self {
        Self { row, value: 0 }
    }
}

/// A read of index rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IndexRead {
    /// Returns at most `limit` rows from one end of the range from `from` (inclusive) to `to` (exclusive).
    ///
    /// After `timeout_ms`, the read may end early or fail.
    Range { from: IndexRow, to: IndexRow, is_reversed: bool, limit: usize, timeout_ms: Option<u32> },
    /// Returns those of the given rows that do not exist, or have another value.
    Missing(Vec<IndexEntry>),
}

/// The result of an [`IndexRead`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IndexPage {
    pub rows: Vec<IndexEntry>,
    /// The row up to which a range was read, if more rows may follow. That row need not exist.
    pub through: Option<IndexRow>,
}

/// A row that an index query has found, and that a read of its key must confirm.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// The ID of the query, which also identifies its shard.
    pub query: RequestId,
    pub index: Arc<Index>,
    pub conditions: Arc<[Condition]>,
    pub row: Bytes,
    pub get: ClientGet,
}

/// The outcome of the read of a [`Candidate`].
#[derive(Clone, Debug)]
pub struct Verdict {
    pub query: RequestId,
    pub row: Bytes,
    /// The result of the read, or `None` if the key does not have the row's term.
    pub outcome: Result<Option<GetResult>, GetError>,
    /// The size of the value that was read, and of the rows that were derived from it.
    pub cost_bytes: usize,
}
