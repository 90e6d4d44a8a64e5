//! The fault sweep: runs a workload once for each of its file operations, and makes that operation fail.
//!
//! A [`Workload`] runs in a child process, in which `sweep.c` injects the fault. Afterward the store must open with every
//! acknowledged write, and must not report any loss.
//!
//! By default only a sample of the operations fails. `cargo xtask sweep` runs all of them.
#![cfg(all(target_os = "linux", target_env = "gnu"))]
#![expect(clippy::print_stdout, reason = "the child process reports its progress")]

mod common;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use bytes::Bytes;
use common::{
    CommitWatcher, Leaves, change, copy_dir, flip, layered_value, leaves_of, name, object, patched_value,
    short_of_space, tables,
};
use gramme_storage::raw::{BatchOp, EngineKind, OpenedStore, Options, Store, WriteBatch};
use rustix::io::Errno;

const KEYS: u64 = 9;
/// The size of the runs in each tier, from the oldest to the newest.
const TIER_BYTES: [usize; 3] = [240_000, 48_000, 3_000];
/// The largest number of runs in a tier that are not merged.
const UNMERGED_RUNS: u64 = 7;
/// The distance between the failing operations of a sample.
const SAMPLE_STRIDE: usize = 53;
/// The number of concurrent workloads, which mostly wait.
const THREADS: usize = 4;
/// The full sweep does not share the machine with other tests.
const FULL_THREADS: usize = 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Workload {
    /// Recovery, the repair of a table, log rotation, checkpoints, compactions in several steps and the reclaiming of space.
    Lifecycle,
    /// A checkpoint that causes a merge in every tier. Each run has two writes: a change of an older row, and a new row.
    Tiers,
}

impl Workload {
    const ALL: [Self; 2] = [Self::Lifecycle, Self::Tiers];

    /// Returns the number of writes that precede the workload.
    const fn initial_writes(self) -> u64 {
        match self {
            Self::Lifecycle => 12,
            Self::Tiers => 2 * UNMERGED_RUNS * TIER_BYTES.len() as u64,
        }
    }

    /// Returns the key of write number `write`, and its value unless it is a delete.
    fn nth_write(self, write: u64) -> (u64, Bytes, Option<Bytes>) {
        let tier = ((write / 2 / UNMERGED_RUNS) as usize).min(TIER_BYTES.len() - 1);
        let (number, size) = match self {
            Self::Tiers if write % 2 == 1 => (KEYS + write, Some(TIER_BYTES[tier])),
            _ if write % 7 == 6 => (write % KEYS, None),
            Self::Lifecycle if write.is_multiple_of(3) => (write % KEYS, Some(90_000)),
            _ => (write % KEYS, Some(300)),
        };
        let (hash, key) = object(&format!("key-{number}"));
        let value = if self == Self::Lifecycle && number % 3 == 1 { layered_value } else { patched_value };
        (hash, key, size.map(|size| value(hash, size, write)))
    }

    fn options(self, store: &Path) -> Options {
        let engine =
            store.file_name().and_then(|name| name.to_str()?.parse().ok()).expect("the name of an engine");
        match self {
            Self::Lifecycle => common::options(engine),
            // All runs that are much smaller than a checkpoint would be in one tier. A store that is much smaller than a
            // table does not sample its garbage, which the other workload covers.
            Self::Tiers => {
                Options { checkpoint_bytes: 32_000, table_bytes: 256 << 20, ..common::options(engine) }
            }
        }
    }

    /// Creates the store from which the workload starts.
    fn prepare(self, path: &Path) {
        let options = self.options(path);
        let mut writes = 0;
        Store::create(path, [1; 16], &options).expect("a new store");
        let mut run = Run::start(self, path, options, &mut writes).expect("a store");
        if self == Self::Tiers {
            for _ in 0..self.initial_writes() / 2 {
                run.write(2).expect("no fault");
                run.store.checkpoint();
            }
            drop(run);
            assert_eq!(tables(path).len() as u64, self.initial_writes() / 2, "runs were merged early");
        } else {
            run.write(KEYS)
                .and_then(|()| run.checkpoint())
                .and_then(|()| run.write(self.initial_writes() - KEYS))
                .expect("no fault");
            run.store.report_corruption("the workload starts with a repair");
            drop(run);
            if options.engine == Some(EngineKind::Lsm) {
                // The trailer holds no rows.
                flip(&tables(path)[0], |table| table.len() - 20);
            }
        }
        fs::remove_file(path.join("RESERVE")).expect("a reserve");
    }
}

/// One run of a store, which prints its writes. Its methods return `None` if the fault has ended the run.
struct Run<'a> {
    workload: Workload,
    store: Store,
    watcher: CommitWatcher,
    leaves: Leaves,
    writes: &'a mut u64,
}

impl<'a> Run<'a> {
    fn start(workload: Workload, path: &Path, options: Options, writes: &'a mut u64) -> Option<Self> {
        println!("open");
        let watcher = CommitWatcher::default();
        let opened = Store::open(path, options, watcher.hooks(|_| ()))
            .inspect_err(|error| println!("error {error}"))
            .ok()?;
        // Recovery may start over after a failed sync, because it writes the bytes again.
        println!("open");
        check_no_loss(&opened).expect("no loss");
        assert_eq!(
            opened.store.reopen_reason(),
            None,
            "a repair that has failed must not restart the store at once"
        );
        opened.store.clear_corruption_marker();
        Some(Self { workload, leaves: leaves_of(&opened), store: opened.store, watcher, writes })
    }

    fn write(&mut self, count: u64) -> Option<()> {
        for _ in 0..count {
            let write = *self.writes;
            let (hash, key, new) = self.workload.nth_write(write);
            let old = common::get(&self.store, &name(hash, &key)).ok()?;
            let mut ops = change(&mut self.leaves, hash, &key, old.as_ref(), new);
            ops.push(BatchOp::Meta { name: write.to_string().into(), value: Bytes::new() });
            *self.writes += 1;
            println!("submit {write}");
            let sequence = self.store.submit(WriteBatch::new(ops), true);
            self.wait(|| self.watcher.synced() >= sequence)?;
            println!("ack {write}");
        }
        Some(())
    }

    fn checkpoint(&self) -> Option<()> {
        let before = self.store.stats().checkpoints;
        self.store.checkpoint();
        self.wait(|| self.store.stats().checkpoints > before)
    }

    /// Waits for a condition. After the fault it may never hold, so the wait then lasts only for the store's retry.
    fn wait(&self, condition: impl Fn() -> bool) -> Option<()> {
        let patience = Duration::from_millis(if env::var_os("FAULT_LASTS").is_some() { 100 } else { 2_500 });
        let started_at = Instant::now();
        let flag = env::var_os("FAULT_FLAG").map(PathBuf::from);
        while !condition() {
            if self.watcher.has_failed() {
                println!("failed");
                return None;
            }
            if started_at.elapsed() > patience && flag.as_ref().is_some_and(|flag| flag.exists()) {
                return None;
            }
            thread::sleep(Duration::from_millis(1));
        }
        Some(())
    }
}

fn run_tiers(path: &Path) -> Option<()> {
    let workload = Workload::Tiers;
    let mut writes = workload.initial_writes();
    let mut run = Run::start(workload, path, workload.options(path), &mut writes)?;
    run.write(2)?;
    run.checkpoint()?;
    run.wait(|| run.store.stats().engine_compactions >= TIER_BYTES.len() as u64)?;
    run.write(1)
}

fn run_lifecycle(path: &Path) {
    let workload = Workload::Lifecycle;
    let options = workload.options(path);
    let mut writes = workload.initial_writes();
    let is_lsm = options.engine == Some(EngineKind::Lsm);
    let compact = |mut run: Run<'_>| {
        for _ in 0..7 {
            run.write(2)?;
            run.checkpoint()?;
        }
        run.wait(|| !is_lsm || run.store.stats().engine_compactions > 0)?;
        run.write(KEYS)
    };
    let reclaim = |mut run: Run<'_>| {
        run.wait(|| !is_lsm || run.store.stats().engine_reclaims > 0)?;
        run.write(1)?;
        run.checkpoint()?;
        run.wait(|| !is_lsm || run.store.stats().engine_reclaims > 1)?;
        run.write(1)
    };
    let merge_in_steps = |mut run: Run<'_>| {
        run.write(KEYS)?;
        run.checkpoint()?;
        run.wait(|| !is_lsm || run.store.stats().engine_compactions > 2)?;
        run.write(1).map(|()| run.store.close())
    };
    Run::start(workload, path, options, &mut writes).and_then(compact);
    Run::start(workload, path, short_of_space(options, path), &mut writes).and_then(reclaim);
    Run::start(workload, path, Options { table_bytes: 240_000, ..options }, &mut writes)
        .and_then(merge_in_steps);
}

#[derive(Clone, Copy, Debug)]
struct Fault {
    errno: Errno,
    /// The number of the first operation that fails.
    at: u64,
    /// Whether all later operations fail too.
    lasts: bool,
}

struct Sweep {
    directory: tempfile::TempDir,
    engine: String,
    workload: Workload,
}

impl Sweep {
    /// Compiles the library, and creates the store from which every run of the workload starts.
    fn new(engine: &str, workload: Workload) -> Self {
        let sweep = Self {
            directory: tempfile::tempdir().expect("a directory"),
            engine: engine.to_owned(),
            workload,
        };
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC", "tests/sweep.c", "-ldl", "-o"])
            .arg(sweep.directory.path().join("sweep.so"));
        assert!(cc.status().expect("a C compiler").success());
        workload.prepare(&sweep.directory.path().join(engine));
        sweep
    }

    /// Runs the workload with a fault, and checks the result. Returns its output.
    fn run(&self, fault: Fault) -> Result<String, String> {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().canonicalize().expect("a path").join(&self.engine);
        copy_dir(&self.directory.path().join(&self.engine), &path);
        // A workload that hangs is killed.
        let child = Command::new("timeout")
            .args(["--signal=KILL", "60", "env"])
            .arg(format!("LD_PRELOAD={}/sweep.so", self.directory.path().display()))
            .arg(env::current_exe().expect("this test"))
            .args(["--exact", "store_survives_the_failure_of_any_file_operation", "--nocapture", "--quiet"])
            .envs([("FAULT_DIR", &path), ("FAULT_FLAG", &directory.path().join("flag"))])
            .envs([
                ("FAULT_ERRNO", fault.errno.raw_os_error().to_string()),
                ("FAULT_AT", fault.at.to_string()),
                ("FAULT_WORKLOAD", (self.workload as usize).to_string()),
            ])
            .envs(fault.lasts.then_some(("FAULT_LASTS", "1")))
            .output()
            .expect("the workload");
        let output = String::from_utf8_lossy(&child.stdout).into_owned();
        let exited = child.status.success().then_some(());
        let exited = exited
            .ok_or_else(|| format!("{}: {}", child.status, String::from_utf8_lossy(&child.stderr).trim()));
        let operation = output.lines().find(|line| line.starts_with("fault ")).unwrap_or("no fault");
        let checked = check_store(self.workload, &path, &output)
            .and(exited)
            .and_then(|()| self.check_reaction(fault, operation, &output));
        checked.map_err(|reason| format!("{fault:?}, {operation}: {reason}"))?;
        Ok(output)
    }

    /// Checks what the store did between the fault and the next open.
    fn check_reaction(&self, fault: Fault, operation: &str, output: &str) -> Result<(), String> {
        let mut lines =
            output.lines().skip_while(|line| *line != operation).take_while(|line| *line != "open").fuse();
        if operation.contains("sync ./log")
            && lines.any(|line| line.starts_with("submit"))
            && lines.any(|line| line.starts_with("ack"))
        {
            return Err("a write was acknowledged after a failed sync".to_owned());
        }
        let is_full_disk = fault.errno == Errno::NOSPC && !fault.lasts && operation.contains("write ");
        if is_full_disk && self.engine == "fjall" && lines.any(|line| line == "failed") {
            return Err("a lack of space stopped the store".to_owned());
        }
        Ok(())
    }
}

fn numbers<'a>(output: &'a str, prefix: &'a str) -> impl Iterator<Item = u64> + 'a {
    output.lines().filter_map(move |line| line.strip_prefix(prefix)?.parse().ok())
}

fn check_no_loss(opened: &OpenedStore) -> Result<(), String> {
    match (opened.lost_metadata, opened.corrupt_partitions.len()) {
        (false, 0) => Ok(()),
        (metadata, partitions) => {
            Err(format!("the store reports a loss: {partitions} partitions, metadata: {metadata}"))
        }
    }
}

/// Checks that the store has every acknowledged write, and no part of any write that it lacks.
fn check_store(workload: Workload, path: &Path, output: &str) -> Result<(), String> {
    let opened = Store::open(path, workload.options(path), CommitWatcher::default().hooks(|_| ()));
    let opened = opened.map_err(|error| format!("the store does not open: {error}"))?;
    check_no_loss(&opened)?;
    let is_stored = |write: &u64| opened.meta.contains_key(write.to_string().as_bytes());
    if let Some(write) =
        (0..workload.initial_writes()).chain(numbers(output, "ack ")).find(|write| !is_stored(write))
    {
        return Err(format!("write {write} is lost"));
    }
    let writes = (0..workload.initial_writes())
        .chain(numbers(output, "submit "))
        .filter(is_stored)
        .map(|write| workload.nth_write(write));
    for (name, value) in
        writes.map(|(hash, key, value)| (name(hash, &key), value)).collect::<BTreeMap<_, _>>()
    {
        if common::get(&opened.store, &name).map_err(|error| error.to_string())? != value {
            return Err(format!("{:?} has a wrong value", name.key));
        }
    }
    Ok(())
}

#[test]
fn store_survives_the_failure_of_any_file_operation() {
    if let Some(path) = env::var_os("FAULT_DIR") {
        let number = env::var("FAULT_WORKLOAD").ok().and_then(|number| number.parse::<usize>().ok());
        return match Workload::ALL[number.expect("a workload")] {
            Workload::Lifecycle => run_lifecycle(Path::new(&path)),
            Workload::Tiers => _ = run_tiers(Path::new(&path)),
        };
    }
    let full = env::var("GRAMME_FULL_SWEEP").ok();
    let engine = full.as_deref().unwrap_or("fjall");
    let sample_stride = gramme_base::test_size!(quick: 31 * SAMPLE_STRIDE, full: SAMPLE_STRIDE);
    let stride = if full.is_some() { 1 } else { sample_stride };
    if engine == "fjall" {
        fail_operations(&Sweep::new(engine, Workload::Tiers), stride);
    }
    fail_operations(&Sweep::new(engine, Workload::Lifecycle), stride);
}

fn fail_operations(sweep: &Sweep, stride: usize) {
    let mut faults = Vec::new();
    for errno in [Errno::IO, Errno::NOSPC] {
        let output = sweep.run(Fault { errno, at: u32::MAX.into(), lasts: false }).expect("no fault");
        assert!(!output.contains("\nerror ") && !output.contains("\nfailed"), "{output}");
        let operations = numbers(&output, "operations ").next().expect("a count");
        assert!(operations > 100, "the library intercepts only {operations} operations");
        println!("{operations} operations can fail with: {errno}");
        faults.extend((1..=operations).flat_map(|at| [false, true].map(|lasts| Fault { errno, at, lasts })));
    }
    let faults = faults.into_iter().step_by(stride);
    let count = faults.len();
    let faults = Mutex::new(faults);
    let run = || {
        let results =
            std::iter::from_fn(|| faults.lock().expect("no panic").next()).map(|fault| sweep.run(fault));
        results.filter_map(Result::err).inspect(|failure| println!("{failure}")).count()
    };
    let threads = if stride == 1 { FULL_THREADS } else { THREADS };
    let failures: usize = thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(run)).collect();
        threads.into_iter().map(|thread| thread.join().expect("no panic")).sum()
    });
    println!("{:?}: {count} fault points, {failures} failed", sweep.workload);
    assert_eq!(failures, 0);
}
