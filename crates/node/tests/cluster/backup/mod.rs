//! Tests backup and restore.
//!
//! It backs up a cluster under load and then with a node down, and restores the data into a cluster of a
//! different size. Users must keep their secrets in a new cluster. The tests of the `gramme-backup` crate cover
//! increments, retention and damaged files in detail.

mod drill;
mod faulty_proxy;
mod import;
mod limits;
mod s3;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_testkit::http::HttpClient;
use gramme_testkit::programs::text;
use gramme_testkit::proxy::PathFaults;
use gramme_testkit::redis::{RawClient, set_strict_keys};
use gramme_testkit::{TestCluster, supervise, wait_for};

const KEYS: usize = 600;
/// The TTL of the expiring test value: one day.
const TTL_SECONDS: &str = "86400";

/// Checks for the programs that the commands on the page about backups need.
pub(super) fn require_programs() -> anyhow::Result<()> {
    super::operations::require_clients()?;
    xtask::run::require_program("age-keygen", "age")
}

#[test]
fn backups_under_load_and_with_nodes_down_are_restored() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    let before = fill(&cluster)?;
    let directory = tempfile::tempdir()?;
    let backup = text(directory.path());
    let written = while_writing(&cluster, || cluster.run(&["backup", "--create", &backup]).map(drop))?;
    delete_concurrent_keys(&cluster, written)?;
    cluster.kill(2)?;
    let node = cluster.http(0);
    node.wait_until_peers_down(1)?;
    node.put("/buckets/late/keys/one", &[], b"written later")?.assert_status(204)?;
    node.send("DELETE", "/buckets/all/keys/7", &[], &[])?.assert_status(204)?;
    // The exit code reports that a node did not respond.
    run_incomplete_backup(&cluster, &["backup", &backup, "--keep", "1msec", "--max-wait", "1s"])?;
    // An incomplete backup neither removes nor hides a complete one.
    let listed: serde_json::Value =
        serde_json::from_str(&cluster.run(&["backup", &backup, "--list", "--json"])?)?;
    ensure!(listed[0]["complete"] == true && listed[1]["complete"] == false, "{listed}");
    ensure!(
        listed[1]["added_bytes"].as_u64() < listed[0]["bytes"].as_u64().map(|bytes| bytes / 4),
        "{listed}"
    );
    let complete = listed[0]["name"].as_str().context("no name")?;
    let restore = ["restore", &backup, "--type=default", "--bucket=some", "--dry-run", "--name", complete];
    expect(&cluster, &restore[..5], 4, &format!("choose it with --name {complete}"))?;
    expect(&cluster, &restore, 0, "2 unchanged")?;
    expect(&cluster, &["export", "--backup", &backup], 4, "add --allow-incomplete")?;
    expect(&cluster, &["backup", &backup, "--verify"], 0, "the backup is incomplete: n3 did not respond")?;
    cluster.kill(1)?;
    let rest = directory.path().join("rest");
    run_incomplete_backup(&cluster, &["backup", "--create", "--partial", &text(&rest)])?;
    expect(&cluster, &["restore", &text(&rest), "--all"], 4, "add --allow-incomplete")?;
    for saved in [backup, text(&rest)] {
        restore_and_check(&saved, &before, written)?;
    }
    Ok(())
}

/// Checks that `--users` adds missing users with their secrets and permissions, and changes no existing user.
#[test]
fn users_are_restored() -> anyhow::Result<()> {
    supervise!();
    // Neither cluster has users at first.
    let start = || TestCluster::builder(1).plaintext().start();
    let old = start()?;
    let new = start()?;
    let directory = tempfile::tempdir()?;
    let saved = text(directory.path());
    let as_user = |cluster: &TestCluster, secret: &str, args: &[&str], succeeds: bool, expected: &str| {
        let mut command = cluster.command();
        let output = command.args(args).env("GRAMME_SECRET", secret).output()?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(
            output.status.success() == succeeds && printed.contains(expected),
            "gramme {args:?}: {printed}"
        );
        anyhow::Ok(())
    };
    let old_admin = old.admin(0, &["user", "add", "ada", "--role", "admin"])?;
    as_user(&old, &old_admin, &["put", "carts/1", "full"], true, "")?;
    as_user(&old, &old_admin, &["backup", "--create", &saved], true, "1 keys")?;
    let app = old.admin(0, &["user", "add", "app", "--role", "write", "--bucket", "carts"])?;
    as_user(&old, &app, &["backup", &saved], false, "may only write carts")?;
    // An incremental backup must include the new user, although no partition has changed.
    as_user(&old, &old_admin, &["backup", &saved], true, "1 keys")?;
    as_user(&old, &app, &["export"], false, "may only write carts")?;
    let mode = std::fs::metadata(directory.path().join("data"))?.permissions().mode();
    ensure!(mode & 0o777 == 0o700, "the data has mode {mode:o}");

    let restore = ["restore", &saved, "--no-keys", "--users"];
    as_user(&new, "", &["restore", &saved, "--users", "--dry-run"], true, "user app, role write")?;
    as_user(&new, "", &restore, false, "nothing was restored")?;
    as_user(&new, "", &["restore", &saved], true, "2 users of the backup were not restored")?;
    let printed = new.admin(0, &restore)?;
    ensure!(printed.contains("2 users added"), "{printed}");
    as_user(&new, &app, &["get", "carts/1"], true, "full")?;
    as_user(&new, &app, &["get", "orders/1"], false, "may only write carts")?;

    let new_admin = new.admin(0, &["user", "rotate-secret", "ada"])?;
    new.admin(0, &["user", "remove", "app"])?;
    as_user(&new, &new_admin, &restore, true, "kept user ada")?;
    as_user(&new, &old_admin, &["user", "list"], false, "no user has this secret")?;
    as_user(&new, &app, &["get", "carts/1"], true, "full")
}

/// Writes plain values, siblings, an expiring value, a tombstone and bucket properties. Returns the paths and
/// contents of the plain values.
fn fill(cluster: &TestCluster) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    let mut written = Vec::new();
    for key in 0..KEYS {
        let path = format!("/buckets/all/keys/{key}");
        let value = format!("value {key}").into_bytes();
        cluster.http(key % 3).put(&path, &[("x-riak-meta-colour", "red")], &value)?.assert_status(204)?;
        written.push((path, value));
    }
    let node = cluster.http(0);
    for value in ["one", "two"] {
        node.put("/buckets/some/keys/siblings", &[], value.as_bytes())?.assert_status(204)?;
        node.put("/types/lww/buckets/some/keys/last", &[], value.as_bytes())?.assert_status(204)?;
    }
    node.put("/buckets/some/keys/expires", &[("x-gramme-expires", TTL_SECONDS)], b"soon gone")?
        .assert_status(204)?;
    node.put("/buckets/some/keys/deleted", &[], b"gone")?.assert_status(204)?;
    node.send("DELETE", "/buckets/some/keys/deleted", &[], &[])?.assert_status(204)?;
    node.send("PUT", "/buckets/some/props", &[], br#"{"props":{"max_siblings":7,"read_only":true}}"#)?
        .assert_status(204)?;
    Ok(written)
}

/// Runs `work` while another thread writes keys, and returns the number of keys written.
fn while_writing(cluster: &TestCluster, work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<usize> {
    let is_done = AtomicBool::new(false);
    let written = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| -> anyhow::Result<()> {
            while !is_done.load(Ordering::Relaxed) {
                let key = written.fetch_add(1, Ordering::Relaxed);
                cluster.http(1).put(&concurrent_key_path(key), &[], b"x")?.assert_status(204)?;
            }
            Ok(())
        });
        let worked = work();
        is_done.store(true, Ordering::Relaxed);
        writer.join().map_err(|_| anyhow::anyhow!("the writer panicked"))??;
        worked
    })?;
    Ok(written.load(Ordering::Relaxed))
}

fn concurrent_key_path(key: usize) -> String {
    format!("/buckets/meanwhile/keys/{key}")
}

fn delete_concurrent_keys(cluster: &TestCluster, written: usize) -> anyhow::Result<()> {
    let node = cluster.http(0);
    (0..written).try_for_each(|key| {
        node.send("DELETE", &concurrent_key_path(key), &[], &[])?.assert_status(204).map(drop)
    })
}

fn run_incomplete_backup(cluster: &TestCluster, args: &[&str]) -> anyhow::Result<String> {
    expect(cluster, args, 5, "did not respond")
}

/// Runs a command, checks its exit code and that it prints `part`, and returns all its output.
pub(super) fn expect(cluster: &TestCluster, args: &[&str], code: i32, part: &str) -> anyhow::Result<String> {
    let output = cluster.command().args(args).output()?;
    let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(
        output.status.code() == Some(code) && printed.contains(part),
        "gramme {args:?}: {}: {printed}",
        output.status
    );
    Ok(printed)
}

fn restore_and_check(backup: &str, before: &[(String, Vec<u8>)], deleted: usize) -> anyhow::Result<()> {
    let cluster = TestCluster::start(1)?;
    let node = cluster.http(0);
    cluster.run(&["restore", backup, "--allow-incomplete", "--properties"])?;
    check(&node, before)?;
    for key in 0..deleted {
        node.get(&concurrent_key_path(key))?.assert_status(404).context("a deleted key was restored")?;
    }
    // A second restore skips all values, as it would when resuming an interrupted restore.
    expect(&cluster, &["restore", backup, "--allow-incomplete"], 4, "or add --all")?;
    let printed = cluster.run(&["restore", backup, "--allow-incomplete", "--all"])?;
    ensure!(printed == format!("0 keys written, {} unchanged\n", KEYS + 3), "{printed}");
    check(&node, before)
}

fn check(node: &HttpClient, before: &[(String, Vec<u8>)]) -> anyhow::Result<()> {
    for (path, value) in before.iter().filter(|(path, _)| !path.ends_with("/7")) {
        let read = node.get(path)?.assert_status(200).with_context(|| path.clone())?;
        read.assert_header("x-riak-meta-colour", "red")?.assert_body(value)?;
    }
    node.get("/buckets/all/keys/7")?.assert_status(404)?;
    node.get("/buckets/late/keys/one")?.assert_status(200)?.assert_body(b"written later")?;
    node.get("/buckets/some/keys/deleted")?.assert_status(404)?;
    node.get("/types/lww/buckets/some/keys/last")?.assert_status(200)?.assert_body(b"two")?;
    let siblings = node.get("/buckets/some/keys/siblings")?.assert_status(300)?;
    ensure!(siblings.body.iter().filter(|byte| **byte == b'\n').count() == 3, "{siblings:?}");
    let expires = node.get("/buckets/some/keys/expires")?.assert_status(200)?;
    ensure!(expires.header("x-gramme-expires").is_some(), "{expires:?}");
    let properties = node.get("/buckets/some/props")?.json()?;
    ensure!(properties["props"]["max_siblings"] == 7, "{properties}");
    ensure!(properties["props"]["read_only"] == true, "read_only was not restored: {properties}");
    Ok(())
}

/// Checks each choice for existing keys, and that a restore changes nothing else.
#[test]
fn restore_changes_only_selected_keys() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let mut redis = RawClient::connect(cluster.redis(0))?;
    let saved = text(&cluster.state.path().join("saved"));
    let restore = |options: &str, code, part| {
        let args: Vec<_> = ["restore", &saved].into_iter().chain(options.split(' ')).collect();
        expect(&cluster, &args, code, part).map(drop)
    };
    cluster.run(&["props", "--type", "redis", "0", "ttl=1d"])?;
    redis.expect("HSET user:1 name ann\nSET user:2 bob\nSET session active", ":1|+OK|+OK|")?;
    ["b/deleted", "b/changed", "other/deleted"]
        .iter()
        .try_for_each(|key| cluster.run(&["put", key, "old"]).map(drop))?;
    cluster.run(&["backup", "--create", &saved])?;
    ensure!(cluster.run(&["last-backup"])?.contains(" ago"));
    cluster.run(&["props", "--type", "redis", "0", "ttl=never"])?;
    redis.expect("DEL session user:2\nHSET user:1 spam yes", ":2|:1|")?;
    ["b/deleted", "other/deleted"].iter().try_for_each(|key| cluster.run(&["delete", key]).map(drop))?;
    cluster.run(&["put", "b/changed", "new"])?;

    restore("--all --dry-run", 0, "dry run: 4 keys written, 2 skipped")?;
    restore("--key changed --key nobody --dry-run", 1, "this backup has no such key nobody")?;
    restore("--all --at 1h", 1, "no backup had finished")?;
    restore("--bucket b", 0, "1 keys written, 1 skipped")?;
    ensure!(cluster.run(&["get", "b/changed"])? == "new" && cluster.run(&["get", "other/deleted"]).is_err());
    restore("--bucket b --existing keep-both", 0, "0 keys written, 1 given siblings, 1 unchanged")?;
    cluster.http(0).get("/buckets/b/keys/changed")?.assert_status(300)?;
    restore("--bucket b --existing replace", 0, "0 keys written, 1 replaced, 1 unchanged")?;
    ensure!(cluster.run(&["get", "b/changed"])? == "old");

    restore("--db 0 --prefix user: --existing keep-both", 0, "cannot keep both values")?;
    restore("--db 0 --prefix user: --existing replace", 0, "not restored without --properties")?;
    redis.expect("HLEN user:1\nGET user:2\nEXISTS session\nSET new 1\nTTL new", ":1|$3|bob|:0|+OK|:-1|")?;
    restore("--db 0 --no-keys --properties", 0, "set the properties of /types/redis/buckets/0: ttl=86400")?;
    redis.expect("EXISTS session\nSET new 1\nPERSIST new", ":0|+OK|:1|")?;
    damage_is_reported_and_repaired(&cluster, &saved)
}

#[test]
fn killed_restore_does_not_continue_with_later_backup() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let saved = text(&cluster.state.path().join("saved"));
    let mut redis = RawClient::connect(cluster.redis(0))?;
    redis.query(&Vec::from_iter((0..100).map(|key| format!("SET {key} v"))).join("\n"))?;
    let printed = cluster.run(&["backup", "--create", &saved])?;
    let (name, _) = printed.split_once(':').context("no name")?;
    redis.expect("FLUSHDB", "+OK|")?;

    // The restore blocks when it opens a FIFO in place of one pack.
    let pack = format!("{saved}/data/{name}-0.rows");
    let moved = format!("{saved}.rows");
    std::fs::rename(&pack, &moved)?;
    xtask::run::output("mkfifo", &[&pack])?;
    let restore = ["restore", &saved, "--db", "0", "--name", name];
    let killed = xtask::run::ChildGuard(cluster.command().args(&restore[..4]).spawn()?);
    wait_for("some keys are restored", || redis.query("DBSIZE").is_ok_and(|size| size != ":0|"))?;
    drop(killed);
    std::fs::rename(&moved, &pack)?;
    cluster.run(&["backup", &saved])?;

    let advice = format!("Continue that restore with --name {name}");
    expect(&cluster, &restore[..4], 4, &advice)?;
    // Restoring a part of the selection does not finish the restore.
    cluster.run(&[&restore[..], &["--key", "1"]].concat())?;
    expect(&cluster, &["restore", &saved, "--all"], 4, &advice)?;
    cluster.run(&restore)?;
    redis.expect("DBSIZE", ":100|")?;
    ensure!(std::fs::read_dir(format!("{saved}/pending"))?.count() == 0, "a claim remains");

    // Without a record, only the operator knows whether an earlier attempt was interrupted.
    std::fs::remove_dir(format!("{saved}/pending"))?;
    std::os::unix::fs::symlink("missing/pending", format!("{saved}/pending"))?;
    expect(&cluster, &restore[..4], 4, "cannot be recorded")?;
    expect(&cluster, &restore, 0, "100 unchanged").map(drop)
}

#[test]
fn empty_cluster_receives_missing_properties_and_indexes() -> anyhow::Result<()> {
    supervise!();
    let source = TestCluster::start(1)?;
    let saved = text(&source.state.path().join("saved"));
    source.run(&["props", "b", "ttl=1d", "max_siblings=7"])?;
    source.run(&["index", "create", "b", "by-a", "--field", "a"])?;
    source.run(&["put", "b/k", r#"{"a":"x"}"#])?;
    source.run(&["backup", "--create", &saved])?;
    let cluster = TestCluster::start(1)?;
    cluster.run(&["props", "b", "max_siblings=9"])?;
    expect(
        &cluster,
        &["restore", &saved],
        0,
        "without --properties: /types/default/buckets/b: max_siblings=7\n",
    )?;
    let properties = cluster.http(0).get("/buckets/b/props")?.json()?;
    ensure!(properties["props"]["ttl"] == 86_400 && properties["props"]["max_siblings"] == 9, "{properties}");
    expect(&cluster, &["index", "list"], 0, "by-a").map(drop)
}

#[test]
fn mistyped_arguments_neither_take_nor_remove_backup() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let directory = tempfile::tempdir()?;
    let empty = text(directory.path());
    let missing = format!("{empty}/missing");
    expect(&cluster, &["backup", &missing], 1, "add --create")?;
    expect(&cluster, &["backup", &empty], 1, "add --create")?;
    expect(&cluster, &["backup", "verify"], 1, "gramme backup LOCATION --verify")?;
    expect(&cluster, &["backup", "s3:backups/shop", "--create"], 2, "s3://BUCKET/PATH")?;
    expect(&cluster, &["backup", &missing, "--create", "--keep", "1m"], 2, "3months")?;
    ensure!(std::fs::read_dir(&empty)?.count() == 0);
    expect(&cluster, &["last-backup"], 0, "none")?;
    expect(&cluster, &["backup", &missing, "--create", "--keep", "3months"], 0, &missing).map(drop)
}

#[test]
fn expired_values_are_recovered_from_backup() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let saved = text(&cluster.state.path().join("saved"));
    let mut redis = RawClient::connect(cluster.redis(0))?;
    set_strict_keys(&cluster.http(0), "lock")?;
    // On a slow machine, the values can expire before the backup starts.
    for ttl in [2, 8, 32] {
        redis.query(&format!("SET kept 1\nSET lock me EX {ttl}\nHSET cart pear 2\nEXPIRE cart {ttl}"))?;
        cluster.run(&["put", "b/k", "v", "--expires", &format!("{ttl}s")])?;
        if cluster.run(&["backup", &saved, "--create"])?.contains(": 4 keys") {
            break;
        }
    }
    wait_for("the values expire", || cluster.run(&["export"]).is_ok_and(|lines| lines.lines().count() == 1))?;
    expect(&cluster, &["restore", &saved, "--all"], 0, "--include-expired")?;
    expect(&cluster, &["export", "--backup", &saved], 0, "3 keys have expired")?;
    expect(&cluster, &["export", "--at", "1h"], 2, "--backup")?;

    let file = format!("{saved}.jsonl");
    std::fs::write(&file, cluster.run(&["export", "--backup", &saved, "--include-expired"])?)?;
    expect(&cluster, &["import", &file], 0, "3 expired")?;
    expect(&cluster, &["import", &file, "--renew-expired", "1d"], 0, "3 keys written")?;
    redis.expect("GET lock\nHGET cart pear\nPERSIST cart\nTTL kept", "$2|me|$1|2|:1|:-1|")?;
    ensure!(std::fs::read_dir(format!("{saved}/pending"))?.count() == 0, "a claim remains");
    Ok(())
}

/// The latency of a backup's connections must not move its recorded finish time past the exit of the command.
#[test]
fn backup_over_slow_link_has_finished_when_command_exits() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let relay = TcpListener::bind("127.0.0.1:0")?;
    let node = cluster.address(0).to_owned();
    let endpoint = relay.local_addr()?.to_string();
    let saved = text(&cluster.state.path().join("saved"));
    std::thread::spawn(move || -> std::io::Result<()> {
        loop {
            let mut client = relay.accept()?.0;
            let mut server = TcpStream::connect(&node)?;
            let mut to_client = client.try_clone()?;
            let mut from_server = server.try_clone()?;
            std::thread::spawn(move || std::io::copy(&mut from_server, &mut to_client));
            std::thread::spawn(move || {
                // The first message of the TLS handshake is not delayed, because the client would give up.
                let mut hello = [0; 16_384];
                let length = client.read(&mut hello)?;
                server.write_all(&hello[..length])?;
                std::thread::sleep(Duration::from_secs(1));
                std::io::copy(&mut client, &mut server)
            });
        }
    });
    cluster.run(&["put", "b/key", "value"])?;
    cluster.run(&["backup", "--create", &saved, "--endpoint", &endpoint])?;
    expect(&cluster, &["restore", &saved, "--dry-run", "--at", "0s"], 0, "1 unchanged").map(drop)
}

/// Checks the cases in which a backup or restore could succeed with a wrong result.
#[test]
fn backup_and_restore_follow_properties_and_siblings() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(1)?;
    let node = cluster.http(0);
    let saved = text(&cluster.state.path().join("saved"));
    expect(&cluster, &["backup", "--create", &saved], 0, ": 0 keys")?;
    expect(&cluster, &["restore", &saved, "--properties", "--users"], 1, "this backup has no keys")?;

    cluster.run(&["put", "hidden/deleted", "one"])?;
    node.put("/buckets/b/keys/resolved", &[], b"one")?.assert_status(204)?;
    cluster.run(&["put", "b/resolved", "two", "--blind"])?;
    let context_of =
        |path: &str| anyhow::Ok(node.get(path)?.header("x-gramme-context").context("no context")?.to_owned());
    // With an outdated context, the delete becomes a sibling.
    let outdated = context_of("/buckets/hidden/keys/deleted")?;
    cluster.run(&["put", "hidden/deleted", "two"])?;
    node.send("DELETE", "/buckets/hidden/keys/deleted", &[("x-gramme-context", &outdated)], &[])?
        .assert_status(204)?;
    cluster.run(&["props", "--type", "redis", "strict_keys=lock:*"])?;
    expect(&cluster, &["backup", &saved], 0, ": 2 keys")?;
    cluster.run(&["props", "hidden", "allow_mult=false"])?;
    expect(&cluster, &["backup", &saved], 0, ": 1 keys")?;

    let resolved = "/buckets/b/keys/resolved";
    node.put(resolved, &[("x-gramme-context", &context_of(resolved)?)], b"one")?;
    expect(&cluster, &["restore", &saved, "--bucket", "b"], 0, "0 keys written, 1 skipped")?;

    RawClient::connect(cluster.redis(0))?.expect("SET plain 1", "+OK")?;
    node.put("/buckets/gramme:internal/keys/k", &[], b"v")?.assert_status(204)?;
    let admin = cluster.admin(0, &["user", "add", "operator", "--role", "admin"])?;
    cluster.set_secret(&cluster.admin(0, &["user", "add", "nightly", "--role", "backup"])?);
    expect(&cluster, &["backup", &saved], 0, ": 3 keys")?;
    cluster.set_secret(&admin);
    cluster.run(&["props", "--type", "redis", "strict_keys=other:*"])?;
    expect(&cluster, &["restore", &saved, "--db", "0", "--properties"], 4, "Restore the patterns first")?;
    expect(&cluster, &["restore", &saved, "--key", "0/plain"], 4, "Restore the patterns first")?;
    expect(
        &cluster,
        &["restore", &saved, "--key", "b/resolved", "--properties"],
        0,
        "no selected properties differ",
    )?;
    cluster.run(&["restore", &saved, "--type", "redis", "--no-keys", "--properties"])?;
    expect(&cluster, &["restore", &saved, "--db", "0"], 0, "1 unchanged").map(drop)
}

/// Flips a bit in a pack, and follows the advice of the verification.
fn damage_is_reported_and_repaired(cluster: &TestCluster, saved: &str) -> anyhow::Result<()> {
    let mut files = std::fs::read_dir(format!("{saved}/data"))?.flatten().map(|file| file.path());
    let file = files.find(|file| file.extension().is_some_and(|kind| kind == "rows")).context("no pack")?;
    let mut bytes = std::fs::read(&file)?;
    *bytes.last_mut().context("the pack is empty")? ^= 1;
    std::fs::write(&file, bytes)?;
    expect(cluster, &["restore", saved, "--all", "--dry-run"], 4, "is corrupt")?;
    expect(cluster, &["export", "--backup", saved], 4, "all other keys were printed")?;
    expect(cluster, &["backup", saved, "--verify"], 4, "take a backup with --full")?;
    expect(cluster, &["backup", saved, "--full", "--keep", "1msec"], 0, "keys")?;
    // The damaged backup is still needed to go back one millisecond, but not after another one.
    expect(cluster, &["backup", saved, "--keep", "1msec"], 0, "removed")?;
    cluster.run(&["backup", saved, "--verify"]).map(drop)
}

#[test]
fn restore_reads_missing_keys_once() -> anyhow::Result<()> {
    supervise!();
    let source = TestCluster::start(1)?;
    let saved = text(&source.state.path().join("saved"));
    for number in 0..50 {
        source.http(0).put(&format!("/types/lww/buckets/b/keys/{number}"), &[], b"v")?.assert_status(204)?;
    }
    source.run(&["backup", "--create", &saved])?;
    let cluster = TestCluster::start(3)?;
    expect(&cluster, &["restore", &saved], 0, "50 keys written")?;
    let total = |name| (0..3).map(|at| cluster.http(at).stat(name)).sum::<anyhow::Result<u64>>();
    // Statistics are published periodically. Those that count a key also count the read before its write.
    wait_for("all replicas are counted", || total("keys").is_ok_and(|keys| keys == 150))?;
    let reads = total("replica_reads_total")?;
    ensure!(reads == 100, "{reads} reads, instead of one from each other owner");
    Ok(())
}

/// A node that is cut off acknowledges writes which the restore cannot see. They must win when the network recovers.
#[test]
fn restore_loses_to_unseen_writes() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::builder(3).proxy().start()?;
    let lww = "/types/lww/buckets/b/keys/k";
    let saved = text(&cluster.state.path().join("saved"));
    cluster.run(&["props", "--type", "redis", "0", "r=1", "w=1"])?;
    let mut near = RawClient::connect(cluster.redis(0))?;
    let mut far = RawClient::connect(cluster.redis(2))?;
    near.expect("SET string old\nHSET hash f old\nSET untouched old", "+OK|:1|+OK|")?;
    cluster.http(0).put(lww, &[], b"old")?.assert_status(204)?;
    cluster.run(&["backup", "--create", &saved])?;
    near.expect("DEL string hash untouched", ":3|")?;
    cluster.http(0).send("DELETE", &format!("{lww}?w=all"), &[], &[])?.assert_status(204)?;
    wait_for("the keys are deleted everywhere", || {
        cluster.run(&["export"]).is_ok_and(|exported| exported.is_empty())
    })?;

    cluster.separate(&[2], PathFaults { is_blocked: true, ..PathFaults::default() });
    cluster.http(0).wait_until_peers_down(1)?;
    cluster.http(2).wait_until_peers_down(2)?;
    let restore = ["restore", &saved, "--all", "--endpoint", cluster.address(0), "--allow-unreachable"];
    expect(&cluster, &restore[..5], 4, "n3 may have writes that the other nodes lack")?;
    far.expect("SET string new\nSET hash new", "+OK|+OK|")?;
    cluster.http(2).put(&format!("{lww}?w=1&dw=1"), &[], b"new")?.assert_status(204)?;
    expect(&cluster, &restore, 0, "4 keys written")?;

    // A backup waits for a node that has just become unreachable.
    let mut command = cluster.command();
    let mut backup =
        command.args(["backup", &saved, "--endpoint", cluster.address(0)]).stderr(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(backup.stderr.take().context("no output")?).lines();
    ensure!(lines.next().transpose()?.is_some_and(|line| line.contains("for n3 to become reachable")));
    cluster.separate(&[2], PathFaults::default());
    ensure!(backup.wait()?.success(), "{:?}", lines.collect::<Vec<_>>());
    cluster.wait_until_stable()?;
    for (path, value) in [("string", "new"), ("hash", "new"), ("untouched", "old")] {
        cluster
            .http(0)
            .get(&format!("/types/redis/buckets/0/keys/{path}?r=all"))?
            .assert_body(value.as_bytes())?;
    }
    cluster.http(0).get(&format!("{lww}?r=all"))?.assert_body(b"new").map(drop)
}
