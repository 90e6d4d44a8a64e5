//! Tests the requests that Riak clients send besides object reads and writes: discovery, bucket types,
//! listings and `If-Not-Modified`.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use gramme_testkit::http::HttpClient;
use gramme_testkit::{TestCluster, supervise, wait_for};
use serde_json::Value;

#[test]
fn clients_can_discover_the_resources() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let a = cluster.http(0);
    // Clients parse the version as numbers separated by dots.
    wait_for("/stats is available", || a.get("/stats").is_ok_and(|response| response.status == 200))?;
    let stats = a.get("/stats")?.json()?;
    let version = stats["riak_kv_version"].as_str().context("riak_kv_version")?;
    ensure!(version.split('.').all(|part| part.parse::<u32>().is_ok()), "{version}");
    let resources = a.get("/")?.assert_status(200)?.json()?;
    for (name, path) in [
        ("riak_kv_wm_buckets", "/buckets"),
        ("riak_kv_wm_bucket_type", "/types"),
        ("riak_kv_wm_object", "/buckets"),
        ("riak_kv_wm_ping", "/ping"),
        ("riak_kv_wm_stats", "/stats"),
    ] {
        ensure!(resources[name] == path, "{name}: {resources}");
    }
    Ok(())
}

fn limit_of(http: &HttpClient, path: &str) -> anyhow::Result<Value> {
    Ok(http.get(path)?.assert_status(200)?.json()?["props"]["max_siblings"].clone())
}

#[test]
fn buckets_inherit_the_properties_of_their_type() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let a = &cluster.http(0);
    let b = &cluster.http(1);
    let of_type = "/types/lww/props";
    let of_bucket = "/types/lww/buckets/b/props";
    ensure!(
        a.get(of_type)?.assert_status(200)?.json()?["props"]["allow_mult"] == false,
        "lww buckets must not allow siblings"
    );
    a.send("PUT", of_bucket, &[], br#"{"props":{"max_siblings":5}}"#)?.assert_status(204)?;
    a.send("PUT", of_type, &[], br#"{"props":{"max_siblings":50}}"#)?.assert_status(204)?;
    ensure!(
        limit_of(b, of_type)? == 50 && limit_of(b, of_bucket)? == 5,
        "bucket properties must override type properties"
    );
    ensure!(
        limit_of(b, "/types/lww/buckets/other/props")? == 50,
        "other buckets must inherit the type's properties"
    );
    // Reset the bucket to the defaults of its type.
    b.send("DELETE", of_bucket, &[], b"")?.assert_status(204)?;
    b.send("DELETE", of_bucket, &[], b"")?.assert_status(204)?;
    ensure!(limit_of(a, of_bucket)? == 50, "{}", limit_of(a, of_bucket)?);
    a.send("DELETE", of_type, &[], b"")?.assert_status(204)?;
    ensure!(limit_of(b, of_bucket)? == 100 && b.get(of_type)?.json()?["props"]["allow_mult"] == false);
    a.get("/types/none/props")?.assert_error(400, "unknown-bucket-type")?;
    Ok(())
}

#[test]
fn keys_and_buckets_are_listed() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let a = &cluster.http(0);
    let b = &cluster.http(1);
    let mut expected: BTreeSet<String> = (0..700).map(|number| format!("key-{number}")).collect();
    for name in &expected {
        a.put(&format!("/buckets/listed/keys/{name}"), &[], b"x")?.assert_status(204)?;
    }
    a.put("/buckets/listed/keys/%FF", &[], b"x")?.assert_status(204)?;
    a.put("/buckets/listed/keys/gone", &[], b"x")?.assert_status(204)?;
    a.send("DELETE", "/buckets/listed/keys/gone?w=all", &[], b"")?.assert_status(204)?;
    a.put("/buckets/other%2F/keys/k", &[], b"x")?.assert_status(204)?;
    // Names that are not text are listed percent-encoded.
    expected.insert("%FF".to_owned());

    let all = b
        .get("/buckets/listed/keys?keys=true")?
        .assert_status(200)?
        .assert_header("content-type", "application/json")?;
    let listed = names(&all.json()?["keys"])?;
    ensure!(listed.len() == expected.len(), "expected each key once, got {} keys", listed.len());
    ensure!(
        listed.into_iter().collect::<BTreeSet<_>>() == expected,
        "the listed keys differ from the written keys"
    );
    let stream = b.get("/buckets/listed/keys?keys=stream")?.assert_status(200)?;
    let mut streamed = BTreeSet::new();
    for object in serde_json::Deserializer::from_slice(&stream.body).into_iter::<Value>() {
        streamed.extend(names(&object?["keys"])?);
    }
    ensure!(streamed == expected, "the streamed listing differs from the written keys");
    let none = b.get("/buckets/empty/keys?keys=true")?.assert_status(200)?.json()?;
    ensure!(none == serde_json::json!({ "keys": [] }), "{none}");
    let buckets = names(&b.get("/buckets?buckets=true")?.assert_status(200)?.json()?["buckets"])?;
    ensure!(buckets == ["listed", "other/"], "{buckets:?}");
    let typed = names(&b.get("/types/lww/buckets?buckets=true")?.assert_status(200)?.json()?["buckets"])?;
    ensure!(typed.is_empty(), "{typed:?}");
    // A listing scans all keys, so it must be requested explicitly.
    b.get("/buckets/listed/keys")?.assert_error(400, "bad-parameter")?;
    b.get("/buckets")?.assert_error(400, "bad-parameter")?;
    Ok(())
}

fn names(list: &Value) -> anyhow::Result<Vec<String>> {
    let list = list.as_array().with_context(|| format!("expected a list, got {list}"))?;
    list.iter().map(|name| Ok(name.as_str().context("a listed name is not a string")?.to_owned())).collect()
}

#[test]
fn if_not_modified_rejects_stale_contexts() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let a = &cluster.http(0);
    let b = &cluster.http(1);
    let path = "/buckets/unmodified/keys/k";
    let context = a.put(path, &[], b"one")?.assert_status(204)?.context()?.to_owned();
    for header in ["x-riak-if-not-modified", "x-gramme-if-not-modified"] {
        // If the condition holds, the write replaces the versions that it was checked against.
        b.put(path, &[(header, b.get(path)?.context()?)], header.as_bytes())?.assert_status(204)?;
        a.get(path)?.assert_status(200)?.assert_body(header.as_bytes())?;
        b.put(path, &[(header, &context)], b"late")?.assert_error(412, "precondition-failed")?;
        b.send("DELETE", path, &[(header, &context)], b"")?.assert_error(412, "precondition-failed")?;
        a.put(path, &[(header, "none")], b"x")?.assert_error(400, "context-malformed")?;
    }
    let newest = a.get(path)?.context()?.to_owned();
    b.send("DELETE", path, &[("x-riak-if-not-modified", &newest)], b"")?.assert_status(204)?;
    a.get(path)?.assert_error(404, "not-found")?;
    Ok(())
}
