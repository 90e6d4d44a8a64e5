//! Nodes change their addresses. The others learn the new ones, and remember them after their own restarts.

use anyhow::{Context, ensure};
use rustix::process::Signal;

use super::dev::Dev;
use super::ports::free_port;
use super::programs::Programs;

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    let mut dev = Dev::found(&programs.gramme, 3)?;
    // Move one node after the other, until no address in the ring file is right. Then do it again.
    for at in [0, 1, 2, 0] {
        dev.stop(at, Signal::TERM)?;
        move_away(&dev, at)?;
        dev.restart(at)?;
        dev.wait_until_whole()?;
        dev.http(at).put("/buckets/b/keys/k?w=3", &[], b"x")?.is(204)?;
    }
    // The new addresses survive restarts.
    for at in 0..3 {
        dev.kill(at)?;
    }
    for at in 0..3 {
        dev.restart(at)?;
    }
    dev.wait_until_whole()?;
    dev.http(1).get("/buckets/b/keys/k?r=3")?.is(300).map(drop)
}

/// Gives a node a port that no other node knows.
fn move_away(dev: &Dev, at: usize) -> anyhow::Result<()> {
    let path = dev.node_dir(at).join("gramme.toml");
    let text = std::fs::read_to_string(&path)?;
    let line = text.lines().find(|line| line.starts_with("quic = ")).context("a line with its address")?;
    let address = format!("127.0.0.1:{}", free_port()?);
    ensure!(!line.contains(&address), "another address than before");
    Ok(std::fs::write(&path, text.replace(line, &format!("quic = \"{address}\"")))?)
}
