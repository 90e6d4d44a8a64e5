//! Signals processes, and inspects their state, logs and disk usage.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use rustix::process::{Pid, Signal, kill_process};

use crate::wait_for;

/// The number of lines from the end of a node's log to include in error messages.
const LOG_TAIL_LINES: usize = 30;
/// The unit of the CPU times in `/proc/PID/stat`.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// Sends a signal to a process.
pub fn send(pid: u32, signal: Signal) -> anyhow::Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).context("invalid process ID")?;
    Ok(kill_process(pid, signal)?)
}

/// Sends SIGSTOP to a process, and waits until all its threads have stopped.
///
/// SIGSTOP is asynchronous. Other threads keep serving requests until the thread that received the signal is
/// scheduled.
pub fn freeze(pid: u32) -> anyhow::Result<()> {
    send(pid, Signal::STOP)?;
    wait_for("all threads of the process are stopped", || {
        let mut threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        threads.all(|thread| task_state(&thread.path()).is_none_or(|state| matches!(state, 'T' | 't')))
    })
}

/// Returns the state letter of the process or thread with the given `/proc` directory, or `None` if it is gone.
fn task_state(directory: &Path) -> Option<char> {
    let stat = std::fs::read_to_string(directory.join("stat")).ok()?;
    stat.rsplit_once(')')?.1.trim_start().chars().next()
}

/// Returns the CPU time that a process has used, including that of threads that have exited.
pub fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, fields) = stat.rsplit_once(')').context("the process status has no name")?;
    let user_and_system = fields.split_whitespace().skip(11).take(2);
    Ok(CLOCK_TICK * user_and_system.map(str::parse::<u32>).sum::<Result<u32, _>>()?)
}

/// Returns the resident memory of a process, in bytes.
pub fn rss_bytes(pid: u32) -> anyhow::Result<u64> {
    status_bytes(pid, "VmRSS:")
}

/// Returns the highest resident memory that a process has had, in bytes.
pub fn peak_rss_bytes(pid: u32) -> anyhow::Result<u64> {
    status_bytes(pid, "VmHWM:")
}

/// Lowers the value of [`peak_rss_bytes`] to the current resident memory.
pub fn reset_peak_rss(pid: u32) -> anyhow::Result<()> {
    Ok(std::fs::write(format!("/proc/{pid}/clear_refs"), "5")?)
}

/// Returns a size from the status of a process. The kernel writes `kB`, but its unit is 1,024 bytes.
fn status_bytes(pid: u32, label: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let used = status.lines().find_map(|line| line.strip_prefix(label));
    let used = used.and_then(|used| used.split_whitespace().next());
    Ok(used.with_context(|| format!("the process status has no {label}"))?.parse::<u64>()? * 1_024)
}

/// Returns `true` if a process has exited, even if its parent has not reaped it yet.
///
/// Some of its threads may still be exiting. The same happens when a supervisor restarts a node, so a
/// starting node waits for them.
pub fn has_exited(pid: u32) -> bool {
    task_state(Path::new(&format!("/proc/{pid}"))).is_none_or(|state| state == 'Z')
}

/// Returns the last lines of each log file, for use in error messages.
pub fn log_tails(logs: impl Iterator<Item = PathBuf>) -> String {
    let end = |path: PathBuf| {
        let log = std::fs::read_to_string(&path).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let end = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
        format!("last lines of {}:\n{}\n", path.display(), end.join("\n"))
    };
    logs.map(end).collect()
}

/// Returns the disk space allocated to all files under `directory`, in bytes.
///
/// File lengths would be misleading because files can be sparse. Files that are deleted
/// during the scan are ignored.
pub fn disk_usage(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.blocks() * 512),
    };
    entries.map(size).sum()
}

/// Returns the IPv4 UDP ports of the process that has bound `port`, or none if it has closed that port.
pub(crate) fn udp_ports_beside(port: u16) -> Vec<u16> {
    let table = std::fs::read_to_string("/proc/net/udp").unwrap_or_default();
    let parse = |line: &str| {
        let columns: Vec<_> = line.split_whitespace().collect();
        let port = u16::from_str_radix(columns.get(1)?.split_once(':')?.1, 16).ok()?;
        Some((PathBuf::from(format!("socket:[{}]", columns.get(9)?)), port))
    };
    let sockets: BTreeMap<_, _> = table.lines().filter_map(parse).collect();
    let ports_of = |process: std::fs::DirEntry| {
        let files = std::fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
        files
            .filter_map(|file| sockets.get(&std::fs::read_link(file.path()).ok()?).copied())
            .collect::<Vec<_>>()
    };
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.map(ports_of).find(|ports| ports.contains(&port)).unwrap_or_default()
}
