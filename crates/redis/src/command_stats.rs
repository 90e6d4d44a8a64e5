//! Counts of calls by command, and of error replies by code.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// The number of error codes beyond which further ones are counted as [`OTHER_CODE`].
const MAX_ERROR_CODES: usize = 128;
const MAX_CODE_BYTES: usize = 32;
const OTHER_CODE: &str = "OTHER";

/// The way in which a call of a command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallOutcome {
    Succeeded,
    /// The command ran, and replied with an error.
    Failed,
    /// The command did not run, for example because of its number of arguments or the user's role.
    Rejected,
}

/// The totals for one command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommandCounts {
    /// The number of calls that ran, including those that failed.
    pub(crate) calls: u64,
    /// The total duration of the calls, in microseconds.
    pub(crate) micros: u64,
    pub(crate) failed: u64,
    pub(crate) rejected: u64,
}

#[derive(Debug, Default)]
struct Counters {
    /// The number of calls for each [`CallOutcome`].
    outcomes: [AtomicU64; 3],
    nanos: AtomicU64,
}

/// Thread-safe statistics for a fixed table of commands, which are identified by their index.
#[derive(Debug)]
pub(crate) struct CommandStats {
    commands: Box<[Counters]>,
    errors: Mutex<BTreeMap<String, u64>>,
}

impl CommandStats {
    /// Creates empty statistics for `commands` commands.
    #[must_use]
    pub(crate) fn new(commands: usize) -> Self {
        Self { commands: (0..commands).map(|_| Counters::default()).collect(), errors: Mutex::default() }
    }

    /// Counts a call that took `nanos` nanoseconds.
    ///
    /// # Panics
    /// Panics if `command` is not an index in the table.
    pub(crate) fn record_call(&self, command: usize, outcome: CallOutcome, nanos: u64) {
        let counters = &self.commands[command];
        counters.outcomes[outcome as usize].fetch_add(1, Ordering::Relaxed);
        if outcome != CallOutcome::Rejected {
            counters.nanos.fetch_add(nanos, Ordering::Relaxed);
        }
    }

    /// Counts an error reply under the first word of its text.
    ///
    /// A script can return any text, including key names. Words that are not in uppercase, and those beyond the
    /// first 128, are therefore counted as `OTHER`.
    pub(crate) fn record_error(&self, text: &[u8]) {
        let word = text.split(u8::is_ascii_whitespace).next().unwrap_or_default();
        let is_plain = (1..=MAX_CODE_BYTES).contains(&word.len())
            && word.iter().all(|byte| byte.is_ascii_uppercase() || *byte == b'_');
        let mut errors = self.errors.lock();
        let code = str::from_utf8(word)
            .ok()
            .filter(|code| is_plain && (errors.len() < MAX_ERROR_CODES || errors.contains_key(*code)));
        *errors.entry(code.unwrap_or(OTHER_CODE).to_owned()).or_default() += 1;
    }

    /// Returns the index and the totals of each command that has been called.
    pub(crate) fn commands(&self) -> impl Iterator<Item = (usize, CommandCounts)> {
        let all = self.commands.iter().map(|Counters { outcomes, nanos }| {
            let [succeeded, failed, rejected] =
                outcomes.each_ref().map(|count| count.load(Ordering::Relaxed));
            CommandCounts {
                calls: succeeded + failed,
                micros: nanos.load(Ordering::Relaxed) / 1_000,
                failed,
                rejected,
            }
        });
        all.enumerate().filter(|(_, counts)| counts.calls + counts.rejected > 0)
    }

    /// Returns the number of error replies for each code.
    pub(crate) fn errors(&self) -> BTreeMap<String, u64> {
        self.errors.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_codes_are_bounded_and_plain() {
        let stats = CommandStats::new(0);
        stats.record_error(b"alice is locked");
        let code = |number: u32| format!("{number:b} text").replace('0', "A").replace('1', "B");
        for number in 0..1_000 {
            stats.record_error(code(number).as_bytes());
        }
        stats.record_error(b"A\r\n");
        let errors = stats.errors();
        assert_eq!((errors.len(), errors["A"], errors.values().sum::<u64>()), (MAX_ERROR_CODES, 2, 1_002));
    }
}
