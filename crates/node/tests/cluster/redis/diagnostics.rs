//! Tests the slow log, the statistics of `INFO`, and the warning about large collections.

use anyhow::ensure;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, supervise, wait_for};

/// Starts the smallest node, whose collections may have 2 MiB.
fn start() -> anyhow::Result<TestCluster> {
    TestCluster::builder(1).setting("slow_log_threshold_ms", 0).setting("max_memory_mib", 256).start()
}

#[test]
fn slow_log_and_info_report_commands_and_keys() -> anyhow::Result<()> {
    supervise!();
    let dev = start()?;
    let mut client = RawClient::connect(dev.redis(0))?;
    client.expect("SET a confidential\nSET b 2 EX 1000", "+OK|+OK|")?;
    client.expect("MEMORY USAGE absent\nMEMORY USAGE a SAMPLES 0", "$-1|:")?;
    client.expect("MULTI\nSET c 1\nMEMORY USAGE c\nDEL c\nEXEC", "+OK|+QUEUED|+QUEUED|+QUEUED|*3|+OK|:")?;
    client.expect("HGET a field", "-WRONGTYPE")?;
    let log = client.query("SLOWLOG GET -1")?;
    ensure!(log.contains("|*3|$4|hget|$1|a|") && !log.contains("confidential"), "{log}");
    client.expect("HGET a", "-ERR wrong number")?;
    let info = client.query("INFO commandstats errorstats")?;
    for expected in
        ["|cmdstat_set:calls=3,", "rejected_calls=1,failed_calls=1|", "|errorstat_WRONGTYPE:count=1|"]
    {
        ensure!(info.contains(expected), "{expected} is not in {info}");
    }
    wait_for("a small database is counted exactly", || {
        client.query("INFO").is_ok_and(|info| info.contains("|db0:keys=2,expires=1,avg_ttl=9"))
    })?;
    let writes: Vec<String> = (0..3_000).map(|number| format!("SET k{number} v")).collect();
    client.query(&format!("SELECT 1\n{}\nSELECT 0", writes.join("\n")))?;
    // The bounds are more than six standard errors away.
    wait_for("a larger database is estimated", || {
        let info = client.query("INFO keyspace").unwrap_or_default();
        let keys =
            info.split("db1:keys=").nth(1).and_then(|rest| rest.split(',').next()?.parse::<u32>().ok());
        keys.is_some_and(|keys| (2_400..3_600).contains(&keys))
    })?;
    let watched = client.query("WATCH a\nMULTI\nINFO lag\nEXEC")?;
    ensure!(watched.contains("|replication_lag_ms:-1|"), "{watched}");
    info_has_fields_of_dashboards(&dev, &mut client)
}

fn info_has_fields_of_dashboards(dev: &TestCluster, client: &mut RawClient) -> anyhow::Result<()> {
    let mut field = |name: &str| -> Option<f64> {
        let info = client.query("INFO memory stats cpu").ok()?;
        info.split('|').find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok())
    };
    let mut subscriber = RawClient::connect(dev.redis(0))?;
    subscriber.query("SUBSCRIBE news")?;
    for (name, expected) in [("pubsub_channels", 1.0), ("pubsub_patterns", 0.0), ("expired_keys", 0.0)] {
        ensure!(field(name) == Some(expected), "{name}");
    }
    for name in ["total_net_input_bytes", "total_net_output_bytes"] {
        let before = field(name);
        ensure!(field(name) > before, "{name} does not grow");
    }
    if cfg!(target_os = "linux") {
        ensure!(field("used_memory_peak") > Some(1e6) && field("used_cpu_user") > Some(0.0));
    }
    wait_for("the polling commands have a rate", || field("instantaneous_ops_per_sec") > Some(0.0))
}

/// Checks the warning, and that its advice to remove members ends it.
#[test]
fn status_warns_while_a_collection_is_large() -> anyhow::Result<()> {
    supervise!();
    let dev = start()?;
    let mut client = RawClient::connect(dev.redis(0))?;
    let has_warning = || {
        let status = dev.http(0).get("/admin/status").map(|response| response.body).unwrap_or_default();
        String::from_utf8_lossy(&status).contains("collection 0/index has reached")
    };
    client.expect(&format!("HSET index small 1 large {}", "x".repeat(1 << 20)), ":2|")?;
    wait_for("the status warns about the collection", has_warning)?;
    client.expect("HDEL index large", ":1|")?;
    wait_for("the warning ends", || !has_warning())
}

#[test]
fn key_names_need_permission() -> anyhow::Result<()> {
    supervise!();
    let dev = start()?;
    let mut client = RawClient::connect(dev.redis(0))?;
    client.expect(&format!("HSET payroll large {}", "x".repeat(1 << 20)), ":1|")?;
    dev.http(0).put("/buckets/staff/keys/payroll", &[], b"v")?.assert_status(204)?;
    let users: [(&[&str], bool); 2] =
        [(&["ada", "--role", "admin"], true), (&["web", "--role", "write", "--bucket", "1"], false)];
    for (user, is_admin) in users {
        let secret = dev.admin(0, &[&["user", "add"], user].concat())?;
        let authorization = format!("Bearer {secret}");
        let console = |path: &str| {
            let page = dev.http(0).send(
                "GET",
                path,
                &[("accept", "text/html"), ("authorization", &authorization)],
                b"",
            );
            String::from_utf8_lossy(&page.map(|page| page.body).unwrap_or_default()).into_owned()
        };
        wait_for("the console warns about the collection", || console("/").contains("large-collection"))?;
        client.expect(&format!("AUTH {secret}"), "+OK|")?;
        let redis = client.query("SLOWLOG GET -1\nINFO keyspace")?;
        let page = console("/") + &console("/console/slow-requests");
        for (shown, name) in
            [(&page, "0/payroll"), (&page, "staff/payroll"), (&redis, "payroll"), (&redis, "db0:")]
        {
            ensure!(shown.contains(name) == is_admin, "{name} as {}: {shown}", user[0]);
        }
    }
    client.expect("SLOWLOG RESET", "-NOPERM")
}
