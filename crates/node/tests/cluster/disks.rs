//! Tests a node's behavior when writes or syncs fail, or its disk is full.
//!
//! The node must report the fault, and exit or reject writes. The other nodes must keep serving, and all
//! acknowledged writes must be present once the disk works again.
//!
//! The test runs with every storage engine.

use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_testkit::disk_faults::Shim;
use gramme_testkit::{TestCluster, supervise, wait_for};
use rustix::process::Signal;

/// The number of keys written in each phase.
const KEYS: usize = 30;

#[test]
fn lsm_survives_failing_syncs() -> anyhow::Result<()> {
    supervise!();
    node_survives_disk_fault("fjall", "sync")
}

#[test]
fn lsm_survives_failing_writes() -> anyhow::Result<()> {
    supervise!();
    node_survives_disk_fault("fjall", "write")
}

#[test]
fn lsm_survives_a_full_disk() -> anyhow::Result<()> {
    supervise!();
    node_survives_disk_fault("fjall", "full")
}

#[test]
fn sled_survives_failing_syncs() -> anyhow::Result<()> {
    supervise!();
    node_survives_disk_fault("sled", "sync")
}

#[test]
fn sled_survives_failing_writes() -> anyhow::Result<()> {
    supervise!();
    node_survives_disk_fault("sled", "write")
}

#[test]
fn sled_survives_a_full_disk() -> anyhow::Result<()> {
    supervise!();
    node_survives_disk_fault("sled", "full")
}

#[test]
fn memory_survives_failing_syncs() -> anyhow::Result<()> {
    supervise!();
    node_survives_disk_fault("memory", "sync")
}

#[test]
fn memory_survives_failing_writes() -> anyhow::Result<()> {
    supervise!();
    node_survives_disk_fault("memory", "write")
}

#[test]
fn memory_survives_a_full_disk() -> anyhow::Result<()> {
    supervise!();
    node_survives_disk_fault("memory", "full")
}

fn node_survives_disk_fault(engine: &str, fault: &str) -> anyhow::Result<()> {
    let shim = Shim::build()?;
    let mut cluster = TestCluster::builder(3).engine(engine).start()?;
    cluster.kill(1)?;
    [0, 2].into_iter().try_for_each(|at| cluster.wait_until_peer_down(at))?;
    shim.restart(&mut cluster, 1, &[])?;
    cluster.wait_until_ready()?;
    write(&cluster, 0, "before", "w=3")?;
    shim.break_disk(fault)?;
    // Writes that reach the faulty node make it fail. The other two nodes form a quorum.
    for number in 0..KEYS {
        let path = format!("/buckets/disks/keys/during-{number}");
        cluster.http(number % 2 * 2).put(&path, &[], b"during")?.assert_status(204)?;
    }
    if fault == "full" {
        // The node waits for free disk space if its engine supports that.
        cluster.kill(1)?;
    } else {
        let code = cluster
            .wait_for_exit(1)
            .with_context(|| std::fs::read_to_string(cluster.log(1)).unwrap_or_default())?;
        ensure!(code.is_some_and(|code| code != 0), "expected a failure exit code, got {code:?}");
    }
    let log = std::fs::read_to_string(cluster.log(1))?;
    // The log file is on the full disk too, so it may lack the message.
    let is_logged = log.contains("a commit failed") || log.contains("checkpoint failed") || fault == "full";
    ensure!(is_logged, "the log does not report the fault: {log}");
    ensure!(!log.contains("panicked"), "the node panicked: {log}");
    // On a failing disk, the node either does not start or rejects writes. In both cases it logs the reason.
    shim.restart(&mut cluster, 1, &[])?;
    check_start_on_failing_disk(&cluster, fault)?;
    shim.repair_disk();
    cluster.kill(1)?;
    [0, 2].into_iter().try_for_each(|at| cluster.wait_until_peer_down(at))?;
    shim.restart(&mut cluster, 1, &[])?;
    cluster.wait_until_ready()?;
    for (phase, through) in [("before", 1), ("during", 1), ("before", 0), ("during", 2)] {
        read(&cluster, through, phase)?;
    }
    write(&cluster, 1, "after", "w=3")?;
    read(&cluster, 2, "after")
}

/// Checks that a node started on a failing disk either runs or exits with a message, and does not panic.
fn check_start_on_failing_disk(cluster: &TestCluster, fault: &str) -> anyhow::Result<()> {
    let http = cluster.http(1);
    let mut is_up = false;
    wait_for("the node starts or exits", || {
        is_up = http.get("/ping").is_ok_and(|response| response.status == 200);
        is_up || cluster.has_exited(1)
    })?;
    let log = std::fs::read_to_string(cluster.log(1))?;
    ensure!(!log.contains("panicked"), "the node panicked: {log}");
    ensure!(
        is_up || fault == "full" || last_line(&log).len() > 20,
        "the node exited without a message: {log}"
    );
    Ok(())
}

fn last_line(log: &str) -> &str {
    log.lines().last().unwrap_or_default()
}

fn write(cluster: &TestCluster, at: usize, phase: &str, query: &str) -> anyhow::Result<()> {
    for number in 0..KEYS {
        let path = format!("/buckets/disks/keys/{phase}-{number}?{query}");
        cluster.http(at).put(&path, &[], phase.as_bytes())?.assert_status(204)?;
    }
    Ok(())
}

fn read(cluster: &TestCluster, at: usize, phase: &str) -> anyhow::Result<()> {
    for number in 0..KEYS {
        let path = format!("/buckets/disks/keys/{phase}-{number}?r=2");
        cluster.http(at).get(&path)?.assert_status(200)?.assert_body(phase.as_bytes())?;
    }
    Ok(())
}

#[test]
fn node_with_hung_disk_stops_and_starts_again() -> anyhow::Result<()> {
    const HANG: Duration = Duration::from_secs(3_600);
    supervise!();
    let shim = Shim::build()?;
    let mut cluster = TestCluster::start(3)?;
    cluster.kill(0)?;
    [1, 2].into_iter().try_for_each(|at| cluster.wait_until_peer_down(at))?;
    shim.restart(&mut cluster, 0, &[])?;
    cluster.wait_until_ready()?;
    write(&cluster, 0, "before", "w=3")?;
    shim.delay(HANG, HANG)?;
    cluster.signal(0, Signal::TERM)?;
    let code = cluster.wait_for_exit(0)?;
    ensure!(code.is_some_and(|code| code != 0), "expected a failure exit code, got {code:?}");
    let log = std::fs::read_to_string(cluster.log(0))?;
    ensure!(log.contains("the node is still waiting for"), "the log does not report the cause: {log}");
    shim.repair_disk();
    cluster.restart(0)?;
    cluster.wait_until_ready()?;
    read(&cluster, 0, "before")
}
