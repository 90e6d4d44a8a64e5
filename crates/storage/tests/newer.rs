//! Tests that a store from a newer version is refused without a change to any file, and is never treated as corrupt.

mod common;

use std::fs;
use std::path::Path;

use common::{TestStore, files_below, frames_end};
use gramme_base::ClusterVersion;
use gramme_storage::raw::{BatchOp, EngineKind, OpenError, WriteBatch};

const STORE_ID: [u8; 16] = [7; 16];

/// Returns a hash of the names and contents of all files below `directory`.
fn hash_of(directory: &Path) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();
    for file in files_below(directory) {
        hasher.update(file.as_os_str().as_encoded_bytes());
        hasher.update(blake3::hash(&fs::read(&file).expect("a file")).as_bytes());
    }
    hasher.finalize()
}

#[track_caller]
fn assert_refused(fixture: &TestStore) {
    let before = hash_of(&fixture.path());
    for result in [fixture.try_open().map(drop), fixture.try_create()] {
        let Err(error @ OpenError::NewerFormat(_)) = &result else {
            panic!("not refused as newer: {result:?}")
        };
        assert!(error.to_string().contains("was written by a newer version of Gramme"), "{error}");
    }
    assert_eq!(hash_of(&fixture.path()), before, "a file was changed");
}

/// Returns a store that has crashed after two writes, which are only in its log.
fn crashed_store() -> TestStore {
    let mut fixture = TestStore::with_id(EngineKind::Lsm, STORE_ID);
    fixture.put("first", 100, true);
    fixture.put("second", 100, true);
    fixture.crash();
    fixture
}

/// Returns the offset of the last frame in a log segment.
fn last_frame(segment: &[u8]) -> usize {
    segment.windows(4).rposition(|bytes| bytes == b"GRFM").expect("a frame")
}

/// Sets the byte at `offset` in the last batch of a log segment, and corrects the batch's checksum.
fn change_last_batch(segment: &mut [u8], offset: usize, value: u8) {
    let batch = last_frame(segment) + 32;
    let end = frames_end(segment);
    segment[batch + offset] = value;
    let checksum = crc32fast::hash(&[&STORE_ID[..], &segment[batch..end]].concat());
    segment[batch - 4..batch].copy_from_slice(&checksum.to_le_bytes());
}

#[test]
fn newer_file_is_refused() {
    let mut fixture = crashed_store();
    let identity = fixture.path().join("IDENTITY");
    let manifest = fixture.path().join("MANIFEST");
    // The offsets are those of each file's version and of the engine's code.
    let segment = fixture.newest_segment();
    for (path, offset) in [(&identity, 8), (&identity, 29), (&manifest, 8), (&segment, 7)] {
        let original = fs::read(path).expect("a file");
        let mut bytes = original.clone();
        bytes[offset] += 9;
        if *path != segment {
            fs::write(path, &bytes).expect("a file");
            assert!(matches!(fixture.try_create(), Err(OpenError::Corrupt { .. } | OpenError::Exists(_))));
        }
        let end = if *path == segment { 40 } else { bytes.len() - 4 };
        let checksum = crc32fast::hash(&bytes[..end]);
        bytes[end..end + 4].copy_from_slice(&checksum.to_le_bytes());
        fs::write(path, bytes).expect("a file");
        assert_refused(&fixture);
        fs::write(path, original).expect("a file");
    }
    fixture.reopen();
    fixture.check();
}

#[test]
fn changed_version_with_invalid_checksum_is_corruption() {
    for name in ["IDENTITY", "MANIFEST"] {
        let fixture = crashed_store();
        let mut bytes = fs::read(fixture.path().join(name)).expect("a file");
        bytes[8] += 1;
        fs::write(fixture.path().join(name).with_extension("copy"), &bytes).expect("a file");
        fs::write(fixture.path().join(name), bytes).expect("a file");
        assert!(matches!(fixture.try_open(), Err(OpenError::Corrupt { .. })), "{name}");
    }
}

#[test]
fn corrupt_engine_version_loses_no_rows() {
    for version in [&b"FJL\x07"[..], b"FJL\x01", b""] {
        let mut fixture = crashed_store();
        // The rows are first in the log, and after the close in the engine.
        for _ in 0..2 {
            fs::write(fixture.path().join("engine/version"), version).expect("a file");
            fixture.reopen();
            fixture.check();
            fixture.close();
        }
    }
}

#[test]
fn frame_in_a_value_is_not_newer_after_the_segment_header_is_lost() {
    let fixture = crashed_store();
    let mut segment = vec![0; 512];
    gramme_log::raw::encode_frame(&mut segment, &[0; 16], 1, 0, |batch| batch.push(200));
    fs::write(fixture.newest_segment(), segment).expect("a segment");
    assert!(!matches!(fixture.try_open(), Err(OpenError::NewerFormat(_))));
}

#[test]
fn newer_batch_is_refused_even_after_corruption() {
    let fixture = crashed_store();
    let path = fixture.newest_segment();
    let original = fs::read(&path).expect("a segment");
    // The next version, a distant version, an unknown operation, and an operation of the next version.
    for (offset, value) in [(0, ClusterVersion::TEST_NEXT.0), (0, 200), (5, 200), (5, 9)] {
        let mut segment = original.clone();
        change_last_batch(&mut segment, offset, value);
        fs::write(&path, &segment).expect("a segment");
        assert_refused(&fixture);
        // Corrupt the preceding batch, which on its own would start a repair.
        let preceding = last_frame(&segment) - 1;
        segment[preceding] ^= 1;
        fs::write(&path, &segment).expect("a segment");
        assert_refused(&fixture);
    }
}

#[test]
fn store_remembers_its_highest_version() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    let reopen = |fixture: &mut TestStore, version| {
        fixture.options.supported_version = version;
        fixture.reopen();
    };
    // Supporting a version does not prevent a downgrade. Only writing it does.
    reopen(&mut fixture, ClusterVersion::TEST_NEXT);
    fixture.put("old", 100, true);
    reopen(&mut fixture, ClusterVersion::LATEST);
    reopen(&mut fixture, ClusterVersion::TEST_NEXT);
    let batch = WriteBatch { version: ClusterVersion::TEST_NEXT, ops: vec![BatchOp::TestNext] };
    fixture.wait_synced(fixture.store().submit(batch, true));
    let opened = fixture.reopen_unchecked();
    assert!(opened.meta.contains_key(b"test-next".as_slice()), "the new row is replayed");
    fixture.adopt(opened);
    fixture.put("later", 100, true);
    fixture.close();

    fixture.options.supported_version = ClusterVersion::LATEST;
    assert_refused(&fixture);
    // The version is known even if the log no longer contains the batch.
    let log = fixture.path().join("log");
    let moved = fixture.path().join("moved");
    fs::rename(&log, &moved).expect("a log");
    assert_refused(&fixture);
    fs::rename(&moved, &log).expect("a log");
    reopen(&mut fixture, ClusterVersion::TEST_NEXT);
    fixture.check();
}
