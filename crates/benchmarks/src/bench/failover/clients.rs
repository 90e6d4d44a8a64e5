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
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p99 {:.0} ms, {} of {} failed", self.p99_ms, self.errors.len(), self.requests)?;
        self.errors.first().map_or(Ok(()), |error| write!(f, ", first with: {error}"))
    }
}

#[derive(Clone, Copy)]
pub(super) enum Workload {
    /// The commands of [`random_command`].
    Redis { hashes: usize },
    /// Reads and transactions, with the same share of writes.
    Etcd,
}

/// Returns a read, a plain write, or one of three writes that need the key's coordinator or proposer.
pub(super) fn random_command(hashes: usize) -> String {
    let key = rand::random_range(0..hashes);
    match rand::random_range(0..5) {
        0 => format!("HGET hash:{key} version"),
        1 => format!("SET string:{key} {}", random_value()),
        2 => format!("HSET hash:{key} version {}", rand::random::<u32>()),
        3 => format!("INCR counter:{}", key % HOT_KEYS),
        _ => format!("SET lock:{} holder NX PX 1000", key % HOT_KEYS),
    }
}

/// A connection, as a function that sends one random request and waits for its reply.
type Connection = Box<dyn FnMut() -> anyhow::Result<()> + Send>;

impl Workload {
    fn connect(self, address: &str) -> anyhow::Result<Connection> {
        match self {
            Self::Redis { hashes } => {
                let mut client = RawClient::connect(Endpoint::from(address).with_timeout(TIMEOUT))?;
                Ok(Box::new(move || -> anyhow::Result<()> {
                    let command = random_command(hashes);
                    let reply = client.query(&command)?;
                    ensure!(reply.starts_with(['+', ':', '$']), "{command:.16}: {reply}");
                    Ok(())
                }))
            }
            Self::Etcd => {
                let mut client = EtcdClient::with_timeout(address, TIMEOUT)?;
                Ok(Box::new(move || {
                    let key = rand::random::<u64>().to_string();
                    match rand::random_range(0..5) {
                        0 => client.get(&key).map(drop),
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
        let mut completions = send_until(&pools, measured_from + schedule.measurement);
        completions.retain(|completion| completion.started_at >= measured_from);
        let [_, p99_ms, ..] = quantiles(completions.iter());
        let requests = completions.len();
        let errors = completions.into_iter().filter_map(|completion| completion.error).collect();
        Ok(Outcome { requests, errors, p99_ms })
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
    fn request(&self) -> anyhow::Result<()> {
        let idle = self.idle.lock().pop();
        let mut connection = idle.map_or_else(|| self.workload.connect(self.address), Ok)?;
        connection()?;
        self.idle.lock().push(connection);
        Ok(())
    }
}

/// Starts requests until `end`, and waits for all of them. Latency counts from the time at which a request was due.
fn send_until(pools: &[Pool<'_>], end: Instant) -> Vec<Completion> {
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
                let error = pool.request().err().map(|error| error.to_string());
                // The receiver outlives the scope.
                let _ = sender.send(Completion { started_at: due, latency: due.elapsed(), error });
            });
            due += Duration::from_secs(1) / REQUESTS_PER_SECOND;
        }
    });
    completions.try_iter().collect()
}
