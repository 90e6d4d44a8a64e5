//! Preconditions for conditional requests, and the ETags that they compare.

use gramme_vclock::{Context, Dot};

use crate::strict::HAD_VALUE;
use crate::{Key, VisibleObject, VisibleSibling};

/// Returns the ETag of a single version.
#[must_use]
pub fn version_etag(dot: Dot) -> String {
    short_hash(dot.to_string().as_bytes())
}

/// Returns the ETag of a key's current state: the fencing token of a strict key, the ETag of the only version, or
/// a hash of all siblings' version IDs.
#[must_use]
pub fn object_etag(object: &VisibleObject) -> String {
    if let Some(token) = object.token() {
        return token.to_string();
    }
    if object.metadata().len() == 1
        && let Some(only) = object.metadata().next()
    {
        return version_etag(only.dot);
    }
    // Include the tombstone flag, since expiry keeps the dots. Exclude the context, which may differ
    // between replicas.
    let part = |sibling: VisibleSibling<'_>| format!("{} {} ", sibling.dot, sibling.is_tombstone());
    short_hash(object.metadata().map(part).collect::<String>().as_bytes())
}

/// Returns the ETag of a page of a key group: a hash of its keys, their ETags and the key after which the next
/// page starts.
#[must_use]
pub fn page_etag<'a>(
    items: impl Iterator<Item = (&'a Key, &'a VisibleObject)>,
    next: Option<&Key>,
) -> String {
    let mut bytes = Vec::new();
    let mut push = |part: &[u8]| {
        bytes.extend((part.len() as u32).to_le_bytes());
        bytes.extend_from_slice(part);
    };
    for (key, object) in items {
        push(key.key());
        push(object_etag(object).as_bytes());
    }
    push(next.map(Key::key).unwrap_or_default());
    short_hash(&bytes)
}

fn short_hash(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex()[..22].to_owned()
}

/// An entity tag in an `If-Match` or `If-None-Match` precondition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ETag {
    /// The wildcard `*`, which matches any existing value.
    Any,
    /// A strong HTTP entity tag (ETag), which identifies one state of a key.
    Strong(String),
    /// A weak HTTP entity tag (ETag), which never matches in `If-Match`.
    Weak(String),
}

/// The preconditions of a request, with HTTP semantics. A field that is `None` is always satisfied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Precondition {
    /// Requires the current state to match one of these ETags.
    pub if_match: Option<Vec<ETag>>,
    /// Requires the current state to match none of these ETags.
    pub if_none_match: Option<Vec<ETag>>,
    /// Requires that the value was not modified after this time, in Unix seconds. Ignored if `if_match` is
    /// set.
    pub unmodified_since: Option<u64>,
    /// Requires that the value was modified after this time, in Unix seconds.
    ///
    /// Applies only to reads, and is ignored if `if_none_match` is set.
    pub modified_since: Option<u64>,
    /// A write precondition that requires the given causal context to include every current version of the
    /// key.
    pub covered_by: Option<Context>,
}

/// Error that identifies the precondition that a request did not meet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PreconditionFailed {
    /// The current state matches none of the ETags in `if_match`.
    #[error("the current version matches none of the ETags in the precondition")]
    IfMatch,
    /// The current state matches an ETag in `if_none_match`.
    #[error("the current version matches an ETag that the precondition excludes")]
    IfNoneMatch,
    /// The value was modified after `unmodified_since`.
    #[error("the value was modified after the time in the precondition")]
    IfUnmodifiedSince,
    /// The write's precondition failed because the key has a version that the client's causal context does
    /// not include.
    #[error("the key has a version that the precondition's context does not cover")]
    IfNotModified,
}

gramme_base::enums! {
    ETag { Any = 0, Strong(tag) = 1, Weak(tag) = 2 }
    PreconditionFailed { IfMatch = 0, IfNoneMatch = 1, IfUnmodifiedSince = 2, IfNotModified = 3 } | IfMatch
}

gramme_base::structs! {
    Precondition {
        if_match: Option<Vec<ETag>>, if_none_match: Option<Vec<ETag>>, unmodified_since: Option<u64>,
        modified_since: Option<u64>, covered_by: Option<Context>;
    }
}

impl Precondition {
    /// Returns `true` if any precondition that applies to writes is set, so a write depends on the current
    /// state.
    #[must_use]
    pub const fn applies_to_write(&self) -> bool {
        self.if_match.is_some()
            || self.if_none_match.is_some()
            || self.unmodified_since.is_some()
            || self.covered_by.is_some()
    }

    /// Also requires that a strict key has not changed since the response that contained the context `read`.
    pub fn require_unchanged(&mut self, read: Context) {
        self.covered_by = Some(match self.covered_by.take() {
            None => read,
            Some(other) => {
                let mut both = other.intersection(&read);
                if other.covers(HAD_VALUE) || read.covers(HAD_VALUE) {
                    both.insert(HAD_VALUE);
                }
                both
            }
        });
    }

    /// Checks a write's preconditions against the visible state of the key.
    ///
    /// # Errors
    /// Returns the [`PreconditionFailed`] variant for the precondition that is not met.
    pub fn check_write(&self, visible: &VisibleObject) -> Result<(), PreconditionFailed> {
        self.check_read(visible)?;
        if self.if_none_match.as_ref().is_some_and(|tags| any_etag_matches(tags, visible, true)) {
            return Err(PreconditionFailed::IfNoneMatch);
        }
        let is_covered = |by: &Context| match visible.token() {
            Some(token) => by.covers(token.dot()),
            None => visible.metadata().all(|sibling| by.covers(sibling.dot)),
        };
        if self.covered_by.as_ref().is_none_or(is_covered) {
            Ok(())
        } else {
            Err(PreconditionFailed::IfNotModified)
        }
    }

    /// Checks a read's `if_match` and `unmodified_since` preconditions. [`Self::is_not_modified`] checks for
    /// HTTP 304.
    ///
    /// # Errors
    /// Returns the [`PreconditionFailed`] variant for the precondition that is not met.
    pub fn check_read(&self, visible: &VisibleObject) -> Result<(), PreconditionFailed> {
        match (&self.if_match, self.unmodified_since) {
            (Some(tags), _) if !any_etag_matches(tags, visible, false) => Err(PreconditionFailed::IfMatch),
            (None, Some(since)) if visible.has_value() && last_modified_secs(visible) > since => {
                Err(PreconditionFailed::IfUnmodifiedSince)
            }
            _ => Ok(()),
        }
    }

    /// Returns `true` if `if_none_match` is set and one of its ETags matches `tag`.
    #[must_use]
    pub fn excludes(&self, tag: &str) -> bool {
        self.if_none_match.iter().flatten().any(|wanted| etag_matches(wanted, tag, true))
    }

    /// Returns `true` if the client's cached copy is current (HTTP 304). `tag` is the ETag of the current
    /// state.
    #[must_use]
    pub fn is_not_modified(&self, visible: &VisibleObject, tag: &str) -> bool {
        match (&self.if_none_match, self.modified_since) {
            _ if !visible.has_value() => false,
            (Some(_), _) => self.excludes(tag),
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

fn any_etag_matches(tags: &[ETag], object: &VisibleObject, allow_weak: bool) -> bool {
    let tag = object_etag(object);
    object.has_value() && tags.iter().any(|wanted| etag_matches(wanted, &tag, allow_weak))
}

/// Returns the time of the key's last write or expiry, in Unix seconds (the resolution of HTTP dates).
fn last_modified_secs(object: &VisibleObject) -> u64 {
    let expired = object.metadata().filter(VisibleSibling::is_tombstone);
    let expired = expired.filter_map(|sibling| sibling.expires_at_ms).max().unwrap_or_default();
    object.newest_timestamp().millis().max(expired) / 1_000
}

#[cfg(test)]
mod tests {
    use gramme_vclock::Actor;

    use super::*;
    use crate::{ConflictResolution, Content, Object, Sibling, TimeBounds, Timestamp};

    /// Returns an object with two siblings, only one of which expires.
    fn siblings_at(now: u64) -> VisibleObject {
        let version = |number, expires_at_ms| {
            let content = Some(Content::from_body(b"v"));
            let sibling = Sibling {
                timestamp: Timestamp::from_millis(1_000),
                write_id: number,
                expires_at_ms,
                content,
                origin: None,
                strict: None,
            };
            Object::from_write(&Context::new(), Dot::new(Actor(number), 1), sibling)
        };
        let mut object = version(1, None);
        object.merge(&version(2, Some(5_000)));
        object.visible(ConflictResolution::Siblings, TimeBounds::exact(now)).expect("an exact time")
    }

    #[test]
    fn expired_version_changes_etag() {
        let before = siblings_at(4_999);
        let after = siblings_at(5_000);
        let if_none_match = Some(vec![ETag::Strong(object_etag(&before))]);
        let precondition = Precondition { if_none_match, ..Precondition::default() };
        assert!(precondition.is_not_modified(&before, &object_etag(&before)));
        assert!(!precondition.is_not_modified(&after, &object_etag(&after)));
        let precondition = Precondition { modified_since: Some(4), ..Precondition::default() };
        assert!(precondition.is_not_modified(&before, "") && !precondition.is_not_modified(&after, ""));
    }

    #[test]
    fn failed_precondition_reports_failing_part() {
        let object = siblings_at(0);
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
