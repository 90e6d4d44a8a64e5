//! Tests strict keys through HTTP and the command line: conditions, fencing tokens, explain, backup and export.

use anyhow::{Context, bail, ensure};
use gramme_testkit::http::{HttpClient, HttpResponse, JSON};
use gramme_testkit::programs::text;
use gramme_testkit::{TestCluster, supervise, wait_for};
use serde_json::json;

const LOCK: &str = "/types/strict/buckets/app/keys/lock";
const COUNTER: &str = "/types/strict/buckets/app/keys/counter";
const HASH: &str = "/types/strict/buckets/app/keys/hash";
const SET: &str = "/types/strict/buckets/app/keys/set";
const IF_ABSENT: (&str, &str) = ("if-none-match", "*");

#[test]
fn fencing_tokens_grow_and_survive_a_restart() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    contexts(&cluster)?;
    let token = conditions(&cluster)?;
    restart(&mut cluster, &token)
}

/// Creates the lock with an expiry and metadata, and returns its token.
fn create_lock(cluster: &TestCluster) -> anyhow::Result<String> {
    let headers = [("x-gramme-expires", "86400"), ("x-gramme-meta-host", "a")];
    token_of(cluster.http(0).put(LOCK, &headers, b"ann")?, 204)
}

/// Returns the fencing token of a response with the expected status, including its quotes.
fn token_of(response: HttpResponse, status: u16) -> anyhow::Result<String> {
    let response = response.assert_status(status)?;
    let token = response.header("etag").filter(|tag| tag.len() == 50);
    token.map(str::to_owned).with_context(|| format!("no fencing token in {response:?}"))
}

/// Creates, replaces, deletes and creates the lock, and returns its last token.
fn conditions(cluster: &TestCluster) -> anyhow::Result<String> {
    let node = cluster.http(0);
    let other = cluster.http(1);
    for query in ["r=1", "w=1", "sloppy=true", "w_zones=1"] {
        let path = format!("{LOCK}?{query}");
        node.get(&path)?.assert_error(400, "bad-parameter")?;
        node.put(&path, &[], b"x")?.assert_error(400, "bad-parameter")?;
    }
    let created = token_of(node.put(LOCK, &[IF_ABSENT], b"ann")?, 204)?;
    other.put(LOCK, &[IF_ABSENT], b"bob")?.assert_status(412)?;
    ensure!(token_of(other.get(LOCK)?.assert_body(b"ann")?, 200)? == created);
    ensure!(token_of(other.send("HEAD", LOCK, &[], &[])?, 200)? == created);
    ensure!(token_of(other.send("GET", LOCK, &[("if-none-match", &created)], &[])?, 304)? == created);

    let with_body = format!("{LOCK}?returnbody=true");
    let replaced = token_of(other.put(&with_body, &[("if-match", &created)], b"bob")?, 200)?;
    node.send("DELETE", LOCK, &[("if-match", &created)], &[])?.assert_status(412)?;
    let deleted = token_of(node.send("DELETE", LOCK, &[("if-match", &replaced)], &[])?, 204)?;
    other.get(LOCK)?.assert_status(404)?;
    let again = token_of(other.put(LOCK, &[IF_ABSENT], b"eve")?, 204)?;
    let tokens = [&created, &replaced, &deleted, &again];
    ensure!(tokens.is_sorted_by(|a, b| a < b), "the tokens do not grow: {tokens:?}");
    Ok(again)
}

/// Checks that a write with a context succeeds only if the key has not changed since.
fn contexts(cluster: &TestCluster) -> anyhow::Result<()> {
    const CONTEXT: &str = "x-gramme-context";
    let node = cluster.http(0);
    let path = "/types/strict/buckets/app/keys/config";
    let context_of =
        |response: HttpResponse| response.header(CONTEXT).map(str::to_owned).context("no context");
    let first = context_of(node.put(path, &[], b"1")?.assert_status(204)?)?;
    node.put(path, &[(CONTEXT, &first)], b"2")?.assert_status(204)?;
    node.put(path, &[(CONTEXT, &first)], b"3")?.assert_error(412, "precondition-failed")?;
    node.send("DELETE", path, &[(CONTEXT, &first)], &[])?.assert_error(412, "precondition-failed")?;
    let second = context_of(node.get(path)?.assert_body(b"2")?)?;
    node.send("DELETE", path, &[(CONTEXT, &second)], &[])?.assert_status(204)?;
    Ok(())
}

/// Checks that a restart of all nodes keeps the lock's token, and that a later write gets a higher one.
fn restart(cluster: &mut TestCluster, before: &str) -> anyhow::Result<()> {
    (0..3).try_for_each(|at| cluster.kill(at))?;
    (0..3).try_for_each(|at| cluster.restart(at))?;
    cluster.wait_until_ready()?;
    let node = cluster.http(2);
    wait_for("the lock can be read", || node.get(LOCK).is_ok_and(|read| read.status == 200))?;
    ensure!(token_of(node.get(LOCK)?, 200)? == before, "the token changed without a write");
    let headers = [("if-match", before), ("x-gramme-expires", "86400"), ("x-gramme-meta-host", "a")];
    let after = token_of(node.put(LOCK, &headers, b"ann")?, 204)?;
    ensure!(after.as_str() > before, "{after} is not above {before}");
    Ok(())
}

#[test]
fn commands_show_fencing_tokens() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let token = create_lock(&cluster)?;
    let strict = |args: &[&str]| cluster.run(&[args, &["--type", "strict"]].concat());
    let token = token.trim_matches('"');
    let explained = strict(&["explain", "app/lock"])?;
    ensure!(explained.contains("rank ") && explained.contains(&format!("token {token}")), "{explained}");
    let console = cluster
        .http(0)
        .send("GET", "/console/data?find=app/lock", &[("accept", "text/html")], &[])?
        .assert_status(200)?;
    ensure!(String::from_utf8_lossy(&console.body).contains(token), "the console does not show the token");
    ensure!(strict(&["get", "app/lock", "--output", "json"])?.contains(token));
    strict(&["put", "app/name", "ann"])?;
    ensure!(strict(&["get", "app/name"])? == "ann");
    strict(&["delete", "app/name"])?;
    let listed = strict(&["keys", "app"])?;
    ensure!(listed == "lock\n", "{listed}");
    Ok(())
}

#[test]
fn backup_and_export_copy_strict_keys() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    create_lock(&cluster)?;
    cluster.run(&["put", "app/name", "ann", "--type", "strict"])?;
    cluster.run(&["delete", "app/name", "--type", "strict"])?;
    let node = cluster.http(0);
    for (path, operations) in [
        (COUNTER, json!({ "increment": 5 })),
        (HASH, json!({ "set": { "color": "red" } })),
        (SET, json!({ "add": ["a", "b"] })),
    ] {
        token_of(node.send("POST", path, JSON, operations.to_string().as_bytes())?, 200)?;
    }
    let directory = tempfile::tempdir()?;
    let backup = text(&directory.path().join("backup"));
    let export = text(&directory.path().join("export"));
    cluster.run(&["backup", "--create", &backup])?;
    std::fs::write(&export, cluster.run(&["export"])?)?;

    for command in [&["restore", &backup, "--type", "strict"][..], &["import", &export]] {
        let target = TestCluster::start(1)?;
        let copy = target.http(0);
        target.run(command)?;
        compare(&node, &copy).with_context(|| format!("after {command:?}"))?;
        // A second run changes neither a restored value nor a newer one.
        let token = token_of(copy.get(LOCK)?, 200)?;
        copy.send("POST", COUNTER, JSON, br#"{"increment":1}"#)?.assert_status(200)?;
        let printed = target.run(command)?;
        ensure!(printed.starts_with("0 keys written"), "{printed}");
        ensure!(token_of(copy.get(LOCK)?, 200)? == token);
        copy.get(COUNTER)?.assert_body(b"6")?;
    }
    Ok(())
}

/// A restore that continued without the patterns would write strict keys that Redis clients cannot see.
#[test]
fn restore_stops_at_rejected_patterns() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    cluster.http(0).send("POST", COUNTER, JSON, br#"{"increment":5}"#)?.assert_status(200)?;
    let node = cluster.http(0);
    let props = "/types/redis/buckets/0/props";
    node.send("PUT", props, &[], br#"{"props":{"strict_keys":"lock:*"}}"#)?.assert_status(204)?;
    let directory = tempfile::tempdir()?;
    let backup = text(directory.path());
    cluster.run(&["backup", "--create", &backup])?;
    node.send("DELETE", props, &[], &[])?.assert_status(204)?;
    node.put("/types/redis/buckets/0/keys/lock:plain", &[], b"1")?.assert_status(204)?;
    node.send("DELETE", COUNTER, &[], &[])?.assert_status(204)?;

    let Err(error) = cluster.run(&["restore", &backup, "--all", "--properties"]) else {
        bail!("the restore succeeded without its patterns")
    };
    let printed = error.to_string();
    ensure!(printed.contains("lock:plain") && printed.contains("no keys were restored"), "{printed}");
    node.get(COUNTER)?.assert_status(404).map(drop)
}

fn compare(original: &HttpClient, copy: &HttpClient) -> anyhow::Result<()> {
    for path in [LOCK, COUNTER, HASH, SET] {
        let expected = original.get(path)?.assert_status(200)?;
        let found = copy.get(path)?.assert_status(200)?.assert_body(&expected.body)?;
        for name in ["content-type", "x-gramme-expires", "x-gramme-meta-host"] {
            ensure!(found.header(name) == expected.header(name), "{name} of {path} differs: {found:?}");
        }
    }
    copy.get("/types/strict/buckets/app/keys/name")?.assert_status(404).map(drop)
}
