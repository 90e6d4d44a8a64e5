//! The time of the cluster's last complete backup, and the age from which that backup is overdue.
//!
//! Each is a metadata record that is replicated like bucket properties. They are separate records, so that a backup
//! cannot undo a concurrent change of the limit.
//!
//! The time only moves forward, unless it lies in the future. Such a time comes from a clock that has since been
//! corrected. It would silence the warning, so it counts as overdue, and the next backup replaces it.

use crate::Scope;

/// The reserved bucket type under which the time of the last complete backup is stored. It has no buckets.
pub const LAST_BACKUP: &str = "last-backup";
/// The reserved bucket type under which the maximum age of the last backup is stored. It has no buckets.
pub const BACKUP_MAX_AGE: &str = "backup-max-age";
/// The default maximum age of the last backup, in seconds. It leaves a daily backup half a day to finish.
pub const DEFAULT_BACKUP_MAX_AGE_SECS: u64 = 36 * 3_600;
/// The time by which the clock that dated a backup may be ahead, in milliseconds.
const CLOCK_TOLERANCE_MS: u64 = 60_000;

/// Returns the age of a backup in seconds, or `None` if it started in the future. Both arguments are Unix times.
#[must_use]
pub const fn backup_age_secs(started_at_ms: u64, now_ms: u64) -> Option<u64> {
    if started_at_ms.saturating_sub(now_ms) > CLOCK_TOLERANCE_MS {
        None
    } else {
        Some(now_ms.saturating_sub(started_at_ms) / 1_000)
    }
}

impl Scope {
    /// Returns the scope of the time of the last complete backup.
    #[must_use]
    pub fn last_backup() -> Self {
        Self { bucket_type: LAST_BACKUP.to_owned(), bucket: None }
    }

    /// Returns the scope of the maximum age of the last backup.
    #[must_use]
    pub fn backup_max_age() -> Self {
        Self { bucket_type: BACKUP_MAX_AGE.to_owned(), bucket: None }
    }
}
