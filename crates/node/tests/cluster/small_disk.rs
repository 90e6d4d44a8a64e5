//! Tests a node on a small file system: it must free its own log and old versions before it rejects writes, and
//! accept writes that add no data when space is low.
//!
//! The node runs in its own mount namespace, with its data directory on a tmpfs.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, ensure};
use gramme_testkit::programs::gramme;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, supervise, wait_for};
use rustix::process::Signal;
use xtask::run::{ChildGuard, output, succeeds, text};

/// A shell script that copies the store of the node in `$0` to a tmpfs of `$2` MiB, and runs the program `$1`.
const START_SCRIPT: &str = "mkdir \"$0/small\" && mount -t tmpfs -o \"size=$2m,mode=700\" none \"$0/small\" && \
    rm -f \"$0/data/RESERVE\" && cp -a \"$0/data/.\" \"$0/small\" && \
    exec \"$1\" node --config \"$0/gramme.toml\" --set data_dir=small";
const UNSHARE_ARGS: [&str; 2] = ["--map-root-user", "--mount"];
const VALUE_BYTES: usize = 100_000;
/// An amount of free space at which a node on a file system of 256 MiB rejects only writes that add data.
const LOW_FREE_BYTES: u64 = 30 << 20;

#[test]
fn overwrites_are_accepted_on_a_full_disk() -> anyhow::Result<()> {
    supervise!();
    let Some(node) = Node::start("fjall", 64)? else { return Ok(()) };
    overwrites_are_never_rejected(&node)?;
    overwrites_continue_after_filling(&node)
}

#[test]
fn fjall_frees_its_log_and_then_rejects_only_new_data() -> anyhow::Result<()> {
    supervise!();
    let Some(node) = Node::start("fjall", 256)? else { return Ok(()) };
    log_is_deleted_to_free_space(&node)?;
    writes_that_add_no_data_are_accepted(&node)
}

#[test]
fn sled_frees_its_log_and_then_rejects_only_new_data() -> anyhow::Result<()> {
    supervise!();
    let Some(node) = Node::start("sled", 256)? else { return Ok(()) };
    log_is_deleted_to_free_space(&node)?;
    writes_that_add_no_data_are_accepted(&node)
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
    // Overwrites of one key grow only the log, and these are too few to cause a checkpoint.
    (0..140).try_for_each(|_| node.put(0))?;
    node.fill("first")?;
    wait_for("the node deletes its log and accepts new values", || {
        node.free_bytes().is_ok_and(|free| free > LOW_FREE_BYTES + (4 << 20)) && node.put(1).is_ok()
    })
}

fn writes_that_add_no_data_are_accepted(node: &Node) -> anyhow::Result<()> {
    let large = "x".repeat(1_000);
    node.assert_replies(&[
        ("SET a old", "+OK"),
        ("SET b old", "+OK"),
        ("HSET h a 1 b 2 c 3", ":3"),
        ("SADD s a b", ":2"),
    ])?;
    let filler = node.fill("second")?;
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

/// A cluster of one node whose store is on a tmpfs.
struct Node {
    _process: ChildGuard,
    cluster: TestCluster,
    /// The path of the tmpfs from outside the node's mount namespace.
    disk: PathBuf,
}

impl Node {
    /// Starts the node. Returns `None` if this machine does not allow mounting a tmpfs.
    fn start(engine: &str, mebibytes: u32) -> anyhow::Result<Option<Self>> {
        if !succeeds("unshare", &[&UNSHARE_ARGS[..], &["mount", "-t", "tmpfs", "none", "/tmp"]].concat()) {
            println!("skipping the small disk test because this machine does not allow mounting a tmpfs");
            return Ok(None);
        }
        let mut cluster = TestCluster::builder(1).engine(engine).start()?;
        cluster.stop(0, Signal::TERM)?;
        let directory = cluster.node_dir(0);
        let log = directory.join("small-disk.log");
        let process = ChildGuard(
            Command::new("unshare")
                .args(UNSHARE_ARGS)
                .args(["sh", "-c", START_SCRIPT])
                .args([&directory, gramme()])
                .arg(mebibytes.to_string())
                .stderr(File::create(&log)?)
                .spawn()?,
        );
        let disk = format!("/proc/{}/root{}/small", process.0.id(), directory.display()).into();
        cluster.http(0).wait_until_ready()?;
        Ok(Some(Self { _process: process, cluster, disk }))
    }

    fn free_bytes(&self) -> anyhow::Result<u64> {
        let blocks = output("stat", &["--file-system", "--format=%a %S", text(&self.disk)?])?;
        let (count, size) = blocks.trim().split_once(' ').context("unexpected output from stat")?;
        Ok(count.parse::<u64>()? * size.parse::<u64>()?)
    }

    /// Creates a file that leaves [`LOW_FREE_BYTES`] free, and returns its path.
    fn fill(&self, name: &str) -> anyhow::Result<PathBuf> {
        let (path, bytes) = (self.disk.join(name), self.free_bytes()?.saturating_sub(LOW_FREE_BYTES));
        output("fallocate", &["--length", &bytes.to_string(), text(&path)?])?;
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
        let path = format!("/types/lww/buckets/small/keys/{key}");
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
