//! Tests every request in `docs/http-api.md`.

use anyhow::{Context, ensure};
use gramme_testkit::http::{HttpClient, JSON};
use gramme_testkit::openapi::Openapi;
use gramme_testkit::{TestCluster, supervise, wait_for};

/// The paths that respond to a `GET` without parameters.
const PLAIN_PATHS: &str = "/ /ping /livez /readyz /stats /metrics /admin/status /console.js /console.css \
    /console/data /console/nodes /console/slow-requests /console/users /openapi.yaml";

/// Returns the specification that the cluster serves.
fn openapi(cluster: &TestCluster) -> anyhow::Result<Openapi> {
    Openapi::parse(&cluster.http(0).get("/openapi.yaml")?.assert_status(200)?.body)
}

/// Returns clients for the first `N` nodes that validate every response against the specification.
fn clients<const N: usize>(cluster: &TestCluster) -> anyhow::Result<[HttpClient; N]> {
    let openapi = openapi(cluster)?;
    Ok(std::array::from_fn(|at| cluster.http(at).with_openapi(&openapi)))
}

fn backup_changes_are_served(a: &HttpClient) -> anyhow::Result<()> {
    a.send("POST", "/admin/backup/objects", &[("content-type", "application/octet-stream")], b"")?
        .assert_status(200)?;
    a.send("PUT", "/admin/backup/last", JSON, br#"{"started_at_ms": 1}"#)?.assert_status(204)?;
    a.send("PUT", "/admin/backup/max-age", JSON, br#"{"seconds": 3600}"#)?.assert_status(204)?;
    a.get("/admin/status")?.assert_status(200)?;
    a.send("DELETE", "/admin/backup/last", JSON, b"")?.assert_status(204).map(drop)
}

/// Sends a request for each operation in the specification, and checks its status code.
#[test]
fn every_documented_operation_is_served() -> anyhow::Result<()> {
    supervise!();
    // Without users, the requests that change users must be rejected.
    let cluster = TestCluster::builder(3).plaintext().start()?;
    let openapi = openapi(&cluster)?;
    let a = cluster.http(0).with_openapi(&openapi);
    let typed = "/types/default/buckets/typed";
    let partition = "partition=0&partition_count=400";
    for (method, path, body, status) in [
        ("PUT", &*format!("{typed}/props"), r#"{"props": {"r": 1}}"#, 204),
        ("POST", &format!("{typed}/keys"), "value", 201),
        ("POST", &format!("{typed}/keys/k"), "value", 204),
        ("GET", &format!("{typed}/keys?keys=true"), "", 200),
        ("GET", &format!("{typed}/keys/k?r=2"), "", 200),
        ("PUT", &format!("{typed}/keys/k"), "value", 204),
        ("GET", &format!("{typed}/props"), "", 200),
        ("PUT", "/buckets/b/props", r#"{"props": {"r": 2}}"#, 204),
        ("GET", "/buckets/b/props", "", 200),
        ("POST", "/buckets/b/keys", "value", 201),
        ("PUT", "/buckets/b/keys/k", "value", 204),
        ("GET", "/buckets/b/keys/k", "", 200),
        ("POST", "/buckets/b/keys/k", "value", 204),
        ("DELETE", "/buckets/b/keys/k", "", 204),
        ("GET", "/buckets/b/keys?keys=true", "", 200),
        ("GET", "/admin/explain/typed/k", "", 200),
        ("GET", "/admin/explain/types/default/typed/k", "", 200),
        ("GET", "/admin/backup/properties", "", 200),
        ("GET", "/admin/backup/start", "", 200),
        ("DELETE", &format!("{typed}/keys/k"), "", 204),
        ("DELETE", &format!("{typed}/props"), "", 204),
        ("DELETE", "/buckets/typed/props", "", 204),
        ("GET", "/buckets?buckets=true", "", 200),
        ("GET", "/types/default/buckets?buckets=true", "", 200),
        ("PUT", "/types/lww/props", r#"{"props": {"ttl": 0}}"#, 204),
        ("GET", "/types/lww/props", "", 200),
        ("DELETE", "/types/lww/props", "", 204),
        ("POST", "/types/grouped/buckets/b/keys?prefix=g/", "1", 201),
        ("GET", "/types/grouped/buckets/b/keys?prefix=g/", "", 200),
        ("POST", "/types/redis/buckets/b/keys/k", r#"{"increment": 1}"#, 200),
        ("POST", "/types/strict/buckets/b/keys/k", r#"{"increment": 1}"#, 200),
        ("GET", "/admin/ring", "", 200),
        ("GET", &format!("/admin/backup/digests?{partition}"), "", 200),
        ("GET", &format!("/admin/backup/objects?{partition}"), "", 200),
        ("POST", "/admin/transfers", r#"{"paused": false}"#, 200),
        ("PUT", "/admin/transfers/limit", r#"{"mib_per_sec": 200}"#, 204),
        ("GET", "/admin/transfers", "", 200),
        ("DELETE", "/admin/transfers/limit", "", 204),
        ("DELETE", "/admin/transfers", "", 409),
        ("GET", "/admin/accept-data-loss", "", 200),
        ("POST", "/admin/accept-data-loss", "", 200),
        ("POST", "/admin/erase", "", 200),
        ("GET", "/admin/erase", "", 200),
        ("GET", "/admin/erase?node=unknown", "", 400),
        ("GET", "/admin/users", "", 200),
        ("GET", "/admin/backup/users", "", 200),
        ("PUT", "/admin/users/ada", r#"{"role": "admin"}"#, 403),
        ("PATCH", "/admin/users/ada", r#"{"role": "read", "buckets": []}"#, 403),
        ("DELETE", "/admin/users/ada", "", 403),
        ("GET", "/admin/auth/challenge/1", "", 200),
        ("POST", "/console/plan", r#"{"plan": "", "decision": "commit"}"#, 409),
    ] {
        a.send(method, path, JSON, body.as_bytes())?
            .assert_status(status)
            .with_context(|| format!("{method} {path}"))?;
    }
    for path in PLAIN_PATHS.split_whitespace() {
        a.get(path)?.assert_status(200)?;
    }
    backup_changes_are_served(&a)?;
    index_operations_are_served(&a)?;
    request_plan_operations(&a)?;
    let unused = openapi.unused();
    ensure!(unused.is_empty(), "described in /openapi.yaml, but not tested: {}", unused.join(", "));
    Ok(())
}

fn index_operations_are_served(node: &HttpClient) -> anyhow::Result<()> {
    for bucket in ["/buckets/indexed", "/types/lww/buckets/indexed"] {
        let index = format!("{bucket}/indexes/i");
        node.put(&format!("{bucket}/keys/k"), &[], br#"{"a": 1}"#)?.assert_status(204)?;
        node.send("PUT", &index, JSON, br#"{"fields": [{"name": "a", "type": "number"}]}"#)?
            .assert_status(200)?;
        gramme_testkit::wait_for("the index is built", || node.is_index_built(&index))?;
        for path in ["/admin/indexes", &format!("{bucket}/indexes"), &format!("{index}/keys?values=true")] {
            node.get(path)?.assert_status(200)?;
        }
        node.send("DELETE", &index, JSON, b"")?.assert_status(204)?;
    }
    Ok(())
}

fn request_plan_operations(node: &HttpClient) -> anyhow::Result<()> {
    let split = r#"{"changes": ["split"]}"#;
    let stale = r#"{"layout": {"generation": 0, "version": 0}, "changes": ["split"]}"#;
    for (method, path, body, status) in [
        ("POST", "/admin/plan", split, 200),
        ("GET", "/admin/plan", "", 200),
        ("DELETE", "/admin/plan", "", 200),
        ("POST", "/admin/plan/preview", split, 200),
        ("POST", "/admin/plan/apply", stale, 409),
        ("POST", "/admin/plan/commit", "", 404),
        ("POST", "/admin/plan/unsafe-recover", r#"{"lost": []}"#, 409),
    ] {
        node.send(method, path, JSON, body.as_bytes())?
            .assert_status(status)
            .with_context(|| format!("{method} {path}"))?;
    }
    Ok(())
}

#[test]
fn objects_are_written_and_read() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let [a, b] = &clients(&cluster)?;
    let path = "/buckets/objects/keys/first";
    let written = a.put(path, &[], b"one")?.assert_status(204)?;
    let receipt = written.header("x-gramme-receipt").context("the response has no receipt")?.to_owned();
    ensure!(receipt.ends_with("fallbacks=0; zones=2; synced=2") || receipt.contains("acks=3"), "{receipt}");
    ensure!(
        written.header("x-riak-vclock") == written.header("x-gramme-context"),
        "both context headers must have the same value"
    );
    let read =
        b.get(path)?.assert_status(200)?.assert_body(b"one")?.assert_header("content-type", "text/plain")?;
    ensure!(
        read.header("etag").is_some_and(|tag| tag.starts_with('"') && tag.ends_with('"')),
        "the ETag must be quoted"
    );
    ensure!(
        read.header("last-modified").is_some_and(|date| date.ends_with("GMT")),
        "Last-Modified must be an HTTP date"
    );
    let head = b
        .send("HEAD", path, &[], b"")?
        .assert_status(200)?
        .assert_body(b"")?
        .assert_header("content-length", "3")?;
    ensure!(head.header("etag") == read.header("etag"), "HEAD and GET must return the same ETag");

    // Riak's header for the context works too.
    let context = read.context()?.to_owned();
    a.put(path, &[("x-riak-vclock", &context)], b"two")?.assert_status(204)?;
    b.get(path)?.assert_status(200)?.assert_body(b"two")?;

    // A POST to a key is a PUT. For a POST to the bucket, the server picks the key.
    let context = b.get(path)?.context()?.to_owned();
    let post = [("content-type", "text/plain"), ("x-gramme-context", context.as_str())];
    a.send("POST", path, &post, b"three")?.assert_status(204)?;
    b.get(path)?.assert_status(200)?.assert_body(b"three")?;
    let picked = a.send("POST", "/buckets/objects/keys", &post[..1], b"four")?.assert_status(201)?;
    let location = picked.header("location").context("the response has no Location header")?;
    ensure!(location.starts_with("/buckets/objects/keys/"), "{location}");
    ensure!(
        picked.context().is_ok() && picked.header("x-gramme-receipt").is_some(),
        "a write must return a context and a receipt"
    );
    b.get(location)?.assert_status(200)?.assert_body(b"four")?;

    // With `returnbody`. The body is the coordinator's local state, so the first write must reach every replica.
    let returned = a
        .put("/buckets/objects/keys/returned?returnbody=true&w=all", &[], b"five")?
        .assert_status(200)?
        .assert_body(b"five")?;
    ensure!(
        returned.header("x-gramme-receipt").is_some() && returned.header("etag").is_some(),
        "returnbody must return both a receipt and an ETag"
    );
    let twice = b.put("/buckets/objects/keys/returned?returnbody=true", &[], b"six")?.assert_status(300)?;
    ensure!(twice.header("x-gramme-receipt").is_some(), "a write must return a receipt");
    Ok(())
}

#[test]
fn keys_are_bytes() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let [a, b] = &clients(&cluster)?;
    let long = "k".repeat(1_024);
    for key in ["a%2Fb", "%00%01%FF", "sp%20ace", "%E2%82%AC", long.as_str(), "."] {
        let path = format!("/buckets/b%2Fc/keys/{key}");
        a.put(&path, &[], key.as_bytes())?.assert_status(204)?;
        b.get(&path)?.assert_status(200)?.assert_body(key.as_bytes())?;
    }
    // Different encodings of a name are one key, and different names are different keys.
    b.get("/buckets/%62%2fc/keys/%61%2fb")?.assert_status(200)?.assert_body(b"a%2Fb")?;
    b.get("/buckets/b/keys/a")?.assert_error(404, "not-found")?;
    Ok(())
}

#[test]
fn headers_are_stored_with_the_value() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let [a, b] = &clients(&cluster)?;
    let path = "/buckets/headers/keys/k";
    let headers = [
        ("content-type", "application/x-thing; v=1"),
        ("content-encoding", "gzip"),
        ("x-riak-meta-colour", "red"),
        ("x-gramme-meta-shape", "round"),
    ];
    a.send("PUT", path, &headers, b"\x1f\x8b")?.assert_status(204)?;
    let mut read = b.get(path)?.assert_status(200)?.assert_body(b"\x1f\x8b")?;
    for (name, value) in [
        ("content-type", "application/x-thing; v=1"),
        ("content-encoding", "gzip"),
        ("x-riak-meta-colour", "red"),
        ("x-gramme-meta-colour", "red"),
        ("x-riak-meta-shape", "round"),
        ("x-gramme-meta-shape", "round"),
    ] {
        read = read.assert_header(name, value)?;
    }
    Ok(())
}

#[test]
fn responses_are_never_cached() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let node = cluster.http(0);
    let key = "/types/strict/buckets/locks/keys/leader";
    node.put(key, &[], b"old")?.assert_status(204)?;
    for path in [key, "/buckets/b/keys/missing", "/buckets/b/props", "/admin/status", "/console/data"] {
        node.get(path)?.assert_header("cache-control", "no-store")?;
    }
    Ok(())
}

#[test]
fn metadata_fits_the_limits_of_common_clients() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let node = cluster.http(0);
    let path = "/buckets/b/keys/k";
    let names: Vec<String> = (0..200).map(|number| format!("x-gramme-meta-a{number}")).collect();
    let headers: Vec<(&str, &str)> = names.iter().map(|name| (name.as_str(), "1&2")).collect();
    node.put(path, &headers[..45], b"v")?.assert_error(400, "bad-header")?;
    node.put(path, &[("x-gramme-meta-a", &"x".repeat(8_000))], b"v")?.assert_error(400, "bad-header")?;
    node.put(path, &headers[..44], b"v")?.assert_status(204)?;
    let read = node.send("GET", path, &[("connection", "close")], b"")?;
    ensure!(read.headers.len() <= 99, "{:?}", read.headers);
    read.assert_header("x-gramme-meta-a43", "1&2")?.assert_header("x-riak-meta-a43", "1&2")?;

    // An export of an earlier release can have more.
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("export.jsonl");
    for count in [60, 200] {
        let stored: std::collections::BTreeMap<_, _> = headers[..count].iter().copied().collect();
        let line =
            serde_json::json!({ "bucket": "b", "key": format!("k{count}"), "value": "v", "headers": stored });
        std::fs::write(&file, format!("{line}\n"))?;
        cluster.run(&["import", &file.to_string_lossy()])?;
        let read = node.get(&format!("{path}{count}"))?.assert_body(b"v")?;
        ensure!(read.headers.len() <= 99, "{:?}", read.headers);
        let more: Vec<&str> = read.header("x-gramme-more-meta").unwrap_or_default().split('&').collect();
        for (number, name) in names[..count].iter().enumerate() {
            let is_combined = more.contains(&format!("a{number}=1%262").as_str());
            ensure!(is_combined != (read.header(name) == Some("1&2")), "{name}: {:?}", read.headers);
        }
    }
    Ok(())
}

#[test]
fn siblings_are_returned_in_every_format() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let [a, b] = &clients(&cluster)?;
    let path = "/buckets/siblings/keys/k";
    a.put(path, &[("x-riak-meta-side", "left")], b"left")?.assert_status(204)?;
    b.put(path, &[], b"right")?.assert_status(204)?;
    let list = a.get(path)?.assert_status(300)?;
    let text = String::from_utf8(list.body.clone())?;
    let mut lines = text.lines();
    ensure!(lines.next() == Some("Siblings:"), "{text}");
    let tags: Vec<&str> = lines.collect();
    ensure!(tags.len() == 2, "{text}");
    ensure!(
        list.header("etag").is_some() && list.header("vary") == Some("accept"),
        "a sibling list must have an ETag and Vary: accept"
    );
    let json = a.send("GET", path, &[("accept", "application/json")], b"")?.assert_status(300)?.json()?;
    ensure!(json["context"] == list.context()? && json["siblings"][1]["value"].is_string(), "{json}");

    // Fetch each sibling by its vtag.
    let mut values = Vec::new();
    for tag in &tags {
        let one = b
            .get(&format!("{path}?vtag={tag}"))?
            .assert_status(200)?
            .assert_header("etag", &format!("\"{tag}\""))?;
        ensure!(one.context()? == list.context()?, "a sibling must have the context of the whole read");
        values.push(one.body);
    }
    values.sort();
    ensure!(values == [b"left".to_vec(), b"right".to_vec()], "{values:?}");
    b.get(&format!("{path}?vtag=none"))?.assert_error(404, "not-found")?;

    // All siblings in one response.
    let all = a.send("GET", path, &[("accept", "multipart/mixed")], b"")?.assert_status(300)?;
    let boundary =
        all.header("content-type").and_then(|kind| kind.strip_prefix("multipart/mixed; boundary="));
    let boundary = boundary.context("the response has no multipart boundary")?.to_owned();
    let text = String::from_utf8(all.body)?;
    ensure!(text.matches(&format!("--{boundary}\r\n")).count() == 2, "{text}");
    ensure!(text.trim_end().ends_with(&format!("--{boundary}--")), "{text}");
    for part in ["x-riak-meta-side: left", "content-type: text/plain", "\r\n\r\nleft", "\r\n\r\nright"] {
        ensure!(text.contains(part), "{part} is missing in {text}");
    }
    Ok(())
}

#[test]
fn conditional_requests_compare_etags() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let [a, b] = &clients(&cluster)?;
    let path = "/buckets/conditions/keys/k";
    a.put(path, &[("if-none-match", "*")], b"one")?.assert_status(204)?;
    a.put(path, &[("if-none-match", "*")], b"two")?.assert_error(412, "precondition-failed")?;
    let read = b.get(path)?.assert_status(200)?.assert_body(b"one")?;
    let tag = read.header("etag").context("the response has no ETag")?.to_owned();
    let context = read.context()?.to_owned();
    b.send("GET", path, &[("if-none-match", &tag)], b"")?
        .assert_status(304)?
        .assert_body(b"")?
        .assert_header("etag", &tag)?;
    b.send("GET", path, &[("if-none-match", "\"other\"")], b"")?.assert_status(200)?;
    let matching = [("if-match", tag.as_str()), ("x-gramme-context", context.as_str())];
    a.put(path, &matching, b"three")?.assert_status(204)?;
    a.put(path, &matching, b"four")?.assert_error(412, "precondition-failed")?;
    b.get(path)?.assert_status(200)?.assert_body(b"three")?;
    a.put("/buckets/conditions/keys/none", &[("if-match", "*")], b"x")?
        .assert_error(412, "precondition-failed")?;
    Ok(())
}

#[test]
fn deletes_leave_tombstones() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let [a, b] = &clients(&cluster)?;
    let path = "/buckets/tombstones/keys/k";
    a.put(path, &[], b"one")?.assert_status(204)?;
    // A delete without a context reads the key first and deletes the versions it finds. A second delete also
    // returns 204.
    for http in [b, a] {
        let deleted = http.send("DELETE", path, &[], b"")?.assert_status(204)?;
        ensure!(
            deleted.context().is_ok() && deleted.header("x-gramme-receipt").is_some(),
            "a delete must return a context and a receipt"
        );
    }
    let gone = b.get(path)?.assert_error(404, "not-found")?;
    let gone = gone.assert_header("x-riak-deleted", "true")?.assert_header("x-gramme-deleted", "true")?;
    let context = gone.context()?.to_owned();

    // A write with the delete's context leaves one version, one without it leaves two.
    a.put(path, &[("x-gramme-context", &context)], b"again")?.assert_status(204)?;
    let again = b.get(path)?.assert_status(200)?.assert_body(b"again")?;
    let context = again.context()?.to_owned();
    a.put(path, &[("x-gramme-context", &context)], b"newer")?.assert_status(204)?;
    // A delete with an older context deletes only what that context covers.
    b.send("DELETE", path, &[("x-gramme-context", &context)], b"")?.assert_status(204)?;
    // One value remains, concurrent with a tombstone. A write with the read's context replaces both.
    let beside =
        a.get(path)?.assert_status(200)?.assert_body(b"newer")?.assert_header("x-gramme-tombstones", "1")?;
    let context = beside.context()?.to_owned();
    // With two sibling values, the tombstone is a separate part of the multipart response.
    a.put(path, &[], b"newest")?.assert_status(204)?;
    let all = a.send("GET", path, &[("accept", "multipart/mixed")], b"")?.assert_status(300)?;
    let text = String::from_utf8(all.body)?;
    ensure!(text.contains("\r\n\r\nnewer") && text.contains("x-riak-deleted: true"), "{text}");
    b.put(path, &[("x-gramme-context", &context)], b"merged")?.assert_status(204)?;
    let all = a.get(path)?.assert_status(300)?;
    ensure!(
        all.body.iter().filter(|byte| **byte == b'\n').count() == 3,
        "expected the siblings newest and merged: {all:?}"
    );
    // A blind put after a delete is immediately readable.
    let again = "/buckets/tombstones/keys/again";
    a.put(again, &[], b"one")?.assert_status(204)?;
    b.send("DELETE", again, &[], b"")?.assert_status(204)?;
    a.put(again, &[], b"two")?.assert_status(204)?;
    b.get(again)?.assert_status(200)?.assert_body(b"two")?.assert_header("x-gramme-tombstones", "1")?;
    // Deleting a key that was never written succeeds, too.
    a.send("DELETE", "/buckets/tombstones/keys/never", &[], b"")?.assert_status(204)?;
    Ok(())
}

#[test]
fn last_write_wins() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let [a, b] = &clients(&cluster)?;
    let path = "/types/lww/buckets/last/keys/k";
    for (http, value) in [(a, "one"), (b, "two"), (a, "three")] {
        http.put(path, &[], value.as_bytes())?.assert_status(204)?;
        b.get(path)?.assert_status(200)?.assert_body(value.as_bytes())?;
    }
    // The same names in another bucket type are different keys.
    a.get("/buckets/last/keys/k")?.assert_error(404, "not-found")?;
    a.put("/types/default/buckets/last/keys/k", &[], b"default")?.assert_status(204)?;
    b.get("/buckets/last/keys/k")?.assert_status(200)?.assert_body(b"default")?;
    Ok(())
}

#[test]
fn values_expire() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let [a, b] = &clients(&cluster)?;
    let path = "/buckets/expiry/keys/k";
    let expires = |when| [("x-gramme-expires", when)];
    a.put(path, &expires("3600"), b"here")?.assert_status(204)?;
    let date = b
        .get(path)?
        .assert_status(200)?
        .header("x-gramme-expires")
        .context("the response has no expiry date")?
        .to_owned();
    ensure!(date.ends_with("GMT"), "{date}");
    for when in ["2100-01-01T00:00:00Z", "Fri, 01 Jan 2100 00:00:00 GMT"] {
        let context = b.get(path)?.context()?.to_owned();
        a.put(path, &[("x-gramme-context", &context), ("x-gramme-expires", when)], b"here")?
            .assert_status(204)?;
        b.get(path)?
            .assert_status(200)?
            .assert_header("x-gramme-expires", "Fri, 01 Jan 2100 00:00:00 GMT")?;
    }
    for when in ["0", "-1", "soon", "2100-13-01T00:00:00Z", "1.5"] {
        a.put(path, &expires(when), b"x")?.assert_error(400, "bad-header")?;
    }
    a.put(path, &expires("2001-01-01T00:00:00Z"), b"x")?.assert_error(400, "expiry-in-past")?;

    // A touch changes only the expiry, and keeps the value and its headers.
    let touch = "/buckets/expiry/keys/k?touch=true";
    a.send("PUT", touch, &expires("never"), b"")?.assert_status(204)?;
    let touched =
        b.get(path)?.assert_status(200)?.assert_body(b"here")?.assert_header("content-type", "text/plain")?;
    ensure!(touched.header("x-gramme-expires").is_none(), "the touch must remove the expiry");
    let tag = touched.header("etag").context("the response has no ETag")?.to_owned();
    a.send("PUT", touch, &[("x-gramme-expires", "60"), ("if-match", "\"other\"")], b"")?
        .assert_error(412, "precondition-failed")?;
    a.send("PUT", touch, &[("x-gramme-expires", "1"), ("if-match", &tag)], b"")?.assert_status(204)?;
    a.send("PUT", touch, &expires("60"), b"value")?.assert_error(400, "bad-body")?;
    a.send("PUT", touch, &[], b"")?.assert_error(400, "bad-touch")?;
    wait_for("the value expires", || b.get(path).is_ok_and(|read| read.status == 404))?;
    let gone = a.get(path)?.assert_error(404, "not-found")?;
    ensure!(
        gone.header("x-riak-deleted").is_some() && gone.context().is_ok(),
        "an expired key must look like a deleted key"
    );
    a.send("PUT", touch, &expires("60"), b"")?.assert_error(404, "not-found")?;
    a.put(path, &[("if-none-match", "*")], b"anew")?.assert_status(204)?;
    b.put(path, &[], b"beside")?.assert_status(204)?;
    a.send("PUT", touch, &expires("60"), b"")?.assert_error(409, "has-siblings")?;

    // The bucket's `ttl` applies unless the write sets an expiry.
    let json = [("content-type", "application/json")];
    a.send("PUT", "/buckets/short/props", &json, br#"{"props":{"ttl":1}}"#)?.assert_status(204)?;
    ensure!(b.get("/buckets/short/props")?.json()?["props"]["ttl"] == 1, "the ttl property was not set");
    b.put("/buckets/short/keys/kept", &expires("never"), b"x")?.assert_status(204)?;
    b.put("/buckets/short/keys/k", &[], b"x")?.assert_status(204)?;
    wait_for("the value expires", || a.get("/buckets/short/keys/k").is_ok_and(|read| read.status == 404))?;
    a.get("/buckets/short/keys/kept")?.assert_status(200)?;
    ensure!(
        a.get("/buckets/short/keys?keys=true")?.json()?["keys"] == serde_json::json!(["kept"]),
        "expired keys must not be listed"
    );
    Ok(())
}

#[test]
fn properties_reach_every_node() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let [a, b] = &clients(&cluster)?;
    let path = "/buckets/props-test/props";
    let props = a.get(path)?.assert_status(200)?.json()?["props"].clone();
    for (name, value) in [
        ("n_val", serde_json::json!(3)),
        ("r", "quorum".into()),
        ("w", "quorum".into()),
        ("pr", 0.into()),
        ("pw", 0.into()),
        ("allow_mult", true.into()),
        ("durability", "fsync".into()),
        ("max_siblings", 100.into()),
    ] {
        ensure!(props[name] == value, "{name}: {props}");
    }
    let change = br#"{"props":{"r":1,"w":"all","durability":"one-of-n","max_siblings":7}}"#;
    a.send("PUT", path, &[("content-type", "application/json")], change)?.assert_status(204)?;
    // Once the change is acknowledged, every node has it.
    let changed = b.get(path)?.assert_status(200)?.json()?["props"].clone();
    ensure!(changed["r"] == 1 && changed["w"] == "all" && changed["max_siblings"] == 7, "{changed}");
    ensure!(
        b.get("/buckets/other/props")?.json()?["props"]["max_siblings"] == 100,
        "other buckets must be unchanged"
    );
    b.put("/buckets/props-test/keys/k", &[], b"x")?.assert_status(204)?;
    ensure!(
        b.get("/types/lww/buckets/x/props")?.json()?["props"]["allow_mult"] == false,
        "lww buckets must not allow siblings"
    );
    Ok(())
}

#[test]
fn requests_can_set_their_quorums() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let [a] = &clients(&cluster)?;
    let path = "/buckets/quorums/keys/k";
    for query in ["w=1", "w=one", "w=quorum", "w=all", "w=default", "w=3&pw=3&dw=3", "dw=all&timeout=9000"] {
        a.put(&format!("{path}?{query}"), &[], b"x")?.assert_status(204).with_context(|| query.to_owned())?;
    }
    let props = br#"{"props":{"durability":"buffered"}}"#;
    a.send("PUT", "/buckets/buffered/props", &[], props)?.assert_status(204)?;
    for dw in 0..=3 {
        let put =
            a.put(&format!("/buckets/buffered/keys/{dw}?w=all&dw={dw}"), &[], b"x")?.assert_status(204)?;
        let synced = put.header("x-gramme-receipt").and_then(|receipt| receipt.rsplit_once("synced="));
        let synced: i32 = synced.context("the response has no receipt")?.1.parse()?;
        ensure!(synced >= dw, "dw={dw}, but only {synced} replicas synced");
    }
    let all = a.put(&format!("{path}?w=all"), &[], b"x")?.assert_status(204)?;
    ensure!(
        all.header("x-gramme-receipt") == Some("acks=3; primaries=3; fallbacks=0; zones=3; synced=3"),
        "{all:?}"
    );
    let reads = [
        "r=1",
        "r=one",
        "r=quorum",
        "r=all",
        "r=default",
        "pr=3",
        "r=2&notfound_ok=false&basic_quorum=true&timeout=900",
    ];
    for query in reads {
        a.get(&format!("{path}?{query}"))?.assert_status(300).with_context(|| query.to_owned())?;
    }
    Ok(())
}

#[test]
fn probes_and_metrics_are_served() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let [a] = &clients(&cluster)?;
    a.get("/ping")?.assert_status(200)?.assert_body(b"OK")?;
    a.put("/buckets/b/keys/k", &[], b"x")?.assert_status(204)?;
    // Counters are published a few times per second.
    wait_for("the put counter increases", || a.stat("puts_coordinated_total").is_ok_and(|puts| puts > 0))?;
    // `gramme dev` reads this gauge, and skips a node that does not report it.
    a.stat("partitions_unverified")?;
    ensure!(
        a.get("/")?.assert_status(200)?.json()?.as_object().is_some_and(|resources| !resources.is_empty()),
        "/ must list the resources"
    );
    let status = a.get("/admin/status")?.assert_status(200)?.json()?;
    ensure!(status["n"] == 3 && status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3), "{status}");
    a.metric("process_cpu_seconds_total")?;
    a.metric(r#"gramme_request_duration_seconds_count{interface="http",operation="put",result="ok"}"#)?;
    a.put("/buckets/b/keys/k", &[("if-none-match", "*")], b"x")?.assert_status(412)?;
    a.metric(r#"gramme_request_duration_seconds_count{interface="http",operation="put",result="rejected"}"#)?;
    let metrics = a.metrics()?;
    ensure!(metrics.contains("# TYPE gramme_puts_failed_total counter\n"), "{metrics}");
    let accept = [("accept", "application/openmetrics-text;version=1.0.0,text/plain;q=0.5,*/*;q=0.1")];
    let open = String::from_utf8(a.send("GET", "/metrics", &accept, b"")?.assert_status(200)?.body)?;
    ensure!(open.contains("# TYPE gramme_puts_failed counter\n") && open.ends_with("# EOF\n"), "{open}");
    alerts_and_dashboard_use_exported_metrics(&metrics)?;
    a.get("/livez")?.assert_status(200)?;
    a.get("/readyz")?.assert_status(200)?;
    Ok(())
}

/// Checks that every metric in the packaged alerts and dashboard has a sample of exactly that name in `metrics`.
fn alerts_and_dashboard_use_exported_metrics(metrics: &str) -> anyhow::Result<()> {
    let exported: Vec<&str> = metrics.lines().filter_map(|line| line.split([' ', '{']).next()).collect();
    for text in [
        include_str!("../../../../xtask/package/alerts.yaml"),
        include_str!("../../../../xtask/package/dashboard.json"),
    ] {
        let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        for name in words.filter(|word| word.starts_with("gramme_") || word.starts_with("process_")) {
            ensure!(exported.contains(&name), "the node does not export {name}");
        }
    }
    Ok(())
}
