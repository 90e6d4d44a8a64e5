//! Reads HTTP request bodies, enforces their size and time limits, and authorizes their requests again.
//!
//! A client that waits for `100 Continue` can be rejected before it sends the body. Other clients are already
//! sending, and would not read the error response if the connection were closed immediately. Their bodies are
//! therefore read and discarded first, as long as they keep arriving and up to a limit. Handlers only borrow the
//! body until they read it, so that this happens in one place for every error.

use std::time::Duration;

use axum_core::body::Body;
use axum_core::response::{IntoResponse, Response};
use bytes::Bytes;
use gramme_connections::reservation::Reservation;
use gramme_runtime::driver::Handle;
use gramme_runtime::metrics::Rejection;
use http_body_util::BodyExt;
use hyper::body::Body as _;
use hyper::http::{HeaderMap, StatusCode, header};
use tokio::time::{Instant, timeout_at};

use crate::error::HttpError;
use crate::give_up::Reason;
use crate::memory::{self, UNTRACKED_BYTES};

/// The maximum number of bytes of a rejected body that are read and discarded.
const MAX_DRAIN_BYTES: u64 = 128 << 20;
/// The maximum body size of an HTTP request that a local admin command has signed, in bytes. Every body that
/// the CLI sends is smaller.
const MAX_SIGNED_BODY_BYTES: usize = 64 << 20;
/// The timeout for receiving a request body, including any part that is discarded.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// The time without data after which the rest of a rejected body is no longer awaited.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which the rejected body of a client that has not authenticated is read.
const UNAUTHENTICATED_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the time for which a rejected body is read on the connection of `handle`.
pub(crate) fn drain_timeout(handle: &Handle) -> Duration {
    let is_authenticated = handle.connection.as_ref().is_some_and(|connection| connection.is_authenticated());
    if is_authenticated { BODY_TIMEOUT } else { UNAUTHENTICATED_DRAIN_TIMEOUT }
}

/// Creates a response with the given status and no body.
pub(crate) fn empty(status: StatusCode) -> Response {
    status.into_response()
}

/// Reads the body of an HTTP request signed by a local admin command, and returns it if it matches the signed
/// `hash`.
pub(crate) async fn verify_signed(handle: &Handle, body: PendingBody, hash: &str) -> Result<Body, HttpError> {
    let (bytes, _permit) = body.read(handle, MAX_SIGNED_BODY_BYTES, Vec::new()).await?;
    if blake3::hash(&bytes).to_hex().as_str() == hash {
        return Ok(Body::from(bytes));
    }
    Err(bad_body("the body does not match the signed hash"))
}

/// A request body that has not been read yet.
pub(crate) struct PendingBody {
    body: Body,
    /// Whether the client is waiting for `100 Continue`, which is sent when reading starts.
    expects_continue: bool,
}

impl PendingBody {
    /// Takes the content of `body`, and leaves it empty.
    pub(crate) fn new(headers: &HeaderMap, body: &mut Body) -> Self {
        let expect = headers.get(header::EXPECT).and_then(|expect| expect.to_str().ok());
        Self {
            body: std::mem::take(body),
            expects_continue: expect.is_some_and(|expect| expect.eq_ignore_ascii_case("100-continue")),
        }
    }

    /// Returns `error` for a rejected HTTP request, first discarding any body that the client is sending so
    /// that it will read the response.
    pub(crate) async fn reject(self, timeout: Duration, error: HttpError) -> HttpError {
        if self.expects_continue || self.body.is_end_stream() {
            return error;
        }
        drain_body(self.body, Instant::now() + timeout, error).await
    }

    /// Reads an HTTP request body of at most `limit` bytes and appends it to `prefix`.
    ///
    /// The body counts against the memory limit until the returned reservation is dropped.
    pub(crate) async fn read(
        self,
        handle: &Handle,
        limit: usize,
        prefix: Vec<u8>,
    ) -> Result<(Bytes, Reservation), HttpError> {
        let size_hint = self.body.size_hint().lower();
        if size_hint > limit as u64 {
            return Err(self.reject(BODY_TIMEOUT, too_large(handle, limit)).await);
        }
        read(self.body, handle, limit, size_hint as usize, prefix).await
    }
}

async fn read(
    mut body: Body,
    handle: &Handle,
    limit: usize,
    size_hint: usize,
    prefix: Vec<u8>,
) -> Result<(Bytes, Reservation), HttpError> {
    let start = prefix.len();
    let mut bytes = prefix;
    let mut permit = memory::reservation(handle);
    let read = async {
        // Reserve the full declared length up front, in case the client sends the body slowly.
        permit.resize(size_hint).await?;
        permit.begin_transfer();
        bytes.reserve_exact(size_hint);
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|_| bad_body("the request body ended early"))?;
            let Ok(data) = frame.into_data() else { continue };
            if bytes.len() - start + data.len() > limit {
                return Err(too_large(handle, limit));
            }
            if bytes.len() + data.len() > bytes.capacity() {
                // The body has an unknown length, so double the buffer.
                let more = bytes.capacity().max(data.len());
                permit.resize(bytes.capacity() + more).await?;
                permit.begin_transfer();
                bytes.reserve_exact(more);
            }
            bytes.extend_from_slice(&data);
            yield_if_large(data.len()).await;
        }
        Ok(())
    };
    let deadline = Instant::now() + BODY_TIMEOUT;
    let read: Result<(), HttpError> =
        timeout_at(deadline, read).await.map_err(|_| Reason::SlowClient.nothing_stored())?;
    if let Err(error) = read {
        drop((bytes, permit));
        return Err(drain_body(body, deadline, error).await);
    }
    permit.end_transfer();
    // The client decides how long after its headers the body arrives.
    if handle.is_revoked() {
        return Err(Reason::Revoked.nothing_stored());
    }
    Ok((bytes.into(), permit))
}

/// Counts a body that exceeds `limit`, and returns its error.
fn too_large(handle: &Handle, limit: usize) -> HttpError {
    handle.shared.rejections.record(Rejection::TooLarge, &handle.client_id);
    let setting = if limit == handle.shared.max_value_bytes { " (max_value_bytes)" } else { "" };
    let message = format!("the body exceeds the limit of {limit} bytes{setting}; nothing was changed");
    HttpError::too_large(limit as u64, message)
}

fn bad_body(message: &str) -> HttpError {
    HttpError::bad_request("bad-body", message)
}

/// Yields to the scheduler after a large read, so that many concurrent large bodies do not delay health
/// checks.
async fn yield_if_large(read: usize) {
    if read > UNTRACKED_BYTES {
        tokio::task::yield_now().await;
    }
}

/// Discards the rest of a rejected body, and returns `error`. The error closes the connection if the body stalls, is
/// too large or has not ended by `deadline`. A client that is still sending may then not see it.
async fn drain_body(mut body: Body, deadline: Instant, error: HttpError) -> HttpError {
    let mut drained = 0;
    while drained <= MAX_DRAIN_BYTES && Instant::now() < deadline {
        let length = match timeout_at(deadline.min(Instant::now() + STALL_TIMEOUT), body.frame()).await {
            Ok(Some(Ok(frame))) => frame.data_ref().map_or(0, Bytes::len),
            Ok(None) => return error,
            Ok(Some(Err(_))) | Err(_) => break,
        };
        drained += length as u64;
        yield_if_large(length).await;
    }
    error.closing()
}

/// Parses a request's JSON, which may come from a file with a byte order mark or in UTF-16.
pub(crate) fn parse_json<T: serde::de::DeserializeOwned>(body: &[u8]) -> serde_json::Result<T> {
    serde_json::from_str(&gramme_text::decode(body).map_err(serde::de::Error::custom)?)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use hyper::body::Frame;

    use super::*;

    struct Stalled;

    impl hyper::body::Body for Stalled {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            Poll::Pending
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_body_is_not_drained() {
        for (mut body, is_closed) in [(Body::new(Stalled), true), (Body::from("complete"), false)] {
            let reject =
                PendingBody::new(&HeaderMap::new(), &mut body).reject(BODY_TIMEOUT, bad_body("invalid"));
            let error = tokio::time::timeout(BODY_TIMEOUT / 2, reject).await.expect("an early response");
            assert_eq!(error.render(false).headers().contains_key(header::CONNECTION), is_closed);
        }
    }
}
