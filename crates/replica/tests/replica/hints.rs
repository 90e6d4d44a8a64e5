//! Tests for storing hints for unreachable owners and delivering them later.

use bytes::Bytes;
use gramme_api::{ClientPut, ClientRequest, ClusterStatus, HashedKey, Namespace, Response, ring_slice};
use gramme_object::{Content, Key, Object, Sibling, Timestamp};
use gramme_quorum::{ActorEpoch, PutError, Quorum, ReplicaError, ReplicaPosition};
use gramme_ring::NodeId;
use gramme_ring::change::{LayoutDelta, PartitionChange, Roster};
use gramme_step::{ClientRequestId, Input, Limits, RequestId, StoredState};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    Durability, Heartbeat, Hint, HintReply, Read, ReadReplyDecoder, ReplicaStatus, RequestHeader, Write,
};

use crate::harness::*;
use crate::peers::*;

/// Returns the dot and encoded object of a version written by a remote coordinator.
pub(crate) fn version(counter: u64, value: &str) -> (Dot, Bytes) {
    let dot = Dot::new(Actor(9), counter);
    let content = Some(Content::from_body(value.as_bytes()));
    let sibling = Sibling {
        timestamp: Timestamp::from_millis(WALL_CLOCK_US / 1_000),
        write_id: counter,
        expires_at_ms: None,
        content,
        origin: Default::default(),
        strict: None,
    };
    (dot, Object::from_write(&Context::new(), dot, sibling).encode().into())
}

impl Harness {
    pub(crate) fn header_for(&self, key: &Key) -> RequestHeader {
        let partition = self.replica.layout().partition_of(PARTITIONER.hash(key.as_bytes()));
        RequestHeader { partition, ..self.header() }
    }

    /// Delivers a write for which this node acts as fallback for the owner at `replica_index`.
    pub(crate) fn receive_fallback_write(
        &mut self,
        key: &Key,
        replica_index: u8,
        (dot, object): (Dot, Bytes),
    ) {
        let header = self.header_for(key);
        let position = ReplicaPosition { set: 0, index: replica_index };
        let write = Write {
            edited: None,
            header,
            key: key.clone(),
            position,
            durability: Durability::Synced,
            dot,
            object: object.into(),
        };
        self.step(Input::Message { from: B, id: RequestId(7), message: PeerMessage::Write(write) });
    }

    fn statuses(&mut self) -> Vec<ReplicaStatus> {
        let sent = std::mem::take(&mut self.sent);
        let status = |message| match message {
            PeerMessage::WriteReply(reply) => Some(reply.header.status),
            PeerMessage::HintReply(reply) => Some(reply.header.status),
            _ => None,
        };
        sent.into_iter().filter_map(|(.., message)| status(message)).collect()
    }

    /// Drains the sent messages and returns the hints among them.
    pub(crate) fn take_sent_hints(&mut self) -> Vec<(NodeId, RequestId, Bytes)> {
        let sent = std::mem::take(&mut self.sent);
        let hints = sent.into_iter().filter_map(|(to, id, message)| match message {
            PeerMessage::Hint(hint) => Some((to, id, hint.object.to_bytes())),
            _ => None,
        });
        hints.collect()
    }

    pub(crate) fn reply_to_hint(&mut self, from: NodeId, id: RequestId, status: ReplicaStatus) {
        let reply = HintReply { header: header(status), missing_layers: Vec::new() };
        self.step(Input::Message { from, id, message: PeerMessage::HintReply(reply) });
    }

    pub(crate) fn status(&mut self) -> ClusterStatus {
        self.replies.clear();
        self.step(Input::Client { request_id: ClientRequestId(90), request: ClientRequest::Status });
        let Response::Status(status) = self.take_response() else { panic!("a status") };
        *status
    }

    /// Returns the hint targets in the next heartbeat to `node`.
    fn reported_hint_targets(&mut self, node: NodeId) -> Vec<NodeId> {
        self.next_heartbeat(node).hint_targets
    }

    fn next_heartbeat(&mut self, node: NodeId) -> Heartbeat {
        let earlier = std::mem::take(&mut self.sent);
        let deadline = self.now + SECOND;
        while self.timer <= deadline {
            self.now = self.timer.max(self.now + 1);
            self.step(Input::Timer);
        }
        let heartbeats = std::mem::replace(&mut self.sent, earlier).into_iter().filter_map(
            |(to, _, message)| match message {
                PeerMessage::Heartbeat(heartbeat) if to == node => Some(*heartbeat),
                _ => None,
            },
        );
        heartbeats.last().expect("a heartbeat")
    }

    fn hint_backlog(&mut self, node: NodeId) -> (u64, u64) {
        let status = self.status();
        let member = status.nodes.iter().find(|status| status.id == node).expect("a member");
        (member.hints.summary.count, member.hints.bytes)
    }

    fn read_as_peer(&mut self, key: &Key) -> Object {
        self.sent.clear();
        let read = Read { header: self.header_for(key), key: key.clone(), omit_above_bytes: 0, extras: None };
        self.step(Input::Message { from: B, id: RequestId(8), message: PeerMessage::Read(read) });
        let replies = self.sent.iter().filter_map(|(.., message)| match message {
            PeerMessage::ReadReply(reply) => Some(reply),
            _ => None,
        });
        let reply = replies.last().expect("a reply");
        assert_eq!(reply.header.status, ReplicaStatus::DoneSynced);
        ReadReplyDecoder::default()
            .decode(reply.clone())
            .0
            .expect("an object")
            .complete()
            .expect("all values")
    }
}

#[test]
fn fallback_stores_hint_separately_and_serves_reads_from_it() {
    let mut harness = harness(8);
    let key = harness.foreign_key();
    let owner = harness.owners_of(&key)[1];
    harness.receive_fallback_write(&key, 1, version(1, "x"));
    assert_eq!(harness.statuses(), [], "the hint is not durable yet");
    harness.commit_all();
    assert_eq!(harness.statuses(), [ReplicaStatus::DoneSynced]);
    assert_eq!(
        harness.hints.keys().map(|hashed_key| hashed_key.namespace).collect::<Vec<_>>(),
        [Namespace::Hints(owner)]
    );
    assert!(harness.objects.is_empty());
    let bytes = version(1, "x").1.len() as u64;
    assert_eq!(harness.hint_backlog(owner), (1, bytes));
    assert_eq!(harness.replica.stats().keys, 0, "a hint does not count as a key of this node");
    // A hint for a different replica index is a separate row, and a read returns both.
    harness.receive_fallback_write(&key, 2, version(2, "y"));
    harness.commit_all();
    assert_eq!((harness.hints.len(), harness.read_as_peer(&key).siblings().len()), (2, 2));
    // A replica index that does not exist is rejected.
    harness.sent.clear();
    harness.receive_fallback_write(&key, 3, version(3, "z"));
    assert_eq!(harness.statuses(), [ReplicaStatus::NotOwner]);
}

#[test]
fn unreadable_hint_is_disk_error_not_missing_key() {
    let mut harness = harness(8);
    let key = harness.foreign_key();
    for replica_index in [0, 1] {
        harness.receive_fallback_write(&key, replica_index, version(1, "x"));
    }
    harness.commit_all();
    let mut reopened = start_harness(8, recovered(&harness), LIMITS);
    reopened.hints = harness.hints.clone();
    reopened.verify_startup();
    reopened.hints.values_mut().next().expect("a row").clone_from(&Bytes::from_static(b"damaged"));
    let read =
        Read { header: reopened.header_for(&key), key: key.clone(), omit_above_bytes: 0, extras: None };
    reopened.step(Input::Message { from: B, id: RequestId(8), message: PeerMessage::Read(read) });
    let statuses = reopened.sent.iter().filter_map(|(.., message)| match message {
        PeerMessage::ReadReply(reply) => Some(reply.header.status),
        _ => None,
    });
    assert_eq!(statuses.collect::<Vec<_>>(), [ReplicaStatus::DiskError]);
}

#[test]
fn hint_is_deleted_only_after_owner_syncs_it() {
    let mut harness = harness(8);
    let key = harness.foreign_key();
    let owner = harness.owners_of(&key)[0];
    harness.receive_fallback_write(&key, 0, version(1, "x"));
    harness.commit_all();
    harness.sent.clear();
    harness.step(Input::PeerUp(owner));
    let [(to, id, object)] = &harness.take_sent_hints()[..] else { panic!("exactly one hint") };
    assert_eq!((*to, object), (owner, &version(1, "x").1));
    // The hint is kept after errors and after a buffered write, and deleted once the owner has synced it.
    let mut id = *id;
    for status in [ReplicaStatus::Overloaded, ReplicaStatus::Recovering, ReplicaStatus::DoneBuffered] {
        harness.reply_to_hint(owner, id, status);
        harness.commit_all();
        assert_eq!(harness.hint_backlog(owner).0, 1, "{status:?}");
        harness.step(Input::PeerUp(owner));
        harness.advance(crate::peers::SECOND / 2);
        id = harness.take_sent_hints()[0].1;
    }
    harness.reply_to_hint(owner, id, ReplicaStatus::DoneSynced);
    harness.commit_all();
    assert_eq!((harness.hint_backlog(owner), harness.hints.len()), ((0, 0), 0));
    assert!(harness.read_as_peer(&key).siblings().is_empty());
    assert_eq!(harness.replica.stats().hints_delivered, 1);
}

/// A backup waits for this confirmation. It uses the recipient's monotonic clock, which is an hour ahead here.
#[test]
fn handoff_is_confirmed_only_up_to_oldest_hint() {
    let mut harness = harness(8);
    harness.connect();
    let key = harness.foreign_key();
    let owner = harness.owners_of(&key)[0];
    let is_confirmed = |harness: &mut Harness| {
        let monotonic_us = harness.now + 3_600 * SECOND;
        harness.heartbeat_from(B, Heartbeat { monotonic_us, ..default_heartbeat() });
        harness.next_heartbeat(B).echo.expect("an echo").handoff_confirmed_us >= monotonic_us
    };
    assert!(is_confirmed(&mut harness));
    harness.now += 1_000;
    harness.receive_fallback_write(&key, 0, version(1, "x"));
    harness.commit_all();
    assert!(!is_confirmed(&mut harness));
    harness.step(Input::PeerUp(owner));
    let id = harness.take_sent_hints().last().expect("a hint").1;
    harness.reply_to_hint(owner, id, ReplicaStatus::DoneSynced);
    harness.commit_all();
    assert!(is_confirmed(&mut harness));
}

#[test]
fn hint_changed_during_handoff_is_sent_again() {
    let mut harness = harness(8);
    let key = harness.foreign_key();
    let owner = harness.owners_of(&key)[0];
    harness.receive_fallback_write(&key, 0, version(1, "x"));
    harness.commit_all();
    harness.sent.clear();
    harness.step(Input::PeerUp(owner));
    let (_, id, _) = harness.take_sent_hints().pop().expect("a hint");
    harness.receive_fallback_write(&key, 0, version(2, "y"));
    harness.reply_to_hint(owner, id, ReplicaStatus::DoneSynced);
    harness.commit_all();
    assert_eq!(harness.hint_backlog(owner).0, 1);
    harness.sent.clear();
    harness.step(Input::PeerUp(owner));
    let (_, _, object) = harness.take_sent_hints().pop().expect("a hint");
    assert_eq!(Object::decode(&object).expect("an object").siblings().len(), 2);
}

/// A recovering node waits only for the hints that were stored before its data loss was detected.
///
/// The key is written continuously, so some hint is always pending.
#[test]
fn recovery_waits_only_for_hints_older_than_data_loss() {
    let mut harness = harness(8);
    let key = harness.foreign_key();
    let owners = harness.owners_of(&key);
    let owner = owners[0];
    let recovering_node = owners[1];
    harness.step(Input::PeerUp(recovering_node));
    harness.receive_fallback_write(&key, 0, version(1, "x"));
    harness.commit_all();
    harness.now += SECOND;
    let properties = harness.replica.properties_digest();
    let wall_clock_us = WALL_CLOCK_US + harness.now;
    let heartbeat = Heartbeat { properties, wall_clock_us, boot: 99, process: 99, ..default_heartbeat() };
    harness.step(Input::Message {
        from: recovering_node,
        id: RequestId(1),
        message: PeerMessage::Heartbeat(Box::new(heartbeat.clone())),
    });
    // The node has now detected its disk loss. All its later acknowledgements belong to a later run.
    let heartbeat = Heartbeat { boot: 100, data_loss_count: 1, ..heartbeat };
    harness.step(Input::Message {
        from: recovering_node,
        id: RequestId(1),
        message: PeerMessage::Heartbeat(Box::new(heartbeat.clone())),
    });
    assert_eq!(harness.reported_hint_targets(recovering_node), [owner]);
    harness.sent.clear();
    harness.step(Input::PeerUp(owner));
    let (_, id, _) = harness.take_sent_hints().pop().expect("a hint");
    harness.receive_fallback_write(&key, 0, version(2, "y"));
    assert_eq!(harness.reported_hint_targets(recovering_node), [owner], "the hint may not have arrived");
    harness.reply_to_hint(owner, id, ReplicaStatus::DoneSynced);
    harness.commit_all();
    assert_eq!(harness.hint_backlog(owner).0, 1);
    // Acknowledgements now include the start time of the recovering node's run, so its older acknowledgements
    // cannot count toward the same quorum.
    let replies = harness.sent.iter().filter_map(|(.., message)| match message {
        PeerMessage::WriteReply(reply) => Some(&reply.header.known_epochs),
        _ => None,
    });
    let start = ActorEpoch { actor: None, started_at_us: 100 };
    assert!(
        replies.last().is_some_and(|known| known.contains(&(recovering_node, start))),
        "{:?}",
        harness.sent
    );
    assert_eq!(harness.reported_hint_targets(recovering_node), []);
    // A second data loss, this time from corrupt rows, is handled like the first.
    let lost = |boot, data_loss_count| {
        PeerMessage::Heartbeat(Box::new(Heartbeat { boot, data_loss_count, ..heartbeat.clone() }))
    };
    harness.step(Input::Message { from: recovering_node, id: RequestId(2), message: lost(101, 2) });
    assert_eq!(harness.reported_hint_targets(recovering_node), [owner]);
    harness.step(Input::PeerDown(owner));
    harness.sent.clear();
    harness.step(Input::PeerUp(owner));
    let (_, id, _) = harness.take_sent_hints().pop().expect("a hint");
    harness.receive_fallback_write(&key, 0, version(3, "z"));
    harness.reply_to_hint(owner, id, ReplicaStatus::DoneSynced);
    harness.commit_all();
    assert_eq!(harness.reported_hint_targets(recovering_node), []);
    harness.step(Input::Message { from: recovering_node, id: RequestId(2), message: lost(100, 1) });
    assert_eq!(harness.reported_hint_targets(recovering_node), [], "an outdated heartbeat is ignored");
}

/// An owner that is not quorum-eligible still acknowledges a hint once the hint is synced.
#[test]
fn unverified_owner_acknowledges_hint_once_synced() {
    // No peer has sent a heartbeat in this run, so the node is unverified.
    let mut harness = start_harness(3, StoredState::default(), LIMITS);
    let hint = Hint { header: harness.header(), key: key(), object: version(1, "x").1.into() };
    harness.step(Input::Message { from: B, id: RequestId(5), message: PeerMessage::Hint(hint) });
    harness.write_all();
    assert_eq!(harness.statuses(), []);
    harness.commit_all();
    assert_eq!(harness.statuses(), [ReplicaStatus::DoneSynced]);
    assert_eq!(harness.objects.len(), 1);
}

#[test]
fn hint_for_unowned_partition_is_rejected() {
    let mut harness = harness(8);
    let key = harness.foreign_key();
    let hint = Hint { header: harness.header_for(&key), key, object: version(1, "x").1.into() };
    harness.step(Input::Message { from: B, id: RequestId(5), message: PeerMessage::Hint(hint) });
    assert_eq!(harness.statuses(), [ReplicaStatus::NotOwner]);
}

/// A leaving member rejects new hints, because it may already have reported that its handoff is complete and
/// be removed as a result.
#[test]
fn leaving_member_accepts_no_new_hints() {
    let mut harness = harness(8);
    let key = harness.foreign_key();
    let layout = gramme_ring::Layout::clone(&harness.replica.layout());
    let roster = Roster { leaving: vec![LOCAL_ID], ..layout.roster().clone() };
    let leaving = layout
        .apply(&LayoutDelta { roster: Some(roster), ..layout.empty_delta() })
        .expect("the delta should apply");
    harness.receive_layout(B, leaving);
    harness.commit_all();
    harness.sent.clear();
    harness.receive_fallback_write(&key, 0, version(1, "x"));
    assert_eq!(harness.statuses(), [ReplicaStatus::HintsFull]);
    // The member does not coordinate puts as a fallback either.
    let put = ClientPut { key, options: PutOptions { w: Quorum::One, ..options() }, ..client_put("y") };
    harness.put(1, put);
    harness.commit_all();
    assert!(
        matches!(harness.take_response(), Response::Put(Err(PutError::NoCoordinator(_)))),
        "{:?}",
        harness.replies
    );
    assert!(harness.hints.is_empty());
}

#[test]
fn hints_are_bounded_for_each_owner() {
    let bytes = version(1, "x").1.len() as u64;
    let mut harness = start_harness(8, StoredState::default(), Limits { hint_bytes: bytes, ..LIMITS });
    harness.verify_startup();
    let key = harness.foreign_key();
    harness.receive_fallback_write(&key, 0, version(1, "x"));
    harness.receive_fallback_write(&key, 0, version(2, "y"));
    // Each owner has a separate limit.
    harness.receive_fallback_write(&key, 1, version(2, "y"));
    harness.commit_all();
    assert_eq!(
        harness.statuses(),
        [ReplicaStatus::HintsFull, ReplicaStatus::DoneSynced, ReplicaStatus::DoneSynced]
    );
    assert_eq!(harness.replica.stats().hints_over_limit, 1);
}

fn recovered(harness: &Harness) -> StoredState {
    let mut recovered = StoredState { hints: Some(Default::default()), ..harness.disk.clone() };
    for (hashed_key, stored) in &harness.hints {
        let Namespace::Hints(target) = hashed_key.namespace else { continue };
        let object = Object::decode(stored).expect("an object");
        let digest =
            gramme_merkle::Digest::new(hashed_key.key.as_bytes(), &gramme_object::clock_bytes(&object));
        let sum = (target, ring_slice(hashed_key.hash));
        recovered.hints.get_or_insert_default().entry(sum).or_default().replace(None, Some(digest));
    }
    recovered
}

#[test]
fn startup_counts_hints_and_reports_lost_ones() {
    let mut harness = harness(8);
    let key = harness.foreign_key();
    let owner = harness.owners_of(&key)[0];
    harness.receive_fallback_write(&key, 0, version(1, "x"));
    harness.commit_all();
    let mut reopened = start_harness(8, recovered(&harness), LIMITS);
    assert_eq!(
        (reopened.hint_backlog(owner), reopened.replica.stats().hints_lost),
        (harness.hint_backlog(owner), 0)
    );
    harness.hints.clear();
    // A lost hint is only one of several replicas, like a lost disk, so the node keeps serving requests.
    let mut reopened = start_harness(8, recovered(&harness), LIMITS);
    assert_eq!((reopened.hint_backlog(owner).0, reopened.replica.stats().hints_lost), (0, 1));
    // The next startup uses the stored totals instead of counting hints.
    reopened.commit_all();
    let mut later = start_harness(8, StoredState { hints: None, ..reopened.disk.clone() }, LIMITS);
    assert_eq!((later.hint_backlog(owner).0, later.replica.stats().hints_lost), (0, 0));
}

/// An unverified fallback stores a hint, but its acknowledgement does not count, because its data directory
/// may have been rolled back.
#[test]
fn unverified_fallback_stores_hint_but_reports_unverified() {
    let mut harness = start_harness(8, StoredState::default(), LIMITS);
    let key = harness.foreign_key();
    harness.receive_fallback_write(&key, 0, version(1, "x"));
    harness.commit_all();
    assert_eq!(harness.statuses(), [ReplicaStatus::Unverified]);
    assert_eq!(harness.hints.len(), 1, "the hint is still stored");
}

#[test]
fn fallback_coordinates_put_if_no_owner_is_reachable() {
    let (mut harness, key, others) = without_owners();
    let owners = harness.owners_of(&key);
    harness.sent.clear();
    harness.put(1, ClientPut { key: key.clone(), ..client_put("x") });
    let writes = harness.take_writes();
    let writes_to = |to: NodeId| writes.iter().filter(|(node, ..)| *node == to).count();
    // This node is the fallback for replica index 0, and two more nodes cover indexes 1 and 2.
    let fallbacks: Vec<_> = writes.iter().filter(|(to, ..)| others.contains(to)).collect();
    assert_eq!(fallbacks.iter().map(|(.., write)| write.position.index).collect::<Vec<_>>(), [1, 2]);
    assert!(owners.iter().all(|owner| writes_to(*owner) == 1), "the write is also sent to the owners");
    harness.commit_all();
    let to = fallbacks[0].0;
    let id = fallbacks[0].1;
    harness.acknowledge(to, id, ReplicaStatus::DoneSynced);
    let Response::Put(Ok(stored)) = harness.take_response() else { panic!("the put should succeed") };
    assert_eq!((stored.receipt.acks, stored.receipt.primaries, stored.receipt.fallbacks), (2, 0, 2));
    assert_eq!(harness.hint_backlog(owners[0]).0, 1);
    // A put with a primary quorum needs an owner, and none is reachable.
    harness.put(
        2,
        ClientPut {
            key: key.clone(),
            options: PutOptions { sloppy: Some(false), ..options() },
            ..client_put("y")
        },
    );
    let forwards = harness.sent.iter().filter(|(.., message)| message.name() == "Forward").count();
    assert_eq!(forwards, 1, "the put is forwarded only to an owner");
}

/// A fallback uses a new actor after delivering a hint, so that its next write does not cover the delivered
/// versions, which it no longer has.
#[test]
fn fallback_uses_new_actor_after_hint_delivery() {
    let mut harness = harness(8);
    let key = harness.foreign_key();
    let owner = harness.owners_of(&key)[0];
    let mut dots = Vec::new();
    for request_id in 1..=3 {
        harness.put(
            request_id,
            ClientPut {
                key: key.clone(),
                options: PutOptions { w: Quorum::One, ..options() },
                ..client_put("x")
            },
        );
        harness.commit_all();
        harness.replies.clear();
        let (.., write) = harness.take_writes().pop().expect("a write");
        dots.push(write.dot);
        if request_id == 2 {
            let hashed_key = harness.hints.keys().next().expect("a hint").clone();
            assert_eq!(hashed_key.namespace, Namespace::Hints(owner));
            harness.step(Input::PeerUp(owner));
            let (_, id, _) = harness.take_sent_hints().pop().expect("a hint");
            harness.reply_to_hint(owner, id, ReplicaStatus::DoneSynced);
            harness.step(Input::PeerDown(owner));
            harness.commit_all();
        }
    }
    assert_eq!(dots[0].actor, dots[1].actor);
    assert_ne!(dots[1].actor, dots[2].actor);
    let stored = harness.hints.values().next().expect("a hint for the third put");
    let object = Object::decode(stored).expect("an object");
    assert!(dots[..2].iter().all(|dot| !object.context().covers(*dot)), "{object:?}");
}

#[test]
fn write_is_sent_to_suspect_owner_and_fallback() {
    let mut harness = harness(8);
    harness.connect();
    let others: Vec<_> = harness.owners_of(&key()).into_iter().filter(|owner| *owner != LOCAL_ID).collect();
    harness.put(1, client_put("x"));
    let before = harness.take_writes();
    assert_eq!(before.len(), 2);
    harness.step(Input::PeerSuspect(others[0]));
    let [(to, id, write)] = &harness.take_writes()[..] else { panic!("exactly one more write") };
    assert!(!others.contains(to));
    assert_eq!(harness.owners_of(&key())[usize::from(write.position.index)], others[0]);
    harness.commit_all();
    harness.acknowledge(*to, *id, ReplicaStatus::DoneSynced);
    let Response::Put(Ok(stored)) = harness.take_response() else { panic!("the put should succeed") };
    assert_eq!((stored.receipt.primaries, stored.receipt.fallbacks), (1, 1));
    // The next put uses a fallback immediately.
    harness.put(2, client_put("y"));
    assert_eq!(harness.take_writes().len(), 3);
}

#[test]
fn put_with_primary_quorum_uses_no_fallbacks() {
    let mut harness = harness(8);
    harness.connect();
    harness.put(1, ClientPut { options: PutOptions { sloppy: Some(false), ..options() }, ..client_put("x") });
    let writes = harness.take_writes();
    harness.commit_all();
    for (to, id, _) in &writes {
        harness.step(Input::Undelivered { to: *to, id: *id, busy: false });
    }
    assert!(harness.take_writes().is_empty());
    let Response::Put(Err(PutError::Unavailable(not_met))) = harness.take_response() else {
        panic!("the put should fail as unavailable")
    };
    assert!(not_met.failed.iter().all(|(_, failure)| *failure == ReplicaError::Down));
}

#[test]
fn hint_rejected_as_stale_is_resent_at_new_epoch() {
    let mut harness = harness(8);
    let key = harness.foreign_key();
    let owner = harness.owners_of(&key)[0];
    harness.receive_fallback_write(&key, 0, version(1, "x"));
    harness.commit_all();
    harness.sent.clear();
    harness.step(Input::PeerUp(owner));
    let (_, id, _) = harness.take_sent_hints().pop().expect("a hint");
    let header =
        gramme_wire::peer::ReplyHeader { epoch: LayoutId::new(1, 2), ..header(ReplicaStatus::StaleEpoch) };
    harness.step(Input::Message {
        from: owner,
        id,
        message: PeerMessage::HintReply(HintReply { header, missing_layers: Vec::new() }),
    });
    assert!(
        harness
            .sent
            .iter()
            .any(|(to, _, message)| *to == owner && matches!(message, PeerMessage::GetLayout(_)))
    );
    let later = harness.layout_with_rotated_owners(harness.partition_of(&key));
    harness.receive_layout(owner, later);
    harness.advance(crate::peers::SECOND / 2);
    let epochs = harness.sent.iter().filter_map(|(.., message)| match message {
        PeerMessage::Hint(hint) => Some(hint.header.epoch),
        _ => None,
    });
    assert_eq!(epochs.collect::<Vec<_>>(), [LayoutId::new(1, 2)]);
}

#[test]
fn handoff_resumes_immediately_after_reconnect() {
    let mut harness = harness(8);
    let key = harness.foreign_key();
    let owner = harness.owners_of(&key)[0];
    harness.receive_fallback_write(&key, 0, version(1, "x"));
    harness.commit_all();
    harness.step(Input::PeerUp(owner));
    harness.step(Input::PeerDown(owner));
    harness.sent.clear();
    harness.step(Input::PeerUp(owner));
    assert_eq!(harness.take_sent_hints().len(), 1);
}

/// The number of fallback attempts is bounded, because trying every node would not help if all disks are
/// full.
#[test]
fn write_limits_fallback_attempts_to_twice_owner_count() {
    let mut harness = harness(16);
    harness.connect();
    let owners = harness.owners_of(&key());
    harness.put(1, client_put("x"));
    harness.commit_all();
    let mut sent = 0;
    loop {
        let writes = harness.take_writes();
        if writes.is_empty() {
            break;
        }
        for (to, id, _) in writes {
            sent += usize::from(!owners.contains(&to));
            harness.acknowledge(to, id, ReplicaStatus::HintsFull);
        }
    }
    assert_eq!(sent, 6, "twice the number of owners");
}

/// A fallback that is restored from a VM snapshot uses a new actor. Its memory was rolled back too, so its
/// next dot may already be in use.
#[test]
fn fallback_restored_from_snapshot_uses_new_actor() {
    let (mut harness, key, others) = without_owners();
    let put = ClientPut {
        key: key.clone(),
        options: PutOptions { w: Quorum::One, ..options() },
        ..client_put("x")
    };
    harness.sent.clear();
    harness.put(1, put.clone());
    let before = harness.take_writes().pop().expect("a write").2.dot;
    harness.commit_all();
    let heartbeat = harness.sent_heartbeat(others[0]);
    let beyond = harness.signed_position(&heartbeat, 100);
    harness.receive_heartbeat(others[0], Some(beyond), WALL_CLOCK_US + harness.now);
    harness.commit_all();
    // The node assigns no dots while it may be missing some of its own writes.
    harness.replies.clear();
    harness.put(2, put.clone());
    assert!(matches!(harness.take_response(), Response::Put(Err(PutError::NoCoordinator(_)))));
    harness.step(Input::Client { request_id: ClientRequestId(3), request: ClientRequest::AcceptDataLoss });
    harness.sent.clear();
    harness.put(4, put);
    let after = harness.take_writes().pop().expect("a write").2.dot;
    assert_ne!(before.actor, after.actor);
}

/// An acknowledgement omits the actor epochs of fallbacks, which would otherwise accumulate in every reply.
#[test]
fn acknowledgement_lists_actor_epochs_of_owners_only() {
    let mut harness = harness(8);
    harness.connect();
    let owners = harness.owners_of(&key());
    let others: Vec<_> = owners.iter().copied().filter(|owner| *owner != LOCAL_ID).collect();
    harness.step(Input::PeerDown(others[0]));
    harness.sent.clear();
    harness.put(1, client_put("x"));
    harness.commit_all();
    for (to, id, _) in harness.take_writes() {
        let actor_epoch = gramme_quorum::ActorEpoch { actor: Some(Actor(to.0)), started_at_us: 5 };
        let header = gramme_wire::peer::ReplyHeader { actor_epoch, ..header(ReplicaStatus::DoneSynced) };
        let reply = gramme_wire::peer::WriteReply {
            header,
            position: ReplicaPosition::default(),
            superseded: Vec::new(),
            object: Default::default(),
            missing_layers: Vec::new(),
        };
        harness.step(Input::Message { from: to, id, message: PeerMessage::WriteReply(reply) });
    }
    harness.sent.clear();
    harness.write_from(others[1], Dot::new(Actor(2), 1), Context::new());
    harness.commit_all();
    let known = harness.sent.iter().find_map(|(.., message)| match message {
        PeerMessage::WriteReply(reply) => Some(reply.header.known_epochs.clone()),
        _ => None,
    });
    let known: Vec<NodeId> = known.expect("a reply").into_iter().map(|(node, _)| node).collect();
    assert!(!known.is_empty() && known.iter().all(|node| owners.contains(node)), "{known:?} {owners:?}");
}

/// Returns a node that stores a hint for an owner and has since replaced that owner.
fn with_hint_for_former_owner() -> (Harness, Key, HashedKey, Vec<NodeId>) {
    let mut harness = harness(8);
    let key = harness.foreign_key();
    let owners = harness.owners_of(&key);
    harness.receive_fallback_write(&key, 0, version(1, "x"));
    harness.commit_all();
    let hashed_key = harness.hints.keys().next().expect("a stored hint").clone();
    assert_eq!(hashed_key.namespace, Namespace::Hints(owners[0]));
    let others = vec![owners[1], owners[2]];
    let to = vec![LOCAL_ID, owners[1], owners[2]];
    for step in [PartitionChange::Start(to), PartitionChange::Advance, PartitionChange::Advance] {
        let layout = harness.layout_after(vec![(hashed_key.partition.prefix, step)]);
        harness.receive_layout(B, layout);
        harness.commit_all();
    }
    harness.sent.clear();
    for node in 2..=8 {
        harness.step(Input::PeerUp(NodeId(node)));
    }
    (harness, key, hashed_key, others)
}

#[test]
fn hint_for_former_owner_is_delivered_to_all_new_owners() {
    let (mut harness, key, hashed_key, others) = with_hint_for_former_owner();
    harness.commit_all();
    let sent_hints = harness.take_sent_hints();
    let to: Vec<NodeId> = sent_hints.iter().map(|(to, ..)| *to).collect();
    assert_eq!(to, others);
    assert!(harness.objects.contains_key(&key), "this node is an owner, too");
    harness.reply_to_hint(sent_hints[0].0, sent_hints[0].1, ReplicaStatus::DoneSynced);
    harness.commit_all();
    assert!(harness.hints.contains_key(&hashed_key), "one owner has not responded");
    harness.reply_to_hint(sent_hints[1].0, sent_hints[1].1, ReplicaStatus::DoneSynced);
    harness.commit_all();
    assert!(!harness.hints.contains_key(&hashed_key));
}

#[test]
fn delivery_for_former_owner_fails_when_recipients_disconnect() {
    let (mut harness, _, hashed_key, others) = with_hint_for_former_owner();
    harness.commit_all();
    for owner in others {
        harness.step(Input::PeerDown(owner));
    }
    assert_eq!(harness.replica.stats().hint_delivery_failures, 1);
    assert!(harness.hints.contains_key(&hashed_key));
}
