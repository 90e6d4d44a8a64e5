//! Tests of the writes that send only the changes to a large string.

use bytes::Bytes;
use gramme_base::ClusterVersion;
use gramme_object::{BitField, BitOperation, Command, Content, Expiry, Overflow};
use gramme_quorum::Quorum;
use gramme_step::{Config, Input, Limits, RequestId, StoredState};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ReplicaStatus, Write};

use crate::harness::*;

const STRING_BYTES: usize = 50_000;

fn node(version: ClusterVersion) -> Harness {
    node_with_limits(version, LIMITS)
}

fn node_with_limits(version: ClusterVersion, limits: Limits) -> Harness {
    let first = config(3, limits);
    let config = Config { layout: first.layout.clone().with_cluster_version(version), ..first };
    let mut harness = start_with_config(config, StoredState::default());
    harness.verify_startup();
    harness.connect();
    harness
}

/// Appends to the key, and returns the write that goes to node B, with its ID.
fn append(harness: &mut Harness, bytes: usize) -> (RequestId, Write) {
    run(harness, Command::Append(Bytes::from(vec![7; bytes])))
}

fn run(harness: &mut Harness, command: Command) -> (RequestId, Write) {
    let mut put = commands(vec![command]);
    put.read_options.r = Quorum::One;
    put.options.w = Quorum::One;
    // A large write delays the key's next one.
    harness.now += 1_000;
    harness.step(Input::Timer);
    harness.put(1, put);
    harness.commit_all();
    write_to_b(harness)
}

fn write_to_b(harness: &mut Harness) -> (RequestId, Write) {
    let (_, id, write) = harness.take_writes().into_iter().find(|(to, ..)| *to == B).expect("a write");
    (id, write)
}

fn deliver(replica: &mut Harness, write: &Write) -> ReplicaStatus {
    replica.sent.clear();
    replica.step(Input::Message { from: C, id: RequestId(9), message: PeerMessage::Write(write.clone()) });
    replica.commit_all();
    let Some((.., PeerMessage::WriteReply(reply))) = replica.sent.pop() else { panic!("no reply") };
    reply.header.status
}

#[test]
fn small_change_is_sent_as_edit_after_upgrade() {
    for (version, is_edit) in [(ClusterVersion::FIRST, false), (ClusterVersion::SECOND, true)] {
        let (mut coordinator, mut replica) = (node(version), node(version));
        for bytes in [STRING_BYTES, 1, 300] {
            let (_, write) = append(&mut coordinator, bytes);
            assert_eq!(write.object.len() < 1_000, is_edit && bytes < STRING_BYTES);
            assert_eq!(deliver(&mut replica, &write), ReplicaStatus::DoneSynced);
            assert!(replica.objects[&crdt_key()] == coordinator.objects[&crdt_key()]);
        }
    }
}

#[test]
fn first_change_after_set_is_sent_as_edit() {
    let text: Vec<u8> = (0..STRING_BYTES).map(|at| (at * at / 7) as u8).collect();
    let set_bit = BitOperation::Set { field: BitField::bit(3), value: 1, overflow: Overflow::Wrap };
    for expiry in [Expiry::Never, Expiry::After(60_000)] {
        for command in [
            Command::Expire { expiry: Expiry::After(90_000), if_expires: None, if_later: None },
            Command::BitFields(vec![set_bit]),
            Command::SetRange { offset: 300, bytes: "word".into() },
            Command::Append("word".into()),
        ] {
            let (mut coordinator, mut replica) = (node(ClusterVersion::SECOND), node(ClusterVersion::SECOND));
            deliver(&mut replica, &run(&mut coordinator, Command::set(Content::from_body(&text), expiry)).1);
            let (_, write) = run(&mut coordinator, command.clone());
            assert!(write.object.len() < 1_500, "{command:?}: {} bytes", write.object.len());
            assert_eq!(deliver(&mut replica, &write), ReplicaStatus::DoneSynced);
            assert!(replica.objects[&crdt_key()] == coordinator.objects[&crdt_key()]);
        }
    }
}

#[test]
fn replica_without_edited_version_gets_whole_object() {
    let (mut coordinator, mut replica) = (node(ClusterVersion::SECOND), node(ClusterVersion::SECOND));
    let (lost_id, lost) = append(&mut coordinator, STRING_BYTES);
    coordinator.acknowledge(B, lost_id, ReplicaStatus::Overloaded);
    let (id, edit) = append(&mut coordinator, 1);
    assert_eq!((deliver(&mut replica, &edit), replica.objects.len()), (ReplicaStatus::MissingLayers, 0));
    coordinator.request_layers(B, id, &[lost.dot]);
    let (_, whole) = write_to_b(&mut coordinator);
    assert_eq!(deliver(&mut replica, &whole), ReplicaStatus::DoneSynced);
    assert!(replica.objects[&crdt_key()] == coordinator.objects[&crdt_key()]);
}

#[test]
fn replica_loads_edited_version_from_disk() {
    let mut coordinator = node(ClusterVersion::SECOND);
    let mut replica = node_with_limits(ClusterVersion::SECOND, Limits { cache_bytes: 0, ..LIMITS });
    deliver(&mut replica, &append(&mut coordinator, STRING_BYTES).1);
    let (_, edit) = append(&mut coordinator, 1);
    assert!(edit.edited.is_some());
    assert_eq!(deliver(&mut replica, &edit), ReplicaStatus::DoneSynced);
    assert!(replica.objects[&crdt_key()] == coordinator.objects[&crdt_key()]);
}
