//! Tests that run against every engine.

mod common;

use std::collections::BTreeMap;
use std::fs;

use common::{Bench, frames_end, name, object, partition, value};
use gramme_merkle::{Digest, Leaf};
use gramme_ring::{KeyHash, PartitionId};
use gramme_storage::{
    Batch, Commit, CommitError, EngineKind, Event, Hooks, Name, OpenError, Options, Range, Room, Row, Space,
    Store,
};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

fn each(test: impl Fn(EngineKind)) {
    for &engine in EngineKind::ALL {
        test(engine);
    }
}

#[test]
fn what_was_committed_is_read_back_after_reopening() {
    each(|engine| {
        let mut bench = Bench::new(engine);
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        for round in 0..6 {
            for _ in 0..60 {
                bench.put(
                    &format!("key-{}", rng.random_range(0..80)),
                    rng.random_range(0..2_000),
                    round % 2 == 0,
                );
            }
            bench.remove(&format!("key-{round}"));
            match round % 3 {
                0 => bench.store().checkpoint(),
                1 => bench.reopen(),
                _ => {}
            }
            bench.check();
        }
        bench.close_and_open();
        bench.check();
    });
}

#[test]
fn large_values_are_chunked_replaced_and_removed() {
    each(|engine| {
        let mut bench = Bench::new(engine);
        for size in [65_536, 65_537, 1 << 20, 3, 200_000, 0] {
            bench.put("large", size, true);
            bench.check();
            bench.store().checkpoint();
            bench.check();
            bench.reopen();
            bench.check();
        }
        bench.put("large", 500_000, true);
        bench.store().checkpoint();
        bench.remove("large");
        bench.store().checkpoint();
        bench.check();
    });
}

#[test]
fn records_notes_and_meta_come_back_in_order() {
    each(|engine| {
        let mut bench = Bench::new(engine);
        let total = bench.total(partition(3));
        let record =
            |text: &str| Row::Partition { partition: partition(3), total, record: text.to_owned().into() };
        let note = |text: &str| Row::Note { partition: partition(3), total, note: text.to_owned().into() };
        bench.commit(vec![note("dropped"), record("old"), record("new")], true);
        bench.store().checkpoint();
        bench.commit(vec![note("1"), Row::Meta { name: "props".into(), value: "p1".into() }], true);
        bench.commit(vec![note("2"), Row::Meta { name: "props".into(), value: "p2".into() }], false);
        for _ in 0..2 {
            let opened = bench.reopen_and_look();
            assert_eq!(opened.partitions[&partition(3)].record, "new");
            assert_eq!(opened.partitions[&partition(3)].notes, ["1", "2"]);
            assert_eq!(opened.meta[&b"props"[..]], "p2");
            bench.adopt(opened);
            bench.store().checkpoint();
        }
    });
}

/// A split only changes the names of records. It is atomic, whenever the process ends.
#[test]
fn a_partition_is_split_without_touching_its_objects() {
    each(|engine| {
        let mut bench = Bench::new(engine);
        (0..200).for_each(|number| bench.put(&format!("key-{number}"), 9, true));
        bench.close_and_open();
        let of = |part: PartitionId| {
            let digests = bench.expected().iter().filter(|(_, (hash, _))| part.contains(KeyHash(*hash)));
            let mut total = Leaf::default();
            digests.for_each(|(key, (_, value))| total.replace(None, Some(common::digest(key, value))));
            total
        };
        let mut rows = Vec::new();
        for whole in (0..1 << common::DEPTH).map(partition) {
            rows.push(Row::Split { partition: whole });
            let half = |partition| Row::Partition { partition, total: of(partition), record: "half".into() };
            rows.extend(whole.halves().map(half));
        }
        bench.commit(rows, true);
        let manifest = fs::read(bench.path().join("MANIFEST")).expect("a manifest");
        let look = |bench: &mut Bench| {
            bench.reopen();
            let opened = bench.reopen_and_look();
            let records = opened.partitions.iter().filter(|(_, row)| !row.record.is_empty());
            let halves = records.filter(|(id, row)| id.depth == common::DEPTH + 1 && row.record == "half");
            assert_eq!(halves.count(), 2 << common::DEPTH);
            assert!(
                opened.partitions.iter().all(|(id, row)| id.depth > common::DEPTH || row.record.is_empty())
            );
            bench.adopt(opened);
            bench.check();
        };
        look(&mut bench);
        bench.close();
        look(&mut bench);
        // Restore the old manifest, as if the process had ended before the last checkpoint replaced it.
        bench.close();
        fs::write(bench.path().join("MANIFEST"), manifest).expect("a manifest");
        look(&mut bench);
    });
}

#[test]
fn the_log_shrinks_at_a_checkpoint() {
    let mut bench = Bench::new(EngineKind::Sled);
    for key in 0..40 {
        bench.put(&format!("key-{key}"), 20_000, false);
    }
    let before = bench.store().stats();
    bench.store().checkpoint();
    let after = bench.store().stats();
    assert!(
        before.replay_bytes > 700_000 && after.replay_bytes < before.replay_bytes / 2,
        "{before:?} {after:?}"
    );
    assert_eq!((after.checkpoints - before.checkpoints, after.buffer_bytes), (1, 0));
    bench.reopen();
    bench.check();
}

/// The log of the memory engine never shrinks. What a checkpoint left of a log is no reason for the next one.
#[test]
fn only_growth_of_the_log_asks_for_a_checkpoint() {
    let mut bench = Bench::new(EngineKind::Memory);
    bench.options.checkpoint_bytes = 10_000;
    bench.reopen();
    for _ in 0..200 {
        bench.put("key", 3_000, true);
    }
    let stats = bench.store().stats();
    assert!(stats.replay_bytes > 600_000 && (1..=16).contains(&stats.checkpoints), "{stats:?}");
}

/// After most data was removed, the disk space is released, during reads and writes.
#[test]
fn the_engine_shrinks_when_most_is_removed() {
    let mut bench = Bench::new(EngineKind::Sled);
    bench.options.spare_bytes = 8 << 20;
    bench.reopen();
    for key in 0..400 {
        bench.put(&format!("key-{key}"), 60_000 + 20_000 * (key % 2), false);
    }
    bench.store().checkpoint();
    (10..400).for_each(|key| bench.remove(&format!("key-{key}")));
    bench.store().note_stored(700_000);
    let mut rounds = 0;
    while bench.store().stats().compactions == 0 {
        bench.put(&format!("new-{}", rounds % 7), 90_000, true);
        bench.store().checkpoint();
        bench.check();
        rounds += 1;
        assert!(rounds < 2_000, "{:?}", bench.store().stats());
    }
    assert!(bench.store().stats().engine_bytes < 16 << 20, "{:?}", bench.store().stats());
    bench.check();
    // The old engine is deleted when its last reader has finished.
    while bench.path().join("engine").exists() {
        std::thread::yield_now();
    }
    bench.put("after", 70_000, true);
    bench.close_and_open();
    bench.check();
    let entries = std::fs::read_dir(bench.path()).expect("the store");
    let names = entries.map(|entry| entry.expect("an entry").file_name().into_string().expect("a name"));
    let engines: Vec<_> = names.filter(|name| name.starts_with("engine")).collect();
    assert_eq!(engines, ["engine-1"]);
}

/// Files next to the store that only look like an engine are not deleted.
#[test]
fn only_left_over_engines_are_removed() {
    let mut bench = Bench::new(EngineKind::Sled);
    bench.put("key", 10, true);
    let (ours, left) = (["engine.bak", "engine-old"], ["engine-7", "engine-1"]);
    for name in ours.into_iter().chain(left) {
        std::fs::create_dir(bench.path().join(name)).expect("a directory");
    }
    std::fs::write(bench.path().join("engine.txt"), b"notes").expect("a file");
    bench.close_and_open();
    bench.check();
    let exists = |name: &str| bench.path().join(name).exists();
    assert!(ours.into_iter().all(exists) && exists("engine.txt") && !left.into_iter().any(exists));
}

#[test]
fn many_batches_share_a_sync() {
    let bench = Bench::new(EngineKind::Memory);
    let store = bench.store();
    let mut last = 0;
    for _ in 0..500 {
        last = store.submit(Batch::default(), true);
    }
    bench.wait_synced(last);
    let stats = store.stats();
    assert!(stats.log_batches == 500 && stats.log_syncs < 250, "{stats:?}");
}

#[test]
fn a_second_opening_is_refused() {
    each(|engine| {
        let bench = Bench::new(engine);
        assert!(matches!(bench.try_open(), Err(OpenError::Locked(_))));
        assert!(matches!(Store::check_unused(&bench.path()), Err(OpenError::Locked(_))));
    });
}

#[test]
fn what_is_missing_is_said() {
    each(|engine| {
        let mut bench = Bench::new(engine);
        bench.put("key", 10, true);
        bench.close();
        let missing = |part: &str| {
            let away = bench.path().join("away");
            fs::rename(bench.path().join(part), &away).expect("a part to move");
            let error = bench.try_open().err();
            let _ = fs::remove_dir_all(bench.path().join(part))
                .or_else(|_| fs::remove_file(bench.path().join(part)));
            fs::rename(&away, bench.path().join(part)).expect("a part to move back");
            error
        };
        assert!(matches!(missing("IDENTITY"), Some(OpenError::Missing(_))));
        assert!(matches!(missing("MANIFEST"), Some(OpenError::Damaged { .. })));
        assert!(missing("log").is_some());
        assert!(bench.try_open().is_ok());
        assert!(matches!(bench.try_create(), Err(OpenError::Exists(_))));
    });
}

#[test]
fn a_torn_tail_is_cut_and_a_damaged_middle_is_noticed() {
    each(|engine| {
        let mut bench = Bench::new(engine);
        for key in 0..5 {
            bench.put(&format!("key-{key}"), 100, true);
        }
        bench.abandon();
        let log = bench.newest_segment();
        let whole = fs::read(&log).expect("the log");
        // A torn frame at the end, alone or next to zeros. It was never synced.
        let (frames, ahead) = whole.split_at(frames_end(&whole));
        assert!(!ahead.is_empty() && ahead.iter().all(|byte| *byte == 0), "{} bytes ahead", ahead.len());
        let torn = b"GRFM\x40\0\0\0torn";
        for rest in [&torn[..], &[&torn[..], ahead].concat(), &[ahead, torn].concat(), ahead, &[0], &[]] {
            fs::write(&log, [frames, rest].concat()).expect("a torn log");
            bench.reopen();
            bench.check();
            bench.abandon();
        }
        // Flip a bit in a frame that later frames report as synced.
        let mut flipped = whole.clone();
        flipped[200] ^= 1;
        fs::write(&log, &flipped).expect("a damaged log");
        if engine == EngineKind::Memory {
            // There is nothing but the log.
            assert!(matches!(bench.try_open(), Err(OpenError::Damaged { .. })));
        } else {
            assert!(bench.reopen_and_look().is_lost);
            assert!(bench.path().join("damaged-log-1").exists(), "nobody else has what is missing");
        }
    });
}

#[test]
fn writes_wait_for_a_full_disk_and_reads_do_not() {
    let mut bench = Bench::new(EngineKind::Sled);
    bench.put("before", 10, true);
    let has_reserve = |bench: &Bench| bench.path().join("RESERVE").exists();
    assert!(has_reserve(&bench));
    bench.options.min_free_bytes = u64::MAX;
    bench.reopen();
    assert!(!has_reserve(&bench), "on a full disk the reserve is what is left to work with");
    let (hash, key) = object("during");
    let rows = vec![bench.row(hash, &key, value(hash, 10, 1))];
    bench.store().submit(Batch { rows }, true);
    assert_eq!((bench.store().stats().disk_full, bench.store().room()), (1, Room::None));
    bench.check();
    // The end does not wait for room. What nobody was told to be there is not.
    bench.options.min_free_bytes = 1;
    bench.reopen();
    assert!(has_reserve(&bench));
    bench.put("after", 10, true);
    bench.check();
}

#[test]
fn random_histories_survive_random_reopening() {
    for (seed, engine) in (0..4).flat_map(|seed| EngineKind::ALL.iter().map(move |engine| (seed, *engine))) {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut bench = Bench::new(engine);
        // Compact the engine as often as possible.
        bench.options.spare_bytes = 0;
        for _ in 0..60 {
            match rng.random_range(0..12) {
                0 => {
                    bench.reopen();
                    bench.store().note_stored(0);
                }
                1 => bench.store().checkpoint(),
                2 => bench.remove(&format!("key-{}", rng.random_range(0..20))),
                3 => bench.put(&format!("key-{}", rng.random_range(0..20)), 150_000, false),
                _ => bench.put(
                    &format!("key-{}", rng.random_range(0..20)),
                    rng.random_range(0..300),
                    rng.random(),
                ),
            }
        }
        bench.check();
        bench.reopen();
        bench.check();
        let expected: BTreeMap<_, _> = bench.expected().clone();
        assert!(!expected.is_empty(), "seed {seed}");
    }
}

/// Commits wait for checkpoints when the buffer is full, and checkpoints wait for answers from the committer. This must not
/// deadlock.
#[test]
fn a_full_buffer_is_drained() {
    each(|engine| {
        let mut bench = Bench::new(engine);
        bench.options.buffer_bytes = 20_000;
        bench.options.checkpoint_bytes = 10_000;
        bench.reopen();
        for round in 0..3 {
            for key in 0..60 {
                bench.put(&format!("key-{key}"), 3_000, (round + key) % 2 == 0);
            }
            bench.check();
            // The memory engine replays more than fits into the buffer.
            bench.reopen();
        }
        bench.store().checkpoint();
        bench.check();
        bench.close_and_open();
    });
}

/// A value may contain the copy of another log. It must not be mistaken for frames, even after a torn frame.
#[test]
fn a_value_cannot_pass_for_a_frame() {
    let mut bench = Bench::new(EngineKind::Sled);
    bench.put("key", 100, true);
    bench.abandon();
    let log = bench.newest_segment();
    let whole = fs::read(&log).expect("the log");
    let other = Bench::with_id(EngineKind::Sled, [9; 16]);
    let foreign = fs::read(other.newest_segment()).expect("another log");
    let frames = &whole[..frames_end(&whole)];
    let torn = [frames, b"GRFM\xff\xff\0\0torn", &foreign, &b"GRFM\x10\0\0\0".repeat(5_000)].concat();
    fs::write(&log, torn).expect("a torn log");
    bench.reopen();
    bench.check();
}

/// A batch contains data that looks like frames, and one of its bits is flipped. The synced batches after it must still be
/// found.
#[test]
fn content_that_looks_like_frames_hides_no_damage() {
    for content in [b"GRFM".repeat(1 << 18), vec![7; 1 << 20]] {
        let mut bench = Bench::new(EngineKind::Memory);
        bench.options.segment_bytes = 1 << 30;
        bench.reopen();
        let (hash, key) = object("first");
        bench.commit(vec![bench.row(hash, &key, content.into())], true);
        bench.put("second", 10, true);
        bench.put("third", 10, true);
        bench.abandon();
        let log = bench.newest_segment();
        let mut bytes = fs::read(&log).expect("the log");
        bytes[600_000] ^= 1;
        fs::write(&log, bytes).expect("a damaged log");
        assert!(matches!(bench.try_open(), Err(OpenError::Damaged { .. })));
    }
}

/// If a damaged header hides the length of its frame, the next intact frame must still be found.
#[test]
fn a_damaged_header_hides_no_damage() {
    let mut bench = Bench::new(EngineKind::Memory);
    for key in 0..4 {
        bench.put(&format!("key-{key}"), 50, true);
    }
    bench.abandon();
    let log = bench.newest_segment();
    let whole = fs::read(&log).expect("the log");
    let second = whole.windows(4).enumerate().filter(|(_, four)| four == b"GRFM").nth(1).expect("a frame").0;
    for at in second..second + 32 {
        let mut bytes = whole.clone();
        bytes[at] ^= 0x10;
        fs::write(&log, bytes).expect("a damaged log");
        assert!(matches!(bench.try_open(), Err(OpenError::Damaged { .. })), "byte {at}");
    }
}

#[test]
fn a_panic_in_a_thread_of_the_store_is_reported() {
    let bench = Bench::new(EngineKind::Memory);
    let path = bench.path().with_file_name("other");
    Store::create(&path, [3; 16], &bench.options).expect("a new store");
    let (told, tells) = std::sync::mpsc::channel();
    let hooks = Hooks {
        on_commit: Box::new(move |commit| {
            let _ = told.send(commit);
        }),
        on_event: Box::new(|event| assert_ne!(event, Event::EngineFilled, "on purpose")),
    };
    let opened = Store::open(&path, bench.options, hooks).expect("it opens");
    let (hash, key) = object("key");
    opened.store.submit(Batch { rows: vec![bench.row(hash, &key, value(hash, 10, 1))] }, true);
    opened.store.checkpoint();
    let is_told = |commit: Commit| matches!(commit, Commit::Failed { error: CommitError::Panicked, .. });
    assert!(tells.iter().take(2).any(is_told));
    opened.store.submit(Batch::default(), true);
    assert!(tells.iter().any(|commit| matches!(commit, Commit::Failed { error: CommitError::Fatal, .. })));
}

/// Pages contain all committed rows in order, whether they are in the buffer or the engine.
#[test]
fn pages_go_through_buffer_and_engine_in_order() {
    each(|engine| {
        let mut bench = Bench::new(engine);
        let mut rng = ChaCha8Rng::seed_from_u64(5);
        for round in 0..6 {
            for _ in 0..40 {
                let size = if rng.random_range(0..10) == 0 { 9_000 } else { 30 };
                bench.put(&format!("key-{}", rng.random_range(0..90)), size, false);
            }
            bench.remove(&format!("key-{round}"));
            if round % 2 == 0 {
                bench.store().checkpoint();
            }
            let mut expected: Vec<_> = bench
                .expected()
                .iter()
                .map(|(key, (hash, value))| (name(*hash, key), value.clone()))
                .collect();
            expected.sort();
            for (first, last) in [(0, u64::MAX), (1 << 62, 3 << 62), (u64::MAX, u64::MAX)] {
                for limit in [1, 7, 1_000] {
                    let inside = |(name, _): &&(Name, _)| (first..=last).contains(&name.hash);
                    let wanted: Vec<_> = expected.iter().filter(inside).cloned().collect();
                    assert_eq!(
                        pages(bench.store(), Range::new(Space::Data, first, last), limit),
                        wanted,
                        "pages of {limit}"
                    );
                }
            }
        }
    });
}

#[test]
fn pages_of_a_prefix_go_both_ways_through_buffer_and_engine() {
    each(|engine| {
        let (bench, mut rng, mut model) = (Bench::new(engine), ChaCha8Rng::seed_from_u64(6), BTreeMap::new());
        for round in 0..200 {
            let key: bytes::Bytes =
                (0..rng.random_range(1..4)).map(|_| [0, 1, 255][rng.random_range(0..3)]).collect();
            let name = Name { space: Space::Hint(1), hash: rng.random_range(6..9), key };
            let value = value(name.hash, if round % 9 == 0 { 9_000 } else { 30 }, round);
            model.insert(name.clone(), value.clone());
            bench.commit(vec![Row::Data { digest: common::digest(&name.key, &value), name, value }], false);
            if round == 120 {
                bench.store().checkpoint();
            }
        }
        for prefix in [&[0][..], &[1, 255], &[255]] {
            let inside = |(name, _): &(Name, _)| name.hash == 7 && name.key.starts_with(prefix);
            let mut wanted: Vec<_> = model.clone().into_iter().filter(inside).collect();
            for (is_reversed, limit) in [(false, 1), (true, 1), (false, 5), (true, 5)] {
                let range = Range { prefix: prefix.into(), is_reversed, ..Range::new(Space::Hint(1), 7, 7) };
                assert_eq!(pages(bench.store(), range, limit), wanted, "{engine:?} {prefix:?}");
                wanted.reverse();
            }
        }
    });
}

fn pages(store: &Store, mut range: Range, limit: usize) -> Vec<(Name, bytes::Bytes)> {
    let mut rows = Vec::new();
    loop {
        let page = store.scan(&range, limit).expect("a readable store");
        assert!(page.rows.len() <= limit);
        rows.extend(page.rows);
        if page.next.is_none() {
            return rows;
        }
        range.after = page.next;
    }
}

/// Hints are separate from data with the same key, and do not belong to any hash tree.
#[test]
fn hints_are_kept_apart() {
    each(|engine| {
        let mut bench = Bench::new(engine);
        bench.put("key", 20, true);
        let (hash, key) = object("key");
        let hint = |target| Name { space: Space::Hint(target), hash, key: key.clone() };
        for (target, size) in [(1, 10), (2, 9_000)] {
            let stored = value(hash, size, target);
            let digest = common::digest(&key, &stored);
            bench.commit(vec![Row::Data { name: hint(target), digest, value: stored }], true);
        }
        bench.close_and_open();
        bench.check();
        assert_eq!(bench.store().get(&hint(2)).expect("readable"), Some(value(hash, 9_000, 2)));
        assert_eq!(bench.store().get(&hint(3)).expect("readable"), None);
        let range = Range::new(Space::Hint(1), 0, u64::MAX);
        assert_eq!(bench.store().scan(&range, 9).expect("readable").rows, [(hint(1), value(hash, 10, 1))]);
        let digest = |size, target| common::digest(&key, &value(hash, size, target));
        let sum = |digest: Digest| Leaf { count: 1, sum: digest.0 };
        // An engine that proves itself is only read when damage was found.
        let look = |bench: &mut Bench| {
            bench.reopen();
            bench.store().note_damage("on purpose");
            let opened = bench.reopen_and_look();
            assert!(opened.damaged.is_empty(), "{engine:?}");
            let hints = opened.hints.clone().expect("all rows were read");
            bench.adopt(opened);
            bench.store().settle();
            hints
        };
        let at = (hash >> 60) as u8;
        assert_eq!(
            look(&mut bench),
            [((1, at), sum(digest(10, 1))), ((2, at), sum(digest(9_000, 2)))].into()
        );
        bench.commit(vec![Row::Removed { name: hint(2) }], true);
        let changed = Row::Data { name: hint(1), digest: digest(30, 1), value: value(hash, 30, 1) };
        bench.commit(vec![changed], true);
        // The log takes precedence over the engine.
        assert_eq!(look(&mut bench), [((1, at), sum(digest(30, 1)))].into());
        assert_eq!(bench.store().get(&hint(2)).expect("readable"), None);
    });
}

/// The filter recognises keys that were never written, also after a restart.
#[test]
fn an_absent_key_is_known_without_the_engine() {
    let mut bench = Bench::new(EngineKind::Sled);
    for key in 0..500 {
        bench.put(&format!("key-{key}"), 20, false);
    }
    bench.close_and_open();
    let known = |text: &str| {
        let (hash, key) = object(text);
        bench.store().get_buffered(&name(hash, &key))
    };
    let absent = (0..1_000).filter(|key| known(&format!("other-{key}")) == Some(None)).count();
    assert!(absent > 950, "{absent} of 1,000");
    assert!((0..500).all(|key| known(&format!("key-{key}")).is_none()), "these must be looked for");
}

/// A store cannot be opened with another engine or another number of leaves than it was created with.
#[test]
fn other_leaves_and_a_change_to_memory_are_refused() {
    let mut bench = Bench::new(EngineKind::Sled);
    bench.put("key", 100, true);
    bench.close();
    let made_with = bench.options;
    for (engine, leaf_bits) in
        [(EngineKind::Memory, made_with.leaf_bits), (EngineKind::Sled, made_with.leaf_bits + 1)]
    {
        bench.options = Options { engine: Some(engine), leaf_bits, ..made_with };
        assert!(matches!(bench.try_open(), Err(OpenError::Mismatch { .. })), "{engine:?} {leaf_bits}");
    }
    bench.options = made_with;
    bench.reopen();
    bench.check();
}

/// By its options alone, there and back, while it is written to.
#[test]
fn a_store_changes_its_engine_while_it_is_in_use() {
    let persistent = || EngineKind::ALL.iter().copied().filter(|kind| *kind != EngineKind::Memory);
    let mut bench = Bench::new(EngineKind::Sled);
    (0..300).for_each(|key| bench.put(&format!("key-{key}"), 300, true));
    for engine in persistent().chain([EngineKind::Sled]) {
        bench.close();
        bench.options.engine = Some(engine);
        bench.reopen();
        for round in 0.. {
            bench.put(&format!("key-{}", round % 300), 200 + round % 50, true);
            bench.store().note_stored(100_000);
            bench.store().checkpoint();
            if bench.store().engine() == engine.name() {
                break;
            }
            assert!(round < 10_000, "it never becomes {}", engine.name());
        }
        bench.check();
        // Without a wish, it stays as it is.
        bench.close();
        bench.options.engine = None;
        bench.reopen();
        assert_eq!(bench.store().engine(), engine.name());
        bench.check();
    }
}
