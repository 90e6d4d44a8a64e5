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

use super::{BUSY_BACKOFF, Client, TIMEOUT_GRACE};
use crate::bucket::duration;
use crate::error::Error;

impl Client {
    /// Sends the request of a watch, and returns the first successful reply.
    ///
    /// Fails if the request is invalid, or if several nodes have kept failing for the request's timeout. Fails with
    /// [`GetError::SessionNotSatisfied`] only after it has tried every node.
    pub(crate) async fn wait(&self, watch: Watch) -> Result<ClientMessage, Error> {
        let key = watch.key.clone();
        let timeout = duration(watch.options.timeout_ms) + TIMEOUT_GRACE;
        let limit = duration(watch.wait_ms) + timeout;
        let message = ClientMessage::Watch(watch);
        let mut body = Vec::new();
        message.encode(&mut body);
        let request = (message.method(), Bytes::from(body));
        let mut failing_since = Instant::now();
        let mut backoff = BUSY_BACKOFF;
        loop {
            self.refresh_topology();
            let mut error = None;
            // Whether a node lacks the session's state, and whether another attempt might still find that state.
            let mut is_behind = false;
            let mut is_inconclusive = false;
            for (attempt, node) in self.route(&key).into_iter().enumerate() {
                if attempt >= MAX_ATTEMPTS && !is_behind {
                    break;
                }
                let sent_at = Instant::now();
                match self.wait_at(node, request.clone(), timeout, limit).await {
                    Err(Error::Get(GetError::SessionNotSatisfied)) => is_behind = true,
                    Err(failure) if is_transient(&failure) => {
                        is_inconclusive |= matches!(&failure, Error::Get(failure) if failure.is_overload());
                        error = Some(failure);
                    }
                    result => return result,
                }
                // A node that held the request for this long was working until now, and the responses of the
                // nodes before it are out of date.
                if sent_at.elapsed() > 2 * timeout {
                    failing_since = Instant::now();
                    backoff = BUSY_BACKOFF;
                    is_inconclusive = true;
                }
            }
            if is_behind && !is_inconclusive {
                return Err(GetError::SessionNotSatisfied.into());
            }
            if failing_since.elapsed() >= timeout && (error.is_some() || !is_behind) {
                return Err(
                    error.unwrap_or_else(|| Error::Unreachable("the cluster has no nodes".to_owned()))
                );
            }
            tokio::time::sleep(backoff.advance().mul_f64(rand::random_range(0.5..1.0))).await;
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
            reply => Ok(reply),
        }
    }
}

/// Returns `true` if the same request may succeed at another node or later.
fn is_transient(error: &Error) -> bool {
    match error {
        Error::Get(error) => error.retry_class() != RetryClass::InvalidRequest,
        _ => matches!(error, Error::Unreachable(_) | Error::Unsupported),
    }
}
