//! Runs a test in a process group of its own, so that it can be stopped together with all its processes.
#![allow(clippy::print_stdout, reason = "the test runner captures standard output")]

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::RwLock;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_current_process_group, kill_process_group};

use crate::POLL_INTERVAL;
use crate::processes::log_tails;

/// The timeout of a test that does not set its own.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);
/// The variable that marks the supervised process. It names a file that the test creates when it starts.
const STARTED_FILE_ENV: &str = "CLUSTER_TEST_STARTED_FILE";

/// The lock with which a test named `*_on_idle_machine` runs alone under `cargo test`. Nextest's profile does the same.
static MACHINE: RwLock<()> = RwLock::new(());

/// Runs the rest of the calling `#[test]` function in a child process, with the given timeout or [`DEFAULT_TIMEOUT`].
///
/// When the test ends, its processes are killed and its temporary files are deleted. If it failed, the end of each
/// `*.log` file among them is printed first.
#[macro_export]
macro_rules! supervise {
    () => {
        $crate::supervise!($crate::supervisor::DEFAULT_TIMEOUT)
    };
    ($timeout:expr) => {
        if !$crate::supervisor::attach()? {
            return $crate::supervisor::run_current_test($timeout);
        }
    };
}

/// Ties this process group to the life of its supervisor. Returns `false` if there is none.
pub fn attach() -> anyhow::Result<bool> {
    let Some(started) = std::env::var_os(STARTED_FILE_ENV) else { return Ok(false) };
    File::create(started)?;
    std::thread::spawn(|| {
        // The pipe closes if the supervisor is interrupted or killed.
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        kill_current_process_group(Signal::KILL)
    });
    Ok(true)
}

/// Runs the test after which the current thread is named in a child process, and returns its result.
pub fn run_current_test(timeout: Duration) -> anyhow::Result<()> {
    let thread = std::thread::current();
    let name = thread.name().context("this thread does not run a test")?;
    let exclusive = name.ends_with("_on_idle_machine").then(|| MACHINE.write());
    let _shared = exclusive.is_none().then(|| MACHINE.read());
    let directory = tempfile::tempdir()?;
    let started = directory.path().join("started");
    let output = directory.path().join("output");
    let writer = File::create(&output)?;
    let reader = File::open(&output)?;
    let mut child = Command::new(std::env::current_exe()?)
        .args([name, "--exact", "--include-ignored", "--nocapture", "--quiet"])
        .env(STARTED_FILE_ENV, &started)
        .env("TMPDIR", directory.path())
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .spawn()?;
    let result = follow(&mut child, reader, timeout);
    // The group no longer exists if the test has stopped all its processes.
    let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
    child.wait()?;
    result.inspect_err(|_| print!("{}", log_tails(logs_below(directory.path()).into_iter())))?;
    ensure!(started.exists(), "the child process did not run the test {name}");
    // `cargo test` hides what a successful test prints, but not what it writes to the stream directly.
    for notice in
        String::from_utf8_lossy(&fs::read(output)?).lines().filter(|line| line.starts_with("skipping"))
    {
        writeln!(std::io::stderr().lock(), "{name}: {notice}")?;
    }
    Ok(())
}

/// Prints the output of a test until it exits or times out.
fn follow(child: &mut Child, mut output: File, timeout: Duration) -> anyhow::Result<()> {
    let started_at = Instant::now();
    loop {
        let status = child.try_wait()?;
        let mut printed = Vec::new();
        output.read_to_end(&mut printed)?;
        print!("{}", String::from_utf8_lossy(&printed));
        if let Some(status) = status {
            ensure!(status.success(), "the test failed ({status})");
            return Ok(());
        }
        ensure!(started_at.elapsed() < timeout, "the test timed out after {timeout:?}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the `*.log` files below `directory`, except for those of a store.
fn logs_below(directory: &Path) -> Vec<PathBuf> {
    let mut logs = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) && !path.ends_with("data") {
            logs.extend(logs_below(&path));
        } else if path.extension().is_some_and(|extension| extension == "log") {
            logs.push(path);
        }
    }
    logs.sort();
    logs
}

/// Creates a temporary directory for node logs. In a supervised test, it remains until the supervisor has read them.
pub fn log_directory() -> std::io::Result<tempfile::TempDir> {
    tempfile::Builder::new().disable_cleanup(std::env::var_os(STARTED_FILE_ENV).is_some()).tempdir()
}
