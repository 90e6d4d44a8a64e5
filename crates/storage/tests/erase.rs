//! Tests that search the store's files for values that an erasure must remove.

mod common;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use common::{TestStore, files_below, object, patched_value};
use gramme_merkle::Digest;
use gramme_storage::raw::{BatchOp, EngineKind, EraseError, Layer, Namespace, RowKey};

/// Returns random bytes that are part of the value that [`TestStore::patch`] writes to the key `name`.
fn marker(name: &str) -> Bytes {
    // In generation 0, the random part starts after eight bytes.
    patched_value(object(name).0, 64, 0).slice(8..40)
}

fn is_in_files(store: &Path, marker: &[u8]) -> bool {
    // The reserve holds only zeros, and is large. A compaction may delete a table before it is read.
    let mut files = files_below(store).into_iter().filter(|path| !path.ends_with("RESERVE"));
    files.any(|path| fs::read(path).is_ok_and(|bytes| memchr::memmem::find(&bytes, marker).is_some()))
}

fn erase(fixture: &TestStore) -> Result<(), EraseError> {
    fixture.store().erase(|| false, |_| ())
}

/// Returns a store with deleted and overwritten values in its tables and its log, and the markers of those values.
fn store_with_secrets() -> (TestStore, Vec<Bytes>) {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    let mut names: Vec<String> = Vec::new();
    for round in 0..3 {
        fixture.store().checkpoint();
        // The large values are stored in chunks.
        for size in [100, 40_000] {
            fixture.patch(&format!("kept-{round}-{size}"), size);
            names.extend(["deleted", "overwritten"].map(|fate| format!("{fate}-{round}-{size}")));
            for name in &names[names.len() - 2..] {
                fixture.patch(name, size);
            }
        }
    }
    for pair in names.chunks(2) {
        fixture.remove(&pair[0]);
        fixture.put(&pair[1], 10, true);
    }
    let secrets: Vec<Bytes> = names.iter().map(|name| marker(name)).collect();
    assert!(secrets.iter().all(|secret| is_in_files(&fixture.path(), secret)));
    (fixture, secrets)
}

fn assert_erased(fixture: &mut TestStore, secrets: &[Bytes]) {
    assert!(!secrets.iter().any(|secret| is_in_files(&fixture.path(), secret)));
    assert!(is_in_files(&fixture.path(), &marker("kept-0-100")));
    fixture.check();
    fixture.reopen();
    fixture.check();
}

#[test]
fn erasure_removes_deleted_and_overwritten_values() {
    let (mut fixture, secrets) = store_with_secrets();
    erase(&fixture).expect("an erasure");
    assert_erased(&mut fixture, &secrets);
}

#[test]
fn erasure_removes_log_that_is_already_checkpointed() {
    let (mut fixture, secrets) = store_with_secrets();
    fixture.close_and_open();
    erase(&fixture).expect("an erasure");
    assert_erased(&mut fixture, &secrets);
}

#[test]
fn erasure_that_crash_interrupts_loses_nothing_and_can_be_repeated() {
    let (mut fixture, secrets) = store_with_secrets();
    let has_stepped = Arc::new(AtomicBool::new(false));
    let should_stop = Arc::clone(&has_stepped);
    let stopped = fixture
        .store()
        .erase(move || should_stop.load(Ordering::Relaxed), |_| has_stepped.store(true, Ordering::Relaxed));
    assert!(matches!(stopped, Err(EraseError::Stopped)), "{stopped:?}");
    fixture.reopen();
    fixture.check();
    erase(&fixture).expect("an erasure");
    assert_erased(&mut fixture, &secrets);
}

/// The index rows are the last rows of their tables, so their keys are also in the table list.
#[test]
fn erasure_removes_hints_with_layers_and_keys_of_index_rows() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    fixture.patch("kept-0-100", 100);
    let hint = RowKey { namespace: Namespace::Hint(9), hash: 1, key: "key".into() };
    let index_row = RowKey { namespace: Namespace::Index, hash: 1, key: marker("term") };
    let put = |name: &RowKey, value, layers| BatchOp::PutObject {
        name: name.clone(),
        digest: Digest::EMPTY,
        value,
        layers,
    };
    fixture.commit(vec![put(&index_row, Bytes::new(), Box::default())], true);
    fixture.store().checkpoint();
    fixture.commit(vec![put(&hint, marker("head"), [Layer::new(1, marker("layer"))].into())], true);
    fixture.store().checkpoint();
    fixture.commit([hint, index_row].map(|name| BatchOp::DeleteObject { name }).into(), true);
    let secrets = ["term", "head", "layer"].map(marker);
    assert!(secrets.iter().all(|secret| is_in_files(&fixture.path(), secret)));
    erase(&fixture).expect("an erasure");
    assert_erased(&mut fixture, &secrets);
}

#[test]
fn erasure_deletes_abandoned_copies_and_reports_quarantine() {
    let (mut fixture, secrets) = store_with_secrets();
    for directory in ["log", "engine/tables"] {
        fs::write(fixture.path().join(directory).join("._copy"), &secrets[0]).expect("a file");
    }
    let quarantine = fixture.path().join("damaged-1");
    fs::create_dir(&quarantine).expect("a directory");
    assert!(matches!(erase(&fixture), Err(EraseError::Quarantined(path)) if path == quarantine));
    assert_erased(&mut fixture, &secrets);
}

#[test]
fn other_engines_do_not_claim_to_erase() {
    for engine in [EngineKind::Sled, EngineKind::Memory] {
        assert!(matches!(erase(&TestStore::new(engine)), Err(EraseError::Unsupported(_))));
    }
}
