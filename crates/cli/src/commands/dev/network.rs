//! `gramme dev isolate` and `heal`: create and end network partitions in a running `gramme dev` cluster.
//!
//! Both commands return only after the nodes have detected the change, so scripts do not need to sleep.

use std::path::Path;

use gramme_config::exit::{NOT_FOUND, USAGE, exit_error};
use gramme_config::network_partition::{FILE_NAME, NetworkPartition};

use super::cluster::{DevCluster, NodeList, START_TIMEOUT, address, name, wait_for};
use crate::cluster_file::NodeEntry;
use crate::commands::get::write_stdout;
use crate::http_client::record_change;

pub(super) fn isolate(directory: Option<&Path>, names: &[String]) -> anyhow::Result<()> {
    let (mut dev, _guard) = DevCluster::lock(directory)?;
    let zones = dev.zones()?;
    let zone = |node: &NodeEntry| zones.get(&node.id).map(String::as_str).filter(|zone| !zone.is_empty());
    let nodes = &dev.cluster.nodes;
    let mut named = Vec::new();
    for target in names.iter().flat_map(|names| names.split(',')) {
        let is_match =
            |node: &&NodeEntry| node.id == target || name(node) == target || zone(node) == Some(target);
        if !nodes.iter().any(|node| is_match(&node)) {
            let mut known: Vec<_> = nodes.iter().map(name).chain(nodes.iter().filter_map(zone)).collect();
            known.dedup();
            let known = known.join(", ");
            return Err(exit_error(
                NOT_FOUND,
                format!("unknown node or zone '{target}'; expected one of {known}"),
            ));
        }
        named.extend(nodes.iter().filter(is_match).filter_map(address));
    }
    let all: Vec<_> = nodes.iter().filter_map(address).collect();
    if all.iter().all(|node| named.contains(node)) {
        return Err(exit_error(
            USAGE,
            "cannot isolate all nodes; specify the nodes on one side of the network partition",
        ));
    }
    dev.network_partition = dev.network_partition.with_isolated(&named, all);
    apply_and_wait(&dev)?;
    let is_on = |side: &[_], node: &NodeEntry| address(node).is_some_and(|node| side.contains(&node));
    let on =
        |side: &Vec<_>| nodes.iter().filter(|node| is_on(side, node)).map(name).collect::<Vec<_>>().join(" ");
    let mut sides: Vec<_> = dev.network_partition.sides.iter().map(on).collect();
    sides.sort();
    write_stdout(
        format!("network partition: {}; run `gramme dev heal` to end it\n", sides.join(" | ")).as_bytes(),
    )
}

pub(super) fn heal(directory: Option<&Path>) -> anyhow::Result<()> {
    let (mut dev, _guard) = DevCluster::lock(directory)?;
    let output = match std::mem::take(&mut dev.network_partition) == NetworkPartition::default() {
        true => "there is no network partition\n",
        false => "healed; run `gramme status --wait` to wait until all nodes have caught up\n",
    };
    apply_and_wait(&dev)?;
    write_stdout(output.as_bytes())
}

/// Applies a simulated network partition, and waits until members see only their side as alive.
fn apply_and_wait(dev: &DevCluster) -> anyhow::Result<()> {
    dev.network_partition.write(&dev.directory.join(FILE_NAME))?;
    record_change();
    let nodes = &dev.cluster.nodes;
    wait_for("the nodes to detect the change; see `gramme status`", START_TIMEOUT, || {
        let seen =
            nodes.iter().filter_map(|node| Some((node, dev.alive_according_to(node, NodeList::Members)?)));
        let running: Vec<_> = seen.collect();
        // A node that does not list itself has joined but is not a member yet.
        let members = || running.iter().filter(|(node, alive)| alive.contains(&node.id));
        let has_converged = |(node, alive): &(&NodeEntry, Vec<String>)| {
            members().all(|(other, _)| alive.contains(&other.id) == dev.can_reach(node, other))
        };
        members().all(has_converged).then_some(())
    })
}
