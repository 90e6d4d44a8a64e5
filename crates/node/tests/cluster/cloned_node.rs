//! Tests duplicate node identity detection by starting a second process on a copy of a running node's
//! directory.
//!
//! The older process must continue to serve, the newer one must be rejected, and both must report the
//! conflict.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};
use gramme_testkit::http::HttpClient;
use gramme_testkit::ports::free_port;
use gramme_testkit::programs::{gramme, text};
use gramme_testkit::{TestCluster, supervise, wait_for};
use xtask::run::{ChildGuard, succeeds};

#[test]
fn clone_is_rejected_and_original_keeps_serving() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    write(&cluster, "before")?;
    // The node with the lowest ID connects to all others, and so does its clone.
    let first = (0..cluster.nodes()).min_by_key(|at| cluster.node_id(*at).ok());
    let first = first.context("the cluster has no nodes")?;
    let (copy, http) = start_clone(&cluster, first)?;
    wait_for("the clone reports the duplicate identity", || duplicate_identity(&http).is_some())?;
    wait_for("the original reports the duplicate identity", || {
        duplicate_identity(&cluster.http(first)).is_some()
    })?;
    // The original and the other nodes still serve requests.
    write(&cluster, "beside")?;
    wait_for("the clone reports that it is not ready", || {
        http.get("/readyz").is_ok_and(|response| response.status == 503)
    })?;
    let refused = http.put("/buckets/copies/keys/copy", &[], b"x")?;
    ensure!(refused.status == 503, "the clone did not reject a put: {}", refused.status);
    drop(copy);
    write(&cluster, "after")?;
    wait_for("the original stops reporting the duplicate identity", || {
        duplicate_identity(&cluster.http(first)).is_none()
    })
}

fn duplicate_identity(http: &HttpClient) -> Option<String> {
    http.status().ok()?.identity_conflict
}

fn write(cluster: &TestCluster, key: &str) -> anyhow::Result<()> {
    for at in 0..cluster.nodes() {
        let path = format!("/buckets/copies/keys/{key}-{at}");
        cluster
            .http(at)
            .put(&format!("{path}?w=3"), &[], b"x")?
            .assert_status(204)
            .with_context(|| path.clone())?;
        cluster.http(at).get(&format!("{path}?r=3"))?.assert_status(200)?;
        ensure!(cluster.http(at).get("/readyz")?.status == 200, "node {at} is not ready");
    }
    Ok(())
}

/// Copies a running node's directory, and starts a second process from the copy on different ports.
fn start_clone(cluster: &TestCluster, at: usize) -> anyhow::Result<(ChildGuard, HttpClient)> {
    let original = cluster.node_dir(at);
    let copied = cluster.node_dir(at).with_file_name("copy");
    let cp = succeeds("cp", &["-r", "-p", &text(&original), &text(&copied)]);
    ensure!(cp, "cannot copy the node directory");
    let settings = copied.join("gramme.toml");
    let mut text = std::fs::read_to_string(&settings)?;
    let mut http = cluster.http(at).endpoint().clone();
    http.address = format!("127.0.0.1:{}", free_port()?);
    for (name, address) in [
        ("http_addr", http.address.clone()),
        ("redis_addr", String::new()),
        ("quic_addr", format!("127.0.0.1:{}", free_port()?)),
    ] {
        text = with_setting(&text, name, &address).with_context(|| format!("{name} is missing in {text}"))?;
    }
    std::fs::write(&settings, text)?;
    Ok((ChildGuard(spawn(&settings, &copied.join("copy.log"))?), HttpClient::new(&http)))
}

/// Returns the configuration `text` with the setting `name` changed to `value`, or `None` if the setting is
/// absent.
fn with_setting(text: &str, name: &str, value: &str) -> Option<String> {
    let line = text.lines().find(|line| line.split('=').next().is_some_and(|left| left.trim() == name))?;
    Some(text.replace(line, &format!("{name} = \"{value}\"")))
}

fn spawn(settings: &Path, log: &Path) -> anyhow::Result<Child> {
    let log = std::fs::File::create(log)?;
    let mut command = Command::new(gramme());
    command.args(["node", "--config"]).arg(settings).stdin(Stdio::null());
    command.stdout(log.try_clone()?).stderr(log).spawn().context("cannot start the clone")
}
