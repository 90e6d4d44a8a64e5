//! Benchmarks a ring of 1,000 nodes and 16,384 partitions:
//! `cargo run --release -p gramme-ring --example scale`.
#![allow(clippy::print_stdout, reason = "command-line program")]

use std::error::Error;
use std::time::Instant;

use gramme_base::Codec;
use gramme_ring::{Layout, Member, NodeId, PlanRequest, change::LayoutDelta, plan};

const NODES: u64 = 1_000;
const DEPTH: u8 = 14;
const REPLICAS: u8 = 3;

fn main() -> Result<(), Box<dyn Error>> {
    // Ten zones and three different weights.
    let member = |id: u64| {
        Member::new(NodeId(id)).with_zone((id % 10).to_string()).with_weight(100 + (id % 3) as u32 * 50)
    };
    let members: Vec<Member> = (1..=NODES).map(member).collect();
    let request = PlanRequest::new(&members, REPLICAS, DEPTH);
    let (first, millis) = timed(|| plan(&request));
    let layout = first?.layout;
    println!("planning {NODES} nodes and {} partitions: {millis:.0} ms", layout.partitions().len());
    let more: Vec<Member> = (1..=NODES + 1).map(member).collect();
    let request = PlanRequest::new(&more, REPLICAS, DEPTH).with_previous(Some(&layout));
    let (next, millis) = timed(|| plan(&request));
    let next = next?.layout;
    let roster = gramme_ring::change::Roster { members: more, ..layout.roster().clone() };
    let delta =
        LayoutDelta { roster: Some(roster), changes: layout.changes_to(&next), ..layout.empty_delta() };
    println!(
        "planning one additional node: {millis:.0} ms; {} partitions change owners",
        delta.changes.len()
    );
    println!("layout delta: {} bytes in each consensus message that carries it", delta.to_bytes().len());
    let (after, millis) = timed(|| layout.apply(&delta));
    let bytes = after?.to_bytes();
    println!(
        "applying the delta: {millis:.1} ms; the full layout is {} bytes to store, or to send to a \
         node that missed it",
        bytes.len()
    );
    let (read, millis) = timed(|| Layout::decode_exact(bytes));
    read?;
    println!("decoding the layout: {millis:.1} ms");
    Ok(())
}

fn timed<T>(work: impl FnOnce() -> T) -> (T, f64) {
    let started_at = Instant::now();
    let result = work();
    (result, started_at.elapsed().as_secs_f64() * 1_000.0)
}
