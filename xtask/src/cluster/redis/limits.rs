//! Tests the Redis interface with oversized requests, clients that read late, missing permissions and lost
//! quorums.

use std::io::Write;
use std::net::TcpStream;

use anyhow::{Context, ensure};

use super::raw::RawClient;
use crate::cluster::dev::DevCluster;
use crate::cluster::programs::Programs;
use crate::run::{output, text};

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    let mut dev = DevCluster::bootstrap(&programs.gramme, 3)?;
    sizes(&dev)?;
    let mut client = users(programs, &dev)?;
    // `TRYAGAIN` is allowed only if nothing was changed, so that a retry is safe.
    (1..3).try_for_each(|at| dev.kill(at))?;
    client.expect("GET k", "-TRYAGAIN ")?;
    client.expect("DEL k", "-TRYAGAIN ")?;
    client.expect("INCR n", "-UNAVAILABLE ")?;
    client.expect("GET k\nINCR n", "-UNAVAILABLE ")
}

fn sizes(dev: &DevCluster) -> anyhow::Result<()> {
    let (mut client, half) = (RawClient::connect(dev.redis(0))?, "x".repeat(1 << 19));
    client.expect(
        &format!("SET k {half}{half}x\nPING"),
        "-ERR a value must have at most 1048576 bytes|+PONG|",
    )?;
    client.expect(
        &format!("SET {half:.1025} v\nSET k {half}{half}"),
        "-ERR a key must have 1 to 1024 bytes|+OK|",
    )?;
    client.expect(&format!("HSET h f {half}"), ":1|")?;
    client.expect(
        &format!("HSET h g {half}"),
        "-ERR the hash or set would exceed the limit of 1048576 bytes",
    )?;
    client.expect(&format!("HMGET h{}", " f".repeat(1_000)), "-TRYAGAIN ")?;
    // Only the oversized write fails, together with the rest of its MULTI, regardless of how many writes
    // precede it.
    client.expect(&format!("HSET t f {}", "x".repeat(1_047_288)), ":1|")?;
    client.expect(&format!("HSET t a 1\nHSET t g {half:.2000}"), ":1|-ERR ")?;
    client.query(&format!("{}MULTI\nHSET t b 1\nHSET t g {half:.2000}\nEXEC", "HSET t a 1\n".repeat(63)))?;
    client.expect("HEXISTS t b", ":0|")?;
    for pipeline in [
        format!("MULTI\n{}EXEC", "HGET t a\n".repeat(200)),
        format!("INCR c\n{}HMGET h{}", "GET no\n".repeat(32), " f".repeat(1_000)),
    ] {
        ensure!(!client.query(&pipeline)?.contains("TRYAGAIN"), "{pipeline:.40}");
    }
    client.expect(&format!("HSET full f {}", "x".repeat(1_048_525)), ":1|")?;
    client.expect("RENAME full moved", "+OK|")?;
    // Send more data than the socket buffers in both directions can hold before reading any reply.
    let replies = client.query(&format!("ECHO {half}\n").repeat(40))?;
    ensure!(replies.len() > 40 << 19, "{replies:.200}");
    let mut browser = TcpStream::connect(dev.redis(0))?;
    browser.write_all(b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nDEL h\r\nQUIT\r\n")?;
    ensure!(std::io::read_to_string(browser)?.contains("not HTTP"));
    client.expect("EXISTS h", ":1|")
}

/// Tests authentication and per-bucket permissions, and returns a client that is authenticated as an admin.
fn users(programs: &Programs, dev: &DevCluster) -> anyhow::Result<RawClient> {
    let config = dev.node_dir(0).join("gramme.toml");
    let user = |args: &[&str]| {
        output(text(&programs.gramme)?, &[&["user"], args, &["--config", text(&config)?]].concat())
    };
    let add = |args: &[&str]| {
        user(&[&["add"], args].concat())?
            .lines()
            .next()
            .map(str::to_owned)
            .context("gramme user add printed no secret")
    };
    let mut client = RawClient::connect(dev.redis(0))?;
    client.expect("PING", "+PONG|")?;
    let (root, web) =
        (add(&["root", "--role", "admin"])?, add(&["web", "--role", "write", "--bucket", "1"])?);
    client.expect("GET k\nHELLO 3", "-NOAUTH Authentication required.|-NOAUTH HELLO must")?;
    client.expect("AUTH guess", "-WRONGPASS ")?;
    client.expect(&format!("AUTH web {web}\nGET k"), "+OK|-NOPERM ")?;
    client.expect("SELECT 1\nSET k v\nFLUSHALL", "+OK|+OK|-NOPERM ")?;
    client.expect("MULTI\nSELECT 0\nDEL h\nEXEC", "+OK|+QUEUED|+QUEUED|*2|+OK|-NOPERM ")?;
    client.expect("MULTI\nSELECT 1\nSET k w\nEXEC", "+OK|+QUEUED|+QUEUED|*2|+OK|+OK|")?;
    // The commands that Spring Session and ASP.NET's distributed cache send over the lifetime of a session.
    client.expect(
        "HMSET s creationTime 1 lastAccessedTime 1\nPEXPIREAT s 99999999999999\nEXISTS s",
        "+OK|:1|:1|",
    )?;
    client.expect("RENAME s t\nHMGET t creationTime data\nEXPIRE t 60\nDEL t", "+OK|*2|$1|1|$-1|:1|:1|")?;
    user(&["remove", "web"])?;
    client.expect("SELECT 1", "-NOAUTH ")?;
    RawClient::connect(dev.redis(0))?
        .expect("MGET 1 2 3 4 5 6 7 8 9 10", "-ERR Protocol error: unauthenticated multibulk length|")?;
    client.expect(&format!("HELLO 2 AUTH default {root}"), "*14|")?;
    Ok(client)
}
