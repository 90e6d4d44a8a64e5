//! Random number generators, one per purpose, all derived from one seed.
//!
//! An additional draw for one purpose therefore does not affect any other purpose.

use rand::SeedableRng;
use rand::rngs::ChaCha8Rng;

/// The simulator's deterministic random number generator.
pub(crate) type Rng = ChaCha8Rng;

/// Derives an independent, deterministic random number generator from the simulation's `seed` and a `purpose`
/// label.
pub(crate) fn fork(seed: u64, purpose: &str) -> Rng {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_le_bytes()).update(purpose.as_bytes());
    Rng::from_seed(*hasher.finalize().as_bytes())
}
