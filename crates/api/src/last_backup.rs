//! The time of the cluster's last complete backup, and the age from which that backup is overdue.
//!
//! Each is a metadata record that is replicated like bucket properties. They are separate records, so that a backup
//! cannot undo a concurrent change of the limit.
//!
//! From cluster version 2, each backup location can have both records too, with its name in place of a bucket. Otherwise, the
//! backups to one location would hide the failures of those to another.
//!
//! The time only moves forward, unless it lies in the future. Such a time comes from a clock that has since been
//! corrected. It would silence the warning, so it counts as overdue, and the next backup replaces it.

use bytes::Bytes;

use crate::Scope;

/// The reserved bucket type under which the time of the last complete backup is stored.
pub const LAST_BACKUP: &str = "last-backup";
/// The reserved bucket type under which the maximum age of the last backup is stored.
pub const BACKUP_MAX_AGE: &str = "backup-max-age";
/// The default maximum age of the last backup, in seconds. It leaves a daily backup half a day to finish.
pub const DEFAULT_BACKUP_MAX_AGE_SECS: u64 = 36 * 3_600;
/// The maximum number of locations that have records, including forgotten ones.
pub const MAX_BACKUP_LOCATIONS: usize = 1_024;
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

/// The last complete backup to one location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocationBackup {
    pub location: String,
    /// The Unix time at which the backup started, in milliseconds.
    pub started_at_ms: u64,
    /// The age from which the backup is overdue, in seconds.
    pub max_age_secs: u64,
}

impl Scope {
    /// Returns the scope of the time of the last complete backup to `location`, or to any location.
    #[must_use]
    pub fn last_backup(location: Option<&str>) -> Self {
        Self::of_location(LAST_BACKUP, location)
    }

    /// Returns the scope of the maximum age of the last backup to `location`, or of the default for all locations.
    #[must_use]
    pub fn backup_max_age(location: Option<&str>) -> Self {
        Self::of_location(BACKUP_MAX_AGE, location)
    }

    fn of_location(bucket_type: &str, location: Option<&str>) -> Self {
        let bucket = location.map(|name| Bytes::copy_from_slice(name.as_bytes()));
        Self { bucket_type: bucket_type.to_owned(), bucket }
    }

    /// Returns `true` if this is the scope of a record about one backup location.
    #[must_use]
    pub fn is_backup_location(&self) -> bool {
        self.bucket.is_some() && [LAST_BACKUP, BACKUP_MAX_AGE].contains(&self.bucket_type.as_str())
    }
}
