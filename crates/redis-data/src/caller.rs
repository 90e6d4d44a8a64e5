//! The part of a connection that a data command can use.

use crate::error::Outcome;

/// A function that returns the current Unix time in milliseconds.
pub type Clock = Box<dyn Fn() -> u64 + Send>;

/// The client or script that sent a command.
pub trait Caller {
    /// Returns the bucket type and the bucket of the key `name` in the selected database.
    fn locate(&self, name: &[u8]) -> Outcome<(&'static str, &'static str)>;

    /// Returns the current Unix time in milliseconds. Time stands still while a script runs.
    fn now_ms(&self) -> u64;

    /// Returns the clock of [`now_ms`](Self::now_ms), for a reply that is computed later.
    fn clock(&self) -> Clock;

    /// Returns the seed for a read of random members. A script that runs again gets the same seeds.
    fn next_sample_seed(&mut self) -> u64;

    /// Counts a command that exceeds a size limit.
    fn count_too_large(&self);

    /// Counts a call of an unsupported command, and logs it if it is the first. `is_known` is `false` if the name
    /// can be any text.
    fn count_unsupported(&self, name: &str, is_known: bool);
}
