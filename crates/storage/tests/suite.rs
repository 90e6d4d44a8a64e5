//! Tests that run against every engine.

mod common;

use std::collections::BTreeMap;
use std::fs;

use common::{TestStore, frames_end, name, object, partition, value};
use gramme_merkle::{Digest, Leaf};
use gramme_ring::{KeyHash, PartitionId};
use gramme_storage::raw::{
    BatchOp, CommitError, CommitEvent, DiskPressure, EngineKind, Event, Hooks, Namespace, OpenError, Options,
    Range, RowKey, Store, WriteBatch,
};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

fn for_each_engine(test: impl Fn(EngineKind)) {
    for &engine in EngineKind::ALL {
        test(engine);
    }
}

#[test]
fn committed_writes_are_readable_after_reopen() {
    for_each_engine(|engine| {
        let mut fixture = TestStore::new(engine);
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        for round in 0..6 {
            for _ in 0..60 {
                fixture.put(
                    &format!("key-{}", rng.random_range(0..80)),
                    rng.random_range(0..2_000),
                    round % 2 == 0,
                );
            }
            fixture.remove(&format!("key-{round}"));
            match round % 3 {
                0 => fixture.store().checkpoint(),
                1 => fixture.reopen(),
                _ => {}
            }
            fixture.check();
        }
        fixture.close_and_open();
        fixture.check();
    });
}

#[test]
fn large_values_are_chunked_replaced_and_removed() {
    for_each_engine(|engine| {
        let mut fixture = TestStore::new(engine);
        for size in [65_536, 65_537, 1 << 20, 3, 200_000, 0] {
            fixture.put("large", size, true);
            fixture.check();
            fixture.store().checkpoint();
            fixture.check();
            fixture.reopen();
            fixture.check();
        }
        fixture.put("large", 500_000, true);
        fixture.store().checkpoint();
        fixture.remove("large");
        fixture.store().checkpoint();
        fixture.check();
    });
}

#[test]
fn records_deltas_and_meta_are_recovered_in_order() {
    for_each_engine(|engine| {
        let mut fixture = TestStore::new(engine);
        let total = fixture.total(partition(3));
        let record = |text: &str| BatchOp::Partition {
            partition: partition(3),
            total,
            record: text.to_owned().into(),
        };
        let delta = |text: &str| BatchOp::PartitionDelta {
            partition: partition(3),
            total,
            delta: text.to_owned().into(),
        };
        fixture.commit(vec![delta("dropped"), record("old"), record("new")], true);
        fixture.store().checkpoint();
        fixture.commit(vec![delta("1"), BatchOp::Meta { name: "props".into(), value: "p1".into() }], true);
        fixture.commit(vec![delta("2"), BatchOp::Meta { name: "props".into(), value: "p2".into() }], false);
        for _ in 0..2 {
            let opened = fixture.reopen_unchecked();
            assert_eq!(opened.partitions[&partition(3)].record, "new");
            assert_eq!(opened.partitions[&partition(3)].deltas, ["1", "2"]);
            assert_eq!(opened.meta[&b"props"[..]], "p2");
            fixture.adopt(opened);
            fixture.store().checkpoint();
        }
    });
}

/// A partition split rewrites only partition records, and is atomic regardless of when the process exits.
#[test]
fn partition_split_does_not_rewrite_objects() {
    for_each_engine(|engine| {
        let mut fixture = TestStore::new(engine);
        for number in 0..200 {
            fixture.put(&format!("key-{number}"), 9, true);
        }
        fixture.close_and_open();
        let total_of = |part: PartitionId| {
            let digests = fixture.expected().iter().filter(|(_, (hash, _))| part.contains(KeyHash(*hash)));
            let mut total = Leaf::default();
            for (key, (_, value)) in digests {
                total.replace(None, Some(common::digest(key, value)));
            }
            total
        };
        let mut rows = Vec::new();
        for original in (0..1 << common::DEPTH).map(partition) {
            rows.push(BatchOp::Split { partition: original });
            let half = |partition| BatchOp::Partition {
                partition,
                total: total_of(partition),
                record: "half".into(),
            };
            rows.extend(original.split().map(half));
        }
        fixture.commit(rows, true);
        let manifest = fs::read(fixture.path().join("MANIFEST")).expect("a manifest");
        let verify = |fixture: &mut TestStore| {
            fixture.reopen();
            let opened = fixture.reopen_unchecked();
            let records = opened.partitions.iter().filter(|(_, row)| !row.record.is_empty());
            let halves = records.filter(|(id, row)| id.depth == common::DEPTH + 1 && row.record == "half");
            assert_eq!(halves.count(), 2 << common::DEPTH);
            assert!(
                opened.partitions.iter().all(|(id, row)| id.depth > common::DEPTH || row.record.is_empty())
            );
            fixture.adopt(opened);
            fixture.check();
        };
        verify(&mut fixture);
        fixture.close();
        verify(&mut fixture);
        // Restore the old manifest, as if the process had exited before the last checkpoint replaced it.
        fixture.close();
        fs::write(fixture.path().join("MANIFEST"), manifest).expect("a manifest");
        verify(&mut fixture);
    });
}

#[test]
fn checkpoint_shrinks_log() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    for key in 0..40 {
        fixture.put(&format!("key-{key}"), 20_000, false);
    }
    let before = fixture.store().stats();
    fixture.store().checkpoint();
    let after = fixture.store().stats();
    assert!(
        before.commitlog_replay_bytes > 700_000
            && after.commitlog_replay_bytes < before.commitlog_replay_bytes / 2,
        "{before:?} {after:?}"
    );
    assert_eq!((after.checkpoints - before.checkpoints, after.object_buffer_bytes), (1, 0));
    fixture.reopen();
    fixture.check();
}

/// Only log growth since the last checkpoint triggers a new checkpoint. This matters for the memory engine,
/// whose log never shrinks.
#[test]
fn only_log_growth_triggers_checkpoint() {
    let mut fixture = TestStore::new(EngineKind::Memory);
    fixture.options.checkpoint_bytes = 10_000;
    fixture.reopen();
    for _ in 0..200 {
        fixture.put("key", 3_000, true);
    }
    while fixture.store().stats().checkpoints == 0 {
        std::thread::yield_now();
    }
    let stats = fixture.store().stats();
    assert!(stats.commitlog_replay_bytes > 600_000 && (1..=16).contains(&stats.checkpoints), "{stats:?}");
}

#[test]
fn disk_use_falls_by_itself_after_most_keys_are_deleted() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    for key in 0..100 {
        fixture.patch(&format!("key-{key}"), 3_000 + 60_000 * (key % 2));
    }
    fixture.store().checkpoint();
    let before = fixture.store().stats().engine_bytes;
    for key in 10..100 {
        fixture.remove(&format!("key-{key}"));
    }
    fixture.store().checkpoint();
    while gramme_engine::disk_bytes(&fixture.path().join("engine")).expect("an engine") > before / 7 {
        fixture.check();
    }
    fixture.close_and_open();
    fixture.check();
}

/// Files and directories whose names only resemble an engine directory are not deleted.
#[test]
fn only_obsolete_engine_directories_are_removed() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    fixture.put("key", 10, true);
    let ours = ["engine.bak", "engine-old"];
    let left = ["engine-7", "engine-1"];
    for name in ours.into_iter().chain(left) {
        std::fs::create_dir(fixture.path().join(name)).expect("a directory");
    }
    std::fs::write(fixture.path().join("engine.txt"), b"notes").expect("a file");
    fixture.close_and_open();
    fixture.check();
    let exists = |name: &str| fixture.path().join(name).exists();
    assert!(ours.into_iter().all(exists) && exists("engine.txt") && !left.into_iter().any(exists));
}

#[test]
fn group_commit_shares_one_sync_among_batches() {
    let fixture = TestStore::new(EngineKind::Memory);
    let store = fixture.store();
    let mut last = 0;
    for _ in 0..500 {
        last = store.submit(WriteBatch::default(), true);
    }
    fixture.wait_synced(last);
    let stats = store.stats();
    assert!(stats.commitlog_batches == 500 && stats.commitlog_fsyncs < 250, "{stats:?}");
}

#[test]
fn second_open_is_rejected() {
    for_each_engine(|engine| {
        let fixture = TestStore::new(engine);
        assert!(matches!(fixture.try_open(), Err(OpenError::Locked(_))));
        assert!(matches!(Store::check_unused(&fixture.path()), Err(OpenError::Locked(_))));
    });
}

#[test]
fn open_reports_missing_files() {
    for_each_engine(|engine| {
        let mut fixture = TestStore::new(engine);
        fixture.put("key", 10, true);
        fixture.close();
        let missing = |part: &str| {
            let moved = fixture.path().join("away");
            let _ = fs::remove_file(fixture.path().join(format!("{part}.copy")));
            fs::rename(fixture.path().join(part), &moved).expect("a part to move");
            let error = fixture.try_open().err();
            let _ = fs::remove_dir_all(fixture.path().join(part))
                .or_else(|_| fs::remove_file(fixture.path().join(part)));
            fs::rename(&moved, fixture.path().join(part)).expect("a part to move back");
            error
        };
        fs::remove_file(fixture.path().join("IDENTITY")).expect("a file");
        assert!(matches!(fixture.try_create(), Err(OpenError::Exists(_))));
        drop(fixture.try_open().expect("a copy of the identity"));
        assert!(matches!(missing("IDENTITY"), Some(OpenError::Missing(_))));
        assert!(matches!(missing("MANIFEST"), Some(OpenError::Corrupt { .. })));
        assert!(missing("log").is_some());
        assert!(fixture.try_open().is_ok());
        assert!(matches!(fixture.try_create(), Err(OpenError::Exists(_))));
    });
}

#[test]
fn store_must_be_on_one_file_system() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    fixture.put("key", 10, true);
    fixture.close();
    for part in ["log", "engine"].map(|part| fixture.path().join(part)) {
        let elsewhere = fixture.path().join("elsewhere");
        fs::rename(&part, &elsewhere).expect("a part to move");
        std::os::unix::fs::symlink(&elsewhere, &part).expect("a link");
        assert!(matches!(fixture.try_open(), Err(OpenError::Split(path)) if path == part));
        fs::remove_file(&part).and_then(|()| fs::rename(&elsewhere, &part)).expect("a part to move back");
    }
    fixture.reopen();
    fixture.check();
}

#[test]
fn torn_tail_is_truncated_and_mid_log_corruption_is_detected() {
    for_each_engine(|engine| {
        let mut fixture = TestStore::new(engine);
        for key in 0..5 {
            fixture.put(&format!("key-{key}"), 100, true);
        }
        fixture.crash();
        let log = fixture.newest_segment();
        let original = fs::read(&log).expect("the log");
        // A torn frame at the end, alone or next to zeros. It was never synced.
        let (frames, ahead) = original.split_at(frames_end(&original));
        assert!(!ahead.is_empty() && ahead.iter().all(|byte| *byte == 0), "{} bytes of padding", ahead.len());
        let torn = b"GRFM\x40\0\0\0torn";
        for rest in [&torn[..], &[&torn[..], ahead].concat(), &[ahead, torn].concat(), ahead, &[0], &[]] {
            fs::write(&log, [frames, rest].concat()).expect("a torn log");
            fixture.reopen();
            fixture.check();
            fixture.crash();
        }
        // Flip a bit in a frame that later frames report as synced.
        let mut flipped = original.clone();
        flipped[200] ^= 1;
        fs::write(&log, &flipped).expect("a corrupt log");
        if engine == EngineKind::Memory {
            // The log is the only source of data.
            assert!(matches!(fixture.try_open(), Err(OpenError::Corrupt { .. })));
        } else {
            assert!(fixture.reopen_unchecked().lost_metadata);
            assert!(fixture.path().join("damaged-1/log").exists(), "the corrupt log is quarantined");
        }
    });
}

#[test]
fn full_disk_stops_checkpoints_but_not_reads_or_accepted_writes() {
    for_each_engine(|engine| {
        let mut fixture = TestStore::new(engine);
        fixture.put("before", 10, true);
        let reserve =
            |fixture: &TestStore| fixture.path().join("RESERVE").metadata().expect("a reserve").len();
        let full_reserve = reserve(&fixture);
        fixture.options.min_free_bytes = u64::MAX;
        fixture.reopen();
        assert_eq!(reserve(&fixture), full_reserve / 4, "most of the reserve is released on a full disk");
        fixture.put("in flight", 10, true);
        fixture.store().checkpoint();
        let stats = fixture.store().stats();
        assert_eq!(
            (stats.checkpoints, stats.disk_full, fixture.store().disk_pressure()),
            (0, 1, DiskPressure::Full)
        );
        fixture.check();
        fixture.options.min_free_bytes = 1;
        fixture.close_and_open();
        assert_eq!(reserve(&fixture), full_reserve);
        fixture.check();
    });
}

/// Reclaiming space never exposes an overwritten or deleted row, and leaves no garbage behind.
#[test]
fn space_is_reclaimed_while_the_store_is_in_use() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    fixture.options = common::short_of_space(fixture.options, &fixture.path());
    let mut rng = ChaCha8Rng::seed_from_u64(2);
    for round in 0..30 {
        if round % 10 == 0 {
            fixture.reopen();
        }
        for _ in 0..20 {
            fixture.put(&format!("key-{}", rng.random_range(0..60)), 50 << rng.random_range(4..12), false);
        }
        for _ in 0..5 {
            fixture.remove(&format!("key-{}", rng.random_range(0..60)));
        }
        fixture.store().checkpoint();
        fixture.check();
        assert_eq!(
            pages(fixture.store(), Range::new(Namespace::Data, 0, u64::MAX), 100).len(),
            fixture.expected().len()
        );
    }
    for key in 0..60 {
        fixture.remove(&format!("key-{key}"));
    }
    fixture.store().checkpoint();
    while gramme_engine::disk_bytes(&fixture.path().join("engine")).expect("an engine") > 400_000 {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    fixture.close_and_open();
    assert_eq!(pages(fixture.store(), Range::new(Namespace::Data, 0, u64::MAX), 100), []);
}

#[test]
fn random_histories_survive_random_reopening() {
    let seeds = 0..gramme_base::test_size!(quick: 1, full: 4);
    for (seed, engine) in seeds.flat_map(|seed| EngineKind::ALL.iter().map(move |engine| (seed, *engine))) {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut fixture = TestStore::new(engine);
        // Merges are then frequent, and have several steps.
        fixture.options.table_bytes = 100_000;
        for _ in 0..60 {
            match rng.random_range(0..12) {
                0 => fixture.reopen(),
                1 => fixture.store().checkpoint(),
                2 => fixture.remove(&format!("key-{}", rng.random_range(0..20))),
                3 => fixture.put(&format!("key-{}", rng.random_range(0..20)), 150_000, false),
                _ => fixture.put(
                    &format!("key-{}", rng.random_range(0..20)),
                    rng.random_range(0..300),
                    rng.random(),
                ),
            }
        }
        fixture.check();
        fixture.reopen();
        fixture.check();
        let expected: BTreeMap<_, _> = fixture.expected().clone();
        assert!(!expected.is_empty(), "seed {seed}");
    }
}

/// A full buffer does not deadlock, although commits wait for checkpoints and checkpoints wait for the
/// committer.
#[test]
fn full_buffer_drains_without_deadlock() {
    for_each_engine(|engine| {
        let mut fixture = TestStore::new(engine);
        fixture.options.buffer_bytes = 20_000;
        fixture.options.checkpoint_bytes = 10_000;
        fixture.reopen();
        for round in 0..3 {
            for key in 0..60 {
                fixture.put(&format!("key-{key}"), 3_000, (round + key) % 2 == 0);
            }
            fixture.check();
            // The memory engine replays more than fits into the buffer.
            fixture.reopen();
        }
        fixture.store().checkpoint();
        fixture.check();
        fixture.close_and_open();
    });
}

/// A value that contains another store's log is never parsed as log frames, even after a torn frame.
#[test]
fn value_is_never_mistaken_for_log_frame() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    fixture.put("key", 100, true);
    fixture.crash();
    let log = fixture.newest_segment();
    let original = fs::read(&log).expect("the log");
    let other = TestStore::with_id(EngineKind::Lsm, [9; 16]);
    let foreign = fs::read(other.newest_segment()).expect("another log");
    let frames = &original[..frames_end(&original)];
    let torn = [frames, b"GRFM\xff\xff\0\0torn", &foreign, &b"GRFM\x10\0\0\0".repeat(5_000)].concat();
    fs::write(&log, torn).expect("a torn log");
    fixture.reopen();
    fixture.check();
}

/// Synced batches are still found after a corrupt batch whose contents look like log frames, so the
/// corruption is reported.
#[test]
fn frame_like_content_does_not_hide_corruption() {
    for content in [b"GRFM".repeat(1 << 18), vec![7; 1 << 20]] {
        let mut fixture = TestStore::new(EngineKind::Memory);
        fixture.options.segment_bytes = 1 << 30;
        fixture.reopen();
        let (hash, key) = object("first");
        fixture.commit(vec![fixture.row(hash, &key, content.into())], true);
        fixture.put("second", 10, true);
        fixture.put("third", 10, true);
        fixture.crash();
        let log = fixture.newest_segment();
        let mut bytes = fs::read(&log).expect("the log");
        bytes[600_000] ^= 1;
        fs::write(&log, bytes).expect("a corrupt log");
        assert!(matches!(fixture.try_open(), Err(OpenError::Corrupt { .. })));
    }
}

/// A corrupt frame header is detected, because the next intact frame is found even without a valid frame
/// length.
#[test]
fn corrupt_frame_header_is_detected() {
    let mut fixture = TestStore::new(EngineKind::Memory);
    for key in 0..4 {
        fixture.put(&format!("key-{key}"), 50, true);
    }
    fixture.crash();
    let log = fixture.newest_segment();
    let original = fs::read(&log).expect("the log");
    let second =
        original.windows(4).enumerate().filter(|(_, four)| four == b"GRFM").nth(1).expect("a frame").0;
    for at in second..second + 32 {
        let mut bytes = original.clone();
        bytes[at] ^= 0x10;
        fs::write(&log, bytes).expect("a corrupt log");
        assert!(matches!(fixture.try_open(), Err(OpenError::Corrupt { .. })), "byte {at}");
    }
}

#[test]
fn store_thread_panic_is_reported() {
    let fixture = TestStore::new(EngineKind::Memory);
    let path = fixture.path().with_file_name("other");
    Store::create(&path, [3; 16], &fixture.options).expect("a new store");
    let (sender, receiver) = std::sync::mpsc::channel();
    let hooks = Hooks {
        on_commit: Box::new(move |commit| {
            let _ = sender.send(commit);
        }),
        on_event: Box::new(|event| assert_ne!(event, Event::EngineFilled, "intentional panic")),
    };
    let opened = Store::open(&path, fixture.options, hooks).expect("it opens");
    let (hash, key) = object("key");
    opened.store.submit(WriteBatch::new(vec![fixture.row(hash, &key, value(hash, 10, 1))]), true);
    opened.store.checkpoint();
    let is_panic_report =
        |commit: CommitEvent| matches!(commit, CommitEvent::Failed { error: CommitError::Panicked, .. });
    assert!(receiver.iter().take(2).any(is_panic_report));
    opened.store.submit(WriteBatch::default(), true);
    assert!(
        receiver.iter().any(|commit| matches!(commit, CommitEvent::Failed { error: CommitError::Fatal, .. }))
    );
}

/// Pages contain all committed rows in order, whether they are in the buffer or the engine.
#[test]
fn scan_merges_buffer_and_engine_in_order() {
    for_each_engine(|engine| {
        let mut fixture = TestStore::new(engine);
        let mut rng = ChaCha8Rng::seed_from_u64(5);
        for round in 0..6 {
            for _ in 0..40 {
                let size = if rng.random_range(0..10) == 0 { 9_000 } else { 30 };
                fixture.put(&format!("key-{}", rng.random_range(0..90)), size, false);
            }
            fixture.remove(&format!("key-{round}"));
            if round % 2 == 0 {
                fixture.store().checkpoint();
            }
            let mut expected: Vec<_> = fixture
                .expected()
                .iter()
                .map(|(key, (hash, value))| (name(*hash, key), value.clone()))
                .collect();
            expected.sort();
            for (first, last) in [(0, u64::MAX), (1 << 62, 3 << 62), (u64::MAX, u64::MAX)] {
                for limit in [1, 7, 1_000] {
                    let inside = |(name, _): &&(RowKey, _)| (first..=last).contains(&name.hash);
                    let expected_rows: Vec<_> = expected.iter().filter(inside).cloned().collect();
                    assert_eq!(
                        pages(fixture.store(), Range::new(Namespace::Data, first, last), limit),
                        expected_rows,
                        "pages of {limit}"
                    );
                }
            }
        }
    });
}

#[test]
fn prefix_scan_merges_buffer_and_engine_in_both_directions() {
    for_each_engine(|engine| {
        let fixture = TestStore::new(engine);
        let mut rng = ChaCha8Rng::seed_from_u64(6);
        let mut model = BTreeMap::new();
        for round in 0..200 {
            let key: bytes::Bytes =
                (0..rng.random_range(1..4)).map(|_| [0, 1, 255][rng.random_range(0..3)]).collect();
            let name = RowKey { namespace: Namespace::Hint(1), hash: rng.random_range(6..9), key };
            let value = value(name.hash, if round % 9 == 0 { 9_000 } else { 30 }, round);
            model.insert(name.clone(), value.clone());
            fixture.commit(
                vec![BatchOp::PutObject {
                    digest: common::digest(&name.key, &value),
                    name,
                    value,
                    layers: Box::default(),
                }],
                false,
            );
            if round == 120 {
                fixture.store().checkpoint();
            }
        }
        for prefix in [&[0][..], &[1, 255], &[255]] {
            let inside = |(name, _): &(RowKey, _)| name.hash == 7 && name.key.starts_with(prefix);
            let mut expected_rows: Vec<_> = model.clone().into_iter().filter(inside).collect();
            for (is_reversed, limit) in [(false, 1), (true, 1), (false, 5), (true, 5)] {
                let range =
                    Range { prefix: prefix.into(), is_reversed, ..Range::new(Namespace::Hint(1), 7, 7) };
                assert_eq!(pages(fixture.store(), range, limit), expected_rows, "{engine:?} {prefix:?}");
                expected_rows.reverse();
            }
        }
    });
}

fn pages(store: &Store, mut range: Range, limit: usize) -> Vec<(RowKey, bytes::Bytes)> {
    let mut rows = Vec::new();
    loop {
        let page = store.scan(&range, limit).expect("a readable store");
        assert!(page.rows.len() <= limit);
        rows.extend(page.rows.into_iter().map(|(name, row)| (name, row.value)));
        if page.next.is_none() {
            return rows;
        }
        range.after = page.next;
    }
}

/// Hints are stored separately from data with the same key, and do not belong to any Merkle tree.
#[test]
fn hints_are_stored_separately_from_data() {
    for_each_engine(|engine| {
        let mut fixture = TestStore::new(engine);
        fixture.put("key", 20, true);
        let (hash, key) = object("key");
        let hint = |target| RowKey { namespace: Namespace::Hint(target), hash, key: key.clone() };
        for (target, size) in [(1, 10), (2, 9_000)] {
            let stored = value(hash, size, target);
            let digest = common::digest(&key, &stored);
            fixture.commit(
                vec![BatchOp::PutObject {
                    name: hint(target),
                    digest,
                    value: stored,
                    layers: Box::default(),
                }],
                true,
            );
        }
        fixture.close_and_open();
        fixture.check();
        assert_eq!(common::get(fixture.store(), &hint(2)).expect("readable"), Some(value(hash, 9_000, 2)));
        assert_eq!(fixture.store().get(&hint(3)).expect("readable"), None);
        let range = Range::new(Namespace::Hint(1), 0, u64::MAX);
        assert_eq!(pages(fixture.store(), range, 9), [(hint(1), value(hash, 10, 1))]);
        let digest = |size, target| common::digest(&key, &value(hash, size, target));
        let sum = |digest: Digest| Leaf { count: 1, sum: digest.0 };
        // An engine that verifies its own checksums is scanned only after corruption was reported.
        let verify = |fixture: &mut TestStore| {
            fixture.reopen();
            fixture.store().report_corruption("on purpose");
            let opened = fixture.reopen_unchecked();
            assert!(opened.corrupt_partitions.is_empty(), "{engine:?}");
            let hints = opened.hints.clone().expect("all rows were read");
            fixture.adopt(opened);
            fixture.store().clear_corruption_marker();
            hints
        };
        let at = (hash >> 60) as u8;
        assert_eq!(
            verify(&mut fixture),
            [((1, at), sum(digest(10, 1))), ((2, at), sum(digest(9_000, 2)))].into()
        );
        fixture.commit(vec![BatchOp::DeleteObject { name: hint(2) }], true);
        let changed = BatchOp::PutObject {
            name: hint(1),
            digest: digest(30, 1),
            value: value(hash, 30, 1),
            layers: Box::default(),
        };
        fixture.commit(vec![changed], true);
        // The log takes precedence over the engine.
        assert_eq!(verify(&mut fixture), [((1, at), sum(digest(30, 1)))].into());
        assert_eq!(fixture.store().get(&hint(2)).expect("readable"), None);
    });
}

/// The Bloom filter avoids engine lookups for keys that were never written, including after a restart.
#[test]
fn bloom_filter_avoids_engine_lookup_for_absent_keys() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    for key in 0..500 {
        fixture.put(&format!("key-{key}"), 20, false);
    }
    fixture.close_and_open();
    let buffered = |text: &str| {
        let (hash, key) = object(text);
        fixture.store().get_buffered(&name(hash, &key))
    };
    let absent = (0..1_000).filter(|key| buffered(&format!("other-{key}")) == Some(None)).count();
    assert!(absent > 950, "{absent} of 1,000");
    assert!(
        (0..500).all(|key| buffered(&format!("key-{key}")).is_none()),
        "existing keys require an engine lookup"
    );
}

#[test]
fn open_rejects_other_leaf_bits_or_engine() {
    for_each_engine(|engine| {
        let mut fixture = TestStore::new(engine);
        fixture.put("key", 100, true);
        fixture.close();
        let made_with = fixture.options;
        fixture.options.leaf_bits += 1;
        assert!(matches!(fixture.try_open(), Err(OpenError::OtherLeafBits { .. })));
        for other in EngineKind::ALL.iter().filter(|other| **other != engine) {
            fixture.options = Options { engine: Some(*other), ..made_with };
            assert!(matches!(fixture.try_open(), Err(OpenError::OtherEngine { .. })));
        }
        fixture.options.engine = None;
        fixture.reopen();
        assert_eq!(fixture.store().engine(), engine);
        fixture.check();
    });
}
