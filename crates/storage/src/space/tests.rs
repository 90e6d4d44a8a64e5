//! Runs the policy against a model of a disk, with random writes, schedules, restarts and competing files.

use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

use super::*;

const MIB: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Write {
    Add,
    Overwrite,
    Delete,
}

/// A store whose garbage is spread evenly over its tables, which is the worst case for reclaiming it.
#[derive(Debug)]
struct Disk {
    options: Options,
    size: u64,
    /// The files of other processes.
    foreign: u64,
    log: u64,
    buffered: u64,
    /// The data that clients see.
    stored: u64,
    /// The data as of the last checkpoint.
    live: u64,
    engine: u64,
    /// The number of pending runs.
    runs: u64,
    /// The size of those runs.
    pending: u64,
    is_compaction_paused: bool,
    /// Whether a checkpoint has added rows that no pass has visited.
    is_pass_running: bool,
    /// The size of a value divided by the size of its tombstone.
    value_to_tombstone: u64,
}

impl Disk {
    fn new(rng: &mut ChaCha8Rng) -> Self {
        let size = (32 * MIB) << rng.random_range(0..10);
        Self {
            options: Options::new(None, 0).fit_to_size(size),
            size,
            foreign: 0,
            log: 0,
            buffered: 0,
            stored: 0,
            live: 0,
            engine: 0,
            runs: 0,
            pending: 0,
            is_compaction_paused: false,
            is_pass_running: false,
            value_to_tombstone: 2 << rng.random_range(0..8),
        }
    }

    fn policy(&self) -> SpacePolicy {
        SpacePolicy::new(&self.options)
    }

    fn free(&self) -> u64 {
        self.size.checked_sub(self.foreign + self.log + self.engine).expect("the disk is not overfull")
    }

    fn upper_tiers(&self) -> u64 {
        self.pending + 4 * self.options.table_bytes
    }

    fn sizes(&self) -> Sizes {
        let engine = Usage {
            bytes: self.engine,
            table_bytes: self.engine.min(self.options.table_bytes),
            compaction_bytes: self.engine.min(self.upper_tiers().max(32 * self.options.table_bytes)),
            pending_runs: self.runs,
            ..Usage::default()
        };
        let sizes = Sizes {
            free: self.free(),
            buffered: self.buffered,
            checkpoint: self.buffered,
            log: self.log,
            deleted: self.live.saturating_sub(self.stored),
            garbage: self.engine - self.live,
            engine,
            is_compaction_paused: self.is_compaction_paused,
            ..Sizes::default()
        };
        Sizes { is_reclaiming: self.is_pass_running && self.policy().reclaim(&sizes).is_some(), ..sizes }
    }

    fn pressure(&self) -> DiskPressure {
        self.policy().pressure(&self.sizes())
    }

    /// Returns `true` if the write was accepted and committed.
    fn write(&mut self, write: Write) -> bool {
        let is_accepted = match self.pressure() {
            DiskPressure::Normal => true,
            DiskPressure::Low => write != Write::Add,
            DiskPressure::Critical => write == Write::Delete,
            DiskPressure::Full => false,
        };
        let bytes = self.options.min_free_bytes / 16;
        if !is_accepted
            || self.buffered > self.options.buffer_bytes
            || !self.policy().may_commit(&self.sizes(), bytes)
        {
            return false;
        }
        self.log += bytes;
        self.buffered += bytes;
        self.stored = match write {
            Write::Add => self.stored + bytes,
            Write::Overwrite => self.stored,
            Write::Delete => self.stored.saturating_sub(bytes * self.value_to_tombstone),
        };
        assert!(self.free() >= self.buffered, "a write took the space of the checkpoint: {self:?}");
        true
    }

    fn checkpoint(&mut self, trigger: Trigger) {
        let trigger = if self.buffered > self.options.checkpoint_bytes { Trigger::Size } else { trigger };
        if self.policy().should_checkpoint(&self.sizes(), trigger) {
            assert!(self.buffered <= self.free() && self.runs < 250, "a checkpoint failed: {self:?}");
            self.pending += self.buffered;
            self.is_pass_running = true;
            self.engine += std::mem::take(&mut self.buffered);
            self.log = 0;
            self.live = self.stored;
            self.runs += 1;
        }
    }

    fn compact(&mut self) {
        self.is_compaction_paused = false;
        if self.runs < URGENT_RUNS {
            return;
        }
        let space = self.policy().compaction_space(&self.sizes());
        if self.upper_tiers().min(self.engine) > space {
            // A run of at least a quarter of the space may find no others to be merged with.
            self.runs = self.runs.min(URGENT_RUNS.max(4 * self.pending / space.max(1)));
            self.is_compaction_paused = true;
        } else {
            // A compaction of a large engine rewrites its upper tiers, and does not reach the garbage below them.
            let is_large = self.engine > 8 * self.options.table_bytes;
            self.runs = 0;
            self.pending = 0;
            self.engine = if is_large { self.engine } else { self.live };
        }
    }

    fn reclaim(&mut self) {
        self.is_pass_running = false;
        let sizes = self.sizes();
        let Some(min_gain) = self.policy().reclaim(&sizes) else { return };
        let needed = self.live as f64 / self.engine as f64;
        let copy = (sizes.engine.table_bytes as f64 * needed) as u64;
        if needed < 1.0 - min_gain && copy <= self.policy().allowance(&sizes).bytes {
            self.engine = self.live;
            self.pending = (self.pending as f64 * needed) as u64;
        }
    }

    /// Lets the store's threads do all that they can.
    fn settle(&mut self) {
        for _ in 0..3 {
            self.checkpoint(Trigger::Timer);
            self.compact();
            self.reclaim();
        }
    }

    /// Mostly adds data, while the store's threads run at random times.
    fn run(&mut self, rng: &mut ChaCha8Rng) {
        for _ in 0..rng.random_range(0..3 * 16 * self.size / self.options.min_free_bytes) {
            match rng.random_range(0..32) {
                0 => self.checkpoint(Trigger::Caller),
                1..=3 => self.checkpoint(Trigger::Poll),
                4 => self.compact(),
                5 => self.reclaim(),
                6..=12 => drop(self.write(Write::Overwrite)),
                _ => drop(self.write(Write::Add)),
            }
        }
    }

    fn restart_often(&mut self) {
        for _ in 0..300 {
            self.checkpoint(Trigger::Caller);
            self.compact();
        }
    }

    fn assert_deletes_end_pressure(&mut self) {
        self.settle();
        while self.pressure() != DiskPressure::Normal {
            assert!(self.stored > 0, "the pressure remains without data: {self:?}");
            assert!(self.write(Write::Delete), "a delete was rejected: {self:?}");
            self.settle();
        }
    }
}

fn for_each_disk(test: impl Fn(&mut Disk, &mut ChaCha8Rng)) {
    for seed in 0..1_000 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut disk = Disk::new(&mut rng);
        disk.run(&mut rng);
        test(&mut disk, &mut rng);
    }
}

#[test]
fn store_that_has_the_disk_to_itself_keeps_accepting_overwrites_and_deletes() {
    for_each_disk(|disk, _| {
        for _ in 0..500 {
            disk.settle();
            assert!(disk.write(Write::Overwrite), "{disk:?}");
        }
        disk.restart_often();
        disk.assert_deletes_end_pressure();
    });
}

#[test]
fn deletes_end_the_pressure_if_another_process_leaves_the_reserved_space_and_one_table() {
    for_each_disk(|disk, rng| {
        let left = disk.options.min_free_bytes + disk.buffered + disk.sizes().engine.table_bytes;
        disk.foreign = disk.free().saturating_sub(left + MIB);
        disk.run(rng);
        disk.restart_often();
        disk.assert_deletes_end_pressure();
    });
}

#[test]
fn deletes_that_outrun_a_pass_leave_the_space_that_it_needs() {
    for_each_disk(|disk, _| {
        disk.settle();
        disk.foreign = disk
            .free()
            .saturating_sub(2 * disk.options.min_free_bytes + disk.buffered + disk.options.table_bytes);
        while disk.stored > 0 && disk.write(Write::Delete) {
            disk.is_compaction_paused = true;
            disk.checkpoint(Trigger::Poll);
        }
        disk.assert_deletes_end_pressure();
    });
}

#[test]
fn freeing_space_ends_every_state() {
    for_each_disk(|disk, rng| {
        for _ in 0..3 {
            disk.foreign += disk.free() - (disk.free() >> rng.random_range(0..20));
            disk.run(rng);
            disk.restart_often();
        }
        disk.foreign = 0;
        disk.size *= 2;
        disk.settle();
        assert_eq!(disk.pressure(), DiskPressure::Normal, "{disk:?}");
    });
}

#[test]
fn commit_waits_only_for_a_checkpoint_that_it_would_prevent() {
    let policy = SpacePolicy::new(&Options::new(None, 0));
    let may_commit = |free| {
        policy.may_commit(&Sizes { free, buffered: 10 * MIB, checkpoint: 10 * MIB, ..Sizes::default() }, MIB)
    };
    assert_eq!([100 * MIB, 13 * MIB, 5 * MIB].map(may_commit), [true, false, true]);
}

#[test]
fn writes_slow_down_while_garbage_takes_their_space() {
    let policy = SpacePolicy::new(&Options::new(None, 0));
    let engine =
        Usage { bytes: 9_000 * MIB, table_bytes: 64 * MIB, compaction_bytes: 564 * MIB, ..Usage::default() };
    let lag =
        |free, garbage| policy.reclaim_lag(&Sizes { free: free * MIB, garbage, engine, ..Sizes::default() });
    assert_eq!(
        [2_000, 1_128, 628, 128, 0].map(|free| (10.0 * lag(free, 500 * MIB)) as u64),
        [0, 0, 25, 100, 100]
    );
    assert_eq!(lag(128, 0) as u64, 0, "a delay would not help");
}

#[test]
fn dead_objects_take_at_most_half_of_space_for_new_data() {
    const DATA: u64 = 80_000 * MIB;
    let policy = SpacePolicy::new(&Options::new(None, 0));
    let sizes = |free| Sizes { free, engine: Usage { bytes: DATA, ..Usage::default() }, ..Sizes::default() };
    let reserved = policy.working_space(&sizes(0));
    assert_eq!(policy.gc_urgency(&sizes(reserved + DATA / 4)).get(), 1);
    for for_new_data in [0, MIB, DATA / 1_000, DATA / 5] {
        let sizes = sizes(reserved + for_new_data);
        assert_eq!(policy.pressure(&sizes), DiskPressure::Normal);
        // The caller usually keeps an eighth of the data.
        assert!(DATA / 8 / policy.gc_urgency(&sizes) <= for_new_data / 2, "{for_new_data}");
    }
}
