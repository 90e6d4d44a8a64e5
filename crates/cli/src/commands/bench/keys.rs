//! Assigns keys to benchmark workers. Each worker has its own keys, so it overwrites only its own values.

use rand::seq::SliceRandom as _;

use crate::cli::{BenchArgs, Workload};

/// The keys that one benchmark worker uses: every `concurrency`-th key. Each worker has at least one.
pub(super) struct Keys {
    worker: u64,
    workers: u64,
    key_count: u64,
}

impl Keys {
    pub(super) fn for_worker(worker: u64, args: &BenchArgs) -> Self {
        Self { worker, workers: u64::from(args.concurrency), key_count: args.keys }
    }

    /// Returns each of the worker's keys once, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = u64> + use<> {
        (self.worker..self.key_count).step_by(self.workers as usize)
    }

    /// Returns a benchmark worker's key sequence: each key once with `--once`, otherwise endless.
    pub(super) fn order(self, args: &BenchArgs) -> Box<dyn Iterator<Item = u64> + Send> {
        let Self { worker, workers, key_count } = self;
        let own_count = self.iter().count() as u64;
        match (args.workload, args.once) {
            (Workload::Insert, true) => Box::new(self.iter()),
            (Workload::Insert, false) => Box::new((worker..).step_by(workers as usize)),
            (_, true) => {
                let mut keys: Vec<u64> = self.iter().collect();
                keys.shuffle(&mut rand::rng());
                Box::new(keys.into_iter())
            }
            (Workload::Get, false) => {
                Box::new(std::iter::repeat_with(move || rand::random_range(0..key_count)))
            }
            (Workload::Put, false) => {
                Box::new(std::iter::repeat_with(move || worker + workers * rand::random_range(0..own_count)))
            }
        }
    }
}
