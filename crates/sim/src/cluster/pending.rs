//! Bookkeeping for work in progress: client requests, listings, sessions, key group operations and a cloned
//! node.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_api::{ClientRequest, Scope};
use gramme_object::Key;
use gramme_step::ClientRequestId;
use gramme_wire::client::RangeQuery;

/// The recipient of a simulated node's response to a client request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Requester {
    Client(usize),
    /// The request was sent by the simulator itself, which stores the response.
    Driver,
    /// No recipient: the response is discarded, as for a duplicate request or a flood of requests.
    None,
}

/// A client request that a node has not responded to yet.
#[derive(Clone, Debug)]
pub(super) struct PendingRequest {
    pub(super) requester: Requester,
    pub(super) node: usize,
    pub(super) at: u64,
    pub(super) request: ClientRequest,
}

/// A key listing in progress.
#[derive(Clone, Debug)]
pub(super) struct Listing {
    pub(super) node: usize,
    /// The bucket or bucket type to list.
    pub(super) scope: Scope,
    pub(super) keys: BTreeSet<Key>,
    /// Whether this is a final listing, which runs after all faults are healed and must be complete.
    pub(super) is_last: bool,
    /// The time at which the listing started.
    pub(super) sent: u64,
}

/// A running process that was started from a copy of a node's data directory.
#[derive(Debug)]
pub(super) struct ClonedNode {
    pub(super) since: u64,
    /// The nodes that are connected to the clone instead of the original.
    pub(super) clone_peers: Vec<usize>,
}

/// The bucket used by the login session workload.
pub(super) const SESSIONS_BUCKET: &str = "sessions";

/// The state of the login session workload (see `sessions.rs`).
#[derive(Debug, Default)]
pub(super) struct Sessions {
    pub(super) count: u64,
    /// The simulated login session in progress: its key, the request in flight, and whether that request is
    /// the logout.
    pub(super) current: Option<(Key, ClientRequestId, bool)>,
    pub(super) logged_out: Vec<Key>,
}

/// The state of the simulated workload that writes, deletes and range-queries keys that share one partition
/// key. Each key is put once and deleted at most once.
#[derive(Debug, Default)]
pub(super) struct Group {
    /// The target number of keys in the key group.
    pub(super) size: u64,
    pub(super) keys: BTreeMap<Key, [WriteState; 2]>,
    /// The writes in flight, each with its key and either 0 for the put or 1 for the delete.
    pub(super) writes: BTreeMap<ClientRequestId, (Key, usize)>,
    pub(super) reader: Option<Reader>,
    /// The keys that a flush has listed and not yet deleted.
    pub(super) to_flush: Vec<Key>,
}

/// The state of the put or the delete of one key in the key group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum WriteState {
    #[default]
    None,
    Maybe,
    /// The simulated write was acknowledged no later than the time `at` and returned the causal context
    /// `context`.
    Done {
        at: u64,
        is_strict: bool,
        context: Bytes,
    },
}

/// A simulated client's paginated range query in progress, with the ID and send time of its current page
/// request.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) request_id: ClientRequestId,
    pub(super) sent: u64,
    pub(super) query: RangeQuery,
}
