//! Tests that delay is not taken for clock skew, and that a wrong clock does not affect other nodes' writes.

use gramme_api::{ClientPut, ClusterTime, LWW_TYPE};
use gramme_object::{Command, Content, Expiry, Key, Object, Sibling, Timestamp};
use gramme_quorum::{PutError, ReplicaPosition};
use gramme_ring::NodeId;
use gramme_step::{Input, RequestId, StoredState};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ClockEcho, Durability, ForwardReply, Heartbeat, PutOutput, ReplicaStatus, Write};

use crate::harness::*;
use crate::peers::SECOND;
use crate::start_limits::take_forward;

/// A timestamp from a clock that is three seconds ahead.
const AHEAD: Timestamp = Timestamp::from_micros(WALL_CLOCK_US + 3 * SECOND);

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

/// Starts a put that the node coordinates, and returns its timestamp.
fn coordinate(harness: &mut Harness, request_id: u64, key: Key) -> Timestamp {
    harness.put(request_id, ClientPut { key, ..client_put("x") });
    let (_, _, write) = harness.take_writes().pop().expect("a write");
    write.object.decode().expect("an object").single_version(write.dot).newest_timestamp()
}

/// Asserts that a put to a new key gets the time of the wall clock.
fn assert_other_key_is_unaffected(harness: &mut Harness) {
    let mut keys =
        (0..100).map(|number| Key::new(LWW_TYPE, "other", format!("{number}")).expect("valid parts"));
    let key = keys.find(|key| harness.owners_of(key).contains(&LOCAL_ID)).expect("an owned key");
    harness.now += 10;
    assert_eq!(coordinate(harness, 9, key), Timestamp::from_micros(WALL_CLOCK_US + harness.now));
}

#[test]
fn write_from_fast_clock_affects_only_its_key() {
    let mut harness = harness(3);
    let sibling = Sibling {
        timestamp: AHEAD,
        write_id: 1,
        expires_at_ms: None,
        content: None,
        origin: Default::default(),
        strict: None,
    };
    let dot = Dot::new(Actor(2), 1);
    let write = Write {
        edited: None,
        header: harness.header(),
        key: key(),
        position: ReplicaPosition::default(),
        durability: Durability::Synced,
        dot,
        object: Object::from_write(&Context::new(), dot, sibling).encode().into(),
    };
    harness.step(Input::Message { from: B, id: RequestId(1), message: PeerMessage::Write(write) });
    harness.commit_all();
    assert!(coordinate(&mut harness, 1, key()) > AHEAD);
    assert_other_key_is_unaffected(&mut harness);
}

#[test]
fn reply_from_fast_clock_affects_only_key_that_it_wrote() {
    let written = PutOutput { dot: Some(Dot::new(Actor(2), 1)), ..PutOutput::default() };
    let cases = [(Ok(written), true), (Ok(PutOutput::default()), false), (Err(PutError::DiskFull), false)];
    for (outcome, is_written) in cases {
        let mut harness = harness(8);
        harness.connect();
        harness.put(1, ClientPut { key: harness.foreign_key(), ..client_put("x") });
        let (from, id, _) = take_forward(&mut harness).expect("a forward");
        let reply = ForwardReply { header: header(ReplicaStatus::DoneBuffered), timestamp: AHEAD, outcome };
        harness.step(Input::Message { from, id, message: PeerMessage::ForwardReply(Box::new(reply)) });
        harness.put(2, ClientPut { key: harness.foreign_key(), ..client_put("y") });
        let (_, _, next) = take_forward(&mut harness).expect("a forward");
        assert_eq!(next.timestamp >= AHEAD, is_written);
        assert_other_key_is_unaffected(&mut harness);
    }
}

#[test]
fn unknown_outcome_at_fast_clock_affects_only_its_key() {
    let mut harness = harness(8);
    harness.connect();
    let key = harness.foreign_key();
    for owner in harness.owners_of(&key) {
        harness.receive_heartbeat(owner, None, WALL_CLOCK_US + 3 * SECOND);
    }
    harness.put(1, ClientPut { key: key.clone(), ..client_put("x") });
    let (_, _, first) = take_forward(&mut harness).expect("a forward");
    harness.now += SECOND;
    harness.step(Input::Timer);
    harness.commit_all();
    harness.put(2, ClientPut { key, ..client_put("y") });
    let (_, _, second) = take_forward(&mut harness).expect("a forward");
    assert_eq!(Some(second.timestamp.millis()), first.put.options.start_by_ms);
    assert_other_key_is_unaffected(&mut harness);
}

#[test]
fn timestamps_follow_majority_of_nodes_if_it_is_ahead() {
    for (peers_ahead, expected) in [(&[3, 2][..], 2), (&[3, 0], 0), (&[3], 0)] {
        let mut harness = harness(1 + peers_ahead.len() as u64);
        for (peer, seconds) in [B, C].into_iter().zip(peers_ahead) {
            harness.receive_heartbeat(peer, None, WALL_CLOCK_US + seconds * SECOND);
        }
        let expected = Timestamp::from_micros(WALL_CLOCK_US + expected * SECOND);
        assert_eq!(coordinate(&mut harness, 1, key()), expected, "{peers_ahead:?}");
    }
}

#[test]
fn ttl_starts_at_time_that_half_of_nodes_have_reached() {
    for (peers_ahead, expected) in [(&[3, 2][..], 2), (&[3, 0], 0), (&[3], 3), (&[0], 0)] {
        let mut harness = harness(1 + peers_ahead.len() as u64);
        for (peer, seconds) in [B, C].into_iter().zip(peers_ahead) {
            harness.receive_heartbeat(peer, None, WALL_CLOCK_US + seconds * SECOND);
        }
        let set = Command::Set {
            content: Content::from_body(b"holder"),
            expiry: Some(Expiry::After(2_000)),
            if_exists: None,
            return_previous: false,
        };
        harness.put(1, commands(vec![set]));
        let (_, _, write) = harness.take_writes().pop().expect("a write");
        let expires_at_ms = write.object.decode().expect("an object").fully_expires_at();
        assert_eq!(expires_at_ms, Some(WALL_CLOCK_US / 1_000 + expected * 1_000 + 2_000), "{peers_ahead:?}");
    }
}

/// A backup leaves out the values that have expired by this time.
#[test]
fn time_is_disputed_until_skewed_clock_is_outvoted_or_corrected() {
    let agreed = ClusterTime::Agreed { unix_ms: WALL_CLOCK_US / 1_000 };
    let disputed = ClusterTime::Disputed { earliest_ms: WALL_CLOCK_US / 1_000 };
    for (nodes, expected) in [(2, disputed), (3, agreed)] {
        let mut harness = harness(nodes);
        harness.skew = 3_600_000_000;
        assert_eq!(harness.status().time, expected);
        harness.skew = 0;
        assert_eq!(harness.status().time, agreed);
    }
}
