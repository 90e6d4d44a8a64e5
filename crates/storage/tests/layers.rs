//! Tests for objects with layers.

mod common;

use std::sync::Arc;

use common::{TestStore, flip, layered_value, name, object, tables};
use gramme_base::ClusterVersion;
use gramme_engine::{EngineSizes, scan_prefix};
use gramme_merkle::Digest;
use gramme_storage::raw::{
    BatchOp, Engine, EngineKind, EngineOp, Layer, Namespace, Range, RowKey, WriteBatch,
};

/// The first bytes of the engine keys of objects and of layers.
const TAG_DATA: u8 = 1;
const TAG_LAYER: u8 = 10;
/// The size of a layer with two chunks.
const LAYER_BYTES: usize = 20_000;

fn persistent_engines() -> impl Iterator<Item = EngineKind> {
    EngineKind::ALL.iter().copied().filter(|engine| *engine != EngineKind::Memory)
}

/// Opens the engine of a closed store.
fn engine_of(fixture: &TestStore) -> Arc<dyn Engine> {
    let sizes = EngineSizes { cache_bytes: 1 << 20, table_bytes: 64 << 20, write_bytes: 32 << 20 };
    fixture.options.engine.expect("an engine").open(&fixture.path().join("engine"), sizes).expect("its files")
}

fn engine_keys(fixture: &TestStore, tag: u8) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    scan_prefix(&*engine_of(fixture), &[tag], &mut |key, _| keys.push(key.to_vec())).expect("a scan");
    keys
}

fn lose_first_row(fixture: &TestStore, tag: u8) {
    let key = engine_keys(fixture, tag).remove(0);
    let engine = engine_of(fixture);
    engine.apply(vec![EngineOp::Remove(key)]).and_then(|()| engine.sync()).expect("a write");
}

fn hash_row() -> RowKey {
    let (hash, key) = object("hash");
    name(hash, &key)
}

fn assert_repair_drops_key(mut fixture: TestStore) {
    let opened = fixture.reopen_unchecked();
    assert!(opened.corrupt_partitions.contains_key(&common::leaf_at(hash_row().hash).0));
    assert_eq!(opened.store.get(&hash_row()).expect("readable"), None);
    opened.store.close();
    assert_eq!(engine_keys(&fixture, TAG_LAYER).len(), 0);
}

fn hint_row() -> RowKey {
    RowKey { namespace: Namespace::Hint(1), ..hash_row() }
}

fn put_hint(layers: Vec<Layer>) -> Vec<BatchOp> {
    vec![BatchOp::PutObject {
        name: hint_row(),
        digest: Digest(1),
        value: "head".into(),
        layers: layers.into(),
    }]
}

#[test]
fn layers_survive_restarts_and_end_with_their_object() {
    for engine in persistent_engines() {
        let mut fixture = TestStore::new(engine);
        for write in 0..12 {
            fixture.put_layered("hash", LAYER_BYTES);
            match write % 5 {
                1 => fixture.store().checkpoint(),
                3 => fixture.reopen(),
                _ => {}
            }
            fixture.check();
        }
        fixture.put_layered("overwritten", LAYER_BYTES);
        fixture.close();
        assert_eq!(engine_keys(&fixture, TAG_LAYER).len(), 2 * 3 * 2, "keys × layers × chunks");
        fixture.reopen();
        fixture.remove("hash");
        fixture.put("overwritten", 10, true);
        fixture.close();
        assert_eq!(engine_keys(&fixture, TAG_LAYER).len(), 0);
    }
}

#[test]
fn checkpoint_writes_neither_kept_nor_dropped_layers() {
    let fixture = TestStore::new(EngineKind::Memory);
    fixture.commit(put_hint(vec![Layer::new(0, vec![1; 400_000].into())]), true);
    fixture.store().checkpoint();
    let before = fixture.store().stats();
    for id in 1..10 {
        fixture.commit(put_hint(vec![Layer::kept(0, 400_000), Layer::new(id, "top".into())]), true);
    }
    fixture.store().checkpoint();
    let after = fixture.store().stats();
    assert!(after.commitlog_written_bytes - before.commitlog_written_bytes < 4_000);
    // The head, the last layer, the chunk marker, and the checkpoint's own row. The marker must not be removed first.
    assert_eq!(after.checkpoint_rows - before.checkpoint_rows, 4);
    let page = fixture.store().scan(&Range::new(Namespace::Hint(1), 0, u64::MAX), 9).expect("readable");
    assert!(page.rows[0].1.layers.iter().map(bytes::Bytes::len).eq([400_000, 3]));
}

/// Only sled can apply a part of a checkpoint.
#[test]
fn interrupted_checkpoint_leaks_no_layer() {
    for kind in persistent_engines().filter(|kind| kind.name() == "sled") {
        let mut fixture = TestStore::new(kind);
        fixture.put_layered("hash", LAYER_BYTES);
        fixture.close_and_open();
        fixture.put_layered("hash", LAYER_BYTES);
        fixture.put_layered("hash", LAYER_BYTES);
        fixture.crash();
        let key = engine_keys(&fixture, TAG_LAYER).remove(0);
        let first_chunk = |id: u128| [&key[..key.len() - 20], &id.to_be_bytes()[..], &[0; 4][..]].concat();
        // The top layers of the logged writes. One is dropped before the restart, and one after it.
        let ops = [6, 8].map(|id| EngineOp::Put(first_chunk(id), vec![0; 8]));
        let engine = engine_of(&fixture);
        engine.apply(ops.into()).and_then(|()| engine.sync()).expect("a write");
        drop(engine);
        fixture.reopen();
        fixture.check();
        fixture.put_layered("hash", LAYER_BYTES);
        fixture.close();
        assert_eq!(engine_keys(&fixture, TAG_LAYER).len(), 3 * 2, "layers × chunks");
    }
}

#[test]
fn lost_layer_fails_reads_until_repair_drops_key() {
    for engine in persistent_engines() {
        for is_head_in_log in [false, true] {
            let mut fixture = TestStore::new(engine);
            fixture.put_layered("hash", LAYER_BYTES);
            fixture.close();
            lose_first_row(&fixture, TAG_LAYER);
            fixture.reopen();
            if is_head_in_log {
                fixture.put_layered("hash", LAYER_BYTES);
            }
            assert!(fixture.store().get(&hash_row()).is_err());
            assert!(fixture.store().scan(&Range::new(Namespace::Data, 0, u64::MAX), 9).is_err());
            assert_repair_drops_key(fixture);
        }
    }
}

#[test]
fn repair_removes_layers_of_lost_head() {
    for engine in persistent_engines() {
        let mut fixture = TestStore::new(engine);
        fixture.put_layered("hash", LAYER_BYTES);
        fixture.store().report_corruption("a scrub would find the loss");
        fixture.close();
        lose_first_row(&fixture, TAG_DATA);
        assert_repair_drops_key(fixture);
    }
}

#[test]
fn corrupt_block_of_layer_is_traced_to_its_key() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    fixture.put_layered("hash", 100_000);
    fixture.store().report_corruption("a scrub would find the damage");
    fixture.close();
    flip(&tables(&fixture.path())[0], |table| table.len() / 2);
    assert_repair_drops_key(fixture);
}

#[test]
fn head_is_dropped_if_log_loses_its_layer() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    for _ in 0..3 {
        fixture.put_layered("hash", 1_000);
    }
    fixture.crash();
    let base = layered_value(hash_row().hash, 1_000, 1).slice(100..200);
    flip(&fixture.newest_segment(), |log| memchr::memmem::find(log, &base).expect("the base"));
    assert_repair_drops_key(fixture);
}

#[test]
fn small_changes_of_large_value_are_logged_as_edits_and_replayed() {
    const VALUE_BYTES: usize = 100_000;
    let mut fixture = TestStore::new(EngineKind::Lsm);
    let mut value: Vec<u8> = (0..VALUE_BYTES).map(|at| (at * at / 7) as u8).collect();
    for write in 0..12 {
        let mut put = |digest| {
            value[write * 5_000] ^= 1;
            value.push(write as u8);
            BatchOp::PutObject {
                name: hint_row(),
                digest: Digest(digest),
                value: value.clone().into(),
                layers: Box::default(),
            }
        };
        let ops = vec![put(2 * write as u128), put(2 * write as u128 + 1)];
        let before = fixture.store().stats().commitlog_written_bytes;
        fixture
            .wait_synced(fixture.store().submit(WriteBatch { version: ClusterVersion::SECOND, ops }, true));
        let logged = (fixture.store().stats().commitlog_written_bytes - before) as usize;
        let whole_values = usize::from(write % 4 == 0);
        assert!(
            (0..5_000).contains(&(logged - whole_values * VALUE_BYTES)),
            "write {write} has logged {logged} bytes"
        );
        if write % 4 == 3 {
            fixture.store().checkpoint();
        } else {
            fixture.crash();
            let opened = fixture.reopen_unchecked();
            fixture.adopt(opened);
        }
        assert!(
            common::get(fixture.store(), &hint_row()).expect("a read").is_some_and(|stored| stored == value)
        );
    }
}

#[test]
fn edits_start_checkpoint_that_bounds_replay() {
    let mut fixture = TestStore::new(EngineKind::Lsm);
    fixture.options.checkpoint_bytes = 200_000;
    fixture.options.checkpoint_interval = std::time::Duration::from_hours(1);
    fixture.reopen();
    let value = bytes::Bytes::from(vec![7; 100_000]);
    let logged = fixture.store().stats().commitlog_written_bytes;
    // An edit adds less than 200 bytes to the log, so the log alone would start no checkpoint.
    for digest in 0..2_000 {
        let put = BatchOp::PutObject {
            name: hint_row(),
            digest: Digest(digest),
            value: value.clone(),
            layers: Box::default(),
        };
        let batch = WriteBatch { version: ClusterVersion::SECOND, ops: vec![put] };
        fixture.wait_synced(fixture.store().submit(batch, true));
        if fixture.store().stats().commitlog_written_bytes - logged > 200_000 {
            return assert!(digest < 500, "the value was not logged whole again after a checkpoint");
        }
    }
    panic!("the log has not grown");
}
