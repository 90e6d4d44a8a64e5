//! Tests the `SENTINEL` command, and the failover of third-party clients in Sentinel mode and behind HAProxy.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use super::raw::RawClient;
use crate::cluster::dev::{DevCluster, freeze, wait_for};
use crate::cluster::ports::free_port;
use crate::cluster::programs::Programs;
use crate::run::{ChildGuard, output, require_packages, root, succeeds, text};

const ASK: &str = "SENTINEL get-master-addr-by-name any";

/// Waits until the reply of the node at `address` to `command` contains `expected`.
fn wait_for_reply(address: &str, command: &str, expected: &str) -> anyhow::Result<()> {
    wait_for(&format!("the reply to {command} contains {expected}"), || {
        let reply = RawClient::connect(address).and_then(|mut client| client.query(command));
        reply.is_ok_and(|reply| reply.contains(expected))
    })
}

fn port(address: &str) -> &str {
    address.rsplit(':').next().unwrap_or_default()
}

/// Restarts a node with one more setting.
fn reconfigure(dev: &mut DevCluster, at: usize, setting: &str) -> anyhow::Result<()> {
    dev.kill(at)?;
    dev.restart_with(at, &["--set", setting])
}

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    let mut dev = DevCluster::bootstrap(&programs.gramme, 3)?;
    for at in 0..3 {
        wait_for_reply(dev.redis(at), ASK, &format!("|{}|", port(dev.redis(at))))?;
    }
    wait_for_reply(dev.redis(0), "SENTINEL masters", "|num-other-sentinels|$1|2|")?;
    let mut client = RawClient::connect(dev.redis(0))?;
    client.expect("SENTINEL masters", "*1|*20|$4|name|$8|mymaster|$2|ip|")?;
    client.expect("SENTINEL replicas any\nSENTINEL ckquorum any", "*0|+OK")?;
    client.expect("SENTINEL myid", "$40|")?;
    client.expect("SENTINEL master", "-ERR wrong number")?;

    reconfigure(&mut dev, 1, "redis_advertise_addr=n2.example.org:1234")?;
    wait_for_reply(dev.redis(1), ASK, "*2|$14|n2.example.org|$4|1234|")?;
    wait_for_reply(dev.redis(0), "SENTINEL sentinels any", "|n2.example.org|")?;

    dev.kill(1)?;
    dev.kill(2)?;
    wait_for_reply(dev.redis(0), ASK, "-IDONTKNOW")?;
    wait_for_reply(dev.redis(0), "SENTINEL masters", "s_down")?;

    let config = dev.node_dir(0).join("gramme.toml");
    dev.restart(1)?;
    dev.restart(2)?;
    dev.wait_until_ready()?;
    let add_user = ["user", "add", "ada", "--role", "admin", "--config", text(&config)?];
    let secret = output(text(&programs.gramme)?, &add_user)?;
    client.expect(ASK, "-NOAUTH")?;
    client.expect(&format!("AUTH {}\n{ASK}", secret.trim()), "+OK|*2|")
}

/// Kills the node of redis-py, of ioredis and of a client behind HAProxy, and prints the pause of each.
///
/// `packages` is the directory in which the Python and Node.js libraries are installed.
pub(crate) fn clients(programs: &Programs, packages: &str) -> anyhow::Result<()> {
    require_packages("HAProxy", &["haproxy"], || succeeds("haproxy", &["-v"]))?;
    let python = format!("{packages}/bin/python");
    let client = |program: &str, script: &str| {
        let mut command = Command::new(program);
        command.arg(root().join("xtask/applications").join(script));
        command.env("NODE_PATH", format!("{packages}/node_modules"));
        command
    };
    for (label, program, script, should_freeze) in [
        ("redis-py", python.as_str(), "failover.py", false),
        ("ioredis", "node", "failover.js", false),
        ("ioredis", "node", "failover.js", true),
    ] {
        let mut dev = DevCluster::bootstrap(&programs.gramme, 3)?;
        let mut command = client(program, script);
        command.args((0..3).map(|at| dev.redis(at)));
        fail_over(&format!("{label} in Sentinel mode"), &mut dev, &mut command, should_freeze)?;
    }

    let mut dev = DevCluster::bootstrap(&programs.gramme, 3)?;
    let page = std::fs::read_to_string(root().join("docs/redis-failover.md"))?;
    let block = page.split("```haproxy\n").nth(1).and_then(|rest| rest.split("```").next());
    let (proxy, directory) = (format!("127.0.0.1:{}", free_port()?), dev.node_dir(0));
    // Only the addresses and the path of the CA certificate differ from the page.
    let mut config = block
        .context("the page has no HAProxy configuration")?
        .replace("bind :6379", &format!("bind {proxy}"))
        .replace("/etc/haproxy/gramme-ca.pem", text(&directory.join("ca.pem"))?);
    for at in 0..3 {
        reconfigure(&mut dev, at, "http_tls=true")?;
        let (name, http) =
            (format!("n{}.example.com:6379", at + 1), dev.node(at)["http"].as_str().unwrap_or_default());
        config = config
            .replace(&format!("{name} port 8098"), &format!("{name} port {}", port(http)))
            .replace(&name, dev.redis(at));
    }
    for at in 0..3 {
        wait_for_reply(dev.redis(at), "SET ready 1", "+OK")?;
    }
    let path = directory.join("haproxy.cfg");
    std::fs::write(&path, config)?;
    let _haproxy = ChildGuard(Command::new("haproxy").args(["-db", "-f"]).arg(&path).spawn()?);
    wait_for_reply(&proxy, "PING", "+PONG")?;
    fail_over("redis-py behind HAProxy", &mut dev, client(&python, "failover.py").arg(&proxy), false)
}

/// Starts a client, kills or freezes the node whose port it prints, and waits until it has written to another node.
fn fail_over(
    label: &str,
    dev: &mut DevCluster,
    client: &mut Command,
    should_freeze: bool,
) -> anyhow::Result<()> {
    let mut client = ChildGuard(client.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
    let mut lines = BufReader::new(client.0.stdout.take().context("stdout is not piped")?).lines();
    let used = lines.next().with_context(|| format!("{label} did not connect"))??;
    let victim =
        (0..dev.nodes()).find(|at| port(dev.redis(*at)) == used).context("the client uses no node")?;
    let fault = if should_freeze {
        freeze(dev.node_pid(victim))?;
        "frozen"
    } else {
        dev.kill(victim)?;
        "killed"
    };
    writeln!(client.0.stdin.as_mut().context("stdin is not piped")?)?;
    let pause = lines.next().with_context(|| format!("{label} did not continue"))??;
    ensure!(client.0.wait()?.success(), "{label} failed");
    println!("{label} continued {pause} ms after its node was {fault}");
    if should_freeze {
        dev.kill(victim)?;
    }
    Ok(())
}
