//! Tests the `SENTINEL` command, and the failover of third-party clients in Sentinel mode and behind HAProxy.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use gramme_testkit::ports::free_port;
use gramme_testkit::processes::freeze;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{Endpoint, TestCluster, supervise, wait_for};
use xtask::run::{ChildGuard, require_packages, root, succeeds, text};

const ASK: &str = "SENTINEL get-master-addr-by-name any";

/// Waits until the reply of the node at `address` to `command` contains `expected`.
fn wait_for_reply(address: &Endpoint, command: &str, expected: &str) -> anyhow::Result<()> {
    wait_for(&format!("the reply to {command} contains {expected}"), || {
        let reply = RawClient::connect(address).and_then(|mut client| client.query(command));
        reply.is_ok_and(|reply| reply.contains(expected))
    })
}

fn port(address: &str) -> &str {
    address.rsplit(':').next().unwrap_or_default()
}

/// Restarts a node with one more setting.
fn reconfigure(dev: &mut TestCluster, at: usize, setting: &str) -> anyhow::Result<()> {
    dev.kill(at)?;
    dev.restart_with(at, &["--set", setting])
}

#[test]
fn each_node_names_itself_as_the_master() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::start(3)?;
    for at in 0..3 {
        wait_for_reply(dev.redis(at), ASK, &format!("|{}|", port(&dev.redis(at).address)))?;
    }
    wait_for_reply(dev.redis(0), "SENTINEL masters", "|num-other-sentinels|$1|2|")?;
    let mut client = RawClient::connect(dev.redis(0))?;
    client.expect("SENTINEL masters", "*1|*20|$4|name|$8|mymaster|$2|ip|")?;
    client.expect("SENTINEL replicas any\nSENTINEL ckquorum any", "*0|+OK")?;
    client.expect("SENTINEL myid", "$40|")?;
    client.expect("SENTINEL master", "-ERR wrong number")
}

#[test]
fn nodes_announce_the_advertised_address() -> anyhow::Result<()> {
    supervise!();
    let mut dev = TestCluster::start(3)?;
    reconfigure(&mut dev, 1, "redis_advertise_addr=n2.example.org:1234")?;
    wait_for_reply(dev.redis(1), ASK, "*2|$14|n2.example.org|$4|1234|")?;
    wait_for_reply(dev.redis(0), "SENTINEL sentinels any", "|n2.example.org|")
}

#[test]
fn node_is_down_while_it_has_no_quorum() -> anyhow::Result<()> {
    supervise!();
    let mut dev = TestCluster::start(3)?;
    dev.kill(1)?;
    dev.kill(2)?;
    wait_for_reply(dev.redis(0), ASK, "-IDONTKNOW")?;
    wait_for_reply(dev.redis(0), "SENTINEL masters", "s_down")?;

    dev.restart(1)?;
    dev.restart(2)?;
    dev.wait_until_ready()?;
    RawClient::connect(dev.redis(0))?.expect(ASK, "*2|")
}

#[test]
fn sentinel_needs_authentication_once_a_user_exists() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::builder(3).plaintext().start()?;
    let mut client = RawClient::connect(dev.redis(0))?;
    client.expect(ASK, "*2|")?;
    let secret = dev.admin(0, &["user", "add", "ada", "--role", "admin"])?;
    client.wait_until_closed()?;
    let mut client = RawClient::connect(dev.redis(0))?;
    client.expect(ASK, "-NOAUTH")?;
    client.expect(&format!("AUTH {secret}\n{ASK}"), "+OK|*2|")
}

/// Checks that a third-party client in Sentinel mode continues after its node is killed or frozen.
pub(crate) fn sentinel_client(label: &str, mut client: Command, should_freeze: bool) -> anyhow::Result<()> {
    let mut dev = TestCluster::builder(3).plaintext().start()?;
    client.args((0..3).map(|at| &dev.redis(at).address));
    fail_over(&format!("{label} in Sentinel mode"), &mut dev, &mut client, should_freeze)
}

/// Checks that redis-py behind HAProxy continues after its node is killed.
pub(crate) fn haproxy_client(mut client: Command) -> anyhow::Result<()> {
    require_packages("HAProxy", &["haproxy"], || succeeds("haproxy", &["-v"]))?;
    let mut dev = TestCluster::builder(3).plaintext().start()?;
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
        let (name, http) = (format!("n{}.example.com:6379", at + 1), dev.address(at));
        config = config
            .replace(&format!("{name} port 8098"), &format!("{name} port {}", port(http)))
            .replace(&name, &dev.redis(at).address);
    }
    for at in 0..3 {
        wait_for_reply(dev.redis(at), "SET ready 1", "+OK")?;
    }
    let path = directory.join("haproxy.cfg");
    std::fs::write(&path, config)?;
    let _haproxy = ChildGuard(Command::new("haproxy").args(["-db", "-f"]).arg(&path).spawn()?);
    wait_for_reply(&Endpoint::from(&proxy), "PING", "+PONG")?;
    fail_over("redis-py behind HAProxy", &mut dev, client.arg(&proxy), false)
}

/// Starts a client, kills or freezes the node whose port it prints, and waits until it has written to another node.
fn fail_over(
    label: &str,
    dev: &mut TestCluster,
    client: &mut Command,
    should_freeze: bool,
) -> anyhow::Result<()> {
    let mut client = ChildGuard(client.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
    let mut lines = BufReader::new(client.0.stdout.take().context("stdout is not piped")?).lines();
    let used = lines.next().with_context(|| format!("{label} did not connect"))??;
    let victim = (0..dev.nodes())
        .find(|at| port(&dev.redis(*at).address) == used)
        .context("the client uses no node")?;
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
