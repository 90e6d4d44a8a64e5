//! Reads the keys that the round of an export or an index query leaves in doubt.
//!
//! These requests return values, so they must see what a client would see, even for a strict key. Each read therefore runs
//! as a client's get, whose response is captured.
//!
//! A listing needs more than a client sees, and uses [`crate::get::GetRequester::Listing`] instead. It must include a key whose
//! expiry is uncertain, where a client's get fails, and it must not trust a provisional replica.

use std::collections::BTreeMap;

use gramme_api::{ClientGet, Response};
use gramme_base::debug_panic;
use gramme_shard::ShardContext;
use gramme_step::{Candidate, ClientRequestId, RequestId};

use crate::Coordinator;

/// The first ID of these gets. The IDs of watches count down from the maximum.
const FIRST_READ_ID: u64 = 1 << 63;

/// The request that waits for the read of a key.
#[derive(Debug)]
pub(crate) enum KeyReader {
    Export(RequestId),
    /// An index query, which may run on another shard.
    Index(Box<Candidate>),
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
}

impl Coordinator {
    /// Starts the get of a key of this shard. `reader` receives the result only after this call has returned.
    pub(crate) fn start_key_read(&mut self, local: &mut ShardContext<'_>, reader: KeyReader, get: ClientGet) {
        let request_id = ClientRequestId(FIRST_READ_ID + self.key_reads.started);
        self.key_reads.started += 1;
        self.key_reads.readers.insert(request_id, reader);
        local.cx.capture_reply(request_id);
        self.start_client_get(local, request_id, get);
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
        let Response::Get(result) = response else { return debug_panic!("a get had another response") };
        match reader {
            KeyReader::Export(id) => self.on_export_read(local, id, result),
            KeyReader::Index(candidate) => self.on_candidate_read(local, *candidate, result),
        }
    }
}
