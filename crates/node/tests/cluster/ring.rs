//! Tests membership changes under steady load while nodes are killed.
//!
//! The cluster grows from one node to eight, splits its partitions, and shrinks to four nodes. No
//! acknowledged write may be lost, and requests may fail only shortly after a node is killed. Without
//! `--only`, the cluster grows to only five nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use gramme_admin::ring_change::Change;
use gramme_admin::status::NodeState;
use gramme_testkit::disk_faults::Shim;
use gramme_testkit::http::{HttpClient, HttpResponse, JSON};
use gramme_testkit::programs::text;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, plan_id, supervise, wait_for};
use parking_lot::Mutex;
use rand::RngExt;
use rustix::process::Signal;

const WORKERS: usize = 4;
/// The number of keys per worker. Each key is written by only one worker.
const KEYS: usize = 40;
/// How long requests may fail after a node is killed.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(6);
/// The number of successful requests that show that the cluster is serving clients again.
const MIN_SUCCESSFUL_REQUESTS: u64 = 1_000;
/// The pause between two requests of a worker.
const REQUEST_INTERVAL: Duration = Duration::from_millis(4);

#[test]
fn cluster_grows_and_shrinks_without_losing_writes() -> anyhow::Result<()> {
    supervise!(std::time::Duration::from_secs(1_100));
    let mut cluster = TestCluster::start(1)?;
    let load = Load::start(&cluster)?;
    let grown = grow_and_shrink(&mut cluster, &load);
    let summary = load.stop();
    grown?;
    println!("{}", summary?);
    placement_is_as_planned(&cluster, 4)
}

#[test]
fn removed_node_sends_its_clients_away_before_it_exits() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    let shim = Shim::build()?;
    cluster.stop(2, Signal::TERM)?;
    shim.restart(&mut cluster, 2, &[])?;
    cluster.wait_until_ready()?;
    // The last checkpoint of a large store takes seconds.
    shim.break_disk("hang /engine/")?;
    let mut redis = RawClient::connect(cluster.redis(2))?;
    let http = cluster.http(2);
    cluster
        .http(0)
        .change_layout(&[Change::SetReplicas { n: 2 }, Change::Remove { node: cluster.node_id(2)? }])?;
    while let Ok(reply) = redis.query("INCR count")
        && reply != "<CLOSED>"
    {
        ensure!(reply.starts_with(':'), "{reply}");
        std::thread::sleep(REQUEST_INTERVAL);
    }
    http.put("/buckets/ring/keys/late", &[], b"")?.assert_error(503, "shutting-down")?;
    http.get("/readyz")?.assert_error(503, "not-ready")?;
    wait_for("the HTTP port is closed", || {
        TcpStream::connect(cluster.address(2))
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    })?;
    ensure!(!cluster.has_exited(2), "the node did not wait for its checkpoint");
    shim.repair_disk();
    ensure!(cluster.wait_for_exit(2)? == Some(0));
    Ok(())
}

/// Returns the commands that `gramme status` advises for a health check, once it reports that check.
fn advised_commands(cluster: &TestCluster, code: &str) -> anyhow::Result<Vec<String>> {
    let mut check = None;
    wait_for(code, || {
        let output = cluster.command().arg("status").output().map(|output| output.stdout).unwrap_or_default();
        check = String::from_utf8_lossy(&output).lines().find(|line| line.contains(code)).map(str::to_owned);
        check.is_some()
    })?;
    let check = check.unwrap_or_default();
    Ok(check.split('`').filter_map(|part| part.strip_prefix("gramme ")).map(str::to_owned).collect())
}

/// Runs commands that stage and commit a plan.
fn run_plan(cluster: &TestCluster, commands: &[impl AsRef<str>]) -> anyhow::Result<()> {
    let mut output = String::new();
    for command in commands {
        let command = command.as_ref().replace("ID", plan_id(&output).unwrap_or_default());
        output = cluster.run(&Vec::from_iter(command.split(' ')))?;
    }
    cluster.wait_until_stable()
}

fn lose_third_node(cluster: &mut TestCluster) -> anyhow::Result<()> {
    cluster.kill(2)?;
    std::fs::remove_dir_all(cluster.node_dir(2))?;
    cluster.forget_node(2);
    cluster.http(0).wait_for_status("the node is down", |status| {
        status.nodes.iter().any(|node| node.state == NodeState::Down)
    })?;
    Ok(())
}

#[test]
fn replacing_one_of_three_nodes_keeps_n_zone_and_weight() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    run_plan(&cluster, &["plan set-weight n3 150", "plan commit --id ID"])?;
    cluster.run(&["put", "--type", "strict", "locks/a", "ann"])?;
    lose_third_node(&mut cluster)?;
    // The new node has the same name, as in Kubernetes.
    cluster.join_node()?;
    run_plan(&cluster, &advised_commands(&cluster, "node-unassigned")?)?;
    let ring = cluster.http(0).ring()?;
    let id = cluster.node_id(2)?;
    let new = ring.members.iter().find(|member| member.id == id).context("the node is not a member")?;
    ensure!((ring.n, ring.members.len(), new.zone.as_str(), new.weight) == (3, 3, "zone3", 150), "{ring:?}");

    cluster.run(&["status", "--wait"])?;
    cluster.stop(1, Signal::TERM)?;
    ensure!(cluster.run(&["get", "--type", "strict", "locks/a"])?.trim() == "ann");
    Ok(())
}

#[test]
fn n_returns_when_node_is_added_after_loss() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    lose_third_node(&mut cluster)?;
    run_plan(&cluster, &["plan force-remove n3", "plan commit --id ID"])?;
    ensure!(cluster.run(&["status", "--wait"])?.contains("too-few-replicas"));
    let advice = advised_commands(&cluster, "WARNING too-few-replicas")?;
    cluster.join_node()?;
    run_plan(&cluster, &[&advice[0].replace("NODE", "n3").replace("ZONE", "zone3"), &advice[1]])?;
    cluster.run(&["status", "--wait"])?;
    let status = String::from_utf8(cluster.command().arg("status").output()?.stdout)?;
    ensure!(
        cluster.http(0).ring()?.n == 3 && !status.contains("too-few-replicas") && status.contains("zone3"),
        "{status}"
    );
    Ok(())
}

#[test]
fn layout_file_lowers_wanted_n_only_with_confirmation() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    lose_third_node(&mut cluster)?;
    run_plan(&cluster, &["plan force-remove n3", "plan commit --id ID"])?;
    let file = text(&cluster.state.path().join("layout.toml"));
    std::fs::write(&file, "replicas = 2\n[members]\nn1 = { zone = 'zone1' }\nn2 = { zone = 'zone2' }")?;
    let apply = ["plan", "apply", &file, "--lower-replicas", "2"];
    crate::backup::expect(&cluster, &apply[..3], 4, "add `--lower-replicas 2`")?;
    ensure!(cluster.http(0).ring()?.wanted_n == 3);
    cluster.run(&apply)?;
    wait_for("the wanted N is 2", || cluster.http(0).ring().is_ok_and(|ring| ring.wanted_n == 2))
}

fn grow_and_shrink(cluster: &mut TestCluster, load: &Load) -> anyhow::Result<()> {
    pause_transfers(&cluster.http(0), true)?;
    add_node(cluster)?;
    assert_transfers_paused(cluster)?;
    let output = cluster.run(&["transfers", "--limit", "200"])?;
    ensure!(output.contains("the limit is 200 MiB/s"), "{output}");
    cluster.http(1).wait_for_status(
        "the new node uses the limit and reports no remaining time",
        |status| {
            let mut receiving = status.nodes.iter().filter_map(|node| node.receiving.as_ref());
            status.background.max_bytes_per_second == 200 << 20
                && receiving.next().is_some_and(|receiving| receiving.remaining_s.is_none())
        },
    )?;
    let output = cluster.run(&["transfers", "--limit", "default"])?;
    ensure!(!output.contains("the limit is"), "{output}");
    pause_transfers(&cluster.http(0), false)?;
    finish_change(cluster, load)?;
    add_node(cluster)?;
    finish_change(cluster, load)?;
    ensure!(cluster.http(0).ring()?.n == 3, "N rises with the members");
    // A split moves no data, and clients do not notice it.
    let staged = cluster.run(&["plan", "split"])?;
    cluster.run(&["plan", "commit", "--id", plan_id(&staged)?])?;
    while cluster.nodes() < if std::env::var_os("CLUSTER_TEST_LONG").is_some() { 8 } else { 5 } {
        add_node(cluster)?;
        // Kill a node that is transferring data.
        kill_and_restart(cluster, load, cluster.nodes() - 2)?;
        finish_change(cluster, load)?;
    }
    while cluster.nodes() > 4 {
        cluster.wait_until_ready()?;
        load.remove_node(cluster.address(1));
        cluster.http(0).change_layout(&[Change::Remove { node: cluster.node_id(1)? }])?;
        kill_and_restart(cluster, load, 2)?;
        cluster.wait_until_stable()?;
        cluster.wait_for_exit(1)?;
        cluster.forget_node(1);
        finish_change(cluster, load)?;
    }
    Ok(())
}

fn pause_transfers(node: &HttpClient, is_paused: bool) -> anyhow::Result<()> {
    let body = serde_json::json!({ "paused": is_paused }).to_string();
    node.send("POST", "/admin/transfers", JSON, body.as_bytes())?.assert_status(200).map(drop)
}

/// Checks that no data is transferred while transfers are paused. Otherwise the transfer would finish almost
/// immediately.
fn assert_transfers_paused(cluster: &TestCluster) -> anyhow::Result<()> {
    let transfers =
        || cluster.http(0).get("/admin/transfers").and_then(|response| response.json()).unwrap_or_default();
    wait_for("a transfer is pending", || transfers()["write_both_read_old"].as_u64() > Some(0))?;
    std::thread::sleep(Duration::from_secs(2));
    let seen = transfers();
    let nodes = || seen["nodes"].as_array().into_iter().flatten();
    let arrived: u64 = nodes().filter_map(|node| node["inbound_complete"].as_u64()).sum();
    ensure!(
        seen["paused"] == true && seen["write_both_read_old"].as_u64() > Some(0) && arrived == 0,
        "a paused transfer made progress: {seen}"
    );
    Ok(())
}

/// Joins a node, and commits a plan that assigns partitions to it.
fn add_node(cluster: &mut TestCluster) -> anyhow::Result<()> {
    cluster.wait_until_ready()?;
    let add = cluster.join_node()?;
    cluster.http(0).change_layout(&[add])
}

/// Waits for all transfers, and then sends the load to all nodes.
fn finish_change(cluster: &TestCluster, load: &Load) -> anyhow::Result<()> {
    cluster.wait_until_stable()?;
    load.set_nodes(cluster);
    Ok(())
}

/// Kills and restarts a node, and allows requests to fail meanwhile.
fn kill_and_restart(cluster: &mut TestCluster, load: &Load, at: usize) -> anyhow::Result<()> {
    load.record_kill();
    cluster.kill(at)?;
    cluster.restart(at)?;
    load.record_kill();
    Ok(())
}

/// Checks that partitions are spread evenly over the members, and that every key has exactly three replicas.
fn placement_is_as_planned(cluster: &TestCluster, members: u64) -> anyhow::Result<()> {
    cluster.wait_until_ready()?;
    let ring = cluster.http(0).get("/admin/ring")?.assert_status(200)?.json()?;
    let owned = ring["members"].as_array().context("members")?.iter();
    let owned: Vec<u64> = owned.map(|member| member["partitions"].as_u64().unwrap_or_default()).collect();
    let replicas = 3 * ring["partitions"].as_u64().context("partitions")?;
    ensure!(owned.len() as u64 == members && owned.iter().sum::<u64>() == replicas, "{ring}");
    let even = |owned: &u64| owned.abs_diff(replicas / members) <= 1;
    ensure!(owned.iter().all(even), "the partitions are not evenly distributed: {ring}");
    cluster.http(0).wait_for_status("every key has exactly three replicas", |status| {
        status.nodes.iter().filter_map(|node| node.keys).sum::<u64>() == 3 * (WORKERS * KEYS) as u64
    })
}

/// A background load of clients that continuously write, read and verify keys.
pub(super) struct Load {
    shared: Arc<Shared>,
    workers: Vec<JoinHandle<anyhow::Result<()>>>,
}

struct Shared {
    nodes: Mutex<Vec<HttpClient>>,
    last_kill: Mutex<Option<Instant>>,
    stop: AtomicBool,
    requests: AtomicU64,
    excused: AtomicU64,
}

impl Load {
    pub(super) fn start(cluster: &TestCluster) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared {
            nodes: Mutex::new(Vec::new()),
            last_kill: Mutex::new(None),
            stop: AtomicBool::new(false),
            requests: AtomicU64::new(0),
            excused: AtomicU64::new(0),
        });
        let this = Self { shared, workers: Vec::new() };
        this.set_nodes(cluster);
        let worker = |number| {
            let mut worker = Worker::new(number, Arc::clone(&this.shared));
            std::thread::spawn(move || worker.run())
        };
        let workers = (0..WORKERS).map(worker).collect();
        Ok(Self { workers, ..this })
    }

    /// Sets the nodes to which clients send requests.
    pub(super) fn set_nodes(&self, cluster: &TestCluster) {
        let http = (0..cluster.nodes()).map(|at| cluster.http(at));
        *self.shared.nodes.lock() = http.collect();
    }

    /// Stops sending requests to a node that will be removed.
    pub(super) fn remove_node(&self, http: &str) {
        self.shared.nodes.lock().retain(|node| node.endpoint().address != http);
        // Requests in flight to that node may fail.
        self.record_kill();
    }

    pub(super) fn record_kill(&self) {
        *self.shared.last_kill.lock() = Some(Instant::now());
    }

    /// Waits for the failure grace period to pass, and then for `MIN_SUCCESSFUL_REQUESTS` further requests to
    /// succeed.
    pub(super) fn wait_for_progress(&self) -> anyhow::Result<()> {
        std::thread::sleep(FAILURE_GRACE_PERIOD);
        self.wait_for_successes(MIN_SUCCESSFUL_REQUESTS)
    }

    /// Waits until `count` further requests have succeeded, or a worker has failed.
    pub(super) fn wait_for_successes(&self, count: u64) -> anyhow::Result<()> {
        let Shared { requests, excused, .. } = &*self.shared;
        let successes = || requests.load(Ordering::Relaxed).saturating_sub(excused.load(Ordering::Relaxed));
        let target = successes() + count;
        let is_done = || self.workers.iter().any(JoinHandle::is_finished);
        wait_for("the clients make progress", || successes() > target || is_done())
    }

    pub(super) fn stop(self) -> anyhow::Result<String> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for worker in self.workers {
            worker.join().map_err(|_| anyhow::anyhow!("a worker panicked"))??;
        }
        let requests = &self.shared.requests;
        let excused = &self.shared.excused;
        Ok(format!(
            "{} requests, of which {} failed shortly after a node was killed",
            requests.load(Ordering::Relaxed),
            excused.load(Ordering::Relaxed)
        ))
    }
}

/// The expected state of one key, as tracked by the worker that writes it.
///
/// The outcome of a failed write is unknown. Its value may appear at any time, as a sibling of the last
/// acknowledged write or in its place.
#[derive(Clone, Default)]
struct KeyModel {
    /// The value of the last acknowledged write.
    acked: Option<u64>,
    /// Writes with unknown outcome, and whether each would replace the last acknowledged one.
    unknown: BTreeMap<u64, bool>,
    /// The values of the last read, and its context.
    read: Option<(BTreeSet<u64>, String)>,
    is_written: bool,
}

impl KeyModel {
    fn check(&self, returned: &BTreeSet<u64>) -> anyhow::Result<()> {
        let is_replaced = returned.iter().any(|value| self.unknown.get(value) == Some(&true));
        let is_there = self.acked.is_none_or(|acked| returned.contains(&acked)) || is_replaced;
        let is_known = |value: &u64| self.acked == Some(*value) || self.unknown.contains_key(value);
        ensure!(
            is_there && returned.iter().all(is_known),
            "a read returned {returned:?}, but {:?} was acknowledged; unknown outcomes: {:?}",
            self.acked,
            self.unknown
        );
        Ok(())
    }

    /// Records that the write of `value` was acknowledged and superseded the values in `replaced`.
    fn acknowledge(&mut self, value: u64, replaced: &BTreeSet<u64>) {
        self.acked = Some(value);
        self.unknown.retain(|unknown, _| !replaced.contains(unknown));
        for replaces in self.unknown.values_mut() {
            *replaces = false;
        }
    }
}

struct Worker {
    number: usize,
    shared: Arc<Shared>,
    keys: Vec<KeyModel>,
    next: u64,
}

impl Worker {
    fn new(number: usize, shared: Arc<Shared>) -> Self {
        Self { number, shared, keys: vec![KeyModel::default(); KEYS], next: 0 }
    }

    /// Writes and reads random keys until the load is stopped and every key was written at least once. Then
    /// reads all keys.
    fn run(&mut self) -> anyhow::Result<()> {
        while !self.shared.stop.load(Ordering::Relaxed) || self.keys.iter().any(|key| !key.is_written) {
            let key = rand::rng().random_range(0..KEYS);
            match rand::rng().random_range(0..2) {
                0 => self.write(key),
                _ => self.read(key).map(drop),
            }?;
            std::thread::sleep(REQUEST_INTERVAL);
        }
        for key in 0..KEYS {
            // A failure within the grace period must not leave the key unchecked.
            while !self.read(key)? {
                std::thread::sleep(REQUEST_INTERVAL);
            }
        }
        Ok(())
    }

    /// Returns the URL path of a key, with a primary quorum. With sloppy quorums, reads and writes might not
    /// overlap while a node is down.
    fn path(&self, key: usize) -> String {
        format!("/buckets/ring/keys/{}-{key}?sloppy=false", self.number)
    }

    fn node(&self) -> HttpClient {
        let nodes = self.shared.nodes.lock();
        nodes[rand::rng().random_range(0..nodes.len())].clone()
    }

    fn write(&mut self, key: usize) -> anyhow::Result<()> {
        let model = &mut self.keys[key];
        if model.is_written && model.read.is_none() {
            // The outcome of the last write is unknown, so read first.
            return self.read(key).map(drop);
        }
        self.next += 1;
        let value = self.next;
        let (replaced, context) = model.read.take().unwrap_or_default();
        model.is_written = true;
        let headers = [("x-gramme-context", context.as_str())];
        let headers = if context.is_empty() { &headers[..0] } else { &headers[..] };
        let response = self.node().put(&self.path(key), headers, value.to_string().as_bytes());
        let response = self.check_response(response, &[204])?;
        let model = &mut self.keys[key];
        if let Some(response) = response {
            model.acknowledge(value, &replaced);
            model.read = Some(([value].into(), response.context()?.to_owned()));
        } else {
            model.unknown.insert(value, true);
        }
        Ok(())
    }

    /// Reads and checks a key. Returns `false` if the request failed within the grace period after a kill.
    fn read(&mut self, key: usize) -> anyhow::Result<bool> {
        let headers = [("accept", "multipart/mixed")];
        let response = self.node().send("GET", &self.path(key), &headers, b"");
        let Some(response) = self.check_response(response, &[200, 300, 404])? else { return Ok(false) };
        let text = String::from_utf8_lossy(&response.body);
        let values = text.lines().filter_map(|line| line.trim_end().parse::<u64>().ok());
        let returned: BTreeSet<u64> = if response.status == 404 { BTreeSet::new() } else { values.collect() };
        self.keys[key].check(&returned)?;
        if !returned.is_empty() {
            self.keys[key].read = Some((returned, response.context()?.to_owned()));
        }
        Ok(true)
    }

    /// Returns the response if its status is in `good`, or `None` if the request failed within the grace
    /// period after a kill. Any other failure is an error.
    fn check_response(
        &self,
        response: anyhow::Result<HttpResponse>,
        good: &[u16],
    ) -> anyhow::Result<Option<HttpResponse>> {
        self.shared.requests.fetch_add(1, Ordering::Relaxed);
        let failure = match response {
            Ok(response) if good.contains(&response.status) => return Ok(Some(response)),
            Ok(response) => format!("{}: {}", response.status, String::from_utf8_lossy(&response.body)),
            Err(error) => format!("{error:#}"),
        };
        let last_kill = self.shared.last_kill.lock();
        let is_excused = last_kill.is_some_and(|at| at.elapsed() < FAILURE_GRACE_PERIOD);
        ensure!(is_excused, "a request failed, but no node had been killed: {failure}");
        self.shared.excused.fetch_add(1, Ordering::Relaxed);
        Ok(None)
    }
}
