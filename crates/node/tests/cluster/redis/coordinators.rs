//! Tests that all nodes share the coordination of keys, and that neither a planned restart nor a broken link fails a
//! request or lets two nodes coordinate a key.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Context, bail, ensure};
use gramme_client::{BucketType, Client, Config};
use gramme_testkit::proxy::PathFaults;
use gramme_testkit::redis::{RawClient, set_strict_keys};
use gramme_testkit::{TestCluster, supervise, wait_for};
use rustix::process::Signal;
use xtask::cluster::parameter;

use super::connect;

/// The number of keys of each kind. It is small, so that clients contend for them.
const KEYS: usize = 16;
/// The commands whose replies must not repeat for a key.
const INCREMENTS: [&str; 3] =
    ["INCR plain:KEY", "INCR strict:KEY", "EVAL return(redis.call('INCR',KEYS[1])) 1 script:KEY"];

#[test]
fn restarts_and_broken_link_fail_no_request() -> anyhow::Result<()> {
    supervise!();
    let runs: &[_] = if parameter("LONG").unwrap_or(false) { &[(5, 30), (3, 30)] } else { &[(3, 2)] };
    for &(nodes, restarts) in runs {
        let mut cluster = TestCluster::builder(nodes).proxy().start()?;
        set_strict_keys(&cluster.http(0), "strict:*")?;
        check_shares(&cluster)?;
        for round in 0..restarts {
            let at = round % nodes;
            let clients = connect(&cluster, (0..nodes).filter(|other| *other != at))?;
            with_load(&mut cluster, clients, |cluster| restart(cluster, at))
                .with_context(|| format!("in restart {round} of {nodes} nodes"))?;
        }
        for (from, to) in [(0, 1), (1, 0)] {
            cluster.proxy().set(from, to, PathFaults { is_blocked: true, ..PathFaults::default() });
        }
        [0, 1].into_iter().try_for_each(|at| cluster.wait_until_peer_down(at))?;
        let clients = connect(&cluster, 0..nodes)?;
        with_load(&mut cluster, clients, |_| Ok(())).context("with a broken link")?;
    }
    Ok(())
}

/// Returns the share of the keys that each node coordinates, according to node `at`.
fn shares(cluster: &TestCluster, at: usize) -> anyhow::Result<Vec<f64>> {
    let status = cluster.http(at).get("/admin/status")?.json()?;
    let share = |node: &serde_json::Value| node["coordinator_share"].as_f64().context("no share");
    status["nodes"].as_array().context("no nodes")?.iter().map(share).collect()
}

fn is_even(share: f64, nodes: usize) -> bool {
    (0.75..1.25).contains(&(share * nodes as f64))
}

fn wait_until_all_coordinate(cluster: &TestCluster) -> anyhow::Result<()> {
    let is_shared =
        |at| shares(cluster, at).is_ok_and(|all| all.iter().all(|share| is_even(*share, all.len())));
    wait_for("every node has its share of the keys", || (0..cluster.nodes()).all(is_shared))
}

/// Checks that the nodes coordinate the shares that the status shows.
fn check_shares(cluster: &TestCluster) -> anyhow::Result<()> {
    const COMMANDS: u64 = 1_000;
    wait_until_all_coordinate(cluster)?;
    let count = |at| cluster.http(at).stat("puts_coordinated_total");
    let counts = || (0..cluster.nodes()).map(count).collect::<anyhow::Result<Vec<_>>>();
    let before = counts()?;
    let mut client = RawClient::connect(cluster.redis(0))?;
    for batch in 0..10 {
        let commands: String = (0..COMMANDS / 10).map(|key| format!("INCR share:{batch}:{key}\n")).collect();
        client.expect(&commands, &":1|".repeat(COMMANDS as usize / 10))?;
    }
    let mut added = Vec::new();
    wait_for("the metrics count all commands", || {
        added = counts().unwrap_or_default().iter().zip(&before).map(|(now, then)| now - then).collect();
        added.iter().sum::<u64>() >= COMMANDS
    })?;
    // The keys are a random sample, so allow more than for the shares.
    ensure!(added.iter().all(|count| 2 * count * cluster.nodes() as u64 > COMMANDS), "{added:?}");
    // A new cluster may not be healthy yet, which only changes the exit code.
    ensure!(String::from_utf8(cluster.command().arg("status").output()?.stdout)?.contains("coordinates"));
    Ok(())
}

/// Restarts a node as the upgrade guide describes.
fn restart(cluster: &mut TestCluster, at: usize) -> anyhow::Result<()> {
    cluster.run(&["status", "--wait"])?;
    cluster.stop(at, Signal::TERM)?;
    ensure!(!std::fs::read_to_string(cluster.log(at))?.contains("the handover timed out"));
    cluster.restart(at)?;
    wait_until_all_coordinate(cluster)
}

/// The state that the clients of one load share.
#[derive(Default)]
struct Load {
    /// The replies so far, each with its key.
    replies: Mutex<BTreeSet<(String, i64)>>,
    rounds: AtomicUsize,
    is_over: AtomicBool,
}

impl Load {
    /// Calls `round` with each key's number in turn, until the load is over or any client has failed.
    fn repeat(&self, mut round: impl FnMut(usize) -> anyhow::Result<()>) -> anyhow::Result<()> {
        while !self.is_over.load(Ordering::Relaxed) {
            round(self.rounds.fetch_add(1, Ordering::Relaxed) / 2 % KEYS)
                .inspect_err(|_| self.is_over.store(true, Ordering::Relaxed))?;
        }
        Ok(())
    }

    fn record(&self, key: &str, reply: i64) -> anyhow::Result<()> {
        let is_new = self.replies.lock().is_ok_and(|mut replies| replies.insert((key.to_owned(), reply)));
        ensure!(is_new, "two increments of {key} returned {reply}");
        Ok(())
    }

    fn run_redis(&self, mut client: RawClient) -> anyhow::Result<()> {
        self.repeat(|key| {
            for command in INCREMENTS.map(|command| command.replace(":KEY", &format!(":{key}"))) {
                let reply = client.query(&command)?;
                let number =
                    reply.trim_matches([':', '|']).parse().with_context(|| format!("{command}: {reply}"))?;
                self.record(command.rsplit(' ').next().unwrap_or_default(), number)?;
            }
            match client.query(&format!("SET strict:lock:{key} held NX"))?.as_str() {
                "+OK|" => client.expect(&format!("DELIFEQ strict:lock:{key} held"), ":1|"),
                "$-1|" => Ok(()),
                reply => bail!("{reply}"),
            }
        })
    }

    /// Runs a native client, which also uses the node that is restarted.
    fn run_native(&self, config: Config) -> anyhow::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let bucket = runtime.block_on(Client::connect(config))?.typed_bucket(BucketType::Redis, "0");
        self.repeat(|key| {
            let key = format!("plain:{key}");
            self.record(&key, runtime.block_on(bucket.increment(&key, 1)).context("in the native client")?)
        })
    }

    fn wait_for_rounds(&self) -> anyhow::Result<()> {
        let target = self.rounds.load(Ordering::Relaxed) + 8 * KEYS;
        wait_for("the clients make progress", || {
            self.is_over.load(Ordering::Relaxed) || self.rounds.load(Ordering::Relaxed) >= target
        })
    }
}

/// Runs `action` while `clients` and a native client increment keys. Fails if they see an error or a repeated reply.
fn with_load(
    cluster: &mut TestCluster,
    clients: Vec<RawClient>,
    action: impl FnOnce(&mut TestCluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let load = &Load::default();
    let config = Config::from_cluster_json(&cluster.cluster_json())?;
    std::thread::scope(|scope| {
        let mut threads: Vec<_> =
            clients.into_iter().map(|client| scope.spawn(|| load.run_redis(client))).collect();
        threads.push(scope.spawn(|| load.run_native(config)));
        let result =
            load.wait_for_rounds().and_then(|()| action(cluster)).and_then(|()| load.wait_for_rounds());
        load.is_over.store(true, Ordering::Relaxed);
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().ok().context("a client panicked")?)
            .and(result)
    })
}
