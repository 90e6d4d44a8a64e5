//! Allocates ports for tests.
//!
//! The port of a stopped node appears to be free, so a process reserves blocks of ports until it exits, and uses
//! no port twice. A reservation is a UDP socket on the block's first port, which no other process can then bind.

use std::net::{TcpListener, UdpSocket};
use std::ops::Range;

use anyhow::Context;
use parking_lot::Mutex;

/// The range of ports to allocate from.
///
/// It is below Linux's ephemeral port range, because an outgoing connection could otherwise take a port
/// before its node starts.
const PORTS: Range<u16> = 10_000..32_768;
const BLOCK_SIZE: u16 = 128;

static RESERVED: Mutex<Reserved> = Mutex::new(Reserved { sockets: Vec::new(), unused: 0..0 });

/// The ports of this process.
struct Reserved {
    sockets: Vec<UdpSocket>,
    unused: Range<u16>,
}

/// Reserves `count` consecutive ports and returns the first one.
fn take(count: u16) -> u16 {
    let mut reserved = RESERVED.lock();
    if reserved.unused.len() < count.into() {
        let blocks = PORTS.into_iter().find_map(|_| try_reserve(count)).expect("a block of ports is free");
        reserved.sockets.extend(blocks.sockets);
        reserved.unused = blocks.unused;
    }
    reserved.unused.start += count;
    reserved.unused.start - count
}

/// Reserves consecutive blocks for `count` ports at a random position, unless one of them is taken.
fn try_reserve(count: u16) -> Option<Reserved> {
    let length = (count + 1).next_multiple_of(BLOCK_SIZE);
    let first = rand::random_range(PORTS.start..=PORTS.end - length).next_multiple_of(BLOCK_SIZE);
    let blocks = (first..first + length).step_by(BLOCK_SIZE.into());
    let sockets = blocks.map(|port| UdpSocket::bind(("127.0.0.1", port)).ok()).collect::<Option<_>>()?;
    Some(Reserved { sockets, unused: first + 1..first + length })
}

/// Returns the `GRAMME_DEV_PORTS` variable that gives `gramme dev` enough ports for `nodes` nodes, plus
/// spares for ports that are in use.
pub fn environment(nodes: u16) -> [(&'static str, String); 1] {
    let count = 4 * nodes + 16;
    let first = take(count);
    [("GRAMME_DEV_PORTS", format!("{first}-{}", first + count - 1))]
}

/// Returns a port that is free for both TCP and UDP.
pub fn free_port() -> anyhow::Result<u16> {
    let is_free = |port: &u16| {
        let address = ("127.0.0.1", *port);
        TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
    };
    PORTS.map(|_| take(1)).find(is_free).context("no port is free")
}
