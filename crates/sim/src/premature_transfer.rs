//! Scenarios in which a partition is transferred while only some of its old owners have a write.
//!
//! Random runs rarely reach these states. The owners that have the write must stay unreachable until reads
//! have switched to the new owners, and no client may supersede the write.

use gramme_api::{ClientRequest, PlanChange, PlanCommand};

use crate::cluster::id_of;
use crate::scenario::Scenario;

const SECOND: u64 = 1_000_000;

/// Transfers a partition while one old owner is missing a write, and checks that no read misses the write.
/// Returns a description of the failure, if any.
#[must_use]
pub fn check_premature_transfer() -> Option<&'static str> {
    // Any of the old owners may be the one that the new owners sync from first.
    (0..3).find_map(transfer_with_lagging_owner)
}

fn transfer_with_lagging_owner(position: usize) -> Option<&'static str> {
    let mut nodes = Scenario::new(6);
    let (mut old, new) = nodes.owners_and_others();
    old.rotate_left(position);
    // Only the second and third owner receive the write, and anti-entropy with them is blocked.
    nodes.hold("Write", old[1], old[0]);
    for (has, lacks) in
        old[1..].iter().flat_map(|has| new.iter().chain(&old[..1]).map(move |lacks| (*has, *lacks)))
    {
        nodes.hold("Roots", has, lacks);
        nodes.hold("Roots", lacks, has);
    }
    let put = nodes.put(old[1], "key", b"", 1);
    if nodes.wait_for_put(put).is_none() {
        return Some("a write to two owners failed");
    }
    start_transfer(&mut nodes, &old);
    if !reads(&mut nodes, new[0], &[1]) {
        return Some("a read missed the write during the transfer");
    }
    nodes.release();
    if !reads(&mut nodes, new[0], &[1]) {
        return Some("a read missed the write after the transfer");
    }
    (!is_owned_by(&mut nodes, &new)).then_some("the partition was not transferred")
}

/// Transfers a partition while the only owner that has a write is down, and checks that the new owners receive
/// the write when it returns. Returns a description of the failure, if any.
#[must_use]
pub fn check_premature_drop() -> Option<&'static str> {
    let mut nodes = Scenario::new(6).with_write_quorum(1);
    let (old, new) = nodes.owners_and_others();
    let absent = old[2];
    for to in &old[..2] {
        nodes.hold("Write", absent, *to);
    }
    let put = nodes.put(absent, "key", b"", 1);
    if nodes.wait_for_put(put).is_none() {
        return Some("a write to one owner failed");
    }
    nodes.crash(absent);
    start_transfer(&mut nodes, &old);
    if !reads(&mut nodes, new[0], &[]) {
        return Some("a read failed, or the write reached a second owner");
    }
    if !is_owned_by(&mut nodes, &new) {
        return Some("the partition was not transferred");
    }
    nodes.start(absent);
    if !reads(&mut nodes, new[0], &[1]) {
        return Some("the former owner did not hand over the write");
    }
    nodes.stats(absent).is_none_or(|stats| stats.keys > 0).then_some("the former owner kept the partition")
}

/// Starts moving the partition away from the nodes `old`, through the first of them.
fn start_transfer(nodes: &mut Scenario, old: &[usize]) {
    let changes = old.iter().map(|node| PlanChange::Weight(id_of(*node), 0)).collect();
    for command in [PlanCommand::Stage(changes), PlanCommand::Commit] {
        let request_id = nodes.cluster.send_request(old[0], ClientRequest::Plan(command));
        nodes.wait_for_response(request_id);
    }
}

/// Waits long enough for a transfer, and returns `true` if a read through `node` then returns `expected`.
fn reads(nodes: &mut Scenario, node: usize, expected: &[u64]) -> bool {
    nodes.wait(20 * SECOND);
    let read = nodes.get(node, "key", 2);
    nodes.wait_for_get(read).is_some_and(|(values, _)| values == expected)
}

fn is_owned_by(nodes: &mut Scenario, expected: &[usize]) -> bool {
    let mut owners = nodes.owners_and_others().0;
    owners.sort_unstable();
    owners == expected
}
