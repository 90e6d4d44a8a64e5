//! Memory accounting for in-flight request bodies and responses.
//!
//! A body is counted until its request completes, and a response until it is sent. The number of connections
//! is limited, but 4,000 clients that slowly send or read large values could still exhaust memory. All
//! clients therefore share a [`gramme_admission::FairPool`], in which no user or address gets more than a
//! quarter. Requests beyond that limit are rejected with a response that is too small to need a permit. The
//! pool counts allocated bytes, not received bytes.

use axum_core::body::Body;
use axum_core::response::Response;
use bytes::Bytes;
use gramme_runtime::driver::{ClientId, Handle};
use http_body_util::BodyExt;
use hyper::body::Body as _;

use crate::error::HttpError;

/// The size in bytes up to which an HTTP request body or response is not counted against the memory limit.
///
/// Even the maximum number of connections cannot exhaust memory at this size.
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

/// Reserves `bytes` of memory for the requesting client, or returns a 429 error if that exceeds its share.
pub(crate) fn acquire(handle: &Handle, bytes: usize) -> Result<MemoryPermit, HttpError> {
    let pool = &handle.shared.memory_pool;
    pool.try_acquire(handle.client_id.clone(), bytes as u64).ok_or_else(|| {
        let (bytes, all) = (bytes >> 10, pool.total() >> 20);
        HttpError::busy(format!(
            "the request needs {bytes} KiB, but too much of the {all} MiB of memory for in-flight \
             requests is in use; each client is limited to a quarter"
        ))
    })
}

/// Reserves `bytes` of memory for the requesting HTTP client, unless the amount is too small to count against
/// the memory limit.
///
/// Call this function before rendering the objects that a read returned.
pub(crate) fn acquire_if_large(handle: &Handle, bytes: usize) -> Result<Option<MemoryPermit>, HttpError> {
    if bytes <= UNTRACKED_BYTES { Ok(None) } else { acquire(handle, bytes).map(Some) }
}

/// Counts a response against the memory limit until it is sent.
///
/// `bytes` is the size of the objects whose buffers the response may keep alive.
pub(crate) async fn track_response(
    handle: &Handle,
    response: Response,
    bytes: usize,
) -> Result<Response, HttpError> {
    let length = response.body().size_hint().exact().unwrap_or(0) as usize;
    Ok(attach(response, acquire_if_large(handle, length.max(bytes))?).await)
}

/// Counts one chunk of a streamed response against the memory limit until it is sent.
pub(crate) fn track_chunk(handle: &Handle, bytes: Bytes) -> Result<Bytes, HttpError> {
    Ok(Bytes::from_owner(AccountedBytes { _permit: acquire(handle, bytes.len())?, bytes }))
}

/// Attaches a memory permit to a response, so that the permit is held until the response is sent.
pub(crate) async fn attach(response: Response, permit: Option<MemoryPermit>) -> Response {
    let Some(permit) = permit else { return response };
    let (parts, body) = response.into_parts();
    // The body is already in memory as a single buffer.
    let bytes = body.collect().await.map(http_body_util::Collected::to_bytes).unwrap_or_default();
    Response::from_parts(parts, Body::from(Bytes::from_owner(AccountedBytes { bytes, _permit: permit })))
}
