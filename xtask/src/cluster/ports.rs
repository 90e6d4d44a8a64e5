//! Free ports. The port of a stopped node looks free, so tests that run at the same time pick theirs from different ranges.

use std::cell::Cell;
use std::net::{TcpListener, UdpSocket};

use anyhow::Context;

thread_local! {
    /// The first and the last port of this thread's test.
    static RANGE: Cell<(u16, u16)> = const { Cell::new((10_000, u16::MAX)) };
}

/// From now on this thread has ports that `gramme dev` does not pick by itself.
pub(super) fn keep_apart() {
    RANGE.set((6_500, 7_999));
}

/// Tells `gramme dev` of this thread's ports.
pub(super) fn environment() -> [(&'static str, String); 1] {
    let (first, last) = RANGE.get();
    [("GRAMME_DEV_PORTS", format!("{first}-{last}"))]
}

/// A port that is free for TCP and UDP, below the kernel's range for client connections. In that range a connection could
/// take the port before the node starts.
pub(crate) fn free_port() -> anyhow::Result<u16> {
    let (first, last) = RANGE.get();
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let low = range.split_whitespace().next().and_then(|low| low.parse().ok());
    let end = low.filter(|low| *low > first).unwrap_or(32_768).min(last);
    let is_free = |port: &u16| {
        let address = ("127.0.0.1", *port);
        TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
    };
    let mut ports = std::iter::repeat_with(|| rand::random_range(first..end)).take(1_000);
    ports.find(is_free).with_context(|| format!("no port is free between {first} and {end}"))
}
