//! Runs redis-py's unmodified `Lock` on strict keys while each node in turn is killed and isolated.
//!
//! `xtask/applications/strict_lock.py` contains the clients and the check for mutual exclusion.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use gramme_testkit::proxy::PathFaults;
use gramme_testkit::redis::set_strict_keys;
use gramme_testkit::{TestCluster, wait_for};
use xtask::run::{ChildGuard, root};

const NODES: usize = 3;
/// How often each lock must be granted during each fault, and after it.
const GRANTS: u64 = 5;

/// Runs the test with a Python interpreter that has redis-py.
pub(crate) fn run(python: &Path) -> anyhow::Result<()> {
    let mut cluster = TestCluster::builder(NODES).plaintext().proxy().start()?;
    set_strict_keys(&cluster.http(0), "lock:*")?;
    let mut clients = ChildGuard(
        Command::new(python)
            .arg(root().join("xtask/applications/strict_lock.py"))
            .args((0..NODES).map(|at| &cluster.redis(at).address))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?,
    );
    let mut input = clients.0.stdin.take().context("stdin is not piped")?;
    let mut lines = BufReader::new(clients.0.stdout.take().context("stdout is not piped")?).lines();
    let mut grants = || -> anyhow::Result<Vec<u64>> {
        writeln!(input)?;
        Ok(serde_json::from_str(&lines.next().context("the clients exited")??)?)
    };
    let mut wait_for_grants = || {
        let before = grants()?;
        wait_for("every lock is granted again", || {
            grants().is_ok_and(|now| now.iter().zip(&before).all(|(now, before)| *now >= before + GRANTS))
        })
    };
    wait_for_grants()?;
    for victim in 0..NODES {
        for is_killed in [true, false] {
            if is_killed {
                cluster.kill(victim)?;
            } else {
                cluster.separate(&[victim], PathFaults { is_blocked: true, ..PathFaults::default() });
            }
            cluster.wait_until_peer_down((victim + 1) % NODES)?;
            wait_for_grants()?;
            if is_killed {
                cluster.restart(victim)?;
            }
            cluster.proxy().heal();
            cluster.wait_until_ready()?;
            wait_for_grants()?;
        }
    }
    let total: u64 = grants()?.iter().sum();
    drop(input);
    ensure!(clients.0.wait()?.success(), "redis-py's Lock failed on strict keys");
    println!("redis-py's Lock was granted {total} times under faults, never to two clients at a time");
    Ok(())
}
