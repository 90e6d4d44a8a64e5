//! Tests rolling upgrades and downgrades under client load, which checks that no acknowledged write is lost.
//!
//! Nodes of both releases must interoperate, and a downgraded node must still have all its data, even if it has to
//! replay a log that the newer release wrote. The regular test plays both releases with one binary, by enabling the
//! test-only next version, and also raises the cluster version. `--upgrade-from` uses the binary of an earlier commit, and
//! data of every kind.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, ensure};
use gramme_admin::health_check::CheckCode;
use gramme_base::ClusterVersion;
use gramme_testkit::http::{HttpResponse, JSON};
use gramme_testkit::ports::free_port;
use gramme_testkit::programs::{example, gramme, text};
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, plan_id, supervise, wait_for};
use rustix::process::Signal;
use serde_json::{Value, json};
use xtask::cluster::parameter;

use super::fixtures::check_reads;
use super::fixtures::data::{add_index_queries, write_data, write_type_properties};
use super::lifecycle::hash_files;
use super::ring::Load;

const NODES: usize = 3;
/// The number of requests that must succeed after each step of an upgrade.
const REQUESTS_PER_STEP: u64 = 200;
/// The environment in which a binary with debug assertions supports the test-only next version.
const TEST_NEXT: &[(&str, &str)] = &[("GRAMME_TEST_NEXT_VERSION", "1")];
/// The exit code of a command that was rejected without effect.
const REJECTED: i32 = 4;
/// The exit code of a release that is too old for its cluster.
const TOO_OLD: i32 = 7;
/// The key that the `test_next` client writes.
const NEW_KEY: &str = "/buckets/next/keys/key";

/// A `gramme` binary, and the environment that selects its supported version.
#[derive(Clone, Copy)]
struct Release<'a> {
    program: &'a Path,
    environment: &'a [(&'a str, &'a str)],
}

impl<'a> Release<'a> {
    const fn new(program: &'a Path) -> Self {
        Self { program, environment: &[] }
    }

    /// Runs a command, checks its exit code, and returns its output. Kills the process if it keeps running.
    fn run(self, dev: &TestCluster, args: &[&str], code: i32) -> anyhow::Result<Output> {
        let mut child = Command::new(self.program)
            .args(args)
            .envs(dev.command().get_envs().filter_map(|(name, value)| Some((name, value?))))
            .envs(self.environment.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        if wait_for("the command exits", || !matches!(child.try_wait(), Ok(None))).is_err() {
            child.kill()?;
        }
        let output = child.wait_with_output()?;
        ensure!(output.status.code() == Some(code), "gramme {args:?} must exit with {code}: {output:?}");
        Ok(output)
    }

    fn raise_cluster_version(self, dev: &TestCluster) -> anyhow::Result<()> {
        let staged = String::from_utf8(self.run(dev, &["plan", "upgrade"], 0)?.stdout)?;
        self.run(dev, &["plan", "commit", "--id", plan_id(&staged)?], 0).map(drop)
    }

    /// Runs a command that must fail with `code`, and name the cluster version `old` and its successor.
    fn assert_refuses(self, dev: &TestCluster, args: &[&str], code: i32, old: u64) -> anyhow::Result<()> {
        let message = String::from_utf8(self.run(dev, args, code)?.stderr)?;
        let names_both = [old, old + 1].iter().all(|version| message.contains(&format!("version {version}")));
        ensure!(names_both, "gramme {args:?} must name both versions: {message}");
        Ok(())
    }
}

/// Upgrades a cluster to the test-only next version.
#[test]
fn rolling_upgrade_enables_the_next_version() -> anyhow::Result<()> {
    supervise!();
    let client = &example("test_next");
    let old = Release::new(gramme());
    let new = Release { environment: TEST_NEXT, ..old };
    under_load(old, |dev, load| {
        let version = u64::from(dev.http(0).status()?.cluster_version);
        replace(dev, load, 0, Signal::TERM, new)?;
        replace(dev, load, 1, Signal::TERM, new)?;
        replace(dev, load, 1, Signal::KILL, old)?;
        wait_for_check(dev, CheckCode::MixedVersions)?;
        new.assert_refuses(dev, &["plan", "upgrade"], REJECTED, version)?;
        assert_features_refused(dev, client).context("with mixed versions")?;

        replace(dev, load, 1, Signal::KILL, new)?;
        replace(dev, load, 2, Signal::TERM, new)?;
        wait_for_check(dev, CheckCode::UpgradePending)?;
        assert_features_refused(dev, client).context("while the upgrade is pending")?;

        new.raise_cluster_version(dev)?;
        wait_for("every node has the new cluster version", || {
            (0..NODES).all(|at| {
                dev.http(at).status().is_ok_and(|status| u64::from(status.cluster_version) == version + 1)
            })
        })?;
        assert_features_work(dev, client)?;
        load.wait_for_successes(REQUESTS_PER_STEP)?;

        // A node writes its ring file in the background, after its status has changed.
        wait_for("the ring file has the new cluster version", || {
            ring_file_version(dev, 2) == Some(version + 1)
        })?;
        stop(dev, load, 2, Signal::KILL)?;
        assert_start_refused(dev, 2, old, version)?;
        start(dev, load, 2, new)?;
        assert_join_needs_new_release(dev, old, new, version)?;
        assert_restore_needs_upgrade(dev, old, new, version)
    })
}

/// Returns the cluster version in a node's ring file, which is the byte after the magic number.
fn ring_file_version(dev: &TestCluster, at: usize) -> Option<u64> {
    let bytes = std::fs::read(dev.node_dir(at).join("cluster.ring")).ok()?;
    bytes.strip_prefix(b"GRMRINGF")?.first().copied().map(u64::from)
}

/// Waits until the status of every node has the health check `code`.
fn wait_for_check(dev: &TestCluster, code: CheckCode) -> anyhow::Result<()> {
    let has_check =
        |at| dev.http(at).status().is_ok_and(|status| status.checks.iter().any(|check| check.code == code));
    wait_for(&format!("the status reports {code:?}"), || (0..NODES).all(has_check))
}

/// Sends the new put option and the new command through the native client, and returns one line for each.
fn use_native_features(dev: &TestCluster, client: &Path) -> anyhow::Result<String> {
    let output = Command::new(client).arg(dev.cluster_json()).stdin(Stdio::null()).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

fn set_new_property(dev: &TestCluster, at: usize) -> anyhow::Result<HttpResponse> {
    dev.http(at).send("PUT", "/buckets/next/props", JSON, br#"{"props": {"test_next": true}}"#)
}

fn assert_features_refused(dev: &TestCluster, client: &Path) -> anyhow::Result<()> {
    let results = use_native_features(dev, client)?;
    ensure!(results.matches("nothing was changed").count() == 2, "{results}");
    for at in 0..NODES {
        set_new_property(dev, at)?.assert_error(400, "bad-property")?;
    }
    assert_redis_command_refused(dev)?;
    dev.http(0).get(NEW_KEY)?.assert_status(404).map(drop)
}

/// Checks that no part of a block or script with the new command is applied, whichever node coordinates its key.
fn assert_redis_command_refused(dev: &TestCluster) -> anyhow::Result<()> {
    // The first node runs the new release.
    let mut client = RawClient::connect(dev.redis(0))?;
    for key in (0..12).map(|number| format!("next:{number}")) {
        let call = "redis.call('testnext',KEYS[1])";
        for commands in [
            format!("MULTI\nSET {key} 1\nGET {key}\nTESTNEXT {key}\nEXEC"),
            format!("MULTI\nSET {key} 1\nTESTNEXT other\nEXEC"),
            format!("WATCH {key}\nMULTI\nSET {key} 1\nTESTNEXT {key}\nEXEC"),
            format!("MULTI\nSET {key} 1\nEVAL {call} 1 {key}\nEXEC"),
            format!("EVAL redis.call('set',KEYS[1],1)_SP_{call} 1 {key}"),
        ] {
            let replies = client.query(&commands)?;
            client
                .expect(&format!("EXISTS {key}"), ":0|")
                .with_context(|| format!("{commands}: {replies}"))?;
            ensure!(replies.contains("nothing was changed"), "{commands}: {replies}");
        }
    }
    Ok(())
}

fn assert_features_work(dev: &TestCluster, client: &Path) -> anyhow::Result<()> {
    let results = use_native_features(dev, client)?;
    ensure!(results.starts_with("stored\n[Ok(Number("), "{results}");
    let mut redis = RawClient::connect(dev.redis(0))?;
    let block = "MULTI\nSET next 1\nGET next\nTESTNEXT next\nEXEC";
    wait_for("a block can use the new command", || {
        redis.query(block).is_ok_and(|replies| replies.contains("*3|+OK|$1|1|:"))
    })?;
    set_new_property(dev, 0)?.assert_status(204)?;
    // The property forbids deletes.
    dev.http(1).send("DELETE", NEW_KEY, &[], b"")?.assert_error(403, "read-only")?;
    dev.http(2).get(NEW_KEY)?.assert_status(200)?.assert_body(b"new").map(drop)
}

/// Checks that the old release refuses the directory of a stopped node without changing any file.
fn assert_start_refused(dev: &TestCluster, at: usize, old: Release<'_>, version: u64) -> anyhow::Result<()> {
    let directory = dev.node_dir(at);
    let before = hash_files(&directory)?;
    let config = text(&directory.join("gramme.toml"));
    for command in [&["node"][..], &["token", "create"], &["certificate", "renew"]] {
        old.assert_refuses(dev, &[command, &["--config", &config]].concat(), TOO_OLD, version)?;
    }
    // `gramme init` archives the files of a removed node.
    let marker = directory.join("cluster.removed");
    std::fs::write(&marker, "removed")?;
    old.assert_refuses(dev, &["init", "--config", &config], TOO_OLD, version)?;
    std::fs::remove_file(marker)?;
    // `gramme dev` writes new ports to the configuration.
    let parent = tempfile::tempdir()?;
    let port = free_port()?.to_string();
    std::os::unix::fs::symlink(&directory, parent.path().join("n1"))?;
    old.assert_refuses(dev, &["dev", "--dir", &text(parent.path()), "--http-port", &port], TOO_OLD, version)?;
    ensure!(hash_files(&directory)? == before, "the old release changed the node's files");
    Ok(())
}

/// Checks that the old release cannot join, and that its attempt does not use up the token.
fn assert_join_needs_new_release(
    dev: &TestCluster,
    old: Release<'_>,
    new: Release<'_>,
    version: u64,
) -> anyhow::Result<()> {
    let host = text(&dev.node_dir(0).join("gramme.toml"));
    let token = String::from_utf8(new.run(dev, &["token", "create", "--config", &host], 0)?.stdout)?;
    let directory = tempfile::tempdir()?;
    // Each attempt has its own directory and therefore its own key, because a key may redeem a token repeatedly.
    let configure = |name: &str| {
        let path = directory.path().join(name).join("gramme.toml");
        std::fs::create_dir(directory.path().join(name))?;
        let http = free_port()?;
        let quic = free_port()?;
        let addresses = format!("http_addr = \"127.0.0.1:{http}\"\nquic_addr = \"127.0.0.1:{quic}\"\n");
        std::fs::write(&path, format!("name = \"{name}\"\n{addresses}"))?;
        anyhow::Ok(text(&path))
    };
    old.assert_refuses(dev, &["join", "--config", &configure("old")?, token.trim()], TOO_OLD, version)?;
    new.run(dev, &["join", "--config", &configure("new")?, token.trim()], 0).map(drop)
}

/// Checks that a backup of the upgraded cluster is restored into another cluster only after its upgrade.
fn assert_restore_needs_upgrade(
    dev: &TestCluster,
    old: Release<'_>,
    new: Release<'_>,
    version: u64,
) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let restore = ["restore", &text(directory.path())];
    new.run(dev, &["backup", "--create", restore[1]], 0)?;
    let mut other = TestCluster::builder(1).binary(old.program).start()?;
    old.assert_refuses(&other, &restore, TOO_OLD, version)?;
    new.assert_refuses(&other, &restore, REJECTED, version)?;
    other.http(0).get(NEW_KEY)?.assert_status(404)?;
    other.stop(0, Signal::TERM)?;
    other.restart_with_environment(0, new.program, &[], new.environment)?;
    other.wait_until_ready()?;
    new.raise_cluster_version(&other)?;
    new.run(&other, &restore, 0)?;
    other.http(0).get(NEW_KEY)?.assert_status(200)?.assert_body(b"new").map(drop)
}

/// Upgrades a cluster from the binary `previous`, downgrades it, upgrades it again, and raises the cluster version.
fn run_from(previous: &Path, gramme: &Path) -> anyhow::Result<()> {
    println!("upgrading from {} to {}", version(previous)?, version(gramme)?);
    let old = Release::new(previous);
    let new = Release::new(gramme);
    under_load(old, |dev, load| {
        let mut reads = Vec::new();
        write_type_properties(dev, &mut reads)?;
        write_all_kinds(dev, "engine", &mut reads)?;
        let step = |dev: &mut TestCluster, at, signal, release: Release<'_>, reads: &[Value]| {
            println!("restarting node {} with {}", at + 1, release.program.display());
            replace(dev, load, at, signal, release)?;
            load.wait_for_progress()?;
            check_reads(dev, &json!(reads))
        };
        // Each release replays a log of the other on the first node.
        step(dev, 0, Signal::KILL, new, &reads)?;
        write_all_kinds(dev, "log", &mut reads)?;
        add_index_queries(&mut reads);
        step(dev, 0, Signal::KILL, old, &reads)?;
        for release in [new, old, new] {
            (0..NODES).try_for_each(|at| step(dev, at, Signal::TERM, release, &reads))?;
        }

        let is_latest =
            |at| dev.http(at).status().is_ok_and(|status| status.cluster_version == ClusterVersion::LATEST.0);
        if !is_latest(0) {
            wait_for_check(dev, CheckCode::UpgradePending)?;
            new.raise_cluster_version(dev)?;
            wait_for("every node has the new cluster version", || (0..NODES).all(is_latest))?;
        }
        check_reads(dev, &json!(reads))?;
        step(dev, 0, Signal::KILL, new, &reads)
    })
}

/// Writes one key of every kind under `name`, and adds the reads that check them.
fn write_all_kinds(dev: &TestCluster, name: &str, reads: &mut Vec<Value>) -> anyhow::Result<()> {
    let mut same_cluster_reads = Vec::new();
    write_data(dev, name, reads, &mut same_cluster_reads)?;
    reads.extend(same_cluster_reads);
    Ok(())
}

/// Bootstraps a cluster with the release `first`, and runs `steps` while clients write and verify keys.
fn under_load(
    first: Release<'_>,
    steps: impl FnOnce(&mut TestCluster, &Load) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut dev = TestCluster::builder(NODES).binary(first.program).start()?;
    let load = Load::start(&dev)?;
    let result = load.wait_for_successes(REQUESTS_PER_STEP).and_then(|()| steps(&mut dev, &load));
    let summary = load.stop();
    result?;
    println!("{}", summary?);
    Ok(())
}

/// Stops a node with `signal`, and starts `release` on the same data.
fn replace(
    dev: &mut TestCluster,
    load: &Load,
    at: usize,
    signal: Signal,
    release: Release<'_>,
) -> anyhow::Result<()> {
    stop(dev, load, at, signal)?;
    start(dev, load, at, release)
}

fn stop(dev: &mut TestCluster, load: &Load, at: usize, signal: Signal) -> anyhow::Result<()> {
    load.remove_node(dev.address(at));
    dev.stop(at, signal)
}

/// Starts a stopped node, and waits until clients make progress again.
fn start(dev: &mut TestCluster, load: &Load, at: usize, release: Release<'_>) -> anyhow::Result<()> {
    let Release { program, environment } = release;
    load.record_kill();
    dev.restart_with_environment(at, program, &[], environment)?;
    dev.wait_until_ready()
        .with_context(|| format!("starting {} on node {} with {environment:?}", program.display(), at + 1))?;
    load.set_nodes(dev);
    load.wait_for_successes(REQUESTS_PER_STEP)
}

fn version(gramme: &Path) -> anyhow::Result<String> {
    let output = Command::new(gramme).arg("--version").stdin(Stdio::null()).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

#[test]
#[ignore = "run by `cargo xtask cluster --upgrade-from`"]
fn upgrade_and_downgrade_lose_no_write() -> anyhow::Result<()> {
    supervise!();
    run_from(&parameter::<PathBuf>("PREVIOUS")?, gramme())
}
