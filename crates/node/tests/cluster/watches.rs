//! Tests reads that wait for a change, over HTTP and with `gramme get --watch`.
//!
//! The simulator checks what watchers receive. This test covers what surrounds it: status codes, and requests whose
//! client leaves, loses its permission, or whose node stops.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::Stdio;

use anyhow::{Context, ensure};
use gramme_testkit::http::{Headers, HttpClient, HttpResponse};
use gramme_testkit::{Endpoint, Stream, TestCluster, supervise, wait_for};
use rustix::process::Signal;

const KEY: &str = "/buckets/carts/keys/ann";
const GROUP: &str = "/types/grouped/buckets/chats/keys";

#[test]
fn watch_and_stalled_upload_get_responses_when_node_stops() -> anyhow::Result<()> {
    supervise!();
    let mut cluster = TestCluster::start(3)?;
    let absent = "/buckets/carts/keys/bob?wait=60000";
    let node = cluster.http(2);
    let mut upload = node.endpoint().connect()?;
    let mut response = String::new();
    write!(
        upload,
        "PUT {KEY} HTTP/1.1\r\nHost: localhost\r\n{}Content-Type: a/b\r\nContent-Length: 4\r\n\
         Expect: 100-continue\r\n\r\n",
        node.endpoint().authorization_line()
    )?;
    upload.flush()?;
    upload.read_exact(&mut [0; b"HTTP/1.1 100 Continue\r\n\r\n".len()])?;
    wait_during(&node, absent, &[], || cluster.stop(2, Signal::TERM))?.assert_error(503, "shutting-down")?;
    upload.read_to_string(&mut response)?;
    let expected = ["HTTP/1.1 503 ", "connection: close\r\n", "shutting-down", "\"may_be_stored\":false"];
    ensure!(expected.iter().all(|part| response.contains(part)), "{response:?}");
    Ok(())
}

fn wait_until_watches(node: &HttpClient, count: u64) -> anyhow::Result<()> {
    wait_for(&format!("{count} watches are waiting"), || {
        node.stat("watches").is_ok_and(|waiting| waiting == count)
    })
}

/// Sends a read, calls `change` once the read is waiting, and returns the response.
fn wait_during(
    node: &HttpClient,
    path: &str,
    headers: Headers<'_>,
    change: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<HttpResponse> {
    // The metrics are published with a delay.
    wait_until_watches(node, 0)?;
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| node.send("GET", path, headers, b""));
        wait_until_watches(node, 1)?;
        change()?;
        waiting.join().ok().context("the watcher panicked")?
    })
}

fn put(node: &HttpClient, path: &str, headers: Headers<'_>, value: &[u8]) -> anyhow::Result<()> {
    node.put(path, headers, value)?.assert_status(204).map(drop)
}

#[test]
fn watch_returns_when_key_changes() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let node = &cluster.http(0);
    let other = &cluster.http(1);
    let long = format!("{KEY}?wait=60000");
    let short = format!("{KEY}?wait=30");
    node.get(&short)?.assert_status(404)?;
    let created = wait_during(node, &long, &[], || put(other, KEY, &[], b"pen"))?.assert_body(b"pen")?;
    let known = [
        ("if-none-match", created.header("etag").context("no ETag")?),
        ("x-gramme-session", created.context()?),
    ];
    node.send("GET", &short, &known, b"")?.assert_status(304)?;
    let delete = || other.send("DELETE", KEY, &[], b"")?.assert_status(204).map(drop);
    wait_during(node, &long, &known, delete)?.assert_status(404)?;
    for invalid in
        [format!("{KEY}?wait=300001"), format!("{long}&vtag=a"), format!("{GROUP}?keys=true&wait=1")]
    {
        node.get(&invalid)?.assert_error(400, "bad-parameter")?;
    }
    Ok(())
}

#[test]
fn watch_returns_when_page_changes() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let node = &cluster.http(0);
    let other = &cluster.http(1);
    let page = format!("{GROUP}?prefix=lobby/");
    let long = format!("{page}&wait=60000");
    let add = || put(other, &format!("{GROUP}/lobby%2F1"), &[], b"hello");
    let first = wait_during(node, &long, &[], add)?.assert_status(200)?;
    ensure!(first.json()?["items"][0]["value"] == "hello", "the page lacks the new key: {first:?}");
    let known = [("if-none-match", first.header("etag").context("no ETag")?)];
    other.send("GET", &page, &known, b"")?.assert_status(304)?;
    let delete =
        || other.send("DELETE", &format!("{GROUP}/lobby%2F1"), &[], b"")?.assert_status(204).map(drop);
    let second = wait_during(node, &long, &known, delete)?.assert_status(200)?;
    ensure!(second.json()?["items"][0].is_null(), "the page has the deleted key: {second:?}");
    Ok(())
}

/// Sends a waiting read on a connection of its own.
fn send_raw(node: &Endpoint) -> anyhow::Result<Stream> {
    let mut stream = node.connect()?;
    let headers = node.authorization_line();
    write!(stream, "GET {KEY}?wait=300000 HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n")?;
    Ok(stream)
}

#[test]
fn watch_ends_when_client_disconnects() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let node = &cluster.http(0);
    wait_until_watches(node, 0)?;
    let stream = send_raw(node.endpoint())?;
    wait_until_watches(node, 1)?;
    drop(stream);
    wait_until_watches(node, 0)
}

#[test]
fn get_command_prints_each_change() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let node = cluster.http(1);
    let path = "/buckets/carts/keys/cem";
    put(&node, path, &[], b"one")?;
    let mut child = cluster
        .command()
        .args(["get", "carts/cem", "--watch", "--endpoint", &node.address("")])
        .stdout(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(child.stdout.take().context("no output")?).lines();
    let first = lines.next().and_then(Result::ok);
    let second = put(&node, path, &[("if-match", "*")], b"two").map(|()| lines.next().and_then(Result::ok));
    child.kill()?;
    child.wait()?;
    let printed = [first, second?].map(Option::unwrap_or_default);
    ensure!(printed == ["one", "two"], "`gramme get --watch` printed {printed:?}");
    Ok(())
}

/// Checks that a waiting read does not return a value that was written after its user was removed.
#[test]
fn removed_user_receives_no_value() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(1)?;
    let node = cluster.http(0);
    let reader = cluster.admin(0, &["user", "add", "eve", "--role", "read"])?;
    let stream = send_raw(&node.endpoint().with_secret(Some(&reader)))?;
    wait_until_watches(&node, 1)?;
    cluster.admin(0, &["user", "remove", "eve"])?;
    put(&node, KEY, &[], b"secret")?;
    let mut status = String::new();
    BufReader::new(stream).read_line(&mut status)?;
    ensure!(status.starts_with("HTTP/1.1 401 "), "a removed user received {status}");
    Ok(())
}
