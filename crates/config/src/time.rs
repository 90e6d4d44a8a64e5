//! Wall-clock helpers for timestamps that are stored or displayed. The replica gets its time from the driver
//! instead.

use std::time::{Duration, SystemTime};

/// Returns the current Unix time, or zero if the clock is set to before the Unix epoch.
pub fn unix_time() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// Returns a duration in whole seconds, rounded up so that a nonzero duration never becomes zero.
pub const fn ceil_secs(time: Duration) -> u64 {
    time.as_secs() + (time.subsec_nanos() > 0) as u64
}

/// Formats a duration in the syntax that commands accept, such as `2m 5s`.
pub fn format_duration(time: Duration) -> String {
    let all = time.as_secs();
    let parts = [(all / 86_400, "d"), (all / 3_600 % 24, "h"), (all / 60 % 60, "m"), (all % 60, "s")];
    let parts: Vec<_> =
        parts.iter().filter(|(count, _)| *count > 0).map(|(count, unit)| format!("{count}{unit}")).collect();
    if parts.is_empty() { "0s".to_owned() } else { parts.join(" ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_in_cli_syntax() {
        for (time, expected) in [(0, "0s"), (125, "2m 5s"), (365 * 86_400, "365d"), (3_600, "1h")] {
            assert_eq!(format_duration(Duration::from_secs(time)), expected);
        }
        assert_eq!((ceil_secs(Duration::from_millis(500)), ceil_secs(Duration::from_secs(2))), (1, 2));
    }
}
