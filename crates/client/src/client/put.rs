//! Sends a put to one node, and ensures that the node cannot start it after the client has given up.
//!
//! After an unknown outcome, the application may write the key again through another owner. If the first node
//! was only paused and then applied the old put, it would give that put the newest timestamp and undo the new
//! one. A put therefore carries a time on the node's clock from which the node rejects it, and the client does
//! not report an unknown outcome before that time.
//!
//! The client's own wall clock is irrelevant. It asks each node for the time, and extrapolates with its
//! monotonic clock. The reply takes time to arrive, so the result is a lower bound, unless the node's clock is
//! set back afterward. A bound that is too low causes a rejection, which a second attempt corrects.

use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use gramme_base::ClusterVersion;
use gramme_quorum::PutOptions;
use gramme_ring::NodeId;
use gramme_router::AttemptResult;
use gramme_transport::raw::{ConnectionId, RpcClient, ServerMessage};
use gramme_transport::{CallError, SendError};
use gramme_wire::ClientMessage;
use gramme_wire::client::{GetTime, Put};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::{Client, call_node, classify_error};

/// The time within which a node must start the first attempt of a small put. It is also the time that the
/// transport needs to detect an unresponsive node, so waiting for it rarely delays an error.
const START_WINDOW: Duration = Duration::from_secs(1);
/// The age at which a reading of a node's clock is no longer used.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(60);
/// The assumed minimum rate of a node's clock relative to the client's. NTP adjusts each by up to 0.05%.
const MIN_CLOCK_RATE: f64 = 0.999;

/// A node's reply and its latency, or the reason why there is none.
type CallResult = Result<(ServerMessage, Duration), CallError>;

/// A reading of a node's wall clock.
#[derive(Clone, Copy, Debug)]
struct ClockSample {
    /// The connection on which the reading arrived. A node that has restarted may have a different time.
    connection: ConnectionId,
    wall_clock_ms: u64,
    received_at: Instant,
}

impl ClockSample {
    /// Returns a lower bound on the node's wall clock at `instant`, as Unix time in milliseconds.
    fn lower_bound_ms(&self, instant: Instant) -> u64 {
        let elapsed = instant.saturating_duration_since(self.received_at).mul_f64(MIN_CLOCK_RATE);
        self.wall_clock_ms.saturating_add(elapsed.as_millis() as u64)
    }
}

/// The latest reading of each node's wall clock.
#[derive(Debug, Default)]
pub(super) struct NodeClocks {
    samples: Mutex<BTreeMap<NodeId, ClockSample>>,
}

impl NodeClocks {
    fn samples(&self) -> MutexGuard<'_, BTreeMap<NodeId, ClockSample>> {
        self.samples.lock()
    }

    /// Returns a recent reading of the clock of the node at the other end of `rpc`, requesting one if needed.
    async fn get(&self, rpc: &RpcClient, deadline: Instant) -> ControlFlow<CallResult, ClockSample> {
        let cached = self.samples().get(&rpc.connection().role_id()).copied();
        let is_current = |sample: &ClockSample| {
            sample.connection == rpc.connection().id() && sample.received_at.elapsed() < MAX_SAMPLE_AGE
        };
        match cached.filter(is_current) {
            Some(sample) => Continue(sample),
            None => self.fetch(rpc, deadline).await,
        }
    }

    /// Requests and stores a new reading of the clock of the node at the other end of `rpc`.
    ///
    /// On failure, breaks with the result of the put that needed the reading: it was denied, or not sent.
    async fn fetch(&self, rpc: &RpcClient, deadline: Instant) -> ControlFlow<CallResult, ClockSample> {
        let request = ClientMessage::GetTime(GetTime {});
        let ((method, body), latency) = match call_node(rpc, &request, deadline).await {
            Ok(reply) => reply,
            Err(error @ CallError::NotSent(_)) => return Break(Err(error)),
            Err(_) => return Break(Err(CallError::NotSent(SendError::Closed))),
        };
        let reply = match ClientMessage::decode(method, body.clone(), ClusterVersion::LATEST) {
            Ok(ClientMessage::TimeReply(reply)) => reply,
            Ok(ClientMessage::Denied(_)) => return Break(Ok(((method, body), latency))),
            _ => return Break(Err(CallError::NotSent(SendError::Closed))),
        };
        let connection = rpc.connection().id();
        let wall_clock_ms = reply.wall_clock_ms;
        let sample = ClockSample { connection, wall_clock_ms, received_at: Instant::now() };
        self.samples().insert(rpc.connection().role_id(), sample);
        Continue(sample)
    }
}

impl Client {
    /// Sends a put on a connection, and returns the reply and its latency.
    ///
    /// If the node rejects the put because it arrived too late, sends it again with all the remaining time.
    pub(super) async fn send_put(&self, rpc: &RpcClient, put: &Put, deadline: Instant) -> CallResult {
        let clock = match self.inner.clocks.get(rpc, deadline).await {
            Continue(clock) => clock,
            Break(result) => return result,
        };
        // Allow for a transfer at 1 MB/s, so that a large value is rarely sent twice.
        let window = START_WINDOW + Duration::from_micros(put.change.size() as u64);
        let start_by = deadline.min(Instant::now() + window);
        let ((method, body), latency) = attempt(rpc, put.clone(), clock, start_by, deadline).await?;
        if classify_error(method, &body) == Some(AttemptResult::Overloaded)
            && let Continue(current) = self.inner.clocks.fetch(rpc, deadline).await
            // A node that forwards the put rounds its limit down.
            && current.lower_bound_ms(current.received_at + START_WINDOW / 2) >= clock.lower_bound_ms(start_by)
        {
            // The node would treat the same ID as a duplicate, and repeat its rejection.
            let (origin, request) = self.next_request_id();
            return attempt(rpc, Put { origin, request, ..put.clone() }, current, deadline, deadline).await;
        }
        Ok(((method, body), latency))
    }
}

/// Returns `true` if the outcome of a put depends on the key's current value.
pub(super) fn depends_on_value(put: &Put) -> bool {
    put.if_absent || put.if_match.is_some() || put.change.depends_on_value()
}

/// Sends a put that the node must start before `start_by`. Does not report an unknown outcome before then.
async fn attempt(
    rpc: &RpcClient,
    put: Put,
    clock: ClockSample,
    start_by: Instant,
    deadline: Instant,
) -> CallResult {
    let options = PutOptions { start_by_ms: Some(clock.lower_bound_ms(start_by)), ..put.options };
    let message = ClientMessage::Put(Put { options, ..put });
    let result = call_node(rpc, &message, deadline).await;
    if matches!(result, Err(CallError::Unknown)) {
        tokio::time::sleep_until(start_by).await;
    }
    result
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use bytes::Bytes;
    use gramme_quorum::{PutError, Receipt};
    use gramme_ring::{Layout, Member};
    use gramme_transport::raw::{ConnectionEvent, Endpoint, Frame, Kind, MAX_FRAME_BYTES};
    use gramme_transport::{Credentials, Role};
    use gramme_wire::client::{PutReply, PutResult, RingReply, TimeReply};
    use tokio::sync::mpsc;

    use super::*;
    use crate::{Config, Error};

    /// A single node whose clock is unrelated to the system clock. It stores nothing.
    struct FakeNode {
        ring: RingReply,
        started_at: Instant,
        offset_ms: AtomicU64,
        puts: Mutex<Vec<Put>>,
    }

    impl FakeNode {
        /// Starts a node, and returns it with a connected client.
        async fn start() -> (Arc<Self>, Client) {
            let credentials = || Credentials::from_secret([7; 32]).expect("credentials");
            let own = credentials();
            let (sender, events) = mpsc::channel::<ConnectionEvent>(16);
            let &Role::Node(id) = own.role() else { panic!("a node certificate") };
            let endpoint = Endpoint::bind(([127, 0, 0, 1], 0).into(), own, Some(MAX_FRAME_BYTES), sender);
            let endpoint = endpoint.expect("an endpoint");
            let address = endpoint.local_address().expect("an address");
            let ring = RingReply {
                cluster: "test".to_owned(),
                placement_key: [0; 32],
                addresses: vec![(id, vec![address.to_string()])],
                layout: Layout::new(1, 0, 1, vec![Member::new(id)], &[0]).expect("a layout"),
            };
            let offset_ms = AtomicU64::new(0);
            let puts = Mutex::default();
            let node = Arc::new(Self { ring, started_at: Instant::now(), offset_ms, puts });
            tokio::spawn(Arc::clone(&node).serve(endpoint, events));
            let config = Config::new(Arc::into_inner(credentials()).expect("one owner"), [address]);
            (node, Client::connect(config.timeout(Duration::from_secs(60))).await.expect("a client"))
        }

        fn now_ms(&self) -> u64 {
            self.offset_ms.load(Ordering::Relaxed) + self.started_at.elapsed().as_millis() as u64
        }

        async fn serve(self: Arc<Self>, _endpoint: Endpoint, mut events: mpsc::Receiver<ConnectionEvent>) {
            while let Some(event) = events.recv().await {
                let ConnectionEvent::Frames { connection, frames, .. } = event else { continue };
                for frame in frames.into_iter().filter(|frame| frame.kind == Kind::Request) {
                    let request = ClientMessage::decode(frame.method, frame.body, ClusterVersion::LATEST)
                        .expect("a request");
                    let Some(reply) = self.respond(request) else {
                        connection.close("the connection is lost");
                        continue;
                    };
                    let mut body = Vec::new();
                    reply.encode(&mut body);
                    let method = reply.method();
                    let id = frame.id;
                    let body = Bytes::from(body);
                    let _ = connection.send(Frame { kind: Kind::Reply, method, id, ttl: 0, body });
                }
            }
        }

        /// Returns the reply to a request, or `None` for a put of the key `lost`.
        fn respond(&self, request: ClientMessage) -> Option<ClientMessage> {
            let put = match request {
                ClientMessage::Put(put) => put,
                ClientMessage::GetTime(_) => {
                    return Some(ClientMessage::TimeReply(TimeReply { wall_clock_ms: self.now_ms() }));
                }
                _ => return Some(ClientMessage::RingReply(self.ring.clone())),
            };
            let mut puts = self.puts.lock();
            let is_duplicate = puts.iter().any(|earlier| earlier.request == put.request);
            let is_late = put.options.start_by_ms.is_some_and(|limit| limit <= self.now_ms());
            let is_lost = put.key.key() == b"lost";
            puts.push(put);
            let stored = PutResult {
                context: Bytes::new(),
                receipt: Receipt::default(),
                object: None,
                replies: Vec::new(),
                token: None,
            };
            let outcome = if is_duplicate || is_late { Err(PutError::Overloaded) } else { Ok(stored) };
            (!is_lost).then_some(ClientMessage::PutReply(PutReply { ring: 1, outcome }))
        }
    }

    #[tokio::test]
    async fn unknown_outcome_is_reported_only_when_put_can_no_longer_start() {
        let (node, client) = FakeNode::start().await;
        let result = client.bucket("b").put("lost", "x").await;
        assert!(matches!(result, Err(Error::OutcomeUnknown)));
        let limit = node.puts.lock()[0].options.start_by_ms;
        assert!(limit.is_some_and(|limit| limit <= node.now_ms()), "{limit:?} at {}", node.now_ms());
    }

    #[tokio::test]
    async fn put_succeeds_after_node_clock_jumps_forward() {
        let (node, client) = FakeNode::start().await;
        client.bucket("b").put("k", "x").await.expect("the first put should succeed");
        node.offset_ms.store(3_600_000, Ordering::Relaxed);
        client.bucket("b").put("k", "y").await.expect("the late put should be sent again");
    }
}
