//! `gramme dev cut` and `heal`: break the network between the nodes of a running `gramme dev`, and mend it.
//!
//! Both return when the nodes have noticed, so that a script can go on without guessing how long that takes.

use std::path::Path;

use gramme_config::network_partition::{Cut, FILE};
use gramme_config::exit::{NOT_FOUND, USAGE, failure};

use super::cluster::{Dev, START, address, name, wait_for};
use crate::commands::cluster_file::NodeEntry;
use crate::commands::get::write_out;

pub(super) fn cut(directory: Option<&Path>, names: &[String]) -> anyhow::Result<()> {
    let (mut dev, _held) = Dev::lock(directory)?;
    let zones = dev.zones()?;
    let zone = |node: &NodeEntry| zones.get(&node.id).map(String::as_str).filter(|zone| !zone.is_empty());
    let nodes = &dev.cluster.nodes;
    let mut named = Vec::new();
    for wanted in names.iter().flat_map(|names| names.split(',')) {
        let is_it =
            |node: &&NodeEntry| node.id == wanted || name(node) == wanted || zone(node) == Some(wanted);
        if !nodes.iter().any(|node| is_it(&node)) {
            let mut known: Vec<_> = nodes.iter().map(name).chain(nodes.iter().filter_map(zone)).collect();
            known.dedup();
            let known = known.join(", ");
            return Err(failure(
                NOT_FOUND,
                format!("no node or zone is called '{wanted}'; there are {known}"),
            ));
        }
        named.extend(nodes.iter().filter(is_it).filter_map(address));
    }
    let all: Vec<_> = nodes.iter().filter_map(address).collect();
    if all.iter().all(|node| named.contains(node)) {
        return Err(failure(USAGE, "these are all the nodes: name those on one side of the cut"));
    }
    dev.cut = dev.cut.and(&named, all);
    enforce(&dev)?;
    let is_on = |side: &[_], node: &NodeEntry| address(node).is_some_and(|node| side.contains(&node));
    let on =
        |side: &Vec<_>| nodes.iter().filter(|node| is_on(side, node)).map(name).collect::<Vec<_>>().join(" ");
    let mut sides: Vec<_> = dev.cut.sides.iter().map(on).collect();
    sides.sort();
    write_out(format!("cut: {}; `gramme dev heal` ends it\n", sides.join(" | ")).as_bytes())
}

pub(super) fn heal(directory: Option<&Path>) -> anyhow::Result<()> {
    let (mut dev, _held) = Dev::lock(directory)?;
    let said = match std::mem::take(&mut dev.cut) == Cut::default() {
        true => "there is no cut\n",
        false => "healed; `gramme status --wait` waits until each side has what it missed\n",
    };
    enforce(&dev)?;
    write_out(said.as_bytes())
}

/// Tells the nodes of the cut, and waits until each that runs sees those of its side that run, and none of another side.
fn enforce(dev: &Dev) -> anyhow::Result<()> {
    dev.cut.write(&dev.directory.join(FILE))?;
    let nodes = &dev.cluster.nodes;
    wait_for("the nodes to notice; see `gramme status`", START, || {
        let seen = nodes.iter().filter_map(|node| Some((node, dev.seen_by(node, "nodes")?)));
        let running: Vec<_> = seen.collect();
        // One that does not list itself has joined, but is no member.
        let members = || running.iter().filter(|(node, alive)| alive.contains(&node.id));
        let has_noticed = |(node, alive): &(&NodeEntry, Vec<String>)| {
            members().all(|(other, _)| alive.contains(&other.id) == dev.reaches(node, other))
        };
        members().all(has_noticed).then_some(())
    })
}
