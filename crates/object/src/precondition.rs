//! Conditions of requests, and the tags that identify states.

use gramme_vclock::{Context, Dot};

use crate::Object;

/// The tag of one version.
#[must_use]
pub fn version_etag(dot: Dot) -> String {
    short_hash(dot.to_string().as_bytes())
}

/// The tag of a key's present state: that of its only version, or a digest of all siblings' dots.
#[must_use]
pub fn object_etag(object: &Object) -> String {
    match object.siblings() {
        [(dot, _)] => version_etag(*dot),
        siblings => {
            // When a value expires, the state changes but the dots do not. The context may differ between equal replicas.
            let part = |(dot, sibling): &(Dot, crate::Sibling)| format!("{dot} {} ", sibling.is_tombstone());
            short_hash(siblings.iter().map(part).collect::<String>().as_bytes())
        }
    }
}

fn short_hash(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex()[..22].to_owned()
}

/// A tag in a condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ETag {
    /// `*`: any value.
    Any,
    /// The tag of a state.
    Strong(String),
    /// A weak tag, which never matches in `If-Match`.
    Weak(String),
}

/// The conditions of a request, with the meaning that HTTP gives them. Those that are `None` always hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Precondition {
    /// The present state has one of these tags.
    pub if_match: Option<Vec<ETag>>,
    /// The present state has none of these tags.
    pub if_none_match: Option<Vec<ETag>>,
    /// The value was not written after this time, in seconds since 1970. Ignored if `matches` is given.
    pub unmodified_since: Option<u64>,
    /// The value was written after this time, in seconds since 1970. For reads only, and ignored if `if_none_match` is given.
    pub modified_since: Option<u64>,
    /// Every present version is covered by this context.
    pub covered_by: Option<Context>,
}

/// Why a condition does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PreconditionFailed {
    /// The state has none of the wanted tags.
    #[error("the current version does not match the condition's tags")]
    IfMatch,
    /// The state has a tag that is excluded.
    #[error("the current version matches a tag that the condition excludes")]
    IfNoneMatch,
    /// The value was written later.
    #[error("the value was written after the time in the condition")]
    IfUnmodifiedSince,
    /// There is another version.
    #[error("there is a version that the condition's context does not cover")]
    IfNotModified,
}

gramme_base::enums! {
    ETag { Any = 0, Strong(tag) = 1, Weak(tag) = 2 }
    PreconditionFailed { IfMatch = 0, IfNoneMatch = 1, IfUnmodifiedSince = 2, IfNotModified = 3 } | IfMatch
}

gramme_base::structs! {
    Precondition {
        if_match: Option<Vec<ETag>>, if_none_match: Option<Vec<ETag>>, unmodified_since: Option<u64>,
        modified_since: Option<u64>, covered_by: Option<Context>,
    }
}

impl Precondition {
    /// Whether a write with this condition depends on the present state.
    #[must_use]
    pub const fn applies_to_write(&self) -> bool {
        self.if_match.is_some()
            || self.if_none_match.is_some()
            || self.unmodified_since.is_some()
            || self.covered_by.is_some()
    }

    /// Checks the condition of a write against what a reader is shown.
    ///
    /// # Errors
    /// [`PreconditionFailed`] names the part that does not hold.
    pub fn check_write(&self, visible: &Object) -> Result<(), PreconditionFailed> {
        self.check_read(visible)?;
        if self.if_none_match.as_ref().is_some_and(|tags| any_etag_matches(tags, visible, true)) {
            return Err(PreconditionFailed::IfNoneMatch);
        }
        let is_covered = |by: &Context| visible.versions().dots().all(|dot| by.covers(dot));
        if self.covered_by.as_ref().is_none_or(is_covered) {
            Ok(())
        } else {
            Err(PreconditionFailed::IfNotModified)
        }
    }

    /// Checks the condition of a read. [`Self::is_not_modified`] handles values that were not modified.
    ///
    /// # Errors
    /// [`PreconditionFailed`] names the part that does not hold.
    pub fn check_read(&self, visible: &Object) -> Result<(), PreconditionFailed> {
        match (&self.if_match, self.unmodified_since) {
            (Some(tags), _) if !any_etag_matches(tags, visible, false) => Err(PreconditionFailed::IfMatch),
            (None, Some(since)) if visible.has_value() && last_modified_secs(visible) > since => {
                Err(PreconditionFailed::IfUnmodifiedSince)
            }
            _ => Ok(()),
        }
    }

    /// Whether the client already has the state with this tag.
    #[must_use]
    pub fn is_not_modified(&self, visible: &Object, tag: &str) -> bool {
        match (&self.if_none_match, self.modified_since) {
            _ if !visible.has_value() => false,
            (Some(tags), _) => tags.iter().any(|wanted| etag_matches(wanted, tag, true)),
            (None, Some(since)) => last_modified_secs(visible) <= since,
            (None, None) => false,
        }
    }
}

fn etag_matches(wanted: &ETag, tag: &str, allow_weak: bool) -> bool {
    match wanted {
        ETag::Any => true,
        ETag::Strong(wanted) => wanted == tag,
        ETag::Weak(wanted) => allow_weak && wanted == tag,
    }
}

fn any_etag_matches(tags: &[ETag], object: &Object, allow_weak: bool) -> bool {
    let tag = object_etag(object);
    object.has_value() && tags.iter().any(|wanted| etag_matches(wanted, &tag, allow_weak))
}

/// When the key was last written, or when a version of it expired, in seconds since 1970, the resolution of HTTP dates.
fn last_modified_secs(object: &Object) -> u64 {
    let expired = object.versions().values().filter(|sibling| sibling.is_purged());
    let expired = expired.filter_map(|sibling| sibling.expires_at_ms).max().unwrap_or_default();
    object.newest_timestamp().millis().max(expired) / 1_000
}

#[cfg(test)]
mod tests {
    use gramme_vclock::Actor;

    use super::*;
    use crate::{Content, Sibling, Timestamp};

    /// A version that never expires, and one that does.
    fn siblings() -> Object {
        let version = |number, expires_at_ms| {
            let content = Some(Content::from_body(b"v"));
            let sibling = Sibling {
                timestamp: Timestamp::from_millis(1_000),
                write_id: number,
                expires_at_ms,
                content,
                origin: None,
            };
            Object::from_write(&Context::new(), Dot::new(Actor(number), 1), sibling)
        };
        let mut object = version(1, None);
        object.merge(&version(2, Some(5_000)));
        object
    }

    #[test]
    fn expired_version_changes_etag() {
        let (before, after) = (siblings().visible_at(4_999), siblings().visible_at(5_000));
        let if_none_match = Some(vec![ETag::Strong(object_etag(&before))]);
        let precondition = Precondition { if_none_match, ..Precondition::default() };
        assert!(precondition.is_not_modified(&before, &object_etag(&before)));
        assert!(!precondition.is_not_modified(&after, &object_etag(&after)));
        let precondition = Precondition { modified_since: Some(4), ..Precondition::default() };
        assert!(precondition.is_not_modified(&before, "") && !precondition.is_not_modified(&after, ""));
    }

    #[test]
    fn failed_precondition_reports_failing_part() {
        let object = siblings();
        let tags = |tag: &str| Some(vec![ETag::Strong(tag.to_owned())]);
        let none = Precondition::default;
        let context = |dot| Some(Context::from_iter([dot]));
        let cases = [
            (Precondition { if_match: tags(&object_etag(&object)), ..none() }, Ok(())),
            (Precondition { if_match: tags("other"), ..none() }, Err(PreconditionFailed::IfMatch)),
            (
                Precondition { if_none_match: Some(vec![ETag::Any]), ..none() },
                Err(PreconditionFailed::IfNoneMatch),
            ),
            (
                Precondition { unmodified_since: Some(0), ..none() },
                Err(PreconditionFailed::IfUnmodifiedSince),
            ),
            (Precondition { covered_by: Some(object.context().clone()), ..none() }, Ok(())),
            (
                Precondition { covered_by: context(Dot::new(Actor(1), 1)), ..none() },
                Err(PreconditionFailed::IfNotModified),
            ),
        ];
        for (condition, expected) in cases {
            assert_eq!(condition.check_write(&object), expected, "{condition:?}");
        }
    }
}
