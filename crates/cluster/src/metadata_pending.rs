//! Changes of bucket properties that are under way.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::Scope;
use gramme_ring::NodeId;
use gramme_step::{Instant, RequestId, Ticket};

use crate::buckets::Record;

/// A change that this node makes.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) ticket: Ticket,
    pub(crate) rank: (u64, u64),
    pub(crate) scope: Scope,
    /// Nodes, this one included, that have not acknowledged the record yet.
    pub(crate) missing: BTreeSet<NodeId>,
    pub(crate) deadline: Instant,
}

/// A record that is not durable yet, and the requests to answer then.
#[derive(Debug)]
pub(crate) struct Storing {
    pub(crate) record: Record,
    pub(crate) tell: Vec<(NodeId, RequestId)>,
}

/// The changes of properties that are under way.
#[derive(Debug, Default)]
pub struct Changes {
    pub(crate) changes: BTreeMap<RequestId, Change>,
    pub(crate) storing: BTreeMap<Scope, Storing>,
}
