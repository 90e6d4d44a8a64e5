//! Tests reads that wait for a change, over HTTP and with `gramme get --watch`.
//!
//! The simulator checks what watchers receive. This test covers what surrounds it: status codes, and requests whose
//! client leaves, loses its permission, or whose node stops.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use rustix::process::Signal;

use super::dev::{DevCluster, wait_for};
use super::http::{Headers, HttpClient, HttpResponse};
use super::programs::{Programs, text};
use crate::run::output;

const KEY: &str = "/buckets/carts/keys/ann";
const GROUP: &str = "/types/grouped/buckets/chats/keys";

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    let mut dev = DevCluster::bootstrap(&programs.gramme, 3)?;
    let (node, other) = (dev.http(0), dev.http(1));
    keys(&node, &other)?;
    pages(&node, &other)?;
    disconnect(&node)?;
    command_line(programs, &dev)?;
    let absent = "/buckets/carts/keys/bob?wait=60000";
    wait_during(&dev.http(2), absent, &[], || dev.stop(2, Signal::TERM))?
        .assert_error(503, "shutting-down")?;
    revoked_permission(programs)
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

fn keys(node: &HttpClient, other: &HttpClient) -> anyhow::Result<()> {
    let (long, short) = (format!("{KEY}?wait=60000"), format!("{KEY}?wait=30"));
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

fn pages(node: &HttpClient, other: &HttpClient) -> anyhow::Result<()> {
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
fn send_raw(node: &HttpClient, headers: &str) -> anyhow::Result<TcpStream> {
    let mut stream = TcpStream::connect(node.address("").trim_start_matches("http://"))?;
    write!(stream, "GET {KEY}?wait=300000 HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n")?;
    Ok(stream)
}

fn disconnect(node: &HttpClient) -> anyhow::Result<()> {
    wait_until_watches(node, 0)?;
    let stream = send_raw(node, "")?;
    wait_until_watches(node, 1)?;
    drop(stream);
    wait_until_watches(node, 0)
}

fn command_line(programs: &Programs, dev: &DevCluster) -> anyhow::Result<()> {
    let (node, path) = (dev.http(1), "/buckets/carts/keys/cem");
    put(&node, path, &[], b"one")?;
    let mut child = Command::new(&programs.gramme)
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
fn revoked_permission(programs: &Programs) -> anyhow::Result<()> {
    let dev = DevCluster::bootstrap(&programs.gramme, 1)?;
    let (node, config) = (dev.http(0), text(&dev.node_dir(0).join("gramme.toml")));
    let user = |args: &[&str]| {
        let printed = output(&text(&programs.gramme), &[&["user"], args, &["--config", &config]].concat())?;
        anyhow::Ok(format!("Bearer {}", printed.trim()))
    };
    let admin = user(&["add", "ada", "--role", "admin"])?;
    let reader = user(&["add", "eve", "--role", "read"])?;
    let as_admin = [("authorization", admin.as_str())];
    let stream = send_raw(&node, &format!("Authorization: {reader}\r\n"))?;
    wait_for("the watch is waiting", || {
        let metrics = node.send("GET", "/metrics", &as_admin, b"");
        metrics.is_ok_and(|metrics| String::from_utf8_lossy(&metrics.body).contains("\ngramme_watches 1"))
    })?;
    user(&["remove", "eve"])?;
    node.send("PUT", KEY, &[as_admin[0], ("content-type", "text/plain")], b"secret")?.assert_status(204)?;
    let mut status = String::new();
    BufReader::new(stream).read_line(&mut status)?;
    ensure!(status.starts_with("HTTP/1.1 401"), "a removed user received {status}");
    Ok(())
}
