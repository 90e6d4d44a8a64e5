//! Drops a share of one process's packets with nftables, in a network namespace that belongs to the benchmark.
//!
//! A proxy cannot do that for etcd, because a TCP segment is acknowledged before the proxy sees its bytes.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use xtask::run::{output, require_program};

/// The environment variable with the ID of the process that has entered its own namespace.
const NAMESPACE_ENV: &str = "BENCH_NAMESPACE_PID";

/// Runs this program again in new network and mount namespaces. Returns `Ok` only in that run, which can download nothing.
pub(super) fn enter_namespace(gramme: &Path) -> anyhow::Result<()> {
    let pid = std::process::id().to_string();
    if std::env::var(NAMESPACE_ENV).is_ok_and(|value| value == pid) {
        return output("ip", &["link", "set", "dev", "lo", "mtu", "1500", "up"]).map(drop);
    }
    require_program("nft", "nftables")?;
    require_program("ss", "iproute2")?;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "--mount"]).env(NAMESPACE_ENV, pid);
    command.arg(std::env::current_exe()?).args(std::env::args().skip(1));
    if !std::env::args().any(|arg| arg.starts_with("--binary")) {
        command.arg("--binary").arg(gramme);
    }
    Err(command.exec()).context("cannot start unshare, which creates the namespaces")
}

/// Drops `percent` of the packets to and from the ports that a process has now.
///
/// Traffic of the `spared` addresses is exempt, because a client can get the same ephemeral port as that process.
pub(super) fn start_loss(pid: u32, percent: u8, spared: &[String]) -> anyhow::Result<()> {
    let sockets = output("ss", &["--all", "--numeric", "--tcp", "--udp", "--processes"])?;
    let owner = format!("pid={pid},");
    let owned = sockets.lines().filter(|line| line.contains(&owner));
    let lossy = port_set(owned.filter_map(|line| line.split_whitespace().nth(4)));
    let spared = port_set(spared.iter().map(String::as_str));
    let rules = format!(
        "table inet loss {{
            chain incoming {{
                type filter hook input priority filter
                tcp sport {spared} accept
                tcp dport {spared} accept
                th sport != {lossy} th dport != {lossy} accept
                numgen random mod 100 < {percent} counter drop
            }}
        }}"
    );
    output("nft", &[&rules]).map(drop)
}

/// Ends the packet loss, and returns `true` if a packet was dropped.
pub(super) fn end_loss() -> anyhow::Result<bool> {
    let rules = output("nft", &["list table inet loss"])?;
    output("nft", &["delete table inet loss"])?;
    Ok(!rules.contains("counter packets 0 "))
}

/// Returns the ports of `addresses` as a set in the syntax of nftables.
fn port_set<'a>(addresses: impl Iterator<Item = &'a str>) -> String {
    let ports: Vec<&str> = addresses.filter_map(|address| address.rsplit(':').next()).collect();
    format!("{{ {} }}", ports.join(", "))
}
