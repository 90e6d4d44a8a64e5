//! Random generators, one for each purpose, all derived from one seed. So an additional draw for one purpose does not change
//! the others.

use rand::SeedableRng;
use rand::rngs::ChaCha8Rng;

/// A random generator.
pub(crate) type Rng = ChaCha8Rng;

/// Derives the generator for `purpose` from `seed`.
pub(crate) fn fork(seed: u64, purpose: &str) -> Rng {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_le_bytes()).update(purpose.as_bytes());
    Rng::from_seed(*hasher.finalize().as_bytes())
}
