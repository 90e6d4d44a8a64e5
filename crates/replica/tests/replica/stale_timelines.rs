//! Witnesses that remember a start from before a loss.

use gramme_api::ClientRequest;
use gramme_ring::NodeId;
use gramme_step::{Input, Recovered, Ticket};
use gramme_wire::peer::{Hello, Point, Standing};

use crate::harness::*;
use crate::peers::*;

const DAY: u64 = 86_400 * SECOND;

/// What a witness remembers of a start that this directory does not know.
fn memory(bench: &Bench, start: u64, boot: u64) -> Standing {
    bench.remembered(&Hello { point: Point { start, position: 5 }, boot, ..greeting() }, 0)
}

fn amnesiac(bench: &Bench) -> u64 {
    bench.replica.stats().amnesiac_partitions
}

fn concede(bench: &mut Bench, boot: u64) {
    bench.greet(C, None, WALL);
    let lost = memory(bench, 2, boot);
    bench.greet(B, Some(lost), WALL);
    bench.commit_all();
    assert!(amnesiac(bench) > 0);
}

/// Ends amnesia the short way, which leaves the same records as a proof. Then a hello timer stores what was heard.
fn heal(bench: &mut Bench) {
    bench.step(Input::Client { ticket: Ticket(90), request: ClientRequest::AcceptLoss });
    bench.now += 2 * SECOND;
    bench.step(Input::Timer);
    bench.commit_all();
    assert_eq!(amnesiac(bench), 0);
}

/// A node returns a start of ten days ago.
fn old_snapshot_greets(bench: &mut Bench) {
    let (old, wall) = (memory(bench, 1, WALL - 10 * DAY), WALL + bench.now);
    bench.greet(C, Some(old), wall);
    bench.commit_all();
}

#[test]
fn outdated_start_is_no_loss_after_a_restart() {
    let mut before = bench(3);
    concede(&mut before, WALL - DAY);
    heal(&mut before);
    let mut again = started(3, before.disk.clone(), BOUNDS);
    old_snapshot_greets(&mut again);
    assert_eq!(amnesiac(&again), 0);
}

/// The conceded start had a clock that was a year ahead. Node 4 joined later, and only met an old copy of this node.
#[test]
fn start_that_only_a_later_member_knows_is_not_outdated() {
    let mut before = started(4, Recovered::default(), BOUNDS);
    [B, C].into_iter().for_each(|node| before.greet(node, None, WALL));
    concede(&mut before, WALL + 365 * DAY);
    heal(&mut before);
    let mut back = started(4, before.disk.clone(), BOUNDS);
    let after_the_healing = memory(&back, 3, WALL + DAY);
    back.greet(NodeId(4), Some(after_the_healing), WALL);
    assert!(amnesiac(&back) > 0, "it lacks what that start acknowledged");
}

#[test]
fn conceded_start_is_stored_with_the_loss() {
    let mut before = bench(3);
    concede(&mut before, WALL - DAY);
    // It ends before its next hello timer.
    let mut again = started(3, before.disk.clone(), BOUNDS);
    again.prove();
    heal(&mut again);
    old_snapshot_greets(&mut again);
    assert_eq!(amnesiac(&again), 0);
}
