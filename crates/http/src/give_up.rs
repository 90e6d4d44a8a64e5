//! Responds to a request that the node gives up on, so that its client knows whether anything was stored.
//!
//! The node first drops the connection's task. That frees the request's memory, and ensures that it starts nothing more.
//! The response is therefore written without hyper. The client may be the cause, so the node does not wait for it.

use std::time::{Duration, SystemTime};

use gramme_connections::registry::Activity;
use http_body_util::{BodyExt, Collected};
use hyper::http::{HeaderValue, Method, Request, StatusCode, header};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::AsyncWriteExt;

use crate::error::{self, HttpError};
use crate::watch::SharedStream;
use crate::{auth, render};

/// The timeout for writing the response to the socket's buffer.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_millis(250);

/// The reason that the node gives up on a request and closes its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    SlowClient,
    ConnectionLimit,
    Revoked,
    ShuttingDown,
}

impl Reason {
    const fn description(self) -> &'static str {
        match self {
            Self::SlowClient => "the request arrived too slowly",
            Self::ConnectionLimit => "the node has reached its limit of connections (max_connections)",
            Self::Revoked => "the connection's credential was revoked, or has expired",
            Self::ShuttingDown => "the node is shutting down",
        }
    }

    /// Returns the error for a request that has changed nothing.
    pub(crate) fn nothing_stored(self) -> HttpError {
        let (status, code, advice) = match self {
            Self::SlowClient => (StatusCode::REQUEST_TIMEOUT, "request-timeout", "Send it again"),
            Self::ConnectionLimit => {
                (StatusCode::SERVICE_UNAVAILABLE, "too-many-connections", "Retry later or on another node")
            }
            Self::Revoked => (StatusCode::UNAUTHORIZED, "unauthorized", "Retry with a valid secret"),
            Self::ShuttingDown => (StatusCode::SERVICE_UNAVAILABLE, "shutting-down", "Retry on another node"),
        };
        let message = format!("{}; nothing was changed. {advice}", self.description());
        let error = HttpError::new(status, code, message).with_nothing_stored().closing();
        if self == Self::Revoked {
            return error.with_header(header::WWW_AUTHENTICATE, HeaderValue::from_static(auth::CHALLENGE));
        }
        error
    }

    fn outcome_unknown(self) -> HttpError {
        let message = format!("{}; the write may be stored and become visible later", self.description());
        HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "outcome-unknown", message)
            .with_may_be_stored()
            .closing()
    }
}

/// The request of a connection whose response has not started, if there is one.
#[derive(Default)]
pub(crate) struct OpenRequest(Mutex<Option<Unanswered>>);

struct Unanswered {
    method: Method,
    wants_text: bool,
}

impl OpenRequest {
    /// Records that the headers of `request` have arrived on the connection of `activity`.
    pub(crate) fn begin<B>(&self, request: &Request<B>, activity: &Activity) {
        activity.set_has_started(false);
        let method = request.method().clone();
        let wants_text = error::wants_text(request.headers());
        *self.lock() = Some(Unanswered { method, wants_text });
    }

    /// Records that the request has a response.
    pub(crate) fn end(&self) {
        *self.lock() = None;
    }

    /// Makes one attempt to respond to the open request. The connection's task must have been dropped.
    pub(crate) async fn give_up(&self, reason: Reason, activity: &Activity, mut stream: SharedStream) {
        // The client would take the response for a part of an incomplete earlier one.
        let Some(request) = self.lock().take().filter(|_| stream.is_flushed()) else { return };
        let may_be_stored = !request.method.is_safe() && activity.has_started();
        let error = if may_be_stored { reason.outcome_unknown() } else { reason.nothing_stored() };
        let response = request.encode(error).await;
        let send = async {
            stream.write_all(&response).await?;
            stream.shutdown().await
        };
        // After a failure, the client sees only a closed connection.
        let _ = tokio::time::timeout(RESPONSE_TIMEOUT, send).await;
    }

    fn lock(&self) -> MutexGuard<'_, Option<Unanswered>> {
        self.0.lock()
    }
}

impl Unanswered {
    async fn encode(self, error: HttpError) -> Vec<u8> {
        let (mut parts, body) = error.render(self.wants_text).into_parts();
        render::add_common_headers(&mut parts.headers);
        // The body is already in memory.
        let body = body.collect().await.map(Collected::to_bytes).unwrap_or_default();
        let status = parts.status;
        let date = httpdate::fmt_http_date(SystemTime::now());
        let length = body.len();
        let mut out =
            format!("HTTP/1.1 {status}\r\ndate: {date}\r\ncontent-length: {length}\r\n").into_bytes();
        for (name, value) in &parts.headers {
            out.extend_from_slice(name.as_str().as_bytes());
            out.extend_from_slice(b": ");
            out.extend_from_slice(value.as_bytes());
            out.extend_from_slice(b"\r\n");
        }
        out.extend_from_slice(b"\r\n");
        if self.method != Method::HEAD {
            out.extend_from_slice(&body);
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    use gramme_connections::Interface;
    use gramme_connections::registry::Connections;
    use tokio::io::AsyncReadExt;

    use super::*;

    /// The point that a request has reached when the node gives up.
    #[derive(Clone, Copy)]
    enum Stage {
        Arrived,
        Started,
        Answered,
        BehindPartialResponse,
    }

    /// Returns what a client receives after its connection is evicted.
    async fn received(method: Method, stage: Stage, buffer_bytes: usize) -> String {
        let connections = Connections::new(1, Arc::default(), Arc::default());
        let permit = connections.admit(Ipv4Addr::LOCALHOST.into(), Interface::Http);
        let (mut client, server) = tokio::io::duplex(buffer_bytes);
        let mut stream = SharedStream::new(Box::new(server));
        let open = OpenRequest::default();
        // An earlier request must not count.
        permit.activity().set_has_started(true);
        open.begin(&Request::builder().method(method).body(()).expect("a request"), permit.activity());
        match stage {
            Stage::Arrived => {}
            Stage::Started => permit.activity().set_has_started(true),
            Stage::Answered => open.end(),
            Stage::BehindPartialResponse => stream.write_all(b"HTTP").await.expect("a write"),
        }
        open.give_up(Reason::ConnectionLimit, permit.activity(), stream).await;
        let mut response = String::new();
        client.read_to_string(&mut response).await.expect("a read");
        response
    }

    #[tokio::test(start_paused = true)]
    async fn response_says_whether_write_may_be_stored() {
        for (method, stage, code, may_be_stored) in [
            (Method::PUT, Stage::Arrived, "too-many-connections", false),
            (Method::GET, Stage::Started, "too-many-connections", false),
            (Method::DELETE, Stage::Started, "outcome-unknown", true),
        ] {
            let response = received(method, stage, 4_096).await;
            let (head, body) = response.split_once("\r\n\r\n").expect("a response");
            assert!(head.starts_with("HTTP/1.1 503 Service Unavailable\r\n"), "{head}");
            assert!(
                head.contains("connection: close")
                    && head.contains(&format!("content-length: {}", body.len()))
            );
            let body: serde_json::Value = serde_json::from_str(body).expect("JSON");
            assert_eq!(body["error"], code);
            assert_eq!(body["detail"]["may_be_stored"], may_be_stored);
        }
        assert!(received(Method::HEAD, Stage::Arrived, 4_096).await.ends_with("\r\n\r\n"));
    }

    #[tokio::test(start_paused = true)]
    async fn response_neither_follows_another_nor_waits_for_client() {
        assert_eq!(received(Method::PUT, Stage::Answered, 4_096).await, "");
        assert_eq!(received(Method::PUT, Stage::BehindPartialResponse, 4_096).await, "HTTP");
        assert_eq!(received(Method::PUT, Stage::Arrived, 8).await, "HTTP/1.1");
    }
}
