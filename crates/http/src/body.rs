//! Reads request bodies, and rejects those that are too large.
//!
//! A client that waits for `100 Continue` can be rejected before it sends the body. Other clients are already sending. If we
//! closed the connection now, they would not read the error response. So their body is read and discarded first, up to a
//! limit.

use std::time::Duration;

use axum_core::body::Body;
use axum_core::response::{IntoResponse, Response};
use bytes::Bytes;
use gramme_runtime::driver::Handle;
use http_body_util::BodyExt;
use hyper::body::Body as _;
use hyper::http::{HeaderMap, StatusCode, header};

use crate::error::HttpError;
use crate::memory::{self, MemoryPermit, UNTRACKED_BYTES};

/// How much of a rejected body is read and discarded.
const MAX_DRAIN_BYTES: u64 = 128 << 20;
/// The largest signed body. All that the command line sends are smaller.
const MAX_SIGNED_BODY_BYTES: usize = 64 << 20;
/// Timeout for receiving a body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// A response without a body.
pub(crate) fn empty(status: StatusCode) -> Response {
    status.into_response()
}

/// Reads a body whose hash was signed, and passes it on if it is the one.
pub(crate) async fn verify_signed(handle: &Handle, body: PendingBody, hash: &str) -> Result<Body, HttpError> {
    let (bytes, _permit) = body.read(handle, MAX_SIGNED_BODY_BYTES, Vec::new()).await?;
    if blake3::hash(&bytes).to_hex().as_str() == hash {
        return Ok(Body::from(bytes));
    }
    Err(bad_body("this is not the body that was signed"))
}

/// A body that has not been read yet.
pub(crate) struct PendingBody {
    body: Body,
    /// The client waits for `100 Continue`, which is sent when we begin to read.
    expects_continue: bool,
}

impl PendingBody {
    pub(crate) fn new(headers: &HeaderMap, body: Body) -> Self {
        let expect = headers.get(header::EXPECT).and_then(|expect| expect.to_str().ok());
        Self {
            body,
            expects_continue: expect.is_some_and(|expect| expect.eq_ignore_ascii_case("100-continue")),
        }
    }

    /// Makes sure that the client will read the error, and returns it.
    pub(crate) async fn reject(self, error: HttpError) -> HttpError {
        if !self.expects_continue {
            drain_body(self.body).await;
        }
        error
    }

    /// Reads a body of at most `limit` bytes, and appends it to `before`. Its memory is counted as long as the share is kept.
    pub(crate) async fn read(
        self,
        handle: &Handle,
        limit: usize,
        prefix: Vec<u8>,
    ) -> Result<(Bytes, Option<MemoryPermit>), HttpError> {
        let size_hint = self.body.size_hint().lower();
        if size_hint > limit as u64 {
            return Err(self.reject(HttpError::too_large(limit)).await);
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
) -> Result<(Bytes, Option<MemoryPermit>), HttpError> {
    let (start, mut bytes, mut permit) = (prefix.len(), prefix, None::<MemoryPermit>);
    let read = async {
        // All of what the client says that it will send, before it can send it slowly.
        if size_hint > UNTRACKED_BYTES {
            permit = Some(memory::acquire(handle, size_hint)?);
        }
        bytes.reserve_exact(size_hint);
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|_| bad_body("the request's body ended early"))?;
            let Ok(data) = frame.into_data() else { continue };
            if bytes.len() - start + data.len() > limit {
                return Err(HttpError::too_large(limit));
            }
            if bytes.len() + data.len() > bytes.capacity() {
                // A body of unknown length, which doubles what it takes.
                let more = bytes.capacity().max(data.len());
                let acquired = permit.as_mut().is_some_and(|permit| permit.try_grow(more as u64));
                if !acquired && bytes.len() + more > UNTRACKED_BYTES {
                    drop(permit.replace(memory::acquire(handle, bytes.capacity() + more)?));
                }
                bytes.reserve_exact(more);
            }
            bytes.extend_from_slice(&data);
            yield_if_large(data.len()).await;
        }
        Ok(())
    };
    let late = |_| bad_body("the request's body did not arrive in time");
    let read = tokio::time::timeout(BODY_TIMEOUT, read).await.map_err(late);
    if let Err(error) = read.and_then(std::convert::identity) {
        drop((bytes, permit));
        drain_body(body).await;
        return Err(error);
    }
    Ok((bytes.into(), permit))
}

fn bad_body(message: &str) -> HttpError {
    HttpError::bad_request("bad-body", message)
}

/// Many large bodies may arrive at once. Each is read in small parts, or a health check would have to wait for all.
async fn yield_if_large(read: usize) {
    if read > UNTRACKED_BYTES {
        tokio::task::yield_now().await;
    }
}

async fn drain_body(mut body: Body) {
    let drain = async {
        let mut remaining = MAX_DRAIN_BYTES;
        while let Some(Ok(frame)) = body.frame().await {
            let length = frame.data_ref().map_or(0, |data| data.len() as u64);
            match remaining.checked_sub(length) {
                Some(rest) => remaining = rest,
                None => return,
            }
            yield_if_large(length as usize).await;
        }
    };
    // A client that takes longer may not see the error.
    let _ = tokio::time::timeout(BODY_TIMEOUT, drain).await;
}
