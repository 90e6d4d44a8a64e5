//! The settings of a simulation run, derived from its seed.

use std::fmt;

use gramme_ring::Partitioner;
use gramme_step::Limits;
use rand::RngExt;

use crate::fault::{Fault, FaultSet};
use crate::random::{Rng, fork};

/// The maximum number of shards per simulated node.
pub(crate) const MAX_SHARDS: usize = 4;
/// The wall-clock time at the start of a run, in microseconds of Unix time.
pub(crate) const START_TIME_US: u64 = 1_700_000_000_000_000;

/// A phase that starts its own cluster, and can therefore run alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Transactions,
    Backlog,
    Sites,
}

impl Phase {
    pub const ALL: [Self; 3] = [Self::Transactions, Self::Backlog, Self::Sites];

    /// Returns the name of the phase's option, which also starts the descriptions of its planted bugs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Transactions => "transactions",
            Self::Backlog => "backlog",
            Self::Sites => "sites",
        }
    }
}

/// The settings of a simulation run. Equal settings always produce exactly the same run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The seed for all random number generators.
    pub seed: u64,
    /// The total number of operations across all clients.
    pub operations: u64,

    pub nodes: usize,

    pub replicas: u8,
    /// The base-2 logarithm of the partition count.
    pub depth: u8,

    pub clients: usize,

    pub keys: usize,
    /// The maximum value size, in bytes.
    pub max_value_bytes: usize,
    /// The limit on the write batches that a simulated node may have submitted to disk but not yet made
    /// durable.
    pub staged: usize,
    /// The size of each node's object cache, in bytes.
    pub cached: u64,
    /// The maximum size of the hints that a node stores per target node, in bytes.
    pub hints: u64,
    /// The size in bytes above which a value is read from only one owner.
    pub large_value_bytes: u32,
    /// The interval of garbage collection in milliseconds. A short one makes collection overlap with faults.
    pub gc_interval_ms: u64,
    /// The multiplier for the interval between faults. Larger values make faults rarer.
    pub fault_interval_factor: u64,
    /// The enabled faults.
    pub faults: FaultSet,
    /// Whether almost all client operations are replaced by operations on strict keys.
    pub is_mostly_strict: bool,
    /// The only phase of the run, or `None` if it has all.
    pub only_phase: Option<Phase>,
    /// Whether nodes are upgraded to the test-only next version, and downgraded again.
    pub has_mixed_versions: bool,
}

impl Settings {
    /// Derives the settings for a run of `operations` operations from `seed`.
    #[must_use]
    pub fn from_seed(seed: u64, operations: u64) -> Self {
        let mut rng = fork(seed, "settings");
        let replicas: u8 = match rng.random_range(0..16) {
            0 => 5,
            1 => 4,
            2 => 2,
            3 => 1,
            _ => 3,
        };
        let nodes = usize::from(replicas) + rng.random_range(0..5);
        Self {
            seed,
            operations,
            nodes,
            replicas,
            depth: rng.random_range(0..5),
            clients: rng.random_range(2..13),
            keys: rng.random_range(1..25),
            // Make some objects, and some single values, too large to be sent in full. Larger sizes would let
            // hundreds of siblings exceed `limits::MAX_STORED_OBJECT_BYTES`, so that replicas could never
            // converge.
            max_value_bytes: match rng.random_range(0..16) {
                0 => 50_000,
                1 => 70_000,
                _ => 2_000,
            },
            staged: [20, 60, 1_000][rng.random_range(0..3)],
            cached: [0, 20_000, 1 << 20][rng.random_range(0..3)],
            fault_interval_factor: rng.random_range(1..12),
            faults: random_faults(&mut rng, nodes),
            hints: [1_000, 20_000, 1 << 30, 1 << 30][rng.random_range(0..4)],
            large_value_bytes: [1, 1, 1_000, 8_192][rng.random_range(0..4)],
            gc_interval_ms: [500, Limits::DEFAULT.gc_interval_ms][rng.random_range(0..2)],
            is_mostly_strict: false,
            only_phase: None,
            has_mixed_versions: fork(seed, "mixed versions").random_range(0..4) == 0,
        }
    }

    /// Returns a simulated node's resource limits: pending write batches, cache size, hint storage, the
    /// large-value threshold and the interval of garbage collection.
    pub(crate) const fn limits(&self) -> Limits {
        let Self {
            staged: staged_batches,
            cached: cache_bytes,
            hints: hint_bytes,
            large_value_bytes,
            gc_interval_ms,
            ..
        } = *self;
        Limits {
            staged_batches,
            cache_bytes,
            hint_bytes,
            large_value_bytes,
            // A quarter of the seeds, and the scenarios, read from all owners. In the others, most gets start
            // with a quorum even during faults.
            read_repair_window_ms: [u32::MAX, 0, 0, 500][(self.seed % 4) as usize],
            gc_interval_ms,
            // A scenario can fill a collection of this size quickly.
            collection_bytes: Limits::DEFAULT.string_bytes,
            // Patches start at one or at a few elements. The other runs use whole versions.
            patch_base_bytes: [0, 0, 150, Limits::DEFAULT.patch_base_bytes][(self.seed / 8 % 4) as usize],
            // With the default, the few members of a simulated collection would always be folded.
            absorb_percent: [100, 50, 0][(self.seed % 3) as usize],
            // Simulated values are too small for a delta to save anything.
            edit_percent: 100,
            // With two, small clusters also have peers that are not witnesses.
            witnesses: [Limits::DEFAULT.witnesses, 2][(self.seed / 32 % 2) as usize],
            ..Limits::DEFAULT
        }
    }

    /// Returns the command line that reproduces the run.
    #[must_use]
    pub fn command(&self) -> String {
        let default = Self::from_seed(self.seed, self.operations);
        let mut command = format!("cargo xtask sim --seed {} --operations {}", self.seed, self.operations);
        let mut differs = |name: &str, value: String, is_default: bool| {
            if !is_default {
                command += &format!(" --{name} {value}");
            }
        };
        differs("clients", self.clients.to_string(), self.clients == default.clients);
        differs("keys", self.keys.to_string(), self.keys == default.keys);
        differs("faults", self.faults.to_string(), self.faults == default.faults);
        if self.is_mostly_strict {
            command += " --strict";
        }
        if let Some(phase) = self.only_phase {
            command += &format!(" --{}", phase.name());
        }
        if self.has_mixed_versions != default.has_mixed_versions {
            command += if self.has_mixed_versions { " --mixed-versions" } else { " --mixed-versions=false" };
        }
        command
    }
}

/// Chooses a random subset of faults. Its size varies, because some bugs appear only with few faults and
/// others only with many.
fn random_faults(rng: &mut Rng, nodes: usize) -> FaultSet {
    let share = rng.random_range(1..9);
    let mut faults: FaultSet = Fault::ALL.into_iter().filter(|_| rng.random_range(0..10) < share).collect();
    // Enable at most one fault that destroys synced data, and not always.
    let destructive: Vec<_> = faults.iter().filter(|fault| fault.is_destructive()).collect();
    let kept = rng.random_range(0..=destructive.len());
    for (at, fault) in destructive.iter().enumerate() {
        // A two-node cluster cannot decide layouts after one node has lost its disk and therefore its vote.
        if at != kept || nodes < 3 && faults.has(Fault::RingChange) {
            faults = faults.without(*fault);
        }
    }
    faults
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            seed,
            operations,
            nodes,
            replicas,
            depth,
            clients,
            keys,
            max_value_bytes,
            staged,
            cached,
            hints,
            large_value_bytes,
            gc_interval_ms,
            fault_interval_factor,
            faults,
            is_mostly_strict,
            only_phase: _,
            has_mixed_versions,
        } = self;
        let versions = if *has_mixed_versions { " with mixed versions" } else { "" };
        let workload = if *is_mostly_strict { " (mostly on strict keys)" } else { "" };
        write!(
            f,
            "seed {seed}: {operations} operations{workload}, {nodes} nodes{versions}, N={replicas}, \
             {} partitions, {clients} clients, {keys} keys, values up to {max_value_bytes} bytes, \
             {staged} staged batches, {cached} cache bytes, {hints} hint bytes per node, large value threshold \
             {large_value_bytes} bytes, GC interval {gc_interval_ms} ms, fault interval factor \
             {fault_interval_factor}; faults {faults}",
            1_u32 << depth
        )
    }
}

/// Returns the key partitioner, which is the same in every run.
pub(crate) const fn partitioner() -> Partitioner {
    Partitioner::new([3; 32])
}
