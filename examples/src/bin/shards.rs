//! `shards PLAN db1=8 db2=16 …`: assigns partitions to weighted machines, and prints the moves since the last
//! run.
//!
//! The file PLAN stores the layout between runs.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "command-line output")]

use std::{collections::BTreeMap, env, fs};

use anyhow::Context;
use gramme_ring::{Layout, Member, NodeId, PlanRequest, plan};

fn main() -> anyhow::Result<()> {
    let path = env::args().nth(1).context("usage: shards PLAN NAME=SIZE...")?;
    let (mut names, mut members) = (BTreeMap::new(), Vec::new());
    for machine in env::args().skip(2) {
        let (name, size) = machine.split_once('=').context("expected NAME=SIZE")?;
        members.push(Member::from_name(name).with_weight(size.parse()?));
        names.insert(NodeId::from_name(name), name.to_owned());
    }
    let before: Option<Layout> =
        if fs::exists(&path)? { serde_json::from_slice(&fs::read(&path)?)? } else { None };
    let request = PlanRequest::new(&members, 1, 10).with_previous(before.as_ref());
    let after = plan(&request)?.layout;
    for (id, partitions) in after.partitions_per_node() {
        println!("{} has {partitions} of 1024 partitions", names[&id]);
    }
    for moved in before.iter().flat_map(|before| after.moves_since(before)) {
        println!("partition {} moves to {}", moved.partition, names[&moved.to]);
    }
    Ok(fs::write(path, serde_json::to_vec(&after)?)?)
}
