//! Tests of listings from the key directory, and of their drafts.

use bytes::Bytes;
use gramme_base::ClusterVersion;
use gramme_object::{Key, Object, Sibling};
use gramme_ring::NodeId;
use gramme_step::{Config, Input, StoredState};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ListKeysReply, ListStep};

use crate::harness::*;
use crate::listing::{assert_listed, deletes_of, rows_of};
use crate::peers::value;

const SECOND_US: u64 = 1_000_000;

fn start(disk: StoredState) -> Harness {
    let first = config(3, LIMITS);
    start_with_config(
        Config { layout: first.layout.clone().with_cluster_version(ClusterVersion::SECOND), ..first },
        disk,
    )
}

/// Returns a node whose directory is ready, and that has `rows`.
fn with_rows(rows: &[(Key, Bytes)]) -> Harness {
    let mut harness = start(StoredState::default());
    harness.verify_startup();
    harness.connect();
    harness.finish_background_work();
    assert!(harness.replica.directory().is_some_and(|directory| directory.is_ready));
    harness.store_rows(rows.to_vec());
    harness.range_scans = 0;
    harness
}

/// Starts to list the bucket `b`, and returns the reply of `peer` to the request for its first page.
fn first_reply(local: &mut Harness, peer: &mut Harness) -> ListKeysReply {
    local.list("default", Some("b"), None);
    let (_, id, request) = local.take_list_requests().remove(0);
    peer.step(Input::Message { from: B, id, message: PeerMessage::ListKeys(request) });
    let Some((.., PeerMessage::ListKeysReply(reply))) = peer.sent.pop() else { panic!("no reply") };
    reply
}

#[test]
fn listing_reads_no_object_and_no_other_bucket() {
    let (ours, others) = (rows_of("b", 7, 20), rows_of("c", 8, 500));
    let deleted = rows_of("d", 9, 20);
    let all = [ours.clone(), others.clone(), deleted.clone(), deletes_of(&deleted, 9)].concat();
    let (mut local, mut peer) = (with_rows(&all), with_rows(&all));
    let pages = local.list_all(&mut peer, Some("b"));
    assert_listed(&pages, &ours);
    assert_eq!(pages.len(), 1);
    assert_listed(&local.list_all(&mut peer, Some("c")), &others);
    assert_listed(&local.list_all(&mut peer, Some("d")), &[]);
    assert_eq!(
        (
            local.range_scans,
            peer.range_scans,
            local.replica.stats().replica_reads + peer.replica.stats().replica_reads
        ),
        (0, 0, 0)
    );
}

#[test]
fn peer_lists_only_partitions_that_differ_from_draft() {
    let rows = rows_of("b", 7, 40);
    let (mut local, mut peer) = (with_rows(&rows), with_rows(&rows));
    assert!(first_reply(&mut local, &mut peer).rows.is_empty());
    let other = rows_of("c", 8, 1);
    peer.store_rows(other.clone());
    let differing = local.partition_of(&other[0].0);
    let expected = rows.iter().filter(|(key, _)| local.partition_of(key) == differing).count();
    let reply = first_reply(&mut local, &mut peer);
    assert!(
        expected > 0
            && reply.rows.len() == expected
            && reply.roots.iter().all(|(other, _)| *other != differing)
    );
}

#[test]
fn stale_draft_is_corrected() {
    let (kept, missed, deleted) = (rows_of("b", 7, 200), rows_of("c", 8, 120), rows_of("d", 9, 120));
    let mut local = with_rows(&[kept.clone(), missed[..60].to_vec(), deleted.clone()].concat());
    let mut peer =
        with_rows(&[kept.clone(), missed.clone(), deleted.clone(), deletes_of(&deleted, 9)].concat());
    assert_listed(&local.list_all(&mut peer, Some("b")), &kept);
    assert_listed(&local.list_all(&mut peer, Some("c")), &missed);
    assert_listed(&local.list_all(&mut peer, Some("d")), &[]);
}

/// Two other owners may have acknowledged the write, whose digest is already in this node's root.
#[test]
fn draft_includes_staged_write() {
    let row = [(key(), Bytes::from(value(Dot::new(Actor(9), 1)).encode()))];
    let (mut local, mut peer) = (with_rows(&[]), with_rows(&row));
    local.repair(row[0].1.clone());
    local.list("default", Some(std::str::from_utf8(key().bucket()).expect("text")), None);
    local.commit_all();
    local.serve_reads_from(&mut peer);
    assert_listed(&[local.take_page()], &row);
}

#[test]
fn page_does_without_late_draft() {
    let mut local = with_rows(&rows_of("b", 7, 1));
    local.held_reads = Some(Vec::new());
    local.list("default", Some("b"), None);
    assert!(local.take_list_requests().is_empty());
    local.now += 100_000;
    local.step(Input::Timer);
    let requests = local.take_list_requests();
    let recipients: Vec<NodeId> = requests.iter().map(|(to, ..)| *to).collect();
    assert_eq!((recipients, &requests[0].2.step), (vec![B, C], &ListStep::Confirm(Vec::new())));
}

#[test]
fn key_leaves_listing_when_it_expires() {
    let mut local = with_rows(&[]);
    let now_ms = (WALL_CLOCK_US + local.now) / 1_000;
    let mut object = Object::new();
    let dot = Dot::new(Actor(7), 1);
    let sibling = Sibling { expires_at_ms: Some(now_ms + 20_000), ..value(dot).siblings()[0].1.clone() };
    object.versions_mut().put(&Context::new(), dot, sibling);
    let row = [(rows_of("b", 7, 1).remove(0).0, Bytes::from(object.encode()))];
    local.store_rows(row.clone());
    let mut peer = with_rows(&row);
    assert_listed(&local.list_all(&mut peer, Some("b")), &row);
    local.now += 30 * SECOND_US;
    assert_listed(&local.list_all(&mut peer, Some("b")), &[]);
}

#[test]
fn upgraded_node_lists_objects_until_its_directory_is_built() {
    let rows = rows_of("b", 7, 80);
    let mut old = harness(3);
    old.store_rows(rows.clone());
    assert!(old.index_rows.is_empty(), "the previous release would not maintain a directory");
    let mut local = start(StoredState { meta: Default::default(), ..old.disk.clone() });
    local.objects = old.objects.clone();
    local.verify_startup();
    local.connect();
    let mut peer = with_rows(&rows);
    for must_scan in [true, false] {
        local.range_scans = 0;
        assert_listed(&local.list_all(&mut peer, Some("b")), &rows);
        assert_eq!(local.range_scans > 0, must_scan);
        local.finish_background_work();
        local.connect();
    }
    assert_eq!(peer.replica.stats().replica_reads, 0, "both kinds of rows have the same digests");
}

#[test]
fn check_replaces_directory_that_lacks_row() {
    let mut harness = with_rows(&rows_of("b", 7, 3));
    let intact = harness.replica.directory();
    harness.drive(130 * SECOND_US, |_, _, _| None);
    assert_eq!(harness.replica.directory(), intact);
    harness.may_damage_index = true;
    harness.index_rows.pop_first();
    harness.drive(70 * SECOND_US, |_, _, _| None);
    let rebuilt = harness.replica.directory();
    assert!(rebuilt != intact && rebuilt.is_some_and(|directory| directory.is_ready));
    assert_eq!(harness.index_rows.len(), 3);
}
