//! Triggers the errors listed in `docs/http-api.md` and checks the responses.

use std::time::{Duration, Instant};

use anyhow::ensure;
use gramme_testkit::http::HttpClient;
use gramme_testkit::{TestCluster, supervise, wait_for};

#[test]
fn bad_requests_are_rejected() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let a = cluster.http(0);
    let path = "/buckets/b/keys/k";
    let long = format!("/buckets/b/keys/{}", "k".repeat(1_025));
    let long_bucket = format!("/buckets/{}/keys/k", "b".repeat(1_025));
    for (path, code) in [
        (format!("{path}?r=4"), "bad-quorum"),
        (format!("{path}?r=0"), "bad-quorum"),
        (format!("{path}?pr=9"), "bad-quorum"),
        (format!("{path}?r=some"), "bad-parameter"),
        (format!("{path}?timeout=0"), "bad-parameter"),
        (format!("{path}?timeout=never"), "bad-parameter"),
        ("/buckets/b/keys/%zz".to_owned(), "bad-path"),
        ("/buckets/b/keys/a/b".to_owned(), "bad-path"),
        ("/buckets/b/keys/".to_owned(), "bad-key"),
        ("/buckets//keys/k".to_owned(), "bad-key"),
        (long, "bad-key"),
        (long_bucket, "bad-key"),
        ("/types/none/buckets/b/keys/k".to_owned(), "unknown-bucket-type"),
        ("/types/none/buckets/b/props".to_owned(), "unknown-bucket-type"),
    ] {
        a.get(&path)?.assert_error(400, code)?;
    }
    for query in ["w=4", "w=0", "pw=4", "dw=4"] {
        a.put(&format!("{path}?{query}"), &[], b"x")?.assert_error(400, "bad-quorum")?;
    }
    a.put(&format!("{path}?returnbody=maybe"), &[], b"x")?.assert_error(400, "bad-parameter")?;
    a.send("PUT", path, &[], b"x")?.assert_error(400, "missing-content-type")?;
    a.put(path, &[("if-match", "unquoted")], b"x")?.assert_error(400, "bad-header")?;
    a.put(path, &[("if-none-match", "*, \"tag\"")], b"x")?.assert_error(400, "bad-header")?;
    for (method, target, header, advice) in [
        ("PUT", path, "x-riak-index-email_bin", "gramme index create"),
        ("PUT", path, "x-gramme-expiry", "x-gramme-expires"),
        ("GET", "/admin/status", "x-riak-unknown", "x-gramme-session"),
    ] {
        let headers = [("content-type", "text/plain"), (header, "1")];
        let error = a.send(method, target, &headers, b"")?.assert_error(400, "bad-header")?.json()?;
        let message = error["message"].as_str().unwrap_or_default();
        ensure!(message.contains(header) && message.contains(advice), "{message}");
    }
    let tolerated =
        ["x-riak-clientid", "x-riak-deleted", "x-gramme-deleted", "x-gramme-receipt", "x-gramme-tombstones"];
    a.put("/buckets/b/keys/echo", &tolerated.map(|name| (name, "1")), b"x")?.assert_status(204)?;
    a.put(path, &[("x-riak-meta-large", &"x".repeat(17_000))], b"x")?.assert_error(400, "bad-header")?;
    for body in
        ["", "no json", r#"{"props":{"colour":1}}"#, r#"{"props":{"r":9}}"#, r#"{"props":{"n_val":2}}"#]
    {
        a.send("PUT", "/buckets/b/props", &[], body.as_bytes())?.assert_error(400, "bad-property")?;
    }
    a.send("PATCH", path, &[], b"")?.assert_error(405, "method-not-allowed")?;
    a.send("DELETE", "/ping", &[], b"")?.assert_error(405, "method-not-allowed")?;
    a.get(path)?.assert_error(404, "not-found")?;
    Ok(())
}

#[test]
fn invalid_contexts_are_rejected() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let a = cluster.http(0);
    let path = "/buckets/contexts/keys/k";
    let context = a.put(path, &[], b"x")?.assert_status(204)?.context()?.to_owned();
    let with = |path: &str, context: &str| a.put(path, &[("x-gramme-context", context)], b"y");
    with(path, "not base64!")?.assert_error(400, "context-malformed")?;
    with(path, "")?.assert_error(400, "context-malformed")?;
    with(path, "AAAA")?.assert_error(400, "context-malformed")?;
    with("/buckets/contexts/keys/other", &context)?.assert_error(400, "context-invalid")?;
    with("/types/lww/buckets/contexts/keys/k", &context)?.assert_error(400, "context-invalid")?;
    // The second byte identifies the signing secret. Set it to one that this cluster does not have.
    let mut bytes = base64_decode(&context)?;
    bytes[1] = 99;
    with(path, &base64_encode(&bytes))?.assert_error(400, "context-expired")?;
    let mut forged = base64_decode(&context)?;
    if let Some(last) = forged.last_mut() {
        *last ^= 1;
    }
    with(path, &base64_encode(&forged))?.assert_error(400, "context-invalid")?;
    a.send("DELETE", path, &[("x-gramme-context", "AAAA")], b"")?.assert_error(400, "context-malformed")?;
    a.get(path)?.assert_status(200)?.assert_body(b"x")?;
    Ok(())
}

fn base64_decode(text: &str) -> anyhow::Result<Vec<u8>> {
    use base64::Engine;
    base64::engine::general_purpose::STANDARD.decode(text).map_err(|error| anyhow::anyhow!("{error}"))
}

fn base64_encode(bytes: &[u8]) -> String {
    use base64::Engine;
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

#[test]
fn missing_keys_and_resources_are_not_found() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let a = cluster.http(0);
    let missing = a.get("/buckets/b/keys/missing")?.assert_error(404, "not-found")?;
    ensure!(
        missing.header("x-riak-deleted").is_none(),
        "a key that never existed must not be marked as deleted"
    );
    a.get("/nothing")?.assert_error(404, "no-such-resource")?;
    Ok(())
}

#[test]
fn sibling_limit_rejects_blind_writes() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let a = cluster.http(0);
    let with_byte_order_mark = concat!("\u{feff}", r#"{"props":{"max_siblings":3}}"#, "\r\n");
    a.send("PUT", "/buckets/few/props", &[], with_byte_order_mark.as_bytes())?.assert_status(204)?;
    let path = "/buckets/few/keys/k";
    for value in [b"1", b"2", b"3"] {
        a.put(path, &[], value)?.assert_status(204)?;
    }
    let rejected = a.put(path, &[], b"4")?.assert_error(409, "too-many-siblings")?.json()?;
    ensure!(rejected["message"].as_str().is_some_and(|message| message.contains("merge")), "{rejected}");
    ensure!(rejected["detail"]["limit"] == 3, "{rejected}");
    let context = a.get(path)?.assert_status(300)?.context()?.to_owned();
    a.put(path, &[("x-gramme-context", &context)], b"merged")?.assert_status(204)?;
    a.get(path)?.assert_status(200)?.assert_body(b"merged")?;
    Ok(())
}

#[test]
fn read_only_bucket_rejects_writes() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let a = cluster.http(0);
    let path = "/buckets/fixed/keys/k";
    let props = "/buckets/fixed/props";
    a.put(path, &[], b"1")?.assert_status(204)?;
    a.send("PUT", props, &[], br#"{"props":{"read_only":true}}"#)?.assert_status(204)?;
    a.put(path, &[], b"2")?.assert_error(403, "read-only")?;
    a.send("DELETE", path, &[], b"")?.assert_error(403, "read-only")?;
    a.send("PUT", &format!("{path}?touch=true"), &[("x-gramme-expires", "60")], b"")?
        .assert_error(403, "read-only")?;
    a.get(path)?.assert_status(200)?.assert_body(b"1")?;
    a.send("PUT", props, &[], br#"{"props":{"read_only":false}}"#)?.assert_status(204)?;
    a.send("DELETE", path, &[], b"")?.assert_status(204)?;
    Ok(())
}

#[test]
fn oversized_values_are_rejected() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let a = cluster.http(0);
    let path = "/buckets/b/keys/large";
    a.put(path, &[], &vec![7; 1 << 20])?.assert_status(204)?;
    a.get(path)?.assert_status(200)?.assert_body(&vec![7; 1 << 20])?;
    for size in [(1 << 20) + 1, 5 << 20] {
        a.put(path, &[], &vec![7; size])?.assert_error(413, "value-too-large")?;
    }
    a.get(path)?.assert_status(200)?;
    Ok(())
}

#[test]
fn errors_are_plain_text_on_request() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let a = cluster.http(0);
    let response =
        a.send("GET", "/buckets/b/keys/missing", &[("accept", "text/plain")], b"")?.assert_status(404)?;
    ensure!(response.body.starts_with(b"not-found: "), "{:?}", String::from_utf8_lossy(&response.body));
    Ok(())
}

#[test]
fn requests_without_a_quorum_are_unavailable() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    let path = "/buckets/down/keys/k";
    cluster.http(0).put(path, &[], b"before")?.assert_status(204)?;
    cluster.kill(2)?;
    let a = cluster.http(0);
    // Two of three nodes are enough for a quorum, but not for `all`.
    a.put("/buckets/down/keys/other", &[], b"x")?.assert_status(204)?;
    a.get(path)?.assert_status(200)?.assert_body(b"before")?;
    let rejected =
        a.put("/buckets/down/keys/all?w=all", &[], b"x")?.assert_error(503, "unavailable")?.json()?;
    let detail = &rejected["detail"];
    ensure!(detail["required"] == 3 && detail["may_be_stored"] == true, "{rejected}");
    ensure!(detail["responded"].as_array().is_some_and(|responded| responded.len() <= 2), "{rejected}");
    ensure!(detail["failed"][0]["reason"].is_string(), "{rejected}");
    let rejected = a.get(&format!("{path}?r=3"))?.assert_error(503, "unavailable")?.json()?;
    ensure!(rejected["detail"]["may_be_stored"] == false, "{rejected}");
    let names_node =
        |error: &serde_json::Value| error["message"].as_str().is_some_and(|text| text.contains(" n3"));
    wait_for("the error names the stopped node", || {
        a.get(&format!("{path}?r=3"))
            .and_then(|response| response.json())
            .is_ok_and(|error| names_node(&error))
    })?;
    let props = a.send("PUT", "/buckets/b/props?timeout=300", &[], br#"{"props":{"r":1}}"#)?;
    let rejected = props.assert_error(503, "properties-unacknowledged")?.json()?;
    ensure!(names_node(&rejected), "{rejected}");
    status_in_time(&a)?;
    cluster.kill(1)?;
    a.get(path)?.assert_error(503, "unavailable")?;
    a.get(&format!("{path}?r=1"))?.assert_status(200)?;
    a.put(path, &[], b"x")?.assert_error(503, "unavailable")?;
    wait_for("the node reports that it is not ready", || {
        a.get("/readyz").and_then(|response| response.assert_error(503, "not-ready")).is_ok()
    })?;
    a.get("/livez")?.assert_status(200)?;
    status_in_time(&a)
}

/// Checks that a node in a degraded cluster returns its status within one second, including which nodes are
/// down and when they were last seen.
fn status_in_time(a: &HttpClient) -> anyhow::Result<()> {
    wait_for("the status reports a node as down", || {
        let started_at = Instant::now();
        let status = a.get("/admin/status").and_then(|response| response.assert_status(200)?.json());
        let in_time = started_at.elapsed() < Duration::from_secs(1);
        in_time
            && status.is_ok_and(|status| {
                status["nodes"].as_array().is_some_and(|nodes| {
                    nodes.iter().any(|node| node["state"] != "alive" && node["last_seen_ago_ms"].is_u64())
                })
            })
    })
}
