//! The native protocol: converts between its messages and the replica's requests and responses.

use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, ClientRequest, ClientWatch, Response, Role};
use gramme_object::{Command, ETag, Key, Precondition, VisibleObject, WriteOp};
use gramme_quorum::{GetError, GetOptions, PutError, PutOptions};
use gramme_wire::ClientMessage;
use gramme_wire::client::{
    self, GetReply, GetResult, IndexItem, IndexQueryReply, IndexResult, PutReply, PutResult, RangeQueryReply,
    RangeResult,
};
use gramme_wire::peer::PendingRepair;

use crate::access::Permission;
use crate::driver::Shared;
use crate::requests::clamp_timeout;

/// A request decoded from a native client's message.
pub(crate) enum NativeRequest {
    /// A native client's get, put, range query or watch, to be passed to the node's replica for execution.
    Request(ClientRequest),
    /// A request for the cluster layout and node addresses.
    Ring { knows_sites: bool },
    /// A request for the node's wall clock.
    Time,
    /// Another node's request to read all of this node's files.
    CheckDisk,
    /// Another node's report that it cannot open its store.
    ReportRepair(PendingRepair),
    /// Another node's request to start or query an erasure of deleted values.
    Erase(client::ErasureAction),
    /// A put whose value exceeds the size limit, with the response to send.
    TooLarge(Response),
}

/// Returns the permission that is needed to send `message`. It is the same as for the equivalent HTTP request.
///
/// The coordinator rejects a range or cursor that leaves the bucket which is checked here.
pub(crate) fn required_permission(message: &ClientMessage) -> Permission<'_> {
    match message {
        ClientMessage::Get(client::Get { key, .. })
        | ClientMessage::Watch(client::Watch { key, .. })
        | ClientMessage::RangeQuery(client::RangeQuery { prefix: key, .. }) => {
            Permission::Bucket(Role::Read, Some(key.bucket()))
        }
        ClientMessage::IndexQuery(client::IndexQuery { query }) => {
            Permission::Bucket(Role::Read, Some(&query.index.bucket[..]))
        }
        ClientMessage::Put(put) => Permission::Bucket(Role::Write, Some(put.key.bucket())),
        ClientMessage::GetRing(_) | ClientMessage::GetTime(_) => Permission::Cluster(Role::Read),
        ClientMessage::CheckDisk(_)
        | ClientMessage::ReportRepair(_)
        | ClientMessage::Erase(_)
        | ClientMessage::EraseReply(_)
        | ClientMessage::RingReply(_)
        | ClientMessage::GetReply(_)
        | ClientMessage::RangeQueryReply(_)
        | ClientMessage::IndexQueryReply(_)
        | ClientMessage::PutReply(_)
        | ClientMessage::TimeReply(_)
        | ClientMessage::CheckDiskReply(_)
        | ClientMessage::Unsupported(_)
        | ClientMessage::Denied(_) => Permission::Node,
    }
}

/// Returns the error response if `message` names a strict key as a key of type `redis`.
///
/// The request is not redirected, because the client's routing, sessions and updates depend on the type.
pub(crate) fn reject_strict_name(message: &ClientMessage, shared: &Shared) -> Option<Response> {
    let error_for = |key: &Key| match shared.strict_keys_for(key.bucket_type(), key.bucket()) {
        Ok(patterns) => patterns?.is_hidden(key).then_some(GetError::KeyIsStrict),
        Err(error) => Some(error),
    };
    match message {
        ClientMessage::Get(client::Get { key, .. })
        | ClientMessage::Watch(client::Watch { key, key_range: None, .. }) => {
            Some(Response::Get(Err(error_for(key)?)))
        }
        ClientMessage::Put(put) => Some(Response::Put(Err(error_for(&put.key)?.into()))),
        _ => None,
    }
}

/// Converts a native client's message to a request. Returns `None` for replies, which clients must not send.
pub(crate) fn parse_request(message: ClientMessage, client: u64, max_value: usize) -> Option<NativeRequest> {
    Some(match message {
        ClientMessage::GetRing(request) => NativeRequest::Ring { knows_sites: request.knows_sites },
        ClientMessage::GetTime(_) => NativeRequest::Time,
        ClientMessage::CheckDisk(_) => NativeRequest::CheckDisk,
        ClientMessage::ReportRepair(report) => NativeRequest::ReportRepair(report.repair),
        ClientMessage::Erase(erase) => NativeRequest::Erase(erase.action),
        ClientMessage::Get(client::Get { key, options }) => {
            let options = GetOptions { timeout_ms: clamp_timeout(options.timeout_ms), ..options };
            NativeRequest::Request(ClientRequest::Get(ClientGet::new(key, options)))
        }
        ClientMessage::RangeQuery(mut page) => {
            page.options.timeout_ms = clamp_timeout(page.options.timeout_ms);
            NativeRequest::Request(ClientRequest::Range(Box::new(page)))
        }
        ClientMessage::IndexQuery(client::IndexQuery { mut query }) => {
            query.timeout_ms = clamp_timeout(query.timeout_ms);
            NativeRequest::Request(ClientRequest::IndexQuery(Box::new(query)))
        }
        ClientMessage::Watch(client::Watch { key, key_range, options, tag, wait_ms }) => {
            let options = GetOptions { timeout_ms: clamp_timeout(options.timeout_ms), ..options };
            let if_none_match = tag.map(|tag| vec![ETag::Strong(tag)]);
            let precondition = Precondition { if_none_match, ..Precondition::default() };
            let watch = ClientWatch { key, key_range, options, precondition, wait_ms, client };
            NativeRequest::Request(ClientRequest::Watch(Box::new(watch)))
        }
        ClientMessage::Put(mut put) => {
            charge_scripts(&mut put.change, client);
            let largest = match &put.change {
                WriteOp::Put(content) => content.body().len(),
                WriteOp::Commands(commands) => commands.iter().map(Command::size).max().unwrap_or(0),
                WriteOp::Delete | WriteOp::Touch => 0,
            };
            if largest > max_value {
                let error = PutError::ValueTooLarge { limit: max_value as u64 };
                return Some(NativeRequest::TooLarge(Response::Put(Err(error))));
            }
            let if_match = put.if_match.map(|tag| vec![ETag::Strong(tag)]);
            let if_none_match = put.if_absent.then(|| vec![ETag::Any]);
            let precondition = Precondition { if_match, if_none_match, ..Precondition::default() };
            NativeRequest::Request(ClientRequest::Put(Box::new(ClientPut {
                // With an empty context, a put supersedes only the versions that its condition checked, if any.
                context: Some(put.context)
                    .filter(|read| !read.is_empty() || !precondition.applies_to_write()),
                precondition,
                change: put.change,
                expiry: put.expiry,
                options: PutOptions {
                    timeout_ms: clamp_timeout(put.options.timeout_ms),
                    backdate_to_ms: None,
                    ..put.options
                },
                put_id: Some((put.origin, put.request)),
                ..ClientPut::new(put.key, None)
            })))
        }
        ClientMessage::RingReply(_)
        | ClientMessage::GetReply(_)
        | ClientMessage::RangeQueryReply(_)
        | ClientMessage::IndexQueryReply(_)
        | ClientMessage::PutReply(_)
        | ClientMessage::TimeReply(_)
        | ClientMessage::CheckDiskReply(_)
        | ClientMessage::EraseReply(_)
        | ClientMessage::Unsupported(_)
        | ClientMessage::Denied(_) => return None,
    })
}

/// Charges the scripts in `change` to `client`, instead of the user that the client has named.
fn charge_scripts(change: &mut WriteOp, client: u64) {
    let WriteOp::Commands(commands) = change else { return };
    for command in commands {
        if let Command::Script(script) = command {
            script.client.user = client;
        }
    }
}

/// Shrinks a native client reply that does not fit in the send queue: reads become overload errors, and
/// writes omit the object and context.
///
/// A read becomes an `Overloaded` error, because it can be retried later or on another node. A put still
/// succeeds, but loses its object and also its context, which would cover siblings that the client has not
/// seen.
pub(crate) fn without_value(message: ClientMessage) -> ClientMessage {
    match message {
        ClientMessage::GetReply(reply) => {
            ClientMessage::GetReply(GetReply { outcome: Err(GetError::Overloaded), ..reply })
        }
        ClientMessage::PutReply(PutReply { ring, outcome }) => {
            let outcome = outcome.map(|stored| PutResult {
                object: None,
                context: Bytes::new(),
                replies: Vec::new(),
                ..stored
            });
            ClientMessage::PutReply(PutReply { ring, outcome })
        }
        ClientMessage::RangeQueryReply(reply) => {
            ClientMessage::RangeQueryReply(RangeQueryReply { outcome: Err(GetError::Overloaded), ..reply })
        }
        ClientMessage::IndexQueryReply(reply) => {
            ClientMessage::IndexQueryReply(IndexQueryReply { outcome: Err(GetError::Overloaded), ..reply })
        }
        other => other,
    }
}

/// Returns the approximate size of the reply to a successful get or query, or `None` for any other message.
pub(crate) fn result_bytes(message: &ClientMessage) -> Option<usize> {
    let size = |found: &GetResult| found.context.len() + found.object.size();
    match message {
        ClientMessage::GetReply(GetReply { outcome: Ok(found), .. }) => Some(size(found)),
        ClientMessage::RangeQueryReply(RangeQueryReply { outcome: Ok(page), .. }) => {
            Some(page.items.iter().map(|(key, found)| key.as_bytes().len() + size(found)).sum())
        }
        ClientMessage::IndexQueryReply(IndexQueryReply { outcome: Ok(page), .. }) => {
            let item = |item: &IndexItem| {
                item.key.as_bytes().len() + item.term.size() + item.value.as_ref().map_or(0, size)
            };
            Some(page.items.iter().map(item).sum())
        }
        _ => None,
    }
}

/// Returns the size of the collections that [`to_reply`] may have to merge, in bytes.
pub(crate) fn collection_bytes(response: &Response) -> usize {
    match response {
        Response::Get(Ok(found)) => found.object.collection_bytes(),
        Response::Put(Ok(stored)) => stored.object.as_ref().map_or(0, VisibleObject::collection_bytes),
        Response::IndexQuery(Ok(page)) => {
            page.items.iter().flat_map(|item| &item.value).map(|found| found.object.collection_bytes()).sum()
        }
        _ => 0,
    }
}

/// Converts a response to a native protocol reply. Returns `None` for responses that native clients cannot
/// request.
pub(crate) fn to_reply(ring: u64, response: Response) -> Option<ClientMessage> {
    let found =
        |found: gramme_api::GetResult| GetResult { context: found.context, object: found.object.encode() };
    Some(match response {
        Response::Get(outcome) => ClientMessage::GetReply(GetReply { ring, outcome: outcome.map(found) }),
        Response::Range(outcome) => {
            let items = |page: gramme_api::RangeResult| RangeResult {
                items: page.items.into_iter().map(|(key, item)| (key, found(item))).collect(),
                next: page.next,
            };
            ClientMessage::RangeQueryReply(RangeQueryReply { ring, outcome: outcome.map(items) })
        }
        Response::IndexQuery(outcome) => {
            let item =
                |gramme_api::IndexItem { key, term, value }| IndexItem { key, term, value: value.map(found) };
            let page = |page: gramme_api::IndexResult| IndexResult {
                items: page.items.into_iter().map(item).collect(),
                next: page.next,
            };
            ClientMessage::IndexQueryReply(IndexQueryReply { ring, outcome: outcome.map(page) })
        }
        Response::Put(outcome) => {
            let stored = |stored: gramme_api::PutResult| PutResult {
                context: stored.context,
                receipt: stored.receipt,
                object: stored.object.map(|object| object.encode()),
                replies: stored.replies,
                token: stored.token,
            };
            ClientMessage::PutReply(PutReply { ring, outcome: outcome.map(stored) })
        }
        Response::ListKeys(_)
        | Response::Lock(_)
        | Response::Properties(_)
        | Response::SetProperties(_)
        | Response::Status(_)
        | Response::Explain(_)
        | Response::RecoveryStatus(_)
        | Response::Accepted
        | Response::Plan(_)
        | Response::Ring { .. }
        | Response::EstimateDataLoss(_)
        | Response::Leaves(_)
        | Response::ExportRange(_)
        | Response::AllProperties(_)
        | Response::Transfers(_) => {
            return None;
        }
    })
}

#[cfg(test)]
mod tests {
    use gramme_object::{Expiry, Program, Script, ScriptClient};

    use super::*;

    /// Checks that an empty context is passed as `Some`, because `None` would delete all current versions.
    #[test]
    fn delete_without_context_or_condition_replaces_nothing() {
        let key = Key::new("default", "b", "k").expect("valid parts");
        let context = Bytes::new();
        let options = PutOptions::default();
        let change = WriteOp::Delete;
        let expiry = Expiry::BucketDefault;
        let put = client::Put {
            origin: 1,
            request: 1,
            key,
            context,
            change,
            expiry,
            options,
            if_match: None,
            if_absent: false,
        };
        let context = |put| match parse_request(ClientMessage::Put(put), 0, 1) {
            Some(NativeRequest::Request(ClientRequest::Put(put))) => put.context,
            _ => panic!("a put"),
        };
        assert_eq!(context(put.clone()), Some(Bytes::new()));
        // Only a restore may choose its timestamp.
        let options = PutOptions { backdate_to_ms: Some(0), ..PutOptions::default() };
        let backdated = parse_request(ClientMessage::Put(client::Put { options, ..put.clone() }), 0, 1);
        assert!(
            matches!(backdated, Some(NativeRequest::Request(ClientRequest::Put(put))) if put.options.backdate_to_ms.is_none())
        );
        assert_eq!(context(client::Put { if_match: Some("tag".into()), ..put }), None);
    }

    /// A client that chose the user could take any share of the script threads, or use up that of another user.
    #[test]
    fn scripts_are_charged_to_certificate_holder() {
        let script = |user| {
            let source = Bytes::from_static(b"return 1");
            let program = Program::Lua { source, keys: Vec::new(), arguments: Vec::new() };
            let client = ScriptClient { user, ..ScriptClient::default() };
            Command::Script(Script { program, is_resp3: false, client, can_lock: false })
        };
        let put = client::Put {
            origin: 1,
            request: 1,
            key: Key::new("redis", "0", "k").expect("valid parts"),
            context: Bytes::new(),
            change: WriteOp::Commands(vec![script(1), script(2)]),
            expiry: Expiry::BucketDefault,
            options: PutOptions::default(),
            if_match: None,
            if_absent: false,
        };
        let Some(NativeRequest::Request(ClientRequest::Put(put))) =
            parse_request(ClientMessage::Put(put), 7, 1_024)
        else {
            panic!("a put")
        };
        assert_eq!(put.change, WriteOp::Commands(vec![script(7), script(7)]));
    }
}
