//! The `SENTINEL` command, which lets clients fail over between nodes without a load balancer.
//!
//! Most client libraries accept several addresses only in Sentinel mode. They ask each address in turn for the
//! master, and ask again when their connection breaks. Any node can be the master, so a healthy node names itself.
//! The client has just reached it, so a failover never waits for failure detection.
//!
//! A node that is not healthy names a healthy one. If there is none, it names itself, because it can still serve
//! some requests. A node that is isolated names no master, so that the client asks the next address.
//!
//! The command requires authentication like any other, because it reveals the addresses of the nodes.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;

use gramme_resp::Reply;
use gramme_ring::NodeId;
use gramme_runtime::node_info::{ClientRoute, ClientRoutes, NodeInfo};

use crate::error::{Outcome, coded, syntax, try_again};
use crate::plan::Plan;
use crate::session::{Args, Session};

const SUBCOMMANDS: [&str; 9] = [
    "get-master-addr-by-name",
    "get-primary-addr-by-name",
    "masters",
    "master",
    "sentinels",
    "replicas",
    "slaves",
    "ckquorum",
    "myid",
];

/// A node's Redis port, as seen by one client.
struct Node {
    id: NodeId,
    host: String,
    port: u16,
    is_healthy: bool,
}

/// The nodes that this node can offer to one client.
struct View {
    local: Node,
    others: Vec<Node>,
    /// Whether this node reaches enough members to know a usable master.
    is_connected: bool,
    /// Whether this node can run commands at all.
    is_serving: bool,
}

impl View {
    fn current(session: &Session) -> Outcome<Self> {
        let shared = &session.server.handle.shared;
        let routes = shared.client_routes().ok_or_else(|| try_again("the node is starting or overloaded"))?;
        let is_serving = shared.strict_keys().is_some() && !shared.stopping.load(Ordering::Acquire);
        let view = Self::new(&routes, session.local_addr, is_serving);
        Ok(Self { is_connected: view.is_connected && !shared.is_rescue_mode, ..view })
    }

    /// Creates the view for a client that has connected to `local_addr`.
    fn new(routes: &ClientRoutes, local_addr: SocketAddr, is_serving: bool) -> Self {
        let has_ip =
            |node: &Node, test: fn(&IpAddr) -> bool| node.host.parse::<IpAddr>().is_ok_and(|ip| test(&ip));
        let advertised = |route: &ClientRoute| {
            let (host, port) = host_and_port(&NodeInfo::from_metadata(route.metadata.clone()).redis)?;
            let node = Node { id: route.node, host, port, is_healthy: route.is_healthy };
            (!has_ip(&node, IpAddr::is_unspecified)).then_some(node)
        };
        let local = advertised(&routes.local).unwrap_or_else(|| Node {
            id: routes.local.node,
            host: local_addr.ip().to_canonical().to_string(),
            port: local_addr.port(),
            is_healthy: routes.local.is_healthy,
        });
        // A client on another machine cannot use a loopback address.
        let is_same_machine = has_ip(&local, IpAddr::is_loopback);
        let others = routes.others.iter().filter_map(advertised);
        let others = others.filter(|node| is_same_machine || !has_ip(node, IpAddr::is_loopback)).collect();
        Self { local, others, is_connected: routes.is_connected, is_serving }
    }

    fn master(&self) -> Option<&Node> {
        let local = self.is_serving.then_some(&self.local);
        // Each node prefers its successor, so that the clients of different nodes do not all move to one.
        let healthy = self.others.iter().filter(|node| node.is_healthy);
        let other = healthy.min_by_key(|node| (node.id < self.local.id, node.id));
        local.filter(|node| node.is_healthy).or(other).or(local).filter(|_| self.is_connected)
    }

    fn describe_master(&self, name: &str) -> Reply {
        let (node, flags) = self.master().map_or((&self.local, "s_down,master"), |node| (node, "master"));
        let more = [
            ("role-reported", "master".to_owned()),
            ("config-epoch", "0".to_owned()),
            ("num-slaves", "0".to_owned()),
            ("num-other-sentinels", self.others.len().to_string()),
            ("quorum", "1".to_owned()),
        ];
        describe(name, node, flags, &more)
    }
}

pub(crate) fn sentinel(args: &mut Args<'_>) -> Outcome<Plan> {
    let (word, view) = (args.word().ok_or_else(syntax)?, View::current(args.session)?);
    // Predis asks the next Sentinel only after an error with this code.
    let no_master = || {
        coded("IDONTKNOW", "this node cannot serve requests, and knows no node that can; ask another node")
    };
    // A cluster has only one set of data, so every master name refers to it.
    Ok(Plan::Done(match (&*word.lower, args.arguments.len()) {
        ("get-master-addr-by-name" | "get-primary-addr-by-name", 1) => {
            let master = view.master().ok_or_else(no_master)?;
            Reply::Array(vec![Reply::bulk(master.host.clone()), Reply::bulk(master.port.to_string())])
        }
        ("masters", 0) => {
            let names = &args.session.server.sentinel_master_names;
            Reply::Array(names.iter().map(|name| view.describe_master(name)).collect())
        }
        ("master", 1) => view.describe_master(&args.word().ok_or_else(syntax)?.original),
        ("sentinels", 1) => Reply::Array(
            view.others.iter().map(|node| describe(&run_id(node.id), node, "sentinel", &[])).collect(),
        ),
        // Clients check a replica's `ROLE`, and every node replies `master`.
        ("replicas" | "slaves", 1) => Reply::Array(Vec::new()),
        ("ckquorum", 1) => {
            view.master().ok_or_else(no_master)?;
            Reply::SimpleString("OK a master is available, and a failover needs no quorum of Sentinels")
        }
        ("myid", 0) => Reply::bulk(run_id(view.local.id)),
        _ => args.bad_subcommand(&word, &SUBCOMMANDS),
    }))
}

/// Returns the fields of a master or a Sentinel. Some clients find the first five by their position.
fn describe(name: &str, node: &Node, flags: &str, more: &[(&'static str, String)]) -> Reply {
    let first = [
        ("name", name.to_owned()),
        ("ip", node.host.clone()),
        ("port", node.port.to_string()),
        ("runid", run_id(node.id)),
        ("flags", flags.to_owned()),
    ];
    let fields = first.into_iter().chain(more.iter().cloned());
    Reply::Map(fields.map(|(name, value)| (Reply::bulk(name), Reply::bulk(value))).collect())
}

/// Pads a node's ID to the 40 digits of a Sentinel's ID.
fn run_id(node: NodeId) -> String {
    format!("{:0>40}", node.to_string())
}

/// Splits the URL of a node's Redis port. An IPv6 address loses its brackets.
fn host_and_port(url: &str) -> Option<(String, u16)> {
    let (host, port) = url.split_once("://")?.1.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']).to_owned(), port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the view of node 2 of three, for a client that has connected to `10.0.0.2:6379`.
    fn view(urls: [&str; 3], health: [bool; 3]) -> View {
        let route = |at: usize| ClientRoute {
            node: NodeId(at as u64 + 1),
            is_healthy: health[at],
            metadata: NodeInfo { redis: urls[at].to_owned(), ..NodeInfo::default() }.to_metadata(),
        };
        let routes = ClientRoutes { is_connected: true, local: route(1), others: vec![route(0), route(2)] };
        View::new(&routes, ([10, 0, 0, 2], 6379).into(), true)
    }

    fn master(view: &View) -> Option<&str> {
        view.master().map(|node| node.host.as_str())
    }

    #[test]
    fn master_is_healthy_if_possible() {
        let urls = ["rediss://n1:1", "rediss://n2:2", "rediss://[fd00::3]:3"];
        assert_eq!(master(&view(urls, [true; 3])), Some("n2"));
        assert_eq!(master(&view(urls, [true, false, true])), Some("fd00::3"));
        assert_eq!(master(&view(urls, [true, false, false])), Some("n1"));
        assert_eq!(master(&view(urls, [false; 3])), Some("n2"));
        assert_eq!(master(&View { is_serving: false, ..view(urls, [true; 3]) }), Some("fd00::3"));
        assert_eq!(master(&View { is_serving: false, ..view(urls, [false; 3]) }), None);
        assert_eq!(master(&View { is_connected: false, ..view(urls, [true; 3]) }), None);
    }

    #[test]
    fn advertised_loopback_address_is_named() {
        assert_eq!(master(&view(["", "redis://127.0.0.1:16379", ""], [true; 3])), Some("127.0.0.1"));
    }

    #[test]
    fn unreachable_addresses_are_never_named() {
        let view = view(["redis://127.0.0.1:1", "redis://0.0.0.0:6379", ""], [true, false, true]);
        assert_eq!((master(&view), view.others.len()), (Some("10.0.0.2"), 0));
    }
}
