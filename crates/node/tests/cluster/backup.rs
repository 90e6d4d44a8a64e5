//! Tests backup and restore.
//!
//! It backs up a cluster under load and then with a node down, and restores the data into a cluster of a
//! different size. The second backup must copy only the changed partitions. Users must keep their secrets in a new
//! cluster.

use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Context, ensure};
use gramme_testkit::http::HttpClient;
use gramme_testkit::programs::text;
use gramme_testkit::{TestCluster, supervise};

const KEYS: usize = 600;
/// The TTL of the expiring test value: one day.
const TTL_SECONDS: &str = "86400";

#[test]
fn backups_under_load_and_with_nodes_down_are_restored() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    let before = fill(&cluster)?;
    let directory = tempfile::tempdir()?;
    let backup = text(directory.path());
    let written = while_writing(&cluster, || cluster.run(&["backup", &backup]).map(drop))?;
    delete_concurrent_keys(&cluster, written)?;
    cluster.kill(2)?;
    let node = cluster.http(0);
    node.wait_until_peers_down(1)?;
    node.put("/buckets/late/keys/one", &[], b"written later")?.assert_status(204)?;
    node.send("DELETE", "/buckets/all/keys/7", &[], &[])?.assert_status(204)?;
    // The exit code reports that a node did not respond.
    let printed = run_incomplete_backup(&cluster, &["backup", &backup])?;
    let changed = printed.split("; ").nth(1).and_then(|rest| rest.split(' ').next()?.parse::<usize>().ok());
    ensure!(
        changed.is_some_and(|changed| changed < written + 3),
        "the backup copied unchanged partitions: {printed}"
    );
    cluster.kill(1)?;
    let rest = directory.path().join("rest");
    run_incomplete_backup(&cluster, &["backup", "--partial", &text(&rest)])?;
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
    let (old, new) = (start()?, start()?);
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
    as_user(&old, &old_admin, &["backup", &saved], true, "1 keys")?;
    let app = old.admin(0, &["user", "add", "app", "--role", "write", "--bucket", "carts"])?;
    as_user(&old, &app, &["backup", &saved], false, "may only write carts")?;
    // An incremental backup must include the new user, although no partition has changed.
    as_user(&old, &old_admin, &["backup", &saved], true, "1 keys")?;
    let mode = std::fs::metadata(directory.path().join("manifest.json"))?.permissions().mode();
    ensure!(mode & 0o777 == 0o600, "the manifest has mode {mode:o}");

    let restore = ["restore", &saved, "--users"];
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
        let (path, value) = (format!("/buckets/all/keys/{key}"), format!("value {key}").into_bytes());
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
    let (is_done, written) = (AtomicBool::new(false), AtomicUsize::new(0));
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

/// Deletes the keys written during the backup, and waits for tombstone GC to restore the previous partition
/// digests.
fn delete_concurrent_keys(cluster: &TestCluster, written: usize) -> anyhow::Result<()> {
    let node = cluster.http(0);
    for key in 0..written {
        node.send("DELETE", &concurrent_key_path(key), &[], &[])?.assert_status(204)?;
    }
    // The tombstone of the key `deleted` is collected too.
    node.wait_for_status("all tombstones are collected", |status| {
        status.nodes.iter().any(|node| node.is_self && node.keys == Some(KEYS as u64 + 3))
    })
}

fn run_incomplete_backup(cluster: &TestCluster, args: &[&str]) -> anyhow::Result<String> {
    let output = cluster.command().args(args).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.code() == Some(5) && stderr.contains("did not respond"),
        "gramme {args:?}: {output:?}"
    );
    Ok(String::from_utf8(output.stdout)?)
}

fn restore_and_check(backup: &str, before: &[(String, Vec<u8>)], deleted: usize) -> anyhow::Result<()> {
    let cluster = TestCluster::start(1)?;
    let node = cluster.http(0);
    cluster.run(&["restore", backup])?;
    check(&node, before)?;
    for key in 0..deleted {
        node.get(&concurrent_key_path(key))?.assert_status(404).context("a deleted key was restored")?;
    }
    // A second restore skips all values, as it would when resuming an interrupted restore.
    let printed = cluster.run(&["restore", backup])?;
    ensure!(printed.starts_with("0 values written"), "{printed}");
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

/// Checks that `gramme restore --dry-run` detects a flipped bit in a backup file.
#[test]
fn corrupt_backup_is_detected() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    cluster.run(&["put", "b/k", "value"])?;
    let directory = &cluster.state.path().join("backup");
    cluster.run(&["backup", &text(directory)])?;
    let file = std::fs::read_dir(directory.join("rows"))?.next().context("the backup has no files")??.path();
    let mut bytes = std::fs::read(&file)?;
    *bytes.last_mut().context("the backup file is empty")? ^= 1;
    std::fs::write(&file, bytes)?;
    let mut command = cluster.command();
    command.args(["restore", "--dry-run", &text(directory)]);
    let output = command.output()?;
    let printed = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.status.success() && printed.contains("is corrupt"), "{output:?}");
    Ok(())
}
