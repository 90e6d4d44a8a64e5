//! Conditions of requests, and the tags that identify states.

use gramme_vclock::{Context, Dot};

use crate::Object;

/// The tag of one version.
#[must_use]
pub fn version_tag(dot: Dot) -> String {
    short_hash(dot.to_string().as_bytes())
}

/// The tag of a key's present state: that of its only version, or a digest of all siblings' dots.
#[must_use]
pub fn object_tag(object: &Object) -> String {
    match object.siblings() {
        [(dot, _)] => version_tag(*dot),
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
pub enum Tag {
    /// `*`: any value.
    Any,
    /// The tag of a state.
    Strong(String),
    /// A weak tag, which never matches in `If-Match`.
    Weak(String),
}

/// The conditions of a request, with the meaning that HTTP gives them. Those that are `None` always hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// The present state has one of these tags.
    pub matches: Option<Vec<Tag>>,
    /// The present state has none of these tags.
    pub none_match: Option<Vec<Tag>>,
    /// The value was not written after this time, in seconds since 1970. Ignored if `matches` is given.
    pub unmodified_since: Option<u64>,
    /// The value was written after this time, in seconds since 1970. For reads only, and ignored if `none_match` is given.
    pub modified_since: Option<u64>,
    /// Every present version is covered by this context.
    pub covered_by: Option<Context>,
}

/// Why a condition does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unmet {
    /// The state has none of the wanted tags.
    #[error("the current version does not match the condition's tags")]
    Matches,
    /// The state has a tag that is excluded.
    #[error("the current version matches a tag that the condition excludes")]
    NoneMatch,
    /// The value was written later.
    #[error("the value was written after the time in the condition")]
    Unmodified,
    /// There is another version.
    #[error("there is a version that the condition's context does not cover")]
    Covered,
}

gramme_base::enums! {
    Tag { Any = 0, Strong(tag) = 1, Weak(tag) = 2 }
    Unmet { Matches = 0, NoneMatch = 1, Unmodified = 2, Covered = 3 } | Matches
}

gramme_base::structs! {
    Condition {
        matches: Option<Vec<Tag>>, none_match: Option<Vec<Tag>>, unmodified_since: Option<u64>,
        modified_since: Option<u64>, covered_by: Option<Context>,
    }
}

impl Condition {
    /// Whether a write with this condition depends on the present state.
    #[must_use]
    pub const fn is_of_write(&self) -> bool {
        self.matches.is_some()
            || self.none_match.is_some()
            || self.unmodified_since.is_some()
            || self.covered_by.is_some()
    }

    /// Checks the condition of a write against what a reader is shown.
    ///
    /// # Errors
    /// [`Unmet`] names the part that does not hold.
    pub fn check_write(&self, shown: &Object) -> Result<(), Unmet> {
        self.check_read(shown)?;
        if self.none_match.as_ref().is_some_and(|tags| names(tags, shown, true)) {
            return Err(Unmet::NoneMatch);
        }
        let is_covered = |by: &Context| shown.versions().dots().all(|dot| by.covers(dot));
        if self.covered_by.as_ref().is_none_or(is_covered) { Ok(()) } else { Err(Unmet::Covered) }
    }

    /// Checks the condition of a read. [`Self::is_known`] handles values that were not modified.
    ///
    /// # Errors
    /// [`Unmet`] names the part that does not hold.
    pub fn check_read(&self, shown: &Object) -> Result<(), Unmet> {
        match (&self.matches, self.unmodified_since) {
            (Some(tags), _) if !names(tags, shown, false) => Err(Unmet::Matches),
            (None, Some(since)) if shown.has_value() && modified(shown) > since => Err(Unmet::Unmodified),
            _ => Ok(()),
        }
    }

    /// Whether the client already has the state with this tag.
    #[must_use]
    pub fn is_known(&self, shown: &Object, tag: &str) -> bool {
        match (&self.none_match, self.modified_since) {
            _ if !shown.has_value() => false,
            (Some(tags), _) => tags.iter().any(|wanted| is_tag(wanted, tag, true)),
            (None, Some(since)) => modified(shown) <= since,
            (None, None) => false,
        }
    }
}

fn is_tag(wanted: &Tag, tag: &str, weakly: bool) -> bool {
    match wanted {
        Tag::Any => true,
        Tag::Strong(wanted) => wanted == tag,
        Tag::Weak(wanted) => weakly && wanted == tag,
    }
}

fn names(tags: &[Tag], object: &Object, weakly: bool) -> bool {
    let tag = object_tag(object);
    object.has_value() && tags.iter().any(|wanted| is_tag(wanted, &tag, weakly))
}

/// When the key was last written, or when a version of it expired, in seconds since 1970, the resolution of HTTP dates.
fn modified(object: &Object) -> u64 {
    let expired = object.versions().values().filter(|sibling| sibling.is_purged());
    let expired = expired.filter_map(|sibling| sibling.expires).max().unwrap_or_default();
    object.newest_stamp().millis().max(expired) / 1_000
}

#[cfg(test)]
mod tests {
    use gramme_vclock::Actor;

    use super::*;
    use crate::{Content, Sibling, Stamp};

    /// A version that never expires, and one that does.
    fn siblings() -> Object {
        let version = |number, expires| {
            let content = Some(Content::from_body(b"v"));
            let sibling =
                Sibling { stamp: Stamp::at_millis(1_000), write_id: number, expires, content, past: None };
            Object::from_write(&Context::new(), Dot::new(Actor(number), 1), sibling)
        };
        let mut object = version(1, None);
        object.merge(&version(2, Some(5_000)));
        object
    }

    #[test]
    fn an_expired_version_changes_the_tag() {
        let (before, after) = (siblings().at_time(4_999), siblings().at_time(5_000));
        let none_match = Some(vec![Tag::Strong(object_tag(&before))]);
        let known = Condition { none_match, ..Condition::default() };
        assert!(known.is_known(&before, &object_tag(&before)));
        assert!(!known.is_known(&after, &object_tag(&after)));
        let known = Condition { modified_since: Some(4), ..Condition::default() };
        assert!(known.is_known(&before, "") && !known.is_known(&after, ""));
    }

    #[test]
    fn a_condition_names_what_is_not_met() {
        let object = siblings();
        let tags = |tag: &str| Some(vec![Tag::Strong(tag.to_owned())]);
        let none = Condition::default;
        let context = |dot| Some(Context::from_iter([dot]));
        let cases = [
            (Condition { matches: tags(&object_tag(&object)), ..none() }, Ok(())),
            (Condition { matches: tags("other"), ..none() }, Err(Unmet::Matches)),
            (Condition { none_match: Some(vec![Tag::Any]), ..none() }, Err(Unmet::NoneMatch)),
            (Condition { unmodified_since: Some(0), ..none() }, Err(Unmet::Unmodified)),
            (Condition { covered_by: Some(object.context().clone()), ..none() }, Ok(())),
            (Condition { covered_by: context(Dot::new(Actor(1), 1)), ..none() }, Err(Unmet::Covered)),
        ];
        for (condition, expected) in cases {
            assert_eq!(condition.check_write(&object), expected, "{condition:?}");
        }
    }
}
