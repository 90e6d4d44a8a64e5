//! The faults of one node, with their names on the command line and in the table.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::bail;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    Killed,
    Paused,
    /// A delay of each sync and each read. [`Duration::MAX`] makes the calls hang.
    Disk {
        sync: Duration,
        read: Duration,
    },
    /// Packet loss in each direction.
    Loss {
        percent: u8,
    },
    /// The control for [`Self::FullDisk`].
    KilledWithLeaderboards,
    FullDisk,
}

impl Fault {
    /// Returns `true` if the fault is measured on a separate cluster, whose load also updates large sorted sets.
    pub(super) const fn has_leaderboards(self) -> bool {
        matches!(self, Self::KilledWithLeaderboards | Self::FullDisk)
    }

    /// Returns the fault that kills the node under the same load.
    pub(super) const fn control(self) -> Self {
        if self.has_leaderboards() { Self::KilledWithLeaderboards } else { Self::Killed }
    }
}

impl FromStr for Fault {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let delay = |value: &str| match value {
            "hang" => Ok(Duration::MAX),
            millis => millis.parse::<u64>().map(Duration::from_millis),
        };
        Ok(match text.split_once('=') {
            None if text == "killed" => Self::Killed,
            None if text == "paused" => Self::Paused,
            None if text == "killed-leaderboards" => Self::KilledWithLeaderboards,
            None if text == "full" => Self::FullDisk,
            Some(("sync", value)) => Self::Disk { sync: delay(value)?, read: Duration::ZERO },
            Some(("read", value)) => Self::Disk { sync: Duration::ZERO, read: delay(value)? },
            Some(("disk", value)) => Self::Disk { sync: delay(value)?, read: delay(value)? },
            Some(("loss", value)) => Self::Loss { percent: value.parse()? },
            _ => bail!(
                "expected killed, paused, sync=MS, read=MS, disk=MS, loss=PERCENT, killed-leaderboards or full"
            ),
        })
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let effect = |delay: Duration| {
            if delay == Duration::MAX { "hang".to_owned() } else { format!("take {} ms", delay.as_millis()) }
        };
        match *self {
            Self::Killed => f.write_str("killed"),
            Self::Paused => f.write_str("paused"),
            Self::Disk { sync, read } if read.is_zero() => write!(f, "syncs {}", effect(sync)),
            Self::Disk { sync, read } if sync.is_zero() => write!(f, "reads {}", effect(read)),
            Self::Disk { sync, read } => write!(f, "syncs {}, reads {}", effect(sync), effect(read)),
            Self::Loss { percent } => write!(f, "{percent} % packet loss"),
            Self::KilledWithLeaderboards => f.write_str("killed, with leaderboards"),
            Self::FullDisk => f.write_str("disk full, with leaderboards"),
        }
    }
}
