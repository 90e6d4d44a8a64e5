//! Tests that nodes reject invalid credentials, and keep users apart.
//!
//! Over HTTP, invalid credentials are missing, wrong, revoked and expired secrets. Over QUIC, they are expired certificates
//! and certificates from another cluster.

use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_testkit::http::HttpClient;
use gramme_testkit::programs::text;
use gramme_testkit::redis::{RawClient, subscribe};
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
    let node = without_pool(&cluster);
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
    let warns_of_expired_secret = || -> anyhow::Result<bool> {
        let status =
            node.send("GET", "/admin/status", &secret(&bearer(&admin)), b"")?.assert_status(200)?.json()?;
        Ok(status["checks"].as_array().into_iter().flatten().any(|check| check["code"] == "secret-expired"))
    };
    wait_for("the status warns", || warns_of_expired_secret().unwrap_or(false))?;
    user(&["remove", "joe"])?;
    wait_for("the warning ends", || warns_of_expired_secret().is_ok_and(|warns| !warns))?;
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

/// Returns a client of the first node that opens a connection for each request.
///
/// The node closes an idle connection whose credential is revoked. A pool could send a request on it before the close arrives.
fn without_pool(cluster: &TestCluster) -> HttpClient {
    HttpClient::new(cluster.http(0).endpoint().clone())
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
    let certificate = ["certificate", "issue-client", "joe", "--role", "write", "--ttl", "1s", "--dir"];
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

fn add_user(cluster: &TestCluster, arguments: &str) -> anyhow::Result<String> {
    cluster.admin(0, &Vec::from_iter(format!("user add {arguments}").split(' ')))
}

#[test]
fn monitor_and_backup_roles_are_denied_other_operations() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(1)?;
    let admin = cluster.http(0);
    let saved = text(&cluster.state.path().join("saved"));
    admin.put("/buckets/fruit/keys/apple", &[], b"red")?.assert_status(204)?;
    for (role, allowed) in [
        ("monitor", &["/", "/metrics", "/admin/status"][..]),
        ("backup", &["/", "fruit", "/metrics", "status", "back", "/buckets?"]),
    ] {
        let secret = add_user(&cluster, &format!("{role} --role {role}"))?;
        cluster.set_secret(&secret);
        gramme_testkit::redis::concurrently(PROTECTED_REQUESTS, |(method, path)| {
            let is_allowed = method == "GET"
                && allowed.iter().any(|part| path == *part || *part != "/" && path.contains(part));
            let status =
                cluster.http(0).send(method, path, &[("content-type", "application/json")], b"")?.status;
            ensure!(
                status == if is_allowed { 200 } else { 403 },
                "{role}: {method} {path} returned {status}"
            );
            Ok(())
        })?;
        ensure!(cluster.run(&["backup", "--create", &saved]).is_ok() == (role == "backup"), "{role}");
    }
    ensure!(cluster.run(&["restore", &saved]).is_err());
    RawClient::connect(cluster.redis(0))?.expect("SET a b", "-NOPERM")
}

#[test]
fn secret_belongs_to_one_user_and_changes_are_audited() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::builder(2).setting("log_level", "\"error\"").start()?;
    let file = text(&cluster.state.path().join("secret"));
    std::fs::write(&file, "short")?;
    let add = |name: &str| add_user(&cluster, &format!("{name} --role admin --secret-file {file}"));
    ensure!(add("first").is_err());
    std::fs::write(&file, "x".repeat(32))?;
    add("first")?;
    ensure!(add_user(&cluster, "in\u{200b}visible --role read").is_err());
    ensure!(add("copy").is_err() && !cluster.run(&["user", "list"])?.contains("copy"));
    // The response arrives although the request revokes its own credential.
    let first = HttpClient::new(cluster.http(0).endpoint().with_secret(Some(&"x".repeat(32))));
    first.send("DELETE", "/admin/users/first", &[], b"")?.assert_status(204)?;
    let has_line = |parts: &[&str]| {
        let log = std::fs::read_to_string(cluster.log(0)).unwrap_or_default();
        log.lines().any(|line| parts.iter().all(|part| line.contains(part)))
    };
    wait_for("the changes are in the audit log", || {
        has_line(&["audit: a node has joined", "peer=127.0.0.1:"]) && has_line(&["audit:", "DELETE", "first"])
    })
}

#[test]
fn users_cannot_see_or_delete_resources_of_other_users() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::builder(1).setting("slow_log_threshold_ms", 0).start()?;
    let [billing, other, guest] =
        ["billing --role write", "other --role write", "guest --role read --bucket 1"];
    let secrets = [add_user(&cluster, billing)?, add_user(&cluster, other)?, add_user(&cluster, guest)?];
    let [billing, other, guest] = secrets.each_ref().map(|secret| cluster.redis(0).with_secret(Some(secret)));
    let _subscriber = subscribe(&billing, "session:abc")?;
    let mut billing = RawClient::connect(billing)?;
    let mut other = RawClient::connect(other)?;
    let mut guest = RawClient::connect(guest)?;
    let script_buckets = || -> anyhow::Result<Vec<String>> {
        let listed = cluster.http(0).get("/types/redis/buckets?buckets=true")?.json()?;
        Ok(serde_json::from_value(listed["buckets"].clone())?)
    };
    guest.expect("MULTI\nSELECT 0\nEVAL return_SP_7 0\nDISCARD", "+OK|+QUEUED|+QUEUED|+OK|")?;
    let hash = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    billing.expect("CLIENT SETNAME worker-7\nSCRIPT LOAD return_SP_1", &format!("+OK|$40|{hash}|"))?;
    other.expect(&format!("EVALSHA {hash} 0"), "-NOSCRIPT")?;
    other.expect("SCRIPT FLUSH", "+OK|")?;
    billing.expect(&format!("EVALSHA {hash} 0"), ":1|")?;
    let [bucket] = &script_buckets()?[..] else { anyhow::bail!("{:?}", script_buckets()) };
    let path = format!("/types/redis/buckets/{bucket}/keys/{hash}");
    cluster.http(0).get(&path)?.assert_status(200)?;
    HttpClient::new(cluster.http(0).endpoint().with_secret(Some(&secrets[1])))
        .get(&path)?
        .assert_status(403)?;
    ensure!(
        billing.query("SLOWLOG GET -1")?.contains("worker-7")
            && !other.query("SLOWLOG GET -1")?.contains("worker-7")
    );
    other.expect("PUBSUB CHANNELS", "*1|")?;
    guest.expect("SELECT 1\nPUBSUB CHANNELS", "+OK|*0|")
}

#[test]
fn subscriber_is_closed_when_later_granted_database_is_revoked() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let file = text(&cluster.state.path().join("secret"));
    let secret = add_user(&cluster, "eve --role read --bucket 1")?;
    std::fs::write(&file, &secret)?;
    let allow = |bucket| {
        cluster.admin(0, &["user", "rotate-secret", "eve", "--secret-file", &file, "--bucket", bucket])
    };
    let mut subscriber = RawClient::connect(cluster.redis(0).with_secret(Some(&secret)))?;
    allow("*")?;
    subscriber.expect("PSUBSCRIBE *", "*3|")?;
    allow("1")?;
    subscriber.wait_until_closed()
}

#[test]
fn node_that_started_alone_grants_no_admin_rights_to_its_users() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    cluster.set_secret(&add_user(&cluster, "ada --role admin")?);
    cluster.run(&["put", "fruit/apple", "red"])?;
    (0..3).try_for_each(|at| cluster.kill(at))?;
    cluster.restart(0)?;
    let directory = tempfile::tempdir()?;
    let path = text(directory.path());
    let backup = ["backup", &path, "--create", "--partial"];
    wait_for("the node serves its status", || {
        cluster.http(0).get("/admin/status").is_ok_and(|found| found.status == 200)
    })?;
    for command in [&backup[..], &["explain", "fruit/apple"], &["transfers", "--pause"]] {
        let error = cluster.run(command).err().with_context(|| format!("{command:?} has succeeded"))?;
        ensure!(format!("{error:#}").contains("with --config FILE"), "{command:?}: {error:#}");
    }
    cluster.admin(0, &["explain", "fruit/apple"])?;
    cluster.restart(1)?;
    let node = cluster.http(0);
    wait_for("the node trusts its users", || node.get("/admin/users").is_ok_and(|found| found.status == 200))
}

#[test]
fn variables_can_come_from_file_with_crlf() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let mut list = cluster.command();
    let output =
        list.env("GRAMME_CACERT", format!("{}\r", text(&cluster.ca_file()))).arg("buckets").output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

#[test]
fn later_login_does_not_protect_commands_of_removed_user() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let secret = add_user(&cluster, "eve --role write")?;
    let other = add_user(&cluster, "guest --role read")?;
    let mut pipeline = RawClient::connect(cluster.redis(0).with_secret(Some(&secret)))?;
    // After a small reply, the whole pipeline fits in one batch.
    pipeline.expect("GET none", "$-1|")?;
    let endless = "MULTI\nEVAL while_SP_true_SP_do_SP_end 1 finished\nEXEC\n".repeat(30);
    pipeline.send(&format!("SET started 1\n{endless}SET finished 1\nAUTH {other}"))?;
    let mut admin = RawClient::connect(cluster.redis(0))?;
    wait_for("the pipeline runs", || admin.expect("EXISTS started", ":1|").is_ok())?;
    cluster.admin(0, &["user", "remove", "eve"])?;
    pipeline.wait_until_closed()?;
    wait_for("the last script has ended", || admin.expect("EXISTS finished", ":").is_ok())?;
    admin.expect("EXISTS finished", ":0|")
}

#[test]
fn secret_is_sent_to_plaintext_redis_port_only_if_named_explicitly() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::builder(1).plaintext().start()?;
    cluster.set_secret(&add_user(&cluster, "ada --role admin")?);
    let import = |more: &[&str]| -> anyhow::Result<String> {
        let output =
            cluster.command().args(["import", "--from", "redis://127.0.0.1:1"]).args(more).output()?;
        Ok(String::from_utf8(output.stderr)?)
    };
    let error = import(&[])?;
    let (_, url) = error.split_once("--via ").with_context(|| error.clone())?;
    ensure!(import(&["--via", url.split([' ', '\n']).next().unwrap_or_default()])?.contains("127.0.0.1:1"));
    Ok(())
}

#[test]
fn permissions_change_without_new_secret() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(1)?;
    cluster.set_secret(&add_user(&cluster, "web --role write --bucket a")?);
    ensure!(cluster.run(&["user", "set-permissions", "web", "--all-buckets"]).is_err());
    // The old secret must stay valid too.
    cluster.admin(0, &["user", "rotate-secret", "web", "--keep-old", "1h"])?;
    for (option, expected) in [
        ("--bucket=b", [403, 204]),
        ("--role=read", [403, 403]),
        ("--role=write", [403, 204]),
        ("--all-buckets", [204, 204]),
    ] {
        cluster.admin(0, &["user", "set-permissions", "web", option])?;
        for (bucket, status) in ["a", "b"].into_iter().zip(expected) {
            without_pool(&cluster)
                .put(&format!("/buckets/{bucket}/keys/k"), &[], b"v")?
                .assert_status(status)
                .context(option)?;
        }
    }
    cluster.admin(0, &["user", "set-permissions", "web", "--role=admin"])?;
    let demotion = cluster.admin(0, &["user", "set-permissions", "web", "--role=read"]);
    ensure!(demotion.is_err_and(|error| error.to_string().contains("rotate-secret")));
    cluster.admin(0, &["user", "rotate-secret", "web", "--role=read"]).map(drop)
}
