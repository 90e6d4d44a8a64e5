//! Tests HTTP/1.1 edge cases: malformed requests, conditional requests, and slow or idle clients.

use std::io::{ErrorKind, Read, Write};

use anyhow::{Context, ensure};
use gramme_testkit::http::HttpClient;
use gramme_testkit::{Endpoint, Stream, TestCluster, supervise, wait_for};

/// The `max_connections` setting of the node that evicts connections.
const MAX_CONNECTIONS: usize = 100;
/// The number of unauthenticated connections that a node allows in addition to `max_connections`.
const SPARE_CONNECTIONS: usize = 64;

struct RawConnection(Stream);

impl RawConnection {
    fn open(address: &Endpoint) -> anyhow::Result<Self> {
        Ok(Self(address.connect()?))
    }

    fn send(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        Ok(self.0.write_all(bytes)?)
    }

    /// Reads until the node closes the connection, and returns the received text.
    fn rest(&mut self) -> anyhow::Result<String> {
        let mut rest = Vec::new();
        self.0.read_to_end(&mut rest)?;
        Ok(String::from_utf8_lossy(&rest).into_owned())
    }
}

/// Returns the first lines of an authenticated `PUT` request.
fn put_head(address: &Endpoint) -> String {
    format!(
        "PUT /buckets/b/keys/k HTTP/1.1\r\nConnection: close\r\nContent-Type: text/plain\r\n{}",
        address.authorization_line()
    )
}

#[test]
fn bad_headers_are_rejected() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let http = cluster.http(0);
    let address = http.endpoint();
    for (rest, reason) in [
        ("Content-Length: 1\r\n\r\nx", "missing Host header"),
        ("Host: localhost\r\nHost: b\r\nContent-Length: 1\r\n\r\nx", "duplicate Host header"),
        (
            "Host: localhost\r\nTransfer-Encoding: gzip, chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n",
            "unsupported transfer coding",
        ),
        (
            "Host: localhost\r\nContent-Length: 1\r\nX-Riak-Meta-A: 1\r\nX-Gramme-Meta-A: 2\r\n\r\nx",
            "duplicate metadata name",
        ),
        (
            "Host: localhost\r\nContent-Length: 1\r\nX-Riak-Meta-A: 1\r\nX-Riak-Meta-A: 2\r\n\r\nx",
            "duplicate metadata name",
        ),
    ] {
        let mut raw = RawConnection::open(address)?;
        raw.send(format!("{}{rest}", put_head(address)).as_bytes())?;
        let response = raw.rest()?;
        ensure!(response.starts_with("HTTP/1.1 400 "), "{reason}: {response}");
    }
    // Unfinished headers must not use more than half of a connection's memory.
    let mut raw = RawConnection::open(address)?;
    let mut unfinished = format!("{}X: ", put_head(address)).into_bytes();
    unfinished.resize(32 << 10, b'a');
    raw.send(&unfinished)?;
    let response = raw.rest()?;
    ensure!(response.starts_with("HTTP/1.1 431 "), "{response}");
    Ok(())
}

/// Checks that a request with both `Content-Length` and `Transfer-Encoding` is read as chunked, and cannot
/// smuggle a second request.
#[test]
fn conflicting_lengths_close_connection() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let http = cluster.http(0);
    let address = http.endpoint();
    let head = put_head(address).replace("Connection: close\r\n", "");
    let body = "1\r\nx\r\n0\r\n\r\nGET /smuggled HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let mut raw = RawConnection::open(address)?;
    raw.send(
        format!("{head}Host: localhost\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n{body}")
            .as_bytes(),
    )?;
    let response = raw.rest()?;
    ensure!(response.starts_with("HTTP/1.1 204 ") && response.matches("HTTP/1.1").count() == 1, "{response}");
    Ok(())
}

#[test]
fn oversized_body_gets_no_100_continue() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let http = cluster.http(0);
    let address = http.endpoint();
    let expecting = |length: usize| {
        format!(
            "{}Host: localhost\r\nExpect: 100-continue\r\nContent-Length: {length}\r\n\r\n",
            put_head(address)
        )
    };
    let mut raw = RawConnection::open(address)?;
    raw.send(expecting(64 << 20).as_bytes())?;
    let response = raw.rest()?;
    ensure!(response.starts_with("HTTP/1.1 413 ") && !response.contains("100 Continue"), "{response}");
    let mut raw = RawConnection::open(address)?;
    raw.send(expecting(1).as_bytes())?;
    let mut interim = [0; 25];
    raw.0.read_exact(&mut interim)?;
    ensure!(interim.starts_with(b"HTTP/1.1 100 "), "{:?}", String::from_utf8_lossy(&interim));
    raw.send(b"x")?;
    let response = raw.rest()?;
    ensure!(response.starts_with("HTTP/1.1 204 "), "{response}");
    Ok(())
}

/// Checks that a client receives the error even if it sends a large body completely before reading.
#[test]
fn rejected_upload_receives_error_response() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let http = cluster.http(0);
    let address = http.endpoint();
    let head = put_head(address);
    let piece = vec![7; 1 << 20];
    for (head, pieces, code) in [
        (head.clone(), 64, "value-too-large"),
        (format!("{head}X-Riak-Index-A_bin: 1\r\n"), 16, "bad-header"),
        (head.replace("/keys/k", "/keys/%zz"), 8, "bad-path"),
        (head.replace("PUT /", "PATCH /"), 16, "method-not-allowed"),
        (head.replace("PUT /buckets/b/keys/k", "POST /buckets/b/keys?w=some"), 16, "bad-parameter"),
    ] {
        let mut raw = RawConnection::open(address)?;
        raw.send(
            format!("{head}Host: localhost\r\nContent-Length: {}\r\n\r\n", pieces * piece.len()).as_bytes(),
        )?;
        for _ in 0..pieces {
            raw.send(&piece).with_context(|| format!("{code}: the node stopped reading"))?;
        }
        let response = raw.rest()?;
        ensure!(response.starts_with("HTTP/1.1 4") && response.contains(code), "{code}: {response}");
    }
    Ok(())
}

/// Checks that a node disconnects a client that requests more data than the buffers can hold and never reads
/// it.
#[test]
fn non_reading_client_is_disconnected() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let http = cluster.http(0);
    let address = http.endpoint();
    http.put("/buckets/deaf/keys/k", &[], &vec![7; 1 << 20])?.assert_status(204)?;
    let mut raw = RawConnection::open(address)?;
    let request = format!(
        "GET /buckets/deaf/keys/k HTTP/1.1\r\nHost: localhost\r\n{}\r\n",
        address.authorization_line()
    );
    raw.send(request.repeat(64).as_bytes())?;
    let count = || http.stat("open_connections/http");
    // The connection that requests the statistic is included in the count.
    wait_for("the connection is open", || count().is_ok_and(|open| open == 2))?;
    wait_for("the connection is closed", || count().is_ok_and(|open| open == 1))
}

/// Checks that a node evicts its oldest idle connection and still serves health checks when a client exceeds
/// the connection limit.
///
/// The evicted connection has sent an incomplete request.
#[test]
fn idle_connections_are_evicted() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::builder(3).setting("max_connections", MAX_CONNECTIONS).start()?;
    let http = HttpClient::new(cluster.http(0).endpoint());
    let address = http.endpoint();
    let mut half = RawConnection::open(address)?;
    half.send(b"GET /ping HT")?;
    // A busy node may reach its connection limit before it reads these bytes, which resets this connection's
    // idle time. Evicting the connection then takes as many new connections again.
    let count = 2 * (MAX_CONNECTIONS + SPARE_CONNECTIONS);
    let idle = (0..count).map(|_| address.connect()).collect::<Result<Vec<_>, _>>()?;
    http.get("/livez")?.assert_status(200)?;
    http.get("/metrics")?.assert_status(200)?;
    let ended = half.0.read(&mut [0]);
    ensure!(
        ended.as_ref().map_or_else(|error| error.kind() == ErrorKind::ConnectionReset, |read| *read == 0),
        "the connection with an incomplete request was not evicted: {ended:?}"
    );
    drop(idle);
    Ok(())
}

#[test]
fn conditions_and_accept_follow_the_http_rules() -> anyhow::Result<()> {
    supervise!();
    let cluster = TestCluster::start(3)?;
    let a = cluster.http(0);
    let b = cluster.http(1);
    let path = "/buckets/conditional/keys/k";
    a.put(path, &[], b"0")?.assert_status(204)?;
    // If a condition holds, the write replaces the versions that it was checked against, with or without a context.
    for round in 1..10 {
        let read = b.get(path)?.assert_status(200)?;
        let tag = read.header("etag").context("the response has no ETag")?.to_owned();
        a.put(path, &[("if-match", &format!("\"other\", {tag}"))], round.to_string().as_bytes())?
            .assert_status(204)?;
    }
    let read = b.get(path)?.assert_status(200)?.assert_body(b"9")?;
    let tag = read.header("etag").context("the response has no ETag")?.to_owned();
    // Repeated headers form one list.
    let lines = [("if-match", "\"other\""), ("if-match", tag.as_str())];
    a.put(path, &lines, b"ten")?.assert_status(204)?;
    let read = b.get(path)?.assert_status(200)?.assert_body(b"ten")?;
    let tag = read.header("etag").context("the response has no ETag")?.to_owned();
    let date = read.header("last-modified").context("the response has no Last-Modified header")?.to_owned();
    // Weak tags match in `If-None-Match`, but never in `If-Match`.
    let weak = format!("W/{tag}");
    b.send("GET", path, &[("if-none-match", &weak)], b"")?.assert_status(304)?;
    a.put(path, &[("if-match", &weak)], b"x")?.assert_error(412, "precondition-failed")?;
    const LONG_AGO: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
    b.send("GET", path, &[("if-modified-since", &date)], b"")?.assert_status(304)?;
    b.send("GET", path, &[("if-modified-since", LONG_AGO)], b"")?.assert_status(200)?;
    b.send("GET", path, &[("if-unmodified-since", LONG_AGO)], b"")?
        .assert_error(412, "precondition-failed")?;
    a.put(path, &[("if-unmodified-since", LONG_AGO)], b"x")?.assert_error(412, "precondition-failed")?;
    a.put(path, &[("if-unmodified-since", &date)], b"eleven")?.assert_status(204)?;
    b.get(path)?.assert_status(200)?.assert_body(b"eleven")?;
    // `Accept` with quality values.
    a.put(path, &[], b"beside")?.assert_status(204)?;
    let kind = |accept: &str| -> anyhow::Result<bool> {
        let response = b.send("GET", path, &[("accept", accept)], b"")?.assert_status(300)?;
        Ok(response.header("content-type").is_some_and(|kind| kind.starts_with("multipart/mixed")))
    };
    ensure!(
        kind("multipart/mixed")? && kind("text/plain;q=0.5, multipart/mixed")?,
        "expected a multipart response"
    );
    ensure!(
        !kind("*/*")? && !kind("multipart/mixed;q=0")? && !kind("text/plain, multipart/mixed;q=0.5")?,
        "expected a plain text response"
    );
    Ok(())
}
