//! R, W and similar thresholds of a request or a bucket.

use std::fmt;
use std::str::FromStr;

/// How many replicas must answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Quorum {
    /// The bucket's threshold.
    #[default]
    Default,
    One,
    /// More than half of N.
    Majority,
    /// All N.
    All,
    Count(u8),
}

/// A threshold that cannot be read or met. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuorumError {
    /// More replicas than there are.
    #[error("{count} replicas were asked for, and there are {replicas}")]
    TooMany { count: u8, replicas: u8 },
    /// More zones than a key can lie in.
    #[error("{count} zones were asked for, and a key lies in {zones} at most")]
    Zones {
        count: u8,
        /// How many the cluster has, or N if that is less.
        zones: u8,
    },
    /// No replica at all, where at least one must answer.
    #[error("at least one replica must answer")]
    Zero,
    /// Not a number or name.
    #[error("'{0}' is not a number of replicas, nor one, quorum, all or default")]
    Malformed(String),
}

impl Quorum {
    /// Resolves the threshold to a number, where `replicas` is N. `bucket` is the bucket's own threshold.
    ///
    /// ```
    /// use gramme_quorum::Quorum;
    /// assert_eq!(Quorum::Default.resolve(3, Quorum::Majority), Ok(2));
    /// assert!(Quorum::Count(4).resolve(3, Quorum::Majority).is_err());
    /// ```
    ///
    /// # Errors
    /// [`QuorumError::TooMany`] over N.
    pub fn resolve(self, replicas: u8, bucket: Self) -> Result<u8, QuorumError> {
        match self {
            // A bucket's own threshold is never `Default`. If it were, it would mean a quorum.
            Self::Default if bucket == Self::Default => Ok(replicas / 2 + 1),
            Self::Default => bucket.resolve(replicas, Self::Majority),
            Self::One => Ok(1),
            Self::Majority => Ok(replicas / 2 + 1),
            Self::All => Ok(replicas),
            Self::Count(count) if count > replicas => Err(QuorumError::TooMany { count, replicas }),
            Self::Count(count) => Ok(count),
        }
    }

    /// The same, for R and W, which may not be zero.
    ///
    /// # Errors
    /// [`QuorumError::TooMany`] over N, [`QuorumError::Zero`] for 0.
    pub fn resolve_positive(self, replicas: u8, bucket: Self) -> Result<u8, QuorumError> {
        match self.resolve(replicas, bucket)? {
            0 => Err(QuorumError::Zero),
            count => Ok(count),
        }
    }
}

gramme_base::enums! {
    Quorum { Default = 0, One = 1, Majority = 2, All = 3, Count(count) = 4 }
    QuorumError { TooMany { count, replicas } = 0, Zero = 1, Malformed(text) = 2, Zones { count, zones } = 3 }
}

impl FromStr for Quorum {
    type Err = QuorumError;

    fn from_str(text: &str) -> Result<Self, QuorumError> {
        Ok(match text {
            "default" => Self::Default,
            "one" => Self::One,
            "quorum" => Self::Majority,
            "all" => Self::All,
            _ => Self::Count(text.parse().map_err(|_| QuorumError::Malformed(text.to_owned()))?),
        })
    }
}

impl fmt::Display for Quorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::One => f.write_str("one"),
            Self::Majority => f.write_str("quorum"),
            Self::All => f.write_str("all"),
            Self::Count(count) => count.fmt(f),
        }
    }
}
