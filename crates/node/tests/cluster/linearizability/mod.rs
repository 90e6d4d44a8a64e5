//! Checks that strict keys are linearizable on real processes under faults.
//!
//! Each of five nodes has a Redis client and an HTTP client, which use the same keys as registers and as locks.
//! Checking linearizability takes exponential time, so a key is retired after a short history. Another thread
//! then reads it once more, checks the history with the Wing-Gong-Lowe algorithm of `todc-utils`, and drops it.
//!
//! The same test on plain keys must find a violation, which shows that the faults and the checker are effective.

mod client;
mod history;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use gramme_testkit::redis::set_strict_keys;
use gramme_testkit::{TestCluster, supervise, wait_for};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use xtask::cluster::parameter;
use xtask::run::markdown;

use self::client::Client;
use self::history::{History, Outcome, Request};
use super::faults::{Fault, wait_for_recovery};

const NODES: usize = 5;
/// The number of keys in use at a time. Those at odd positions are locks.
const ACTIVE_KEYS: usize = 32;
/// The columns of the table of outcomes.
const COLUMNS: [&str; 6] = ["interface", "operation", "succeeded", "mismatch", "rejected", "unknown"];

type SharedHistory = Arc<Mutex<History>>;

#[test]
fn strict_keys_are_linearizable_under_faults() -> anyhow::Result<()> {
    supervise!();
    run(Duration::from_secs(15), false)
}

#[test]
#[ignore = "run by `cargo xtask cluster --linearizability`"]
fn only_strict_keys_are_linearizable() -> anyhow::Result<()> {
    supervise!(Duration::MAX);
    run(Duration::from_secs(parameter("SECONDS")?), parameter("PLAIN")?)
}

/// Injects faults for `duration`. With `is_plain`, uses plain keys and fails unless it finds a violation.
fn run(duration: Duration, is_plain: bool) -> anyhow::Result<()> {
    let mut cluster = TestCluster::builder(NODES).proxy().start()?;
    if !is_plain {
        set_strict_keys(&cluster.http(0), "register-* lock-*")?;
    }
    let bucket_type = if is_plain { "redis" } else { "strict" };
    let readers: Vec<Client> = (0..NODES).map(|at| Client::redis(cluster.redis(at))).collect();
    let clients: Vec<Client> = (0..NODES)
        .flat_map(|at| [Client::redis(cluster.redis(at)), Client::http(cluster.http(at), bucket_type)])
        .collect();
    let (retired, to_check) = mpsc::channel();
    let workload = &Workload::default();
    let (faults, checked) = std::thread::scope(|scope| {
        let checker = scope.spawn(move || {
            let checked = check_retired(&to_check, readers);
            workload.is_stopped.store(true, Ordering::Relaxed);
            checked
        });
        for mut client in clients {
            let retired = retired.clone();
            scope.spawn(move || {
                while !workload.is_stopped.load(Ordering::Relaxed) {
                    workload.step(&mut client, &retired);
                }
                workload.retire_all(&retired);
            });
        }
        drop(retired);
        let faults = inject_faults(&mut cluster, duration, &workload.is_stopped);
        workload.is_stopped.store(true, Ordering::Relaxed);
        (faults, checker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    });
    let progress = workload.report();
    if let Ok((_, Some(violation))) = &checked {
        println!("{violation}");
    }
    println!("faults: {:?}", faults?);
    let (keys, violation) = checked?;
    println!("{keys} keys have linearizable histories");
    match (violation, is_plain) {
        (Some(_), false) => bail!("a strict key is not linearizable; its history is printed above"),
        (Some(_), true) => println!("found a violation on plain keys, as expected"),
        (None, false) => progress?,
        (None, true) => bail!("found no violation on plain keys, so the test may miss one on strict keys"),
    }
    Ok(())
}

/// Injects all kinds of faults in rounds, and returns how often each occurred.
fn inject_faults(
    cluster: &mut TestCluster,
    duration: Duration,
    is_stopped: &AtomicBool,
) -> anyhow::Result<BTreeMap<Fault, u32>> {
    let started_at = Instant::now();
    let mut round = Fault::ALL;
    let mut counts = BTreeMap::new();
    loop {
        for fault in round {
            std::thread::sleep(Duration::from_millis(rand::random_range(200..1_000)));
            if started_at.elapsed() >= duration || is_stopped.load(Ordering::Relaxed) {
                return Ok(counts);
            }
            fault
                .inject(cluster, &mut rand::rng())
                .and_then(|()| wait_for_recovery(cluster))
                .with_context(|| format!("the cluster did not recover from {fault:?}"))?;
            *counts.entry(fault).or_default() += 1;
        }
        round.shuffle(&mut rand::rng());
    }
}

/// Checks keys as they are retired. Returns the number of linearizable histories, and the first violation.
fn check_retired(
    retired: &Receiver<SharedHistory>,
    mut readers: Vec<Client>,
) -> anyhow::Result<(u64, Option<String>)> {
    let mut checked = 0;
    for history in retired {
        wait_for("the key's requests finish", || history.lock().is_complete())?;
        let key = history.lock().key.clone();
        // A key that is retired during a fault would otherwise never show whether its last write survived.
        wait_for(&format!("a final read of {key} succeeds"), || {
            let index = history.lock().begin(Request::Read);
            let outcome = readers[rand::random_range(0..NODES)].send(&key, Request::Read);
            history.lock().end(index, outcome);
            outcome != Outcome::Rejected
        })?;
        let history = history.lock();
        if !history.is_linearizable() {
            return Ok((checked, Some(format!("the history of {key} is not linearizable:\n{history}"))));
        }
        checked += 1;
    }
    Ok((checked, None))
}

/// The state that the clients share.
#[derive(Default)]
struct Workload {
    /// The keys in use, by position.
    active: Mutex<BTreeMap<usize, SharedHistory>>,
    /// The source of unique values and key names.
    next_number: AtomicU64,
    /// The number of outcomes by interface and operation, in the order of [`COLUMNS`].
    outcomes: Mutex<BTreeMap<(&'static str, &'static str), [u64; 4]>>,
    is_stopped: AtomicBool,
}

impl Workload {
    /// Performs a random operation, or a short sequence of operations, on one key.
    fn step(&self, client: &mut Client, retired: &Sender<SharedHistory>) {
        // The first keys are contended, and the last ones live long enough to see several faults.
        let position = (rand::random::<f64>().powi(3) * ACTIVE_KEYS as f64) as usize;
        let is_lock = position % 2 == 1;
        let history = self.key_at(position, if is_lock { "lock" } else { "register" }, retired);
        let value = self.next_number.fetch_add(1, Ordering::Relaxed);
        let mut send = |name: &'static str, request: Request| self.send(client, &history, name, request);
        if is_lock {
            let acquired = send("acquire", Request::Swap { expected: None, new: Some(value) });
            // Locks have no expiry here, so clients sometimes release one that another client may have abandoned.
            if (acquired == Outcome::Applied || rand::random_ratio(1, 4))
                && let Outcome::Found(expected @ Some(_)) = send("read", Request::Read)
            {
                send("release", Request::Swap { expected, new: None });
            }
        } else {
            match rand::random_range(0..8) {
                0 => _ = send("delete", Request::Delete),
                1..3 => _ = send("write", Request::Write(value)),
                3..5 => _ = send("read", Request::Read),
                _ => {
                    if let Outcome::Found(expected) = send("read", Request::Read) {
                        send("compare-and-set", Request::Swap { expected, new: Some(value) });
                    }
                }
            }
        }
        std::thread::sleep(Duration::from_millis(rand::random_range(0..80)));
    }

    /// Returns the key at `position`. A retired key is passed to the checker and replaced first.
    fn key_at(&self, position: usize, kind: &str, retired: &Sender<SharedHistory>) -> SharedHistory {
        let new_key = || {
            let number = self.next_number.fetch_add(1, Ordering::Relaxed);
            Arc::new(Mutex::new(History::new(format!("{kind}-{number}"))))
        };
        let mut active = self.active.lock();
        let history = active.entry(position).or_insert_with(new_key);
        // The checker locks a history only after it has left `active`, so this does not wait for a check.
        let is_retired = history.lock().is_retired;
        if is_retired {
            // The checker exits at the first violation.
            let _ = retired.send(std::mem::replace(history, new_key()));
        }
        Arc::clone(history)
    }

    /// Passes all keys in use to the checker.
    fn retire_all(&self, retired: &Sender<SharedHistory>) {
        let active = std::mem::take(&mut *self.active.lock());
        for history in active.into_values() {
            history.lock().is_retired = true;
            let _ = retired.send(history);
        }
    }

    /// Sends and records a request, unless the key has been retired.
    fn send(
        &self,
        client: &mut Client,
        history: &SharedHistory,
        name: &'static str,
        request: Request,
    ) -> Outcome {
        let (key, index) = {
            let mut history = history.lock();
            if history.is_retired {
                return Outcome::Rejected;
            }
            (history.key.clone(), history.begin(request))
        };
        let outcome = client.send(&key, request);
        history.lock().end(index, outcome);
        let column = match outcome {
            Outcome::Found(_) | Outcome::Applied => 0,
            Outcome::Mismatch => 1,
            Outcome::Rejected => 2,
            Outcome::Unknown => 3,
        };
        self.outcomes.lock().entry((client.interface(), name)).or_default()[column] += 1;
        outcome
    }

    /// Prints the outcomes. Fails if too few operations succeeded for the histories to be meaningful.
    fn report(&self) -> anyhow::Result<()> {
        let outcomes = self.outcomes.lock();
        let mut table = markdown(COLUMNS);
        for (&(interface, name), counts) in outcomes.iter() {
            let names = [interface, name].map(str::to_owned);
            table.add_row(names.into_iter().chain(counts.iter().map(u64::to_string)).collect::<Vec<_>>());
        }
        let total: u64 = outcomes.values().flatten().sum();
        let decided: u64 = outcomes.values().map(|counts| counts[0] + counts[1]).sum();
        println!("{}\n{total} operations, of which {} failed", table.trim_fmt(), total - decided);
        ensure!(decided * 2 > total, "at least half of the operations failed");
        for ((interface, name), counts) in outcomes.iter() {
            ensure!(counts[0] > 0, "no {name} succeeded over {interface}");
        }
        Ok(())
    }
}
