//! Tests that delay is not taken for clock skew, and that a wrong clock does not affect other nodes' writes.

use gramme_api::{ClientPut, LWW_TYPE};
use gramme_object::Key;
use gramme_ring::NodeId;
use gramme_step::{Input, RequestId, StoredState};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ClockEcho, Heartbeat};

use crate::harness::*;
use crate::peers::SECOND;

fn receive(harness: &mut Harness, from: NodeId, heartbeat: Heartbeat) {
    let heartbeat = Heartbeat { acked_boot: harness.replica.boot(), ..heartbeat };
    let message = PeerMessage::Heartbeat(Box::new(heartbeat));
    harness.step(Input::Message { from, id: RequestId(1), message });
}

fn offsets(harness: &mut Harness) -> Vec<Option<i64>> {
    harness.status().nodes.iter().map(|node| node.clock_offset_us).collect()
}

#[test]
fn delayed_heartbeats_do_not_stop_last_write_wins_puts() {
    let mut harness = harness(3);
    let heartbeat = Heartbeat { echo: Some(harness.echo()), ..default_heartbeat() };
    for _ in 0..5 {
        harness.now += 4 * SECOND;
        for node in [B, C] {
            receive(&mut harness, node, heartbeat.clone());
        }
        assert_eq!(offsets(&mut harness), [Some(0); 3]);
    }
    harness.commit_all();
    let key = Key::new(LWW_TYPE, "b", "k").expect("valid parts");
    harness.put(1, ClientPut { key, ..client_put("x") });
    assert!(!harness.take_writes().is_empty());
}

#[test]
fn echo_includes_time_since_heartbeat_arrived() {
    let mut harness = harness(3);
    receive(&mut harness, B, Heartbeat { monotonic_us: 50 * SECOND, ..default_heartbeat() });
    harness.now += SECOND;
    let echo = harness.sent_heartbeat(B).echo.expect("an echo");
    assert_eq!(echo.process, default_heartbeat().process);
    assert_eq!(echo.not_before_us, 51 * SECOND - 1_000, "the clocks may have drifted by a millisecond");
}

#[test]
fn echo_for_another_process_is_no_clock_sample() {
    let mut harness = start_harness(3, StoredState::default(), LIMITS);
    let echo = Some(ClockEcho { process: 1, ..harness.echo() });
    receive(&mut harness, B, Heartbeat { echo, ..default_heartbeat() });
    assert_eq!(offsets(&mut harness), [None; 3]);
}

#[test]
fn small_offset_is_reported_only_for_wrong_clock() {
    let mut harness = harness(3);
    harness.skew = 500_000;
    assert_eq!(offsets(&mut harness), [Some(500_000), Some(0), Some(0)]);
    harness.drive(2 * SECOND, |_, _, _| None);
    assert_eq!(harness.replica.stats().clock_skew_us, 500_000);
    harness.skew = 0;
    harness.receive_heartbeat(B, None, WALL_CLOCK_US + harness.now - 2 * SECOND);
    assert_eq!(offsets(&mut harness), [Some(0), Some(-2_000_000), Some(0)]);
}

#[test]
fn handoff_confirmation_counts_only_for_past_of_this_process() {
    let mut harness = harness(3);
    harness.skew = 60_000_000;
    harness.now = 2 * SECOND;
    let valid = ClockEcho { handoff_confirmed_us: SECOND, ..harness.echo() };
    let of_other_process = ClockEcho { process: 1, ..valid };
    let of_future = ClockEcho { handoff_confirmed_us: 3 * SECOND, ..valid };
    for (echo, expected_us) in [(valid, SECOND), (of_other_process, 0), (of_future, 0)] {
        receive(&mut harness, B, Heartbeat { echo: Some(echo), ..default_heartbeat() });
        let status = harness.status();
        assert_eq!(status.monotonic_us, 2 * SECOND);
        assert_eq!(status.nodes[1].handoff_confirmed_us, expected_us);
    }
}
