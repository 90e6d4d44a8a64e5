//! Counts failed benchmark requests by error code.

use std::collections::BTreeMap;
use std::fmt;

use gramme_client::Error;

/// Error returned if a node responded with an error or without the expected value. Contains the error code.
#[derive(Debug)]
pub(crate) struct ResponseError(pub(crate) String);

impl fmt::Display for ResponseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the node responded with {}", self.0)
    }
}

impl std::error::Error for ResponseError {}

/// The number of failed benchmark requests for each error code. Displays as `3 errors (2 busy, 1 timeout)`.
#[derive(Clone, Debug, Default)]
pub(crate) struct ErrorCounts(BTreeMap<String, u64>);

impl ErrorCounts {
    /// Counts an error that a [`LoadWorker`](super::LoadWorker) returned.
    pub(crate) fn record(&mut self, error: &anyhow::Error) {
        let code = match (error.downcast_ref::<Error>(), error.downcast_ref::<ResponseError>()) {
            (Some(Error::Get(error)), _) => error.code(),
            (Some(Error::Put(error)), _) => error.code(),
            (Some(Error::Unreachable(_)), _) => "unreachable",
            (Some(Error::TimedOut), _) => "timeout",
            (Some(Error::OutcomeUnknown), _) => "outcome-unknown",
            (_, Some(ResponseError(code))) => code.as_str(),
            _ if error.is::<hyper::Error>() => "connection-failed",
            _ => "bad-response",
        };
        *self.0.entry(code.to_owned()).or_default() += 1;
    }

    /// Adds the counts of `other` to these counts.
    pub(crate) fn merge(&mut self, other: Self) {
        for (code, count) in other.0 {
            *self.0.entry(code).or_default() += count;
        }
    }

    /// Returns the total number of failed requests.
    #[must_use]
    pub(crate) fn total(&self) -> u64 {
        self.0.values().sum()
    }

    /// Returns the number of failed requests for each error code.
    #[must_use]
    pub(crate) const fn by_code(&self) -> &BTreeMap<String, u64> {
        &self.0
    }
}

impl fmt::Display for ErrorCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} errors", self.total())?;
        let counts: Vec<String> = self.0.iter().map(|(code, count)| format!("{count} {code}")).collect();
        if counts.is_empty() { Ok(()) } else { write!(f, " ({})", counts.join(", ")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_reported_by_code() {
        let mut counts = ErrorCounts::default();
        assert_eq!(counts.to_string(), "0 errors");
        counts.record(&Error::TimedOut.into());
        counts.record(&ResponseError("busy".to_owned()).into());
        counts.merge(counts.clone());
        assert_eq!(counts.to_string(), "4 errors (2 busy, 2 timeout)");
    }
}
