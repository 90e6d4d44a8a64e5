//! Tests of the engine against a model, and of the costs of its merges.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;

use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::Allowance;

const ROW_BYTES: u64 = 1 << 10;
const ROWS_PER_WRITE: u64 = 32;
const WRITE_BYTES: u64 = ROWS_PER_WRITE * ROW_BYTES;
const SIZES: EngineSizes =
    EngineSizes { cache_bytes: 1 << 20, table_bytes: 4 * WRITE_BYTES, write_bytes: WRITE_BYTES };

fn unlimited() -> Supervisor {
    Arc::new(|_| Allowance { bytes: u64::MAX, is_urgent: true })
}

fn hash(number: u64) -> [u8; 8] {
    xxhash_rust::xxh3::xxh3_64(&number.to_be_bytes()).to_be_bytes()
}

/// Returns a put of a scattered key and an incompressible value.
fn put(number: u64) -> EngineOp {
    EngineOp::Put(hash(number).into(), (0..ROW_BYTES / 8).flat_map(|at| hash(number << 8 | at)).collect())
}

struct Fixture {
    engine: LsmEngine,
    /// The size of every table that has existed.
    written: BTreeMap<u64, u64>,
    directory: tempfile::TempDir,
}

impl Fixture {
    fn new(sizes: EngineSizes) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let engine = LsmEngine::create(directory.path(), sizes).expect("an engine");
        Self { engine, written: BTreeMap::new(), directory }
    }

    fn reopen(&mut self) {
        self.engine = LsmEngine::open(self.directory.path(), self.engine.sizes).expect("an engine");
    }

    fn apply(&self, ops: impl IntoIterator<Item = EngineOp>) {
        self.engine.apply(ops.into_iter().collect()).expect("a write");
    }

    fn usage(&self) -> Usage {
        self.engine.usage().expect("a size")
    }

    fn step(&mut self, space: u64) -> bool {
        self.written.extend(self.engine.tree().tables().map(|table| (table.id(), file_bytes(table))));
        self.engine.compact(space, &unlimited()).expect("a compaction")
    }

    /// Runs all merges, and checks that they stay within the space that the engine has asked for.
    fn settle(&mut self) {
        let before = self.usage();
        while self.step(u64::MAX) {
            assert!(self.usage().bytes <= before.bytes + before.compaction_bytes);
        }
        assert_eq!(self.usage().pending_runs, 0);
    }

    fn finish_pass(&self, queue: &mut Vec<u64>, min_gain: f64) {
        loop {
            self.engine.reclaim(queue, min_gain, &unlimited()).expect("a step");
            if queue.is_empty() {
                return;
            }
        }
    }

    fn insert(&self, write: u64) {
        self.apply((0..ROWS_PER_WRITE).map(|at| put(write * ROWS_PER_WRITE + at)));
    }

    fn load(&mut self, writes: Range<u64>) {
        for write in writes {
            self.insert(write);
            self.settle();
        }
    }

    fn scan(&self, range: ScanRange<'_>) -> Vec<(Vec<u8>, Option<Bytes>)> {
        let mut rows = Vec::new();
        let mut visit = |key: &[u8], value| {
            rows.push((key.to_vec(), value));
            true
        };
        self.engine.scan(range, &mut visit).expect("a scan");
        rows
    }

    fn runs(&self) -> usize {
        self.engine.tree().runs(..).count()
    }

    fn files(&self) -> usize {
        fs::read_dir(table::directory(self.directory.path())).expect("tables").count()
    }
}

#[test]
fn interleaved_and_interrupted_work_matches_model() {
    for seed in 0..gramme_base::test_size!(quick: 1, full: 8) {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut fixture =
            Fixture::new(EngineSizes { table_bytes: 8 << 10 << (seed % 3), write_bytes: 4 << 10, ..SIZES });
        let mut model = BTreeMap::new();
        let mut queue = Vec::new();
        // Some keys are the successors of others.
        let key = |number: u16| [&(number / 2).to_be_bytes()[..], &[0][..usize::from(number % 2)]].concat();
        let keys = 400 << (seed % 4);
        for round in 0..gramme_base::test_size!(quick: 120_u64, full: 600) {
            let first = rng.random_range(0..keys);
            let numbers = first..first + rng.random_range(0..keys / 2);
            let [from, to] = [numbers.start, numbers.end].map(key);
            match rng.random_range(0..40) {
                0 => fixture.reopen(),
                1..=2 => fixture.engine.schedule.lock().request_purge(from[..].into()..to[..].into()),
                3..=6 => fixture.engine.reclaim(&mut queue, 0.01, &unlimited()).expect("a step"),
                7..=22 => {
                    let mut ops = Vec::new();
                    for key in numbers.step_by(usize::from(keys / 100)).map(key) {
                        if rng.random_bool(0.3) {
                            model.remove(&key);
                            ops.push(EngineOp::Remove(key));
                        } else {
                            let value = Vec::from_iter((0..20).flat_map(|_| hash(rng.random())));
                            model.insert(key.clone(), Some(Bytes::from(value.clone())));
                            ops.push(EngineOp::Put(key, value));
                        }
                    }
                    fixture.apply(ops);
                }
                _ => drop(fixture.step(u64::MAX)),
            }
            let mut rows = fixture.scan(ScanRange {
                is_cached: false,
                from: &from,
                to: Some(&to),
                is_reversed: round % 2 == 0,
            });
            rows.retain(|(_, value)| value.is_some());
            if round % 2 == 0 {
                rows.reverse();
            }
            let expected = model.range(from.clone()..to);
            assert!(rows.iter().map(|(key, value)| (key, value)).eq(expected), "seed {seed}, round {round}");
            assert_eq!(fixture.engine.get(&from).expect("a read"), model.get(&from).cloned().flatten());
            assert_eq!(fixture.files(), fixture.engine.tree().tables().count());
        }
    }
}

#[test]
fn writes_and_space_are_amplified_little() {
    let writes = match std::env::var("CHECKPOINTS") {
        Ok(count) => count.parse().expect("a number"),
        Err(_) => gramme_base::test_size!(quick: 16, full: 200),
    };
    let live = writes * WRITE_BYTES;
    let mut fixture = Fixture::new(SIZES);
    fixture.load(0..writes);
    let inserted = fixture.written.values().sum::<u64>();
    assert!(inserted < 4 * live, "{inserted} bytes were written for {live}");
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut largest = 0;
    for _ in 0..writes {
        fixture.apply((0..ROWS_PER_WRITE).map(|_| put(rng.random_range(0..writes * ROWS_PER_WRITE))));
        fixture.settle();
        largest = largest.max(fixture.usage().bytes);
    }
    let overwritten = fixture.written.values().sum::<u64>() - inserted;
    assert!(overwritten < 6 * live, "{overwritten} bytes were written for {live}");
    let [inserted, overwritten, largest] =
        [inserted, overwritten, largest].map(|bytes| bytes as f64 / live as f64);
    eprintln!(
        "written per byte: {inserted:.2} for inserts, {overwritten:.2} for overwrites; stored per byte: {largest:.2}"
    );
    assert!(largest <= 1.6);
}

#[test]
fn rows_are_cached_only_on_request() {
    let fixture = Fixture::new(EngineSizes { table_bytes: 8 << 20, ..SIZES });
    // The index of this table has several partitions.
    fixture.apply((0..1_000).map(put));
    let cached = || fixture.engine.opener.blocks.weight();
    let all = ScanRange { from: &[], to: None, is_reversed: false, is_cached: false };
    let rows = fixture.scan(all);
    assert_eq!(rows.len(), 1_000);
    for window in rows.windows(3) {
        assert_eq!(fixture.engine.get(&window[0].0).expect("a read"), window[0].1);
        let between =
            ScanRange { from: &successor(&window[0].0), to: Some(&window[2].0), is_reversed: true, ..all };
        assert_eq!(fixture.scan(between), window[1..2]);
    }
    assert!(cached() < 20 * ROW_BYTES);
    assert_eq!(fixture.scan(ScanRange { is_cached: true, ..all }), rows);
    assert!(cached() > 500 * ROW_BYTES);
}

#[test]
fn reads_do_not_wait_for_locked_cache() {
    let fixture = Fixture::new(SIZES);
    fixture.apply((0..10).map(put));
    let all = ScanRange { from: &[], to: None, is_reversed: false, is_cached: true };
    let rows = fixture.scan(all);
    assert!(!fixture.engine.opener.blocks.is_empty());
    // The cache holds the lock of each block during this call.
    fixture.engine.opener.blocks.retain(|_, _| {
        assert_eq!(fixture.scan(all), rows);
        true
    });
}

#[test]
fn deletes_free_space_without_further_writes() {
    for (percent, is_restarted) in [(45, false), (90, true), (100, false)] {
        let mut fixture = Fixture::new(SIZES);
        fixture.load(0..10);
        // Most of the rows, but few of the bytes, stay in any case.
        fixture.apply((1_000..2_000).map(|number| EngineOp::Put(hash(number).into(), Vec::new())));
        let before = fixture.usage().bytes;
        fixture.apply(
            (0..10 * ROWS_PER_WRITE * percent / 100).map(|number| EngineOp::Remove(hash(number).into())),
        );
        if is_restarted {
            fixture.reopen();
        }
        fixture.settle();
        assert!(fixture.usage().bytes < before * (110 - percent) / 100, "{percent} %: {:?}", fixture.usage());
    }
}

#[test]
fn merge_survives_frequent_restarts() {
    let mut fixture = Fixture::new(SIZES);
    for run in 1..=8 {
        fixture.apply((0..3 * ROWS_PER_WRITE).map(|at| put(run << 20 | at)));
    }
    for _ in 0..15 {
        fixture.step(u64::MAX);
        fixture.step(u64::MAX);
        fixture.reopen();
    }
    assert_eq!(fixture.runs(), 1);
}

#[test]
fn merge_that_loses_its_oldest_run_does_not_extend_to_older_one() {
    let mut fixture = Fixture::new(SIZES);
    fixture.apply((1_000..1_300).map(put));
    for write in 0..8 {
        fixture.insert(write);
    }
    fixture.step(u64::MAX);
    let keys = fixture.engine.tree().keys();
    fixture.engine.commit(|tree| tree.replace_keys(1..=1, &keys, None)).expect("a new list");
    fixture.settle();
    assert_eq!(fixture.runs(), 2);
}

fn compressible(number: u64) -> EngineOp {
    EngineOp::Put(hash(number).into(), vec![0; 4_200])
}

#[test]
fn garbage_among_compressible_rows_is_freed() {
    for is_reclaimed in [false, true] {
        let mut fixture = Fixture::new(SIZES);
        for run in 0..8 {
            fixture.apply((0..8).flat_map(|at| [put(8 * run + at), compressible(100 + 8 * run + at)]));
        }
        fixture.settle();
        let before = fixture.usage().bytes;
        fixture.apply((0..64).map(|number| EngineOp::Remove(hash(number).into())));
        if is_reclaimed {
            fixture.finish_pass(&mut Vec::new(), 0.3);
        } else {
            fixture.settle();
        }
        assert!(fixture.usage().bytes < before / 3, "{:?} after {before}", fixture.usage());
    }
}

#[test]
fn overwrites_of_recent_keys_do_not_rewrite_old_ones() {
    let mut fixture = Fixture::new(SIZES);
    fixture.apply((1_000..1_100).map(put));
    for _ in 0..6 {
        fixture.load(0..1);
    }
    assert!(fixture.engine.tree().locate(0).is_some());
}

#[test]
fn long_tombstones_are_garbage() {
    let mut fixture = Fixture::new(SIZES);
    fixture.apply((0..100).map(|number| EngineOp::Remove(hash(number).repeat(20))));
    fixture.settle();
    assert_eq!(fixture.files(), 0);
}

#[test]
fn purge_continues_beyond_one_table() {
    let mut fixture = Fixture::new(SIZES);
    fixture.load(0..3);
    fixture.apply([EngineOp::Remove(vec![u8::MAX; 9])]);
    fixture.engine.schedule.lock().request_purge(fixture.engine.tree().keys());
    while fixture.step(u64::MAX) {}
    assert_eq!(fixture.runs(), 1);
}

#[test]
fn pass_visits_tables_that_merges_create_meanwhile() {
    let mut fixture = Fixture::new(SIZES);
    for write in 0..8 {
        fixture.insert(write);
    }
    fixture.step(u64::MAX);
    fixture.apply((0..8 * ROWS_PER_WRITE).step_by(5).map(|number| EngineOp::Remove(hash(number).into())));
    let mut queue = Vec::new();
    fixture.engine.reclaim(&mut queue, 0.01, &unlimited()).expect("a step");
    fixture.settle();
    fixture.finish_pass(&mut queue, 0.01);
    assert!(fixture.usage().bytes < 15 * WRITE_BYTES / 2, "{:?}", fixture.usage());
}

#[test]
fn small_merges_continue_during_large_one() {
    let mut fixture = Fixture::new(SIZES);
    for run in 1..=8 {
        fixture.apply((0..16 * ROWS_PER_WRITE).map(|at| put(run << 20 | at)));
    }
    assert!(fixture.usage().compaction_bytes < fixture.usage().bytes / 3);
    for write in 0..24 {
        fixture.insert(write);
        assert!((0..3).all(|_| fixture.step(u64::MAX)));
        assert_eq!(fixture.usage().pending_runs, 0);
    }
}

#[test]
fn part_of_tier_is_merged_if_space_is_short() {
    let mut fixture = Fixture::new(SIZES);
    for write in 0..8 {
        fixture.insert(write);
    }
    assert!(!fixture.step(2 * WRITE_BYTES));
    assert!(fixture.step(SIZES.table_bytes));
    assert_eq!(fixture.runs(), 6);
}

#[test]
fn tombstones_that_scan_has_met_are_gone_after_restart() {
    for is_reversed in [false, true] {
        let mut fixture = Fixture::new(SIZES);
        fixture.load(0..12);
        let key = |number: u32| [b"index", &number.to_be_bytes()[..]].concat();
        fixture.apply((0..2_000).map(|number| EngineOp::Put(key(number), Vec::new())));
        fixture
            .apply((0..2_000).filter(|number| number % 20 > 0).map(|number| EngineOp::Remove(key(number))));
        fixture.settle();
        let written = fixture.written.len();
        let range = ScanRange { is_cached: false, from: b"index", to: Some(b"indey"), is_reversed };
        assert_eq!(fixture.scan(range).len(), 2_000);
        fixture.settle();
        fixture.reopen();
        assert_eq!(fixture.scan(range).len(), 100);
        assert_eq!(fixture.written.len(), written + 1);
    }
}

#[test]
fn merges_avoid_unreadable_run_and_return_to_it() {
    let mut fixture = Fixture::new(SIZES);
    for write in 0..8 {
        fixture.insert(write);
    }
    let path = table::path(fixture.directory.path(), 0);
    let intact = fs::read(&path).expect("a table");
    fs::write(&path, "corrupt").expect("a table");
    assert_eq!(fixture.engine.compact(u64::MAX, &unlimited()).expect_err("a failure").fault, Fault::Corrupt);
    fixture.load(8..9);
    assert_eq!(fixture.runs(), 2);

    fs::write(&path, intact).expect("a table");
    let later = Instant::now() + std::time::Duration::from_secs(601);
    fixture.engine.schedule.lock().next_step(&fixture.engine.tree(), 0, later);
    fixture.apply((0..9 * ROWS_PER_WRITE).map(|number| EngineOp::Remove(hash(number).into())));
    fixture.settle();
    assert_eq!(fixture.files(), 0);
}

#[test]
fn failed_write_of_list_stops_engine_only_if_it_may_have_taken_effect() {
    for (obstacle, is_usable) in [("TABLE-LIST.copy.new", true), ("TABLE-LIST.copy", false)] {
        let mut fixture = Fixture::new(SIZES);
        let obstacle = fixture.directory.path().join(obstacle);
        let _ = fs::remove_file(&obstacle);
        fs::create_dir(&obstacle).expect("an obstacle");
        fixture.engine.apply(vec![put(1)]).expect_err("a failure");
        fs::remove_dir(&obstacle).expect("an obstacle");
        assert_eq!(fixture.engine.apply(vec![put(1)]).is_ok(), is_usable);
        assert_eq!(fixture.files(), 1);
        fixture.reopen();
        assert!(fixture.engine.get(&hash(1)).expect("a read").is_some());
    }
}

#[test]
fn repair_deletes_copy_left_by_earlier_attempt() {
    let fixture = Fixture::new(SIZES);
    fs::write(table::path(fixture.directory.path(), 99), "unfinished").expect("a file");
    TableRepair::find(fixture.directory.path(), &[]).expect("an intact list");
    assert_eq!(fixture.files(), 0);
}

#[test]
fn missing_table_loses_only_keys_of_its_spans() {
    let mut fixture = Fixture::new(SIZES);
    fixture.apply((b'a'..=b'e').map(|key| EngineOp::Put(vec![key], Vec::new())));
    fixture.engine.schedule.lock().request_purge("b".into().."d".into());
    assert!(fixture.step(u64::MAX));
    fs::remove_file(table::path(fixture.directory.path(), 0)).expect("a table");
    let mut repair = TableRepair::find(fixture.directory.path(), &[]).expect("an intact list");
    let lost =
        [("a", "b"), ("d", "e\0")].map(|(first, last)| LostKeys { first: first.into(), last: last.into() });
    assert_eq!(repair.copy_intact_rows().expect("a copy"), lost);
    repair.commit().expect("a new list");
    fixture.reopen();
    assert_eq!(
        fixture.scan(ScanRange { is_cached: false, from: &[], to: None, is_reversed: false }).len(),
        2
    );
}

#[test]
fn repair_keeps_blocks_after_gap_although_filter_is_corrupt() {
    let mut fixture = Fixture::new(SIZES);
    fixture.apply((0..ROWS_PER_WRITE).map(put));
    let filter = fixture.engine.tree().tables().find_map(|table| table.regions.filter).expect("a filter");
    let path = table::path(fixture.directory.path(), 0);
    let mut bytes = fs::read(&path).expect("a table");
    for at in [ROW_BYTES, filter.offset().0 + u64::from(filter.size()) - 1] {
        bytes[at as usize] ^= 1;
    }
    fs::write(&path, bytes).expect("a table");
    let mut repair = TableRepair::find(fixture.directory.path(), &[]).expect("an intact list");
    repair.copy_intact_rows().expect("a copy");
    repair.commit().expect("a new list");
    fixture.reopen();
    let rows = fixture.scan(ScanRange { is_cached: false, from: &[], to: None, is_reversed: false });
    assert!(rows.len() as u64 >= ROWS_PER_WRITE - 2 * table::BLOCK_BYTES / ROW_BYTES);
}

#[test]
fn message_of_short_read_has_expected_numbers() {
    let file = tempfile::tempfile().expect("a file");
    file.set_len(100).expect("a length");
    let error = lsm_tree::file::read_exact(&file, 70, 50).expect_err("a short read");
    assert_eq!(ShortRead::parse(&error), Some(ShortRead { wanted_end: 120, file_length: 100 }));
    let of_longer_file = io::Error::new(error.kind(), error.to_string().replace("100", "120"));
    assert_eq!([error, of_longer_file].map(|error| fault(&error.into())), [Fault::Corrupt, Fault::Device]);
}

/// Returns `true` if a file of the engine contains `bytes`.
fn is_in_files(fixture: &Fixture, bytes: &[u8]) -> bool {
    let engine = fixture.directory.path();
    let entries = [engine.to_owned(), table::directory(engine)]
        .into_iter()
        .flat_map(|directory| fs::read_dir(directory).expect("a directory"));
    let mut files = entries.map(|entry| entry.expect("an entry").path()).filter(|path| path.is_file());
    files.any(|path| fs::read(path).expect("a file").windows(bytes.len()).any(|window| window == bytes))
}

#[test]
fn erasure_removes_rows_that_merges_copy_between_its_steps() {
    let mut fixture = Fixture::new(SIZES);
    let secrets = || (0..8).map(|write| write * ROWS_PER_WRITE + 1);
    let part_of_value = |number: u64| [hash(number << 8 | 40), hash(number << 8 | 41)].concat();
    for write in 0..8 {
        fixture.insert(write);
    }
    // The merge of these runs has started, and does not include the deletes.
    assert!(fixture.step(u64::MAX));
    fixture.apply(secrets().map(|number| EngineOp::Remove(hash(number).into())));
    assert!(secrets().all(|number| is_in_files(&fixture, &part_of_value(number))));
    fixture.engine.start_erasure();
    while fixture.engine.erase(&unlimited()).expect("a step").is_some() {
        fixture.step(u64::MAX);
    }
    assert_eq!(fixture.engine.unused_files().expect("a list"), Vec::<PathBuf>::new());
    assert!(!secrets().any(|number| is_in_files(&fixture, &part_of_value(number))));
    fixture.settle();
    fixture.reopen();
    for number in 0..8 * ROWS_PER_WRITE {
        let found = fixture.engine.get(&hash(number)).expect("a read");
        let found = found.map(|value| EngineOp::Put(hash(number).into(), value.into()));
        assert_eq!(found, (number % ROWS_PER_WRITE != 1).then(|| put(number)));
    }
}

#[test]
fn erasure_fails_without_space_and_continues_with_it() {
    let fixture = Fixture::new(SIZES);
    fixture.insert(0);
    fixture.apply([EngineOp::Remove(hash(1).into())]);
    fixture.engine.start_erasure();
    let cramped: Supervisor = Arc::new(|_| Allowance { bytes: ROW_BYTES, is_urgent: true });
    assert_eq!(fixture.engine.erase(&cramped).expect_err("no space").fault, Fault::NoSpace);
    assert!(is_in_files(&fixture, &hash(1 << 8 | 40)));
    while fixture.engine.erase(&unlimited()).expect("a step").is_some() {}
    assert!(!is_in_files(&fixture, &hash(1 << 8 | 40)));
}
