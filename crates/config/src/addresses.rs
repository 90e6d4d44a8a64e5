//! The addresses at which clients reach a node.
//!
//! A node tells Redis clients where to connect, and its certificate must name the same hosts. Both therefore come from
//! this module. A wrong address shows only when a client fails over, so the node also checks them when it starts.

use std::fmt;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};

use gramme_transport::raw::TlsServer;

use crate::config::Config;

/// A host name or IP address, and a port. It displays as `HOST:PORT`, with brackets around an IPv6 address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// The host, without brackets.
    pub host: String,
    pub port: u16,
}

impl HostPort {
    /// Parses `HOST:PORT`. Returns `None` if either part is missing or invalid.
    #[must_use]
    pub fn parse(address: &str) -> Option<Self> {
        let (host, port) = address.rsplit_once(':')?;
        let host = host.trim_matches(['[', ']']).to_owned();
        let port = port.parse().ok()?;
        (!host.is_empty()).then_some(Self { host, port })
    }

    /// Returns `true` if the host is an IP address that passes `test`.
    pub fn has_ip(&self, test: fn(&IpAddr) -> bool) -> bool {
        self.host.parse().is_ok_and(|ip| test(&ip))
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        Self { host: address.ip().to_canonical().to_string(), port: address.port() }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

impl Config {
    /// Returns the address at which clients reach the HTTP port.
    #[must_use]
    pub fn http_address(&self) -> HostPort {
        self.direct_address(self.http_addr, self.http_tls)
    }

    /// Returns the address at which clients reach the Redis port, or `None` if it is disabled.
    #[must_use]
    pub fn redis_address(&self) -> Option<HostPort> {
        let direct = self.direct_redis_address()?;
        Some(self.redis_advertise_addr.clone().unwrap_or(direct))
    }

    /// Returns the address of the Redis port within the nodes' own network, which ignores `redis_advertise_addr`.
    #[must_use]
    pub fn direct_redis_address(&self) -> Option<HostPort> {
        Some(self.direct_address(self.redis_addr?, self.redis_tls))
    }

    /// Returns the address of the port that listens on `bound`. Its host is unspecified if the settings name none.
    fn direct_address(&self, bound: SocketAddr, has_tls: bool) -> HostPort {
        let ip = bound.ip();
        let quic_ip = self.quic_addr.ip();
        // `advertise_addr` names the interface of `quic_addr`, which may not be the one for clients.
        let is_same_interface = quic_ip == ip || quic_ip.is_unspecified();
        let needs_name = ip.is_unspecified() || has_tls && is_same_interface && !ip.is_loopback();
        match self.advertise_addr.iter().flatten().find_map(|address| HostPort::parse(address)) {
            Some(advertised) if needs_name => HostPort { port: bound.port(), ..advertised },
            _ if ip.is_unspecified() && !quic_ip.is_loopback() => {
                SocketAddr::new(quic_ip, bound.port()).into()
            }
            _ => bound.into(),
        }
    }

    /// Returns the reasons that clients cannot use [`Self::redis_address`], each with a remedy. `tls` has the certificate
    /// of the Redis port. Blocks to resolve the host name.
    #[must_use]
    pub fn redis_address_problems(&self, tls: Option<&TlsServer>) -> Vec<String> {
        let mut problems = Vec::new();
        let (Some(bound), Some(address)) = (self.redis_addr, self.redis_address()) else { return problems };
        if address.has_ip(IpAddr::is_unspecified) {
            return problems;
        }
        // Only the clients' DNS may know the name.
        let resolved: Vec<SocketAddr> =
            (address.host.as_str(), address.port).to_socket_addrs().into_iter().flatten().collect();
        if !resolved.is_empty() && !resolved.iter().any(|at| may_reach(at.ip(), bound.ip())) {
            problems.push(format!(
                "this node sends Redis clients to {address}, but listens only on {bound}; unless a proxy connects the \
                 two, change redis_addr or redis_advertise_addr"
            ));
        }
        if tls.is_some_and(|tls| !tls.is_valid_for_host(&address.host)) {
            problems.push(format!(
                "this node sends Redis clients to {address}, but {} is not valid for that host; add the host to the \
                 certificate, or set redis_advertise_addr to a host that the certificate has",
                self.tls_cert_file.display()
            ));
        }
        problems
    }
}

/// Returns `true` if a connection to `target` can arrive at a port that listens on `bound`.
fn may_reach(target: IpAddr, bound: IpAddr) -> bool {
    let is_local = UdpSocket::bind((target, 0)).is_ok();
    match is_local {
        true => target == bound || bound.is_unspecified() && (bound.is_ipv6() || target.is_ipv4()),
        // NAT can forward to any interface except loopback.
        false => !bound.is_loopback(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the configuration of a node with the space-separated `NAME=VALUE` settings.
    fn config(settings: &str) -> Config {
        let pairs = settings.split(' ').filter_map(|setting| setting.split_once('='));
        let overrides: Vec<_> = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let file = tempfile::NamedTempFile::new().expect("a file");
        Config::load(file.path(), &overrides, |_| None).expect("valid settings")
    }

    #[test]
    fn redis_address_has_reachable_host() {
        assert_eq!(config("").redis_address(), None);
        for (settings, expected) in [
            ("redis_addr=127.0.0.1:3 advertise_addr=n1:2", "127.0.0.1:3"),
            ("redis_addr=0.0.0.0:3 advertise_addr=n1:2", "n1:3"),
            ("redis_addr=[::]:3 advertise_addr=[fd00::1]:2", "[fd00::1]:3"),
            ("redis_addr=0.0.0.0:3 quic_addr=10.0.0.1:2", "10.0.0.1:3"),
            ("redis_addr=10.0.0.1:3 quic_addr=10.0.0.1:2 advertise_addr=n1:2", "n1:3"),
            ("redis_addr=10.0.1.1:3 quic_addr=10.0.0.1:2 advertise_addr=n1:2", "10.0.1.1:3"),
            ("redis_addr=0.0.0.0:3 advertise_addr=n1:2 redis_advertise_addr=nat:4", "nat:4"),
        ] {
            let config = config(settings);
            let address = config.redis_address().expect("an address");
            assert_eq!(address.to_string(), expected, "{settings}");
            assert!(crate::certificates::own_hosts(&config).contains(&address.host), "{settings}");
        }
    }

    #[test]
    fn advertised_address_is_checked_against_listen_address() {
        for (settings, problems) in [
            ("redis_addr=127.0.0.1:3", 0),
            ("redis_addr=0.0.0.0:3 redis_advertise_addr=127.0.0.1:4", 0),
            ("redis_addr=192.0.2.1:3 redis_advertise_addr=198.51.100.1:3", 0),
            ("redis_addr=192.0.2.1:3 redis_advertise_addr=127.0.0.1:3", 1),
            ("redis_addr=127.0.0.1:3 redis_advertise_addr=192.0.2.1:3", 1),
        ] {
            assert_eq!(config(settings).redis_address_problems(None).len(), problems, "{settings}");
        }
    }
}
