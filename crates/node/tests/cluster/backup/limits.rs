//! Tests that backups and restores stay within the limits of a node.

use std::process::Stdio;

use anyhow::{Context, ensure};
use gramme_testkit::processes::peak_rss_bytes;
use gramme_testkit::programs::text;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, supervise, wait_for};
use xtask::run::ChildGuard;

use super::expect;

const TARGET_MIB: u64 = 256;
/// The number of sets that the target can write one at a time, but not together.
const LARGE_SETS: usize = 6;
const LARGE_MEMBERS: usize = 150_000;
/// The size of a set that needs more than half of the target's memory.
const HUGE_MEMBERS: usize = 450_000;
const MEMBERS_PER_COMMAND: usize = 10_000;

fn start(memory_mib: u64) -> anyhow::Result<(TestCluster, RawClient)> {
    // A slow disk must not throttle the backup.
    let builder = TestCluster::builder(1).plaintext().setting("disk_latency_target_ms", 5_000);
    let cluster = builder.setting("max_memory_mib", memory_mib).start()?;
    let redis = RawClient::connect(cluster.redis(0))?;
    Ok((cluster, redis))
}

fn write_set(redis: &mut RawClient, key: &str, members: usize) -> anyhow::Result<()> {
    for first in (0..members).step_by(MEMBERS_PER_COMMAND) {
        let names: Vec<String> = (first..first + MEMBERS_PER_COMMAND).map(|name| name.to_string()).collect();
        redis.expect(&format!("SADD {key} {}", names.join(" ")), ":")?;
    }
    Ok(())
}

#[test]
fn restore_stays_within_memory_of_smaller_node() -> anyhow::Result<()> {
    supervise!();
    let directory = tempfile::tempdir()?;
    let saved = text(directory.path());
    let (source, mut redis) = start(2_048)?;
    write_set(&mut redis, "huge", HUGE_MEMBERS)?;
    write_set(&mut redis, "large0", LARGE_MEMBERS)?;
    for number in 1..LARGE_SETS {
        redis.expect(&format!("COPY large0 large{number} REPLACE"), ":1|")?;
    }
    source.run(&["backup", "--create", &saved])?;
    drop((redis, source));

    let (target, mut redis) = start(TARGET_MIB)?;
    for outcome in ["keys written", "unchanged"] {
        let printed = expect(&target, &["restore", &saved, "--all"], 6, "1 keys were rejected")?;
        let total = format!("{LARGE_SETS} {outcome}");
        let parts = [total.as_str(), "huge: writing this collection needs", "allows 128 MiB"];
        ensure!(parts.iter().all(|part| printed.contains(*part)), "{printed}");
    }
    let peak_mib = peak_rss_bytes(target.node_pid(0))? >> 20;
    println!("peak resident memory: {peak_mib} MiB");
    ensure!(peak_mib < TARGET_MIB, "the node used {peak_mib} MiB, but its limit is {TARGET_MIB} MiB");
    ensure!(
        target.http(0).stat("client_rejections_total/memory")? == 0,
        "a request timed out waiting for memory"
    );
    for number in 0..LARGE_SETS {
        redis.expect(&format!("SCARD large{number}"), &format!(":{LARGE_MEMBERS}|"))?;
    }
    redis.expect("EXISTS huge", ":0|")
}

#[test]
fn status_shows_share_of_running_backup() -> anyhow::Result<()> {
    supervise!();
    let directory = tempfile::tempdir()?;
    let (cluster, mut redis) = start(TARGET_MIB)?;
    cluster.run(&["transfers", "--limit", "1"])?;
    // At that limit, the backup is still running when the test ends it.
    let value = "x".repeat(500_000);
    (0..80).try_for_each(|key| redis.expect(&format!("SET {key} {value}"), "+OK|"))?;
    // The exit code reports that a cluster of one node is not healthy.
    let shows_export = || {
        let printed = String::from_utf8(cluster.command().arg("status").output()?.stdout)?;
        ensure!(printed.contains("(this node)"), "{printed}");
        let shares = printed
            .lines()
            .find_map(|line| line.strip_prefix("background work at this node may use, in MiB/s: "));
        anyhow::Ok(shares.is_some_and(|shares| shares.split(", ").any(|share| share.starts_with("export "))))
    };
    let mut command = cluster.command();
    command.args(["backup", "--create"]).arg(directory.path()).stdout(Stdio::null());
    let backup = ChildGuard(command.spawn().context("cannot start the backup")?);
    wait_for("the status shows the share of the backup", || shows_export().is_ok_and(|is_shown| is_shown))?;
    cluster.http(0).wait_for_status("the backup has most of the limit", |status| {
        let shares = &status.background.shares;
        shares.get("export").is_some_and(|share| *share > 1 << 19) && shares.values().sum::<u64>() <= 1 << 20
    })?;
    drop(backup);
    wait_for("the status omits the idle job", || shows_export().is_ok_and(|is_shown| !is_shown))
}
