//! Crash tests that kill a writing process with `kill -9` at every stage of the log, the checkpoint and the
//! engine.
//!
//! No write that was reported as committed may be lost. The test binary runs itself as the writer, which
//! prints each acknowledged write and each checkpoint stage. The test kills the writer at a chosen stage and
//! opens the remaining store.

mod common;

use std::collections::BTreeMap;
use std::env;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use bytes::Bytes;
use common::{CommitWatcher, change, layered_value, leaves_of, name, object, options, value};
use gramme_storage::raw::{EngineKind, Store, WriteBatch};

const DIRECTORY: &str = "GRAMME_TEST_WRITER_DIRECTORY";
const KEYS: u64 = 50;

/// Returns the value that the writer stores under key `number` in a generation.
fn value_of(number: u64, hash: u64, generation: u64) -> Bytes {
    match (number % 5, generation % 11) {
        // Some objects are stored in chunks.
        (_, 0) => value(hash, 150_000, generation),
        (0, _) => layered_value(hash, 8_000, generation),
        _ => value(hash, 3_000, generation),
    }
}

fn engine_of(directory: &Path) -> EngineKind {
    let name = directory.file_name().and_then(|name| name.to_str()).expect("the engine's name");
    name.parse().expect("an engine")
}

fn print_line(line: &str) {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{line}").and_then(|()| out.flush()).expect("a reader");
}

/// The child process that the crash tests kill.
fn run_writer(directory: &Path) {
    let mut options = options(engine_of(directory));
    options.checkpoint_bytes = 300_000;
    // Merges then have several steps.
    options.table_bytes = 300_000;
    let watcher = CommitWatcher::default();
    let hooks = watcher.hooks(|event| print_line(&format!("event {event:?}")));
    let opened = Store::open(directory, options, hooks).expect("the store that was left");
    assert!(opened.corrupt_partitions.is_empty(), "{:?}", opened.corrupt_partitions);
    let mut leaves = leaves_of(&opened);
    let mut versions: BTreeMap<u64, Bytes> = BTreeMap::new();
    for number in 0..KEYS {
        let (hash, key) = object(&format!("key-{number}"));
        versions.extend(
            common::get(&opened.store, &name(hash, &key)).expect("readable").map(|value| (number, value)),
        );
    }
    let first = versions.values().map(generation).max().unwrap_or(0) + 1;
    for generation in first..=u64::MAX {
        // Key 0 is written often, so that it changes several times between any two checkpoints.
        let number = if generation % 7 < 2 { 0 } else { generation * 7 % KEYS };
        let (hash, key) = object(&format!("key-{number}"));
        let new = value_of(number, hash, generation);
        let old = versions.insert(number, new.clone());
        let ops = change(&mut leaves, hash, &key, old.as_ref(), Some(new));
        let sync = generation % 3 != 0;
        let sequence = opened.store.submit(WriteBatch::new(ops), sync);
        watcher.wait(sequence, sync).expect("a commit");
        print_line(&format!("ack {number} {generation}"));
    }
}

fn generation(value: &Bytes) -> u64 {
    u64::from_le_bytes(*value.first_chunk().expect("a generation"))
}

/// Runs the writer until `count` output lines have started with `trigger`, kills it, and collects the
/// acknowledged writes.
fn write_until(directory: &Path, trigger: &str, count: usize, acked: &mut BTreeMap<u64, u64>) {
    let mut child = Command::new(env::current_exe().expect("this test"))
        .args([
            "--exact",
            std::thread::current().name().expect("the name of this test"),
            "--nocapture",
            "--test-threads=1",
        ])
        .env(DIRECTORY, directory)
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .expect("the writer");
    let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    let mut seen = 0;
    let mut record_ack = |line: &str| {
        if let Some(ack) = line.strip_prefix("ack ") {
            let (number, generation) = ack.split_once(' ').expect("two numbers");
            acked.insert(number.parse().expect("a key"), generation.parse().expect("a generation"));
        }
    };
    while seen < count {
        let line = lines.next().expect("the writer is alive").expect("text");
        seen += usize::from(line.starts_with(trigger));
        record_ack(&line);
    }
    child.kill().expect("the writer is running");
    // Lines that are still in the pipe are acknowledged writes too.
    for line in lines.map_while(Result::ok).filter(|line| line.matches(' ').count() == 2) {
        record_ack(&line);
    }
    child.wait().expect("the writer exits");
}

fn check(directory: &Path, acked: &BTreeMap<u64, u64>, at: &str) {
    let opened =
        Store::open(directory, options(engine_of(directory)), CommitWatcher::default().hooks(|_| ()));
    let opened = opened.unwrap_or_else(|error| panic!("after a kill at {at}: {error}"));
    assert!(opened.corrupt_partitions.is_empty(), "after a kill at {at}: {:?}", opened.corrupt_partitions);
    for (number, acked) in acked {
        let (hash, key) = object(&format!("key-{number}"));
        let stored = common::get(&opened.store, &name(hash, &key))
            .expect("readable")
            .unwrap_or_else(|| panic!("{number} at {at}"));
        let stored_generation = generation(&stored);
        assert!(stored_generation >= *acked, "key {number}: {stored_generation} < {acked} after {at}");
        assert_eq!(stored, value_of(*number, hash, stored_generation), "key {number} after {at}");
    }
}

fn kill_everywhere(engine: &str) {
    if let Some(directory) = env::var_os(DIRECTORY) {
        return run_writer(Path::new(&directory));
    }
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let directory = temporary.path().join(engine);
    Store::create(&directory, [1; 16], &options(engine_of(&directory))).expect("a new store");
    let mut acked = BTreeMap::new();
    let points = [
        ("ack", 40),
        ("event CheckpointStarted", 2),
        ("event EngineFilled", 1),
        ("event EngineSynced", 2),
        ("event ManifestWritten", 1),
        ("event CheckpointDone", 3),
        ("event EngineFilled", 9),
        ("ack", 333),
        ("event CheckpointStarted", 1),
    ];
    for (trigger, count) in points {
        // The memory engine writes no manifest.
        let trigger = match engine {
            "memory" => trigger.replace("ManifestWritten", "EngineSynced"),
            _ => trigger.to_owned(),
        };
        write_until(&directory, &trigger, count, &mut acked);
        check(&directory, &acked, &trigger);
    }
    assert!(acked.len() as u64 == KEYS, "only {} keys were written", acked.len());
}

#[test]
fn sled_keeps_acknowledged_writes_after_kill_at_any_stage() {
    kill_everywhere("sled");
}

#[test]
fn lsm_keeps_acknowledged_writes_after_kill_at_any_stage() {
    kill_everywhere("fjall");
}

#[test]
fn memory_engine_keeps_acknowledged_writes_after_kill_at_any_stage() {
    kill_everywhere("memory");
}
