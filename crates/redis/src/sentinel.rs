//! The `SENTINEL` command, which lets clients fail over between nodes without a load balancer.
//!
//! Most client libraries accept several addresses only in Sentinel mode. They ask each address in turn for the
//! master, and ask again when their connection breaks. Any node can be the master, so a healthy node names itself.
//! The client has just reached it, so a failover never waits for failure detection.
//!
//! Other libraries ask only once, and then subscribe to `+switch-master`. No node knows which master such a client uses,
//! so each sends that message whenever another member fails. The address in it depends on the client, so it does not
//! pass through the pub/sub broker.
//!
//! The command requires authentication like any other, because it reveals the addresses of the nodes.

use std::collections::BTreeSet;

use gramme_config::addresses::HostPort;
use gramme_pubsub::{SWITCH_MASTER_CHANNEL, SubscriptionKind};
use gramme_resp::Reply;

use crate::error::{Outcome, coded, syntax};
use crate::plan::Plan;
use crate::session::{Args, Session};
use crate::topology::{Node, Topology, advertised_address};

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

pub(crate) fn sentinel(args: &mut Args<'_>) -> Outcome<Plan> {
    // Predis asks the next Sentinel only after an error with this code.
    let no_master = || {
        coded("IDONTKNOW", "this node cannot serve requests, and knows no node that can; ask another node")
    };
    let word = args.word().ok_or_else(syntax)?;
    let topology = Topology::current(args.session).ok_or_else(no_master)?;
    let master = topology.master().ok_or_else(no_master)?;
    let describe_master = |name: &str| {
        let more = [
            ("role-reported", "master".to_owned()),
            ("config-epoch", "0".to_owned()),
            ("num-slaves", "0".to_owned()),
            ("num-other-sentinels", topology.others.len().to_string()),
            ("quorum", "1".to_owned()),
        ];
        describe(name, master, "master", &more)
    };
    // A cluster has only one set of data, so every master name refers to it.
    Ok(Plan::Done(match (&*word.lower, args.arguments.len()) {
        ("get-master-addr-by-name" | "get-primary-addr-by-name", 1) => {
            args.session.master_name = args.word().map(|name| name.original);
            let HostPort { host, port } = &master.address;
            Reply::Array(vec![Reply::bulk(host.clone()), Reply::bulk(port.to_string())])
        }
        ("masters", 0) => Reply::Array(
            args.session.server.sentinel_master_names.iter().map(|name| describe_master(name)).collect(),
        ),
        ("master", 1) => describe_master(&args.word().ok_or_else(syntax)?.original),
        ("sentinels", 1) => Reply::Array(
            topology.others.iter().map(|node| describe(&node.redis_id(), node, "sentinel", &[])).collect(),
        ),
        // Clients check a replica's `ROLE`, and every node replies `master`.
        ("replicas" | "slaves", 1) => Reply::Array(Vec::new()),
        ("ckquorum", 1) => {
            Reply::SimpleString("OK a master is available, and a failover needs no quorum of Sentinels")
        }
        ("myid", 0) => Reply::bulk(topology.local.redis_id()),
        _ => args.bad_subcommand(&word, &SUBCOMMANDS),
    }))
}

/// Returns the fields of a master or a Sentinel. Some clients find the first five by their position.
fn describe(name: &str, node: &Node, flags: &str, more: &[(&'static str, String)]) -> Reply {
    let first = [
        ("name", name.to_owned()),
        ("ip", node.address.host.clone()),
        ("port", node.address.port.to_string()),
        ("runid", node.redis_id()),
        ("flags", flags.to_owned()),
    ];
    let fields = first.into_iter().chain(more.iter().cloned());
    Reply::Map(fields.map(|(name, value)| (Reply::bulk(name), Reply::bulk(value))).collect())
}

/// Returns `true` if the client has subscribed to `+switch-master` by name. An application that subscribes to `*` does
/// not expect such messages.
pub(crate) fn is_listening(session: &Session) -> bool {
    let channels = session.subscriber.as_ref().map(|own| own.names(SubscriptionKind::Channel));
    channels.is_some_and(|channels| channels.contains(SWITCH_MASTER_CHANNEL.as_bytes()))
}

/// Encodes a `+switch-master` message for each master name that the client may use.
pub(crate) fn switch_master(session: &Session) -> Vec<u8> {
    let topology = Topology::current(session);
    let mut out = Vec::new();
    let Some(Node { address: new, .. }) = topology.as_ref().and_then(Topology::master) else { return out };
    let old = advertised_address(&session.server.failovers.borrow()).unwrap_or_else(|| new.clone());
    let names: BTreeSet<&String> =
        session.server.sentinel_master_names.iter().chain(&session.master_name).collect();
    for name in names {
        let text = format!("{name} {} {} {} {}", old.host, old.port, new.host, new.port);
        let message = vec![Reply::bulk("message"), Reply::bulk(SWITCH_MASTER_CHANNEL), Reply::bulk(text)];
        Reply::Push(message).encode(session.state.version, &mut out);
    }
    out
}
