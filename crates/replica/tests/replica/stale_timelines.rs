//! Tests for peers that report a timeline from before a data loss that has already been handled.

use gramme_api::ClientRequest;
use gramme_ring::NodeId;
use gramme_step::{ClientRequestId, Input, StoredState};
use gramme_wire::peer::{Heartbeat, LogPosition, SignedPosition};

use crate::harness::*;
use crate::peers::*;

const DAY: u64 = 86_400 * SECOND;

/// Returns the signed position that a peer would hold for a timeline unknown to this data directory.
fn position_of_timeline(harness: &Harness, timeline: u64, boot: u64) -> SignedPosition {
    harness.signed_position(
        &Heartbeat { log_position: LogPosition { timeline, sequence: 5 }, boot, ..default_heartbeat() },
        0,
    )
}

fn recovering_partitions(harness: &Harness) -> u64 {
    harness.replica.stats().partitions_recovering
}

fn trigger_data_loss(harness: &mut Harness, boot: u64) {
    harness.receive_heartbeat(C, None, WALL_CLOCK_US + harness.now);
    let lost = position_of_timeline(harness, 2, boot);
    harness.receive_heartbeat(B, Some(lost), WALL_CLOCK_US + harness.now);
    harness.commit_all();
    assert!(recovering_partitions(harness) > 0);
}

/// Ends recovery by accepting the data loss, which stores the same records as a full recovery. Then runs the
/// heartbeat timer, which persists the peer state.
fn finish_recovery(harness: &mut Harness) {
    harness.step(Input::Client { request_id: ClientRequestId(90), request: ClientRequest::AcceptDataLoss });
    harness.now += 2 * SECOND;
    harness.step(Input::Timer);
    harness.commit_all();
    assert_eq!(recovering_partitions(harness), 0);
}

/// Delivers a heartbeat in which C reports this node's timeline from ten days ago.
fn heartbeat_from_old_snapshot(harness: &mut Harness) {
    let old = position_of_timeline(harness, 1, WALL_CLOCK_US - 10 * DAY);
    let wall = WALL_CLOCK_US + harness.now;
    harness.receive_heartbeat(C, Some(old), wall);
    harness.commit_all();
}

#[test]
fn stale_timeline_is_not_data_loss_after_restart() {
    let mut before = harness(3);
    trigger_data_loss(&mut before, WALL_CLOCK_US - DAY);
    finish_recovery(&mut before);
    let mut reopened = start_harness(3, before.disk.clone(), LIMITS);
    heartbeat_from_old_snapshot(&mut reopened);
    assert_eq!(recovering_partitions(&reopened), 0);
}

/// A timeline that only a newer member reports still counts as data loss, even if it appears older than the
/// loss already handled.
///
/// The clock of the lost run was a year ahead. Node 4 joined later and has met only an old copy of this node.
#[test]
fn timeline_known_only_to_newer_member_is_not_stale() {
    let mut before = start_harness(4, StoredState::default(), LIMITS);
    for node in [B, C] {
        before.receive_heartbeat(node, None, WALL_CLOCK_US);
    }
    trigger_data_loss(&mut before, WALL_CLOCK_US + 365 * DAY);
    finish_recovery(&mut before);
    let mut back = start_harness(4, before.disk.clone(), LIMITS);
    let after_recovery = position_of_timeline(&back, 3, WALL_CLOCK_US + DAY);
    back.receive_heartbeat(NodeId(4), Some(after_recovery), WALL_CLOCK_US);
    assert!(recovering_partitions(&back) > 0, "the node is missing writes that the lost run acknowledged");
}

#[test]
fn lost_timeline_is_persisted_with_data_loss() {
    let mut before = harness(3);
    trigger_data_loss(&mut before, WALL_CLOCK_US - DAY);
    // The node stops before its next heartbeat timer.
    let mut reopened = start_harness(3, before.disk.clone(), LIMITS);
    reopened.verify_startup();
    finish_recovery(&mut reopened);
    heartbeat_from_old_snapshot(&mut reopened);
    assert_eq!(recovering_partitions(&reopened), 0);
}

/// A virtual machine can be reverted to one memory snapshot twice. Only its clock is certain to differ afterward.
#[test]
fn runs_from_same_memory_snapshot_get_different_timelines_and_actors() {
    let [first, second] = [0, 1].map(|skew| {
        let mut harness = harness(3);
        harness.skew = skew;
        trigger_data_loss(&mut harness, WALL_CLOCK_US);
        finish_recovery(&mut harness);
        let timeline = harness.sent_heartbeat(B).log_position.timeline;
        harness.put(1, client_put("x"));
        (timeline, harness.take_writes()[0].2.dot.actor)
    });
    assert_ne!(first.0, second.0);
    assert_ne!(first.1, second.1);
}
