//! Tests that a name means the same data in every interface, or that the request fails and gives the right form.

use std::fs;

use anyhow::ensure;
use gramme_client::{BucketType, Client, Config, Error, GetError, PutError};
use gramme_testkit::programs::text;
use gramme_testkit::proxy::PathFaults;
use gramme_testkit::redis::{RawClient, set_strict_keys};
use gramme_testkit::{TestCluster, supervise, wait_for};
use rustix::process::Signal;
use xtask::run::output;

fn expect(cluster: &TestCluster, command: &str, code: i32, part: &str) -> anyhow::Result<String> {
    crate::backup::expect(cluster, &Vec::from_iter(command.split(' ')), code, part)
}

/// Starts a node whose database 0 has the plain key `session` and the strict key `lock`.
fn start() -> anyhow::Result<(TestCluster, RawClient)> {
    let cluster = TestCluster::start(1)?;
    set_strict_keys(&cluster.http(0), "lock")?;
    let mut redis = RawClient::connect(cluster.redis(0))?;
    redis.expect("MSET session ann lock ann", "+OK|")?;
    Ok((cluster, redis))
}

#[test]
fn commands_reach_keys_of_redis_clients() -> anyhow::Result<()> {
    supervise!();
    let (cluster, mut redis) = start()?;
    let run = |command: &str, part| expect(&cluster, command, 0, part);
    let saved = text(&cluster.state.path().join("saved"));
    run(&format!("backup {saved} --create"), "2 keys")?;
    run("buckets", "0\tredis\n0\tstrict\n")?;
    for option in ["", " --type redis"] {
        run(&format!("keys 0{option}"), "session\nlock\n")?;
        ensure!(run(&format!("export 0{option}"), "lock")?.lines().count() == 2);
        for key in ["session", "lock"] {
            let name = format!("0/{key}{option}");
            run(&format!("get {name}"), "ann")?;
            ensure!(!run(&format!("explain {name}"), "")?.contains("nothing"));
            run(&format!("put {name} bob"), "")?;
            run(&format!("touch {name} --expires 1d"), "")?;
            redis.expect(&format!("GET {key}\nPERSIST {key}"), "$3|bob|:1|")?;
            run(&format!("delete {name}"), "")?;
            redis.expect(&format!("EXISTS {key}"), ":0|")?;
            run(&format!("restore {saved} --key {name}"), "1 keys written")?;
        }
    }
    run("delete 0/lock --hidden", "")?;
    run("get 0/lock", "ann")?;
    expect(&cluster, "delete 0/session --hidden", 2, "strict_keys")?;
    redis.expect("DBSIZE\nHSET user age 7", ":2|:1|")?;
    run("index create 0 by-age --field age", "ready")?;
    run("index query 0 by-age --eq 7", "user")?;
    run("props 0 read_only=true", "")?;
    redis.expect("SET session eve", "-REJECTED")
}

#[test]
fn database_with_only_strict_keys_is_not_empty() -> anyhow::Result<()> {
    supervise!();
    let (cluster, mut redis) = start()?;
    redis.expect("DEL session", ":1|")?;
    let node = cluster.http(0);
    node.get("/types/redis/buckets?buckets=true")?.assert_body(br#"{"buckets":["0"]}"#)?;
    node.get("/types/redis/buckets/0/keys?keys=any")?.assert_body(br#"{"keys":["lock"]}"#)?;
    wait_for("the console shows which databases have keys", || {
        let page = node.get("/console/data").map(|response| response.body).unwrap_or_default();
        let page = String::from_utf8_lossy(&page);
        page.contains(">0<br><strong>has keys") && page.contains(">1<br><small>empty")
    })
}

/// Makes the name `lock` strict, and writes its plain key at an isolated node whose disk is a snapshot from before that change.
fn hide_plain_key(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let data = cluster.node_dir(2).join("data");
    let snapshot = cluster.node_dir(2).join("snapshot");
    cluster.stop(2, Signal::TERM)?;
    output("cp", &["-a", &text(&data), &text(&snapshot)])?;
    cluster.restart(2)?;
    cluster.wait_until_stable()?;
    wait_for("all nodes respond to the change", || set_strict_keys(&cluster.http(0), "lock").is_ok())?;

    cluster.stop(2, Signal::TERM)?;
    fs::remove_dir_all(&data)?;
    fs::rename(&snapshot, &data)?;
    cluster.separate(&[2], PathFaults { is_blocked: true, ..PathFaults::default() });
    cluster.restart(2)?;
    wait_for("the isolated node accepts the write", || {
        RawClient::connect(cluster.redis(2))
            .is_ok_and(|mut redis| redis.expect("SET lock outdated", "+OK|").is_ok())
    })?;
    cluster.separate(&[2], PathFaults::default());
    cluster.wait_until_ready()?;
    cluster.wait_until_stable()
}

#[test]
fn hidden_plain_key_is_reached_only_on_request() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::builder(3).proxy().start()?;
    expect(&cluster, "props 0 r=1 w=1", 0, "")?;
    hide_plain_key(&mut cluster)?;
    let run = |command: &str, code, part| expect(&cluster, command, code, part);
    run("props 0 r=all w=all", 0, "")?;

    run("get 0/lock --hidden", 0, "outdated")?;
    run("get 0/lock", 1, "")?;
    run("put 0/lock current", 0, "")?;
    ensure!(cluster.run(&["keys", "0"])? == "lock\n");
    // An export fails while a node is still degraded.
    wait_for("the export is complete", || run("export 0", 0, "").is_ok())?;
    ensure!(!run("export 0", 0, "current")?.contains("outdated"));
    run("delete 0/lock --hidden", 0, "")?;
    run("get 0/lock --hidden", 1, "")?;
    run("get 0/lock", 0, "current").map(drop)
}

#[test]
fn commands_name_forgotten_type() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    for bucket in ["lww", "redis", "grouped", "strict"] {
        let option = format!("--type {bucket}");
        expect(&cluster, &format!("put {bucket}/g/k v {option}"), 0, "")?;
        for command in [
            "export B",
            "keys B",
            "props B",
            "index create B by-a --field a",
            "get B/g/k",
            "explain B/g/k",
            "put B/g/k w",
            "put B/g/new w",
            "touch B/g/k --expires 1d",
            "delete B/g/k",
        ] {
            let command = command.replace('B', bucket);
            expect(&cluster, &command, 2, &option)?;
            expect(&cluster, &format!("{command} {option}"), 0, "")?;
        }
    }
    for (bucket, setup) in [("a", "props a ttl=1h"), ("b", "index create b by-a --field a")] {
        expect(&cluster, &format!("{setup} --type lww"), 0, "")?;
        expect(&cluster, &format!("put {bucket}/first v"), 2, "--type lww")?;
    }
    Ok(())
}

#[test]
fn commands_refuse_bucket_that_exists_in_two_types() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let saved = text(&cluster.state.path().join("saved"));
    for setup in [
        "put b/k v",
        "index create b by-a --field a",
        "put b/other v --type lww",
        &format!("backup {saved} --create"),
    ] {
        expect(&cluster, setup, 0, "")?;
    }
    for command in [
        "get b/k",
        "explain b/k",
        "keys b",
        "export b",
        &format!("export b --backup {saved}"),
        &format!("restore {saved} --bucket b"),
        &format!("restore {saved} --key b/k"),
        "index query b by-a",
        "index create b by-b --field b",
        "index drop b by-a",
        "put b/k w",
        "put b/new w",
        "touch b/k --expires 1d",
        "delete b/k",
        "props b read_only=true",
    ] {
        expect(&cluster, command, 2, "Add --type lww or --type default")?;
        expect(&cluster, &format!("{command} --type default"), 0, "")?;
    }
    let lines = cluster.state.path().join("lines.jsonl");
    std::fs::write(&lines, r#"{"bucket":"b","key":"imported","value":"v"}"#)?;
    let error = cluster.run(&["import", &text(&lines)]).err().map(|error| error.to_string());
    ensure!(error.as_ref().is_some_and(|error| error.contains("add the field `type`")), "{error:?}");
    std::fs::write(&lines, r#"{"type":"lww","bucket":"b","key":"imported","value":"v"}"#)?;
    cluster.run(&["import", &text(&lines)]).map(drop)
}

#[test]
fn commands_do_not_guess_type_if_replicas_are_slow_or_down() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::builder(3).proxy().start()?;
    let run = |command: &str, code, part| expect(&cluster, command, code, part);
    run("put locks/a v --type strict", 0, "")?;
    run("put carts/a v --type default --w all", 0, "")?;
    cluster.separate(&[0], PathFaults { is_blocked: true, ..PathFaults::default() });
    run("put locks/b v --r 1 --w 1", 4, "Add --type default")?;
    cluster.http(0).wait_until_peers_down(2)?;
    for command in ["put locks/a v --r 1 --w 1", "delete locks/a --r 1 --w 1", "props locks ttl=1h"] {
        run(command, 4, "Add --type default")?;
    }
    for name in ["carts/a", "carts/b --type default", "0/a"] {
        run(&format!("put {name} w --r 1 --w 1"), 0, "")?;
    }
    Ok(())
}

#[test]
fn keys_with_similar_names_are_not_confused() -> anyhow::Result<()> {
    supervise!();
    let (cluster, mut redis) = start()?;
    let run = |command: &str, code, part| expect(&cluster, command, code, part);
    let saved = text(&cluster.state.path().join("saved"));
    for name in ["0/session --type default", "0/session --type strict", "3/k --type lww"] {
        run(&format!("put {name} other"), 0, "")?;
    }
    ensure!(!run("export 0 --type redis", 0, "lock")?.contains("other"));
    run("props 0", 2, "Add --type default or --type redis")?;
    run("delete 3/k --blind", 2, "--type lww")?;
    run(&format!("backup {saved} --create"), 0, "")?;
    run("put 0/session --type default newer", 0, "")?;
    for selection in ["--key 0/session --type redis", "--db 0"] {
        run(
            &format!("restore {saved} {selection} --existing replace"),
            6,
            "cannot see 1 of the strict keys",
        )?;
        run("get 0/session --type default", 0, "newer")?;
    }
    redis.expect("DEL session lock", ":2|")?;
    run("props 0 --type redis strict_keys=session", 0, "")?;
    redis.expect("GET session", "$5|other|")?;
    redis.expect("SET api/users 1", "+OK|")?;
    run("delete api/users", 2, "Name it as 0/api/users")?;
    run("delete 0/api/users --type redis", 0, "")?;
    redis.expect("EXISTS api/users", ":0|")
}

#[test]
fn programs_cannot_miss_keys_of_redis_clients() -> anyhow::Result<()> {
    supervise!();
    let (cluster, mut redis) = start()?;
    let node = cluster.http(0);
    for path in [
        "/buckets/0/keys/session",
        "/buckets/15/props",
        "/buckets/%30/keys?keys=true",
        "/admin/explain/0/lock",
    ] {
        node.get(path)?.assert_error(400, "bad-path")?;
    }
    node.get("/types/default/buckets/0/keys/session")?.assert_status(404)?;
    node.get("/buckets/16/keys/session")?.assert_status(404)?;
    node.get("/types/redis/buckets/0/keys/lock")?.assert_body(b"ann")?;
    for (query, part) in [
        ("find=/types/redis/buckets/0/keys/lock", ">ann<"),
        ("type=redis&bucket=0&key=lock", "hidden from Redis"),
    ] {
        let page = String::from_utf8(node.get(&format!("/console/data?{query}"))?.body)?;
        ensure!(page.contains(part), "{page}");
    }

    let config = Config::from_cluster_json(&cluster.cluster_json())?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let client = Client::connect(config).await?;
        ensure!(
            client
                .bucket("0")
                .delete("session")
                .await
                .is_err_and(|error| error.to_string().contains("explicit"))
        );
        let database = client.typed_bucket(BucketType::Redis, "0");
        ensure!(matches!(database.get("lock").await, Err(Error::Get(GetError::KeyIsStrict))));
        ensure!(matches!(database.delete("lock").await, Err(Error::Put(PutError::KeyIsStrict))));
        database.delete("session").await?;
        client.typed_bucket(BucketType::Strict, "0").delete("lock").await?;
        Ok(())
    })?;
    redis.expect("DBSIZE", ":0|")
}
