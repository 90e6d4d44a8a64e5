//! Tests the web console's pages over HTTP. `cargo xtask browser` tests them in a browser.

use anyhow::{Context, ensure};
use gramme_admin::ring_change::Change;
use gramme_admin::sanitize::is_control;
use gramme_testkit::http::{HttpClient, JSON};
use gramme_testkit::openapi::Openapi;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{TestCluster, supervise, wait_for};
use serde_json::json;

/// Names that could become markup, change a link, or hide or reorder text.
pub(crate) const HOSTILE_NAMES: [&[u8]; 7] = [
    b"<script>alert(1)</script>",
    b"\"><img src=x onerror=alert(1)>",
    b"..",
    b"a/b %41+&key=#?\\x41",
    b"\r\n\0\x1b[2J\xff",
    "\u{202e}gpj.exe".as_bytes(),
    &[b'w'; 1_024],
];

/// The text to find each example key with, and a text on its page.
pub(crate) const EXAMPLES: [(&str, &str); 12] = [
    ("0/greeting", "hello"),
    ("views", "counter"),
    ("0/user", "Oslo"),
    ("0/tags", "250 members"),
    ("0/scores", "sorted set"),
    ("0/visitors", "about 2 distinct"),
    ("locks/door", "fencing token"),
    ("fruit/apple", "2 siblings"),
    ("fruit/json", "12345678901234567890123"),
    ("fruit/binary", "00 ff 41"),
    ("fruit/large", "Only the first"),
    ("fruit/absent", "Search as a prefix"),
];

/// Writes the keys of [`EXAMPLES`], 230 Redis keys that start with `item:`, and the hostile names.
///
/// Each hostile name is a field of the hash `0/user`, and a bucket, key and value of the type `lww`.
pub(crate) fn write_examples(cluster: &TestCluster) -> anyhow::Result<()> {
    let node = cluster.http(0);
    let mut redis = RawClient::connect(cluster.redis(0))?;
    let members: Vec<String> = (0..250).map(|number| format!("tag{number}")).collect();
    redis.expect(&format!("SADD tags {}", members.join(" ")), ":250|")?;
    redis.expect("SET greeting hello EX 3600\nINCRBY views 17\nHSET user town Oslo", "+OK|:17|:1|")?;
    redis.expect("ZADD scores 1.5 ann -inf bob\nPFADD visitors ann bob", ":2|:1|")?;
    redis.expect("SET api/v1/users cached", "+OK|")?;
    let items: Vec<String> = (0..230).map(|number| format!("SET item:{number} v")).collect();
    redis.expect(&items.join("\n"), &"+OK|".repeat(230))?;
    let large = vec![b'<'; 1_000_000];
    let values: [(&str, &[u8]); 7] = [
        ("/buckets/a%2Fb/keys/k", b"slashed"),
        ("/buckets/fruit/keys/apple", b"red"),
        ("/buckets/fruit/keys/apple", b"green"),
        ("/buckets/fruit/keys/json", br#"{"id":12345678901234567890123,"tags":["a"]}"#),
        ("/buckets/fruit/keys/binary", b"\0\xffA"),
        ("/buckets/fruit/keys/large", &large),
        ("/types/strict/buckets/locks/keys/door", b"ann"),
    ];
    for (path, value) in values {
        node.put(path, &[], value)?.assert_status(204)?;
    }
    for name in HOSTILE_NAMES {
        let segment: String = name.iter().map(|byte| format!("%{byte:02x}")).collect();
        let headers = [("content-type", "text/html"), ("x-gramme-meta-note", "<img src=x onerror=alert(1)>")];
        node.send("PUT", &format!("/types/lww/buckets/{segment}/keys/{segment}"), &headers, name)?
            .assert_status(204)?;
        redis.call(&[b"HSET".to_vec(), b"user".to_vec(), name.to_vec(), name.to_vec()])?;
    }
    Ok(())
}

/// A user of the console.
struct Visitor {
    node: HttpClient,
    authorization: String,
}

impl Visitor {
    /// Adds a user with the arguments of `gramme user add`.
    fn add(cluster: &TestCluster, args: &[&str]) -> anyhow::Result<Self> {
        let secret = cluster.admin(0, &[&["user", "add"], args].concat())?;
        let openapi = Openapi::parse(&cluster.http(0).get("/openapi.yaml")?.body)?;
        Ok(Self { node: cluster.http(0).with_openapi(&openapi), authorization: format!("Bearer {secret}") })
    }

    /// Returns a page, after checking that it is small and that no stored content has become part of its markup.
    fn open_with_status(&self, path: &str, status: u16) -> anyhow::Result<String> {
        let headers = [("accept", "text/html,*/*;q=0.8"), ("authorization", self.authorization.as_str())];
        let response =
            self.node.send("GET", path, &headers, b"")?.assert_status(status).context(path.to_owned())?;
        let policy = response.header("content-security-policy").unwrap_or_default();
        ensure!(status != 200 || policy.contains("script-src 'self';"), "{path}: {policy}");
        let page = String::from_utf8(response.body)?;
        ensure!(page.len() < 400_000, "{path} has {} bytes", page.len());
        let has_control = page.contains(|character: char| character != '\n' && is_control(character));
        ensure!(!has_control && !page.contains("<script>") && !page.contains("<img"), "{path}: {page}");
        ensure!(!path.starts_with("/console/data") || !page.contains("data-refresh"), "{path} is refreshed");
        Ok(page)
    }

    fn open(&self, path: &str) -> anyhow::Result<String> {
        self.open_with_status(path, 200)
    }

    fn expect(&self, path: &str, text: &str) -> anyhow::Result<String> {
        let page = self.open(path)?;
        ensure!(page.contains(text), "{text} is not in {path}: {page}");
        Ok(page)
    }

    fn wait_for_text(&self, path: &str, text: &str) -> anyhow::Result<()> {
        wait_for(&format!("{path} shows {text}"), || self.expect(path, text).is_ok())
    }

    /// Returns the links to the keys or buckets on all pages of a listing.
    fn list(&self, path: &str) -> anyhow::Result<Vec<String>> {
        let mut all = Vec::new();
        let mut next = Some(path.to_owned());
        while let Some(path) = next {
            let page = self.open(&path)?;
            let found = links(between(&page, "<ul class=\"names\">", "</ul>"));
            ensure!(found.len() <= 100 || !path.contains("bucket="), "{path} has {} keys", found.len());
            all.extend(found);
            next = next_page(&page);
        }
        Ok(all)
    }
}

/// Returns the text between the first `start` and the following `end`, or an empty string.
fn between<'a>(page: &'a str, start: &str, end: &str) -> &'a str {
    page.split_once(start).and_then(|(_, rest)| rest.split_once(end)).map_or("", |(inside, _)| inside)
}

fn links(html: &str) -> Vec<String> {
    html.split("<a ").skip(1).map(|link| between(link, "href=\"", "\"").replace("&amp;", "&")).collect()
}

fn next_page(page: &str) -> Option<String> {
    links(between(page, "<p class=\"pager\">", "Next page")).pop()
}

#[test]
fn console_shows_data_and_cluster_safely() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::builder(3).setting("slow_log_threshold_ms", 0).start()?;
    write_examples(&cluster)?;
    let admin = Visitor::add(&cluster, &["ada", "--role", "admin"])?;
    let reader = Visitor::add(&cluster, &["web", "--role", "read", "--bucket", "fruit"])?;
    values_are_shown_by_type(&admin)?;
    find_accepts_each_notation(&admin)?;
    listings_reach_each_key_once(&admin, &cluster.http(0))?;
    listings_show_progress(&admin, &cluster.http(0))?;
    reader_sees_only_own_bucket(&admin, &reader)?;

    // A new cluster is healthy only after its first anti-entropy exchanges.
    admin.wait_for_text("/", "✓ Healthy")?;
    admin.expect("/", "1\u{202f}024 partitions are fully replicated")?;
    admin.expect("/", "a read waits for 2 of them")?;
    wait_for("the overview includes all nodes", || {
        admin.open("/").is_ok_and(|page| page.contains("class=\"totals\"") && !page.contains("Not included"))
    })?;
    lossy_plan_needs_confirmation(&admin, &reader, &cluster.http(0))?;
    cluster.kill(2)?;
    admin.wait_for_text("/", "Not included: n3 (no response).")?;
    // With two replicas, the killed node does not own every key.
    wait_for("a search names the owner that is down", || {
        (0..10).any(|number| {
            admin.expect(&format!("/console/data?find=absent{number}"), "no response from n3").is_ok_and(
                |page| {
                    page.contains("The key may exist")
                        && page.contains(&format!("bucket=0&amp;key=absent{number}"))
                },
            )
        })
    })
}

#[test]
fn console_shows_availability_backups_and_properties() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    cluster.run(&["props", "0", "w=1", "ttl=1h"])?;
    let reader = Visitor::add(&cluster, &["web", "--role", "read"])?;
    reader.expect("/console/data?type=redis&bucket=0", "w=1, ttl=1h")?;
    let monitor = Visitor::add(&cluster, &["watcher", "--role", "monitor"])?;
    ensure!(!monitor.expect("/", "last complete backup: none")?.contains("/console/"));
    cluster.kill(2)?;
    let mut was_degraded = false;
    wait_for("n3 is down", || {
        let page = monitor.open("/").unwrap_or_default();
        was_degraded |= page.contains("network responses of n3");
        page.contains("node-down")
    })?;
    ensure!(!was_degraded, "a killed node was reported as degraded");
    monitor.wait_for_text("/", "Every key still has a quorum")?;
    cluster.kill(1)?;
    wait_for("the overview promises no quorum", || {
        monitor.open("/").is_ok_and(|page| !page.contains("still has a quorum"))
    })?;
    let page = reader.expect("/console/data?type=default&bucket=b", "The keys cannot be listed")?;
    ensure!(page.contains("Properties: N=3") && page.contains("Find a key"), "{page}");
    Ok(())
}

/// Starts a single node, and signs in as an admin.
fn single_node() -> anyhow::Result<(TestCluster, Visitor)> {
    let cluster = TestCluster::builder(1).setting("slow_log_threshold_ms", 0).start()?;
    let admin = Visitor::add(&cluster, &["ada", "--role", "admin"])?;
    Ok((cluster, admin))
}

/// Returns the address of the last link before `label`.
fn link_before(page: &str, label: &str) -> anyhow::Result<String> {
    let link = page.split_once(label).and_then(|(before, _)| links(before).pop());
    link.with_context(|| format!("{label} is not in {page}"))
}

#[test]
fn console_downloads_the_shown_bytes() -> anyhow::Result<()> {
    supervise!();
    let (cluster, admin) = single_node()?;
    let node = cluster.http(0);
    node.put("/buckets/b/keys/zipped", &[("content-encoding", "gzip")], b"\x1f\x8b")?.assert_status(204)?;
    node.put("/buckets/b/keys/%2e%2e", &[], b"dots")?.assert_status(204)?;
    let reader = Visitor::add(&cluster, &["web", "--role", "read", "--bucket", "other"])?;
    for (query, value) in
        [("type=default&bucket=b&key=zipped", &b"\x1f\x8b"[..]), ("type=default&bucket=b&key=..", b"dots")]
    {
        let link = link_before(&admin.open(&format!("/console/data?{query}"))?, "Download the value")?;
        ensure!(node.get(&link)?.assert_body(value)?.header("content-encoding").is_none(), "{link}");
        reader.open_with_status(&link, 403)?;
    }
    Ok(())
}

#[test]
fn console_links_slow_queries_to_their_pages() -> anyhow::Result<()> {
    supervise!();
    let (cluster, admin) = single_node()?;
    let node = cluster.http(0);
    node.put("/buckets/b/keys/k", &[], b"not JSON")?.assert_status(204)?;
    cluster.admin(0, &["index", "create", "b", "by-town", "--field", "town"])?;
    wait_for("the index is built", || node.is_index_built("/buckets/b/indexes/by-town"))?;
    node.get("/buckets/b/indexes/by-town/keys")?.assert_status(200)?;
    let link = link_before(&admin.open("/console/slow-requests")?, "b/by-town")?;
    admin.expect(&link, "Index by-town")?;
    admin.expect(&link, "skipped keys").map(drop)
}

#[test]
fn console_errors_are_pages() -> anyhow::Result<()> {
    supervise!();
    let (cluster, admin) = single_node()?;
    let monitor = Visitor::add(&cluster, &["watcher", "--role", "monitor"])?;
    let stranger = Visitor { authorization: "Bearer wrong".to_owned(), ..admin };
    for (visitor, path, status) in [(&monitor, "/console/nodes", 403), (&stranger, "/", 401)] {
        let page = visitor.open_with_status(path, status)?;
        ensure!(page.contains("<nav") && page.contains("This page cannot be shown"), "{page}");
    }
    let headers = [("accept", "text/html"), ("authorization", "Bearer wrong")];
    stranger
        .node
        .send("GET", "/", &headers, b"")?
        .assert_header("www-authenticate", "Basic realm=\"gramme\"")?;
    Ok(())
}

#[test]
fn console_pages_through_and_filters_collections() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    write_examples(&cluster)?;
    let admin = Visitor::add(&cluster, &["ada", "--role", "admin"])?;
    let path = "/console/data?type=redis&bucket=0&key=tags";
    let last = admin.expect(&format!("{path}&offset=200"), "201 to 250 of 250 members")?;
    admin.expect(&link_before(&last, "Previous page")?, "101 to 200 of 250 members")?;
    let first = admin.expect(&format!("{path}&prefix=tag1"), "1 to 100 of 111 members")?;
    admin.expect(&link_before(&first, "Next page")?, "101 to 111 of 111 members")?;
    admin.expect("/console/data?type=redis&bucket=0&key=scores&prefix=b", "1 to 1 of 1 members").map(drop)
}

#[test]
fn console_counts_only_keys_that_exist() -> anyhow::Result<()> {
    supervise!();
    let (cluster, admin) = single_node()?;
    let node = cluster.http(0);
    node.put("/buckets/b/keys/k", &[], b"live")?.assert_status(204)?;
    node.put("/types/lww/buckets/b/keys/k", &[], b"other")?.assert_status(204)?;
    admin.expect("/console/data?find=b/k", "Several keys have this name")?;
    node.send("DELETE", "/types/lww/buckets/b/keys/k", &[], b"")?.assert_status(204)?;
    admin.expect("/console/data?find=b/k", "<code>live</code>")?;

    cluster.admin(0, &["props", "0", "strict_keys=lock*"])?;
    node.put("/types/redis/buckets/0/keys/lock", &[], b"ann")?.assert_status(204)?;
    admin.expect("/console/data?type=redis&bucket=0", "No plain keys were found").map(drop)
}

fn values_are_shown_by_type(admin: &Visitor) -> anyhow::Result<()> {
    for (key, text) in EXAMPLES {
        admin.expect(&format!("/console/data?find={key}"), text)?;
    }
    let page = admin.expect("/console/data?find=0/greeting", "Z <small>in ")?;
    ensure!(page.matches("<td>owner ").count() == 3, "{page}");
    let page = admin.open("/console/data?find=0/tags")?;
    let second = admin.open(&next_page(&page).context("the set has one page")?)?;
    ensure!(page.contains(">tag0<") && !second.contains(">tag0<") && second.contains(">tag2<"), "{second}");
    admin.open(&format!("/console/data?type=redis&bucket=0&key=scores&offset={}", usize::MAX))?;
    for query in ["find=", "type=%3Cimg%3E", "type=lww&bucket=b&from=x"] {
        admin.open_with_status(&format!("/console/data?{query}"), 400)?;
    }
    Ok(())
}

fn find_accepts_each_notation(admin: &Visitor) -> anyhow::Result<()> {
    for (text, value) in [
        ("api/v1/users", "cached"),
        ("0/api/v1/users", "cached"),
        ("/types/redis/0/greeting", "hello"),
        ("/types/redis/buckets/0/keys/greeting", "hello"),
        ("/buckets/a%252Fb/keys/k", "slashed"),
        ("a%5Cx2fb/k", "slashed"),
    ] {
        admin.expect(&format!("/console/data?find={text}"), &format!("<code>{value}</code>"))?;
    }
    let page = admin.expect("/console/data?find=greet", "Search as a prefix")?;
    let search = links(&page).into_iter().find(|link| link.contains("prefix="));
    let keys = admin.list(&search.context("no link has a prefix")?)?;
    ensure!(keys == ["/console/data?type=redis&bucket=0&key=greeting"], "{keys:?}");
    Ok(())
}

fn listings_reach_each_key_once(admin: &Visitor, node: &HttpClient) -> anyhow::Result<()> {
    // The keys of a group have the same hash, so a page ends in the middle of it.
    for number in 0..110 {
        node.put(&format!("/types/grouped/buckets/orders/keys/ann%2F{number}"), &[], b"v")?
            .assert_status(204)?;
    }
    for (query, count) in [
        ("type=redis&bucket=0&prefix=item:", 230),
        ("type=redis&bucket=0&prefix=item:22", 11),
        ("type=grouped&bucket=orders", 110),
        ("type=grouped&bucket=orders&prefix=ann/", 110),
    ] {
        let mut keys = admin.list(&format!("/console/data?{query}"))?;
        keys.sort();
        ensure!(keys.len() == count && keys.windows(2).all(|pair| pair[0] != pair[1]), "{query}: {keys:?}");
    }
    let buckets = admin.list("/console/data?type=lww")?;
    ensure!(buckets.len() == HOSTILE_NAMES.len(), "{buckets:?}");
    for bucket in buckets {
        let keys = admin.list(&bucket)?;
        ensure!(keys.len() == 1, "{bucket}: {keys:?}");
        admin.expect(&keys[0], "text/html")?;
        let slow_log = links(&admin.open("/console/slow-requests")?);
        ensure!(slow_log.contains(&keys[0]), "the slow log has no link to {}", keys[0]);
    }
    Ok(())
}

fn listings_show_progress(admin: &Visitor, node: &HttpClient) -> anyhow::Result<()> {
    for number in 0..220 {
        let path = format!("/types/grouped/buckets/tenant{}/keys/{number}", number % 110);
        node.put(&path, &[("authorization", &admin.authorization)], b"v")?.assert_status(204)?;
    }
    // A page ends early on a slow machine.
    wait_for("each bucket is listed once", || {
        admin.list("/console/data?type=grouped").is_ok_and(|buckets| buckets.len() == 111)
    })?;
    admin.expect("/console/data?type=grouped&from=1", "can also appear on earlier pages")?;

    let page = admin.open("/console/data?type=redis&bucket=0&prefix=item:")?;
    let next = next_page(&page).context("230 keys fit on one page")?;
    let hash: u128 = between(&format!("{next}&"), "from=", "&").parse()?;
    ensure!(page.contains(&format!("Searched {} % of the keys.", (hash * 100) >> 64)), "{page}");

    let page = admin.expect("/console/data?type=redis&bucket=0&prefix=gr*", "not a wildcard")?;
    let keys = admin.list(&links(between(&page, "not a wildcard", "</p>")).concat())?;
    ensure!(keys == ["/console/data?type=redis&bucket=0&key=greeting"], "{keys:?}");
    Ok(())
}

fn reader_sees_only_own_bucket(admin: &Visitor, reader: &Visitor) -> anyhow::Result<()> {
    admin
        .node
        .send(
            "PUT",
            "/buckets/staff/keys/payroll",
            &[JSON[0], ("authorization", &admin.authorization)],
            b"1",
        )?
        .assert_status(204)?;
    admin.expect("/console/slow-requests", "staff/payroll")?;
    admin.expect("/console/users", "fruit")?;
    reader.expect("/console/data?find=fruit/apple", "green")?;
    ensure!(!reader.expect("/console/data?find=fruit/absent", "not found")?.contains("bucket=0"));
    reader.expect("/console/slow-requests", "fruit/apple")?;
    let mut buckets = reader.list("/console/data?type=default")?;
    buckets.dedup();
    ensure!(buckets == ["/console/data?type=default&bucket=fruit"], "{buckets:?}");
    for path in ["/", "/console/data", "/console/data?type=redis", "/console/nodes", "/console/slow-requests"]
    {
        let page = reader.open(path)?;
        ensure!(!["payroll", "bucket=0", "/console/users"].iter().any(|text| page.contains(text)), "{page}");
    }
    for query in ["find=staff/payroll", "type=default&bucket=staff", "type=default&bucket=staff&key=payroll"]
    {
        let page = reader.open_with_status(&format!("/console/data?{query}"), 403)?;
        ensure!(page.contains("may only read fruit"), "{page}");
    }
    reader.open_with_status("/console/users", 403).map(drop)
}

fn lossy_plan_needs_confirmation(admin: &Visitor, reader: &Visitor, node: &HttpClient) -> anyhow::Result<()> {
    let shown_plan =
        || anyhow::Ok(between(&admin.open("/console/nodes")?, "name=\"plan\" value=\"", "\"").to_owned());
    let decide = |user: &Visitor, decision: &str, plan: &str, confirmation: &str| {
        let body = json!({ "plan": plan, "decision": decision, "confirmation": confirmation }).to_string();
        let headers = [JSON[0], ("authorization", user.authorization.as_str())];
        user.node.send("POST", "/console/plan", &headers, body.as_bytes())
    };
    let commit = |user: &Visitor, plan: &str, confirmation: &str| decide(user, "commit", plan, confirmation);
    node.stage(&[Change::SetReplicas { n: 2 }])?.assert_status(200)?;
    decide(admin, "discard", &shown_plan()?, "")?.assert_status(200)?;
    ensure!(shown_plan()?.is_empty(), "the plan is still staged");

    let weight = Change::SetWeight { node: node.status()?.node, weight: 50 };
    node.stage(&[weight])?.assert_status(200)?;
    ensure!(!admin.expect("/console/nodes", "Commit")?.contains("can lose data"));
    let harmless = shown_plan()?;
    node.stage(&[Change::SetReplicas { n: 2 }])?.assert_status(200)?;
    let plan = shown_plan()?;
    let text = "set replicas to 2";
    admin.expect("/console/nodes", &format!("type <code>{text}</code>"))?;
    ensure!(!reader.expect("/console/nodes", text)?.contains("<button"));

    decide(admin, "discard", &harmless, "")?.assert_error(409, "plan-changed")?;
    commit(admin, &harmless, text)?.assert_error(409, "plan-changed")?;
    for wrong in ["", "yes"] {
        commit(admin, &plan, wrong)?.assert_error(409, "not-confirmed")?;
    }
    commit(reader, &plan, text)?.assert_error(403, "forbidden")?;
    node.send("POST", "/console/plan", &[("content-type", "text/plain")], b"")?.assert_status(415)?;
    ensure!(node.ring()?.n == 3, "a rejected request has committed the plan");
    commit(admin, &plan, text)?.assert_status(200)?;
    wait_for("the plan takes effect", || node.ring().is_ok_and(|ring| ring.n == 2))
}
