//! A key as a reader sees it.
//!
//! A view can have tombstones and a context that no write has created, or only some fields of a collection.
//! Neither it, its siblings nor its encoding can therefore be converted back to their stored forms. The one exception
//! is [`VisibleObject::to_backup_row`].

use bytes::Bytes;
use gramme_base::{Codec, planted};
use gramme_vclock::{Context, Dot};

use crate::{
    ConflictResolution, Content, DecodeError, Excerpt, Object, Projection, Rank, Sibling, TimeBounds,
    Timestamp,
};

/// A key as a reader sees it, with conflicts resolved and expired values hidden.
///
/// Its context can be the basis of a new write:
///
/// ```
/// # use gramme_object::{Object, Sibling, VisibleObject, gramme_vclock::Dot};
/// fn write(stored: &mut Object, read: VisibleObject, dot: Dot, new: Sibling) {
///     stored.merge(&Object::from_write(read.context(), dot, new));
/// }
/// ```
///
/// The compiler rejects storing the view, one of its siblings, or its encoding:
///
/// ```compile_fail,E0308
/// # use gramme_object::{Object, VisibleObject};
/// fn write(stored: &mut Object, read: VisibleObject) {
///     stored.merge(&read);
/// }
/// ```
///
/// ```compile_fail,E0308
/// # use gramme_object::{Object, VisibleObject};
/// fn write(stored: &mut Object, read: VisibleObject) {
///     for sibling in read.siblings() {
///         stored.merge(&Object::from_write(read.context(), sibling.dot, sibling));
///     }
/// }
/// ```
///
/// ```compile_fail,E0308
/// # use gramme_object::{Object, VisibleObject};
/// fn decode(read: VisibleObject) -> Option<Object> {
///     Object::decode(&read.encode()).ok()
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VisibleObject(Object);

/// A version as a reader sees it. See [`Sibling`] for the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VisibleSibling<'a> {
    pub dot: Dot,
    pub timestamp: Timestamp,
    pub write_id: u64,
    pub expires_at_ms: Option<u64>,
    pub content: Option<&'a Content>,
    pub origin: Option<&'a Context>,
    /// The fencing token, if the key is strict.
    pub token: Option<Rank>,
}

impl<'a> From<&'a (Dot, Sibling)> for VisibleSibling<'a> {
    #[inline]
    fn from((dot, sibling): &'a (Dot, Sibling)) -> Self {
        Self {
            dot: *dot,
            timestamp: sibling.timestamp,
            write_id: sibling.write_id,
            expires_at_ms: sibling.expires_at_ms,
            content: sibling.content.as_ref(),
            origin: sibling.origin.as_deref(),
            token: sibling.strict.as_ref().map(|strict| strict.token),
        }
    }
}

impl VisibleSibling<'_> {
    /// Returns `true` if this version has no content.
    #[must_use]
    pub const fn is_tombstone(&self) -> bool {
        self.content.is_none()
    }
}

impl Object {
    /// Returns the object as a reader sees it, with conflicts resolved and expired values hidden.
    ///
    /// Returns `None` if clock skew makes it uncertain whether a value has expired. Hiding such a value would
    /// let the reader's next write supersede it.
    #[must_use]
    pub fn visible(self, resolution: ConflictResolution, time: TimeBounds) -> Option<VisibleObject> {
        let mut visible = match resolution {
            ConflictResolution::CrdtMerge if !self.is_plain() => {
                return self.crdt_value_at(time.earliest, time.latest);
            }
            ConflictResolution::Siblings | ConflictResolution::CrdtMerge => self,
            ConflictResolution::LastWriteWins => self.resolve_lww(time.now),
        };
        if visible.next_expiry().is_some() && !planted!(ReturnExpired) {
            visible.purge(time.earliest);
            if visible.purge(time.latest) > 0 {
                return None;
            }
        }
        Some(VisibleObject(visible))
    }

    /// Returns the [excerpt](Self::excerpt) for `projection` if there is one, and otherwise the whole object.
    #[must_use]
    pub fn project(self, projection: Option<&Projection>) -> ReadObject {
        match projection.and_then(|projection| self.excerpt(projection)) {
            Some(excerpt) => self.with_excerpt(excerpt),
            None => ReadObject::Whole(self),
        }
    }

    /// Replaces the versions with one that holds `excerpt`, and keeps the context.
    pub(crate) fn with_excerpt(mut self, excerpt: Excerpt) -> ReadObject {
        if let Some((first, sibling)) = self.siblings().first().cloned() {
            let sibling = Sibling { timestamp: self.newest_timestamp(), content: Some(excerpt.0), ..sibling };
            self.versions_mut().retain(|dot, _| dot == first);
            self.versions_mut().replace(first, sibling);
        }
        ReadObject::Excerpt(ExcerptObject(self))
    }
}

impl VisibleObject {
    pub(crate) const fn new(view: Object) -> Self {
        Self(view)
    }

    /// Returns the causal context for the reader's next write.
    #[must_use]
    pub const fn context(&self) -> &Context {
        self.0.context()
    }

    /// Returns the versions, including tombstones, in the order of their dots.
    pub fn siblings(&self) -> impl ExactSizeIterator<Item = VisibleSibling<'_>> {
        self.0.siblings().iter().map(VisibleSibling::from)
    }

    /// Returns the values of the versions that are not tombstones.
    pub fn contents(&self) -> impl Iterator<Item = &Content> {
        self.siblings().filter_map(|sibling| sibling.content)
    }

    /// Returns `true` if at least one sibling is not a tombstone.
    #[must_use]
    pub fn has_value(&self) -> bool {
        self.0.has_value()
    }

    /// Returns the earliest expiry time of the values, in Unix milliseconds.
    #[must_use]
    pub fn next_expiry(&self) -> Option<u64> {
        self.0.next_expiry()
    }

    /// Returns the highest timestamp among the siblings.
    #[must_use]
    pub fn newest_timestamp(&self) -> Timestamp {
        self.0.newest_timestamp()
    }

    /// Returns the fencing token of a strict key.
    #[must_use]
    pub fn token(&self) -> Option<Rank> {
        self.0.token()
    }

    /// Returns a copy with the full context, and only the siblings whose dots match `predicate`.
    #[must_use]
    pub fn filter_versions(&self, predicate: impl Fn(&Dot) -> bool) -> Self {
        Self(self.0.filter_versions(predicate))
    }

    /// Encodes the view for a response.
    #[must_use]
    pub fn encode(&self) -> EncodedView {
        EncodedView(self.0.encode().into())
    }

    /// Encodes the view as a row of a backup. A restore does not merge rows, but writes their values as new versions.
    #[must_use]
    pub fn to_backup_row(&self) -> Bytes {
        self.encode().0
    }
}

/// An encoded [`VisibleObject`], in the format of a stored object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedView(Bytes);

impl EncodedView {
    /// Returns the number of bytes.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if there are no bytes.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Decodes the view.
    ///
    /// # Errors
    /// Returns [`DecodeError`] as [`Object::decode`] does.
    pub fn decode(&self) -> Result<VisibleObject, DecodeError> {
        Object::decode(&self.0).map(VisibleObject)
    }
}

impl From<Bytes> for EncodedView {
    fn from(bytes: Bytes) -> Self {
        Self(bytes)
    }
}

impl Codec for EncodedView {
    const MIN_SIZE: usize = Bytes::MIN_SIZE;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.0.encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, gramme_base::DecodeError> {
        Bytes::decode_from(input).map(Self)
    }
}

/// The merged replies to a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadObject {
    Whole(Object),
    /// The part of a collection that the read's [`Projection`] selects.
    Excerpt(ExcerptObject),
}

/// An [`Excerpt`] with the context of its key. Only [`ReadObject::visible`] can read it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExcerptObject(Object);

impl ReadObject {
    /// Returns the key as a reader sees it. See [`Object::visible`].
    #[inline]
    #[must_use]
    pub fn visible(self, resolution: ConflictResolution, time: TimeBounds) -> Option<VisibleObject> {
        let (Self::Whole(object) | Self::Excerpt(ExcerptObject(object))) = self;
        object.visible(resolution, time)
    }

    /// Returns the number of versions, of which an excerpt has one.
    #[must_use]
    pub fn sibling_count(&self) -> usize {
        let (Self::Whole(object) | Self::Excerpt(ExcerptObject(object))) = self;
        object.siblings().len()
    }
}
