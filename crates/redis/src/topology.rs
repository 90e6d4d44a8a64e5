//! The nodes that this node offers to a client in Sentinel mode or cluster mode.
//!
//! The right address of a node depends on where the client is. With port mappings, clients outside need
//! `redis_advertise_addr`, while those in the nodes' own network cannot reach it. The host name that a client has
//! requested in its TLS handshake shows which addresses it uses. A library that sends only one configured name to all
//! nodes selects those of the nodes' network with [`SERVER_NAME`].

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use gramme_config::addresses::HostPort;
use gramme_ring::NodeId;
use gramme_runtime::node_info::{ClientRoute, ClientRoutes, NodeInfo};
use gramme_transport::raw::{SERVER_NAME, TlsServer};

use crate::server::Server;
use crate::session::Session;

/// The host name that a client has requested, and the TLS server that has accepted it.
pub(crate) struct ServerName {
    pub(crate) host: String,
    pub(crate) tls: Arc<TlsServer>,
}

/// The addresses that a client can use.
#[derive(Clone, Copy, Debug)]
enum Addressing<'a> {
    Advertised,
    /// Those within the nodes' own network.
    Direct,
    /// Only the given host, such as a load balancer, because the certificate does not name this node.
    Only(&'a str),
}

impl<'a> Addressing<'a> {
    fn of(session: &'a Session, local: &NodeInfo) -> Self {
        let name = session.server_name.as_ref();
        let (Some(name), Some(advertised)) = (name, advertised_address(local)) else {
            return Self::Advertised;
        };
        let is_requested = |address: &HostPort| address.host.eq_ignore_ascii_case(&name.host);
        if is_requested(&advertised) {
            Self::Advertised
        } else if name.host == SERVER_NAME
            || HostPort::parse(&local.direct_redis).is_some_and(|direct| is_requested(&direct))
        {
            Self::Direct
        } else if session.server.has_explicit_address || name.tls.is_valid_for_host(&advertised.host) {
            Self::Advertised
        } else {
            Self::Only(&name.host)
        }
    }
}

/// Returns the address of a node's Redis port, or `None` if it has none.
pub(crate) fn advertised_address(node: &NodeInfo) -> Option<HostPort> {
    HostPort::parse(node.redis.split_once("://")?.1)
}

/// Returns the routes of this node, or `None` if it cannot serve any database.
pub(crate) fn usable_routes(server: &Server) -> Option<Arc<ClientRoutes>> {
    server.handle.shared.client_routes().filter(|routes| routes.is_connected)
}

/// A node's Redis port, as seen by one client.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) address: HostPort,
    pub(crate) is_healthy: bool,
}

impl Node {
    /// Returns the node's ID, padded to the 40 digits that Redis uses.
    pub(crate) fn redis_id(&self) -> String {
        format!("{:0>40}", self.id.to_string())
    }
}

/// The reachable nodes, with the addresses for one client.
pub(crate) struct Topology {
    pub(crate) local: Node,
    pub(crate) others: Vec<Node>,
    /// Whether this node can run commands at all.
    is_serving: bool,
}

impl Topology {
    /// Returns the nodes for the client of `session`, or `None` if this node cannot serve any database.
    pub(crate) fn current(session: &Session) -> Option<Self> {
        let routes = usable_routes(&session.server)?;
        let shared = &session.server.handle.shared;
        let is_serving = shared.strict_keys().is_some() && !shared.stopping.load(Ordering::Acquire);
        let addressing = Addressing::of(session, &NodeInfo::from_metadata(routes.local.metadata.clone()));
        Some(Self::new(&routes, addressing, session.local_addr, is_serving))
    }

    /// Creates the topology for a client that has connected to `local_addr`.
    fn new(
        routes: &ClientRoutes,
        addressing: Addressing<'_>,
        local_addr: SocketAddr,
        is_serving: bool,
    ) -> Self {
        let node = |route: &ClientRoute| {
            let info = NodeInfo::from_metadata(route.metadata.clone());
            let address = match addressing {
                Addressing::Advertised => advertised_address(&info),
                Addressing::Direct => HostPort::parse(&info.direct_redis),
                Addressing::Only(host) => (route.node == routes.local.node)
                    .then(|| HostPort { host: host.to_owned(), port: local_addr.port() }),
            };
            let address = address.filter(|address| !address.has_ip(IpAddr::is_unspecified))?;
            Some(Node { id: route.node, address, is_healthy: route.is_healthy })
        };
        let local = node(&routes.local).unwrap_or_else(|| Node {
            id: routes.local.node,
            address: local_addr.into(),
            is_healthy: routes.local.is_healthy,
        });
        // A client on another machine cannot use a loopback address.
        let is_loopback = |node: &Node| node.address.has_ip(IpAddr::is_loopback);
        let others = routes.others.iter().filter_map(node);
        let others = others.filter(|other| is_loopback(&local) || !is_loopback(other)).collect();
        Self { local, others, is_serving }
    }

    /// Returns the nodes that clients should use: the healthy ones, or else this one, because it can still serve some
    /// requests.
    pub(crate) fn preferred(&self) -> Vec<&Node> {
        let local = self.is_serving.then_some(&self.local);
        let healthy: Vec<&Node> =
            local.into_iter().chain(&self.others).filter(|node| node.is_healthy).collect();
        if healthy.is_empty() { local.into_iter().collect() } else { healthy }
    }

    /// Returns this node if it is preferred, and otherwise its next preferred successor, so that the clients of different
    /// nodes do not all move to one.
    pub(crate) fn master(&self) -> Option<&Node> {
        self.preferred().into_iter().min_by_key(|node| (node.id < self.local.id, node.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the topology at node 2 of three, for a client that has connected to `10.0.0.2:6379`.
    fn topology(urls: [&str; 3], health: [bool; 3], addressing: Addressing<'_>) -> Topology {
        let route = |at: usize| {
            let redis = urls[at].to_owned();
            let direct_redis = format!("direct{}:6379", at + 1);
            let metadata = NodeInfo { redis, direct_redis, ..NodeInfo::default() }.to_metadata();
            ClientRoute { node: NodeId(at as u64 + 1), is_healthy: health[at], metadata }
        };
        let routes = ClientRoutes {
            degradation: None,
            lossy_peers: Vec::new(),
            remote: Vec::new(),
            forbids_copies: false,
            has_started_alone: false,
            received_until_ms: u64::MAX,
            is_connected: true,
            can_serve: true,
            is_departing: false,
            local: route(1),
            others: vec![route(0), route(2)],
        };
        Topology::new(&routes, addressing, ([10, 0, 0, 2], 6379).into(), true)
    }

    fn addresses(topology: &Topology) -> String {
        let nodes = std::iter::once(&topology.local).chain(&topology.others);
        nodes.map(|node| node.address.to_string()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn master_is_healthy_if_possible() {
        let master = |health, is_serving| {
            let urls = ["rediss://n1:1", "rediss://n2:2", "rediss://[fd00::3]:3"];
            let topology = Topology { is_serving, ..topology(urls, health, Addressing::Advertised) };
            topology.master().map(|node| node.address.host.clone()).unwrap_or_default()
        };
        assert_eq!(master([true; 3], true), "n2");
        assert_eq!(master([true, false, true], true), "fd00::3");
        assert_eq!(master([true, false, false], true), "n1");
        assert_eq!(master([false; 3], true), "n2");
        assert_eq!(master([true; 3], false), "fd00::3");
        assert_eq!(master([false; 3], false), "");
    }

    #[test]
    fn addresses_suit_client() {
        let mapped = ["redis://127.0.0.1:1", "redis://127.0.0.1:2", ""];
        for (urls, addressing, expected) in [
            (mapped, Addressing::Advertised, "127.0.0.1:2 127.0.0.1:1"),
            (mapped, Addressing::Direct, "direct2:6379 direct1:6379 direct3:6379"),
            (mapped, Addressing::Only("store"), "store:6379"),
            (["redis://127.0.0.1:1", "redis://0.0.0.0:6379", ""], Addressing::Advertised, "10.0.0.2:6379"),
        ] {
            assert_eq!(addresses(&topology(urls, [true; 3], addressing)), expected);
        }
    }
}
