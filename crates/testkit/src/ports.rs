//! Allocates ports for tests.
//!
//! The port of a stopped node appears to be free, so ports are allocated sequentially, and none is used twice
//! in a run of all tests.

use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::{LazyLock, Mutex, PoisonError};

use anyhow::Context;

/// The range of ports to allocate from.
///
/// It is below Linux's ephemeral port range, because an outgoing connection could otherwise take a port
/// before its node starts.
const PORTS: Range<u16> = 10_000..32_768;
/// The next port to allocate. It starts at a random value so that concurrent test runs rarely collide.
static NEXT: LazyLock<Mutex<u16>> = LazyLock::new(|| Mutex::new(rand::random_range(PORTS)));

/// Reserves `count` consecutive ports and returns the first one.
fn take(count: u16) -> u16 {
    let mut next = NEXT.lock().unwrap_or_else(PoisonError::into_inner);
    let first = if *next + count > PORTS.end { PORTS.start } else { *next };
    *next = first + count;
    first
}

/// Returns the `GRAMME_DEV_PORTS` variable that gives `gramme dev` enough ports for `nodes` nodes, plus
/// spares for ports that are in use.
pub(crate) fn environment(nodes: u16) -> [(&'static str, String); 1] {
    let count = 4 * nodes + 16;
    let first = take(count);
    [("GRAMME_DEV_PORTS", format!("{first}-{}", first + count - 1))]
}

/// Returns a port that is free for both TCP and UDP.
pub(crate) fn free_port() -> anyhow::Result<u16> {
    let is_free = |port: &u16| {
        let address = ("127.0.0.1", *port);
        TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
    };
    PORTS.map(|_| take(1)).find(is_free).context("no port is free")
}
