//! The client: sends each request to a node, and retries at another if that is safe.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use gramme_object::Key;
use gramme_quorum::Blame;
use gramme_ring::{Keyspace, Layout, NodeId};
use gramme_router::{Call, Operation, Outcome, Router, Step, Verdict};
use gramme_transport::{CallError, Caller, Credentials, Role};
use gramme_wire::ClientMessage;
use gramme_wire::client::{Ring, RingReply};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::connections::Connections;
use crate::error::{ConnectError, Error};

/// How much longer than the node's timeout we wait, so that its answer can still arrive.
const GRACE: Duration = Duration::from_millis(250);
/// How many seeds are asked at once.
const SEEDS: usize = 16;

/// The settings of a client.
#[derive(Debug)]
pub struct Config {
    credentials: Arc<Credentials>,
    seeds: Vec<SocketAddr>,
    timeout: Duration,
    zone: Option<String>,
}

impl Config {
    /// A client with these credentials, which finds the cluster through any of the addresses in `seeds`.
    #[must_use]
    pub fn new(credentials: Credentials, seeds: impl IntoIterator<Item = SocketAddr>) -> Self {
        let seeds = seeds.into_iter().collect();
        Self { credentials: Arc::new(credentials), seeds, timeout: Duration::from_secs(5), zone: None }
    }

    /// The client's zone. Owners in other zones are then asked only if those in this one fail. Without it, the client prefers the
    /// zone of the seed that answers first, unless others are much faster. On one machine that is any zone.
    #[must_use]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// The timeout of requests. The default is 5 seconds.
    #[must_use]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }
}

/// A connection to a cluster. Cheap to clone; all clones share their links.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    connections: Arc<Connections>,
    state: Mutex<State>,
    timeout: Duration,
    /// The random id of this client. With the number of a put, it identifies that put.
    origin: u64,
    puts: AtomicU64,
    began: Instant,
}

#[derive(Debug)]
struct State {
    router: Router,
    keyspace: Keyspace,
    cluster: String,
    refreshing: bool,
    /// When the ring was last requested.
    fetched: Instant,
}

impl Client {
    /// Finds the cluster and fetches its ring. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// [`ConnectError`] if no seed answers, or no node is in the zone that was named.
    pub async fn connect(config: Config) -> Result<Self, ConnectError> {
        let connections = Arc::new(Connections::new(Arc::clone(&config.credentials)));
        let (nearest, ring) = first_ring(&connections, &config).await?;
        connections.set_addresses(&ring.addresses);
        let router = router(ring.layout, config.zone, &nearest)?;
        let state = State {
            router,
            keyspace: Keyspace::new(ring.placement_key),
            cluster: ring.cluster,
            refreshing: false,
            fetched: Instant::now(),
        };
        let inner = Inner {
            connections,
            state: Mutex::new(state),
            timeout: config.timeout,
            origin: rand::random(),
            puts: AtomicU64::new(0),
            began: Instant::now(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// The cluster's name.
    #[must_use]
    pub fn cluster(&self) -> String {
        self.state().cluster.clone()
    }

    /// The nodes for a key's requests, in the order in which they would be asked now.
    #[must_use]
    pub fn route(&self, key: &Key) -> Vec<NodeId> {
        let state = self.state();
        let nodes = state.router.candidates(state.keyspace.hash(key.placed_by()), self.now());
        drop(state);
        self.inner.connections.lost_last(nodes)
    }

    /// Closes all links. Returns when the nodes have been notified.
    pub async fn close(&self) {
        self.inner.connections.close().await;
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.inner.timeout
    }

    /// A unique identifier for a put.
    pub(crate) fn name_put(&self) -> (u64, u64) {
        (self.inner.origin, self.inner.puts.fetch_add(1, Ordering::Relaxed))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // No code panics while it holds the lock.
        self.inner.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> u64 {
        self.inner.began.elapsed().as_micros() as u64
    }

    /// Sends a request to the nodes of `key`, in the order that [`Call`] decides.
    pub(crate) async fn request(
        &self,
        operation: Operation,
        key: &Key,
        message: &ClientMessage,
        within: Duration,
    ) -> Result<ClientMessage, Error> {
        self.look_around();
        let mut body = Vec::new();
        message.encode(&mut body);
        let (method, body) = (message.method(), Bytes::from(body));
        let deadline = Instant::now() + within + GRACE;
        let mut call = Call::new(operation, self.route(key));
        let mut asked: Vec<Asking<'_>> = Vec::with_capacity(2);
        let (mut why, mut refusals) = ("the cluster has no nodes".to_owned(), Vec::new());
        let verdict = loop {
            // Release the lock before waiting.
            let step = call.next(&mut self.state().router, self.now());
            match step {
                Step::Ask(node) => asked.push(Box::pin(self.ask(node, method, body.clone(), deadline))),
                Step::Wait { until } => {
                    let until = until.map_or(deadline, |at| self.inner.began + Duration::from_micros(at));
                    tokio::select! {
                        answer = next_answer(&mut asked) => {
                            let Answer { node, outcome, reply } = answer;
                            match reply {
                                Ok(reply) => refusals.push((node, reply)),
                                Err(reason) => why = reason,
                            }
                            call.on_outcome(&mut self.state().router, node, outcome, self.now());
                        }
                        () = tokio::time::sleep_until(until.min(deadline)) => {
                            if Instant::now() >= deadline {
                                break call.give_up(&mut self.state().router, self.now());
                            }
                        }
                    }
                }
                Step::Done(verdict) => break verdict,
            }
        };
        let said = |node| refusals.iter().rposition(|(from, _)| *from == node);
        match (verdict, operation) {
            (Verdict::Answered(node) | Verdict::Refused(node), _) => match said(node) {
                Some(at) => {
                    let (_, (method, body)) = refusals.swap_remove(at);
                    self.take_reply(node, method, body)
                }
                None => Err(Error::Unreachable(why)),
            },
            (Verdict::Unreachable, _) => Err(Error::Unreachable(why)),
            (Verdict::Unknown, Operation::Read) => Err(Error::TimedOut),
            // A node that reports an unknown outcome gives a more precise error than no answer at all.
            (Verdict::Unknown, Operation::Write) => match refusals.pop() {
                Some((node, (method, body))) if blamed(method, &body) == Some(Outcome::Unknown) => {
                    self.take_reply(node, method, body)
                }
                _ => Err(Error::OutcomeUnknown),
            },
        }
    }

    async fn ask(&self, node: NodeId, method: u16, body: Bytes, deadline: Instant) -> Answer {
        let within = deadline.saturating_duration_since(Instant::now());
        let dialled = tokio::time::timeout(within, self.inner.connections.caller(node)).await;
        let caller = match dialled.unwrap_or_else(|_| Err("no connection in time".to_owned())) {
            Ok(caller) => caller,
            Err(why) => return Answer { node, outcome: Outcome::NotSent, reply: Err(why) },
        };
        let sent = Instant::now();
        let within = deadline.saturating_duration_since(sent);
        match caller.call(method, body, within).await {
            Ok((method, body)) => {
                let took = sent.elapsed().as_micros() as u64;
                let outcome = blamed(method, &body).unwrap_or(Outcome::Answered(took));
                Answer { node, outcome, reply: Ok((method, body)) }
            }
            Err(error) => {
                let outcome = match error {
                    CallError::NotSent(_) => Outcome::NotSent,
                    CallError::Unknown => Outcome::Unknown,
                };
                Answer { node, outcome, reply: Err(error.to_string()) }
            }
        }
    }

    fn take_reply(&self, node: NodeId, method: u16, body: Bytes) -> Result<ClientMessage, Error> {
        let reply =
            ClientMessage::decode(method, body).map_err(|error| Error::Protocol(error.to_string()))?;
        let ring = match &reply {
            ClientMessage::GetReply(reply) => reply.ring,
            ClientMessage::PageReply(reply) => reply.ring,
            ClientMessage::PutReply(reply) => reply.ring,
            _ => 0,
        };
        self.refresh_ring(node, ring);
        Ok(reply)
    }

    /// Fetches the ring from `node` if that node has a newer one.
    fn refresh_ring(&self, node: NodeId, version: u64) {
        if version > self.state().router.layout().version() {
            self.fetch_from(node);
        }
    }

    /// Fetches the ring from a random node from time to time, because the nodes that this client uses may have an old one.
    fn look_around(&self) {
        let node = {
            let state = self.state();
            let members = state.router.layout().members();
            if state.fetched.elapsed() < LOOK_AROUND || members.is_empty() {
                return;
            }
            members[rand::random_range(0..members.len())].id
        };
        self.fetch_from(node);
    }

    fn fetch_from(&self, node: NodeId) {
        {
            let mut state = self.state();
            if state.refreshing {
                return;
            }
            (state.refreshing, state.fetched) = (true, Instant::now());
        }
        let client = self.clone();
        tokio::spawn(async move {
            let fetched = match client.inner.connections.caller(node).await {
                Ok(caller) => fetch_ring(&caller, client.inner.timeout).await,
                Err(why) => Err(why),
            };
            match fetched {
                Ok(ring) => {
                    let mut state = client.state();
                    // An older ring does not have the addresses of new nodes.
                    if ring.layout.rank() >= state.router.layout().rank() {
                        client.inner.connections.set_addresses(&ring.addresses);
                        state.router.set_layout(ring.layout);
                    }
                }
                Err(error) => tracing::debug!(%error, "cannot fetch the ring"),
            }
            client.state().refreshing = false;
        });
    }
}

/// A router that stays in this zone, or else prefers that of the node that has answered first.
fn router(layout: Layout, zone: Option<String>, nearest: &Role) -> Result<Router, ConnectError> {
    let nearest = layout.members().iter().find(|member| Role::Node(member.id) == *nearest).cloned();
    let zones: BTreeSet<_> = layout.members().iter().map(|member| member.zone.clone()).collect();
    let mut router = Router::new(layout);
    match zone {
        Some(zone) if !zones.contains(&zone) => return Err(ConnectError::Zone { zone, zones }),
        Some(zone) => router.stay_in_zone(zone),
        None => nearest.into_iter().for_each(|member| router.prefer_zone(member.zone)),
    }
    Ok(router)
}

/// How often the ring is fetched while there are requests, even if no reply mentions a newer one (section 6.4 of the paper).
const LOOK_AROUND: Duration = Duration::from_secs(10);

/// The result of asking one node: its reply, or why there is none.
struct Answer {
    node: NodeId,
    outcome: Outcome,
    reply: Result<(u16, Bytes), String>,
}

type Asking<'a> = Pin<Box<dyn Future<Output = Answer> + Send + 'a>>;

/// Waits for the first answer. Never resolves if no node was asked.
async fn next_answer(asked: &mut Vec<Asking<'_>>) -> Answer {
    let (at, answer) = std::future::poll_fn(|cx| {
        let polled = asked.iter_mut().enumerate().find_map(|(at, ask)| match ask.as_mut().poll(cx) {
            Poll::Ready(answer) => Some((at, answer)),
            Poll::Pending => None,
        });
        polled.map_or(Poll::Pending, Poll::Ready)
    })
    .await;
    drop(asked.swap_remove(at));
    answer
}

/// Larger replies are not checked for refusals, so that they are not decoded twice. Refusals are rarely larger, unless they
/// list many nodes.
const REFUSAL_BYTES: usize = 256;

/// The outcome if the reply is a refusal for which the node is responsible, so that another node may succeed.
fn blamed(method: u16, body: &Bytes) -> Option<Outcome> {
    if body.len() > REFUSAL_BYTES {
        return None;
    }
    let blame = match ClientMessage::decode(method, body.clone()).ok()? {
        ClientMessage::GetReply(reply) => reply.outcome.err()?.blame(),
        ClientMessage::PageReply(reply) => reply.outcome.err()?.blame(),
        ClientMessage::PutReply(reply) => reply.outcome.err()?.blame(),
        // An older version of the node. Nothing was changed, and another node may be newer.
        ClientMessage::Unsupported(_) => return Some(Outcome::Unable),
        _ => return None,
    };
    match blame {
        Blame::Busy => Some(Outcome::Busy),
        Blame::Unable => Some(Outcome::Unable),
        Blame::Unsure => Some(Outcome::Unknown),
        Blame::Request => None,
    }
}

/// Asks the seeds at once, so that the nearest answers first, and none that is down costs time.
async fn first_ring(
    connections: &Arc<Connections>,
    config: &Config,
) -> Result<(Role, RingReply), ConnectError> {
    let mut why = "there are no seeds".to_owned();
    for seeds in config.seeds.chunks(SEEDS) {
        let ask = |seed: &SocketAddr| ask_seed(Arc::clone(connections), *seed, config.timeout);
        let mut asked: JoinSet<_> = seeds.iter().map(ask).collect();
        while let Some(Ok(answer)) = asked.join_next().await {
            match answer {
                Ok(answer) => return Ok(answer),
                Err(error) => why = error,
            }
        }
    }
    Err(ConnectError::Unreachable(why))
}

async fn ask_seed(
    connections: Arc<Connections>,
    seed: SocketAddr,
    within: Duration,
) -> Result<(Role, RingReply), String> {
    let client = connections.seed(seed);
    let caller = client.caller().await.map_err(|error| format!("{seed}: {error}"))?;
    Ok((caller.link().role().clone(), fetch_ring(&caller, within).await?))
}

async fn fetch_ring(caller: &Caller, within: Duration) -> Result<RingReply, String> {
    let message = ClientMessage::Ring(Ring { version: 0 });
    let mut body = Vec::new();
    message.encode(&mut body);
    let called = caller.call(message.method(), body.into(), within).await;
    let (method, body) = called.map_err(|error| error.to_string())?;
    match ClientMessage::decode(method, body) {
        Ok(ClientMessage::RingReply(ring)) => Ok(ring),
        Ok(other) => Err(format!("a {} instead of a ring", other.name())),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use gramme_ring::{KeyHash, Member};

    use super::*;

    #[test]
    fn own_zone_is_the_named_one_or_that_of_the_nearest_node() {
        let members = [(1, "a"), (2, "b"), (3, "c")].map(|(id, zone)| Member::new(NodeId(id)).in_zone(zone));
        let layout = Layout::new(1, 0, 3, members.into(), &[0, 1, 2]).expect("a layout");
        let first = |zone: Option<&str>| {
            let router = router(layout.clone(), zone.map(Into::into), &Role::Node(NodeId(3))).ok()?;
            Some(router.candidates(KeyHash(0), 0)[0].0)
        };
        assert_eq!([None, Some("b"), Some("B")].map(first), [Some(3), Some(2), None]);
    }
}
