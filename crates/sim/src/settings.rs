//! The settings of a run, which a seed determines.

use std::fmt;

use gramme_ring::Partitioner;
use rand::RngExt;

use crate::fault::{Fault, FaultSet};
use crate::random::{Rng, fork};

/// The most lanes of a simulated node.
pub(crate) const MAX_SHARDS: usize = 4;
/// The wall-clock time at the beginning of a run, in microseconds.
pub(crate) const START_TIME_US: u64 = 1_700_000_000_000_000;

/// The settings of a run. The same settings always give exactly the same run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The source of all random draws.
    pub seed: u64,
    /// The number of operations of all clients together.
    pub operations: u64,

    pub nodes: usize,

    pub replicas: u8,
    /// Q as a power of two.
    pub depth: u8,

    pub clients: usize,

    pub keys: usize,
    /// Size of the longest values in bytes.
    pub max_value_bytes: usize,
    /// Batches that a node may have staged.
    pub staged: usize,
    /// Bytes of objects that a node keeps in memory after use.
    pub cached: u64,
    /// Bytes of hints that a node keeps for each other node.
    pub hints: u64,
    /// Size in bytes from which a value is read from one owner only.
    pub large_value_bytes: u32,
    /// The factor by which faults are rarer than at the maximum.
    pub fault_interval_factor: u64,
    /// The enabled faults.
    pub faults: FaultSet,
}

impl Settings {
    /// The settings of a seed.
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
            // Some objects are too large to be sent whole, and some values are so by themselves. But with hundreds of larger ones
            // under a key, no replica could store all that others have (`limits::MAX_STORED_OBJECT_BYTES`), and they would never become equal.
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
        }
    }

    /// The command that repeats the run.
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
        command
    }
}

/// A random subset, small or large, since some bugs only show with few faults, and others only with many.
fn random_faults(rng: &mut Rng, nodes: usize) -> FaultSet {
    let share = rng.random_range(1..9);
    let mut faults: FaultSet = Fault::ALL.into_iter().filter(|_| rng.random_range(0..10) < share).collect();
    // Enable at most one fault that destroys synced data, and not always.
    let destructive: Vec<_> = faults.iter().filter(|fault| fault.is_destructive()).collect();
    let kept = rng.random_range(0..=destructive.len());
    for (at, fault) in destructive.iter().enumerate() {
        // A cluster of two cannot decide on layouts after one node has lost its disk, and with it its vote.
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
            fault_interval_factor,
            faults,
        } = self;
        write!(
            f,
            "seed {seed}: {operations} operations, {nodes} nodes, N={replicas}, Q={}, {clients} clients, \
             {keys} keys, values to {max_value_bytes} bytes, {staged} batches staged, {cached} bytes cached, {hints} kept for each, \
             values from {large_value_bytes} bytes on of one owner, calm {fault_interval_factor}; \
             faults {faults}",
            1_u32 << depth
        )
    }
}

/// Where keys are placed, in every run.
pub(crate) const fn partitioner() -> Partitioner {
    Partitioner::new([3; 32])
}
