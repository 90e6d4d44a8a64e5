//! Adds slow HTTP and native requests to the slow log.

use std::fmt::Display;
use std::time::Duration;

use gramme_api::{ClientRequest, GetResult, Response};
use gramme_object::{Command, Content, Key, WriteOp};

use super::ClientId;
use super::handle::Shared;
use crate::metrics::Interface;
use crate::slow_log::{INDEX_QUERY, RANGE_QUERY, SlowRequest};

/// The parts of a running request that the slow log needs.
pub(super) struct Subject {
    command: &'static str,
    key: Key,
    /// The size of the data that the request writes, in bytes.
    written: usize,
}

impl Subject {
    /// Describes a get, put, range query or index query. Returns `None` for other requests, which are not logged.
    pub(super) fn of(request: &ClientRequest) -> Option<Self> {
        let (command, key, written) = match request {
            ClientRequest::Get(get) => ("get", &get.key, 0),
            ClientRequest::Range(query) => (RANGE_QUERY, &query.prefix, 0),
            ClientRequest::IndexQuery(query) => {
                let key = query.index.key(query.index.name.as_bytes()).ok()?;
                return Some(Self { command: INDEX_QUERY, key, written: 0 });
            }
            ClientRequest::Put(put) => match &put.change {
                WriteOp::Put(content) => ("put", &put.key, content.as_body().len()),
                WriteOp::Commands(commands) => ("update", &put.key, commands.iter().map(Command::size).sum()),
                WriteOp::Delete => ("delete", &put.key, 0),
                WriteOp::Touch => ("touch", &put.key, 0),
            },
            ClientRequest::Watch(..)
            | ClientRequest::Lock(..)
            | ClientRequest::Unlock(..)
            | ClientRequest::ListKeys(..)
            | ClientRequest::Properties(..)
            | ClientRequest::SetProperties { .. }
            | ClientRequest::Explain { .. }
            | ClientRequest::Leaves { .. }
            | ClientRequest::ExportRange { .. }
            | ClientRequest::AllProperties
            | ClientRequest::Status
            | ClientRequest::RecoveryStatus
            | ClientRequest::AcceptDataLoss
            | ClientRequest::AddJoinedNode { .. }
            | ClientRequest::SetMetadata(..)
            | ClientRequest::Plan(..)
            | ClientRequest::EstimateDataLoss(..)
            | ClientRequest::Ring
            | ClientRequest::PauseTransfers(..)
            | ClientRequest::Transfers => return None,
        };
        Some(Self { command, key: key.clone(), written })
    }

    /// Logs the request if it was slow.
    pub(super) fn observe(
        self,
        shared: &Shared,
        interface: Interface,
        client: &dyn Display,
        owner: Option<&ClientId>,
        response: &Response,
        duration: Duration,
    ) {
        shared.slow_log.observe(duration, || SlowRequest {
            finished_at: shared.clock.unix_time(),
            interface: interface.name(),
            command: self.command,
            key: Some(self.key),
            bytes: match response {
                Response::Get(Ok(result)) => value_bytes(result),
                Response::Range(Ok(page)) => page.items.iter().map(|(_, result)| value_bytes(result)).sum(),
                Response::IndexQuery(Ok(page)) => {
                    page.items.iter().flat_map(|item| &item.value).map(value_bytes).sum()
                }
                _ => self.written,
            },
            client: client.to_string(),
            owner: owner.cloned(),
            ..SlowRequest::default()
        });
    }
}

fn value_bytes(result: &GetResult) -> usize {
    match result.object.collection_bytes() {
        0 => result.object.contents().map(Content::as_body).map(<[u8]>::len).sum(),
        _ => result.object.size(),
    }
}
