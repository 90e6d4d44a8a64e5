//! Writes and verifies many keys with values of 1,000 bytes over the Redis protocol.

use std::ops::Range;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::ensure;
use gramme_testkit::WAIT_TIMEOUT;
use gramme_testkit::redis::{RawClient, concurrently};

use super::load::random_letters;

pub(super) const VALUE_BYTES: usize = 1_000;
/// The maximum length of the result of [`letters`].
const MAX_LETTERS: usize = 100_000;
/// The number of different offsets at which a value starts in [`TEXT`].
const OFFSETS: usize = 1 << 20;
/// The distance between the values of consecutive keys. They are neighbors on disk, so they must not overlap.
const STRIDE: usize = 7_919;
const CLIENTS: usize = 16;
const PIPELINE_DEPTH: usize = 16;
const RETRY_DELAY: Duration = Duration::from_millis(100);

static TEXT: LazyLock<String> = LazyLock::new(|| random_letters(OFFSETS + MAX_LETTERS));

pub(super) fn key(number: usize) -> String {
    format!("key{number}")
}

/// Returns the value with the given number, which is the same for every call in this process.
pub(super) fn value(number: usize) -> &'static str {
    letters(number, VALUE_BYTES)
}

/// Returns `length` random letters, which are the same for every call with the same number in this process.
pub(super) fn letters(number: usize, length: usize) -> &'static str {
    &TEXT[number * STRIDE % OFFSETS..][..length]
}

pub(super) fn random_value() -> &'static str {
    value(rand::random_range(0..OFFSETS))
}

/// Sets each of `keys` to the value that `value_of` returns for it.
pub(super) fn write(
    addresses: &[&str],
    keys: Range<usize>,
    value_of: impl Fn(usize) -> &'static str + Sync,
) -> anyhow::Result<()> {
    let command = |number: usize| format!("SET {} {}\n", key(number), value_of(number));
    pipeline(addresses, keys, command, |_| "+OK|".to_owned())
}

/// Reads each of `keys`, and fails unless it has the value that `value_of` returns for it.
pub(super) fn verify(
    addresses: &[&str],
    keys: Range<usize>,
    value_of: impl Fn(usize) -> &'static str + Sync,
) -> anyhow::Result<()> {
    let reply = |number: usize| format!("${VALUE_BYTES}|{}|", value_of(number));
    pipeline(addresses, keys, |number| format!("GET {}\n", key(number)), reply)
}

/// Sends a command for each key, and checks its reply. Retries after errors, because the servers are saturated.
pub(super) fn pipeline(
    addresses: &[&str],
    keys: Range<usize>,
    command: impl Fn(usize) -> String + Sync,
    reply: impl Fn(usize) -> String + Sync,
) -> anyhow::Result<()> {
    let run_client = |at: usize| -> anyhow::Result<()> {
        let mut client = RawClient::connect(addresses[at % addresses.len()])?;
        for first in (keys.start + at * PIPELINE_DEPTH..keys.end).step_by(CLIENTS * PIPELINE_DEPTH) {
            let batch = first..keys.end.min(first + PIPELINE_DEPTH);
            let commands: String = batch.clone().map(&command).collect();
            let expected: String = batch.clone().map(&reply).collect();
            let started_at = Instant::now();
            loop {
                let replies = client.query(&commands)?;
                if replies == expected {
                    break;
                }
                let error = replies.split('|').find(|line| line.starts_with('-'));
                ensure!(
                    error.is_some() && started_at.elapsed() < WAIT_TIMEOUT,
                    "keys {batch:?}: {}",
                    error.unwrap_or("a value is missing or wrong")
                );
                std::thread::sleep(RETRY_DELAY);
            }
        }
        Ok(())
    };
    concurrently(0..CLIENTS, run_client).map(drop)
}
