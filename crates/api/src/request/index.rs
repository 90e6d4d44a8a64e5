//! The results of index queries, and the status of secondary indexes.

use std::sync::Arc;

use bytes::Bytes;
use gramme_base::Codec;
use gramme_index::{Index, IndexName, Term};
use gramme_object::Key;

use crate::{GetResult, Scope};

/// The reserved bucket type under which the definitions of secondary indexes are stored.
pub const INDEXES: &str = "indexes";

impl Scope {
    /// Returns the scope of the definition of an index.
    #[must_use]
    pub fn index(name: &IndexName) -> Self {
        Self { bucket_type: INDEXES.to_owned(), bucket: Some(name.to_bytes()) }
    }
}

/// One page of results of an index query.
#[derive(Clone, Debug)]
pub struct IndexResult {
    /// The items, ordered by term and then by key. A page can be empty although it is not the last one.
    pub items: Vec<IndexItem>,
    /// The cursor for the next page, or `None` if this is the last page.
    pub next: Option<Bytes>,
}

/// A key whose value has a term that an index query has asked for.
#[derive(Clone, Debug)]
pub struct IndexItem {
    pub key: Key,
    pub term: Term,
    /// The read that confirmed the term, if the query has asked for values.
    pub value: Option<GetResult>,
}

/// The definition of a secondary index, and whether it can be queried.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexStatus {
    pub index: Arc<Index>,
    /// Whether a read quorum of every partition has just reported that it can answer queries.
    pub is_available: bool,
}
