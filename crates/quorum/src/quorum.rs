//! Quorum sizes, such as R and W, for a request or a bucket.

use std::fmt;
use std::str::FromStr;

/// A quorum size: the number of replicas that must respond to a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Quorum {
    /// The bucket's configured quorum.
    #[default]
    Default,
    One,
    /// More than half of the replicas at the request's site, or of all N if there are no sites.
    Majority,
    /// All N replicas.
    All,
    Count(u8),
}

/// Error returned if a quorum setting is malformed or impossible to meet. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum QuorumError {
    /// The quorum exceeds the number of replicas.
    #[error("{count} replicas were requested, but there are only {replicas}")]
    TooMany { count: u8, replicas: u8 },
    /// The request requires more zones than a key's replicas span.
    #[error("{count} zones were requested, but a key's replicas span at most {zones}")]
    Zones {
        count: u8,
        /// The number of zones in the cluster, capped at N.
        zones: u8,
    },
    /// The quorum is zero, but at least one replica must respond.
    #[error("at least one replica must respond")]
    Zero,
    /// The text is neither a number nor a quorum name.
    #[error("invalid quorum '{0}': expected a number of replicas, `one`, `quorum`, `all` or `default`")]
    Malformed(String),
}

impl Quorum {
    /// Resolves the quorum to a replica count, given N (`replicas`) and the bucket's configured quorum
    /// (`bucket`).
    ///
    /// ```
    /// use gramme_quorum::Quorum;
    /// assert_eq!(Quorum::Default.resolve(3, Quorum::Majority), Ok(2));
    /// assert!(Quorum::Count(4).resolve(3, Quorum::Majority).is_err());
    /// ```
    ///
    /// # Errors
    /// Returns [`QuorumError::TooMany`] if the count exceeds N.
    pub fn resolve(self, replicas: u8, bucket: Self) -> Result<u8, QuorumError> {
        match self {
            // A bucket's own quorum is never `Default`. If it is, use a majority.
            Self::Default if bucket == Self::Default => Ok(replicas / 2 + 1),
            Self::Default => bucket.resolve(replicas, Self::Majority),
            Self::One => Ok(1),
            Self::Majority => Ok(replicas / 2 + 1),
            Self::All => Ok(replicas),
            Self::Count(count) if count > replicas => Err(QuorumError::TooMany { count, replicas }),
            Self::Count(count) => Ok(count),
        }
    }

    /// Returns this quorum, or `bucket` if it is the default.
    #[must_use]
    pub const fn or(self, bucket: Self) -> Self {
        if matches!(self, Self::Default) { bucket } else { self }
    }

    /// Resolves the quorum to a non-zero replica count, as R and W require.
    ///
    /// # Errors
    /// Returns [`QuorumError::TooMany`] if the count exceeds N, and [`QuorumError::Zero`] if it is 0.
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
