//! Reads the keys that the round of an export or an index query leaves in doubt.
//!
//! These requests return values, so they must see what a client would see, even for a strict key. Each read therefore runs
//! as a client's get, whose response is captured.
//!
//! A listing needs more than a client sees, and uses [`crate::get::GetRequester::Listing`] instead. It must include a key whose
//! expiry is uncertain, where a client's get fails.

use std::collections::BTreeMap;

use gramme_api::{ClientGet, Response};
use gramme_base::debug_panic;
use gramme_object::Key;
use gramme_shard::ShardContext;
use gramme_step::{Candidate, ClientRequestId, RequestId, StepContext};
use gramme_wire::peer::LockId;

use crate::Coordinator;
use crate::get::CheckedGet;

/// The first ID of these gets. The IDs of watches count down from the maximum.
const FIRST_READ_ID: u64 = 1 << 63;

/// The request that waits for the read of a key.
#[derive(Debug)]
pub(crate) enum KeyReader {
    Export(RequestId),
    /// An index query, which may run on another shard.
    Index(Box<Candidate>),
    /// A client's get, which waits for a [barrier](crate::read_order) instead of a read.
    Barrier(ClientRequestId, Box<CheckedGet>),
    /// The grant of a lock, which waits for a barrier too.
    Grant(Key, LockId),
}

/// The reads in flight, by the ID of their get.
#[derive(Debug, Default)]
pub(crate) struct KeyReads {
    readers: BTreeMap<ClientRequestId, KeyReader>,
    started: u64,
}

impl KeyReads {
    pub(crate) fn is_empty(&self) -> bool {
        self.readers.is_empty()
    }

    /// Returns the ID for a request whose response goes to `reader`.
    pub(crate) fn capture(&mut self, cx: &mut StepContext, reader: KeyReader) -> ClientRequestId {
        let request_id = ClientRequestId(FIRST_READ_ID + self.started);
        self.started += 1;
        self.readers.insert(request_id, reader);
        cx.capture_reply(request_id);
        request_id
    }
}

impl Coordinator {
    /// Starts the get of a key of this shard. `reader` receives the result only after this call has returned.
    pub(crate) fn start_key_read(&mut self, local: &mut ShardContext<'_>, reader: KeyReader, get: ClientGet) {
        let request_id = self.key_reads.capture(local.cx, reader);
        self.start_unordered_get(local, request_id, get);
    }

    /// Handles the response to a read that this node has started for an export, an index query or a watch.
    pub fn on_captured_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        response: Response,
    ) {
        let Some(reader) = self.key_reads.readers.remove(&request_id) else {
            return self.on_watch_read(local, request_id, &response);
        };
        match (reader, response) {
            (KeyReader::Export(id), Response::Get(result)) => self.on_export_read(local, id, result),
            (KeyReader::Index(candidate), Response::Get(result)) => {
                self.on_candidate_read(local, *candidate, result);
            }
            (KeyReader::Barrier(client, get), Response::Put(outcome)) => {
                self.on_barrier(local, client, *get, &outcome);
            }
            (KeyReader::Grant(key, lock), Response::Put(outcome)) => {
                self.on_grant_barrier(local.cx, &key, lock, &outcome);
            }
            _ => debug_panic!("a request had the response of another kind"),
        }
    }
}
