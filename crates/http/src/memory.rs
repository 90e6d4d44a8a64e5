//! Memory accounting for in-flight request bodies and responses.
//!
//! A body is counted until its request completes, and a response until it is sent. The number of connections
//! is limited, but thousands of clients that slowly send or read large values could still exhaust memory. All
//! clients therefore reserve memory from [`gramme_connections::reservation`], and wait if there is
//! none. A request that waits too long is rejected with a response that is too small to need a reservation.
//! Reservations count allocated bytes, not received bytes.

use axum_core::body::Body;
use axum_core::response::Response;
use bytes::Bytes;
use gramme_connections::offload::is_large;
use gramme_connections::reservation::{MemoryTimeout, Reservation};
use gramme_runtime::driver::Handle;
use gramme_runtime::metrics::Rejection;
use http_body_util::BodyExt;
use hyper::body::Body as _;

use crate::error::HttpError;

/// The size in bytes up to which an HTTP request body or response is not counted against the memory limit.
///
/// Even the maximum number of connections cannot exhaust memory at this size.
pub(crate) const UNTRACKED_BYTES: usize = 8 << 10;

struct AccountedBytes {
    bytes: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for AccountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl From<MemoryTimeout> for HttpError {
    fn from(timeout: MemoryTimeout) -> Self {
        Self::busy(timeout.to_string())
    }
}

/// Creates an empty memory reservation for the requesting client.
pub(crate) fn reservation(handle: &Handle) -> Reservation {
    handle.shared.memory.reservation(handle.client_id.clone(), handle.connection.clone(), UNTRACKED_BYTES)
}

/// Calls `read`, and reserves `size` bytes for its result.
///
/// If there is no memory, drops the result, waits for the memory and calls `read` again.
pub(crate) async fn read_reserved<T, E, F>(
    handle: &Handle,
    read: impl Fn() -> F,
    size: fn(&T) -> usize,
) -> Result<(T, Reservation), HttpError>
where
    F: Future<Output = Result<T, E>>,
    HttpError: From<E>,
{
    let mut reservation = reservation(handle);
    loop {
        let value = read().await?;
        let bytes = size(&value);
        if reservation.try_resize(bytes) {
            return Ok((value, reservation));
        }
        drop(value);
        if let Err(timeout) = reservation.resize(bytes).await {
            return Err(HttpError::busy(timeout.to_string()));
        }
    }
}

/// Runs `work` on `bytes` of collections that have no reservation. Large work runs on another thread, unless there is no
/// memory in which they can wait for it.
pub(crate) async fn offload<T: Send + 'static>(
    handle: &Handle,
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let mut reservation = reservation(handle);
    if is_large(bytes) && reservation.try_resize(bytes) {
        Box::pin(handle.shared.offload.spawn(work)).await
    } else {
        work()
    }
}

/// Counts the response to a write, which cannot be produced again, against the memory limit until it is sent.
/// Returns a 429 error if there is no memory.
///
/// `bytes` is the size of the objects whose buffers the response may keep alive.
pub(crate) async fn track_response(
    handle: &Handle,
    response: Response,
    bytes: usize,
) -> Result<Response, HttpError> {
    let length = response.body().size_hint().exact().unwrap_or(0);
    let mut reservation = reservation(handle);
    if !reservation.try_resize(bytes.max(length as usize)) {
        handle.shared.rejections.record(Rejection::Memory, &handle.client_id);
        return Err(HttpError::busy("the node has no memory for the response; try again later".to_owned()));
    }
    reservation.set_has_written(true);
    Ok(attach(response, reservation).await)
}

/// Attaches a memory reservation to one chunk of a response, so that it is held until the chunk is sent.
pub(crate) fn attach_to_chunk(bytes: Bytes, mut reservation: Reservation) -> Bytes {
    reservation.begin_transfer();
    Bytes::from_owner(AccountedBytes { bytes, _reservation: reservation })
}

/// Attaches a memory reservation to a response, so that it is held until the response is sent.
pub(crate) async fn attach(response: Response, reservation: Reservation) -> Response {
    if reservation.bytes() <= UNTRACKED_BYTES {
        return response;
    }
    let (parts, body) = response.into_parts();
    // The body is already in memory as a single buffer.
    let bytes = body.collect().await.map(http_body_util::Collected::to_bytes).unwrap_or_default();
    Response::from_parts(parts, Body::from(attach_to_chunk(bytes, reservation)))
}
