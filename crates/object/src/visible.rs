//! A key as a reader sees it.
//!
//! A view can have tombstones and a context that no write has created, or only some fields of a collection.
//! Neither it, its siblings nor its encoding can therefore be converted back to their stored forms. The one exception
//! is [`VisibleObject::to_backup_row`].
//!
//! Encoding the merged versions of a collection takes O(n) time, and most readers need only a few members or none. A view
//! therefore encodes them on first use. The methods that do so say that they *encode*.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use gramme_base::{Codec, planted};
use gramme_vclock::{Context, Dot};

use crate::crdt::state::CrdtState;
use crate::{
    ConflictResolution, Content, DecodeError, Excerpt, MessageObject, Object, Projection, Rank, Sibling,
    TimeBounds, Timestamp, UnpreparedObject, ValueView,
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
#[derive(Clone, Debug, Default)]
pub struct VisibleObject {
    object: Object,
    form: Form,
    /// See [`Self::expired_for_ms`].
    expired_for_ms: Option<u64>,
}

/// The meaning of the contents in a [`VisibleObject`].
#[derive(Clone, Debug, Default)]
enum Form {
    #[default]
    Whole,
    Excerpt,
    /// The only content is empty, and stands for this collection.
    Merged(Arc<MergedCollection>),
}

#[derive(Debug)]
struct MergedCollection {
    /// The versions that were merged.
    stored: Object,
    state: CrdtState,
    view: OnceLock<Option<ValueView>>,
    encoded: OnceLock<Object>,
}

impl PartialEq for VisibleObject {
    fn eq(&self, other: &Self) -> bool {
        self.encoded() == other.encoded()
    }
}

impl Eq for VisibleObject {}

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
        let mut expired_for_ms = None;
        if visible.next_expiry().is_some() && !planted!(ReturnExpired) {
            let expiries = visible.versions().values().filter_map(|sibling| sibling.expires_at_ms);
            expired_for_ms = expiries.filter_map(|at_ms| time.earliest.checked_sub(at_ms)).min();
            visible.purge(time.earliest);
            if visible.purge(time.latest) > 0 {
                return None;
            }
        }
        Some(VisibleObject::new(visible).with_expired_for_ms(expired_for_ms))
    }

    /// Returns the [excerpt](Self::excerpt) for `projection` if there is one, and otherwise the whole object.
    #[must_use]
    pub fn project(self, projection: Option<&Projection>) -> ReadObject {
        match projection.and_then(|projection| self.excerpt(projection)) {
            Some(excerpt) => self.with_excerpt(excerpt),
            None => ReadObject::Whole(self),
        }
    }

    /// Replaces the versions with one that holds `excerpt`, and keeps the context and the dots.
    pub(crate) fn with_excerpt(self, excerpt: Excerpt) -> ReadObject {
        let timestamp = self.newest_timestamp();
        let object = self.collapse(|first| Sibling { timestamp, content: Some(excerpt.0), ..first });
        ReadObject::Excerpt(ExcerptObject(object))
    }

    /// Replaces the first version with the result of `merged`. The others become placeholder tombstones that delete
    /// nothing, because ETags and preconditions need their dots.
    pub(crate) fn collapse(mut self, merged: impl FnOnce(Sibling) -> Sibling) -> Self {
        let Some((first, sibling)) = self.siblings().first().cloned() else { return self };
        self.versions_mut().replace(first, merged(sibling));
        for dot in self.versions().dots().skip(1).collect::<Vec<_>>() {
            let placeholder = Sibling {
                timestamp: Timestamp::default(),
                write_id: 0,
                expires_at_ms: None,
                content: None,
                origin: None,
                strict: None,
            };
            self.versions_mut().replace(dot, placeholder);
        }
        self
    }

    fn content_bytes(&self) -> usize {
        self.versions().values().filter_map(|sibling| Some(sibling.content.as_ref()?.as_bytes().len())).sum()
    }
}

impl VisibleObject {
    pub(crate) const fn new(object: Object) -> Self {
        Self { object, form: Form::Whole, expired_for_ms: None }
    }

    pub(crate) fn with_expired_for_ms(self, expired_for_ms: Option<u64>) -> Self {
        Self { expired_for_ms, ..self }
    }

    /// Creates the view of the collection `state`, which is merged from `stored` and has the metadata of `version`.
    pub(crate) fn from_merged(stored: Object, state: CrdtState, version: Sibling) -> Self {
        let object =
            stored.clone().collapse(|_| Sibling { content: Some(Content::from_body(b"")), ..version });
        let merged = MergedCollection { stored, state, view: OnceLock::new(), encoded: OnceLock::new() };
        Self { object, form: Form::Merged(Arc::new(merged)), expired_for_ms: None }
    }

    fn encoded(&self) -> &Object {
        let Form::Merged(merged) = &self.form else { return &self.object };
        merged.encoded.get_or_init(|| {
            self.object.clone().collapse(|first| Sibling { content: Some(merged.state.encode()), ..first })
        })
    }

    /// Returns the versions for their metadata. Their contents may be empty.
    pub(crate) fn metadata(&self) -> impl ExactSizeIterator<Item = VisibleSibling<'_>> {
        self.object.siblings().iter().map(VisibleSibling::from)
    }

    /// Returns the values without encoding them. Takes O(n) time only after concurrent rewrites of a whole collection.
    pub fn views(&self) -> impl Iterator<Item = ValueView> {
        self.metadata().filter_map(|sibling| sibling.content).filter_map(move |content| match &self.form {
            Form::Whole | Form::Excerpt => Some(content.view()),
            Form::Merged(merged) => merged.view.get_or_init(|| merged.state.clone().view(None)).clone(),
        })
    }

    /// Returns the total size of the values in bytes, without encoding them.
    #[must_use]
    pub fn size(&self) -> usize {
        match &self.form {
            Form::Whole | Form::Excerpt => self.object.content_bytes(),
            Form::Merged(merged) => merged.stored.collection_bytes(),
        }
    }

    /// Returns the number of bytes that a pass over a whole collection visits, or 0 for an excerpt or any other value.
    #[must_use]
    pub fn collection_bytes(&self) -> usize {
        match &self.form {
            Form::Whole if self.contents().any(Content::is_crdt) => self.size(),
            Form::Whole | Form::Excerpt => 0,
            Form::Merged(merged) => merged.state.size(),
        }
    }

    /// Returns `true` if the view has only the part of a collection that the read's [`Projection`] selects.
    #[must_use]
    pub const fn is_excerpt(&self) -> bool {
        matches!(self.form, Form::Excerpt)
    }

    /// Returns the causal context for the reader's next write.
    #[must_use]
    pub const fn context(&self) -> &Context {
        self.object.context()
    }

    /// Returns the versions, including tombstones, in the order of their dots. Encodes a collection.
    pub fn siblings(&self) -> impl ExactSizeIterator<Item = VisibleSibling<'_>> {
        self.encoded().siblings().iter().map(VisibleSibling::from)
    }

    /// Returns the values of the versions that are not tombstones. Encodes a collection.
    pub fn contents(&self) -> impl Iterator<Item = &Content> {
        self.siblings().filter_map(|sibling| sibling.content)
    }

    /// Returns `true` if at least one sibling is not a tombstone.
    #[must_use]
    pub fn has_value(&self) -> bool {
        self.object.has_value()
    }

    /// Returns the earliest expiry time of the values, in Unix milliseconds.
    #[must_use]
    pub fn next_expiry(&self) -> Option<u64> {
        self.object.next_expiry()
    }

    /// Returns the time for which the last value that the view hides had been expired, in milliseconds. Messages do not have it.
    #[must_use]
    pub const fn expired_for_ms(&self) -> Option<u64> {
        self.expired_for_ms
    }

    /// Returns the highest timestamp among the siblings.
    #[must_use]
    pub fn newest_timestamp(&self) -> Timestamp {
        self.object.newest_timestamp()
    }

    /// Returns the fencing token of a strict key.
    #[must_use]
    pub fn token(&self) -> Option<Rank> {
        self.object.token()
    }

    /// Returns a copy with the full context, and only the siblings whose dots match `predicate`. Encodes a collection.
    #[must_use]
    pub fn filter_versions(&self, predicate: impl Fn(&Dot) -> bool) -> Self {
        Self::new(self.encoded().filter_versions(predicate))
    }

    /// Encodes the view for a response.
    #[must_use]
    pub fn encode(&self) -> MessageView {
        Bytes::from(self.encoded().encode()).into()
    }

    /// Returns the view for a response, and defers its encoding until the response leaves the node.
    #[must_use]
    pub fn into_message(self) -> MessageView {
        MessageView(MessageForm::Deferred(Box::new(self)))
    }

    /// Returns the view as a row of a backup. A restore does not merge rows, but writes their values as new versions.
    #[must_use]
    pub fn to_backup_row(&self) -> MessageObject {
        match &self.form {
            Form::Whole | Form::Excerpt => MessageObject::new(&self.object),
            // Copying the versions is much faster than merging them, which the reader of the row does anyway.
            Form::Merged(merged) => MessageObject::new(&merged.stored),
        }
    }
}

/// A [`VisibleObject`] in a message, where it has the format of a stored object.
#[derive(Clone, Debug)]
pub struct MessageView(MessageForm);

#[derive(Clone, Debug)]
enum MessageForm {
    Encoded(MessageObject),
    Deferred(Box<VisibleObject>),
}

impl MessageView {
    /// Returns the size of the encoding in bytes, which is an estimate if the encoding is deferred.
    #[must_use]
    pub fn size(&self) -> usize {
        match &self.0 {
            MessageForm::Encoded(object) => object.len(),
            MessageForm::Deferred(view) => view.size(),
        }
    }

    /// Returns the number of bytes of a collection that have yet to be encoded.
    #[must_use]
    pub fn deferred_bytes(&self) -> usize {
        match &self.0 {
            MessageForm::Encoded(object) => object.deferred_bytes(),
            MessageForm::Deferred(view) => view.collection_bytes(),
        }
    }

    /// Returns the view for its preparation, if it is encoded.
    pub const fn as_unprepared(&mut self) -> Option<UnpreparedObject<'_>> {
        match &mut self.0 {
            MessageForm::Encoded(object) => Some(object.as_unprepared()),
            MessageForm::Deferred(_) => None,
        }
    }

    /// Decodes the view.
    ///
    /// # Errors
    /// Returns [`DecodeError`] as [`Object::decode`] does.
    pub fn decode(&self) -> Result<VisibleObject, DecodeError> {
        match &self.0 {
            MessageForm::Encoded(object) => object.decode().map(VisibleObject::new),
            MessageForm::Deferred(view) => Ok(VisibleObject::clone(view)),
        }
    }
}

impl PartialEq for MessageView {
    fn eq(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (MessageForm::Encoded(ours), MessageForm::Encoded(theirs)) => ours == theirs,
            _ => self.decode() == other.decode(),
        }
    }
}

impl Eq for MessageView {}

impl From<Bytes> for MessageView {
    fn from(bytes: Bytes) -> Self {
        Self(MessageForm::Encoded(bytes.into()))
    }
}

impl Codec for MessageView {
    const MIN_SIZE: usize = MessageObject::MIN_SIZE;

    fn encode_to(&self, out: &mut Vec<u8>) {
        match &self.0 {
            MessageForm::Encoded(object) => object.encode_to(out),
            MessageForm::Deferred(view) => crate::message::append(view.encoded(), &[], out),
        }
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, gramme_base::DecodeError> {
        Ok(Self(MessageForm::Encoded(MessageObject::decode_from(input)?)))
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

impl ExcerptObject {
    fn visible(self, resolution: ConflictResolution, time: TimeBounds) -> Option<VisibleObject> {
        // The placeholders must take no part in the merge.
        let first = self.0.versions().dots().next();
        let visible = self.0.filter_versions(|dot| Some(*dot) == first).visible(resolution, time)?;
        let version = visible.encoded().versions().values().next().cloned();
        Some(VisibleObject {
            object: self.0.collapse(|stored| version.unwrap_or(stored)),
            form: Form::Excerpt,
            expired_for_ms: visible.expired_for_ms,
        })
    }
}

impl ReadObject {
    /// Returns the key as a reader sees it. See [`Object::visible`].
    #[inline]
    #[must_use]
    pub fn visible(self, resolution: ConflictResolution, time: TimeBounds) -> Option<VisibleObject> {
        match self {
            Self::Whole(object) => object.visible(resolution, time),
            Self::Excerpt(excerpt) => excerpt.visible(resolution, time),
        }
    }

    /// Returns the total size of the versions' contents, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let (Self::Whole(object) | Self::Excerpt(ExcerptObject(object))) = self;
        object.content_bytes()
    }

    /// Returns the number of versions, of which an excerpt has one. Patches do not count, because they are not conflicts.
    #[must_use]
    pub fn sibling_count(&self) -> usize {
        match self {
            Self::Whole(object) => object.versions().values().filter(|sibling| !sibling.is_patch()).count(),
            Self::Excerpt(_) => 1,
        }
    }
}
