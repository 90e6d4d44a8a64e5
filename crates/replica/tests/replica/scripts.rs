//! Tests for scripts, which run outside the state machine while the key and the cluster may change.

use gramme_api::{ClientPut, Response};
use gramme_object::{
    Command, Content, Expiry, Key, MutationError, Object, Program, REDIS_TYPE, Reply, Script, Sibling,
    Timestamp, Value,
};
use gramme_quorum::{PutError, ReplicaPosition};
use gramme_step::{ClientRequestId, Input, RequestId, ScriptJob, ScriptResult};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Durability, ReplicaStatus, RequestHeader, Write};

use crate::harness::*;
use crate::peers::*;

/// Returns a put with a script. In these tests, every script increments the key.
pub(crate) fn script() -> ClientPut {
    let script = Script {
        can_lock: false,
        program: Program::Transaction {
            commands: Vec::new(),
            version: gramme_object::RequiredVersion::default(),
        },
        is_resp3: false,
        client: gramme_object::ScriptClient::default(),
    };
    commands(vec![Command::Script(script)])
}

/// Returns a put without scripts that is too large to run within a step.
fn bulk_write() -> ClientPut {
    let members = (0..2_000).map(|number| bytes::Bytes::from(format!("{number:0200}")));
    commands(vec![Command::AddMembers(members.collect())])
}

/// Returns the key's first owner, and the job of `put`, which is running there as request 1.
fn running(put: ClientPut) -> (Harness, ScriptJob) {
    let mut harness = with_owners([LOCAL_ID, B, C]);
    harness.put(1, put);
    let job = harness.take_job();
    (harness, job)
}

impl Harness {
    fn take_job(&mut self) -> ScriptJob {
        assert_eq!(self.script_jobs.len(), 1, "{:?}", self.replies);
        self.script_jobs.remove(0)
    }

    fn finish_job(&mut self, job: ScriptJob) {
        let ScriptJob { put, key, mutation, write, .. } = job;
        let outcome = write.run_all(&mutation, |_, write| {
            write.run(&INCREMENT).expect("the key should be a counter");
            Ok(Vec::new())
        });
        let result = ScriptResult { put, key, outcome: outcome.map_err(PutError::from) };
        self.step(Input::ScriptsFinished(Box::new(result)));
    }

    /// Acknowledges all sent writes, and starts the key's next batch. Returns the number of writes per replica.
    fn replicate(&mut self) -> usize {
        let writes = self.take_writes();
        self.commit_all();
        for (to, id, _) in &writes {
            self.acknowledge(*to, *id, ReplicaStatus::DoneSynced);
        }
        self.step(Input::Timer);
        writes.iter().filter(|(to, ..)| *to == B).count()
    }

    /// Delivers B's write number `counter`, which sets or deletes the key now and supersedes B's earlier writes.
    fn overwrite_from_peer(&mut self, counter: u64, value: Option<&str>) {
        let sibling = Sibling {
            timestamp: Timestamp::from_millis((WALL_CLOCK_US + self.now) / 1_000),
            write_id: counter,
            expires_at_ms: None,
            content: value.map(|value| Content::from_body(value.as_bytes())),
            origin: None,
            strict: None,
        };
        let read: Context = (1..counter).map(|earlier| Dot::new(Actor(2), earlier)).collect();
        let key = crdt_key();
        let dot = Dot::new(Actor(2), counter);
        let header = RequestHeader { partition: self.partition_of(&key), ..self.header() };
        let position = ReplicaPosition::default();
        let object = Object::from_write(&read, dot, sibling).encode();
        let write = Write {
            edited: None,
            header,
            key,
            position,
            durability: Durability::Synced,
            dot,
            object: object.into(),
        };
        self.step(Input::Message { from: B, id: RequestId(77), message: PeerMessage::Write(write) });
        self.commit_all();
    }

    fn assert_string(&mut self, expected: &str) {
        self.replies.clear();
        self.step(Input::Client { request_id: ClientRequestId(9), request: get_request(crdt_key()) });
        let Response::Get(Ok(found)) = self.take_response() else { panic!("the get should succeed") };
        let value = found.object.contents().next().map(gramme_object::Content::value);
        let Some(Value::String(content)) = value else { panic!("not a string: {value:?}") };
        assert_eq!(content.as_body(), expected.as_bytes());
    }
}

#[test]
fn waiting_scripts_and_commands_share_one_write() {
    let (mut harness, job) = running(script());
    harness.put(2, script());
    harness.put(3, commands(vec![INCREMENT]));
    harness.put(4, script());
    harness.finish_job(job);
    assert_eq!(harness.replicate(), 1);
    let batch = harness.take_job();
    harness.finish_job(batch);
    assert_eq!(harness.replicate(), 1);
    assert_eq!(harness.replies.len(), 4);
    let (ClientRequestId(3), Response::Put(Ok(stored))) = &harness.replies[2] else {
        panic!("{:?}", harness.replies)
    };
    assert_eq!(stored.replies, [Ok(Reply::Number(3))]);
    harness.assert_string("4");
}

/// The puts that cannot join a batch must not run between a script's read and its write either.
#[test]
fn other_puts_wait_for_running_script() {
    let (mut harness, job) = running(script());
    harness.put(2, commands(vec![Command::set(Content::from_body(b"7"), Expiry::Never)]));
    assert!(harness.take_writes().is_empty());
    harness.finish_job(job);
    assert_eq!(harness.replicate(), 2);
    harness.assert_string("7");
}

#[test]
fn failed_script_changes_nothing_and_unlocks_key() {
    let (mut harness, ScriptJob { put, key, .. }) = running(script());
    harness.put(2, commands(vec![INCREMENT]));
    let outcome = Err(MutationError::ScriptTimeout { limit_ms: 1 }.into());
    harness.step(Input::ScriptsFinished(Box::new(ScriptResult { put, key, outcome })));
    assert!(matches!(harness.take_response(), Response::Put(Err(PutError::Rejected(_)))));
    harness.step(Input::Timer);
    assert_eq!(harness.replicate(), 1);
    harness.assert_string("1");
}

/// The script's write has the timestamp of its start, so the replica's write is the later one.
#[test]
fn replica_write_does_not_wait_for_script() {
    let (mut harness, job) = running(script());
    harness.now += 10_000;
    harness.overwrite_from_peer(1, Some("7"));
    assert!(harness.sent.iter().any(|(to, _, message)| *to == B && message.name() == "WriteReply"));
    harness.now += 10_000;
    harness.finish_job(job);
    assert_eq!(harness.replicate(), 1);
    assert!(matches!(harness.take_response(), Response::Put(Ok(_))));
    harness.assert_string("7");
}

#[test]
fn script_runs_again_after_layout_change() {
    let (mut harness, job) = running(script());
    let rotated = harness.layout_with_rotated_owners(harness.partition_of(&crdt_key()));
    harness.receive_layout(B, rotated);
    harness.commit_all();
    assert!(harness.script_jobs.is_empty(), "the key is still locked");
    harness.finish_job(job);
    assert!(harness.take_writes().is_empty());
    let mut again = harness.take_job();
    assert!(again.write.read().is_none());
    harness.finish_job(again);
    assert_eq!(harness.take_writes().len(), 2);
}

#[test]
fn script_is_left_to_next_owner_after_data_loss() {
    let (mut harness, job) = running(script());
    harness.lose_data();
    harness.finish_job(job);
    assert!(matches!(harness.take_forwards()[..], [(B, _)]), "{:?}", harness.replies);
    assert!(harness.take_writes().is_empty());
}

/// The result of the first run would bring back the deleted value, because its tombstone is gone.
#[test]
fn script_runs_again_after_key_is_collected() {
    let mut harness = with_owners([LOCAL_ID, B, C]);
    harness.overwrite_from_peer(1, Some("7"));
    harness.put(1, ClientPut { options: PutOptions { timeout_ms: 600_000, ..options() }, ..script() });
    let job = harness.take_job();
    harness.now += 10_000;
    harness.overwrite_from_peer(2, None);
    harness.drive(120 * SECOND, |_, _, message| match message {
        PeerMessage::Roots(roots) => Some(same_roots_reply(roots, &seen_up_to(Actor(2), 2))),
        _ => None,
    });
    assert!(!harness.objects.contains_key(&crdt_key()));
    harness.finish_job(job);
    assert!(harness.take_writes().is_empty());
    let again = harness.take_job();
    harness.finish_job(again);
    assert_eq!(harness.replicate(), 1);
    harness.assert_string("1");
}

#[test]
fn result_after_deadline_is_discarded() {
    let (mut harness, job) = running(script());
    harness.now += SECOND;
    harness.step(Input::Timer);
    harness.assert_overloaded();
    harness.put(2, commands(vec![INCREMENT]));
    assert!(harness.take_writes().is_empty(), "the key is still locked");
    harness.finish_job(job);
    assert_eq!(harness.replicate(), 1);
    harness.assert_string("1");
}

/// The sender may have given up on the put, and its client may have written the key again.
#[test]
fn result_after_start_limit_is_discarded() {
    let start_by_ms = Some(WALL_CLOCK_US / 1_000 + 100);
    let (mut harness, job) =
        running(ClientPut { options: PutOptions { start_by_ms, ..options() }, ..script() });
    harness.now += 100_000;
    harness.finish_job(job);
    harness.assert_overloaded();
}

/// Splitting the batch would slow the key down, and so make more puts late.
#[test]
fn late_put_does_not_split_its_batch() {
    let (mut harness, job) = running(script());
    let start_by_ms = Some(WALL_CLOCK_US / 1_000 + 10);
    harness.put(2, script());
    harness.put(3, ClientPut { options: PutOptions { start_by_ms, ..options() }, ..script() });
    harness.put(4, script());
    harness.finish_job(job);
    assert_eq!(harness.replicate(), 1);
    assert!(matches!(harness.take_response(), Response::Put(Ok(_))));

    let batch = harness.take_job();
    assert_eq!(batch.mutation.commands().len(), 3);
    harness.now += 10_000;
    harness.finish_job(batch);
    harness.assert_overloaded();

    harness.step(Input::Timer);
    let rest = harness.take_job();
    assert_eq!(rest.mutation.commands().len(), 2);
    harness.finish_job(rest);
    assert_eq!(harness.replicate(), 1);
    harness.assert_string("3");
}

#[test]
fn large_write_runs_outside_the_step_and_does_not_shrink_batches() {
    let (mut harness, job) = running(bulk_write());
    for request in 2..4 {
        harness.put(request, commands(vec![Command::AddMembers([request.to_string().into()].into())]));
    }
    assert!(harness.take_writes().is_empty());
    harness.now += 60_000;
    harness.finish_job(job);
    assert_eq!(harness.replicate(), 1);
    assert!(matches!(harness.take_response(), Response::Put(Ok(_))));

    // The first version of a collection is large, so the next batch is delayed.
    harness.now += 200_000;
    harness.step(Input::Timer);
    assert!(harness.script_jobs.is_empty(), "small writes run within the step");
    assert_eq!(harness.replicate(), 1);
    assert_eq!(harness.replies.len(), 2);
}

#[test]
fn copies_of_large_values_are_limited() {
    const VALUE_BYTES: usize = 512 << 10;
    let max_copies = LIMITS.script_value_bytes / VALUE_BYTES as u64;
    let mut harness = with_owners([LOCAL_ID, B, C]);
    let set = Command::set(Content::from_body(&vec![b'x'; VALUE_BYTES]), Expiry::Never);
    let large_key = |number: u64| Key::new(REDIS_TYPE, "0", format!("{number}")).expect("valid parts");
    for number in 0..=max_copies {
        harness.put(2 * number, ClientPut { key: large_key(number), ..commands(vec![set.clone()]) });
        assert_eq!(harness.replicate(), 1);
        assert!(matches!(harness.take_response(), Response::Put(Ok(_))));
        harness.put(2 * number + 1, ClientPut { key: large_key(number), ..script() });
    }
    assert_eq!(harness.script_jobs.len() as u64, max_copies);
    harness.assert_overloaded();
    harness.put(1_000, script());
    assert_eq!(
        harness.script_jobs.pop().map(|job| job.key),
        Some(crdt_key()),
        "small values are not limited"
    );

    let ScriptJob { put, key, .. } = harness.script_jobs.remove(0);
    let outcome = Err(PutError::Overloaded);
    harness.step(Input::ScriptsFinished(Box::new(ScriptResult { put, key, outcome })));
    harness.assert_overloaded();
    harness.put(1_001, ClientPut { key: large_key(max_copies), ..script() });
    assert_eq!(harness.script_jobs.pop().map(|job| job.key), Some(large_key(max_copies)));
}
