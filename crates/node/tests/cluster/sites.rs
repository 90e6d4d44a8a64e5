//! Tests clusters whose layout has sites, and the links between their nodes.

use std::time::Duration;

use anyhow::ensure;
use gramme_admin::health_check::CheckCode;
use gramme_admin::ring_change::Change;
use gramme_config::joining::token::JoinToken;
use gramme_testkit::http::HttpClient;
use gramme_testkit::proxy::{LinkConditions, PathFaults};
use gramme_testkit::redis::RawClient;
use gramme_testkit::supervisor::log_directory;
use gramme_testkit::{TestCluster, supervise, wait_for};
use xtask::run::text;

use crate::own_certificate::is_verified;

const BLOCKED: PathFaults = PathFaults { is_blocked: true, loss: 0, delay: 0 };

const TWO_SITES: &str = r#"
    sites = { north = { replicas = 2 }, south = { replicas = 2 } }
    members = { n1 = { site = "north" }, n2 = { site = "north" }, n3 = { site = "south" }, n4 = { site = "south" } }
"#;

/// Returns `true` if the site of `node` is ready, and has the writes of the others up to `max_lag` ago.
fn is_current(node: &HttpClient, max_lag: &str) -> bool {
    node.get(&format!("/readyz?max_lag={max_lag}")).is_ok_and(|reply| reply.assert_status(200).is_ok())
}

#[test]
fn isolated_site_serves_without_one_of_its_nodes() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::builder(4).proxy().layout(TWO_SITES.to_owned()).start()?;
    let south = cluster.http(2);
    wait_for("the south knows that it is current", || is_current(&south, "10s"))?;
    cluster.separate(&[2, 3], BLOCKED);
    south.wait_until_peers_down(2)?;
    RawClient::connect(cluster.redis(3))?.expect("SET before 1", "+OK|")?;
    cluster.kill(3)?;
    south.wait_until_peers_down(3)?;

    let mut client = RawClient::connect(cluster.redis(2))?;
    client.expect("INCR before\nMSET a 1 b 2\nDBSIZE", ":2|+OK|:3|")?;
    south.get("/readyz")?.assert_status(200)?;
    wait_for("the south knows that it is behind", || !is_current(&south, "3s"))?;
    ensure!(south.metric("gramme_site_lag_seconds{site=\"north\"}")? >= 2.0);

    cluster.restart(3)?;
    cluster.separate(&[2, 3], PathFaults::default());
    cluster.admin(2, &["status", "--wait"])?;
    RawClient::connect(cluster.redis(0))?.expect("GET before", "$1|2|")
}

#[test]
fn site_of_one_node_lists_keys_after_isolated_restart() -> anyhow::Result<()> {
    supervise!();
    let layout = r#"
        sites = { north = { replicas = 1 }, south = { replicas = 1 } }
        members = { n1 = { site = "north" }, n2 = { site = "south" } }
    "#;
    let mut cluster = TestCluster::builder(2).layout(layout.to_owned()).start()?;
    cluster.run(&["index", "create", "--type", "lww", "orders", "by-status", "--field", "status"])?;
    let index = "/types/lww/buckets/orders/indexes/by-status";
    let south = cluster.http(1);
    wait_for("the index is built", || south.is_index_built(index))?;
    south.put("/types/lww/buckets/orders/keys/1", &[], br#"{"status":"open"}"#)?.assert_status(204)?;
    RawClient::connect(cluster.redis(1))?.expect("MSET a 1 b 2\nDEL b", "+OK|:1|")?;
    cluster.kill(0)?;
    cluster.kill(1)?;
    cluster.restart(1)?;
    south.wait_for_status("the node serves alone", |status| status.ready)?;

    RawClient::connect(cluster.redis(1))?.expect("KEYS *\nINCR b\nDBSIZE", "*1|$1|a|:1|:2|")?;
    ensure!(south.index_page(&format!("{index}/keys?eq=open"))?.items.len() == 1);
    Ok(())
}

#[test]
fn site_of_two_serves_after_isolated_restart_of_one_node() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::builder(4).layout(TWO_SITES.to_owned()).start()?;
    RawClient::connect(cluster.redis(3))?.expect("MSET a 1 b 2\nDEL b", "+OK|:1|")?;
    (0..4).try_for_each(|at| cluster.kill(at))?;
    cluster.restart(2)?;
    cluster.http(2).wait_for_status("the node serves alone", |status| status.ready)?;
    RawClient::connect(cluster.redis(2))?.expect("KEYS *\nINCR b\nSET a 3", "*1|$1|a|:1|+OK|")?;

    cluster.restart(3)?;
    cluster.http(3).wait_for_status("the other node serves", |status| status.ready)?;
    RawClient::connect(cluster.redis(3))?.expect("INCR a\nINCR b", ":4|:2|")
}

#[test]
fn nodes_of_site_with_one_replica_verify_each_other() -> anyhow::Result<()> {
    supervise!();
    let layout = r#"
        sites = { north = { replicas = 1 }, south = { replicas = 1 } }
        members = { n1 = { site = "north" }, n2 = { site = "south" }, n3 = { site = "south" } }
    "#;
    let mut cluster = TestCluster::builder(3).layout(layout.to_owned()).start()?;
    let increments = (0..20).map(|key| format!("INCR {key}")).collect::<Vec<_>>().join("\n");
    RawClient::connect(cluster.redis(1))?.expect(&increments, &":1|".repeat(20))?;
    (0..3).try_for_each(|at| cluster.kill(at))?;
    (1..3).try_for_each(|at| cluster.restart(at))?;
    for at in 1..3 {
        cluster.http(at).wait_for_status("the site serves alone", |status| status.ready)?;
    }
    RawClient::connect(cluster.redis(2))?.expect(&increments, &":2|".repeat(20))?;
    RawClient::connect(cluster.redis(1))?.expect("DBSIZE", ":20|")
}

/// The north claims a hash with `RENAME`, and stores other keys back into themselves, while the south adds to them.
#[test]
fn collectors_lose_no_increment_of_other_site() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::builder(4).proxy().layout(TWO_SITES.to_owned()).start()?;
    let [mut north, mut south] =
        [RawClient::connect(cluster.redis(0))?, RawClient::connect(cluster.redis(2))?];
    south.query("HINCRBY pulls image 5\nZINCRBY trends 8 news\nSADD tags a\nSETBIT days 0 1")?;
    north.query("SADD more b\nSETBIT today 1 1")?;
    cluster.admin(2, &["status", "--wait"])?;
    cluster.separate(&[2, 3], BLOCKED);
    for at in [0, 2] {
        cluster.http(at).wait_until_peers_down(2)?;
    }
    south.query(
        "HINCRBY pulls image 2\nZINCRBY trends 1 news\nZINCRBY trends 3 sports\nSADD tags c\nSETBIT days 2 1\nSETBIT empty 0 1",
    )?;
    north.expect("RENAME pulls claimed\nHGET claimed image", "+OK|$1|5|")?;
    north.expect(
        "ZUNIONSTORE trends 1 trends WEIGHTS 0.5\nSUNIONSTORE tags tags more\nBITOP OR days days today",
        ":1|:2|:1|",
    )?;
    north.expect(
        "ZADD batch 2 news\nZUNIONSTORE trends 2 trends batch\nBITOP OR empty empty none",
        ":1|:1|:0|",
    )?;
    south
        .expect("ZADD batch 4 news\nZUNIONSTORE trends 2 trends batch\nHINCRBY pulls image 1", ":1|:2|:8|")?;

    cluster.separate(&[2, 3], PathFaults::default());
    cluster.admin(2, &["status", "--wait"])?;
    for client in [&mut north, &mut south] {
        client.expect(
            "HGET pulls image\nZMSCORE trends news sports\nSCARD tags\nBITCOUNT days\nBITCOUNT empty",
            "$1|3|*2|$2|11|$1|3|:3|:3|:1|",
        )?;
    }
    Ok(())
}

#[test]
fn removal_of_lost_site_ends_wait_for_its_writes() -> anyhow::Result<()> {
    supervise!();
    let layout = r#"
        sites = { north = { replicas = 2 }, south = { replicas = 1 } }
        members = { n1 = { site = "north" }, n2 = { site = "north" }, n3 = { site = "south" } }
    "#;
    let mut cluster = TestCluster::builder(3).layout(layout.to_owned()).start()?;
    let north = cluster.http(0);
    wait_for("the north knows that it is current", || is_current(&north, "10s"))?;
    cluster.kill(2)?;
    wait_for("the north knows that it is behind", || !is_current(&north, "3s"))?;
    let removal = [Change::ForceRemove { node: cluster.node_id(2)? }];
    wait_for("the node has been down long enough to be removed", || north.change_layout(&removal).is_ok())?;
    wait_for("the north is ready again", || is_current(&north, "3s"))?;
    let south = north.status()?.sites.pop().and_then(|site| site.received);
    ensure!(
        south.is_some_and(|received| received.until_ms.is_some()),
        "the status has lost the time of the south"
    );
    Ok(())
}

#[test]
fn third_site_leaves_others_their_replicas() -> anyhow::Result<()> {
    supervise!();
    let parent = log_directory()?;
    let directory = parent.path().join("cluster");
    let dev = TestCluster::builder(0).directory(&directory).start_dev(&["--sites", "north,south"])?;
    dev.run(&["dev", "add", "--site", "west", "--dir", text(&directory)?])?;
    let sites = dev.http(0).status()?.sites;
    let replicas = Vec::from_iter(sites.iter().map(|site| (site.layout.name.as_str(), site.layout.replicas)));
    ensure!(replicas == [("north", 2), ("south", 2), ("west", 1)], "{replicas:?}");
    Ok(())
}

#[test]
fn backup_copies_values_from_its_own_site() -> anyhow::Result<()> {
    const VALUE_BYTES: usize = 200_000;
    const KEYS: usize = 100;
    supervise!();
    let cluster = TestCluster::builder(4).proxy().layout(TWO_SITES.to_owned()).start()?;
    let conditions = LinkConditions { latency: Duration::ZERO, loss: 0, bytes_per_second: None };
    let link = cluster.proxy().add_link(2..4, 0..2, conditions);
    for key in 0..KEYS {
        let path = format!("/types/lww/buckets/large/keys/{key}?w=all");
        cluster.http(0).put(&path, &[], &vec![b'x'; VALUE_BYTES])?.assert_status(204)?;
    }
    let before = link.carried_bytes();
    let directory = tempfile::tempdir()?;
    let output = cluster.run(&["backup", text(directory.path())?, "--create"])?;
    ensure!(output.contains(&format!(" {KEYS} keys")), "{output}");
    let crossed = (link.carried_bytes() - before) as usize;
    ensure!(crossed < KEYS * VALUE_BYTES / 10, "{crossed} bytes came from the other site");
    Ok(())
}

#[test]
fn every_node_is_verified_under_one_name() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(2)?;
    for address in [0, 1].map(|at| cluster.redis(at).to_string()) {
        ensure!(is_verified(&address, "node.gramme", &cluster.ca_file())?, "{address}");
    }
    Ok(())
}

#[test]
fn nodes_reconnect_from_new_ports() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::builder(3).proxy().start()?;
    cluster.proxy().break_nat_mappings();
    wait_for("a write reaches all nodes", || {
        let reply = cluster.http(0).put("/types/lww/buckets/nat/keys/1?w=all", &[], b"value");
        reply.is_ok_and(|reply| reply.status == 204)
    })
}

#[test]
fn status_and_metrics_describe_links() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::builder(3).proxy().start()?;
    let set_link = |faults| [(1, 2), (2, 1)].map(|(from, to)| cluster.proxy().set(from, to, faults));
    let metric =
        |name| cluster.http(1).metric(&format!("gramme_peer_{name}{{peer=\"{}\"}}", cluster.node_id(2)?));
    set_link(PathFaults { is_blocked: false, loss: 20, delay: 100 });
    wait_for("the metrics show the delay and the loss", || {
        metric("round_trip_seconds").is_ok_and(|seconds| seconds > 0.02)
            && metric("packets_lost_total").is_ok_and(|lost| lost > 0.0)
    })?;

    let link_down = || {
        let checks = cluster.http(0).status().ok()?.checks;
        checks.into_iter().find(|check| check.code == CheckCode::LinkDown).map(|check| check.message)
    };
    set_link(BLOCKED);
    wait_for("n1 names the link between n2 and n3", || {
        link_down().is_some_and(|message| {
            ["n2", "n3"].iter().all(|name| message.contains(name)) && !message.contains("n1")
        })
    })?;
    set_link(PathFaults::default());
    wait_for("the warning ends", || link_down().is_none())
}

/// The first address of a token can lead to another node, if both sites use the same private addresses.
#[test]
fn join_passes_over_other_nodes_and_clusters() -> anyhow::Result<()> {
    supervise!();
    let (cluster, other) = (TestCluster::start(2)?, TestCluster::start(1)?);
    let mut token = JoinToken::from_text(&cluster.admin(0, &["token", "create"])?)?;
    let issuer = std::mem::take(&mut token.addresses);
    let joining = TestCluster::builder(1).configure()?;

    token.addresses = vec![other.quic_address(0).to_owned(), cluster.quic_address(1).to_owned()];
    let error = format!("{:#}", joining.admin(0, &["join", &token.to_text()]).expect_err("no issuer"));
    ensure!(
        error.contains("a node of another cluster") && error.contains("has not issued the token"),
        "{error}"
    );
    token.addresses.extend(issuer);
    joining.admin(0, &["join", &token.to_text()]).map(drop)
}
