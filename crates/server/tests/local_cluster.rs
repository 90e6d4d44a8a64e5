//! Tests of the in-process cluster through its public API.
#![allow(clippy::unwrap_used, reason = "test helpers")]

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use gramme_api::{Access, Role};
use gramme_client::{BucketType, Client, Config, ConnectError, Error, Get, Key, Quorum};
use gramme_server::{LocalCluster, LocalNode};
use redis::Commands;

fn redis(node: &LocalNode) -> redis::RedisResult<redis::Connection> {
    redis::Client::open(node.redis_url())?.get_connection()
}

#[tokio::test]
async fn restarted_node_serves_write_that_it_missed() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = LocalCluster::start(dir.path(), 3).await.unwrap();
    cluster.stop_node(2).await.unwrap();
    assert!(redis(cluster.node(2)).is_err());
    let () = redis(cluster.node(0)).unwrap().set("key", "value").unwrap();

    cluster.start_node(2).await.unwrap();
    cluster.stop_node(0).await.unwrap();
    let value: String = redis(cluster.node(2)).unwrap().get("key").unwrap();
    assert_eq!(value, "value");
}

#[tokio::test]
async fn data_survives_restart_of_all_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = LocalCluster::start(dir.path(), 3).await.unwrap();
    cluster.client().await.unwrap().bucket("fruit").put("apple", "red").await.unwrap();
    for index in [0, 1, 2, 2] {
        cluster.stop_node(index).await.unwrap();
    }
    let error = cluster.client().await.unwrap_err().to_string();
    assert!(error.contains("`start_node`"), "{error}");

    for index in [0, 0, 1] {
        cluster.start_node(index).await.unwrap();
    }
    let response = cluster.client().await.unwrap().bucket("fruit").get("apple").await.unwrap();
    assert_eq!(response.values().collect::<Vec<_>>(), ["red"]);
}

/// The timeout of requests that a network partition prevents from succeeding.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

async fn wait_for_redis_port(node: &LocalNode, is_open: bool) {
    let poll = async {
        while redis(node).is_ok() != is_open {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), poll).await.unwrap();
}

async fn sorted_values(get: Get) -> Vec<String> {
    let response = get.await.unwrap();
    let mut values: Vec<_> =
        response.values().map(|value| String::from_utf8(value.to_vec()).unwrap()).collect();
    values.sort();
    values
}

#[tokio::test]
async fn isolated_node_serves_clients_and_converges_after_heal() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = LocalCluster::start(dir.path(), 3).await.unwrap();
    let majority = cluster.client_via(0).await.unwrap().bucket("carts");
    let minority = cluster.client_via(2).await.unwrap().bucket("carts");
    cluster.isolate([2]).await.unwrap();

    majority.put("ann", "pen").await.unwrap();
    minority.put("ann", "ink").w(Quorum::One).await.unwrap();
    assert!(minority.get("ann").timeout(SHORT_TIMEOUT).await.is_err());
    assert_eq!(sorted_values(majority.get("ann")).await, ["pen"]);
    assert_eq!(sorted_values(minority.get("ann").r(Quorum::One)).await, ["ink"]);
    wait_for_redis_port(cluster.node(2), false).await;

    cluster.heal().await.unwrap();
    for index in 0..3 {
        let carts = cluster.client_via(index).await.unwrap().bucket("carts");
        assert_eq!(sorted_values(carts.get("ann").r(Quorum::One)).await, ["ink", "pen"], "node {index}");
    }
    wait_for_redis_port(cluster.node(2), true).await;
}

#[tokio::test]
async fn isolated_site_serves_without_one_of_its_two_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster =
        LocalCluster::start_with_sites(dir.path(), &["north", "north", "south", "south"]).await.unwrap();
    let north = cluster.client_via(0).await.unwrap().bucket("carts");
    let south = cluster.client_via(2).await.unwrap().bucket("carts");
    cluster.isolate([2]).await.unwrap();

    north.put("ann", "pen").await.unwrap();
    south.put("ann", "ink").await.unwrap();
    assert_eq!(sorted_values(south.get("ann")).await, ["ink"]);
    assert!(south.get("ann").r(Quorum::Count(2)).timeout(SHORT_TIMEOUT).await.is_err());

    cluster.heal().await.unwrap();
    assert_eq!(sorted_values(north.get("ann")).await, ["ink", "pen"]);
}

#[tokio::test]
async fn both_sides_of_five_nodes_accept_writes_with_default_quorums() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = LocalCluster::start(dir.path(), 5).await.unwrap();
    let client = cluster.client().await.unwrap();
    let route = client.route(&Key::new("default", "carts", "ann").unwrap());
    let index = |rank: usize| cluster.nodes().iter().position(|node| node.id() == route[rank]).unwrap();
    let owner = index(0);
    let other_owner = index(1);
    let fallback = index(4);
    cluster.isolate([owner, fallback]).await.unwrap();

    for (index, value) in [(owner, "ink"), (other_owner, "pen")] {
        let carts = cluster.client_via(index).await.unwrap().bucket("carts");
        carts.put("ann", value).await.unwrap();
        assert_eq!(sorted_values(carts.get("ann")).await, [value]);
    }

    cluster.heal().await.unwrap();
    assert_eq!(sorted_values(client.bucket("carts").get("ann").r(Quorum::One)).await, ["ink", "pen"]);
}

#[tokio::test]
async fn node_that_starts_during_network_partition_is_isolated() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = LocalCluster::start(dir.path(), 3).await.unwrap();
    for indexes in [vec![], vec![0, 1, 2]] {
        let error = cluster.isolate(indexes).await.unwrap_err().to_string();
        assert!(error.contains("nothing was changed"), "{error}");
    }
    cluster.stop_node(2).await.unwrap();
    cluster.isolate([2]).await.unwrap();
    cluster.start_node(2).await.unwrap();

    cluster.client_via(0).await.unwrap().bucket("carts").put("ann", "pen").await.unwrap();
    let minority = cluster.client_via(2).await.unwrap().bucket("carts");
    assert!(minority.get("ann").timeout(SHORT_TIMEOUT).await.is_err());
    // The node answers from its own replica only after it has given up on its peers.
    let local = minority.get("ann").r(Quorum::One).timeout(SHORT_TIMEOUT).await;
    assert!(!local.is_ok_and(|response| response.values().next().is_some()));

    // A stopped node does not keep `heal` waiting.
    cluster.stop_node(1).await.unwrap();
    cluster.heal().await.unwrap();
    cluster.start_node(1).await.unwrap();
    assert_eq!(sorted_values(minority.get("ann")).await, ["pen"]);
}

#[tokio::test]
async fn client_is_limited_to_access_in_its_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = LocalCluster::start(dir.path(), 1).await.unwrap();
    let node =
        gramme_config::config::Config::load(&dir.path().join("n0/gramme.toml"), &[], |_| None).unwrap();
    let ca = gramme_config::certificates::load_ca(&node).unwrap();
    let unrestricted = cluster.client().await.unwrap();
    let config = |attribute: &[u8]| {
        let issued = ca.issue_client_with("cart", Duration::from_secs(3600), attribute).unwrap();
        std::fs::write(dir.path().join("client.pem"), issued.certificate).unwrap();
        std::fs::write(dir.path().join("client.key"), issued.key).unwrap();
        Config::from_dir(dir.path(), [format!("localhost:{}", node.quic_addr.port())]).unwrap()
    };
    assert!(matches!(Client::connect(config(&[])).await, Err(ConnectError::Denied(_))));

    let access = Access { role: Role::Write, buckets: vec!["carts*".to_owned()] };
    let client = Client::connect(config(&access.to_attribute())).await.unwrap();
    let orders = client.bucket("orders");
    let error = orders.put("ann", "pen").await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "permission denied: the client cart may only write carts*; nothing was changed"
    );
    assert!(!error.is_outcome_unknown());
    assert_eq!(unrestricted.bucket("orders").get("ann").await.unwrap().values().count(), 0);
    assert!(matches!(orders.get("ann").await, Err(Error::Denied(_))));
    assert!(matches!(orders.watch("ann").next().await, Err(Error::Denied(_))));
    client.bucket("carts-eu").put("ann", "pen").await.unwrap();
}

#[tokio::test]
async fn drop_closes_ports_and_leaves_other_cluster_running() {
    let dir = tempfile::tempdir().unwrap();
    let first = LocalCluster::start(dir.path().join("first"), 1).await.unwrap();
    let second = LocalCluster::start(dir.path().join("second"), 1).await.unwrap();
    let http = |cluster: &LocalCluster| cluster.node(0).http_url().replace("http://", "");
    let first_addr = http(&first);
    drop(first);
    assert!(TcpStream::connect(first_addr).is_err());

    let mut stream = TcpStream::connect(http(&second)).unwrap();
    stream.write_all(b"GET /ping HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[tokio::test]
async fn start_rejects_used_directory_and_invalid_size() {
    let dir = tempfile::tempdir().unwrap();
    for nodes in [0, 17] {
        let error = LocalCluster::start(dir.path(), nodes).await.unwrap_err().to_string();
        assert!(error.contains("1 to 16 nodes"), "{error}");
    }
    std::fs::write(dir.path().join("file"), "").unwrap();
    let error = LocalCluster::start(dir.path(), 1).await.unwrap_err().to_string();
    assert!(error.contains("not empty"), "{error}");
    assert_eq!(dir.path().read_dir().unwrap().count(), 1);
}

#[tokio::test]
async fn conditions_apply_to_all_bucket_types() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = LocalCluster::start(dir.path(), 3).await.unwrap();
    let client = cluster.client().await.unwrap();
    for bucket_type in [BucketType::Default, BucketType::Lww, BucketType::Redis, BucketType::Strict] {
        let bucket = client.typed_bucket(bucket_type, "0");
        bucket.put("key", "one").if_absent().await.unwrap();
        assert!(bucket.put("key", "two").if_absent().await.unwrap_err().is_condition_failed());
        let first = bucket.get("key").await.unwrap().tag().unwrap();
        bucket.put("key", "two").if_match(&first).await.unwrap();
        assert!(bucket.delete("key").if_match(&first).await.unwrap_err().is_condition_failed());

        let read = bucket.get("key").await.unwrap();
        assert_eq!(read.values().collect::<Vec<_>>(), ["two"], "{bucket_type}");
        bucket.delete("key").if_match(&read.tag().unwrap()).await.unwrap();
        assert_eq!(bucket.get("key").await.unwrap().tag(), None, "{bucket_type}");
    }
}

#[tokio::test]
async fn concurrent_updates_of_strict_key_are_not_lost() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = LocalCluster::start(dir.path(), 3).await.unwrap();
    let bucket = cluster.client().await.unwrap().typed_bucket(BucketType::Strict, "numbers");
    let add_one = || bucket.update("next", |old: Vec<u32>| old.iter().sum::<u32>() + 1).into_future();
    let updates: tokio::task::JoinSet<_> = (0..8).map(|_| add_one()).collect();
    let last_tag = updates.join_all().await.into_iter().map(|written| written.unwrap().tag()).max().unwrap();
    let read = bucket.get("next").await.unwrap();
    assert_eq!((read.json::<u32>().unwrap(), read.tag()), (vec![8], last_tag));
}

#[tokio::test]
async fn watches_return_changes_and_survive_node_failures() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = LocalCluster::start(dir.path(), 3).await.unwrap();
    let client = cluster.client().await.unwrap();
    for bucket_type in [BucketType::Default, BucketType::Lww, BucketType::Redis, BucketType::Strict] {
        let bucket = client.typed_bucket(bucket_type, "0");
        let mut watch = bucket.watch("key");
        assert_eq!(watch.next().await.unwrap().tag(), None);
        let (changed, _) = tokio::try_join!(watch.next(), bucket.put("key", "one").into_future()).unwrap();
        assert_eq!(changed.values().collect::<Vec<_>>(), ["one"], "{bucket_type}");
        let (changed, _) = tokio::try_join!(watch.next(), bucket.delete("key").into_future()).unwrap();
        assert_eq!(changed.tag(), None, "{bucket_type}");
    }

    let chats = client.typed_bucket(BucketType::Grouped, "chats");
    let mut watch = chats.range("lobby/").watch();
    assert!(watch.next().await.unwrap().items.is_empty());
    // The watch waits at the first node of its route.
    let first = client.route(&Key::new("grouped", "chats", "lobby/").unwrap())[0];
    let index = cluster.nodes().iter().position(|node| node.id() == first).unwrap();
    let (page, ()) = tokio::join!(watch.next(), async {
        cluster.stop_node(index).await.unwrap();
        cluster
            .client()
            .await
            .unwrap()
            .typed_bucket(BucketType::Grouped, "chats")
            .put("lobby/1", "hello")
            .await
            .unwrap();
    });
    assert_eq!(page.unwrap().items.len(), 1);
}

async fn wait_until_watches(node: &LocalNode, count: u64) {
    loop {
        let mut stream = TcpStream::connect(node.http_url().trim_start_matches("http://")).unwrap();
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
        let mut metrics = String::new();
        stream.read_to_string(&mut metrics).unwrap();
        let value = metrics.lines().find_map(|line| line.strip_prefix("gramme_watches ")).unwrap();
        if value.strip_suffix(".0") == Some(&count.to_string()) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn dropped_watch_is_freed_on_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = LocalCluster::start(dir.path(), 1).await.unwrap();
    let client = cluster.client().await.unwrap();
    let mut watch = client.bucket("carts").watch("ann");
    watch.next().await.unwrap();
    tokio::select! {
        result = watch.next() => panic!("the key has not changed: {result:?}"),
        () = wait_until_watches(cluster.node(0), 1) => {}
    }
    // The connection stays open, so only the cancellation can end the watch.
    let freed = wait_until_watches(cluster.node(0), 0);
    tokio::time::timeout(Duration::from_secs(60), freed).await.unwrap();
}
