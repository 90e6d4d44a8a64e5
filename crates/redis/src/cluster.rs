//! The `CLUSTER` command, for applications that accept several addresses only in cluster mode.
//!
//! Any node serves any key, so the slot map is only advice, and no node replies `MOVED`. The map assigns each
//! [`RoutingGroup`] to the healthy node that ranks first for it. If that node owns the key, it is the key's coordinator,
//! and need not forward the command.
//!
//! A client may keep an outdated map for as long as its nodes respond. Listings such as `SCAN` therefore cover all
//! slots at every node. If they covered only the node's own slots, such a client would miss keys.

use std::ops::RangeInclusive;

use gramme_config::addresses::HostPort;
use gramme_redis_data::Caller;
use gramme_resp::Reply;
use gramme_router::{RoutingGroup, hash_slot};

use crate::error::{Outcome, coded, error, syntax};
use crate::plan::Plan;
use crate::session::Args;
use crate::topology::{Node, Topology};

const SUBCOMMANDS: [&str; 9] =
    ["slots", "shards", "nodes", "info", "myid", "myshardid", "keyslot", "replicas", "slaves"];

/// Consecutive hash slots that belong to one node.
struct SlotRange<'a> {
    slots: RangeInclusive<u16>,
    node: &'a Node,
}

/// Assigns all slots to `nodes`, in ascending order. The result is empty if `nodes` is.
fn slot_map<'a>(nodes: &[&'a Node]) -> Vec<SlotRange<'a>> {
    let mut map: Vec<SlotRange<'a>> = Vec::new();
    for group in RoutingGroup::all() {
        let Some(&node) = nodes.iter().min_by_key(|node| group.rank(node.id)) else { break };
        match map.last_mut().filter(|last| last.node.id == node.id) {
            Some(last) => last.slots = *last.slots.start()..=*group.slots().end(),
            None => map.push(SlotRange { slots: group.slots(), node }),
        }
    }
    map
}

fn slots_of<'a>(map: &'a [SlotRange<'_>], node: &'a Node) -> impl Iterator<Item = &'a RangeInclusive<u16>> {
    map.iter().filter(|range| range.node.id == node.id).map(|range| &range.slots)
}

fn bounds(slots: &RangeInclusive<u16>) -> [Reply; 2] {
    [slots.start(), slots.end()].map(|slot| Reply::Integer((*slot).into()))
}

fn check_enabled(args: &Args<'_>) -> Outcome<()> {
    if args.session.server.is_cluster_mode {
        return Ok(());
    }
    // StackExchange.Redis sends `CLUSTER NODES` on every connection, to find out whether the server is a cluster.
    if !matches!(args.arguments.as_slice(), [word] if word.eq_ignore_ascii_case(b"nodes")) {
        args.session.count_unsupported(args.name, true);
    }
    // Clients recognize this error by its text.
    Err(error("This instance has cluster support disabled"))
}

/// Handles `READONLY`, `READWRITE` and `ASKING`, which have no effect because a node serves all slots.
pub(crate) fn accept(args: &mut Args<'_>) -> Outcome<Plan> {
    check_enabled(args).map(|()| Reply::OK.into())
}

pub(crate) fn cluster(args: &mut Args<'_>) -> Outcome<Plan> {
    check_enabled(args)?;
    let word = args.word().ok_or_else(syntax)?;
    if word.lower == "keyslot" && args.arguments.len() == 1 {
        return Ok(Reply::Integer(hash_slot(&args.bytes()?).into()).into());
    }
    let topology = Topology::current(args.session).filter(|topology| topology.master().is_some());
    let topology = topology.ok_or_else(|| {
        coded("CLUSTERDOWN", "this node cannot serve requests, and knows no node that can; ask another node")
    })?;
    let preferred = topology.preferred();
    let map = slot_map(&preferred);
    let has_tls = args.session.server.has_tls;
    let nodes = std::iter::once(&topology.local).chain(&topology.others);
    Ok(Plan::Done(match (&*word.lower, args.arguments.len()) {
        ("slots", 0) => Reply::Array(map.iter().map(describe_range).collect()),
        ("shards", 0) => Reply::Array(nodes.map(|node| describe_shard(&map, node, has_tls)).collect()),
        ("nodes", 0) => {
            Reply::VerbatimString(nodes.map(|node| describe_node(&map, node, &topology.local)).collect())
        }
        ("info", 0) => Reply::VerbatimString(format!(
            "cluster_state:ok\r\ncluster_slots_assigned:16384\r\ncluster_slots_ok:16384\r\ncluster_slots_pfail:0\r\n\
             cluster_slots_fail:0\r\ncluster_known_nodes:{}\r\ncluster_size:{}\r\ncluster_current_epoch:0\r\n\
             cluster_my_epoch:0\r\n",
            nodes.count(),
            preferred.len()
        )),
        ("myid" | "myshardid", 0) => Reply::bulk(topology.local.redis_id()),
        ("replicas" | "slaves", 1) => Reply::Array(Vec::new()),
        _ => args.bad_subcommand(&word, &SUBCOMMANDS),
    }))
}

/// Returns an element of the reply to `CLUSTER SLOTS`.
fn describe_range(SlotRange { slots, node }: &SlotRange<'_>) -> Reply {
    let HostPort { host, port } = &node.address;
    let [start, end] = bounds(slots);
    let id = Reply::bulk(node.redis_id());
    let master = vec![Reply::bulk(host.clone()), Reply::Integer((*port).into()), id, Reply::Map(Vec::new())];
    Reply::Array(vec![start, end, Reply::Array(master)])
}

/// Returns an element of the reply to `CLUSTER SHARDS`.
fn describe_shard(map: &[SlotRange<'_>], node: &Node, has_tls: bool) -> Reply {
    let host = Reply::bulk(node.address.host.clone());
    let port = Reply::Integer(node.address.port.into());
    let fields = [
        ("id", Reply::bulk(node.redis_id())),
        ("port", port.clone()),
        ("ip", host.clone()),
        ("endpoint", host),
        ("role", Reply::bulk("master")),
        ("replication-offset", Reply::Integer(0)),
        ("health", Reply::bulk("online")),
    ];
    let fields = fields.into_iter().chain(has_tls.then_some(("tls-port", port)));
    let master = Reply::Map(fields.map(|(name, value)| (Reply::bulk(name), value)).collect());
    Reply::Map(vec![
        (Reply::bulk("slots"), Reply::Array(slots_of(map, node).flat_map(bounds).collect())),
        (Reply::bulk("nodes"), Reply::Array(vec![master])),
    ])
}

/// Returns a line of the reply to `CLUSTER NODES`.
fn describe_node(map: &[SlotRange<'_>], node: &Node, local: &Node) -> String {
    let HostPort { host, port } = &node.address;
    let flags = if node.id == local.id { "myself,master" } else { "master" };
    let line = format!("{} {host}:{port}@0 {flags} - 0 0 0 connected", node.redis_id());
    let ranges = slots_of(map, node).map(|slots| format!(" {}-{}", slots.start(), slots.end()));
    ranges.fold(line, |line, range| line + &range) + "\n"
}

#[cfg(test)]
mod tests {
    use gramme_ring::NodeId;

    use super::*;

    #[test]
    fn failure_moves_only_slots_of_failed_node() {
        let address = HostPort { host: "n".to_owned(), port: 1 };
        let [one, two, three] =
            [1, 2, 3].map(|id| Node { id: NodeId(id), address: address.clone(), is_healthy: true });
        let owners = |nodes: &[&Node]| {
            let mut owners = Vec::new();
            for range in slot_map(nodes) {
                assert_eq!(usize::from(*range.slots.start()), owners.len());
                owners.extend(range.slots.map(|_| range.node.id));
            }
            assert_eq!(owners.len(), 16_384);
            owners
        };
        let before = owners(&[&one, &two, &three]);
        let after = owners(&[&one, &two]);
        assert!((4_500..6_500).contains(&before.iter().filter(|owner| **owner == three.id).count()));
        assert!(before.iter().zip(&after).all(|(old, new)| old == new || *old == three.id));
    }
}
