//! Runs the wheel of a release for `cargo xtask release --test`.

use std::fs;
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, ensure};
use gramme_testkit::processes::send;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{supervise, wait_for};
use rustix::process::Signal;
use serde_json::Value;
use xtask::cluster::parameter;
use xtask::tools;

/// Installs the wheel with an empty cache and an empty `PATH`, starts `gramme dev`, and prints the time until
/// it answers a Redis command.
#[test]
#[ignore = "run by `cargo xtask release --test`"]
fn uvx_starts_a_cluster() -> anyhow::Result<()> {
    supervise!();
    let here = tempfile::tempdir()?;
    let wheel = parameter::<String>("WHEEL")?;
    let directory = here.path().join("cluster");
    let mut uvx = Command::new(parameter::<String>("UVX")?);
    uvx.env_clear().env("HOME", here.path()).env("PATH", here.path()).current_dir(here.path());
    uvx.arg("--offline").arg("--python").arg(tools::python()?).arg("--from").arg(wheel);
    uvx.args(["gramme", "dev", "--dir"]).arg(&directory).stdin(Stdio::null());
    let is_default_port_free = TcpListener::bind("127.0.0.1:6379").is_ok();
    let started_at = Instant::now();
    let mut dev = uvx.spawn()?;
    let check = || -> anyhow::Result<()> {
        let file = directory.join("cluster.json");
        wait_for("gramme dev is ready", || file.exists())?;
        let cluster: Value = serde_json::from_slice(&fs::read(&file)?)?;
        ensure!(cluster["nodes"].as_array().map(Vec::len) == Some(3), "expected three nodes: {cluster}");
        let redis = cluster["nodes"][0]["redis"].as_str().context("the first node has no Redis address")?;
        ensure!(
            !is_default_port_free || redis.ends_with(":6379"),
            "port 6379 is free, but Redis is on {redis}"
        );
        RawClient::connect(redis)?.expect("INCR visits", ":1|")?;
        println!("the wheel answered INCR {:.1?} after its installation started", started_at.elapsed());
        Ok(())
    };
    let result = check();
    // uvx could not forward SIGKILL to the cluster.
    send(dev.id(), Signal::TERM)?;
    dev.wait()?;
    result
}
