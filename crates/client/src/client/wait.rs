//! Sends the requests of watches, which a node holds until something changes.
//!
//! Such a request is not hedged, and its duration says nothing about the node, so it bypasses the router's
//! statistics. It changes nothing, so it is repeated at another node after any failure.

use std::time::Duration;

use bytes::Bytes;
use gramme_quorum::{GetError, RetryClass};
use gramme_ring::NodeId;
use gramme_router::MAX_ATTEMPTS;
use gramme_wire::ClientMessage;
use gramme_wire::client::{GetReply, RangeQueryReply, Watch};
use tokio::time::Instant;

use super::{Client, MAX_BUSY_BACKOFF, MIN_BUSY_BACKOFF, TIMEOUT_GRACE};
use crate::bucket::duration;
use crate::error::Error;

impl Client {
    /// Sends the request of a watch, and returns the first successful reply.
    ///
    /// Fails if the request is invalid, or if several nodes have kept failing for the request's timeout.
    pub(crate) async fn wait(&self, watch: Watch) -> Result<ClientMessage, Error> {
        let (key, timeout) = (watch.key.clone(), duration(watch.options.timeout_ms) + TIMEOUT_GRACE);
        let limit = duration(watch.wait_ms) + timeout;
        let (message, mut body) = (ClientMessage::Watch(watch), Vec::new());
        message.encode(&mut body);
        let request = (message.method(), Bytes::from(body));
        let (mut failing_since, mut backoff) = (Instant::now(), MIN_BUSY_BACKOFF);
        loop {
            self.refresh_topology();
            let mut error = Error::Unreachable("the cluster has no nodes".to_owned());
            for node in self.route(&key).into_iter().take(MAX_ATTEMPTS) {
                let sent_at = Instant::now();
                error = match self.wait_at(node, request.clone(), timeout, limit).await {
                    Err(error) if is_transient(&error) => error,
                    result => return result,
                };
                // A node that held the request for this long was working until now.
                if sent_at.elapsed() > 2 * timeout {
                    (failing_since, backoff) = (Instant::now(), MIN_BUSY_BACKOFF);
                }
            }
            if failing_since.elapsed() >= timeout {
                return Err(error);
            }
            tokio::time::sleep(backoff.mul_f64(rand::random_range(0.5..1.0))).await;
            backoff = MAX_BUSY_BACKOFF.min(2 * backoff);
        }
    }

    async fn wait_at(
        &self,
        node: NodeId,
        (method, body): (u16, Bytes),
        connect_timeout: Duration,
        reply_timeout: Duration,
    ) -> Result<ClientMessage, Error> {
        let connected = tokio::time::timeout(connect_timeout, self.inner.connections.rpc_client(node)).await;
        let rpc = connected
            .unwrap_or_else(|_| Err("timed out while connecting".to_owned()))
            .map_err(Error::Unreachable)?;
        let (method, body) = match rpc.call_unlimited(method, body, reply_timeout).await {
            Ok(reply) => reply,
            Err(error) => return Err(Error::Unreachable(format!("{node}: {error}"))),
        };
        match self.decode_reply(node, method, body)? {
            ClientMessage::GetReply(GetReply { outcome: Err(error), .. })
            | ClientMessage::RangeQueryReply(RangeQueryReply { outcome: Err(error), .. }) => {
                Err(error.into())
            }
            ClientMessage::Unsupported(_) => {
                Err(Error::Unreachable(format!("{node} does not support watches")))
            }
            reply => Ok(reply),
        }
    }
}

/// Returns `true` if the same request may succeed at another node or later.
fn is_transient(error: &Error) -> bool {
    match error {
        // The watch continues without its context instead.
        Error::Get(GetError::SessionNotSatisfied) => false,
        Error::Get(error) => error.retry_class() != RetryClass::InvalidRequest,
        _ => matches!(error, Error::Unreachable(_)),
    }
}
