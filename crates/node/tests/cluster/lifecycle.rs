//! Tests node startup and shutdown, certificate reloads, file permissions and corrupt stores.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use gramme_testkit::ports::free_port;
use gramme_testkit::processes::{has_exited, send};
use gramme_testkit::programs::gramme;
use gramme_testkit::supervisor::log_directory;
use gramme_testkit::{TestCluster, supervise, wait_for};
use rustix::process::Signal;

#[test]
fn waiting_node_replaces_rejected_join_token() -> anyhow::Result<()> {
    supervise!();
    let issuer = TestCluster::start(1)?;
    let token = issuer.admin(0, &["token", "create"])?;
    TestCluster::builder(1).configure()?.admin(0, &["join", &token])?;
    let mut waiting = TestCluster::builder(1).setting("join_token_file", "'token'").configure()?;
    let file = waiting.node_dir(0).join("token");
    std::fs::write(&file, token)?;
    waiting.restart(0)?;
    let count = |text| std::fs::read_to_string(issuer.log(0)).unwrap_or_default().matches(text).count();
    wait_for("the token is rejected", || count("denied a join request") > 0)?;
    // The node reads the file every second.
    std::thread::sleep(std::time::Duration::from_secs(3));
    std::fs::write(&file, issuer.admin(0, &["token", "create"])?)?;
    wait_for("the node joins", || count("a node has joined") == 2)?;
    ensure!(count("denied a join request") == 1, "the token was tried again");
    Ok(())
}

#[test]
fn starting_node_survives_sighup() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::builder(1).setting("join_token_file", "'token'").configure()?;
    cluster.restart(0)?;
    let log = cluster.log(0);
    wait_for("the node waits for a cluster", || {
        std::fs::read_to_string(&log).is_ok_and(|log| log.contains("waiting for `gramme init`"))
    })?;
    send(cluster.node_pid(0), Signal::HUP)?;
    cluster.admin(0, &["init", "--cluster", "shop"])?;
    wait_for("the node is ready", || cluster.admin(0, &["status", "--ready"]).is_ok())
}

#[test]
fn named_directory_persists_cluster() -> anyhow::Result<()> {
    supervise!();
    let parent = log_directory()?;
    let directory = parent.path().join("kept");
    let mut dev = TestCluster::builder(3).directory(&directory).start_dev(&[])?;
    let addresses: Vec<_> = (0..3).map(|at| dev.address(at).to_owned()).collect();
    dev.http(0).put("/buckets/kept/keys/k", &[], b"kept")?.assert_status(204)?;
    let pids: Vec<u32> = (0..3).map(|at| dev.node_pid(at)).collect();
    let process = std::fs::read_to_string(format!("/proc/{}/status", pids[0]))?;
    ensure!(process.contains("THP_enabled:\t0"), "the node uses transparent huge pages");
    let status = dev.shutdown(Signal::TERM)?;
    ensure!(status.success(), "gramme dev exited with {status}");
    ensure!(pids.iter().all(|&pid| has_exited(pid)), "a node outlived gramme dev");
    // Another cluster may have the ports by now, so commands must not try them.
    let mut put = Command::new(gramme());
    let put = put.args(["put", "kept/k", "lost"]).env("XDG_STATE_HOME", dev.state.path()).output()?;
    let is_refused = String::from_utf8_lossy(&put.stderr).contains("`gramme dev` is not running");
    ensure!(put.status.code() == Some(3) && is_refused, "{put:?}");
    drop(dev);
    ensure!(directory.is_dir(), "a directory given with --dir must not be removed");

    // The cluster starts even if one node's directory is missing.
    std::fs::remove_dir_all(directory.join("n3"))?;
    let mut dev = TestCluster::builder(0).directory(&directory).start_dev(&[])?;
    let again: Vec<_> = (0..2).map(|at| dev.address(at).to_owned()).collect();
    ensure!(addresses[..2] == again, "the ports changed after the restart");
    dev.http(1).get("/buckets/kept/keys/k")?.assert_status(200)?.assert_body(b"kept")?;
    dev.shutdown(Signal::INT)?;
    drop(dev);

    // The options move a cluster whose port another program has taken.
    let _taken = TcpListener::bind(&addresses[0])?;
    let mut port = free_port()?;
    while free_port()? != port + 1 {
        port = free_port()?;
    }
    let args = ["--http-port", &port.to_string(), "--listen", "0.0.0.0"];
    let dev = TestCluster::builder(0).directory(&directory).start_dev(&args)?;
    ensure!(dev.address(0) == format!("127.0.0.1:{port}").as_str(), "the port did not change");
    dev.http(1).get("/buckets/kept/keys/k")?.assert_status(200)?.assert_body(b"kept")?;
    drop(dev);

    for args in [["--nodes", "5"], ["--zones", "a,b"]] {
        let refused = Command::new(gramme()).args(["dev", "--dir"]).arg(&directory).args(args).output()?;
        ensure!(refused.status.code() == Some(2), "{args:?}: {refused:?}");
    }
    let refused = Command::new(gramme()).args(["dev", "--dir"]).arg("/usr").output()?;
    ensure!(!refused.status.success(), "gramme dev must reject a directory with unrelated files");
    Ok(())
}

/// Checks that a restarted node serves the first request that it accepts, as clients expect during a rolling
/// restart.
#[test]
fn first_request_after_restart_succeeds_on_idle_machine() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    let http = cluster.http(0);
    http.put("/buckets/b/keys/k", &[], b"there")?.assert_status(204)?;
    for round in 0..10 {
        cluster.stop(0, Signal::TERM)?;
        cluster.restart(0)?;
        let mut first = None;
        wait_for("the node accepts connections", || {
            first = http.get("/buckets/b/keys/k").ok();
            first.is_some()
        })?;
        first
            .context("no response was received")?
            .assert_status(200)
            .with_context(|| format!("round {round}"))?
            .assert_body(b"there")?;
    }
    Ok(())
}

#[test]
fn nodes_exit_with_dev_process() -> anyhow::Result<()> {
    supervise!();
    let mut dev = TestCluster::dev(gramme(), 3)?;
    let pids: Vec<u32> = (0..3).map(|at| dev.node_pid(at)).collect();
    // `gramme dev` keeps running when a node dies.
    dev.kill(0)?;
    ensure!(!has_exited(dev.pid()), "gramme dev must keep running when a node is killed");
    dev.shutdown(Signal::KILL)?;
    wait_for("the nodes exit", || pids.iter().all(|&pid| has_exited(pid)))
}

#[test]
fn dev_kill_does_not_signal_a_reused_process_id() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::dev(gramme(), 1)?;
    let node = dev.node_pid(0);
    let mut unrelated = Command::new("sleep").arg("600").spawn()?;
    let description = std::fs::read_to_string(dev.cluster_json())?;
    let outdated = description.replace(&format!("\"pid\": {node}"), &format!("\"pid\": {}", unrelated.id()));
    ensure!(outdated != description);
    std::fs::write(dev.cluster_json(), outdated)?;
    let mut kill = Command::new(gramme());
    kill.args(["dev", "kill", "n1", "--dir"]).arg(dev.cluster_json().with_file_name(""));
    let first = kill.output()?;
    let was_signaled = unrelated.try_wait()?.is_some();
    unrelated.kill()?;
    unrelated.wait()?;
    ensure!(first.status.success() && has_exited(node) && !was_signaled, "{first:?}");
    ensure!(kill.output()?.status.code() == Some(4), "the node is no longer running");
    Ok(())
}

/// Checks that `gramme dev start` works while another node's directory is missing and after it is restored.
///
/// The command must warn if the started node is the only one running, because that node is not
/// quorum-eligible.
#[test]
fn dev_start_restarts_nodes() -> anyhow::Result<()> {
    supervise!();
    let mut dev = TestCluster::dev(gramme(), 3)?;
    (0..3).try_for_each(|at| dev.kill(at))?;
    let start = |name: &str, is_eligible: bool| {
        let mut start = Command::new(gramme());
        start.args(["dev", "start", name, "--dir"]).arg(dev.cluster_json().with_file_name(""));
        let output = start.output()?;
        ensure!(output.status.success() && output.stdout.ends_with(b"again\n") == is_eligible, "{output:?}");
        Ok(())
    };
    let home = dev.node_dir(0);
    let moved = dev.node_dir(0).with_file_name("away");
    std::fs::rename(&home, &moved)?;
    start("n2", false)?;
    std::os::unix::fs::symlink(&moved, &home)?;
    start("n3", true)?;
    start("n1", true)
}

/// Checks that both zones accept writes during `gramme dev isolate`.
///
/// The network partition lasts until it is healed or `gramme dev` exits. Rejected commands change nothing.
#[test]
fn zones_stay_available_during_network_partition() -> anyhow::Result<()> {
    supervise!();
    let parent = log_directory()?;
    let directory = parent.path().join("kept");
    let args = ["--nodes", "2", "--zones", "a,b"];
    let run = |words: &str, code: i32| {
        let mut command = Command::new(gramme());
        let output = command.arg("dev").args(words.split(' ')).arg("--dir").arg(&directory).output()?;
        ensure!(output.status.code() == Some(code), "{words}: {output:?}");
        Ok(String::from_utf8(output.stderr)?)
    };
    let dev = TestCluster::builder(0).directory(&directory).start_dev(&args)?;
    [("isolate a c", 1), ("isolate a n2", 2), ("add", 2), ("isolate b", 0), ("add", 4), ("remove n2", 4)]
        .into_iter()
        .try_for_each(|(words, code)| run(words, code).map(drop))?;
    for (at, path) in ["/buckets/b/keys/k", "/types/grouped/buckets/b/keys/k"].into_iter().enumerate() {
        dev.http(at).put(path, &[], b"x")?.assert_status(204)?;
        dev.http(1 - at).get(path)?.assert_status(404)?;
    }
    drop(dev);
    run("heal", 3)?;
    let mut dev = TestCluster::builder(0).directory(&directory).start_dev(&args)?;
    dev.http(1).get("/buckets/b/keys/k?r=2")?.assert_status(200)?.assert_body(b"x")?;
    dev.kill(1)?;
    std::fs::remove_dir_all(dev.node_dir(1).join("data"))?;
    let stderr = run("start n2", 4)?;
    ensure!(stderr.contains("--lost-disk") && stderr.contains("gramme node --config"), "{stderr}");
    Ok(())
}

/// Checks that a node reloads its certificates on SIGHUP, and keeps serving with the old ones if the new ones
/// are invalid.
#[test]
fn certificates_reload_on_sighup() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let certificate = cluster.node_dir(0).join("node.pem");
    let own = std::fs::read(&certificate)?;
    let others = std::fs::read(cluster.node_dir(1).join("node.pem"))?;
    let log = cluster.log(0);
    for (bytes, words) in [
        (others.as_slice(), "cannot reload the certificates"),
        (b"nothing", "cannot reload the certificates"),
        (&own, "reloaded the certificates"),
    ] {
        std::fs::write(&certificate, bytes)?;
        let before = std::fs::metadata(&log)?.len() as usize;
        send(cluster.node_pid(0), Signal::HUP)?;
        wait_for(words, || {
            std::fs::read(&log).is_ok_and(|log| String::from_utf8_lossy(&log[before..]).contains(words))
        })?;
        cluster.http(0).put("/buckets/b/keys/k?w=3", &[], b"x")?.assert_status(204)?;
    }
    Ok(())
}

#[test]
fn node_serves_and_stops_while_read_of_certificate_hangs() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(1)?;
    let pipe = cluster.node_dir(0).join("pipe");
    let certificate = cluster.node_dir(0).join("node.pem");
    ensure!(Command::new("mkfifo").arg(&pipe).status()?.success(), "cannot create a pipe");
    std::fs::rename(pipe, &certificate)?;
    // This returns when the node has opened the pipe, whose read then waits for data.
    let _writer = std::fs::File::options().write(true).open(certificate)?;
    cluster.http(0).put("/buckets/b/keys/k", &[], b"x")?.assert_status(204)?;
    cluster.stop(0, Signal::TERM)
}

#[test]
fn files_must_be_private() -> anyhow::Result<()> {
    supervise!();
    let parent = log_directory()?;
    let directory = parent.path().join("private");
    let mut dev = TestCluster::builder(1).directory(&directory).start_dev(&[])?;
    let node = dev.node_dir(0);
    dev.shutdown(Signal::TERM)?;
    let mode = |path: &Path| anyhow::Ok(std::fs::metadata(path)?.permissions().mode() & 0o777);
    for path in [&directory, &node, &node.join("data")] {
        ensure!(mode(path)? == 0o700, "{}: {:o}", path.display(), mode(path)?);
    }
    for name in ["node.key", "cluster.ring", "data/MANIFEST"] {
        ensure!(mode(&node.join(name))? == 0o600, "{name}: {:o}", mode(&node.join(name))?);
    }
    for (name, right, wrong) in
        [("node.key", 0o600, 0o660), ("cluster.ring", 0o600, 0o604), ("data", 0o700, 0o755)]
    {
        let set = |mode| std::fs::set_permissions(node.join(name), std::fs::Permissions::from_mode(mode));
        set(wrong)?;
        let refused = start_node(&node, &[])?;
        ensure!(refused.contains("its mode to 0"), "{name}: {refused}");
        set(right)?;
    }
    Ok(())
}

/// Starts a node that is expected to fail, and returns its output.
fn start_node(node: &Path, more: &[&str]) -> anyhow::Result<String> {
    let output = Command::new(gramme())
        .args(["node", "--config"])
        .arg(node.join("gramme.toml"))
        .args(more)
        .output()
        .context("cannot start gramme node")?;
    ensure!(!output.status.success(), "the node started, but should have failed");
    Ok(String::from_utf8_lossy(&output.stderr).into_owned() + &String::from_utf8_lossy(&output.stdout))
}

/// Checks that a node does not start if missing store files mean that it may have lost acknowledged writes.
#[test]
fn corrupt_store_prevents_startup() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(1)?;
    for key in 0..20 {
        cluster.http(0).put(&format!("/buckets/b/keys/{key}"), &[], b"x")?.assert_status(204)?;
    }
    let node = cluster.node_dir(0);
    cluster.stop(0, Signal::TERM)?;
    let data = node.join("data");
    let moved = node.join("away");
    for (part, words) in [("MANIFEST", "may lack acknowledged writes"), ("IDENTITY", "holds no store")] {
        std::fs::rename(data.join(part), &moved)?;
        std::fs::remove_file(data.join(part).with_extension("copy"))?;
        let refused = start_node(&node, &[])?;
        ensure!(refused.contains(words), "{part}: {refused}");
        // `--lost-disk` must not overwrite an incomplete store, which may hold the only replica of some data.
        let refused = start_node(&node, &["--lost-disk"])?;
        let words = if part == "IDENTITY" { "not empty" } else { "contains a store" };
        ensure!(refused.contains(words), "{part}: {refused}");
        // The copy is enough.
        std::fs::rename(&moved, data.join(part).with_extension("copy"))?;
    }
    // If the whole directory is missing, the disk may be lost, so the node must not start with a new store.
    std::fs::rename(&data, &moved)?;
    let refused = start_node(&node, &[])?;
    ensure!(refused.contains("holds no store"), "{refused}");
    std::fs::rename(&moved, &data)?;
    cluster.restart(0)?;
    cluster.wait_until_ready()?;
    cluster.http(0).get("/buckets/b/keys/7")?.assert_status(200)?.assert_body(b"x")?;
    Ok(())
}

/// Checks that a node refuses intact files of a newer version without changing any file, even with `--lost-disk`.
#[test]
fn newer_files_prevent_startup() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(1)?;
    cluster.http(0).put("/buckets/b/keys/k", &[], b"x")?.assert_status(204)?;
    let node = cluster.node_dir(0);
    cluster.stop(0, Signal::TERM)?;
    let segment = hash_files(&node.join("data/log"))?.pop_last().context("no log segment")?.0;
    // Each file, the offset of its version, and the offset of its checksum unless that is at the end.
    let files = ["data/IDENTITY", "data/MANIFEST", "cluster.ring"].map(|name| (node.join(name), 8, None));
    for (path, version_at, checksum_at) in files.into_iter().chain([(segment, 7, Some(40))]) {
        let original = std::fs::read(&path)?;
        let mut bytes = original.clone();
        bytes[version_at] += 1;
        let end = checksum_at.unwrap_or(bytes.len() - 4);
        let checksum = crc32fast::hash(&bytes[..end]);
        bytes[end..end + 4].copy_from_slice(&checksum.to_le_bytes());
        std::fs::write(&path, bytes)?;
        let before = hash_files(&node)?;
        for more in [None, Some("--lost-disk")] {
            let mut command = Command::new(gramme());
            let output =
                command.args(["node", "--config"]).arg(node.join("gramme.toml")).args(more).output()?;
            let name = path.display();
            let stderr = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.code() == Some(7), "{name}: {output:?}");
            ensure!(stderr.contains("was written by a newer version of Gramme"), "{name}: {stderr}");
            ensure!(!stderr.contains("--lost-disk"), "{name}: {stderr}");
            ensure!(hash_files(&node)? == before, "{name}: the node changed its files");
        }
        std::fs::write(&path, original)?;
    }
    Ok(())
}

/// Returns a hash of each file below `directory`.
pub(super) fn hash_files(directory: &Path) -> anyhow::Result<BTreeMap<PathBuf, u64>> {
    let mut hashes = BTreeMap::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            hashes.extend(hash_files(&path)?);
        } else {
            let mut hasher = DefaultHasher::new();
            hasher.write(&std::fs::read(&path)?);
            hashes.insert(path, hasher.finish());
        }
    }
    Ok(hashes)
}
