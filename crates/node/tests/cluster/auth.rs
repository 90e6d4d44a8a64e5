//! Tests that nodes reject invalid credentials.
//!
//! Over HTTP, these are missing, wrong, revoked and expired secrets. Over QUIC, they are expired certificates
//! and certificates from another cluster.

use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_testkit::http::HttpClient;
use gramme_testkit::programs::text;
use gramme_testkit::{TestCluster, supervise, wait_for};
use serde_json::json;

use crate::unsafe_recovery::{is_served, write_cluster_json};

/// The methods and paths of HTTP requests that must be rejected without valid credentials.
const PROTECTED_REQUESTS: [(&str, &str); 12] = [
    ("GET", "/"),
    ("GET", "/buckets/fruit/keys/apple"),
    ("PUT", "/buckets/fruit/keys/apple"),
    ("DELETE", "/buckets/fruit/keys/apple"),
    ("GET", "/buckets/fruit/keys?keys=true"),
    ("GET", "/buckets?buckets=true"),
    ("GET", "/metrics"),
    ("GET", "/admin/status"),
    ("GET", "/admin/explain/fruit/apple"),
    ("GET", "/admin/backup/objects?partition=0&partition_count=400"),
    ("GET", "/admin/users"),
    ("POST", "/admin/plan/commit"),
];

#[test]
fn http_rejects_invalid_secrets() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let node = cluster.http(0);
    let user = |args: &[&str]| cluster.admin(0, &[&["user"], args].concat());
    let admin = user(&["add", "ada", "--role", "admin"])?;
    node.send("PUT", "/buckets/fruit/keys/apple", &secret(&bearer(&admin)), b"red")?.assert_status(204)?;
    let revoked = user(&["add", "eve", "--role", "admin"])?;
    user(&["remove", "eve"])?;
    let replaced = user(&["add", "bob", "--role", "admin"])?;
    user(&["rotate-secret", "bob"])?;
    let expired = user(&["add", "joe", "--role", "admin", "--ttl", "1s"])?;
    wait_for("the secret expires", || {
        node.send("GET", "/admin/status", &[("authorization", &bearer(&expired))], b"")
            .is_ok_and(|response| response.status == 401)
    })?;
    for wrong in ["", "guess", &revoked, &replaced, &expired] {
        assert_unauthorized(&node, wrong).with_context(|| format!("with the secret '{wrong}'"))?;
    }
    let other = user(&["add", "web", "--role", "write", "--bucket", "session*"])?;
    // This user can read the cluster status, but not other buckets, backups or the user list.
    for (method, path) in PROTECTED_REQUESTS
        .into_iter()
        .filter(|(_, path)| path.contains("fruit") || path.contains("backup") || path.contains("users"))
    {
        let response = node.send(method, path, &secret(&bearer(&other)), b"x")?;
        response.assert_status(403).with_context(|| format!("{method} {path} as a user without access"))?;
    }
    node.send("GET", "/buckets/fruit/keys/apple", &secret(&bearer(&admin)), b"")?
        .assert_status(200)?
        .assert_body(b"red")
        .map(drop)
}

fn bearer(secret: &str) -> String {
    format!("Bearer {secret}")
}

fn secret(authorization: &str) -> [(&str, &str); 2] {
    [("authorization", authorization), ("content-type", "application/json")]
}

fn assert_unauthorized(node: &HttpClient, wrong: &str) -> anyhow::Result<()> {
    // Send the requests concurrently, because the node delays each rejection.
    std::thread::scope(|scope| {
        let requests: Vec<_> = PROTECTED_REQUESTS
            .iter()
            .map(|(method, path)| {
                scope.spawn(move || {
                    node.send(method, path, &secret(&bearer(wrong)), b"x")?
                        .assert_status(401)
                        .with_context(|| format!("{method} {path}"))
                })
            })
            .collect();
        requests.into_iter().try_for_each(|requests| match requests.join() {
            Ok(response) => response.map(drop),
            Err(_) => anyhow::bail!("a request panicked"),
        })
    })
}

#[test]
fn quic_rejects_foreign_and_expired_certificates() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let other = TestCluster::start(1)?;
    let credentials = |directory: &std::path::Path, cert: &str, key: &str| json!({ "cert": directory.join(cert), "key": directory.join(key) });
    let foreign = other.node_dir(0);
    ensure!(is_served(&write_cluster_json(&cluster, &json!({}))?)?, "the cluster's own client was rejected");
    let certificate = ["certificate", "issue-client", "joe", "--ttl", "1s", "--dir"];
    let short = cluster.state.path().join("short");
    cluster.admin(0, &[&certificate[..], &[&text(&short)]].concat())?;
    // Wait for the certificate to expire.
    std::thread::sleep(Duration::from_secs(2));
    for (who, with) in [
        ("a node of another cluster", credentials(&foreign, "node.pem", "node.key")),
        (
            "a client of another cluster",
            credentials(
                foreign.parent().context("the node directory has no parent")?,
                "client.pem",
                "client.key",
            ),
        ),
        ("a client with an expired certificate", credentials(&short, "client.pem", "client.key")),
    ] {
        ensure!(!is_served(&write_cluster_json(&cluster, &with)?)?, "{who} was accepted");
    }
    Ok(())
}
