//! An open-loop load for Gramme and etcd.
//!
//! Each request has its own thread, and opens a connection if none is idle. With a fixed number of clients, the requests
//! that are stuck when a fault begins would delay those that are measured later.

use std::fmt;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use gramme_testkit::Endpoint;
use gramme_testkit::redis::RawClient;
use parking_lot::Mutex;

use crate::bench::dataset::random_value;
use crate::bench::grpc::EtcdClient;
use crate::bench::load::{Completion, quantiles};

const REQUESTS_PER_SECOND: u32 = 120;
/// The time from the start of a fault in which requests are not measured.
const DETECTION_TIME: Duration = Duration::from_secs(8);
/// The time after which a client gives up. It exceeds Gramme's request timeout, so that clients see the node's error.
const TIMEOUT: Duration = Duration::from_secs(6);
/// The number of counters, and of locks.
const HOT_KEYS: usize = 200;
pub(super) const LEADERBOARDS: usize = 8;
pub(super) const LEADERBOARD_MEMBERS: usize = 100_000;

/// The durations of the load before a fault, and after its [`DETECTION_TIME`].
#[derive(Clone, Copy)]
pub(super) struct Schedule {
    pub(super) warm_up: Duration,
    pub(super) measurement: Duration,
}

/// A summary of the measured requests.
pub(super) struct Outcome {
    pub(super) requests: usize,
    pub(super) errors: Vec<String>,
    pub(super) p99_ms: f64,
    /// The longest read or plain write from the instant of the fault on. It is infinite if one has failed.
    pub(super) max_plain_ms: f64,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p99 {:.0} ms, {} of {} failed", self.p99_ms, self.errors.len(), self.requests)?;
        self.errors.first().map_or(Ok(()), |error| write!(f, ", first with: {error}"))
    }
}

#[derive(Clone, Copy)]
pub(super) enum Workload {
    Redis {
        hashes: usize,
        /// Whether half of the requests update a leaderboard.
        has_leaderboards: bool,
    },
    /// Reads and transactions, with the same share of writes.
    Etcd,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    Read,
    Set,
    Update,
    Increment,
    Lock,
    /// A block on the same two keys as all others.
    Block,
    /// An increment of one member of a large sorted set.
    Score,
}

impl Request {
    const COMMANDS: [Self; 5] = [Self::Read, Self::Set, Self::Update, Self::Increment, Self::Lock];

    fn random() -> Self {
        Self::COMMANDS.get(rand::random_range(0..=Self::COMMANDS.len())).copied().unwrap_or(Self::Block)
    }

    fn commands(self, hashes: usize) -> String {
        let key = rand::random_range(0..hashes);
        match self {
            Self::Read => format!("HGET hash:{key} version"),
            Self::Set => format!("SET string:{key} {}", random_value()),
            Self::Update => format!("HSET hash:{key} version {}", rand::random::<u32>()),
            Self::Increment => format!("INCR counter:{}", key % HOT_KEYS),
            Self::Lock => format!("SET lock:{} holder NX PX 1000", key % HOT_KEYS),
            Self::Block => "MULTI\nINCR orders\nINCR items\nEXEC".to_owned(),
            Self::Score => {
                let member = leaderboard_member(rand::random_range(0..LEADERBOARD_MEMBERS));
                format!("ZINCRBY board:{} 1 {member}", key % LEADERBOARDS)
            }
        }
    }
}

pub(super) fn leaderboard_member(number: usize) -> String {
    format!("user{number:07}")
}

/// Returns a read, a plain write, or one of three writes that need the key's coordinator or proposer.
pub(super) fn random_command(hashes: usize) -> String {
    Request::COMMANDS[rand::random_range(0..Request::COMMANDS.len())].commands(hashes)
}

/// A connection, as a function that sends a request for a random key and waits for its reply.
type Connection = Box<dyn FnMut(Request) -> anyhow::Result<()> + Send>;

impl Workload {
    fn random_request(self) -> Request {
        match self {
            Self::Redis { has_leaderboards: true, .. } if rand::random::<bool>() => Request::Score,
            Self::Redis { .. } | Self::Etcd => Request::random(),
        }
    }

    fn connect(self, address: &str) -> anyhow::Result<Connection> {
        match self {
            Self::Redis { hashes, .. } => {
                let mut client = RawClient::connect(Endpoint::from(address).with_timeout(TIMEOUT))?;
                Ok(Box::new(move |request: Request| -> anyhow::Result<()> {
                    let command = request.commands(hashes);
                    let reply = client.query(&command)?;
                    ensure!(
                        reply.starts_with(['+', ':', '$']) && !reply.contains("|-"),
                        "{command:.16}: {reply}"
                    );
                    Ok(())
                }))
            }
            Self::Etcd => {
                let mut client = EtcdClient::with_timeout(address, TIMEOUT)?;
                Ok(Box::new(move |request| {
                    let key = rand::random::<u64>().to_string();
                    match request {
                        Request::Read => client.get(&key).map(drop),
                        _ => client.swap(&key, None, "value").map(drop),
                    }
                }))
            }
        }
    }

    /// Sends requests to `addresses` in turn, and calls `inject_fault` after the warm-up.
    pub(super) fn run(
        self,
        addresses: &[String],
        schedule: Schedule,
        inject_fault: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<Outcome> {
        let pools: Vec<Pool<'_>> = addresses
            .iter()
            .map(|address| Pool { workload: self, address, idle: Mutex::default() })
            .collect();
        send_until(&pools, Instant::now() + schedule.warm_up);
        inject_fault()?;
        let measured_from = Instant::now() + DETECTION_TIME;
        let all = send_until(&pools, measured_from + schedule.measurement);
        let plain = all.iter().filter(|(request, _)| matches!(request, Request::Read | Request::Set));
        let duration_ms = |(_, completion): &(Request, Completion)| match completion.error {
            None => completion.latency.as_secs_f64() * 1_000.0,
            Some(_) => f64::INFINITY,
        };
        let max_plain_ms = plain.map(duration_ms).fold(0.0, f64::max);
        let mut completions = Vec::from_iter(all.into_iter().map(|(_, completion)| completion));
        completions.retain(|completion| completion.started_at >= measured_from);
        let [_, p99_ms, ..] = quantiles(completions.iter());
        let requests = completions.len();
        let errors = completions.into_iter().filter_map(|completion| completion.error).collect();
        Ok(Outcome { requests, errors, p99_ms, max_plain_ms })
    }
}

/// The idle connections to one node.
struct Pool<'a> {
    workload: Workload,
    address: &'a str,
    idle: Mutex<Vec<Connection>>,
}

impl Pool<'_> {
    /// Sends one request. A failure closes the connection, because a late reply could follow.
    fn request(&self, request: Request) -> anyhow::Result<()> {
        let idle = self.idle.lock().pop();
        let mut connection = idle.map_or_else(|| self.workload.connect(self.address), Ok)?;
        connection(request)?;
        self.idle.lock().push(connection);
        Ok(())
    }
}

/// Starts requests until `end`, and waits for all of them. Latency counts from the time at which a request was due.
fn send_until(pools: &[Pool<'_>], end: Instant) -> Vec<(Request, Completion)> {
    let (sender, completions) = mpsc::channel();
    std::thread::scope(|scope| {
        let mut due = Instant::now();
        for pool in pools.iter().cycle() {
            if due >= end {
                break;
            }
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let sender = sender.clone();
            scope.spawn(move || {
                let request = pool.workload.random_request();
                let error = pool.request(request).err().map(|error| error.to_string());
                // The receiver outlives the scope.
                let _ = sender.send((request, Completion { started_at: due, latency: due.elapsed(), error }));
            });
            due += Duration::from_secs(1) / REQUESTS_PER_SECOND;
        }
    });
    completions.try_iter().collect()
}
