//! Tests with faulty, slow or malicious members, and edge cases of adding and removing members.

#[allow(dead_code, reason = "each test program uses a part")]
mod cluster;

use bytes::Bytes;
use cluster::{Cluster, SECOND_US};
use gramme_base::{Codec, NodeId};
use gramme_gossip::{Config, Effect, Gossip, Input, MemberRecord, MemberState, Message, NodeMetadata};
use rand::SeedableRng;
use rand::rngs::StdRng;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

fn record(id: u64) -> MemberRecord {
    MemberRecord::joined(NodeId(id), 0, vec![format!("host-{id}:1")])
}

/// Creates the state machine of node A in a cluster of `nodes` members.
fn gossip(nodes: u64) -> Gossip {
    Gossip::new(Config::new(A, 1), (1..=nodes).map(record).collect(), StdRng::seed_from_u64(1))
}

fn step(gossip: &mut Gossip, now: u64, input: Input) -> Vec<Effect> {
    let mut effects = Vec::new();
    gossip.step(now, input, &mut effects);
    effects
}

fn deliver(gossip: &mut Gossip, now: u64, from: NodeId, message: Message) -> Vec<Effect> {
    step(gossip, now, Input::Message { from, message })
}

fn records(records: Vec<MemberRecord>) -> Message {
    Message::Records { records, wants: Vec::new() }
}

fn pings(effects: &[Effect]) -> Vec<(NodeId, u64)> {
    let ping = |effect: &Effect| match effect {
        Effect::Send { to, message: Message::Ping { seq, .. } } => Some((*to, *seq)),
        _ => None,
    };
    effects.iter().filter_map(ping).collect()
}

fn is_removed_everywhere(cluster: &Cluster, node: NodeId) -> bool {
    cluster.nodes.values().all(|gossip| gossip.record(node).is_some_and(|record| !record.is_member()))
}

#[test]
fn self_removal_propagates() {
    let mut cluster = Cluster::new(10, 1);
    cluster.run_for(5 * SECOND_US);
    cluster.step(A, Input::Remove { node: A, at: 5 });
    assert!(cluster.run_until(cluster.now + 120 * SECOND_US, |cluster| is_removed_everywhere(cluster, A)));
}

#[test]
fn removal_of_unknown_node_is_retained() {
    let mut gossip = gossip(3);
    step(&mut gossip, 1, Input::Remove { node: NodeId(50), at: 9 });
    deliver(&mut gossip, 2, B, records(vec![record(50)]));
    assert_eq!(gossip.record(NodeId(50)).map(MemberRecord::is_member), Some(false));
}

/// Tables converge even if node IDs are chosen so that one bucket has more records than fit in a message.
#[test]
fn bucket_larger_than_message_is_compared_in_parts() {
    let bucket = |id: u64| id.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 58;
    let ids = (1_000..).filter(|id| bucket(*id) == bucket(1)).take(3_000);
    let many: Vec<MemberRecord> = ids.map(|id| MemberRecord { removed: Some(1), ..record(id) }).collect();
    let mut cluster = Cluster::new(4, 1);
    for (to, from) in [(A, B), (B, C), (C, A), (NodeId(4), A)] {
        cluster.step(to, Input::Message { from, message: records(many.clone()) });
    }
    cluster.step(A, Input::Publish { addresses: vec!["moved:1".to_owned()], metadata: Bytes::new() });
    assert!(cluster.run_until(cluster.now + 300 * SECOND_US, Cluster::is_converged));
}

#[test]
fn token_bucket_refills_with_short_time_steps() {
    let mut gossip = gossip(3);
    let mut now = 5_000_000;
    for _ in 0..200 {
        deliver(&mut gossip, now, B, Message::Root(0));
    }
    for _ in 0..100_000 {
        now += 20;
        deliver(&mut gossip, now, NodeId(999), Message::Unknown);
    }
    assert!(!deliver(&mut gossip, now, B, Message::Root(0)).is_empty());
}

#[test]
fn record_does_not_retain_message_buffer() {
    let mut gossip = gossip(3);
    let with_user_data = |node, with_user_data| MemberRecord {
        metadata: NodeMetadata {
            incarnation: 1,
            user_data: Bytes::from_static(with_user_data),
            ..NodeMetadata::default()
        },
        ..record(node)
    };
    for wanted in [with_user_data(3, b"d"), with_user_data(77, b"e")] {
        let frame = Message::Records { records: vec![wanted], wants: vec![NodeId(7); 1_000] }.to_bytes();
        let message = Message::decode_exact(frame.clone()).expect("a message");
        deliver(&mut gossip, 1, B, message);
        assert!(frame.is_unique());
    }
}

#[test]
fn indirect_ack_is_accepted_only_from_helpers() {
    let mut gossip = gossip(10);
    let (target, seq) = pings(&step(&mut gossip, 1_000_000, Input::Timer))[0];
    for liar in (2..=10).map(NodeId) {
        deliver(&mut gossip, 1_000_100, liar, Message::IndirectAck { seq });
    }
    assert_eq!(gossip.state(target), MemberState::Alive);
    let due = start_indirect_probe(&mut gossip, seq);
    step(&mut gossip, due + 2 * Config::new(A, 1).probe_timeout, Input::Timer);
    assert_eq!(gossip.state(target), MemberState::Suspect);
}

#[test]
fn one_lost_ping_causes_no_suspicion() {
    let mut gossip = gossip(10);
    let (target, seq) = pings(&step(&mut gossip, 1_000_000, Input::Timer))[0];
    let due = start_indirect_probe(&mut gossip, seq);
    assert_eq!(gossip.state(target), MemberState::Alive);
    deliver(&mut gossip, due + 2, target, Message::Ack { seq, suspicions: Vec::new() });
    step(&mut gossip, due + 2 * Config::new(A, 1).probe_timeout, Input::Timer);
    assert_eq!(gossip.state(target), MemberState::Alive);
}

#[test]
fn pings_lost_before_connection_cause_no_suspicion() {
    let mut gossip = gossip(10);
    let (target, seq) = pings(&step(&mut gossip, 1_000_000, Input::Timer))[0];
    let due = start_indirect_probe(&mut gossip, seq);
    step(&mut gossip, due + 2, Input::Connected(target));
    step(&mut gossip, due + 2 * Config::new(A, 1).probe_timeout, Input::Timer);
    assert_eq!(gossip.state(target), MemberState::Alive);
}

/// Lets the direct ping `seq` time out, and delivers a helper's ack. Returns the time of the timeout.
fn start_indirect_probe(gossip: &mut Gossip, seq: u64) -> u64 {
    let due = gossip.next_timer();
    let helper = step(gossip, due, Input::Timer).iter().find_map(|effect| match effect {
        Effect::Send { to, message: Message::PingReq { .. } } => Some(*to),
        _ => None,
    });
    deliver(gossip, due + 1, helper.expect("a helper"), Message::IndirectAck { seq });
    due
}

#[test]
fn unsolicited_ack_does_not_revive_down_node() {
    let mut cluster = Cluster::new(3, 6);
    cluster.run_for(5 * SECOND_US);
    cluster.stop(B);
    assert!(
        cluster
            .run_until(cluster.now + 60 * SECOND_US, |cluster| cluster.all_see_state(B, MemberState::Down))
    );
    for seq in 0..100 {
        cluster.step(A, Input::Message { from: B, message: Message::Ack { seq, suspicions: Vec::new() } });
    }
    assert_eq!(cluster.nodes[&A].state(B), MemberState::Down);
}

#[test]
fn node_never_suspects_itself() {
    let mut gossip = gossip(3);
    step(&mut gossip, 1, Input::RequestFailed(A));
    assert_eq!(gossip.state(A), MemberState::Alive);
}

#[test]
fn full_table_rejects_and_counts_new_records() {
    let all = (1..=16_384).map(record).collect();
    let mut gossip = Gossip::new(Config::new(A, 1), all, StdRng::seed_from_u64(1));
    step(&mut gossip, 1, Input::AddMember(record(20_000)));
    assert_eq!((gossip.record(NodeId(20_000)), gossip.stats().rejected), (None, 1));
}

#[test]
fn node_without_own_record_accepts_only_records() {
    let mut gossip = Gossip::new(Config::new(A, 1), vec![record(2)], StdRng::seed_from_u64(1));
    assert_eq!(deliver(&mut gossip, 1, B, Message::Root(1)), []);
    deliver(&mut gossip, 2, B, records(vec![record(1)]));
    assert!(gossip.record(A).is_some_and(MemberRecord::is_member));
}

/// Every valid record is eventually sent, even with the lowest rate limit. A record that does not fit does
/// not block smaller records.
#[test]
fn low_rate_limit_still_sends_largest_record() {
    let large = NodeMetadata {
        incarnation: 1,
        revision: 0,
        addresses: vec!["a".repeat(256); 8],
        user_data: vec![0; 1_024].into(),
    };
    let mut config = Config::new(A, 1);
    config.bytes_per_second = 1;
    let all = vec![record(1), record(2), MemberRecord { metadata: large, ..record(3) }];
    let mut gossip = Gossip::new(config, all, StdRng::seed_from_u64(1));
    let request = Message::Records { records: Vec::new(), wants: vec![C] };
    assert_eq!(deliver(&mut gossip, 1_000_000, B, request).len(), 1);
}

#[test]
fn timer_advances_with_minimal_probe_interval() {
    let mut config = Config::new(A, 1);
    config.probe_interval = 1;
    let mut gossip = Gossip::new(config, vec![record(1)], StdRng::seed_from_u64(1));
    step(&mut gossip, 100, Input::Timer);
    assert!(gossip.next_timer() > 100);
}

#[test]
fn dead_nodes_are_detected_when_timers_are_always_late() {
    let mut gossip = gossip(3);
    let mut now = 0;
    for _ in 0..1_000 {
        now = gossip.next_timer().max(now) + 160_000;
        step(&mut gossip, now, Input::Timer);
    }
    assert_eq!((gossip.state(B), gossip.state(C)), (MemberState::Down, MemberState::Down));
}

/// A flood of false suspicions does not prevent members from detecting a real failure.
#[test]
fn false_suspicions_do_not_starve_failure_detection() {
    let mut cluster = Cluster::new(60, 5);
    cluster.run_for(5 * SECOND_US);
    cluster.stop(B);
    let others: Vec<NodeId> = cluster.nodes.keys().copied().filter(|id| *id != C).collect();
    for _ in 0..12 {
        for &to in &others {
            for first in (4..60).step_by(8) {
                let suspicions = (first..first + 8).map(NodeId).collect();
                cluster.step(to, Input::Message { from: C, message: Message::Ping { seq: 1, suspicions } });
            }
        }
        cluster.run_for(5 * SECOND_US);
    }
    let found = others.iter().filter(|id| cluster.nodes[id].state(B) == MemberState::Down).count();
    assert!(found > others.len() * 9 / 10, "{found} of {}", others.len());
}

/// A node sends its address as soon as it connects to a member.
///
/// A node whose address changed may stop before the next round. Without an immediate message, the two nodes
/// could not find each other again.
#[test]
fn newly_connected_member_receives_local_address() {
    let mut moved = gossip(3);
    let addresses = vec!["moved:1".to_owned()];
    step(&mut moved, 0, Input::Publish { addresses: addresses.clone(), metadata: Bytes::new() });
    let effects = step(&mut moved, 0, Input::Connected(NodeId(2)));
    let [Effect::Send { to: NodeId(2), message: Message::Records { records, .. } }] = &effects[..] else {
        panic!("{effects:?}")
    };
    assert_eq!(records[0].metadata.addresses, addresses);
    assert!(step(&mut moved, 0, Input::Connected(NodeId(99))).is_empty(), "nothing is sent to a non-member");
}
