//! Tests for the put option, command and bucket property of the test-only next version.

use gramme_api::{
    BucketDurability, ClientPut, ClientRequest, PropertiesChange, PropertiesError, PropertiesPatch, Response,
};
use gramme_base::{ClusterVersion, DecodeError};
use gramme_cluster::Buckets;
use gramme_object::{
    Command, Content, Mutation, Program, RequiredVersion, Script, ScriptClient, Timestamp, WriteOp,
};
use gramme_quorum::{GetOptions, PutError, PutOptions};
use gramme_step::{ClientRequestId, Input, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Durability, Forward, Properties, Put, Unsupported};

use crate::harness::{
    B, C, Harness, LOCAL_ID, client_put, commands, harness, harness_supporting, key, options,
};

const NEXT: ClusterVersion = ClusterVersion::TEST_NEXT;

/// Delivers a put that B has forwarded.
fn forward(harness: &mut Harness, request: u64, op: WriteOp, options: PutOptions) {
    let put = Put::new(key(), Mutation::new(op), options, GetOptions::default());
    let forward = Forward {
        leaf_digest: None,
        header: harness.header(),
        origin: B.0,
        boot: 1,
        request,
        timestamp: Timestamp(0),
        owner: LOCAL_ID,
        skipped: Vec::new(),
        put,
    };
    let message = PeerMessage::Forward(Box::new(forward));
    harness.step(Input::Message { from: B, id: RequestId(request), message });
}

/// Delivers a peer's record that sets the new property.
fn receive_new_property(receiver: &mut Harness) {
    let mut peer = harness(3);
    peer.set_max_siblings(1, "b", 7);
    let Some((id, PeerMessage::Properties(properties))) = peer.take_records_to(B).pop() else {
        panic!("a record")
    };
    // Replace the version and the empty extension section.
    let old = &properties.records[0];
    let record = [&[NEXT.0], &old[1..old.len() - 1], &[3, 0, 0, 1, 1]].concat();
    let message = PeerMessage::Properties(Properties { records: vec![record.into()] });
    receiver.step(Input::Message { from: C, id, message });
    receiver.commit_all();
    receiver.sent.clear();
}

#[test]
fn new_features_are_refused_until_cluster_version_is_raised() {
    for (supported, expected, advice) in [
        (NEXT, PutError::NeedsUpgrade(NEXT), "gramme plan upgrade"),
        (ClusterVersion::LATEST, PutError::Unsupported, "unknown property"),
    ] {
        let mut harness = harness_supporting(supported);
        let with_option =
            ClientPut { options: PutOptions { test_next: true, ..options() }, ..client_put("v") };
        let program = Program::Transaction { commands: Vec::new(), version: RequiredVersion(NEXT) };
        let block = Command::Script(Script {
            program,
            is_resp3: false,
            client: ScriptClient::default(),
            can_lock: false,
        });
        for put in [with_option, commands(vec![Command::Delete, Command::TestNext]), commands(vec![block])] {
            harness.put(1, put);
            let response = harness.take_response();
            assert!(matches!(&response, Response::Put(Err(error)) if *error == expected), "{response:?}");
        }
        let patch = PropertiesPatch { test_next: Some(true), ..PropertiesPatch::default() };
        let scope = Harness::scope("b");
        let change = PropertiesChange::Set(patch);
        let request = ClientRequest::SetProperties { scope, change, timeout_ms: 1_000 };
        harness.step(Input::Client { request_id: ClientRequestId(2), request });
        let Response::SetProperties(Err(PropertiesError::Invalid(reason))) = harness.take_response() else {
            panic!("a refusal")
        };
        assert!(reason.contains(advice), "{reason}");
        assert!(harness.sent.is_empty() && harness.pending.is_empty(), "nothing was changed");
    }
}

#[test]
fn owner_honors_new_option_before_it_has_the_upgraded_layout() {
    let mut harness = harness_supporting(NEXT);
    let patch =
        PropertiesPatch { durability: Some(BucketDurability::Buffered), ..PropertiesPatch::default() };
    harness.set_properties(&key(), patch);
    for (request, test_next, expected) in [(1, false, Durability::Buffered), (2, true, Durability::Synced)] {
        let op = WriteOp::Put(Content::from_body(b"v".as_slice()));
        forward(&mut harness, request, op, PutOptions { test_next, ..options() });
        harness.commit_all();
        let levels: Vec<_> = harness.take_writes().iter().map(|(.., write)| write.durability).collect();
        assert_eq!(levels, [expected; 2]);
    }
}

#[test]
fn new_property_is_honored_and_stored_with_its_version() {
    let mut harness = harness_supporting(NEXT);
    receive_new_property(&mut harness);
    forward(&mut harness, 1, WriteOp::Delete, options());
    assert!(harness.sent.iter().any(|(.., message)| {
        matches!(message, PeerMessage::ForwardReply(reply) if reply.outcome == Err(PutError::ReadOnly))
    }));
    let load = |supported| Buckets::from_meta(&harness.disk.meta, supported).err();
    assert_eq!(load(NEXT), None);
    assert_eq!(load(ClusterVersion::LATEST), Some(DecodeError::UnsupportedVersion(NEXT.0)));
}

#[test]
fn old_node_does_not_store_record_with_new_property() {
    let mut harness = harness_supporting(ClusterVersion::LATEST);
    let before = harness.replica.properties_digest();
    receive_new_property(&mut harness);
    assert_eq!(harness.replica.properties_digest(), before);
}

#[test]
fn put_that_no_owner_supports_fails_without_timeout() {
    let mut harness = harness(4);
    let key = harness.foreign_key();
    for owner in harness.owners_of(&key) {
        harness.step(Input::PeerUp(owner));
    }
    let options = PutOptions { sloppy: Some(false), ..options() };
    harness.put(1, ClientPut { key, options, ..client_put("v") });
    while let Some((from, id)) = harness.take_forwards().pop() {
        harness.step(Input::Message {
            from,
            id,
            message: PeerMessage::Unsupported(Unsupported { method: 7 }),
        });
    }
    let Response::Put(Err(error)) = harness.take_response() else { panic!("an error") };
    assert!(error.to_string().ends_with("unsupported; nothing was changed"), "{error}");
}

#[test]
fn listed_properties_are_allowed_by_cluster_version() {
    let at = |version| {
        PropertiesPatch::from_properties(&gramme_api::BucketProperties::default(), version).test_next
    };
    assert_eq!((at(ClusterVersion::LATEST), at(NEXT)), (None, Some(false)));
}
