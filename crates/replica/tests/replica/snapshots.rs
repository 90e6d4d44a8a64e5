//! Tests that the reads of one request agree on the values that have expired.

use gramme_api::{ClientGet, ClientRequest, GetResult, Response, Snapshot};
use gramme_base::ClusterVersion;
use gramme_object::{Command, Content, Expiry, Projection, Timestamp};
use gramme_quorum::GetOptions;
use gramme_step::{ClientRequestId, Config, Input, Limits, ReadPath, StoredState};
use gramme_wire::peer::{LockId, LockTicket};

use crate::harness::*;

const TTL_MS: u64 = 50;

/// Returns single nodes on which the key expires after [`TTL_MS`], for each kind of value and each path of a get.
fn nodes_with_expiring_key() -> impl Iterator<Item = Harness> {
    let expiry = Expiry::After(TTL_MS);
    let set = |count: usize| {
        let members = (0..count).map(|number| number.to_string().into()).collect();
        vec![Command::AddMembers(members), Command::Expire { expiry, if_expires: None, if_later: None }]
    };
    let writes = [vec![Command::set(Content::from_body(b"text"), expiry)], set(3), set(1_000)];
    let cases = writes
        .into_iter()
        .flat_map(|write| [(write.clone(), ReadPath::LocalFirst), (write, ReadPath::Quorum)]);
    cases.map(|(write, read_path)| {
        let first = config(1, Limits { read_path, ..LIMITS });
        let config =
            Config { layout: first.layout.clone().with_cluster_version(ClusterVersion::SECOND), ..first };
        let mut harness = start_with_config(config, StoredState::default());
        harness.verify_startup();
        harness.put(1, commands(write));
        harness.commit_all();
        assert!(matches!(harness.take_response(), Response::Put(Ok(_))));
        harness
    })
}

/// Reads the key's length after a pause.
fn get_after(harness: &mut Harness, pause_ms: u64, read_lock: Option<LockTicket>) -> GetResult {
    harness.now += pause_ms * 1_000;
    let request = ClientRequest::Get(ClientGet {
        projection: Some(Projection { needs_length: true, ..Projection::default() }),
        ticket: read_lock,
        has_read_lock: read_lock.is_some(),
        ..ClientGet::new(crdt_key(), GetOptions::default())
    });
    harness.step(Input::Client { request_id: ClientRequestId(2), request });
    let Response::Get(Ok(found)) = harness.take_response() else { panic!("the get has failed") };
    found
}

fn is_consistent(results: [&GetResult; 2]) -> bool {
    let mut snapshot = Snapshot::default();
    for found in results {
        snapshot.add(found.validity);
    }
    snapshot.is_consistent()
}

#[test]
fn reads_before_and_after_expiry_are_no_snapshot() {
    for mut harness in nodes_with_expiring_key() {
        let [first, before, after, last] =
            [10, TTL_MS - 11, 3, 10].map(|ms| get_after(&mut harness, ms, None));
        assert!(before.object.has_value() && !after.object.has_value());
        assert!(!is_consistent([&before, &after]));
        assert!(is_consistent([&first, &before]) && is_consistent([&after, &last]));
    }
}

#[test]
fn key_does_not_expire_under_read_lock() {
    for is_settled in [true, false] {
        for mut harness in nodes_with_expiring_key() {
            let locked_at = Timestamp::from_micros(WALL_CLOCK_US + harness.now + 1_000 * (TTL_MS - 1));
            let ticket = LockTicket {
                lock: LockId { node: LOCAL_ID, set: 1, attempt: 0 },
                coordinator: LOCAL_ID,
                turn: 0,
                is_settled,
                locked_at,
            };
            assert!(get_after(&mut harness, 2 * TTL_MS, Some(ticket)).object.has_value());
            assert!(!get_after(&mut harness, 0, None).object.has_value());
        }
    }
}
