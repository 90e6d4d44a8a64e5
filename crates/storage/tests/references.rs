//! Tests for large rows that the commit log stores as references to their previous rows.

mod common;

use std::sync::mpsc;

use common::{CommitWatcher, TestStore, name, object, patched_value};
use gramme_storage::{EngineKind, Event, Store, WriteBatch};

#[test]
fn only_changed_bytes_are_logged_and_rows_survive_restarts() {
    for engine in EngineKind::ALL.iter().copied() {
        let mut fixture = TestStore::new(engine);
        for round in 0..4 {
            // The whole row fills a segment, so the references are in the next one.
            fixture.patch("hash", 380_000);
            let before = fixture.store().stats().commitlog_written_bytes;
            for _ in 0..5 {
                fixture.patch("hash", 380_000);
            }
            let logged = fixture.store().stats().commitlog_written_bytes - before;
            assert!(logged < 5 * 2_000, "{engine:?}: {logged}");
            match round {
                // Replay then starts in the middle of a segment.
                1 => fixture.store().checkpoint(),
                2 => fixture.remove("hash"),
                _ => {}
            }
            for _ in 0..2 {
                fixture.patch("hash", 380_000);
            }
            fixture.reopen();
            fixture.check();
        }
    }
}

/// A batch that waits for a checkpoint does not refer to a row that this checkpoint removes from the log.
#[test]
fn batch_that_waits_for_checkpoint_is_replayed() {
    let mut fixture = TestStore::new(EngineKind::Fjall);
    let (hash, key) = object("hash");
    let row =
        |fixture: &TestStore, generation| fixture.row(hash, &key, patched_value(hash, 20_000, generation));
    fixture.commit(vec![row(&fixture, 1)], true);
    fixture.crash();
    // The replayed row overfills the buffer, so the next batch is encoded and then requests a checkpoint.
    fixture.options.buffer_bytes = 10_000;
    let watcher = CommitWatcher::default();
    let (done, checkpoints) = mpsc::channel();
    let hooks = watcher.hooks(move |event| {
        if matches!(event, Event::CheckpointDone) {
            let _ = done.send(());
        }
    });
    let store = Store::open(&fixture.path(), fixture.options, hooks).expect("a store").store;
    let sequence = store.submit(WriteBatch::new(vec![row(&fixture, 2)]), true);
    checkpoints.recv().expect("a checkpoint");
    watcher.wait(sequence, true).expect("a commit");
    let logged = store.stats().commitlog_written_bytes;
    assert!(logged > 20_000, "{logged}");
    drop(store);
    let stored = fixture.reopen_unchecked().store.get(&name(hash, &key)).expect("readable");
    assert!(stored == Some(patched_value(hash, 20_000, 2)));
}

/// References barely grow the log or the buffer, but a checkpoint must still bound the time to replay them.
#[test]
fn many_references_trigger_checkpoint() {
    let mut fixture = TestStore::new(EngineKind::Memory);
    fixture.options.checkpoint_bytes = 200_000;
    fixture.reopen();
    for _ in 0..140 {
        fixture.patch("hash", 190_000);
    }
    while fixture.store().stats().checkpoints == 0 {
        std::thread::yield_now();
    }
    assert!(fixture.store().stats().commitlog_written_bytes < 800_000);
}
