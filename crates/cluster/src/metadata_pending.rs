//! Changes of bucket properties that are under way.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::Scope;
use gramme_ring::NodeId;
use gramme_step::{ClientRequestId, Instant, RequestId};

use crate::buckets::MetadataRecord;

/// A change that this node makes.
#[derive(Debug)]
pub(crate) struct PendingUpdate {
    pub(crate) request_id: ClientRequestId,
    pub(crate) precedence: (u64, u64),
    pub(crate) scope: Scope,
    /// Nodes, this one included, that have not acknowledged the record yet.
    pub(crate) missing: BTreeSet<NodeId>,
    pub(crate) deadline: Instant,
}

/// A record that is not durable yet, and the requests to answer then.
#[derive(Debug)]
pub(crate) struct UnsyncedRecord {
    pub(crate) record: MetadataRecord,
    pub(crate) waiters: Vec<(NodeId, RequestId)>,
}

/// The changes of properties that are under way.
#[derive(Debug, Default)]
pub struct PendingUpdates {
    pub(crate) updates: BTreeMap<RequestId, PendingUpdate>,
    pub(crate) unsynced: BTreeMap<Scope, UnsyncedRecord>,
}
