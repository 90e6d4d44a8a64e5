//! Verifies durability from a node's system call trace.
//!
//! Every data file must be synced after its last write, and the commit log must be synced before each
//! acknowledgment is sent. A directory must be synced after a file in it is replaced by a rename.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use gramme_testkit::ports::free_port;
use gramme_testkit::processes::send;
use gramme_testkit::programs::gramme;
use gramme_testkit::{TestCluster, supervise, wait_for};
use rustix::process::Signal;
use xtask::run::{output, require_program};

const PUTS: usize = 40;
const TRACED: &str =
    "trace=write,pwrite64,pwritev,writev,fsync,fdatasync,sendto,sendmsg,rename,renameat,renameat2";

#[test]
fn writes_are_synced_before_they_are_acknowledged() -> anyhow::Result<()> {
    supervise!();
    require_program("strace", "strace")?;
    // The trace must show the text of the responses.
    let mut cluster = TestCluster::builder(1).plaintext().start()?;
    let node = cluster.node_dir(0);
    let http = cluster.http(0);
    let address = cluster.address(0).to_owned();
    cluster.stop(0, Signal::TERM)?;

    let trace = cluster.state.path().join("trace");
    let mut strace = Command::new("strace")
        .args(["-f", "-y", "-s", "64", "-e", TRACED, "-o"])
        .arg(&trace)
        .arg(gramme())
        .args(["node", "--config"])
        .arg(node.join("gramme.toml"))
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context("cannot start strace")?;
    wait_for("the traced node is ready", || {
        http.get("/readyz").is_ok_and(|response| response.status == 200)
    })?;
    for number in 0..PUTS {
        let value = format!("traced-value-{number:04}");
        http.put(&format!("/buckets/traced/keys/{number}"), &[], value.as_bytes())?.assert_status(204)?;
    }
    // strace forwards the signal to the traced process.
    let node_pid = child_of(strace.id())?;
    send(node_pid, Signal::TERM)?;
    strace.wait()?;
    let text = std::fs::read_to_string(&trace)?;
    check(&text, &node.join("data"), &address)
}

/// Checks that `gramme init` syncs the directory after each rename, as it writes a node's keys, certificates and
/// ring file and the store's manifest.
#[test]
fn directories_are_synced_after_renames() -> anyhow::Result<()> {
    supervise!();
    require_program("strace", "strace")?;
    let temporary = tempfile::tempdir()?;
    let directory = temporary.path().canonicalize()?;
    let config = directory.join("gramme.toml");
    let trace = directory.join("init-trace");
    let port = free_port()?;
    std::fs::write(&config, format!("http_addr = '127.0.0.1:{port}'\nquic_addr = '127.0.0.1:{port}'\n"))?;
    let [gramme, config, trace] = [gramme(), &config, &trace].map(|path| path.display().to_string());
    output("strace", &["-f", "-y", "-e", TRACED, "-o", &trace, &gramme, "init", "--config", &config])?;
    let text = std::fs::read_to_string(&trace)?;
    let calls = calls(&text);
    let mut renamed = Vec::new();
    for (at, call) in calls.iter().enumerate().filter(|(_, call)| call.name.starts_with("rename")) {
        // The target is the second quoted argument.
        let target = Path::new(call.line.split('"').nth(3).unwrap_or_default());
        let is_sync =
            |later: &Call<'_>| later.name == "fsync" && Some(Path::new(later.path)) == target.parent();
        // The sync must precede the next rename, or a sync for another file could hide that it is missing.
        let mut following = calls[at + 1..].iter().take_while(|later| !later.name.starts_with("rename"));
        // The engine's own files are its responsibility.
        let is_ours = !call.line.contains("/engine/");
        ensure!(!is_ours || following.any(is_sync), "the directory was not synced after {}", call.line);
        renamed.push(target);
    }
    for name in ["node.key", "node.pem", "ca.pem", "cluster.ring", "MANIFEST"] {
        ensure!(
            renamed.iter().any(|path| path.ends_with(name)),
            "{name} was not written by a rename: {renamed:?}"
        );
    }
    Ok(())
}

fn child_of(parent: u32) -> anyhow::Result<u32> {
    let children = std::fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))?;
    children
        .split_whitespace()
        .next()
        .and_then(|pid| pid.parse().ok())
        .context("cannot find the traced process")
}

/// A completed system call in the trace. Calls are ordered by completion.
struct Call<'a> {
    name: &'a str,
    /// The path of the file that the call operates on, or an empty string.
    path: &'a str,
    line: &'a str,
}

/// Parses strace output into system calls.
///
/// A call that is interrupted by another thread spans two lines, and takes the position of the second.
fn calls(text: &str) -> Vec<Call<'_>> {
    let mut unfinished: BTreeMap<&str, &str> = BTreeMap::new();
    let mut calls = Vec::new();
    for line in text.lines() {
        let Some((thread, rest)) = line.split_once(char::is_whitespace) else { continue };
        let rest = rest.trim_start();
        let line = if rest.ends_with("<unfinished ...>") {
            unfinished.insert(thread, rest);
            continue;
        } else if rest.starts_with("<...") {
            unfinished.remove(thread).unwrap_or(rest)
        } else {
            rest
        };
        let name = line.split('(').next().unwrap_or_default();
        let path =
            line.split_once('<').and_then(|(_, rest)| rest.split_once('>')).map_or("", |(path, _)| path);
        calls.push(Call { name, path, line });
    }
    calls
}

fn check(text: &str, data: &Path, address: &str) -> anyhow::Result<()> {
    let data = data.canonicalize()?.display().to_string();
    let calls = calls(text);
    let is_write = |call: &&Call<'_>| matches!(call.name, "write" | "pwrite64" | "pwritev" | "writev");
    let is_sync = |call: &&Call<'_>| matches!(call.name, "fsync" | "fdatasync");
    let mut dirty: BTreeMap<&str, usize> = BTreeMap::new();
    let mut log_writes = 0;
    let mut log_syncs = 0;
    let mut responses = 0;
    let mut files = std::collections::BTreeSet::new();
    for (at, call) in calls.iter().enumerate() {
        if call.path.starts_with(&data) && is_write(&call) {
            dirty.insert(call.path, at);
            files.insert(call.path);
            log_writes += usize::from(call.path.contains("/log/"));
        }
        if call.path.starts_with(&data) && is_sync(&call) {
            dirty.remove(call.path);
            log_syncs += usize::from(call.path.contains("/log/"));
        }
        // The whole commit log must be synced when an acknowledgment is sent.
        if call.line.contains("HTTP/1.1 204") {
            responses += 1;
            let unsynced: Vec<_> = dirty.keys().filter(|path| path.contains("/log/")).collect();
            ensure!(
                unsynced.is_empty(),
                "{address} acknowledged a write while {unsynced:?} was not synced: {}",
                call.line
            );
        }
    }
    ensure!(
        responses == PUTS && log_writes >= PUTS && log_syncs >= PUTS,
        "unexpected counts in the trace: {responses} responses, {log_writes} log writes and \
         {log_syncs} log syncs"
    );
    let engine = files.iter().filter(|path| path.contains("/engine/")).count();
    ensure!(engine > 0, "the last checkpoint wrote nothing to the engine: {files:?}");
    ensure!(dirty.is_empty(), "never synced after its last write: {:?}", dirty.keys().collect::<Vec<_>>());
    println!("{} files were written, and each was synced after its last write", files.len());
    Ok(())
}
