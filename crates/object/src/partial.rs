//! Replies to reads that lack values, because their sender has left out what the reader probably has.
//!
//! A [`PartialObject`] exposes neither its siblings nor its bytes. Only `complete` turns it into an [`Object`].

use std::sync::Arc;

use gramme_base::planted;
use gramme_vclock::{Context, Dot};

use crate::crdt::layout::is_collection;
use crate::{Content, Excerpt, MessageObject, Object, ReadObject, ReplyObject, Sibling};

/// The versions in one or several replies to a read, whose large values may be missing. Cloning is cheap.
///
/// It must be completed before it is merged into a key's state:
///
/// ```
/// # use gramme_object::{Object, PartialObject};
/// fn repair(stored: &mut Object, reply: PartialObject) {
///     if let Ok(reply) = reply.complete() {
///         stored.merge(&reply);
///     }
/// }
/// ```
///
/// ```compile_fail,E0308
/// # use gramme_object::{Object, PartialObject};
/// fn repair(stored: &mut Object, reply: PartialObject) {
///     stored.merge(&reply);
/// }
/// ```
///
/// Its encoding is not that of an `Object` either:
///
/// ```compile_fail,E0308
/// # use gramme_object::{Object, PartialObject};
/// fn decode(reply: PartialObject) -> Option<Object> {
///     let (encoded, _omitted) = reply.into_reply();
///     Object::decode(&encoded).ok()
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartialObject {
    /// The versions. A placeholder, which loses any merge, takes the place of an omitted value.
    object: Arc<Object>,
    missing: Vec<Dot>,
}

impl From<Object> for PartialObject {
    fn from(object: Object) -> Self {
        Self::new(Arc::new(object), Vec::new())
    }
}

impl Object {
    /// Returns a copy without the values that are larger than `limit` bytes, except those of the versions `kept`.
    /// Returns `None` if there is nothing to omit.
    #[must_use]
    pub fn omit_large_values(&self, limit: usize, kept: &[Dot]) -> Option<PartialObject> {
        let is_omitted = |(dot, sibling): &&(Dot, Sibling)| {
            // A patch is smaller than its base, but the reader is just as likely to have it already.
            let limit = if sibling.is_patch() { limit / 8 } else { limit };
            sibling.content.as_ref().is_some_and(|content| content.as_bytes().len() > limit)
                && !kept.contains(dot)
        };
        let mut omitted = self.siblings().iter().filter(is_omitted).peekable();
        omitted.peek()?;
        let mut object = self.clone();
        let mut missing = Vec::new();
        for (dot, sibling) in omitted {
            let placeholder =
                Sibling { content: sibling.content.as_ref().map(placeholder_for), ..sibling.clone() };
            object.versions_mut().replace(*dot, placeholder);
            missing.push(*dot);
        }
        Some(PartialObject::new(Arc::new(object), missing))
    }
}

/// Returns the placeholder for an omitted value. Any plain value loses a merge with a CRDT state, so the placeholder for a
/// layer can hold its size.
fn placeholder_for(content: &Content) -> Content {
    match is_collection(content) {
        true => Content::from_body(&(content.as_bytes().len() as u32).to_le_bytes()),
        false => Content::from_body(b""),
    }
}

impl PartialObject {
    pub(crate) const fn new(object: Arc<Object>, missing: Vec<Dot>) -> Self {
        Self { object, missing }
    }

    /// Merges the replies of different replicas, and removes the superseded versions. The context still covers
    /// those, so read repair removes them where they are live.
    ///
    /// A replica that has purged a value does not supply it: it may have missed a change of the expiry.
    pub fn merge_all<'a>(
        replies: impl Iterator<Item = &'a Self> + Clone,
        is_superseded: impl Fn(Dot) -> bool,
    ) -> Self {
        let mut objects = replies.clone().map(|reply| &reply.object);
        let mut object = objects.next().cloned().unwrap_or_default();
        for other in objects {
            if *other != object {
                Arc::make_mut(&mut object).merge(other);
            }
        }
        if object.versions().dots().any(&is_superseded) {
            Arc::make_mut(&mut object).versions_mut().retain(|dot, _| !is_superseded(dot));
        }
        let is_missing = |dot: &Dot| {
            replies.clone().any(|reply| reply.missing.contains(dot))
                && !replies.clone().any(|reply| reply.has_value(*dot))
        };
        let missing: Vec<Dot> = object.versions().dots().filter(is_missing).collect();
        let was_sent = |dot| {
            replies
                .clone()
                .any(|reply| reply.has_whole(dot) && reply.object.sibling(dot) == object.sibling(dot))
        };
        debug_assert!(
            object.versions().dots().all(|dot| missing.contains(&dot) || was_sent(dot)),
            "a placeholder has become a value"
        );
        Self { object, missing }
    }

    /// Merges a later reply of the same replica, and removes the versions that it reports as `superseded`.
    ///
    /// If the replica has purged a missing value in the meantime, the version becomes a tombstone.
    pub fn update(&mut self, mut later: Self, superseded: &[Dot]) {
        if planted!(ForgetOmitted) {
            later.missing.clear();
        }
        let all = self.missing.iter().chain(&later.missing).copied();
        self.missing = all.filter(|dot| !later.has_whole(*dot) && !self.has_value(*dot)).collect();
        let object = Arc::make_mut(&mut self.object);
        object.merge(&later.object);
        object.versions_mut().retain(|dot, _| !superseded.contains(&dot));
        self.missing.retain(|dot| object.versions().is_live(*dot));
    }

    /// Takes the missing layers of a collection from `local`, if that holds the same versions.
    pub fn supply_layers(&mut self, local: &Object) {
        for (dot, sibling) in local.siblings() {
            if self.missing.contains(dot) && sibling.content.as_ref().is_some_and(Content::is_crdt) {
                Arc::make_mut(&mut self.object).versions_mut().replace(*dot, sibling.clone());
                self.missing.retain(|other| other != dot);
            }
        }
    }

    /// Returns the total size of the layers whose dots match `predicate`, in bytes, whether or not they are missing.
    pub fn layer_bytes(&self, predicate: impl Fn(Dot) -> bool) -> usize {
        let size = |(dot, sibling): &(Dot, Sibling)| {
            let content = sibling.content.as_ref().filter(|_| predicate(*dot))?;
            match self.missing.contains(dot) {
                true => Some(u32::from_le_bytes(*content.as_body().first_chunk::<4>()?) as usize),
                false => Some(content.as_bytes().len()),
            }
        };
        self.object.siblings().iter().filter_map(size).sum()
    }

    /// Encodes the versions as an [`IncomingObject`](crate::IncomingObject) for the replica that has sent `reply`. Withholds
    /// the values that the replica has received, and those that are missing.
    #[must_use]
    pub fn encode_for(&self, reply: &Self) -> MessageObject {
        let is_withheld = |dot: &Dot| reply.has_received(*dot) || self.missing.contains(dot);
        self.object.encode_without(&self.dots().filter(is_withheld).collect::<Vec<_>>())
    }

    /// Returns `true` if the sender has superseded the version `dot`, or holds its value.
    #[must_use]
    pub fn has_received(&self, dot: Dot) -> bool {
        self.object.has_received(dot)
    }

    /// Returns the complete object.
    ///
    /// # Errors
    /// Returns `self` if a value is missing.
    pub fn complete(self) -> Result<Object, Self> {
        if self.is_complete() { Ok(Arc::unwrap_or_clone(self.object)) } else { Err(self) }
    }

    /// Returns `true` if no value is missing.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty() || planted!(ReturnOmitted)
    }

    /// Returns the versions whose values are missing.
    #[must_use]
    pub fn missing(&self) -> &[Dot] {
        &self.missing
    }

    /// Returns the causal context.
    #[must_use]
    pub fn context(&self) -> &Context {
        self.object.context()
    }

    /// Returns the dots of the live versions, in ascending order.
    pub fn dots(&self) -> impl ExactSizeIterator<Item = Dot> {
        self.object.versions().dots()
    }

    /// Returns `true` if the version `dot` is live, with or without its value.
    #[must_use]
    pub fn is_live(&self, dot: Dot) -> bool {
        self.object.versions().is_live(dot)
    }

    /// Returns `true` if the version `dot` is a tombstone, possibly because its value was purged.
    fn has_tombstone(&self, dot: Dot) -> bool {
        self.object.sibling(dot).is_some_and(Sibling::is_tombstone)
    }

    /// Returns `true` if the version `dot` is live, and nothing of it was omitted.
    fn has_whole(&self, dot: Dot) -> bool {
        self.is_live(dot) && !self.missing.contains(&dot)
    }

    /// Returns `true` if the version `dot` has its value, which was neither omitted nor purged.
    fn has_value(&self, dot: Dot) -> bool {
        self.has_whole(dot) && !self.has_tombstone(dot)
    }

    /// Replaces all values with an excerpt that was taken from the same versions.
    #[must_use]
    pub fn with_excerpt(self, excerpt: Excerpt) -> ReadObject {
        Arc::unwrap_or_clone(self.object).with_excerpt(excerpt)
    }

    /// Encodes the object for the reply to a read, and returns it with the dots that the reply must list as omitted.
    #[must_use]
    pub fn into_reply(self) -> (ReplyObject, Vec<Dot>) {
        let message = MessageObject::new(&self.object);
        (ReplyObject::new(self.object, message), self.missing)
    }
}
