//! Tests of propagation and failure detection in simulated clusters.

#[allow(dead_code, reason = "each test program uses a part")]
mod cluster;

use bytes::Bytes;
use cluster::{Cluster, SECOND_US, ids};
use gramme_base::NodeId;
use gramme_gossip::{Input, MemberRecord, MemberState, Message};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);

fn addresses(text: &str) -> Vec<String> {
    vec![text.to_owned()]
}

fn publish(text: &str) -> Input {
    Input::Publish { addresses: addresses(text), metadata: Bytes::from_static(b"details") }
}

#[test]
fn change_reaches_all_members() {
    let mut cluster = Cluster::new(50, 1);
    cluster.step(A, publish("moved:1"));
    assert!(cluster.run_until(30 * SECOND_US, Cluster::is_converged));
    for (id, gossip) in &cluster.nodes {
        assert_eq!(
            gossip.record(A).map(|record| &record.metadata.addresses),
            Some(&addresses("moved:1")),
            "{id}"
        );
        assert!(*id == A || cluster.disks[id].contains_key(&A), "received records are persisted");
    }
}

#[test]
fn idle_cluster_sends_little_traffic() {
    let mut cluster = Cluster::new(50, 2);
    cluster.run_for(100 * SECOND_US);
    let per_second = cluster.bytes_sent() / 50 / 100;
    assert!(per_second < 80, "{per_second} bytes per node per second");
}

#[test]
fn joining_node_converges_with_all_members() {
    let mut cluster = Cluster::new(40, 3);
    let joining = MemberRecord::joined(NodeId(99), 7, addresses("new:1"));
    cluster.step(A, Input::AddMember(joining.clone()));
    let known = cluster.nodes[&A].record(A).cloned().expect("its own record");
    cluster.start(NodeId(99), 1, vec![joining, known]);
    assert!(cluster.run_until(60 * SECOND_US, |cluster| cluster.is_converged()
        && cluster.nodes[&B].records().count() == 41));
}

#[test]
fn removed_node_stays_removed_and_is_notified() {
    let mut cluster = Cluster::new(10, 4);
    // The node misses its removal, and restarts with its old records.
    cluster.stop(B);
    let stored: Vec<MemberRecord> = cluster.nodes[&A].records().cloned().collect();
    cluster.step(A, Input::Remove { node: B, at: 5 });
    assert!(cluster.run_until(30 * SECOND_US, Cluster::is_converged));
    cluster.start(B, 100, stored);
    cluster.step(B, publish("back:1"));
    let is_removed_everywhere = |cluster: &Cluster| {
        cluster.nodes.values().all(|gossip| !gossip.record(B).is_some_and(MemberRecord::is_member))
    };
    assert!(cluster.run_until(60 * SECOND_US, is_removed_everywhere));
    let before = cluster.nodes[&B].stats().messages;
    cluster.run_for(20 * SECOND_US);
    assert!(cluster.nodes[&B].stats().messages <= before + 1, "a removed node stops sending");
}

/// A restarted node's metadata supersedes that of its earlier runs, even if its data directory was lost.
#[test]
fn restarted_node_refutes_stale_metadata() {
    let mut cluster = Cluster::new(10, 5);
    for address in ["one:1", "two:1", "three:1"] {
        cluster.step(B, publish(address));
    }
    assert!(cluster.run_until(30 * SECOND_US, Cluster::is_converged));
    cluster.stop(B);
    let initial = MemberRecord::joined(B, 0, addresses("old:1"));
    let one = cluster.nodes[&A].record(A).cloned().expect("a record");
    cluster.start(B, 0, vec![initial, one]);
    cluster.step(B, publish("four:1"));
    let is_known = |cluster: &Cluster| {
        let is_new = |record: &MemberRecord| record.metadata.addresses == addresses("four:1");
        cluster.nodes.values().all(|gossip| gossip.record(B).is_some_and(is_new))
    };
    assert!(cluster.run_until(60 * SECOND_US, is_known));
}

#[test]
fn dead_node_is_marked_down_then_alive_after_restart() {
    for nodes in [2, 3, 30] {
        let mut cluster = Cluster::new(nodes, 6);
        cluster.run_for(5 * SECOND_US);
        let stored: Vec<MemberRecord> = cluster.nodes[&B].records().cloned().collect();
        cluster.stop(B);
        assert!(
            cluster.run_until(cluster.now + 60 * SECOND_US, |cluster| cluster
                .all_see_state(B, MemberState::Down))
        );
        assert!(
            cluster.state_changes.iter().all(|(_, _, subject, _)| *subject == B),
            "no other node is suspected"
        );
        cluster.start(B, 1, stored);
        cluster.step(B, publish("again:1"));
        assert!(
            cluster.run_until(cluster.now + 60 * SECOND_US, |cluster| cluster
                .all_see_state(B, MemberState::Alive))
        );
    }
}

#[test]
fn packet_loss_of_20_percent_marks_no_node_down() {
    let mut cluster = Cluster::new(50, 7);
    cluster.loss_percent = 20;
    cluster.run_for(600 * SECOND_US);
    let downs = cluster.state_changes.iter().filter(|(.., state)| *state == MemberState::Down).count();
    assert_eq!(downs, 0);
    assert!(
        cluster.state_changes.iter().any(|(.., state)| *state == MemberState::Suspect),
        "message loss caused suspicions"
    );
}

/// A node that only one peer cannot reach is marked suspect by that peer, and is not marked down by any node.
#[test]
fn one_way_network_partition_marks_no_node_down() {
    let mut cluster = Cluster::new(10, 8);
    cluster.blocked_paths.insert((A, B));
    assert!(cluster.run_until(60 * SECOND_US, |cluster| cluster.nodes[&A].state(B) == MemberState::Suspect));
    cluster.run_for(300 * SECOND_US);
    assert!(cluster.state_changes.iter().all(|(.., state)| *state != MemberState::Down));
    cluster.blocked_paths.clear();
    assert!(
        cluster.run_until(cluster.now + 60 * SECOND_US, |cluster| cluster.nodes[&A].state(B)
            == MemberState::Alive)
    );
}

#[test]
fn paused_node_suspects_no_peers() {
    let mut cluster = Cluster::new(10, 9);
    for _ in 0..100 {
        cluster.run_for(SECOND_US);
        cluster.paused_until.insert(A, cluster.now + SECOND_US * 3 / 2);
        cluster.run_for(SECOND_US * 3 / 2);
    }
    assert!(
        cluster.state_changes.iter().all(|(_, observer, ..)| *observer != A),
        "{:?}",
        cluster.state_changes
    );
}

#[test]
fn cluster_converges_after_network_partition_heals() {
    let mut cluster = Cluster::new(20, 10);
    let is_left = |id: NodeId| id.0 <= 10;
    for (one, two) in ids(20).flat_map(|one| ids(20).map(move |two| (one, two))) {
        if is_left(one) != is_left(two) {
            cluster.blocked_paths.insert((one, two));
        }
    }
    let is_split = |cluster: &Cluster| {
        let sees = |id: &NodeId, other| cluster.nodes[id].state(other) == MemberState::Down;
        cluster.nodes.keys().all(|id| ids(20).all(|other| is_left(*id) == is_left(other) || sees(id, other)))
    };
    assert!(cluster.run_until(120 * SECOND_US, is_split));
    cluster.step(A, publish("left:1"));
    cluster.step(NodeId(20), publish("right:1"));
    cluster.run_for(30 * SECOND_US);
    assert!(!cluster.is_converged());
    cluster.blocked_paths.clear();
    assert!(cluster.run_until(cluster.now + 120 * SECOND_US, |cluster| {
        cluster.is_converged() && ids(20).all(|id| cluster.all_see_state(id, MemberState::Alive))
    }));
}

#[test]
fn mutually_removed_nodes_stop_sending() {
    let mut cluster = Cluster::new(2, 11);
    cluster.run_for(5 * SECOND_US);
    cluster.step(A, Input::Remove { node: B, at: 1 });
    cluster.step(B, Input::Remove { node: A, at: 1 });
    cluster.step(A, Input::Message { from: B, message: Message::Root(1) });
    let sent = |cluster: &Cluster| cluster.nodes.values().map(|gossip| gossip.stats().messages).sum::<u64>();
    let before = sent(&cluster);
    cluster.run_for(60 * SECOND_US);
    assert!(sent(&cluster) < before + 5, "{} messages", sent(&cluster) - before);
}
