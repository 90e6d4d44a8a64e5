//! Tests that third-party clients continue when their node fails, on a cluster with TLS and users.
//!
//! Each client in `xtask/applications/failover` opens a connection for commands, subscribes to the channel `events`, and
//! prints `ready`. A line of input means that the subscriber's node has failed. The program then prints `old` when its
//! first client works again, `new` when a new client works, and `subscriber` when it receives the message `after`.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Instant;

use anyhow::{Context, ensure};
use gramme_testkit::ports::free_port;
use gramme_testkit::processes::freeze;
use gramme_testkit::proxy::PathFaults;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, supervise, wait_for};
use rustix::process::Signal;
use xtask::run::{ChildGuard, require_packages, root, succeeds, text};

use super::{TIMEOUT, install, require_php};

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Stop,
    Isolate,
    Freeze,
}

const FAULTS: [Fault; 3] = [Fault::Kill, Fault::Stop, Fault::Isolate];

/// The way in which a client finds the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Sentinel,
    Cluster,
    Haproxy,
}

fn program(file: &str) -> anyhow::Result<String> {
    Ok(text(&root().join("xtask/applications/failover").join(file))?.to_owned())
}

fn python(mode: &str) -> anyhow::Result<Command> {
    let mut command = Command::new(install()? + "/bin/python");
    command.args([&program("client.py")?, mode]);
    Ok(command)
}

fn node(client: &str) -> anyhow::Result<Command> {
    let mut command = Command::new("node");
    command.args([&program("client.js")?, client]).env("NODE_PATH", install()? + "/node_modules");
    Ok(command)
}

#[test]
#[ignore = "run by `cargo xtask cluster --recipes`"]
fn redis_py() -> anyhow::Result<()> {
    supervise!(TIMEOUT);
    check("redis-py", Mode::Sentinel, &mut python("sentinel")?, &FAULTS)?;
    check("redis-py", Mode::Cluster, &mut python("cluster")?, &FAULTS)?;
    check("redis-py", Mode::Haproxy, &mut python("proxy")?, &FAULTS)
}

#[test]
#[ignore = "run by `cargo xtask cluster --recipes`"]
fn ioredis() -> anyhow::Result<()> {
    supervise!(TIMEOUT);
    check("ioredis", Mode::Sentinel, &mut node("ioredis")?, &[&FAULTS[..], &[Fault::Freeze]].concat())?;
    check("ioredis", Mode::Cluster, &mut node("ioredis-cluster")?, &FAULTS)
}

#[test]
#[ignore = "run by `cargo xtask cluster --recipes`"]
fn node_redis() -> anyhow::Result<()> {
    supervise!(TIMEOUT);
    check("node-redis", Mode::Sentinel, &mut node("node-redis")?, &FAULTS)
}

#[test]
#[ignore = "run by `cargo xtask cluster --recipes`"]
fn redis_rb() -> anyhow::Result<()> {
    supervise!(TIMEOUT);
    require_packages("redis-rb", &["ruby-redis"], || succeeds("ruby", &["-e", "require 'redis'"]))?;
    check("redis-rb", Mode::Sentinel, Command::new("ruby").arg(program("client.rb")?), &FAULTS)
}

/// Debian has no package of Jedis, so this test needs its class path.
#[test]
#[ignore = "run by `cargo xtask cluster --recipes`"]
fn jedis() -> anyhow::Result<()> {
    supervise!(TIMEOUT);
    let classes =
        std::env::var("JEDIS_CLASSPATH").context("set JEDIS_CLASSPATH to Jedis and its dependencies")?;
    check(
        "Jedis",
        Mode::Sentinel,
        Command::new("java").args(["-cp", &classes, &program("Client.java")?]),
        &FAULTS,
    )
}

/// Runs `client` once for each fault, and prints how long each of its connections paused.
fn check(name: &str, mode: Mode, client: &mut Command, faults: &[Fault]) -> anyhow::Result<()> {
    let mut cluster =
        TestCluster::builder(3).setting("redis_cluster_mode", mode == Mode::Cluster).proxy().start()?;
    let mut addresses: Vec<String> = (0..3).map(|at| cluster.redis(at).address.clone()).collect();
    let mut _haproxy = None;
    if mode == Mode::Haproxy {
        addresses = vec![format!("127.0.0.1:{}", free_port()?)];
        _haproxy = Some(start_haproxy(&cluster, &addresses[0])?);
    }
    client.args(addresses).stdin(Stdio::piped()).stdout(Stdio::piped());
    client.env("GRAMME_CACERT", cluster.ca_file());
    client.env("GRAMME_SECRET", cluster.redis(0).secret.as_deref().context("the cluster has no user")?);
    for &fault in faults {
        let label = format!("{name}, {mode:?}, {fault:?}");
        let pauses = fail_over(&mut cluster, client, fault).with_context(|| label.clone())?;
        println!("{label}: {}", pauses.join(", "));
    }
    Ok(())
}

/// Starts the client, applies `fault` to its subscriber's node, and repairs that node when the client has continued.
fn fail_over(cluster: &mut TestCluster, client: &mut Command, fault: Fault) -> anyhow::Result<Vec<String>> {
    let is_open = |at| RawClient::connect(cluster.redis(at)).is_ok();
    wait_for("all Redis ports are open", || (0..3).all(is_open))?;
    let mut client = ChildGuard(client.spawn()?);
    let mut lines = BufReader::new(client.0.stdout.take().context("stdout is not piped")?).lines();
    ensure!(lines.next().transpose()?.as_deref() == Some("ready"), "the client did not connect");
    let (sender, printed) = mpsc::channel();
    std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
    RawClient::connect(cluster.redis(0))?.expect("PUBLISH events before", ":1|")?;
    let has_subscriber =
        |at: &usize| cluster.http(*at).stat("pubsub_messages_delivered").is_ok_and(|count| count > 0);
    wait_for("a node counts the delivery", || (0..3).any(|at| has_subscriber(&at)))?;
    let victim = (0..3).find(has_subscriber).context("no node has the subscriber")?;
    let mut publisher = RawClient::connect(cluster.redis((victim + 1) % 3))?;
    let started_at = Instant::now();
    match fault {
        Fault::Kill => cluster.kill(victim)?,
        Fault::Stop => cluster.stop(victim, Signal::TERM)?,
        Fault::Isolate => {
            cluster.separate(&[victim], PathFaults { is_blocked: true, ..PathFaults::default() });
        }
        Fault::Freeze => freeze(cluster.node_pid(victim))?,
    }
    writeln!(client.0.stdin.as_mut().context("stdin is not piped")?)?;
    let mut pauses = Vec::new();
    wait_for("the client continues", || {
        pauses.extend(
            printed.try_iter().map(|line| format!("{line} {:.1} s", started_at.elapsed().as_secs_f64())),
        );
        publisher.expect("PUBLISH events after", ":").is_ok() && pauses.len() == 3
    })
    .with_context(|| format!("only these continued: {pauses:?}"))?;
    drop(client);
    cluster.kill(victim)?;
    cluster.proxy().heal();
    cluster.restart(victim)?;
    cluster.wait_until_ready()?;
    Ok(pauses)
}

/// Runs frameworks with large values behind HAProxy, while each node in turn is killed.
///
/// For each line of input, a program makes one more visit with each framework, checks that none was lost, and prints `ok`.
#[test]
#[ignore = "run by `cargo xtask cluster --recipes`"]
fn frameworks_keep_large_values() -> anyhow::Result<()> {
    supervise!(TIMEOUT);
    let packages = install()?;
    require_php()?;
    let mut cluster = TestCluster::start(3)?;
    let address = format!("127.0.0.1:{}", free_port()?);
    let _haproxy = start_haproxy(&cluster, &address)?;
    let url = cluster.redis(0).redis_url(0).replace(&cluster.redis(0).address, &address);
    let mut programs = Vec::new();
    for (interpreter, file) in [
        (&*format!("{packages}/bin/python"), "frameworks.py"),
        ("node", "frameworks.js"),
        ("php", "frameworks.php"),
    ] {
        let mut command = Command::new(interpreter);
        command.args([&program(file)?, &url]).env("NODE_PATH", format!("{packages}/node_modules"));
        command.envs(["SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS"].map(|name| (name, cluster.ca_file())));
        let mut child = ChildGuard(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let lines = BufReader::new(child.0.stdout.take().context("stdout is not piped")?).lines();
        programs.push((file, child, lines));
    }
    let mut visit = || {
        programs.iter_mut().try_for_each(|(file, child, lines)| {
            writeln!(child.0.stdin.as_mut().context("stdin is not piped")?)?;
            let printed = lines.next().transpose()?;
            ensure!(printed.as_deref() == Some("ok"), "{file} printed {printed:?}");
            Ok(())
        })
    };
    visit()?;
    for victim in 0..3 {
        cluster.kill(victim)?;
        visit().with_context(|| format!("without node {victim}"))?;
        cluster.restart(victim)?;
        cluster.wait_until_ready()?;
    }
    Ok(())
}

/// Starts HAProxy on `address`, with the configuration of the documentation.
fn start_haproxy(cluster: &TestCluster, address: &str) -> anyhow::Result<ChildGuard> {
    require_packages("HAProxy", &["haproxy"], || succeeds("haproxy", &["-v"]))?;
    let page = std::fs::read_to_string(root().join("docs/redis-failover.md"))?;
    let block = page.split("```haproxy\n").nth(1).and_then(|rest| rest.split("```").next());
    // Only the addresses and the path of the CA certificate differ from the page.
    let mut config = block
        .context("the page has no HAProxy configuration")?
        .replace("bind :6379", &format!("bind {address}"))
        .replace("/etc/haproxy/gramme-ca.pem", text(&cluster.ca_file())?);
    for at in 0..3 {
        let name = format!("n{}.example.com:6379", at + 1);
        let (_, http_port) = cluster.address(at).rsplit_once(':').context("the address has no port")?;
        let server = format!("{} port {http_port}", cluster.redis(at).address);
        config = config.replace(&format!("{name} port 8098"), &server);
    }
    let path = cluster.state.path().join("haproxy.cfg");
    std::fs::write(&path, config)?;
    let haproxy = ChildGuard(Command::new("haproxy").args(["-db", "-f"]).arg(&path).spawn()?);
    let mut endpoint = cluster.redis(0).clone();
    address.clone_into(&mut endpoint.address);
    wait_for("HAProxy accepts connections", || RawClient::connect(&endpoint).is_ok())?;
    Ok(haproxy)
}
