//! Corruption tests that truncate files and flip bits in copies of a cleanly closed store and of a killed
//! store.
//!
//! A corrupt copy must open with its remaining data and report the corruption, fail to open, or return all
//! acknowledged data. It must never lose data silently or panic. After the corruption is recorded, the store
//! must behave normally.
//!
//! One loss cannot be detected locally: the last bytes of the log of a store that was not closed. As after
//! any crash, nothing shows that they existed. Other nodes detect this loss, because they track the node's
//! latest log position (rollback detection in `gramme-replica`).

mod common;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use common::{CommitWatcher, TestStore, copy_dir, files_below, frames_end, name};
use gramme_storage::raw::{EngineKind, Options, Store};

type ExpectedContents = BTreeMap<Bytes, (u64, Bytes)>;

/// Creates a store with data in every file: chunks, overwritten and deleted rows, a checkpoint, and later log
/// entries, some of which refer to earlier ones.
fn populated_store(engine: EngineKind) -> TestStore {
    let mut fixture = TestStore::new(engine);
    for round in 0..3 {
        for key in 0..20 {
            fixture.put(&format!("key-{key}"), 300 + round * 40, true);
        }
        fixture.put("large", 150_000, true);
        // The checks below recognize older values by their shorter length.
        for step in 0..3 {
            fixture.patch("patched", 7_000 + 1_700 * (3 * round + step));
        }
        fixture.put(&format!("gone-{round}"), 50, true);
        fixture.remove(&format!("gone-{round}"));
        if round < 2 {
            fixture.close_and_open();
        }
    }
    // The newest segment must contain data too.
    for key in 0..10 {
        fixture.put(&format!("key-{key}"), 600, true);
    }
    fixture
}

/// The outcome of opening and reading a possibly corrupt store.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Rejected,
    Corrupt,
    Intact,
    /// The store reports no corruption, but lacks some of the last writes.
    TailLost,
    /// The store reports no corruption, but its data is wrong.
    SilentCorruption(String),
}

fn open(directory: &Path, options: Options, expected: &ExpectedContents) -> Outcome {
    let watcher = CommitWatcher::default();
    let opened = catch_unwind(AssertUnwindSafe(|| Store::open(directory, options, watcher.hooks(|_| ()))));
    match opened {
        Err(_) => Outcome::SilentCorruption("the store panicked".to_owned()),
        Ok(Err(_)) => Outcome::Rejected,
        Ok(Ok(opened)) if !opened.corrupt_partitions.is_empty() || opened.lost_metadata => {
            opened.store.clear_corruption_marker();
            // Each remaining row must hold a value that was written, though not necessarily the newest.
            for (key, (hash, value)) in expected {
                match common::get(&opened.store, &name(*hash, key)) {
                    Ok(stored) if stored.as_ref().is_none_or(|stored| stored.len() <= value.len()) => {}
                    result => {
                        return Outcome::SilentCorruption(format!("after corruption, {key:?} is {result:?}"));
                    }
                }
            }
            opened.store.close();
            match Store::open(directory, options, CommitWatcher::default().hooks(|_| ())) {
                Ok(reopened) if reopened.corrupt_partitions.is_empty() && !reopened.lost_metadata => {
                    Outcome::Corrupt
                }
                reopened => Outcome::SilentCorruption(format!(
                    "the store stays corrupt after repair: {:?}",
                    reopened.map(|reopened| (reopened.lost_metadata, reopened.corrupt_partitions))
                )),
            }
        }
        Ok(Ok(opened)) => compare(&opened.store, expected),
    }
}

fn compare(store: &Store, expected: &ExpectedContents) -> Outcome {
    let mut outcome = Outcome::Intact;
    for (key, (hash, value)) in expected {
        match common::get(store, &name(*hash, key)) {
            Err(_) if store.reopen_reason().is_some() => return Outcome::Corrupt,
            Ok(Some(stored)) if stored == *value => {}
            stored => {
                let older = matches!(&stored, Ok(stored) if stored.as_ref().is_none_or(|stored| stored.len() < value.len()));
                outcome = if older {
                    Outcome::TailLost
                } else {
                    Outcome::SilentCorruption(format!("{key:?} is {stored:?}"))
                };
            }
        }
    }
    outcome
}

/// Returns corrupted variants of a file, each as a description and the new contents (`None` if the file is
/// deleted).
fn corruptions(original_bytes: &[u8]) -> Vec<(String, Option<Vec<u8>>)> {
    let mut variants = vec![("removed".to_owned(), None)];
    // The zero padding at the end of the log contains no data to corrupt.
    let length =
        if original_bytes.starts_with(b"GRMLOG") { frames_end(original_bytes) } else { original_bytes.len() };
    for truncated_len in
        [0, 1, length / 4, length / 2, length.saturating_sub(4_096), length.saturating_sub(1)]
    {
        if truncated_len < length {
            variants.push((
                format!("truncated to {truncated_len} of {length} bytes"),
                Some(original_bytes[..truncated_len].to_vec()),
            ));
        }
    }
    // Flip bits all over the file, mostly at the beginning, and not at round offsets.
    for step in 0..12_usize {
        let at = if step < 4 { step * 7 } else { (step - 3) * length / 10 + step };
        if at < length {
            let mut flipped = original_bytes.to_vec();
            flipped[at] ^= 1 << (step % 8);
            variants.push((format!("bit {} of byte {at} flipped", step % 8), Some(flipped)));
        }
    }
    variants
}

fn corrupt_each_file(original: &Path, options: Options, expected: &ExpectedContents, closed: bool) {
    let parent = tempfile::tempdir().expect("a temporary directory");
    let victim = parent.path().join("victim");
    let log = original.join("log");
    let newest: Option<PathBuf> = files_below(&log).pop();
    // After a clean shutdown, the engine has all data. Only the memory engine still depends on its log.
    let has_tail = !closed || options.engine == Some(EngineKind::Memory);
    let mut outcomes: BTreeMap<String, u32> = BTreeMap::new();
    for file in files_below(original) {
        let name = file.strip_prefix(original).expect("below it");
        let original_bytes = fs::read(&file).expect("a file");
        for (how, bytes) in corruptions(&original_bytes) {
            let _ = fs::remove_dir_all(&victim);
            copy_dir(original, &victim);
            match bytes {
                Some(bytes) => fs::write(victim.join(name), bytes).expect("a corrupt file"),
                None => fs::remove_file(victim.join(name)).expect("a file"),
            }
            let outcome = open(&victim, options, expected);
            let may_be_shorter = has_tail && Some(&file) == newest.as_ref();
            let is_right = match outcome {
                Outcome::TailLost => may_be_shorter,
                Outcome::SilentCorruption(_) => false,
                _ => true,
            };
            assert!(
                is_right,
                "{} {how} ({}): {outcome:?}",
                name.display(),
                options.engine.unwrap_or_default().name()
            );
            *outcomes.entry(format!("{outcome:?}")).or_default() += 1;
        }
    }
    // No single file is indispensable, except to the memory engine, which has no repair.
    assert_eq!(outcomes.contains_key("Rejected"), options.engine == Some(EngineKind::Memory), "{outcomes:?}");
    // Truncating the newest segment to half its length looks like a torn tail.
    assert_eq!(outcomes.contains_key("TailLost"), has_tail, "{outcomes:?}");
}

fn check_corruption_detection(engine: EngineKind) {
    // Engine panics are caught and expected, so suppress their messages.
    if std::env::var("LOUD").is_err() {
        std::panic::set_hook(Box::new(|_| {}));
    }
    let mut fixture = populated_store(engine);
    let expected = fixture.expected().clone();
    let parent = tempfile::tempdir().expect("a temporary directory");
    let killed = parent.path().join("killed");
    copy_dir(&fixture.path(), &killed);
    assert_eq!(open(&killed, fixture.options, &expected), Outcome::Intact);
    fs::remove_dir_all(&killed).expect("the copy");
    copy_dir(&fixture.path(), &killed);
    corrupt_each_file(&killed, fixture.options, &expected, false);
    fixture.close();
    corrupt_each_file(&fixture.path(), fixture.options, &expected, true);
}

#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn corruption_of_any_sled_file_is_detected() {
    check_corruption_detection(EngineKind::Sled);
}

#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn corruption_of_any_memory_engine_file_is_detected() {
    check_corruption_detection(EngineKind::Memory);
}

/// A missing file of the LSM engine never causes unreplicated rows to be deleted.
#[test]
fn missing_file_never_deletes_unreplicated_rows() {
    let mut fixture = populated_store(EngineKind::Lsm);
    let original = fixture.path();
    fixture.close();
    let parent = tempfile::tempdir().expect("a temporary directory");
    let victim = parent.path().join("victim");
    let rows = |directory: &Path| -> u64 {
        let files = files_below(directory).into_iter();
        let tables = files.filter(|file| file.to_string_lossy().contains("/tables/"));
        tables.map(|file| fs::metadata(file).map_or(0, |table| table.len())).sum()
    };
    let before = rows(&original);
    for file in files_below(&original.join("engine")) {
        let name = file.strip_prefix(&original).expect("below it");
        let is_table = file.to_string_lossy().contains("/tables/");
        let removed_bytes = if is_table { fs::metadata(&file).map_or(0, |table| table.len()) } else { 0 };
        let _ = fs::remove_dir_all(&victim);
        copy_dir(&original, &victim);
        fs::remove_file(victim.join(name)).expect("a file");
        drop(Store::open(&victim, fixture.options, CommitWatcher::default().hooks(|_| ())));
        assert!(rows(&victim) + removed_bytes >= before, "without {}, rows were deleted", name.display());
    }
}

#[test]
fn corruption_in_running_store_is_repaired_on_reopen() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    for key in 0..2_000 {
        fixture.put(&format!("key-{key}"), 400, false);
    }
    // An open store would cache these few blocks and never read the corrupt bytes. Opening the store does not
    // read them.
    fixture.close();
    let files = files_below(&fixture.path().join("engine"));
    let size = |file: &PathBuf| fs::metadata(file).map_or(0, |file| file.len());
    let largest = files.into_iter().max_by_key(size).expect("a file");
    let length = size(&largest);
    let file = fs::OpenOptions::new().read(true).write(true).open(largest).expect("a file");
    for part in 1..8 {
        let mut byte = [0];
        file.read_exact_at(&mut byte, length * part / 9).expect("a byte");
        file.write_all_at(&[byte[0] ^ 1], length * part / 9).expect("a byte");
    }
    fixture.reopen();

    let expected = fixture.expected().clone();
    let read = |fixture: &TestStore| {
        let right = |(key, (hash, value)): &(&Bytes, &(u64, Bytes))| {
            let stored = common::get(fixture.store(), &name(*hash, key)).ok().flatten();
            stored.inspect(|stored| assert_eq!(stored, value)).is_some()
        };
        expected.iter().filter(right).count()
    };
    let readable = read(&fixture);
    assert!(readable < expected.len() && fixture.store().reopen_reason().is_some());
    let opened = fixture.reopen_unchecked();
    assert!(!opened.corrupt_partitions.is_empty());
    fixture.adopt(opened);
    fixture.store().clear_corruption_marker();
    // A block holds ten rows, and a sequential scan fails one or two rows before a corrupt block.
    let all = expected.len();
    let left = read(&fixture);
    assert!(
        (all - 12 * 7..=readable).contains(&left),
        "of {all} rows, {readable} could be read, and {left} are left"
    );
    let opened = fixture.reopen_unchecked();
    assert!(
        opened.corrupt_partitions.is_empty() && opened.store.reopen_reason().is_none(),
        "{:?}",
        opened.corrupt_partitions
    );
}

/// A copy of a store's directory can be opened and contains all writes acknowledged before the copy.
///
/// Other nodes detect the duplicate, because they track the log position of the original.
#[test]
fn copied_directory_opens_alongside_original() {
    for &engine in EngineKind::ALL {
        let mut fixture = populated_store(engine);
        let then = fixture.expected().clone();
        let parent = tempfile::tempdir().expect("a temporary directory");
        let copied = parent.path().join("copied");
        copy_dir(&fixture.path(), &copied);
        fixture.put("key-1", 5, true);
        assert_eq!(open(&copied, fixture.options, &then), Outcome::Intact);
        fixture.check();
        assert!(fixture.try_open().is_err(), "the original is still locked");
    }
}

#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn corruption_of_any_lsm_file_is_detected() {
    check_corruption_detection(EngineKind::Lsm);
}
