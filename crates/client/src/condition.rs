//! The conditions of writes, and the tags that they compare.

use std::fmt;

use gramme_object::{MutationError, PreconditionFailed};
use gramme_quorum::PutError;

/// An identifier of one state of a key, for [`Put::if_match`](crate::Put::if_match). It is the key's HTTP `ETag`
/// without the quotes.
///
/// The tag of a strict key is a fencing token: it grows with every change of the key, also across deletion. Tags
/// and their displayed forms sort in the same order. The order of other tags has no meaning.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tag(pub(crate) String);

impl From<String> for Tag {
    /// Restores a tag from its displayed form.
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Display for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The condition of a write. The default is always met.
#[derive(Debug, Default)]
pub(crate) struct Condition {
    pub(crate) if_match: Option<Tag>,
    pub(crate) if_absent: bool,
}

impl Condition {
    /// Returns the condition that a key still has the tag `current`, or still has no value.
    pub(crate) const fn unchanged(current: Option<Tag>) -> Self {
        Self { if_absent: current.is_none(), if_match: current }
    }

    pub(crate) const fn is_set(&self) -> bool {
        self.if_absent || self.if_match.is_some()
    }

    /// Checks the condition against the tag of a key's value, and fails with the same error as a node.
    pub(crate) fn check(&self, current: Option<&Tag>) -> Result<(), PutError> {
        let failed = if self.if_match.as_ref().is_some_and(|wanted| Some(wanted) != current) {
            PreconditionFailed::IfMatch
        } else if self.if_absent && current.is_some() {
            PreconditionFailed::IfNoneMatch
        } else {
            return Ok(());
        };
        Err(PutError::Rejected(MutationError::PreconditionFailed(failed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;

    #[test]
    fn unchanged_is_met_only_by_same_state() {
        let states = [None, Some(Tag("a".into())), Some(Tag("b".into()))];
        for read in &states {
            assert!(Condition::default().check(read.as_ref()).is_ok());
            for current in &states {
                let result = Condition::unchanged(read.clone()).check(current.as_ref());
                assert_eq!(
                    result.is_err_and(|error| Error::from(error).is_condition_failed()),
                    read != current
                );
            }
        }
    }
}
