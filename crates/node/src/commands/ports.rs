//! Picks free ports outside the kernel's range for client connections. A port in that range could be taken by a connection
//! while its node is down.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use anyhow::bail;

const FIRST: u16 = 10_000;
const TRIES: usize = 1_000;

/// `count` different ports, each currently free for TCP and UDP on this machine.
pub(crate) fn pick(count: usize) -> anyhow::Result<Vec<u16>> {
    let (low, high) = ephemeral_range();
    let mut picked = Vec::new();
    for _ in 0..TRIES + 4 * count {
        let port = rand::random_range(FIRST..u16::MAX);
        if !(low..=high).contains(&port) && !picked.contains(&port) && is_free(port) {
            picked.push(port);
        }
        if picked.len() == count {
            return Ok(picked);
        }
    }
    bail!("could not find {count} free ports between {FIRST} and {}, outside {low}–{high}", u16::MAX)
}

/// Whether the port is free for TCP and UDP.
pub(crate) fn is_free(port: u16) -> bool {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
}

fn ephemeral_range() -> (u16, u16) {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let mut numbers = text.split_whitespace().filter_map(|number| number.parse().ok());
    match (numbers.next(), numbers.next()) {
        (Some(low), Some(high)) => (low, high),
        // Linux starts its default range here.
        _ => (32_768, u16::MAX),
    }
}
