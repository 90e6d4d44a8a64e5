//! Memory for what is under way: bodies until their requests are answered, and responses until they are sent.
//!
//! The number of connections is limited, but four thousand clients that send or read large values slowly would still fill the
//! memory. So they share a room for it ([`gramme_admission::FairPool`]), in which no user and no address gets more than a quarter.
//! Beyond that, requests are refused with a response that always fits. What counts is what is allocated, not what has arrived.

use axum_core::body::Body;
use axum_core::response::Response;
use bytes::Bytes;
use gramme_runtime::driver::{ClientId, Handle};
use http_body_util::BodyExt;
use hyper::body::Body as _;

use crate::error::HttpError;

/// So much of a body or a response is not counted. All connections together cannot fill the memory with it.
pub(crate) const UNTRACKED_BYTES: usize = 8 << 10;

pub(crate) type MemoryPermit = gramme_admission::Permit<ClientId>;

struct AccountedBytes {
    bytes: Bytes,
    _permit: MemoryPermit,
}

impl AsRef<[u8]> for AccountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Takes a share of the memory for the sender of a request, or says that others have it.
pub(crate) fn acquire(handle: &Handle, bytes: usize) -> Result<MemoryPermit, HttpError> {
    let pool = &handle.shared.memory_pool;
    pool.try_acquire(handle.client_id.clone(), bytes as u64).ok_or_else(|| {
        let (bytes, all) = (bytes >> 10, pool.total() >> 20);
        HttpError::busy(format!(
            "{bytes} KiB are needed, and too much of the {all} MiB for requests on their way is taken; nobody may have more \
             than a quarter"
        ))
    })
}

/// The same for objects that were found, unless they are small. Call this before they are rendered.
pub(crate) fn acquire_if_large(handle: &Handle, bytes: usize) -> Result<Option<MemoryPermit>, HttpError> {
    if bytes <= UNTRACKED_BYTES { Ok(None) } else { acquire(handle, bytes).map(Some) }
}

/// Counts a response until it is sent. `bytes` are what its objects take, which it may be a part of.
pub(crate) async fn track_response(
    handle: &Handle,
    response: Response,
    bytes: usize,
) -> Result<Response, HttpError> {
    let length = response.body().size_hint().exact().unwrap_or(0) as usize;
    Ok(attach(response, acquire_if_large(handle, length.max(bytes))?).await)
}

/// Keeps a share until a response is sent.
pub(crate) async fn attach(response: Response, permit: Option<MemoryPermit>) -> Response {
    let Some(permit) = permit else { return response };
    let (parts, body) = response.into_parts();
    // It is in memory already, and in one piece.
    let bytes = body.collect().await.map(http_body_util::Collected::to_bytes).unwrap_or_default();
    Response::from_parts(parts, Body::from(Bytes::from_owner(AccountedBytes { bytes, _permit: permit })))
}
