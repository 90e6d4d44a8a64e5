//! Tests a node on a small file system: it must free its own log and old versions before it rejects writes, and
//! accept writes that add no data when space is low.
//!
//! The node's data directory is a tmpfs in the mount namespace of another process.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use gramme_testkit::disk_faults::{Shim, largest_table};
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, supervise, wait_for};
use rustix::process::Signal;
use xtask::run::{ChildGuard, output, text};

use crate::damage::{break_block, flip, wait_for_check};

/// A shell script that copies the store of the node in `$0` to a tmpfs of `$1` MiB, and keeps that mounted.
const MOUNT_SCRIPT: &str = "cd \"$0\" && mkdir small && mount -t tmpfs -o \"size=$1m,mode=700\" none small && \
    rm -f data/RESERVE && cp -a data/. small && touch mounted && exec cat";
const UNSHARE_ARGS: [&str; 2] = ["--map-root-user", "--mount"];
const VALUE_BYTES: usize = 100_000;
/// An amount of free space at which a node on a file system of 256 MiB rejects only writes that add data.
const LOW_FREE_BYTES: u64 = 30 << 20;

#[test]
fn overwrites_are_accepted_on_a_full_disk() -> anyhow::Result<()> {
    supervise!();
    let node = Node::start(1, "fjall", 64)?;
    overwrites_are_never_rejected(&node)?;
    overwrites_continue_after_filling(&node)
}

#[test]
fn file_system_without_size_accepts_writes() -> anyhow::Result<()> {
    supervise!();
    let node = Node::start(1, "fjall", 0)?;
    node.assert_replies(&[("SET a b", "+OK")])
}

#[test]
fn lsm_frees_its_log_and_then_rejects_only_new_data() -> anyhow::Result<()> {
    supervise!();
    let node = Node::start(1, "fjall", 256)?;
    log_is_deleted_to_free_space(&node)?;
    writes_that_add_no_data_are_accepted(&node)
}

#[test]
fn sled_frees_its_log_and_then_rejects_only_new_data() -> anyhow::Result<()> {
    supervise!();
    let node = Node::start(1, "sled", 256)?;
    log_is_deleted_to_free_space(&node)?;
    writes_that_add_no_data_are_accepted(&node)
}

#[test]
fn deletes_free_space_after_restarts_although_no_compaction_fits() -> anyhow::Result<()> {
    supervise!();
    const KEYS: u64 = 250;
    let mut node = Node::start(1, "fjall", 128)?;
    (0..KEYS).try_for_each(|key| node.put(key))?;
    node.cluster.stop(0, Signal::TERM)?;
    node.fill("filler", 14 << 20)?;
    node.resume()?;
    let http = node.cluster.http(0);
    for key in 0..KEYS {
        http.get(&path(key))?.assert_status(200)?;
        http.send("DELETE", &path(key), &[], b"")?.assert_status(204)?;
        if key < 6 {
            node.restart()?;
        }
    }
    wait_for("the node accepts new values", || node.put(KEYS).is_ok())?;
    node.check_has_not_restarted_itself()
}

#[test]
fn node_restarts_and_serves_reads_without_any_free_space() -> anyhow::Result<()> {
    supervise!();
    let mut node = Node::start(1, "fjall", 256)?;
    (0..30).try_for_each(|key| node.put(key))?;
    let mut fillers = Vec::new();
    for round in 0..3 {
        node.cluster.kill(0)?;
        if node.free_bytes()? > 0 {
            fillers.push(node.fill(&format!("filler-{round}"), 0)?);
        }
        node.resume()?;
        node.cluster.http(0).get(&path(round))?.assert_status(200)?;
        node.cluster.http(0).get("/types/lww/buckets/small/keys?keys=true")?.assert_status(200)?;
    }
    fillers.iter().try_for_each(fs::remove_file)?;
    wait_for("the node accepts new values", || node.put(30).is_ok())?;
    node.check_has_not_restarted_itself()
}

#[test]
fn repair_that_does_not_fit_is_reported_and_waits_for_space() -> anyhow::Result<()> {
    supervise!();
    let mut node = Node::start(3, "fjall", 1_024)?;
    (0..150).try_for_each(|key| node.put(key))?;
    node.cluster.stop(0, Signal::TERM)?;
    flip(&largest_table(&node.disk)?, 3_000_000)?;
    fs::remove_file(node.disk.join("RESERVE"))?;
    // With more space, the node could checkpoint, and then delete enough of its log.
    let filler = node.fill("first", 1 << 19)?;
    node.resume()?;
    for _ in 0..2 {
        wait_for_check(&node.cluster, 1, "MiB of disk space")?;
        node.restart()?;
    }
    // This is enough for the repair, but not for new data.
    let filler = fs::File::options().write(true).open(filler)?;
    filler.set_len(filler.metadata()?.len() - (45 << 20))?;
    let http = node.cluster.http(0);
    wait_for("the node repairs its store", || {
        http.stat("partitions_corrupt_total").is_ok_and(|count| count > 0)
    })?;
    http.wait_until_ready()?;
    ensure!(http.stat("keys")? == 150 && http.stat("disk_full")? == 1);
    wait_for("the node deletes the damaged table to free space", || !node.disk.join("damaged-1").exists())
}

#[test]
fn node_that_cannot_open_store_reports_required_space() -> anyhow::Result<()> {
    supervise!();
    let mut node = Node::start(3, "fjall", 256)?;
    (0..10).try_for_each(|key| node.put(key))?;
    node.cluster.kill(0)?;
    let shim = Shim::build()?;
    let data_dir = format!("data_dir={}", node.disk.display());
    let segments = fs::read_dir(node.disk.join("log"))?.flatten().map(|entry| entry.path());
    let segment = segments.filter(|path| path.extension().is_some_and(|extension| extension == "log")).max();
    break_block(&shim, &segment.context("no log")?, 400_000)?;
    let filler = node.fill("filler", 1 << 19)?;
    shim.restart(&mut node.cluster, 0, &["--set", &data_dir, "--discard-unreadable"])?;
    wait_for_check(&node.cluster, 1, "MiB of disk space")?;
    // The operator's command still applies, so the other nodes need not approve.
    node.cluster.kill(2)?;
    fs::remove_file(filler)?;
    wait_for("the node opens its store", || node.cluster.http(0).stat("keys").is_ok())
}

fn path(key: u64) -> String {
    format!("/types/lww/buckets/small/keys/{key}")
}

/// Repeatedly overwrites values that fill a quarter of the disk.
fn overwrites_are_never_rejected(node: &Node) -> anyhow::Result<()> {
    (0..6 * 160).try_for_each(|number| node.put(number % 160))
}

/// Adds values until the node rejects one, and then overwrites more bytes than the disk holds.
fn overwrites_continue_after_filling(node: &Node) -> anyhow::Result<()> {
    let count = (160..1_000).find(|number| node.put(*number).is_err()).context("no value was rejected")?;
    (0..1_000)
        .try_for_each(|number| wait_for("the node accepts an overwrite", || node.put(number % count).is_ok()))
}

fn log_is_deleted_to_free_space(node: &Node) -> anyhow::Result<()> {
    // Overwrites of one key grow only the log. On this disk, a checkpoint starts when it has grown by 12 to 20 MiB.
    (0..120).try_for_each(|_| node.put(0))?;
    ensure!(
        node.cluster.http(0).metric("gramme_checkpoints_total")? == 0.0,
        "a checkpoint has deleted the log"
    );
    node.fill("first", LOW_FREE_BYTES)?;
    wait_for("the node deletes its log and accepts new values", || {
        node.free_bytes().is_ok_and(|free| free > LOW_FREE_BYTES + (4 << 20)) && node.put(1).is_ok()
    })
}

fn writes_that_add_no_data_are_accepted(node: &Node) -> anyhow::Result<()> {
    let large = "x".repeat(1_000);
    node.assert_replies(&[
        ("SET a old", "+OK"),
        ("SET b old", "+OK"),
        ("SET n 9", "+OK"),
        ("HSET h a 1 b 2 c 3", ":3"),
        ("SADD s a b", ":2"),
    ])?;
    let filler = node.fill("second", LOW_FREE_BYTES)?;
    let mut probes = 0..;
    let mut is_probe_answered = |reply: &str| {
        let command = format!("SET probe-{} v", probes.next().unwrap_or(0_u32));
        node.assert_replies(&[(command.as_str(), reply)]).is_ok()
    };
    wait_for("the node rejects new keys", || is_probe_answered("-OOM"))?;
    for (command, reply) in [
        ("HDEL h a", ":1"),
        ("SREM s a", ":1"),
        ("EXPIRE a 1000", ":1"),
        ("PERSIST a", ":1"),
        ("SET a new", "+OK"),
        ("GETDEL b", "$3"),
        ("INCR n", ":10"),
        ("HSET h c 4", ":0"),
        ("HSET h new 1", "-OOM"),
        ("SADD s new", "-OOM"),
        (&format!("APPEND a {}", &large[..100]), "-OOM"),
    ] {
        node.assert_replies(&[(command, reply)])?;
    }
    // Pipelined commands on one key are grouped into one put, but must succeed or fail separately.
    node.assert_replies(&[
        ("HDEL h b", ":1"),
        (format!("HSET h d {large}").as_str(), "-OOM"),
        ("HLEN h", ":1"),
    ])?;
    node.assert_replies(&[("DEL a", ":1"), (format!("SET a {large}").as_str(), "-OOM"), ("EXISTS a", ":0")])?;
    fs::remove_file(filler)?;
    wait_for("the node accepts new keys again", || is_probe_answered("+OK"))
}

/// The first node of a cluster, whose store is on a tmpfs.
struct Node {
    cluster: TestCluster,
    _process: ChildGuard,
    /// The path of the tmpfs from outside its mount namespace.
    disk: PathBuf,
}

impl Node {
    fn start(nodes: usize, engine: &str, mebibytes: u32) -> anyhow::Result<Self> {
        let mut cluster = TestCluster::builder(nodes).engine(engine).start()?;
        cluster.stop(0, Signal::TERM)?;
        let directory = cluster.node_dir(0);
        let process = ChildGuard(
            Command::new("unshare")
                .args(UNSHARE_ARGS)
                .args(["sh", "-c", MOUNT_SCRIPT])
                .arg(&directory)
                .arg(mebibytes.to_string())
                .stdin(Stdio::piped())
                .spawn()?,
        );
        let disk = format!("/proc/{}/root{}/small", process.0.id(), directory.display()).into();
        wait_for("the disk is mounted", || directory.join("mounted").exists())?;
        let mut node = Self { cluster, _process: process, disk };
        node.resume()?;
        Ok(node)
    }

    fn resume(&mut self) -> anyhow::Result<()> {
        self.cluster.restart_with(0, &["--set", &format!("data_dir={}", self.disk.display())])?;
        self.cluster.http(0).wait_until_ready()
    }

    fn restart(&mut self) -> anyhow::Result<()> {
        self.cluster.stop(0, Signal::TERM)?;
        self.resume()
    }

    fn check_has_not_restarted_itself(&self) -> anyhow::Result<()> {
        ensure!(
            !fs::read_to_string(self.cluster.log(0))?.contains("reopening the store"),
            "the node restarted itself"
        );
        Ok(())
    }

    fn free_bytes(&self) -> anyhow::Result<u64> {
        let blocks = output("stat", &["--file-system", "--format=%a %S", text(&self.disk)?])?;
        let (count, size) = blocks.trim().split_once(' ').context("unexpected output from stat")?;
        Ok(count.parse::<u64>()? * size.parse::<u64>()?)
    }

    /// Creates a file that leaves `free_bytes` free, and returns its path.
    fn fill(&self, name: &str, free_bytes: u64) -> anyhow::Result<PathBuf> {
        let path = self.disk.join(name);
        let allocate = || {
            let bytes = self.free_bytes()?.saturating_sub(free_bytes);
            output("fallocate", &["--length", &bytes.to_string(), text(&path)?])
        };
        // The node may take some of the space in the meantime.
        wait_for("the disk is filled", || allocate().is_ok())?;
        Ok(path)
    }

    /// Stores an incompressible value. Retries while the node is busy, but fails if it lacks disk space.
    ///
    /// Each value is new, because the log stores only a reference to bytes that the key's previous version also had.
    fn put(&self, key: u64) -> anyhow::Result<()> {
        let mut state: u64 = rand::random();
        let next = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            state.to_be_bytes()[0]
        };
        let value: Vec<u8> = std::iter::repeat_with(next).take(VALUE_BYTES).collect();
        let path = path(key);
        let mut is_full = false;
        wait_for("the node stores a value", || {
            self.cluster.http(0).put(&path, &[], &value).is_ok_and(|response| {
                is_full = response.json().is_ok_and(|body| body["error"] == "disk-full");
                is_full || response.status == 204
            })
        })?;
        ensure!(!is_full, "the node rejected key {key} for lack of disk space");
        Ok(())
    }

    /// Sends Redis commands as one pipeline, and checks how each reply starts.
    fn assert_replies(&self, commands: &[(&str, &str)]) -> anyhow::Result<()> {
        let mut client = RawClient::connect(self.cluster.redis(0))?;
        client.send(&commands.iter().map(|(command, _)| *command).collect::<Vec<_>>().join("\n"))?;
        for (command, expected) in commands {
            let reply = client.reply()?;
            ensure!(reply.starts_with(expected), "{command}: expected {expected}, got {reply}");
        }
        Ok(())
    }
}
