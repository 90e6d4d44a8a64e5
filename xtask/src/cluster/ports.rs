//! Free ports. The port of a stopped node looks free, so they are handed out in turn, and none twice in a run of all tests.

use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::{LazyLock, Mutex, PoisonError};

use anyhow::Context;

/// Below the ports that Linux gives to client connections: one of those could take a port before its node starts.
const PORTS: Range<u16> = 10_000..32_768;
/// It begins anywhere, so that runs at the same time seldom meet.
static NEXT: LazyLock<Mutex<u16>> = LazyLock::new(|| Mutex::new(rand::random_range(PORTS)));

/// The first of so many ports in a row.
fn take(count: u16) -> u16 {
    let mut next = NEXT.lock().unwrap_or_else(PoisonError::into_inner);
    let first = if *next + count > PORTS.end { PORTS.start } else { *next };
    *next = first + count;
    first
}

/// Gives a `gramme dev` ports for so many nodes, and some to spare for those that are in use.
pub(crate) fn environment(nodes: u16) -> [(&'static str, String); 1] {
    let count = 4 * nodes + 16;
    let first = take(count);
    [("GRAMME_DEV_PORTS", format!("{first}-{}", first + count - 1))]
}

/// A port that is free for TCP and UDP.
pub(crate) fn free_port() -> anyhow::Result<u16> {
    let is_free = |port: &u16| {
        let address = ("127.0.0.1", *port);
        TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
    };
    PORTS.map(|_| take(1)).find(is_free).context("no port is free")
}
