//! Tests of the encoding of records and messages, and of order-independent merging.

use bytes::Bytes;
use gramme_base::{Codec, NodeId};
use gramme_gossip::{
    Config, Effect, Gossip, Input, MAX_ADDRESS_BYTES, MAX_METADATA_BYTES, MemberRecord, Message, NodeMetadata,
};
use proptest::prelude::*;
use rand::SeedableRng;
use rand::rngs::StdRng;

const LOCAL_ID: NodeId = NodeId(1);
const PEER_ID: NodeId = NodeId(2);

fn record() -> MemberRecord {
    let metadata = NodeMetadata {
        incarnation: 5,
        revision: 6,
        addresses: vec!["a:1".to_owned()],
        user_data: Bytes::from_static(b"d"),
    };
    MemberRecord { node: NodeId(3), joined: 4, removed: Some(7), metadata }
}

fn hex(value: &impl Codec) -> String {
    value.to_bytes().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Pins the disk and wire format of records and messages. New node metadata belongs in `user_data`.
#[test]
fn record_and_message_encodings_match_golden_bytes() {
    let bytes = "030000000000000004000000000000000107000000000000000500000000000000060000000100000003000000613a310100000064";
    assert_eq!(hex(&record()), bytes);
    assert_eq!(MemberRecord::decode_exact(record().to_bytes()), Ok(record()));
    let node = NodeId(9);
    let messages = [
        (Message::Root(1), "01 0100000000000000".to_owned()),
        (Message::Buckets(vec![9]), "02 01000000 0900000000000000".to_owned()),
        (
            Message::Digest { buckets: 1, first: LOCAL_ID, last: node, records: vec![(node, 2)] },
            "03 0100000000000000 0100000000000000 0900000000000000 01000000 0900000000000000 0200000000000000".to_owned(),
        ),
        (
            Message::Records { records: vec![record()], wants: vec![node] },
            format!("04 01000000 {bytes} 01000000 0900000000000000"),
        ),
        (
            Message::Ping { seq: 1, suspicions: vec![node] },
            "05 0100000000000000 01000000 0900000000000000".to_owned(),
        ),
        (
            Message::Ack { seq: 1, suspicions: vec![node] },
            "06 0100000000000000 01000000 0900000000000000".to_owned(),
        ),
        (Message::PingReq { seq: 1, target: node }, "07 0100000000000000 0900000000000000".to_owned()),
        (Message::IndirectAck { seq: 1 }, "08 0100000000000000".to_owned()),
    ];
    for (message, bytes) in messages {
        assert_eq!(hex(&message), bytes.replace(' ', ""), "{message:?}");
        assert_eq!(message.size(), message.to_bytes().len(), "{message:?}");
        assert_eq!(Message::decode_exact(message.to_bytes()), Ok(message));
    }
    assert_eq!(Message::decode_exact(vec![99].into()), Ok(Message::Unknown));
}

fn any_record() -> impl Strategy<Value = MemberRecord> {
    let parts = (1..4_u64, 0..3_u64, prop::option::of(0..3_u64), 0..3_u64, 0..3_u32, "[ab]?");
    parts.prop_map(|(node, joined, removed, incarnation, revision, address)| {
        let metadata =
            NodeMetadata { incarnation, revision, addresses: vec![address], user_data: Bytes::new() };
        // Do not include the member's own record, because it would publish a new one.
        MemberRecord { node: NodeId(node + 1), joined, removed, metadata }
    })
}

fn gossip(records: Vec<MemberRecord>) -> Gossip {
    Gossip::new(Config::new(LOCAL_ID, 1), records, StdRng::seed_from_u64(1))
}

fn deliver(gossip: &mut Gossip, message: Message) -> Vec<Effect> {
    let mut effects = Vec::new();
    gossip.step(1_000_000, Input::Message { from: PEER_ID, message }, &mut effects);
    effects
}

proptest! {
    #[test]
    fn merge_is_order_independent(
        (records, shuffled) in prop::collection::vec(any_record(), 0..12)
            .prop_flat_map(|records| (Just(records.clone()), Just(records).prop_shuffle())),
    ) {
        let one = gossip(records.clone());
        let other = gossip(shuffled.into_iter().chain(records).collect());
        prop_assert_eq!(one.root_hash(), other.root_hash());
        prop_assert!(one.records().eq(other.records()));
    }
}

/// Oversized records are rejected and counted in the statistics.
#[test]
fn oversized_record_is_rejected() {
    let members =
        || vec![MemberRecord::joined(LOCAL_ID, 0, vec![]), MemberRecord::joined(PEER_ID, 0, vec![])];
    let mut gossip = gossip(members());
    let large = |addresses: Vec<String>, user_data_len: usize| MemberRecord {
        metadata: NodeMetadata {
            incarnation: 9,
            addresses,
            user_data: vec![0; user_data_len].into(),
            ..NodeMetadata::default()
        },
        ..MemberRecord::joined(PEER_ID, 0, vec![])
    };
    let wrong = [
        large(vec!["a".repeat(MAX_ADDRESS_BYTES + 1)], 0),
        large(vec![String::new(); 9], 0),
        large(vec![], MAX_METADATA_BYTES + 1),
    ];
    let root = gossip.root_hash();
    let effects = deliver(&mut gossip, Message::Records { records: wrong.to_vec(), wants: vec![] });
    assert_eq!((effects, gossip.root_hash(), gossip.stats().rejected), (vec![], root, 3));
    let mut effects = Vec::new();
    gossip.step(
        2_000_000,
        Input::Publish { addresses: vec!["a".repeat(MAX_ADDRESS_BYTES + 1)], metadata: Bytes::new() },
        &mut effects,
    );
    assert_eq!((effects, gossip.root_hash(), gossip.stats().rejected), (vec![], root, 4));
}

/// A rejected address is not published later, when the node refutes stale metadata.
#[test]
fn rejected_address_is_not_republished_on_refutation() {
    let mut gossip =
        gossip(vec![MemberRecord::joined(LOCAL_ID, 0, vec![]), MemberRecord::joined(PEER_ID, 0, vec![])]);
    let publish = |address: String| Input::Publish { addresses: vec![address], metadata: Bytes::new() };
    let mut effects = Vec::new();
    gossip.step(1, publish("true:1".to_owned()), &mut effects);
    gossip.step(2, publish("a".repeat(MAX_ADDRESS_BYTES + 1)), &mut effects);
    let metadata =
        NodeMetadata { incarnation: 9, addresses: vec!["old:1".to_owned()], ..NodeMetadata::default() };
    let received = MemberRecord { metadata, ..MemberRecord::joined(LOCAL_ID, 0, vec![]) };
    deliver(&mut gossip, Message::Records { records: vec![received], wants: vec![] });
    let mine = gossip.record(LOCAL_ID).map(|record| record.metadata.clone()).expect("a record");
    assert_eq!((mine.incarnation, &mine.addresses[0][..]), (10, "true:1"));
}

/// A member never exceeds its rate limit, regardless of what peers request. Non-members receive no response.
#[test]
fn responses_never_exceed_rate_limit() {
    let address = || vec!["a".repeat(MAX_ADDRESS_BYTES)];
    let members = (1..=2_000).map(|id| MemberRecord::joined(NodeId(id), 0, address())).collect();
    let mut gossip = gossip(members);
    let wants: Vec<_> = (1..=2_000).map(NodeId).collect();
    for _ in 0..50 {
        deliver(&mut gossip, Message::Records { records: vec![], wants: wants.clone() });
        let first = NodeId(0);
        let last = NodeId(u64::MAX);
        deliver(&mut gossip, Message::Digest { buckets: u64::MAX, first, last, records: vec![] });
        deliver(&mut gossip, Message::Buckets(vec![0; 64]));
    }
    let sent = gossip.stats().bytes;
    assert!((20_000..=32 << 10).contains(&sent), "{sent} bytes");
    let mut effects = Vec::new();
    let message = Message::Ping { seq: 1, suspicions: vec![] };
    gossip.step(1_000_000, Input::Message { from: NodeId(77_777), message }, &mut effects);
    assert_eq!((effects, gossip.stats().non_member_messages), (vec![], 1));
}
