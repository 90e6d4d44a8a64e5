//! Tests that a corrupt store opens with its remaining data and reports its losses until they are recorded.

mod common;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use common::{TestStore, copy_dir, flip, name, object, tables};
use gramme_storage::raw::{
    BatchOp, Corruption, DiskPressure, EngineKind, Fault, Namespace, Range, Store, WriteBatch,
};

/// Runs `test` for each persistent engine.
fn each_on_disk(test: impl Fn(EngineKind)) {
    for engine in EngineKind::ALL.iter().filter(|engine| **engine != EngineKind::Memory) {
        test(*engine);
    }
}

/// A missing engine is replaced, and its partitions are reported as corrupt until the corruption marker is
/// cleared.
#[test]
fn missing_engine_files_are_detected() {
    each_on_disk(|engine| {
        let mut fixture = TestStore::new(engine);
        fixture.put("key", 10, true);
        fixture.commit(vec![BatchOp::Meta { name: "vote".into(), value: "mine".into() }], true);
        fixture.close();
        fs::remove_dir_all(fixture.path().join("engine")).expect("the engine's files");
        for _ in 0..2 {
            // Simulate a process exit before the caller recorded the losses, with or without a checkpoint.
            let opened = fixture.reopen_unchecked();
            assert!(
                opened.lost_metadata && opened.meta.is_empty() && !opened.corrupt_partitions.is_empty(),
                "{engine:?}"
            );
            opened.store.close();
        }
        let opened = fixture.reopen_unchecked();
        fixture.adopt(opened);
        fixture.store().clear_corruption_marker();
        let opened = fixture.reopen_unchecked();
        assert!(!opened.lost_metadata && opened.corrupt_partitions.is_empty(), "{engine:?}");
    });
}

/// Neither a false corruption report nor unexpected directory permissions cause data loss.
#[test]
fn false_corruption_report_loses_no_data() {
    each_on_disk(|engine| {
        let mut fixture = TestStore::new(engine);
        for key in 0..50 {
            fixture.put(&format!("key-{key}"), 100, true);
        }
        // On a full disk, engines fail until they are reopened.
        fixture.store().report_corruption("possibly a full disk");
        let opened = fixture.reopen_unchecked();
        assert!(!opened.lost_metadata && opened.corrupt_partitions.is_empty());
        fixture.adopt(opened);
        fixture.check();
        fixture.store().clear_corruption_marker();
        fixture.close();
        assert!(fixture.path().join("engine").exists(), "{engine:?} was copied unnecessarily");
        let mode = |mode| {
            let permissions = std::os::unix::fs::PermissionsExt::from_mode(mode);
            fs::set_permissions(fixture.path().join("engine"), permissions).expect("a mode");
        };
        mode(0o755);
        if let Ok(opened) = fixture.try_open() {
            assert!(!opened.lost_metadata, "{engine:?}");
        }
        mode(0o700);
        fixture.reopen();
        fixture.check();
    });
}

/// The corruption marker is kept if a full disk prevents the checkpoint that records the losses.
#[test]
fn corruption_is_reported_until_recorded() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    fixture.put("key", 10, true);
    fixture.close();
    fs::remove_dir_all(fixture.path().join("engine")).expect("the engine's files");
    fixture.options.min_free_bytes = u64::MAX;
    let opened = fixture.reopen_unchecked();
    opened
        .store
        .submit(WriteBatch::new(vec![BatchOp::Meta { name: "lost".into(), value: "all".into() }]), true);
    opened.store.clear_corruption_marker();
    drop(opened);
    fixture.options.min_free_bytes = 0;
    assert!(fixture.reopen_unchecked().lost_metadata);
}

/// An engine that rolled back to an earlier state is detected, because it would restore stale records.
#[test]
fn rolled_back_engine_is_detected() {
    let mut fixture = TestStore::new(EngineKind::Sled);
    fixture.put("key", 10, true);
    fixture.close();
    let now = fixture.path().join("engine");
    let earlier = fixture.path().with_file_name("earlier");
    copy_dir(&now, &earlier);
    fixture.reopen();
    fixture.commit(vec![BatchOp::Meta { name: "name".into(), value: "newer".into() }], true);
    fixture.close();
    fs::remove_dir_all(&now).expect("the engine's files");
    copy_dir(&earlier, &now);
    assert!(fixture.reopen_unchecked().lost_metadata);
}

#[test]
fn missing_object_is_detected() {
    each_on_disk(|engine| {
        let mut fixture = TestStore::new(engine);
        fixture.put("key", 10, true);
        // According to the leaf and the total there are two objects, but only one was stored.
        let (hash, key) = object("other");
        let leaf = fixture.leaf_with(hash, &key);
        let BatchOp::Leaf { partition, leaf: total, .. } = leaf else { panic!("a leaf") };
        let delta = BatchOp::PartitionDelta { partition, total, delta: "".into() };
        fixture.commit(vec![leaf, delta], true);
        fixture.store().report_corruption("a scrub found a digest mismatch");
        let opened = fixture.reopen_unchecked();
        assert_eq!(
            opened.corrupt_partitions.get(&partition),
            Some(&Corruption::DigestMismatch { found: 0, expected: 1 }),
            "{engine:?}"
        );
        fixture.adopt(opened);
        fixture.store().clear_corruption_marker();
        fixture.check();
        assert!(fixture.reopen_unchecked().corrupt_partitions.is_empty());
    });
}

#[test]
fn corrupt_log_loses_only_the_damaged_batch() {
    each_on_disk(|engine| {
        let mut fixture = TestStore::new(engine);
        for key in 0..5 {
            fixture.put(&format!("key-{key}"), 100, true);
        }
        fixture.crash();
        let log = fixture.newest_segment();
        let mut flipped = fs::read(&log).expect("the log");
        let third =
            flipped.windows(4).enumerate().filter(|(_, four)| four == b"GRFM").nth(2).expect("a frame").0;
        flipped[third + 100] ^= 1;
        fs::write(&log, flipped).expect("a corrupt log");
        let opened = fixture.reopen_unchecked();
        assert!(opened.lost_metadata);
        assert_eq!(opened.last_sequence, 5);
        fixture.adopt(opened);
        fixture.store().clear_corruption_marker();
        fixture.commit(vec![BatchOp::Meta { name: "later".into(), value: "row".into() }], true);
        let opened = fixture.reopen_unchecked();
        assert_eq!((opened.lost_metadata, opened.last_sequence, opened.meta.len()), (false, 6, 1));
        let stored = |text: &str| {
            let (hash, key) = object(text);
            opened.store.get(&name(hash, &key)).expect("readable").is_some()
        };
        assert_eq!(
            ["key-0", "key-1", "key-2", "key-3", "key-4"].map(stored),
            [true, true, false, true, true]
        );
    });
}

/// A corrupt block that only compactions read is detected after a restart.
///
/// The block holds only chunks of large values, which a normal open does not read. Every compaction fails on
/// it.
#[test]
fn corrupt_block_seen_only_by_merge_is_found_on_restart() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    for round in 0..3 {
        for key in 0..20 {
            fixture.put(&format!("large-{round}-{key}"), 100_000 + round, true);
        }
        fixture.close_and_open();
    }
    fixture.close();
    let length = |file: &std::path::PathBuf| fs::metadata(file).map_or(0, |table| table.len());
    let files = common::files_below(&fixture.path()).into_iter();
    let tables = files.filter(|file| file.to_string_lossy().contains("/tables/"));
    let largest = tables.max_by_key(length).expect("a table");
    let mut bytes = fs::read(&largest).expect("readable");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x10;
    fs::write(&largest, bytes).expect("writable");
    // Behave like a node: write, and reopen the store when it requires that.
    for start in 0..4 {
        let opened = fixture.reopen_unchecked();
        if !opened.corrupt_partitions.is_empty() {
            return;
        }
        fixture.adopt(opened);
        fixture.store().clear_corruption_marker();
        for number in 0..200 {
            let (hash, key) = object(&format!("small-{start}-{number}"));
            let row = fixture.row(hash, &key, "x".into());
            let _ = fixture.try_commit(vec![row], true);
            fixture.store().checkpoint();
            if fixture.store().reopen_reason().is_some() {
                break;
            }
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
    }
    panic!("the corruption was not detected in four consecutive opens");
}

fn position_of(text: &str) -> impl FnOnce(&[u8]) -> usize {
    move |bytes| memchr::memmem::find(bytes, text.as_bytes()).expect("the text")
}

#[test]
fn damage_to_checkpointed_part_of_log_loses_nothing() {
    for later_writes in [0, 3] {
        // The segment's magic number and store ID, and the first frame's length and contents.
        for at in [0, 20, 48, 120] {
            let mut fixture = TestStore::new(EngineKind::Lsm);
            fixture.put("old", 100, true);
            fixture.commit(vec![BatchOp::Meta { name: "user".into(), value: "app".into() }], true);
            fixture.close_and_open();
            for key in 0..later_writes {
                fixture.put(&format!("key-{key}"), 100, true);
            }
            fixture.crash();
            flip(&fixture.newest_segment(), |_| at);
            let opened = fixture.reopen_unchecked();
            assert_eq!(
                (opened.lost_metadata, opened.meta.len(), opened.corrupt_partitions.len()),
                (false, 1, 0)
            );
            fixture.adopt(opened);
            fixture.check();
        }
    }
}

#[test]
fn records_that_tolerate_loss_survive_a_corrupt_log() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    fixture.options.tolerates_loss = |name| name.starts_with(b"user");
    for name in ["user/old", "vote", "checkpoint", "user/damaged", "user/new", "boot"] {
        fixture.commit(vec![BatchOp::Meta { name: name.into(), value: "value".into() }], true);
        if name == "checkpoint" {
            fixture.store().checkpoint();
        }
    }
    fixture.crash();
    flip(&fixture.newest_segment(), position_of("user/damaged"));
    for is_lost in [true, false] {
        let opened = fixture.reopen_unchecked();
        assert_eq!(opened.meta.keys().collect::<Vec<_>>(), ["user/new", "user/old"]);
        assert_eq!(opened.lost_metadata, is_lost);
        opened.store.clear_corruption_marker();
    }
}

/// The index, the filter, the metadata and the trailer of a table hold no rows.
#[test]
fn damage_to_the_end_of_a_table_loses_nothing() {
    for distance in [10, 20, 37, 60, 120, 600, 1_200, 1_500] {
        let mut fixture = TestStore::new(EngineKind::Lsm);
        for key in 0..500 {
            fixture.put(&format!("key-{key}"), 100, false);
        }
        fixture.store().report_corruption("a scrub would find the damage");
        fixture.close();
        flip(&tables(&fixture.path())[0], |table| table.len() - distance);
        let opened = fixture.reopen_unchecked();
        assert!(!opened.lost_metadata && opened.corrupt_partitions.is_empty(), "{distance}");
        fixture.adopt(opened);
        fixture.check();
    }
}

#[test]
fn repair_replaces_only_the_corrupt_table_and_keeps_the_original() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    for key in 0..1_000 {
        fixture.put(&format!("old-{key}"), 400, false);
    }
    fixture.store().checkpoint();
    for key in 0..100 {
        fixture.put(&format!("new-{key}"), 400, false);
    }
    fixture.store().report_corruption("a scrub would find the damage");
    fixture.close();
    let [small, large] = tables(&fixture.path()).try_into().expect("two tables");
    flip(&small, position_of("new-50"));
    let damaged = fs::read(&small).expect("a table");
    let opened = fixture.reopen_unchecked();
    let is_lost = |(key, (hash, _)): &(&bytes::Bytes, &(u64, _))| {
        opened.store.get(&name(*hash, key)).expect("readable").is_none()
    };
    let lost: Vec<_> = fixture.expected().iter().filter(is_lost).map(|(key, _)| key).collect();
    // A block holds ten rows.
    assert!((1..=10).contains(&lost.len()) && lost.iter().all(|key| key.starts_with(b"new")), "{lost:?}");
    assert!(!opened.lost_metadata && (1..8).contains(&opened.corrupt_partitions.len()));
    let kept = common::files_below(&fixture.path().join("damaged-1"));
    assert!(
        large.exists()
            && !small.exists()
            && kept.len() == 1
            && fs::read(&kept[0]).expect("a table") == damaged
    );
}

/// Returns a closed store that is marked as corrupt, its table of 1,000 small values, and its newer table of 100 values of
/// `size` bytes, half of which replace older ones.
fn store_with_two_tables(size: usize) -> (TestStore, PathBuf, PathBuf) {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    for key in 0..1_000 {
        fixture.put(&format!("key-{key}"), 400, false);
    }
    fixture.store().checkpoint();
    let [old] = tables(&fixture.path()).try_into().expect("one table");
    for key in 950..1_050 {
        fixture.put(&format!("key-{key}"), size, false);
    }
    fixture.store().report_corrupt_file("a checksum does not match");
    fixture.close();
    let new = tables(&fixture.path()).into_iter().find(|table| *table != old).expect("a second table");
    (fixture, old, new)
}

/// The lost block holds rows in the first case, and a chunk in the second.
#[test]
fn repair_reads_only_affected_objects_and_agrees_with_full_verification() {
    static READ_OBJECTS: AtomicUsize = AtomicUsize::new(0);
    for size in [400, 10_000] {
        let (mut fixture, _, new) = store_with_two_tables(size);
        fixture.options.validate_object = |_| {
            READ_OBJECTS.fetch_add(1, Ordering::Relaxed);
            true
        };
        flip(&new, |table| if size == 400 { 200 } else { table.len() / 2 });
        // The marker still lists losses at the second open, which therefore reads everything.
        let [partial, full] = [0..500, 1_000..1_051].map(|expected| {
            let opened = fixture.reopen_unchecked();
            let read = READ_OBJECTS.swap(0, Ordering::Relaxed);
            assert!(expected.contains(&read), "{read} objects were read");
            let mut leaves = common::leaves_of(&opened);
            leaves.retain(|_, leaf| leaf.count > 0);
            (leaves, Vec::from_iter(opened.corrupt_partitions.keys().copied()))
        });
        assert!(!partial.1.is_empty());
        assert_eq!(partial, full);
    }
}

/// The old table is damaged after the search. That is noticed only if the open needs the damaged part.
#[test]
fn repair_reads_other_tables_only_if_located_ones_are_not_enough() {
    for is_needed in [false, true] {
        let (mut fixture, old, new) = store_with_two_tables(400);
        flip(&new, |_| 200);
        Store::locate_corruption(&fixture.path(), fixture.options.supported_version, |_| Ok(()))
            .expect("a search");
        flip(&old, |table| if is_needed { table.len() - 20 } else { table.len() / 2 });
        let opened = fixture.reopen_unchecked();
        assert!(!opened.lost_metadata && !opened.corrupt_partitions.is_empty());
        let kept = gramme_storage::raw::quarantine_directories(&fixture.path());
        let kept = kept.iter().flat_map(|directory| common::files_below(directory));
        assert_eq!(kept.count(), 1 + usize::from(is_needed));
        assert!(!fixture.path().join("SUSPECTS").exists());
    }
}

#[test]
fn stopped_search_records_no_suspects() {
    let (fixture, _, new) = store_with_two_tables(400);
    flip(&new, |_| 200);
    Store::locate_corruption(&fixture.path(), fixture.options.supported_version, |_| {
        Err(io::Error::other("stopped"))
    })
    .expect_err("a stopped search");
    assert!(!fixture.path().join("SUSPECTS").exists());
}

#[test]
fn check_reports_its_reads_in_short_steps_and_can_be_stopped() {
    for engine in [EngineKind::Lsm, EngineKind::Sled] {
        let mut fixture = TestStore::new(engine);
        for key in 0..6 {
            fixture.put(&format!("key-{key}"), 500_000, true);
        }
        fixture.store().checkpoint();
        let supported = fixture.options.supported_version;

        let mut reads = Vec::new();
        Store::check_files(&fixture.path(), supported, |bytes| {
            reads.push(bytes);
            Ok(())
        })
        .expect("an intact store");
        assert!(reads.iter().sum::<usize>() >= 3_000_000, "{engine:?}: {reads:?}");
        assert!(reads.iter().all(|bytes| *bytes <= 1 << 20), "{engine:?}: {reads:?}");

        let mut count = 0;
        let error = Store::check_files(&fixture.path(), supported, |_| {
            count += 1;
            Err(io::Error::other("stopped"))
        })
        .expect_err("a stopped check");
        assert_eq!(count, 1);
        assert_ne!(error.fault(), Fault::Corrupt);
    }
}

/// Otherwise, a check that is stopped later would lose its finding.
#[test]
fn check_ends_at_the_first_corrupt_table() {
    let (fixture, old, new) = store_with_two_tables(400);
    flip(&old, |_| 200);
    flip(&new, |_| 200);
    let mut total = 0;
    let result = Store::check_files(&fixture.path(), fixture.options.supported_version, |bytes| {
        total += bytes as u64;
        Ok(())
    });
    assert!(result.is_err_and(|error| error.fault() == Fault::Corrupt));
    let sizes = [old, new].map(|table| fs::metadata(table).expect("a table").len());
    assert!(sizes.contains(&total), "{total} bytes of {sizes:?}");
}

#[test]
fn mismatch_after_partial_verification_causes_another_repair() {
    let (mut fixture, _, new) = store_with_two_tables(400);
    flip(&new, |_| 200);
    let store = fixture.reopen_unchecked().store;
    store.clear_corruption_marker();
    assert!(!fixture.path().join("DAMAGED").exists());
    store.report_corruption("a scrub found a mismatch elsewhere");
    assert!(store.repair_need().is_some());
}

/// Apart from the rows and the log, everything that a store needs exists twice or can be recreated.
#[test]
fn damage_to_a_file_without_rows_loses_nothing() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    fixture.put("key", 100, true);
    fixture.close();
    let original = fixture.path().with_file_name("original");
    fs::remove_file(fixture.path().join("RESERVE")).expect("a reserve");
    copy_dir(&fixture.path(), &original);
    let mut files = common::files_below(&fixture.path());
    files.retain(|file| {
        !tables(&fixture.path()).contains(file) && file.metadata().is_ok_and(|file| file.len() > 0)
    });
    let damages: [fn(&Path); 2] =
        [|file| flip(file, |bytes| bytes.len() / 2), |file| fs::remove_file(file).expect("a file")];
    let is_log = |file: &Path| file.extension().is_some_and(|extension| extension == "log");
    for (file, damage) in files.iter().flat_map(|file| damages.map(|damage| (file, damage))) {
        fs::remove_dir_all(fixture.path()).expect("a store");
        copy_dir(&original, &fixture.path());
        // A log that is missing may have had later frames.
        if is_log(file) {
            damages[0](file);
        } else {
            damage(file);
        }
        let opened = fixture.reopen_unchecked();
        assert!(!opened.lost_metadata && opened.corrupt_partitions.is_empty(), "{}", file.display());
        fixture.adopt(opened);
        fixture.check();
        fixture.crash();
    }
}

#[test]
fn corrupt_file_is_repaired_even_after_recent_verification() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    fixture.store().report_corruption("a scrub found a mismatch");
    fixture.reopen();
    fixture.store().report_corruption("the same mismatch");
    assert_eq!(fixture.store().repair_need(), None);
    fixture.store().report_corrupt_file("a checksum does not match");
    assert!(fixture.store().repair_need().is_some());
}

#[test]
fn repeated_repair_keeps_each_file_once() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    for key in 0..3 {
        fixture.put(&format!("key-{key}"), 100, true);
    }
    fixture.crash();
    flip(&fixture.newest_segment(), position_of("key-0"));
    for _ in 0..3 {
        drop(fixture.reopen_unchecked());
    }
    let segments = gramme_storage::raw::quarantine_directories(&fixture.path())
        .into_iter()
        .filter_map(|kept| fs::metadata(kept.join("log/0000000000000001.log")).ok());
    let inodes = Vec::from_iter(segments.map(|segment| segment.ino()));
    assert!(!inodes.is_empty() && BTreeSet::from_iter(&inodes).len() == inodes.len(), "{inodes:?}");
}

#[test]
fn copy_of_table_list_is_used_after_failed_change() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    fixture.put("key", 100, true);
    fixture.close();
    let tree = fixture.path().join("engine");
    fs::write(tree.join("TABLE-LIST.new"), b"the disk was full").expect("a partial list");
    flip(&tree.join("TABLE-LIST"), |_| 10);
    fixture.reopen();
    fixture.check();
}

/// No compaction can include the corrupt table, and every checkpoint writes a table of more than `table_bytes`.
#[test]
fn corrupt_pending_table_does_not_limit_amount_of_new_data() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    fixture.options.table_bytes = 4 << 10;
    fixture.reopen();
    for key in ["first", "second"] {
        fixture.patch(key, 100);
        fixture.close_and_open();
    }
    fixture.put("lost", 5_000, true);
    fixture.close_and_open();
    fixture.remove("lost");
    flip(tables(&fixture.path()).last().expect("a table"), |table| table.len() / 2);
    for round in 0..120 {
        fixture.patch(&format!("key-{round}"), 8_000);
        let before = fixture.store().stats().checkpoints;
        while fixture.store().stats().checkpoints == before {
            fixture.store().checkpoint();
        }
    }
    assert_eq!(fixture.store().disk_pressure(), DiskPressure::Normal);
    assert!(fixture.store().repair_need().is_some());
    fixture.check();
}

/// No compaction can include the table until it is repaired, but that does not limit the number of checkpoints.
#[test]
fn store_with_a_corrupt_table_keeps_checkpointing() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    fixture.put("large", 500_000, true);
    fixture.store().checkpoint();
    let check_files = |fixture: &TestStore| {
        Store::check_files(&fixture.path(), fixture.options.supported_version, |_| Ok(()))
    };
    check_files(&fixture).expect("an intact store");
    flip(&tables(&fixture.path())[0], |table| table.len() / 2);
    assert!(check_files(&fixture).is_err_and(|error| error.fault() == Fault::Corrupt));
    fixture.remove("large");
    for round in 0..260 {
        let before = fixture.store().stats().checkpoints;
        fixture.put(&format!("key-{}", round % 50), 100, false);
        fixture.remove(&format!("key-{}", round * 7 % 50));
        while fixture.store().stats().checkpoints == before {
            fixture.store().checkpoint();
        }
    }
    fixture.check();
    let page = fixture.store().scan(&Range::new(Namespace::Data, 0, u64::MAX), 100).expect("intact rows");
    assert_eq!(page.rows.len(), fixture.expected().len());
}
