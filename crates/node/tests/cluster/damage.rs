//! Tests what a node discards, and when, if its files are unreadable or corrupt.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_admin::health_check::CheckCode;
use gramme_testkit::disk_faults::{Shim, largest_table};
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, supervise, wait_for};
use rustix::process::Signal;

const KEYS: usize = 300;
const WAITING: &str = "nothing was discarded";

#[test]
fn temporary_log_errors_on_all_nodes_lose_nothing() -> anyhow::Result<()> {
    supervise!();
    temporary_errors_lose_nothing("/data/log/", Signal::KILL, WAITING)
}

#[test]
fn short_writes_leave_tables_intact() -> anyhow::Result<()> {
    supervise!();
    let shim = Shim::build()?;
    let mut cluster = TestCluster::builder(1).engine("fjall").start()?;
    cluster.stop(0, Signal::TERM)?;
    shim.break_disk("short")?;
    shim.restart(&mut cluster, 0, &[])?;
    cluster.wait_until_ready()?;
    let value: Vec<u8> = rand::random_iter().take(500_000).collect();
    cluster.http(0).put("/buckets/b/keys/large", &[], &value)?.assert_status(204)?;
    // The last checkpoint writes the value to a table.
    cluster.stop(0, Signal::TERM)?;
    let table = largest_table(&cluster.node_dir(0).join("data"))?;
    ensure!(fs::metadata(&table)?.len() > value.len() as u64, "no table has the value");
    let engine = table.ancestors().nth(2).context("the table has no engine directory")?;
    Ok(gramme_engine::verify_tables(engine, |_| Ok(()))?)
}

/// The errors last until each node has asked the others.
#[test]
fn long_table_errors_on_all_nodes_lose_nothing() -> anyhow::Result<()> {
    supervise!();
    temporary_errors_lose_nothing("/tables/", Signal::TERM, "keeping the damaged files")
}

fn temporary_errors_lose_nothing(files: &str, stop: Signal, until_logged: &str) -> anyhow::Result<()> {
    let shim = Shim::build()?;
    let mut cluster = filled_cluster(3)?;
    (0..3).try_for_each(|at| cluster.stop(at, stop))?;
    shim.break_disk(&format!("read 0 0 {} {files}", i64::MAX))?;
    (0..3).try_for_each(|at| shim.restart(&mut cluster, at, &[]))?;
    (0..3).try_for_each(|at| wait_for_log(&cluster, at, until_logged))?;
    shim.repair_disk();
    cluster.wait_until_ready()?;
    ensure!((0..3).all(|at| !quarantine(&cluster, at).exists()), "a node has discarded files");
    ensure!(stored_keys(&cluster, 0)? == KEYS);
    Ok(())
}

#[test]
fn unreadable_block_heals_only_when_the_other_owners_can_read() -> anyhow::Result<()> {
    supervise!();
    let shims = [Shim::build()?, Shim::build()?];
    let mut cluster = filled_cluster(3)?;
    for (at, shim) in shims.iter().enumerate() {
        cluster.stop(at, Signal::TERM)?;
        let table = largest_table(&cluster.node_dir(at).join("data"))?;
        break_block(shim, &table, 100_000)?;
        shim.restart(&mut cluster, at, &[])?;
    }
    // The check of the healthy node must still be running when a damaged node refuses its own.
    let slow = Shim::build()?;
    cluster.stop(2, Signal::TERM)?;
    slow.restart(&mut cluster, 2, &[])?;
    wait_for_check(&cluster, 2, "--discard-unreadable")?;
    slow.delay_files("/tables/", Duration::ZERO, Duration::from_millis(500))?;
    (0..2).try_for_each(|at| wait_for_log(&cluster, at, "has disk errors too"))?;
    wait_for_log(&cluster, 2, "stopped verifying the files")?;
    slow.repair_disk();
    shims[1].repair_disk();
    wait_until_healed(&cluster)?;
    wait_for_log(&cluster, 0, "the store needs a repair; shutting down")?;
    ensure!(!quarantine(&cluster, 1).exists(), "a node has discarded files that became readable again");
    Ok(())
}

#[test]
fn unreadable_log_block_heals_although_the_store_cannot_open() -> anyhow::Result<()> {
    supervise!();
    let shims = [Shim::build()?, Shim::build()?];
    let mut cluster = filled_cluster(3)?;
    cluster.stop(1, Signal::TERM)?;
    shims[1].restart(&mut cluster, 1, &[])?;
    cluster.wait_until_ready()?;
    cluster.kill(0)?;
    break_block(&shims[0], &cluster.node_dir(0).join("data/log/0000000000000001.log"), 400_000)?;
    break_block(&shims[1], &largest_table(&cluster.node_dir(1).join("data"))?, 100_000)?;
    shims[0].restart(&mut cluster, 0, &[])?;
    wait_for_check(&cluster, 2, "n1 cannot read part of its store")?;
    shims[1].repair_disk();
    wait_until_healed(&cluster)
}

#[test]
fn node_whose_disk_recovers_does_not_wait_for_the_other_owners() -> anyhow::Result<()> {
    supervise!();
    let broken = Shim::build()?;
    let slow = Shim::build()?;
    let mut cluster = filled_cluster(3)?;
    cluster.stop(1, Signal::TERM)?;
    slow.restart(&mut cluster, 1, &[])?;
    cluster.wait_until_ready()?;
    cluster.kill(0)?;
    break_block(&broken, &cluster.node_dir(0).join("data/log/0000000000000001.log"), 400_000)?;
    slow.delay_files("/tables/", Duration::ZERO, Duration::MAX)?;
    broken.restart(&mut cluster, 0, &[])?;
    wait_for_log(&cluster, 1, "verifying all files")?;
    broken.repair_disk();
    wait_for_all_keys(&cluster, 0)?;
    slow.repair_disk();
    cluster.wait_until_ready()?;
    ensure!(!quarantine(&cluster, 0).exists(), "the node has discarded files");
    Ok(())
}

#[test]
fn unreadable_manifest_is_restored_from_its_copy() -> anyhow::Result<()> {
    supervise!();
    let shim = Shim::build()?;
    let mut cluster = filled_cluster(1)?;
    cluster.stop(0, Signal::TERM)?;
    break_block(&shim, &cluster.node_dir(0).join("data/MANIFEST"), 0)?;
    shim.restart(&mut cluster, 0, &["--discard-unreadable"])?;
    cluster.wait_until_ready()?;
    ensure!(stored_keys(&cluster, 0)? == KEYS);
    Ok(())
}

#[test]
fn single_node_discards_an_unreadable_block_only_on_command() -> anyhow::Result<()> {
    supervise!();
    let shim = Shim::build()?;
    let mut cluster = filled_cluster(1)?;
    cluster.stop(0, Signal::TERM)?;
    let table = largest_table(&cluster.node_dir(0).join("data"))?;
    break_block(&shim, &table, 100_000)?;
    // The consent of other nodes applies only to the files that were unreadable then.
    for args in [&[][..], &["--discard-unreadable-file=other"]] {
        shim.restart(&mut cluster, 0, args)?;
        wait_for_check(&cluster, 0, "--discard-unreadable")?;
        ensure!(stored_keys(&cluster, 0)? > KEYS - 10 && !quarantine(&cluster, 0).exists());
        ensure!(!cluster.node_dir(0).join("data/DAMAGED").exists(), "a short read was taken for corruption");
        cluster.stop(0, Signal::TERM)?;
    }
    let obstacle = table.with_file_name("._copy");
    fs::create_dir(&obstacle)?;
    shim.restart(&mut cluster, 0, &["--discard-unreadable"])?;
    wait_for_check(&cluster, 0, "could not repair")?;
    cluster.stop(0, Signal::TERM)?;
    fs::remove_dir(&obstacle)?;
    shim.restart(&mut cluster, 0, &["--discard-unreadable"])?;
    accept_data_loss(&cluster)?;
    ensure!((KEYS - 10..KEYS).contains(&stored_keys(&cluster, 0)?) && quarantine(&cluster, 0).exists());
    Ok(())
}

/// On a copy-on-write file system, overwrites need space too.
#[test]
fn node_starts_and_serves_reads_although_every_write_lacks_space() -> anyhow::Result<()> {
    supervise!();
    let shim = Shim::build()?;
    let mut cluster = filled_cluster(1)?;
    cluster.kill(0)?;
    shim.break_disk("full")?;
    shim.restart(&mut cluster, 0, &[])?;
    wait_for("the node serves reads", || stored_keys(&cluster, 0).is_ok_and(|keys| keys == KEYS))?;
    shim.repair_disk();
    cluster.wait_until_ready()
}

#[test]
fn sled_is_not_opened_while_block_is_unreadable() -> anyhow::Result<()> {
    supervise!();
    let shim = Shim::build()?;
    let mut cluster = fill(TestCluster::builder(1).engine("sled").start()?, 1)?;
    cluster.stop(0, Signal::TERM)?;
    let file = cluster.node_dir(0).join("data/engine/db");
    break_block(&shim, &file, fs::metadata(&file)?.len() - 4_096)?;
    shim.restart(&mut cluster, 0, &[])?;
    wait_for_log(&cluster, 0, WAITING)?;
    shim.repair_disk();
    cluster.wait_until_ready()?;
    ensure!(stored_keys(&cluster, 0)? == KEYS && !quarantine(&cluster, 0).exists());
    Ok(())
}

#[test]
fn single_node_keeps_its_users_and_other_writes_if_a_log_frame_is_corrupt() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = filled_cluster(1)?;
    cluster.kill(0)?;
    let log = cluster.node_dir(0).join("data/log/0000000000000001.log");
    let at = fs::read(&log)?
        .windows(7)
        .position(|bytes| bytes == b"key-100")
        .context("the key is not in the log")?;
    flip(&log, at)?;
    cluster.restart(0)?;
    accept_data_loss(&cluster)?;
    ensure!(stored_keys(&cluster, 0)? == KEYS - 1);
    check_credentials_are_required(&mut cluster)
}

#[test]
fn node_that_has_lost_all_users_still_requires_credentials() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(1)?;
    cluster.kill(0)?;
    fs::remove_dir_all(cluster.node_dir(0).join("data"))?;
    cluster.restart_with(0, &["--lost-disk"])?;
    accept_data_loss(&cluster)?;
    check_credentials_are_required(&mut cluster)?;
    cluster.admin(0, &["user", "add", "new", "--role", "admin"]).map(drop)
}

fn check_credentials_are_required(cluster: &mut TestCluster) -> anyhow::Result<()> {
    cluster.set_secret("unknown");
    cluster.http(0).get("/buckets/any/keys/key")?.assert_status(401).map(drop)
}

fn value() -> String {
    "v".repeat(2_000)
}

fn filled_cluster(nodes: usize) -> anyhow::Result<TestCluster> {
    fill(TestCluster::start(nodes)?, nodes)
}

fn fill(cluster: TestCluster, nodes: usize) -> anyhow::Result<TestCluster> {
    let mut client = RawClient::connect(cluster.redis(0))?;
    (0..KEYS).try_for_each(|key| client.expect(&format!("SET key-{key} {}", value()), "+OK|"))?;
    (0..nodes).try_for_each(|at| wait_for_all_keys(&cluster, at))?;
    Ok(cluster)
}

fn stored_keys(cluster: &TestCluster, at: usize) -> anyhow::Result<usize> {
    let mut client = RawClient::connect(cluster.redis(at))?;
    Ok((0..KEYS)
        .filter(|key| client.query(&format!("GET key-{key}")).is_ok_and(|reply| reply.contains(&value())))
        .count())
}

fn wait_for_all_keys(cluster: &TestCluster, at: usize) -> anyhow::Result<()> {
    wait_for("the node has all keys", || cluster.http(at).stat("keys").is_ok_and(|keys| keys == KEYS as u64))
}

/// Waits until the first node has repaired its store, and checks that it has kept the damaged files.
fn wait_until_healed(cluster: &TestCluster) -> anyhow::Result<()> {
    wait_for_log(cluster, 0, "discarding the unreadable blocks")?;
    cluster.wait_until_ready()?;
    cluster.run(&["status", "--wait"])?;
    wait_for_all_keys(cluster, 0)?;
    ensure!(stored_keys(cluster, 0)? == KEYS && quarantine(cluster, 0).exists());
    Ok(())
}

fn accept_data_loss(cluster: &TestCluster) -> anyhow::Result<()> {
    wait_for("the node accepts its loss", || cluster.admin(0, &["accept-data-loss"]).is_ok())?;
    wait_for("the node is ready", || {
        cluster.http(0).get("/readyz").is_ok_and(|response| response.status == 200)
    })
}

fn wait_for_log(cluster: &TestCluster, at: usize, text: &str) -> anyhow::Result<()> {
    wait_for(text, || fs::read_to_string(cluster.log(at)).is_ok_and(|log| log.contains(text)))
}

/// Waits until a node reports a pending repair whose message contains `advice`.
pub(crate) fn wait_for_check(cluster: &TestCluster, at: usize, advice: &str) -> anyhow::Result<()> {
    cluster.http(at).wait_for_status(advice, |status| {
        status
            .checks
            .iter()
            .any(|check| check.code == CheckCode::RepairPending && check.message.contains(advice))
    })
}

fn quarantine(cluster: &TestCluster, at: usize) -> PathBuf {
    cluster.node_dir(at).join("data/damaged-1")
}

/// Makes one sector of a file unreadable. A copy of the file is readable, even under the same name.
pub(crate) fn break_block(shim: &Shim, file: &Path, offset: u64) -> anyhow::Result<()> {
    shim.break_bytes(file, offset..offset + 512)
}

pub(crate) fn flip(file: &Path, offset: usize) -> anyhow::Result<()> {
    let mut bytes = fs::read(file)?;
    bytes[offset] ^= 1;
    Ok(fs::write(file, bytes)?)
}
