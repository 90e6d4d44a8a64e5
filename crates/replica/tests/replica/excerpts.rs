//! Tests that a read of part of a large collection does not transfer the collection.

use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, ClientRequest, Response};
use gramme_object::{Command, Key, Object, Projection, REDIS_TYPE, VisibleObject};
use gramme_quorum::{GetOptions, Quorum, ReplicaPosition};
use gramme_ring::NodeId;
use gramme_step::{ClientRequestId, Input, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Repair, RequestHeader};

use crate::harness::*;

const FIELDS: usize = 1_000;
const VALUE: &[u8] = &[7; 40];

fn field(number: usize) -> Bytes {
    format!("field{number}").into()
}

fn projection() -> Projection {
    Projection { names: vec![field(0)], needs_length: true, selectors: Vec::new() }
}

/// Returns the stored states of a large hash before and after a change of the projected field.
fn states(key: &Key) -> [Bytes; 2] {
    let mut writer = harness(1);
    let all = (0..FIELDS).map(|number| (field(number), Bytes::from_static(VALUE))).collect();
    [all, vec![(field(0), Bytes::from("new"))]].map(|fields| {
        writer.put(1, ClientPut { key: key.clone(), ..commands(vec![Command::SetFields(fields.into())]) });
        writer.commit_all();
        assert!(matches!(writer.take_response(), Response::Put(Ok(_))));
        writer.objects[key].clone()
    })
}

/// Returns a node that owns `key` and stores `object`. It stands in for one of the owners.
fn owner_with(key: &Key, object: &Bytes) -> Harness {
    let mut owner = harness(3);
    let header = RequestHeader { partition: owner.partition_of(key), ..owner.header() };
    let repair = Repair {
        header,
        key: key.clone(),
        position: ReplicaPosition::default(),
        object: object.clone().into(),
    };
    owner.step(Input::Message { from: B, id: RequestId(78), message: PeerMessage::Repair(repair) });
    owner.commit_all();
    owner.sent.clear();
    owner
}

/// Reads a hash through a node that does not own it, in a cluster of five. The first `stale` owners lack the
/// last write. Returns the result, the newest state, and the number of bytes that the owners sent.
fn read(projection: Option<Projection>, stale: usize) -> (VisibleObject, Object, usize) {
    let mut local = harness(5);
    local.connect();
    let mut keys = (0..).map(|number| Key::new(REDIS_TYPE, "0", format!("{number}")).expect("valid parts"));
    let key = keys.find(|key| !local.owners_of(key).contains(&LOCAL_ID)).expect("a foreign key");
    let [old, new] = states(&key);
    let owner = |(at, node): (usize, NodeId)| (node, owner_with(&key, if at < stale { &old } else { &new }));
    let mut owners: Vec<_> = local.owners_of(&key).into_iter().enumerate().map(owner).collect();
    let options = GetOptions { r: Quorum::Majority, ..GetOptions::default() };
    let request = ClientRequest::Get(ClientGet { projection, ..ClientGet::new(key, options) });
    local.step(Input::Client { request_id: ClientRequestId(1), request });
    let mut bytes = 0;
    while !local.sent.is_empty() {
        let (to, id, message) = local.sent.remove(0);
        if message.name() != "Read" {
            continue;
        }
        let (_, owner) = owners.iter_mut().find(|(node, _)| *node == to).expect("an owner");
        owner.step(Input::Message { from: B, id, message });
        let Some((_, _, PeerMessage::ReadReply(mut reply))) = owner.sent.pop() else { panic!("no reply") };
        let excerpt = reply.extras().and_then(|extras| extras.excerpt.as_ref());
        bytes += reply.object_size() + excerpt.map_or(0, gramme_object::Excerpt::size);
        reply.header = header(reply.header.status);
        local.step(Input::Message { from: to, id, message: PeerMessage::ReadReply(reply) });
    }
    let Response::Get(Ok(found)) = local.take_response() else { panic!("no value") };
    (found.object, Object::decode(&new).expect("an object"), bytes)
}

/// Returns `true` if one of the object's values contains `needle`.
fn contains(object: &VisibleObject, needle: &[u8]) -> bool {
    object.contents().any(|content| content.as_bytes().windows(needle.len()).any(|window| window == needle))
}

#[test]
fn point_read_through_other_node_receives_only_excerpts() {
    for stale in [0, 1] {
        let (found, newest, bytes) = read(Some(projection()), stale);
        assert!(bytes < 5_000, "{bytes} bytes with {stale} stale owners");
        assert!(contains(&found, b"new") && !contains(&found, &field(FIELDS / 2)));
        assert!(found.context().includes(newest.context()));
    }
}

#[test]
fn excerpt_has_the_dots_that_preconditions_check() {
    let (excerpt, newest, _) = read(Some(Projection::default()), 0);
    assert!(excerpt.is_excerpt() && newest.has_patch());
    assert!(excerpt.siblings().map(|sibling| sibling.dot).eq(newest.versions().dots()));
}

#[test]
fn merged_collection_equals_its_encoding() {
    let (found, newest, _) = read(None, 0);
    let decoded = found.encode().decode().expect("a view");
    assert_eq!(gramme_object::object_etag(&found), gramme_object::object_etag(&decoded));
    assert!(
        found.views().map(|view| view.to_value()).eq(decoded.contents().map(gramme_object::Content::value))
    );
    assert_eq!(found.size(), newest.collection_bytes());
    assert_eq!(found.to_backup_row().decode().expect("a row").siblings(), newest.siblings());
}

#[test]
fn whole_read_receives_base_once_although_owners_disagree() {
    let (found, newest, bytes) = read(None, 1);
    assert!(contains(&found, b"new") && contains(&found, &field(FIELDS / 2)));
    assert!(bytes < newest.encode().len() + 5_000, "{bytes} bytes");
}
