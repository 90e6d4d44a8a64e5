//! Stores that lack something open with what is left, and say what is missing until that is recorded.

mod common;

use std::fs;

use common::{Bench, copy, name, object};
use gramme_storage::{Batch, Damage, EngineKind, Row};

/// Engines with files.
fn each_on_disk(test: impl Fn(EngineKind)) {
    EngineKind::ALL.iter().filter(|engine| **engine != EngineKind::Memory).for_each(|engine| test(*engine));
}

/// It is replaced if others have the data, and then all of its partitions say what they lack, until that is recorded.
#[test]
fn an_emptied_engine_is_noticed() {
    each_on_disk(|engine| {
        let mut bench = Bench::new(engine);
        bench.put("key", 10, true);
        bench.commit(vec![Row::Meta { name: "vote".into(), value: "mine".into() }], true);
        bench.close();
        fs::remove_dir_all(bench.path().join("engine")).expect("the engine's files");
        for _ in 0..2 {
            // As if the process had ended before its owner could record anything, after a checkpoint or not.
            let opened = bench.reopen_and_look();
            assert!(opened.is_lost && opened.meta.is_empty() && !opened.damaged.is_empty(), "{engine:?}");
            opened.store.close();
        }
        let opened = bench.reopen_and_look();
        bench.adopt(opened);
        bench.store().settle();
        let opened = bench.reopen_and_look();
        assert!(!opened.is_lost && opened.damaged.is_empty(), "{engine:?}");
    });
}

/// None of these says anything about the data.
#[test]
fn what_is_no_damage_costs_no_data() {
    each_on_disk(|engine| {
        let mut bench = Bench::new(engine);
        bench.options.has_copies = true;
        (0..50).for_each(|key| bench.put(&format!("key-{key}"), 100, true));
        // Engines fail for good when the disk is full, until they are opened again.
        bench.store().note_damage("it may be a full disk");
        let opened = bench.reopen_and_look();
        assert!(!opened.is_lost && opened.damaged.is_empty());
        bench.adopt(opened);
        bench.check();
        bench.store().settle();
        bench.close();
        assert!(bench.path().join("engine").exists(), "{engine:?} was copied for nothing");
        let mode = |mode| {
            let permissions = std::os::unix::fs::PermissionsExt::from_mode(mode);
            fs::set_permissions(bench.path().join("engine"), permissions).expect("a mode");
        };
        mode(0o755);
        if let Ok(opened) = bench.try_open() {
            assert!(!opened.is_lost, "{engine:?}");
        }
        mode(0o700);
        bench.reopen();
        bench.check();
    });
}

/// What a disk without room refuses is not recorded.
#[test]
fn damage_is_reported_until_its_record_is_taken() {
    let mut bench = Bench::new(EngineKind::Fjall);
    bench.options.has_copies = true;
    bench.put("key", 10, true);
    bench.close();
    fs::remove_dir_all(bench.path().join("engine")).expect("the engine's files");
    bench.options.min_free_bytes = u64::MAX;
    let opened = bench.reopen_and_look();
    opened.store.submit(Batch { rows: vec![Row::Meta { name: "lost".into(), value: "all".into() }] }, true);
    opened.store.settle();
    drop(opened);
    bench.options.min_free_bytes = 0;
    assert!(bench.reopen_and_look().is_lost);
}

/// An engine that returns to an earlier state would bring back old records.
#[test]
fn an_older_engine_is_noticed() {
    let mut bench = Bench::new(EngineKind::Sled);
    bench.put("key", 10, true);
    bench.close();
    let (now, earlier) = (bench.path().join("engine"), bench.path().with_file_name("earlier"));
    copy(&now, &earlier);
    bench.reopen();
    bench.commit(vec![Row::Meta { name: "name".into(), value: "newer".into() }], true);
    bench.close();
    fs::remove_dir_all(&now).expect("the engine's files");
    copy(&earlier, &now);
    assert!(bench.reopen_and_look().is_lost);
}

#[test]
fn a_lost_object_is_noticed() {
    each_on_disk(|engine| {
        let mut bench = Bench::new(engine);
        bench.put("key", 10, true);
        // According to the leaf and the total there are two objects, but only one was stored.
        let (hash, key) = object("other");
        let leaf = bench.leaf_with(hash, &key);
        let Row::Leaf { partition, leaf: total, .. } = leaf else { panic!("a leaf") };
        let note = Row::Note { partition, total, note: "".into() };
        bench.commit(vec![leaf, note], true);
        bench.store().note_damage("a sweep has added up the rows");
        let opened = bench.reopen_and_look();
        assert_eq!(
            opened.damaged.get(&partition),
            Some(&Damage::Total { found: 0, expected: 1 }),
            "{engine:?}"
        );
        bench.adopt(opened);
        bench.store().settle();
        bench.check();
        assert!(bench.reopen_and_look().damaged.is_empty());
    });
}

/// Without other copies the rest of the log is the operator's to decide on; with them the store opens with what is before it.
#[test]
fn a_log_that_is_damaged_in_the_middle_is_cut_if_others_have_the_data() {
    each_on_disk(|engine| {
        let mut bench = Bench::new(engine);
        bench.options.has_copies = true;
        (0..5).for_each(|key| bench.put(&format!("key-{key}"), 100, true));
        bench.abandon();
        let log = bench.newest_segment();
        let mut flipped = fs::read(&log).expect("the log");
        let third =
            flipped.windows(4).enumerate().filter(|(_, four)| four == b"GRFM").nth(2).expect("a frame").0;
        flipped[third + 100] ^= 1;
        fs::write(&log, flipped).expect("a damaged log");
        let opened = bench.reopen_and_look();
        assert!(opened.is_lost);
        assert_eq!(opened.position, 2);
        bench.adopt(opened);
        bench.store().settle();
        bench.commit(vec![Row::Meta { name: "later".into(), value: "row".into() }], true);
        let opened = bench.reopen_and_look();
        assert_eq!((opened.is_lost, opened.position, opened.meta.len()), (false, 3, 1));
        let stored = |text: &str| {
            let (hash, key) = object(text);
            opened.store.get(&name(hash, &key)).expect("readable").is_some()
        };
        assert_eq!(["key-0", "key-1", "key-2"].map(stored), [true, true, false]);
    });
}

/// The block holds nothing but parts of large values, which no start reads. Merging fails on it for ever.
#[test]
fn a_rotten_block_that_only_merging_meets_is_found_by_the_next_start() {
    let mut bench = Bench::new(EngineKind::Fjall);
    bench.options.has_copies = true;
    for round in 0..3 {
        (0..20).for_each(|key| bench.put(&format!("large-{key}"), 100_000 + round, true));
        bench.close_and_open();
    }
    bench.close();
    let length = |file: &std::path::PathBuf| fs::metadata(file).map_or(0, |table| table.len());
    let files = common::files_below(&bench.path()).into_iter();
    let tables = files.filter(|file| file.to_string_lossy().contains("/tables/"));
    let largest = tables.max_by_key(length).expect("a table");
    let mut bytes = fs::read(&largest).expect("readable");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x10;
    fs::write(&largest, bytes).expect("writable");
    // As a node does: it writes, and begins anew when the store must.
    for start in 0..4 {
        let opened = bench.reopen_and_look();
        if !opened.damaged.is_empty() {
            return;
        }
        bench.adopt(opened);
        bench.store().settle();
        for number in 0..200 {
            let (hash, key) = object(&format!("small-{start}-{number}"));
            let row = bench.row(hash, &key, "x".into());
            let _ = bench.try_commit(vec![row], true);
            bench.store().checkpoint();
            if bench.store().ailment().is_some() {
                break;
            }
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
    }
    panic!("four starts in a row have not found it");
}
