//! Random number generators, one per purpose, all derived from one seed.
//!
//! An additional draw for one purpose therefore does not affect any other purpose.

use std::ops::Range;

use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

/// The simulator's deterministic random number generator.
pub(crate) type Rng = ChaCha8Rng;

/// Derives an independent, deterministic random number generator from the simulation's `seed` and a `purpose`
/// label.
pub(crate) fn fork(seed: u64, purpose: &str) -> Rng {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_le_bytes()).update(purpose.as_bytes());
    Rng::from_seed(*hasher.finalize().as_bytes())
}

/// Returns a number in `range`, in which each doubling is equally likely. The range must not start at 0.
///
/// It uses no logarithms of floats, whose results depend on the platform.
pub(crate) fn log_uniform(rng: &mut Rng, range: Range<u64>) -> u64 {
    let doublings: u32 = rng.random_range(0..=((range.end - 1) / range.start).ilog2());
    let low = range.start << doublings;
    rng.random_range(low..range.end.min(2 * low))
}
