//! Picks free ports for local clusters, outside the kernel's ephemeral port range.
//!
//! An outgoing connection could take a port in the ephemeral range while the port's node is down.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::RangeInclusive;

use anyhow::bail;

use crate::exit::{USAGE, exit_error};

/// The environment variable that sets the range from which ports are picked for the nodes of a local dev
/// cluster.
///
/// Clusters with disjoint ranges never take the ports of each other's stopped nodes.
pub(crate) const PORT_RANGE_ENV: &str = "GRAMME_DEV_PORTS";
const DEFAULT_PORT_RANGE: &str = "10000-65535";
const MAX_ATTEMPTS: usize = 1_000;

/// Returns `count` distinct ports that are currently free for TCP and UDP, on `ip` and on the loopback interface.
///
/// `taken` lists ports to avoid, such as those of stopped nodes.
pub fn pick(ip: IpAddr, count: usize, taken: &[u16]) -> anyhow::Result<Vec<u16>> {
    let range = std::env::var_os(PORT_RANGE_ENV)
        .map_or_else(|| DEFAULT_PORT_RANGE.into(), |range| range.display().to_string());
    let Some(ports) = parse(&range) else {
        return Err(exit_error(
            USAGE,
            format!("{PORT_RANGE_ENV}: expected a port range such as 7000-7999, not '{range}'"),
        ));
    };
    // An explicit range is used even if it overlaps the ephemeral range.
    let (low, high) = if range == DEFAULT_PORT_RANGE { ephemeral_range() } else { (0, 0) };
    let mut picked = Vec::new();
    for _ in 0..MAX_ATTEMPTS + 4 * count {
        let port = rand::random_range(ports.clone());
        if !(low..=high).contains(&port)
            && !picked.contains(&port)
            && !taken.contains(&port)
            && is_free(ip, port)
        {
            picked.push(port);
        }
        if picked.len() == count {
            return Ok(picked);
        }
    }
    bail!("cannot find {count} free ports in {range}; set another range in {PORT_RANGE_ENV}")
}

/// TCP ports that no other local cluster picks until this value is dropped.
///
/// A port is unbound from the time it is chosen until its node listens, so clusters that start at the same time
/// would choose the same default ports. A reservation is a UDP socket with the same port number, which makes
/// [`is_free`] fail but lets the node bind the TCP port.
#[derive(Debug, Default)]
pub struct Reservations(Vec<UdpSocket>);

impl Reservations {
    /// Reserves and returns those of the `count` ports from `first` on that are free on `ip`, with `None` for the
    /// others.
    ///
    /// All are `None` if the environment limits ports to a range.
    pub fn reserve(&mut self, ip: IpAddr, first: u16, count: u16) -> Vec<Option<u16>> {
        let is_limited = std::env::var_os(PORT_RANGE_ENV).is_some();
        let reserve_one = |offset| {
            let port = first.checked_add(offset).filter(|port| !is_limited && is_free(ip, *port))?;
            self.0.push(UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).ok()?);
            Some(port)
        };
        (0..count).map(reserve_one).collect()
    }
}

fn parse(range: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = range.split_once('-')?;
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|ports| *ports.start() > 0 && !ports.is_empty())
}

/// Returns `true` if `port` is free for TCP and UDP, on `ip` and on the loopback interface.
pub fn is_free(ip: IpAddr, port: u16) -> bool {
    is_address_free((Ipv4Addr::LOCALHOST, port).into())
        && (ip == Ipv4Addr::LOCALHOST || is_address_free((ip, port).into()))
}

fn is_address_free(address: SocketAddr) -> bool {
    // UDP comes first, so that the probe does not occupy a reserved TCP port just as its node binds it.
    let can_bind = UdpSocket::bind(address).is_ok() && TcpListener::bind(address).is_ok();
    // On macOS, the bind succeeds although another program listens on all interfaces, and would take its clients.
    can_bind && (cfg!(target_os = "linux") || TcpStream::connect(address).is_err())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_skips_ports_that_are_reserved_or_in_use() {
        let ip = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let port = pick(ip, 1, &[]).expect("a free port")[0];
        let mut first = Reservations::default();
        let mut second = Reservations::default();
        assert_eq!(first.reserve(ip, port, 1), [Some(port)]);
        assert_eq!(second.reserve(ip, port, 1), [None]);
        let listener = TcpListener::bind((ip, port)).expect("the node can bind a reserved port");
        drop(first);
        assert_eq!(second.reserve(ip, port, 1), [None]);
        drop(listener);
        assert_eq!(second.reserve(ip, port, 1), [Some(port)]);
        assert_eq!(second.reserve(ip, u16::MAX, 2)[1], None);
    }

    // Only Linux has more than one loopback address by default.
    #[cfg(target_os = "linux")]
    #[test]
    fn port_in_use_on_listen_address_is_not_free() {
        let ip = IpAddr::from([127, 0, 0, 2]);
        let listener = TcpListener::bind((ip, 0)).expect("a free port");
        let port = listener.local_addr().expect("a bound socket").port();
        assert!(!is_free(ip, port));
        assert!(!is_free(Ipv4Addr::UNSPECIFIED.into(), port));
    }

    #[test]
    fn parse_rejects_empty_or_invalid_range() {
        assert_eq!(parse("7000-7000"), Some(7_000..=7_000));
        assert_eq!(["", "7000", "7001-7000", "0-9", "1-65536"].map(parse), [const { None }; 5]);
    }
}
