//! Reads, writes and lists objects through a [`Handle`].

use gramme_api::{
    ClientGet, ClientListKeys, ClientPut, ClientRequest, ClientWatch, GetResult, IndexResult, KeysPage,
    PutResult, RangeResult, Response,
};
use gramme_object::{Key, Precondition, PreconditionFailed};
use gramme_quorum::{GetError, PutError};
use gramme_wire::client::RangeQuery;

use crate::driver::{Batch, Handle};

/// Error returned when a read, write, listing or backup request fails.
#[derive(Debug)]
pub enum RequestError {
    Get(GetError),
    Put(PutError),
    /// The precondition of a conditional read is not met.
    Precondition(PreconditionFailed),
    /// The partition does not exist, or a requested hash is outside it.
    UnknownPartition,
    /// The object to restore for this key is malformed.
    MalformedRow(Key),
    /// The node is shutting down. A write may still be stored and become visible later.
    ShuttingDown {
        is_write: bool,
    },
}

/// Reads a key.
pub async fn read(handle: &Handle, get: ClientGet) -> Result<GetResult, RequestError> {
    get_result(handle.request(ClientRequest::Get(get)).await)
}

/// Reads a key, waiting and retrying during an overload. `attempt` creates the get from a timeout in milliseconds.
pub async fn read_patiently(
    handle: &Handle,
    attempt: impl Fn(u32) -> ClientGet,
) -> Result<GetResult, RequestError> {
    get_result(request_patiently(handle, move |timeout_ms| ClientRequest::Get(attempt(timeout_ms))).await)
}

/// Reads a key once it differs from the state that `precondition` describes, or after `wait_ms` milliseconds.
/// Dropping the future cancels the watch.
pub async fn watch_key(
    handle: &Handle,
    get: ClientGet,
    precondition: Precondition,
    wait_ms: u32,
) -> Result<GetResult, RequestError> {
    let watch = ClientWatch {
        key: get.key,
        key_range: None,
        options: get.options,
        precondition,
        wait_ms,
        client: handle.client_id.number(),
    };
    get_result(handle.request(ClientRequest::Watch(Box::new(watch))).await)
}

async fn request_patiently(handle: &Handle, attempt: impl Fn(u32) -> ClientRequest) -> Option<Response> {
    Batch::new(handle, 1).next(move |_, timeout_ms| attempt(timeout_ms)).await?.1
}

/// Returns the result in the response to a get. There is no response if the node is shutting down.
pub fn get_result(response: Option<Response>) -> Result<GetResult, RequestError> {
    match response {
        Some(Response::Get(result)) => result.map_err(RequestError::Get),
        _ => Err(RequestError::ShuttingDown { is_write: false }),
    }
}

/// Sends a client's write, delete or touch of a key to the local node, and waits for the result.
pub async fn write(handle: &Handle, put: ClientPut) -> Result<PutResult, RequestError> {
    put_result(handle.request(ClientRequest::Put(Box::new(put))).await)
}

/// Writes a key, waiting and retrying during an overload. `attempt` creates the put from a timeout in milliseconds.
pub async fn write_patiently(
    handle: &Handle,
    attempt: impl Fn(u32) -> ClientPut,
) -> Result<PutResult, RequestError> {
    put_result(
        request_patiently(handle, move |timeout_ms| ClientRequest::Put(Box::new(attempt(timeout_ms)))).await,
    )
}

/// Returns the result in the response to a put. There is no response if the node is shutting down.
pub fn put_result(response: Option<Response>) -> Result<PutResult, RequestError> {
    match response {
        Some(Response::Put(result)) => result.map_err(RequestError::Put),
        _ => Err(RequestError::ShuttingDown { is_write: true }),
    }
}

/// Reads the next page of a key listing.
pub async fn keys_page(handle: &Handle, keys: ClientListKeys) -> Result<KeysPage, RequestError> {
    match handle.request(ClientRequest::ListKeys(keys)).await {
        Some(Response::ListKeys(result)) => result.map_err(RequestError::Get),
        _ => Err(RequestError::ShuttingDown { is_write: false }),
    }
}

/// Reads one page of a secondary index.
pub async fn index_page(handle: &Handle, query: gramme_index::Query) -> Result<IndexResult, RequestError> {
    match handle.request(ClientRequest::IndexQuery(Box::new(query))).await {
        Some(Response::IndexQuery(result)) => result.map_err(RequestError::Get),
        _ => Err(RequestError::ShuttingDown { is_write: false }),
    }
}

/// Runs a range query on a group of keys that share a partition key, and returns one page of results.
pub async fn range(handle: &Handle, query: RangeQuery) -> Result<RangeResult, RequestError> {
    range_result(handle.request(ClientRequest::Range(Box::new(query))).await)
}

/// Reads a page once it differs from the state that `precondition` describes, or after `wait_ms` milliseconds.
/// Dropping the future cancels the watch.
pub async fn watch_page(
    handle: &Handle,
    query: RangeQuery,
    precondition: Precondition,
    wait_ms: u32,
) -> Result<RangeResult, RequestError> {
    let RangeQuery { prefix, key_range, options } = query;
    let watch = ClientWatch {
        key: prefix,
        key_range: Some(key_range),
        options,
        precondition,
        wait_ms,
        client: handle.client_id.number(),
    };
    range_result(handle.request(ClientRequest::Watch(Box::new(watch))).await)
}

fn range_result(response: Option<Response>) -> Result<RangeResult, RequestError> {
    match response {
        Some(Response::Range(result)) => result.map_err(RequestError::Get),
        _ => Err(RequestError::ShuttingDown { is_write: false }),
    }
}
