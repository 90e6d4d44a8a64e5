//! The workload from which the `bolt` module takes its profile.
//!
//! A profile only has to separate frequent code from rare code, and most of the frequent code is common to all
//! requests. Small reads and writes through each interface of a development cluster are therefore enough.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use serde::Deserialize;

use crate::run::{ChildGuard, output, text};
use crate::tools::{self, Tool};

pub(super) const REDIS_BENCHMARK: Tool = Tool::Debian { program: "redis-benchmark", package: "redis-tools" };
const REDIS_COMMANDS: [&str; 4] = [
    "SET string:__rand_int__ value:__rand_int__",
    "GET string:__rand_int__",
    "INCR counter:__rand_int__",
    "HSET hash:__rand_int__ field:__rand_int__ value",
];

/// The part of `cluster.json` that the training needs.
#[derive(Deserialize)]
struct Cluster {
    nodes: Vec<Node>,
}

#[derive(Deserialize)]
struct Node {
    redis: SocketAddr,
    pid: u64,
}

/// Runs three nodes of the binary `server` in `directory`, sends requests, and stops the nodes gracefully. Returns
/// their process IDs. `client` is the binary that runs `gramme bench`.
pub(super) fn run(server: &Path, client: &Path, directory: &Path) -> anyhow::Result<Vec<u64>> {
    let mut command = Command::new(server);
    // With one worker, the code that passes requests between workers would not run.
    command.args(["dev", "--nodes=3", "--worker-threads=2", "--dir"]).arg(directory);
    // Without a home directory, this cluster does not become the default of the user's commands.
    command.env_clear().stdin(Stdio::null()).stdout(Stdio::piped());
    let mut dev = ChildGuard(command.spawn().context("cannot start gramme dev")?);
    let stdout = dev.0.stdout.as_mut().context("stdout is not piped")?;
    let is_ready = BufReader::new(stdout).lines().map_while(Result::ok).any(|line| line == "ready");
    ensure!(is_ready, "gramme dev exited before it was ready ({})", dev.0.wait()?);
    let cluster_file = directory.join("cluster.json");
    let Cluster { nodes } =
        serde_json::from_slice(&fs::read(&cluster_file)?).context("cannot parse cluster.json")?;

    for interface in ["http", "native"] {
        for workload in ["put", "get"] {
            let mut bench = Command::new(client);
            bench.env_clear().args(["bench", "--cluster", text(&cluster_file)?]);
            bench.args(["--concurrency=16", "--keys=2000", "--duration=3s"]);
            tools::run(bench.args(["--interface", interface, "--workload", workload]))?;
        }
    }
    // An idle node and a node that batches requests take different paths.
    for (node, connections) in nodes.iter().zip(["1", "8", "50"]) {
        for request in REDIS_COMMANDS {
            let mut bench = REDIS_BENCHMARK.command()?;
            bench.args(["--csv", "-p", &node.redis.port().to_string(), "-c", connections]);
            tools::run(bench.args(["-n", "5000", "-r", "2000"]).args(request.split(' ')))?;
        }
    }

    output("sh", &["-c", &format!("kill -TERM {}", dev.0.id())])?;
    let status = dev.0.wait()?;
    ensure!(status.success(), "gramme dev failed ({status})");
    Ok(nodes.iter().map(|node| node.pid).collect())
}
