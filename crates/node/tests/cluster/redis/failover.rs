//! Tests what nodes tell clients in Sentinel mode and cluster mode, and that an isolated node closes its Redis port.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::TcpStream;

use anyhow::{Context, ensure};
use gramme_config::addresses::HostPort;
use gramme_testkit::proxy::PathFaults;
use gramme_testkit::redis::{RawClient, receive, subscribe};
use gramme_testkit::{Endpoint, TestCluster, supervise, wait_for};

use crate::own_certificate::is_verified;

const ASK: &str = "SENTINEL get-master-addr-by-name any";
const BLOCKED: PathFaults = PathFaults { is_blocked: true, loss: 0, delay: 0 };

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

fn wait_until_master(cluster: &TestCluster, at: usize) -> anyhow::Result<()> {
    wait_for_reply(cluster.redis(at), ASK, &format!("|{}|", port(&cluster.redis(at).address)))
}

#[test]
fn each_node_names_itself_at_address_for_client() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    (0..3).try_for_each(|at| wait_until_master(&cluster, at))?;
    wait_for_reply(cluster.redis(0), "SENTINEL masters", "|num-other-sentinels|$1|2|")?;
    let mut client = RawClient::connect(cluster.redis(0))?;
    client.expect("SENTINEL masters", "*1|*20|$4|name|$8|mymaster|$2|ip|")?;
    client.expect("SENTINEL replicas any\nSENTINEL ckquorum any", "*0|+OK")?;
    client.expect("SENTINEL myid", "$40|")?;
    client.expect("SENTINEL master", "-ERR wrong number")?;
    client.expect("CLUSTER NODES", "-ERR This instance has cluster support disabled|")?;
    let info = client.query("INFO unsupported")?;
    ensure!(info.contains("total_unsupported_commands:0"), "a client's probe was counted: {info}");
    client.expect("CLUSTER SLOTS", "-ERR This instance has cluster support disabled|")?;

    // As in a container, the node has one name in the nodes' network, and another address outside.
    let redis_port = port(&cluster.redis(1).address).to_owned();
    let settings = [
        format!("redis_addr=0.0.0.0:{redis_port}"),
        format!("advertise_addr=localhost:{}", port(cluster.quic_address(1))),
        "redis_advertise_addr=n2.example.org:1234".to_owned(),
    ];
    cluster.kill(1)?;
    cluster.restart_with(1, &settings.iter().flat_map(|setting| ["--set", setting]).collect::<Vec<_>>())?;
    wait_for_reply(cluster.redis(1), ASK, "*2|$14|n2.example.org|$4|1234|")?;
    wait_for_reply(cluster.redis(0), "SENTINEL sentinels any", "|n2.example.org|")?;
    ensure!(is_verified(&cluster.redis(1).address, "n2.example.org", &cluster.ca_file())?);
    let mut inside = cluster.redis(1).clone();
    inside.address = format!("localhost:{redis_port}");
    wait_for_reply(&inside, ASK, &format!("|localhost|${}|{redis_port}|", redis_port.len()))
}

#[test]
fn clients_leave_isolated_node() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::builder(3).proxy().start()?;
    (0..3).try_for_each(|at| wait_until_master(&cluster, at))?;
    let client = RawClient::connect(cluster.redis(0))?;
    let subscriber = subscribe(cluster.redis(0), "news")?;
    let mut listener = RawClient::connect(cluster.redis(1))?;
    listener.expect("PUBLISH +switch-master forged", "-NOPERM")?;
    listener.expect(&format!("{ASK}\nSUBSCRIBE +switch-master"), "*2|")?;

    cluster.separate(&[0], BLOCKED);
    let [old, new] = [0, 1].map(|at| cluster.redis(at).address.replace(':', " "));
    // An earlier suspicion can cause other messages.
    while receive(&mut listener)? != format!("any {old} {new}") {}
    client.wait_until_closed()?;
    subscriber.wait_until_closed()?;
    let connect = || TcpStream::connect(&cluster.redis(0).address);
    ensure!(connect().is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused));
    cluster.http(0).wait_for_status("the status explains the closed port", |status| {
        status.checks.iter().any(|check| check.label() == "ERROR redis-port-closed")
    })?;
    ensure!(cluster.http(0).metric("gramme_redis_port_closed")? > 0.0);
    wait_for("the log explains the closed port", || {
        std::fs::read_to_string(cluster.log(0)).is_ok_and(|log| log.contains("closed the Redis port"))
    })?;

    cluster.proxy().heal();
    cluster.wait_until_ready()?;
    connect().context("the node is ready, but its Redis port is closed")?;
    wait_until_master(&cluster, 0)?;
    cluster.run(&["props", "--type", "redis", "5", "r=1", "w=1"])?;
    cluster.separate(&[0], BLOCKED);
    wait_for_reply(cluster.redis(0), "SENTINEL masters", "|num-other-sentinels|$1|0|")?;
    RawClient::connect(cluster.redis(0))?.expect("SELECT 5\nSET alone 1", "+OK|+OK|")
}

/// With one replica, a single failure leaves some keys without a quorum, as two failures do in a larger cluster.
#[test]
fn nodes_stay_ready_while_some_keys_have_no_quorum() -> anyhow::Result<()> {
    supervise!();
    let layout = "replicas = 1\nmembers = { n1 = {}, n2 = {}, n3 = {} }";
    let mut cluster = TestCluster::builder(3).layout(layout.to_owned()).start()?;
    cluster.wait_until_stable()?;
    cluster.kill(2)?;
    for at in 0..2 {
        let http = cluster.http(at);
        http.wait_for_status("some keys have no quorum", |status| !status.ready && !status.quorum_available)?;
        http.get("/readyz")?.assert_status(200)?;
    }
    Ok(())
}

#[test]
fn node_that_restarts_alone_serves_quorums_of_one() -> anyhow::Result<()> {
    const ADVICE: &str = "allow_provisional_updates=true";
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    for bucket_type in ["default", "redis"] {
        cluster.run(&["props", "--type", bucket_type, "r=1", "w=1", "coordinator=zone"])?;
    }
    RawClient::connect(cluster.redis(0))?.expect("SET old 7 EX 3600", "+OK|")?;
    cluster.wait_until_stable()?;
    (0..3).try_for_each(|at| cluster.kill(at))?;
    cluster.restart(0)?;
    wait_until_master(&cluster, 0)?;
    let http = cluster.http(0);
    wait_for("the node is ready", || http.get("/readyz").and_then(|reply| reply.assert_status(200)).is_ok())?;
    wait_for("the log names the state", || {
        std::fs::read_to_string(cluster.log(0)).is_ok_and(|log| log.contains("replicas are provisional"))
    })?;
    http.put("/buckets/b/keys/k", &[], b"x")?.assert_status(204)?;
    http.get("/buckets/b/keys/k")?.assert_body(b"x")?;
    http.get("/buckets/b/keys/k?r=2")?.assert_error(503, "unavailable")?;
    let mut client = RawClient::connect(cluster.redis(0))?;
    client.expect("GET old\nSET new 1 EX 3600\nHSET hash f v", "$1|7|+OK|:1|")?;
    client.expect("INCR new\nDEL hash", ":2|:1|")?;
    for command in ["INCR old", "DEL old", "SET old 1 KEEPTTL", "RENAME old new", "COPY old new REPLACE"] {
        let error = client.query(command)?;
        ensure!(error.contains(&format!("--set {ADVICE}")), "{command}: {error}");
    }
    client.expect("SET old 7", "+OK|")?;

    cluster.kill(0)?;
    cluster.restart_with(0, &["--set", ADVICE])?;
    wait_until_master(&cluster, 0)?;
    RawClient::connect(cluster.redis(0))?.expect("INCR old", ":8|")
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

/// Returns the address of each slot's node, from the reply to `CLUSTER SLOTS`.
fn slot_map(node: &Endpoint) -> anyhow::Result<Vec<String>> {
    type Range = (usize, usize, (String, u16, String, redis::Value));
    let ranges: Vec<Range> = redis::cmd("CLUSTER").arg("SLOTS").query(&mut node.redis_connection(0)?)?;
    let mut map = Vec::new();
    for (start, end, (host, port, ..)) in ranges {
        ensure!(start == map.len(), "slot {} is missing or has two nodes", map.len());
        map.resize(end + 1, HostPort { host, port }.to_string());
    }
    ensure!(map.len() == 16_384, "the map has {} slots", map.len());
    Ok(map)
}

#[test]
fn slot_map_names_coordinators() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::builder(3).setting("redis_cluster_mode", true).start()?;
    wait_for_reply(cluster.redis(0), "CLUSTER INFO", "cluster_size:3")?;
    let map = slot_map(cluster.redis(0))?;
    let mut any = RawClient::connect(cluster.redis(0))?;
    any.expect("READONLY\nCLUSTER KEYSLOT foo", "+OK|:12182|")?;
    ensure!(any.query("INFO")?.contains("|cluster_enabled:1|"));
    ensure!(any.query("CLUSTER NODES")?.matches("master - 0 0 0 connected ").count() == 3);
    ensure!(any.query("CLUSTER SHARDS")?.matches("|tls-port|").count() == 3);

    let connect =
        |at| anyhow::Ok((cluster.redis(at).address.clone(), RawClient::connect(cluster.redis(at))?));
    let mut clients = (0..3).map(connect).collect::<anyhow::Result<BTreeMap<_, _>>>()?;
    let count = |name| (0..3).map(|at| cluster.http(at).stat(name)).sum::<anyhow::Result<u64>>();
    let mut is_direct = || {
        let forwarded = count("puts_forwarded_total")?;
        let coordinated = count("puts_coordinated_total")?;
        for key in 0..50 {
            let slot: usize =
                any.query(&format!("CLUSTER KEYSLOT {key}"))?.trim_matches([':', '|']).parse()?;
            clients
                .get_mut(&map[slot])
                .context("the map names no node")?
                .expect(&format!("INCR {key}"), ":")?;
        }
        wait_for("the metrics count all commands", || {
            count("puts_coordinated_total").is_ok_and(|now| now >= coordinated + 50)
        })?;
        anyhow::Ok(count("puts_forwarded_total")? == forwarded)
    };
    // A node that has just started leaves its keys to the others for a moment.
    wait_for("no command is forwarded", || is_direct().unwrap_or(false))?;

    let dead = cluster.redis(2).address.clone();
    cluster.kill(2)?;
    wait_for("the map omits the dead node", || {
        slot_map(cluster.redis(0)).is_ok_and(|map| !map.contains(&dead))
    })
}
