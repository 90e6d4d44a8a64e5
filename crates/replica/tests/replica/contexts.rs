//! Tests for the causal context that a put returns, and for its size bound.

use bytes::Bytes;
use gramme_api::{BucketDurability, ClientPut, ClientRequest, PropertiesChange, PropertiesPatch, Response};
use gramme_quorum::Quorum;
use gramme_ring::NodeId;
use gramme_step::{ClientRequestId, Input, RequestId};
use gramme_vclock::{Actor, Dot};
use gramme_wire::peer::{Durability, ReplicaStatus, Write};

use crate::harness::*;

/// A write that raises the coordinator's version vector entry also carries the versions that superseded the
/// coordinator's older versions.
///
/// A replica that receives the raised entry drops the older version. If only the coordinator had the
/// superseding version and did not send it, that replica would return neither. Staged versions are sent too:
/// if the coordinator loses them, every replica that has the raised entry still has them.
#[test]
fn raised_entry_is_sent_with_superseding_versions() {
    for is_durable in [true, false] {
        let mut harness = harness(3);
        harness.put(1, client_put("first"));
        harness.commit_all();
        let (_, _, first) = harness.take_writes().pop().expect("a write");
        let second = Dot::new(Actor(2), 1);
        harness.write_from(B, second, [first.dot].into_iter().collect());
        if is_durable {
            harness.commit_all();
        }
        harness.put(2, client_put("blind"));
        let (_, _, blind) = harness.take_writes().pop().expect("a write");
        let sent = blind.object.decode().expect("an object");
        assert!(sent.context().vector().covers(first.dot));
        assert!(sent.versions().is_live(second), "the entry covers the version that {second} superseded");
    }
}

/// The context returned for a duplicate put does not cover siblings that the client has not seen.
///
/// The first response includes the object and its full context. The response to the duplicate has no object,
/// so its context must not cover the object's other siblings.
#[test]
fn duplicate_put_context_covers_no_unseen_sibling() {
    let mut harness = harness(3);
    let put = |value| ClientPut { options: PutOptions { w: Quorum::One, ..options() }, ..client_put(value) };
    harness.put(1, put("first"));
    harness.commit_all();
    let (_, _, first) = harness.take_writes().pop().expect("a write");
    harness.replies.clear();
    let copied = ClientPut {
        put_id: Some((9, 1)),
        options: PutOptions { w: Quorum::One, return_body: true, ..options() },
        ..put("second")
    };
    harness.put(2, copied.clone());
    harness.commit_all();
    let (_, _, second) = harness.take_writes().pop().expect("a write");
    let Response::Put(Ok(stored)) = harness.take_response() else { panic!("the put should succeed") };
    assert_eq!(stored.object.expect("the body").siblings().len(), 2);
    harness.put(3, copied);
    let Response::Put(Ok(stored)) = harness.take_response() else { panic!("the put should succeed") };
    assert_eq!(stored.object, None);
    harness.put(4, ClientPut { context: Some(stored.context), ..put("third") });
    let (_, _, third) = harness.take_writes().pop().expect("a write");
    let third = third.object.decode().expect("an object");
    assert!(!third.versions().is_live(second.dot) && third.versions().is_live(first.dot));
}

/// Runs a chain of puts without reads, each using the context returned by the previous put, and returns the
/// context lengths.
///
/// `acknowledge` simulates how the other replicas respond to each write.
fn chain_puts(
    harness: &mut Harness,
    times: u64,
    value: &str,
    mut acknowledge: impl FnMut(&mut Harness, (NodeId, RequestId, Write)),
) -> Vec<usize> {
    let mut context = Bytes::new();
    let lengths = (0..times).map(|request_id| {
        harness.put(request_id, ClientPut { context: Some(context.clone()), ..client_put(value) });
        for write in harness.take_writes() {
            acknowledge(harness, write);
        }
        harness.commit_all();
        if harness.replies.is_empty() {
            // The put waits a bounded time for owners that the quorum does not need.
            harness.now += 200_000;
            harness.step(Input::Timer);
        }
        let Response::Put(Ok(stored)) = harness.take_response() else {
            panic!("put rejected after {request_id} puts")
        };
        context = stored.context;
        context.len()
    });
    lengths.collect()
}

/// Runs a chain of puts that all replicas acknowledge immediately, and returns the maximum context length.
fn overwrite(harness: &mut Harness, times: u64, length: usize) -> usize {
    let synced = |harness: &mut Harness, (to, id, _)| harness.acknowledge(to, id, ReplicaStatus::DoneSynced);
    chain_puts(harness, times, &"v".repeat(length), synced).into_iter().max().expect("puts")
}

/// The size of a context depends on the number of concurrent writers, not on the number or size of writes.
#[test]
fn context_length_does_not_grow_with_overwrites() {
    for (times, length) in [(12_000, 10), (300, 66_000)] {
        let mut harness = harness(3);
        let max_len = overwrite(&mut harness, times, length);
        assert!(max_len < 1_024, "{max_len} bytes after {times} puts of {length} bytes");
        harness.get(99);
        let Response::Get(Ok(found)) = harness.take_response() else { panic!("not found") };
        assert!(found.context.len() < 200 && found.object.siblings().len() == 1);
    }
}

/// A large sibling prevents the version vector entry from being raised immediately, but the context size is
/// still bounded.
#[test]
fn context_stays_short_with_large_sibling() {
    let mut harness = harness(3);
    overwrite(&mut harness, 1, 66_000);
    let max_len = overwrite(&mut harness, 500, 66_000);
    assert!(max_len < 2_048, "{max_len} bytes");
    harness.get(99);
    let Response::Get(Ok(found)) = harness.take_response() else { panic!("not found") };
    assert_eq!(found.object.siblings().len(), 2);
    assert!(found.context.len() < 2_048, "{} bytes", found.context.len());
}

/// A put carries small siblings, so that its version vector entry can be raised, but does not carry large
/// siblings.
#[test]
fn put_sends_small_siblings_but_not_large_ones() {
    for (length, is_included) in [(10, true), (66_000, false)] {
        let mut harness = harness(3);
        overwrite(&mut harness, 1, length);
        harness.put(50, client_put("beside"));
        let (_, _, write) = harness.take_writes().pop().expect("a write");
        let sent = write.object.decode().expect("an object");
        assert_eq!(sent.siblings().len() == 2, is_included, "{length} bytes");
        assert_eq!(sent.context().extra_dots().is_empty(), is_included, "{length} bytes");
    }
}

/// A context lists superseded dots until the overwrite is synced, because a power failure could restore the
/// superseded versions.
///
/// To keep the context short, a put is therefore sometimes synced regardless of the bucket's durability
/// setting.
#[test]
fn context_lists_superseded_dots_until_overwrite_is_synced() {
    for syncs in [true, false] {
        let mut harness = harness(3);
        let patch =
            PropertiesPatch { durability: Some(BucketDurability::Buffered), ..PropertiesPatch::default() };
        let scope = Harness::scope("b");
        let change = PropertiesChange::Set(patch);
        let request = ClientRequest::SetProperties { scope, change, timeout_ms: 1_000 };
        harness.step(Input::Client { request_id: ClientRequestId(77), request });
        harness.commit_all();
        // No peer confirms the property change, so let it time out.
        harness.now += 1_000_000;
        harness.step(Input::Timer);
        harness.replies.clear();
        overwrite(&mut harness, 1, 10);
        let mut synced = 0;
        let lengths = chain_puts(&mut harness, 60, "x", |harness, (to, id, write)| {
            let is_synced = syncs && write.durability == Durability::Synced;
            synced += u32::from(is_synced);
            harness.acknowledge(
                to,
                id,
                if is_synced { ReplicaStatus::DoneSynced } else { ReplicaStatus::DoneBuffered },
            );
        });
        let max_len = lengths.iter().max().copied().expect("lengths");
        if syncs {
            assert!(max_len < 1_024 && (2..20).contains(&synced), "{max_len} bytes, {synced} synced writes");
        } else {
            assert!(lengths.is_sorted() && max_len >= lengths[0] + 59 * 16, "{lengths:?}");
        }
    }
}

/// A put without siblings returns a compact context for all superseded versions, even if an owner has not
/// merged the put.
#[test]
fn context_stays_short_while_owner_is_down() {
    let mut harness = harness(3);
    let lengths = chain_puts(&mut harness, 60, "x", |harness, (to, id, _)| {
        if to == B {
            harness.acknowledge(to, id, ReplicaStatus::DoneSynced);
        }
    });
    let max_len = lengths.iter().max().copied().expect("lengths");
    assert!(max_len < 400, "{max_len} bytes");
}

/// A context lists the superseded versions that an owner may still hold. Otherwise the client's next put
/// would become their sibling on that owner.
#[test]
fn context_lists_superseded_dots_while_owner_may_hold_them() {
    let mut harness = harness(3);
    overwrite(&mut harness, 1, 10);
    let lengths = chain_puts(&mut harness, 30, "x", |harness, (to, id, _)| {
        if to == B {
            harness.acknowledge(to, id, ReplicaStatus::DoneSynced);
        }
    });
    assert!(lengths.is_sorted() && lengths[29] >= lengths[0] + 29 * 16, "{lengths:?}");
}
