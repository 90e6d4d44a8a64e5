//! A cluster grows from one node to eight, has its partitions split, and shrinks to four, under steady load and while nodes
//! are killed. No acknowledged write may be lost, and only requests under way at a killed node may fail. When all tests run,
//! it grows to five nodes only.

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rand::RngExt;
use serde_json::Value;

use super::dev::{Dev, wait_for};
use super::http::{Answer, Http, JSON};
use super::programs::Programs;

const WORKERS: usize = 4;
/// Keys of each worker, which only this worker writes.
const KEYS: usize = 40;
/// How long after the kill of a node requests may fail.
const AFTERMATH: Duration = Duration::from_secs(6);
/// The number of successful requests after which clients count as served again.
const ENOUGH: u64 = 1_000;
/// The pause between two requests of a worker.
const PAUSE: Duration = Duration::from_millis(4);

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    let mut dev = Dev::found(&programs.gramme, 1)?;
    let load = Load::start(&dev)?;
    let grown = grow_and_shrink(programs, &mut dev, &load);
    let said = load.stop();
    grown?;
    println!("{}", said?);
    placement_is_as_planned(&dev, 4)
}

fn grow_and_shrink(programs: &Programs, dev: &mut Dev, load: &Load) -> anyhow::Result<()> {
    hold(&dev.http(0), true)?;
    let adding = dev_ring(programs, dev, &["add"])?;
    is_held(dev)?;
    hold(&dev.http(0), false)?;
    adding.wait_for(dev, load)?;
    dev_ring(programs, dev, &["add"])?.wait_for(dev, load)?;
    plan(programs, dev, &["replicas", "3"])?;
    plan(programs, dev, &["commit"])?;
    settle(dev)?;
    // A split moves no data, and clients do not notice it.
    plan(programs, dev, &["split"])?;
    plan(programs, dev, &["commit"])?;
    while dev.nodes() < if programs.alone { 8 } else { 5 } {
        let mut adding = dev_ring(programs, dev, &["add"])?;
        // Kill a node that hands over data.
        kill_and_restart(dev, load, &mut adding, dev.nodes() - 1)?;
        adding.wait_for(dev, load)?;
    }
    while dev.nodes() > 4 {
        let name = dev.node_dir(1);
        let name = name.file_name().and_then(|name| name.to_str()).context("a name")?.to_owned();
        load.forget(dev.node(1)["http"].as_str().unwrap_or_default());
        let mut removing = dev_ring(programs, dev, &["remove", &name])?;
        kill_and_restart(dev, load, &mut removing, 2)?;
        removing.wait_for(dev, load)?;
    }
    Ok(())
}

fn hold(node: &Http, is_held: bool) -> anyhow::Result<()> {
    let body = serde_json::json!({ "hold": is_held }).to_string();
    node.send("POST", "/admin/transfers", JSON, body.as_bytes())?.is(200).map(drop)
}

/// Checks that copying is paused, although it would take almost no time.
fn is_held(dev: &Dev) -> anyhow::Result<()> {
    let transfers =
        || dev.http(0).get("/admin/transfers").and_then(|answer| answer.json()).unwrap_or_default();
    wait_for("something is to move", || transfers()["joining"].as_u64() > Some(0))?;
    std::thread::sleep(Duration::from_secs(2));
    let seen = transfers();
    let nodes = || seen["nodes"].as_array().into_iter().flatten();
    let arrived: u64 = nodes().filter_map(|node| node["complete"].as_u64()).sum();
    ensure!(seen["held"] == true && seen["joining"].as_u64() > Some(0) && arrived == 0, "it moves: {seen}");
    Ok(())
}

/// A command that changes the ring while other things happen.
pub(super) struct Changing(Child);

impl Changing {
    pub(super) fn finish(self, dev: &mut Dev) -> anyhow::Result<()> {
        let output = self.0.wait_with_output()?;
        ensure!(output.status.success(), "{output:?}");
        dev.refresh()
    }

    fn wait_for(self, dev: &mut Dev, load: &Load) -> anyhow::Result<()> {
        self.finish(dev)?;
        load.tell(dev);
        settle(dev)
    }
}

pub(super) fn dev_ring(programs: &Programs, dev: &Dev, what: &[&str]) -> anyhow::Result<Changing> {
    let child = Command::new(&programs.gramme)
        .arg("dev")
        .args(what)
        .env("XDG_STATE_HOME", dev.state.path())
        .envs(super::ports::environment(1))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    Ok(Changing(child))
}

fn plan(programs: &Programs, dev: &Dev, what: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new(&programs.gramme);
    let output = command.arg("plan").args(what).env("XDG_STATE_HOME", dev.state.path()).output()?;
    ensure!(output.status.success(), "gramme plan {what:?}: {output:?}");
    Ok(())
}

/// Waits until no partition moves, and no node has data to hand over.
pub(super) fn settle(dev: &Dev) -> anyhow::Result<()> {
    let mut seen = Value::Null;
    wait_for("nothing moves", || {
        seen = dev.http(0).get("/admin/transfers").and_then(|answer| answer.json()).unwrap_or_default();
        let rests = |node: &Value| node["hands_over"] == false && node["leaving"] == false;
        let nodes = seen["nodes"].as_array();
        seen["joining"] == 0 && seen["leaving"] == 0 && nodes.is_some_and(|nodes| nodes.iter().all(rests))
    })
    .with_context(|| seen.to_string())
}

/// Kills a node while the command runs, and restarts it.
fn kill_and_restart(dev: &mut Dev, load: &Load, changing: &mut Changing, at: usize) -> anyhow::Result<()> {
    let moving = |dev: &Dev| {
        let seen = dev.http(0).get("/admin/transfers").and_then(|answer| answer.json()).unwrap_or_default();
        seen["joining"].as_u64().unwrap_or_default() > 0
    };
    // If the command has failed, waiting for it returns the error.
    wait_for("something moves", || moving(dev) || matches!(changing.0.try_wait(), Ok(Some(_))))?;
    load.note_kill();
    dev.kill(at)?;
    dev.restart(at)?;
    load.note_kill();
    Ok(())
}

/// Checks that each member owns its share, and that every key has three copies.
fn placement_is_as_planned(dev: &Dev, members: u64) -> anyhow::Result<()> {
    dev.wait_until_whole()?;
    let ring = dev.http(0).get("/admin/ring")?.is(200)?.json()?;
    let owned = ring["members"].as_array().context("members")?.iter();
    let owned: Vec<u64> = owned.map(|member| member["partitions"].as_u64().unwrap_or_default()).collect();
    let slots = 3 * ring["partitions"].as_u64().context("partitions")?;
    ensure!(owned.len() as u64 == members && owned.iter().sum::<u64>() == slots, "{ring}");
    let even = |owned: &u64| owned.abs_diff(slots / members) <= 1;
    ensure!(owned.iter().all(even), "each owns its share: {ring}");
    let mut seen = Value::Null;
    wait_for("each key is there three times, and nowhere else", || {
        seen = dev.http(0).get("/admin/status").and_then(|answer| answer.json()).unwrap_or_default();
        let keys = |node: &Value| node["keys"].as_u64().unwrap_or_default();
        let sum: u64 = seen["nodes"].as_array().map_or(0, |nodes| nodes.iter().map(keys).sum());
        sum == 3 * (WORKERS * KEYS) as u64
    })
    .with_context(|| seen.to_string())
}

/// Clients that write and read all the time.
pub(super) struct Load {
    shared: Arc<Shared>,
    workers: Vec<JoinHandle<anyhow::Result<()>>>,
}

struct Shared {
    nodes: Mutex<Vec<String>>,
    last_kill: Mutex<Option<Instant>>,
    stop: AtomicBool,
    requests: AtomicU64,
    excused: AtomicU64,
}

impl Load {
    pub(super) fn start(dev: &Dev) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared {
            nodes: Mutex::new(Vec::new()),
            last_kill: Mutex::new(None),
            stop: AtomicBool::new(false),
            requests: AtomicU64::new(0),
            excused: AtomicU64::new(0),
        });
        let this = Self { shared, workers: Vec::new() };
        this.tell(dev);
        let worker = |number| {
            let mut worker = Worker::new(number, Arc::clone(&this.shared));
            std::thread::spawn(move || worker.run())
        };
        let workers = (0..WORKERS).map(worker).collect();
        Ok(Self { workers, ..this })
    }

    /// Sets the nodes to which clients send requests.
    pub(super) fn tell(&self, dev: &Dev) {
        let http = (0..dev.nodes()).filter_map(|at| dev.node(at)["http"].as_str().map(str::to_owned));
        *self.shared.nodes.lock().unwrap_or_else(PoisonError::into_inner) = http.collect();
    }

    /// Stops sending requests to a node that will be removed.
    pub(super) fn forget(&self, http: &str) {
        self.shared.nodes.lock().unwrap_or_else(PoisonError::into_inner).retain(|node| node != http);
        // Requests that it already has may fail.
        self.note_kill();
    }

    pub(super) fn note_kill(&self) {
        *self.shared.last_kill.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// Waits until requests may no longer fail, and a number of them have succeeded.
    pub(super) fn go_on(&self) -> anyhow::Result<()> {
        std::thread::sleep(AFTERMATH);
        let until = self.shared.requests.load(Ordering::Relaxed) + ENOUGH;
        let is_over = || self.workers.iter().any(JoinHandle::is_finished);
        wait_for("clients go on", || self.shared.requests.load(Ordering::Relaxed) > until || is_over())
    }

    pub(super) fn stop(self) -> anyhow::Result<String> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for worker in self.workers {
            worker.join().map_err(|_| anyhow::anyhow!("a worker panicked"))??;
        }
        let (requests, excused) = (&self.shared.requests, &self.shared.excused);
        Ok(format!(
            "{} requests, {} of them failed just after a node had been killed",
            requests.load(Ordering::Relaxed),
            excused.load(Ordering::Relaxed)
        ))
    }
}

/// A worker's knowledge of one of its keys. The outcome of a failed write is unknown: it may appear at any time, as a
/// sibling of the last acknowledged write or instead of it.
#[derive(Clone, Default)]
struct Known {
    /// The last write that was acknowledged.
    acked: Option<u64>,
    /// Writes with unknown outcome, and whether each would replace the last acknowledged one.
    unknown: BTreeMap<u64, bool>,
    /// The values of the last read, and its context.
    read: Option<(BTreeSet<u64>, String)>,
    is_written: bool,
}

impl Known {
    fn check(&self, shown: &BTreeSet<u64>) -> anyhow::Result<()> {
        let is_replaced = shown.iter().any(|value| self.unknown.get(value) == Some(&true));
        let is_there = self.acked.is_none_or(|acked| shown.contains(&acked)) || is_replaced;
        let is_known = |value: &u64| self.acked == Some(*value) || self.unknown.contains_key(value);
        ensure!(
            is_there && shown.iter().all(is_known),
            "{shown:?} is shown, but {:?} was acknowledged; unknown outcomes: {:?}",
            self.acked,
            self.unknown
        );
        Ok(())
    }

    /// Notes that a write was acknowledged, and which values it replaced.
    fn acknowledge(&mut self, value: u64, replaced: &BTreeSet<u64>) {
        self.acked = Some(value);
        self.unknown.retain(|unknown, _| !replaced.contains(unknown));
        self.unknown.values_mut().for_each(|replaces| *replaces = false);
    }
}

struct Worker {
    number: usize,
    shared: Arc<Shared>,
    keys: Vec<Known>,
    next: u64,
}

impl Worker {
    fn new(number: usize, shared: Arc<Shared>) -> Self {
        Self { number, shared, keys: vec![Known::default(); KEYS], next: 0 }
    }

    /// Writes and reads until told to stop, and writes each key at least once. At the end it reads all keys.
    fn run(&mut self) -> anyhow::Result<()> {
        while !self.shared.stop.load(Ordering::Relaxed) || self.keys.iter().any(|key| !key.is_written) {
            let key = rand::rng().random_range(0..KEYS);
            match rand::rng().random_range(0..2) {
                0 => self.write(key),
                _ => self.read(key),
            }?;
            std::thread::sleep(PAUSE);
        }
        (0..KEYS).try_for_each(|key| self.read(key))
    }

    /// The path excludes fallbacks. If they counted, reads and writes need not overlap while a node is down.
    fn path(&self, key: usize) -> String {
        format!("/buckets/ring/keys/{}-{key}?sloppy=false", self.number)
    }

    fn node(&self) -> Http {
        let nodes = self.shared.nodes.lock().unwrap_or_else(PoisonError::into_inner);
        Http::new(&nodes[rand::rng().random_range(0..nodes.len())])
    }

    fn write(&mut self, key: usize) -> anyhow::Result<()> {
        let known = &mut self.keys[key];
        if known.is_written && known.read.is_none() {
            // The outcome of the last write is unknown, so read first.
            return self.read(key);
        }
        self.next += 1;
        let value = self.next;
        let (replaced, context) = known.read.take().unwrap_or_default();
        known.is_written = true;
        let headers = [("x-gramme-context", context.as_str())];
        let headers = if context.is_empty() { &headers[..0] } else { &headers[..] };
        let answer = self.node().put(&self.path(key), headers, value.to_string().as_bytes());
        let answer = self.judge(answer, &[204])?;
        let known = &mut self.keys[key];
        if let Some(answer) = answer {
            known.acknowledge(value, &replaced);
            known.read = Some(([value].into(), answer.context()?.to_owned()));
        } else {
            known.unknown.insert(value, true);
        }
        Ok(())
    }

    fn read(&mut self, key: usize) -> anyhow::Result<()> {
        let headers = [("accept", "multipart/mixed")];
        let answer = self.node().send("GET", &self.path(key), &headers, b"");
        let Some(answer) = self.judge(answer, &[200, 300, 404])? else { return Ok(()) };
        let text = String::from_utf8_lossy(&answer.body);
        let values = text.lines().filter_map(|line| line.trim_end().parse::<u64>().ok());
        let shown: BTreeSet<u64> = if answer.status == 404 { BTreeSet::new() } else { values.collect() };
        self.keys[key].check(&shown)?;
        if !shown.is_empty() {
            self.keys[key].read = Some((shown, answer.context()?.to_owned()));
        }
        Ok(())
    }

    /// The answer, or nothing if the request failed and was allowed to.
    fn judge(&self, answer: anyhow::Result<Answer>, good: &[u16]) -> anyhow::Result<Option<Answer>> {
        self.shared.requests.fetch_add(1, Ordering::Relaxed);
        let failure = match answer {
            Ok(answer) if good.contains(&answer.status) => return Ok(Some(answer)),
            Ok(answer) => format!("{}: {}", answer.status, String::from_utf8_lossy(&answer.body)),
            Err(error) => format!("{error:#}"),
        };
        let last_kill = self.shared.last_kill.lock().unwrap_or_else(PoisonError::into_inner);
        let is_excused = last_kill.is_some_and(|at| at.elapsed() < AFTERMATH);
        ensure!(is_excused, "a request failed, but no node had been killed: {failure}");
        self.shared.excused.fetch_add(1, Ordering::Relaxed);
        Ok(None)
    }
}
