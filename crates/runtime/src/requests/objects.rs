//! Reads, writes and lists objects through a [`Handle`].

use gramme_api::{ClientGet, ClientKeys, ClientPut, ClientRequest, Found, Items, KeysPage, Response, Stored};
use gramme_object::{Key, Unmet};
use gramme_quorum::{GetError, PutError};
use gramme_wire::client::Page;

use crate::driver::Handle;

/// Why a request failed.
#[derive(Debug)]
pub enum Failed {
    Get(GetError),
    Put(PutError),
    /// The condition of a read does not hold.
    Condition(Unmet),
    /// There is no such partition, or a place is outside it.
    Partition,
    /// The object to restore for this key is malformed.
    Row(Key),
    /// The node is shutting down. A write may be stored and seen later.
    GoingDown {
        is_write: bool,
    },
}

/// Reads a key.
pub async fn read(handle: &Handle, get: ClientGet) -> Result<Found, Failed> {
    match handle.ask(ClientRequest::Get(get)).await {
        Some(Response::Get(result)) => result.map_err(Failed::Get),
        _ => Err(Failed::GoingDown { is_write: false }),
    }
}

/// Writes, deletes or touches a key.
pub async fn write(handle: &Handle, put: ClientPut) -> Result<Stored, Failed> {
    match handle.ask(ClientRequest::Put(Box::new(put))).await {
        Some(Response::Put(result)) => result.map_err(Failed::Put),
        _ => Err(Failed::GoingDown { is_write: true }),
    }
}

/// The next page of a listing.
pub async fn keys_page(handle: &Handle, keys: ClientKeys) -> Result<KeysPage, Failed> {
    match handle.ask(ClientRequest::Keys(keys)).await {
        Some(Response::Keys(result)) => result.map_err(Failed::Get),
        _ => Err(Failed::GoingDown { is_write: false }),
    }
}

/// A page of a group.
pub async fn page(handle: &Handle, page: Page) -> Result<Items, Failed> {
    match handle.ask(ClientRequest::Page(Box::new(page))).await {
        Some(Response::Page(result)) => result.map_err(Failed::Get),
        _ => Err(Failed::GoingDown { is_write: false }),
    }
}
