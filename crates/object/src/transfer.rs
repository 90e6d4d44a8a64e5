//! Objects in transit between replicas, without the layers that the receiver has.
//!
//! The *layers* of a patched collection are its bases and patches. They never change, and two replicas usually differ only
//! in the newest and smallest. A sender therefore *withholds* the layers that the receiver probably has, and lists their
//! dots. The object's context still covers them, so merging it as it is would delete them. The receiver must first supply
//! each from its own state, or have seen it superseded. Otherwise it stores nothing and replies with the dots that it lacks.
//! The sender then adds those layers. Each attempt withholds fewer layers, so the number of attempts is bounded.
//!
//! A large string has no layers, but a write often changes little of it. It is then sent as an *edit*: a delta from the value of
//! the version that it replaces. That version counts as withheld, so a receiver that lacks it gets the whole object instead.

use std::sync::Arc;

use bytes::Bytes;
use gramme_base::delta;
use gramme_base::planted;
use gramme_vclock::{Context, Dot};

use crate::{DecodeError, MessageObject, Object, Sibling, StoredObject, Timestamp, limits};

/// An object for another replica, which decodes it as an [`IncomingObject`].
#[derive(Clone, Debug)]
pub struct OutgoingObject {
    message: MessageObject,
    withheld: Option<Arc<Withheld>>,
}

/// The dots of the withheld layers, and the complete object from which they can be added.
#[derive(Debug)]
struct Withheld {
    dots: Vec<Dot>,
    object: Object,
    /// Whether the message is an edit of the only version in `dots`.
    is_edit: bool,
}

/// A layer that an encoding leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WithheldLayer {
    pub(crate) dot: Dot,
    /// The size of the sender's copy, so that the receiver does not request a layer that it cannot store.
    pub(crate) bytes: u32,
}

impl OutgoingObject {
    /// Creates an outgoing object that withholds nothing.
    #[must_use]
    pub fn whole(object: &Object) -> Self {
        Self { message: MessageObject::new(object), withheld: None }
    }

    /// Encodes `object` without the layers that are larger than `small_bytes` and match `is_held`. Returns `None` if there
    /// is no such layer.
    pub fn without_layers(
        object: &Object,
        small_bytes: usize,
        is_held: impl Fn(Dot) -> bool,
    ) -> Option<Self> {
        if !object.has_kept_layers() {
            return None;
        }
        let is_large = |sibling: &Sibling| {
            sibling
                .content
                .as_ref()
                .is_some_and(|content| content.is_crdt() && content.as_bytes().len() > small_bytes)
        };
        let layers = object.siblings().iter().filter(|(dot, sibling)| is_large(sibling) && is_held(*dot));
        let dots: Vec<Dot> = layers.map(|(dot, _)| *dot).collect();
        (!dots.is_empty()).then(|| Self::withholding(object, dots))
    }

    /// Returns `new` as an edit of `old`, if both have one version with a value, and at most `max_percent` differs.
    /// `encoded` is the encoding of `new`.
    #[must_use]
    pub fn edit(old: &Object, new: &Object, encoded: &[u8], max_percent: usize) -> Option<Self> {
        let ([(dot, replaced)], [(_, version)]) = (old.siblings(), new.siblings()) else { return None };
        let base = replaced.content.as_ref()?.as_bytes();
        // Only the checksum follows the value.
        let end = encoded.len().checked_sub(size_of::<u32>())?;
        let place = end.checked_sub(version.content.as_ref()?.as_bytes().len())?..end;
        let message = Bytes::from(delta::encode(base, encoded, place, max_percent)?).into();
        Some(Self {
            message,
            withheld: Some(Arc::new(Withheld { dots: vec![*dot], object: new.clone(), is_edit: true })),
        })
    }

    /// Returns the version of which the message is an edit, if it is one.
    #[must_use]
    pub fn edited(&self) -> Option<Dot> {
        self.withheld.as_ref().filter(|withheld| withheld.is_edit)?.dots.first().copied()
    }

    /// Encodes a stored row without the layers that are larger than `small_bytes`, for a receiver whose state is unknown.
    #[must_use]
    pub fn from_row(stored: &StoredObject, small_bytes: usize) -> Self {
        let object = stored.has_layers().then(|| stored.decode()).and_then(Result::ok);
        object
            .and_then(|object| Self::without_layers(&object, small_bytes, |_| true))
            .unwrap_or_else(|| Self { message: stored.clone().into_message(), withheld: None })
    }

    fn withholding(object: &Object, dots: Vec<Dot>) -> Self {
        let message = object.encode_without(&dots);
        Self { message, withheld: Some(Arc::new(Withheld { dots, object: object.clone(), is_edit: false })) }
    }

    /// Returns a copy that also has the layers `missing`, or `None` if none of them is withheld.
    #[must_use]
    pub fn with_layers(&self, missing: &[Dot]) -> Option<Self> {
        let Withheld { dots, object, .. } = self.withheld.as_deref()?;
        let remaining: Vec<Dot> = dots.iter().copied().filter(|dot| !missing.contains(dot)).collect();
        (remaining.len() < dots.len()).then(|| Self::withholding(object, remaining))
    }

    /// Returns `true` if the encoding leaves out the layer `dot`.
    #[must_use]
    pub fn is_withheld(&self, dot: Dot) -> bool {
        self.withheld.as_ref().is_some_and(|withheld| withheld.dots.contains(&dot))
    }

    /// Returns the encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.message.len()
    }

    /// Returns the object for a message, without copying it.
    #[must_use]
    pub fn to_message(&self) -> MessageObject {
        self.message.clone()
    }
}

impl Object {
    /// Returns `true` if a replica with this state has superseded the version `dot`, or holds its value.
    #[must_use]
    pub fn has_received(&self, dot: Dot) -> bool {
        self.context().covers(dot) && !self.sibling(dot).is_some_and(Sibling::is_tombstone)
    }

    /// Returns the object that an [edit](OutgoingObject::edit) of the version `dot` describes, or `None` if this state lacks
    /// that value. Decoding the result verifies its checksum.
    #[must_use]
    pub fn apply_edit(&self, dot: Dot, edit: &MessageObject) -> Option<MessageObject> {
        let base = self.sibling(dot)?.content.as_ref()?.as_bytes();
        Some(
            Bytes::from(delta::apply(base, &edit.to_bytes(), limits::MAX_STORED_OBJECT_BYTES as usize)?)
                .into(),
        )
    }

    pub(crate) fn encode_without(&self, withheld: &[Dot]) -> MessageObject {
        let layers: Vec<_> = withheld
            .iter()
            .map(|&dot| WithheldLayer { dot, bytes: self.version_bytes(dot) as u32 })
            .collect();
        MessageObject::withholding(&self.filter_versions(|dot| !withheld.contains(dot)), layers)
    }

    fn version_bytes(&self, dot: Dot) -> usize {
        self.sibling(dot)
            .and_then(|sibling| sibling.content.as_ref())
            .map_or(0, |content| content.as_bytes().len())
    }
}

/// An object received from another replica, to be merged into the local state.
#[derive(Clone, Debug)]
pub enum IncomingObject {
    Whole(WholeObject),
    WithoutLayers(ObjectWithoutLayers),
}

/// A complete object with its form in a message.
#[derive(Clone, Debug)]
pub struct WholeObject {
    pub object: Object,
    pub message: MessageObject,
}

impl WholeObject {
    /// Decodes an object that must not withhold layers.
    ///
    /// # Errors
    /// Returns [`DecodeError`] as [`Object::decode`] does.
    pub fn decode(message: MessageObject) -> Result<Self, DecodeError> {
        Ok(Self { object: message.decode()?, message })
    }
}

/// An object whose sender has withheld layers, although its context covers them.
///
/// ```
/// # use gramme_object::{Object, ObjectWithoutLayers};
/// fn write(stored: &mut Object, patch: ObjectWithoutLayers) {
///     if let Ok(patch) = patch.complete(stored, |_| false) {
///         stored.merge(&patch);
///     }
/// }
/// ```
///
/// ```compile_fail,E0308
/// # use gramme_object::{Object, ObjectWithoutLayers};
/// fn write(stored: &mut Object, patch: ObjectWithoutLayers) {
///     stored.merge(&patch);
/// }
/// ```
#[derive(Clone, Debug)]
pub struct ObjectWithoutLayers {
    object: Object,
    withheld: Vec<WithheldLayer>,
    size: usize,
}

impl IncomingObject {
    /// Decodes an object that may withhold layers.
    ///
    /// # Errors
    /// Returns [`DecodeError`] as [`Object::decode`] does.
    pub fn decode(message: MessageObject) -> Result<Self, DecodeError> {
        let (object, withheld) = message.decode_withholding()?;
        Ok(match withheld.is_empty() {
            true => Self::Whole(WholeObject { object, message }),
            false => Self::WithoutLayers(ObjectWithoutLayers { object, withheld, size: message.len() }),
        })
    }

    /// Returns the encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Whole(whole) => whole.message.len(),
            Self::WithoutLayers(partial) => partial.size,
        }
    }

    /// Returns the dots of the sender's live versions, including the withheld ones.
    #[must_use]
    pub fn dots(&self) -> Vec<Dot> {
        match self {
            Self::Whole(whole) => whole.object.versions().dots().collect(),
            Self::WithoutLayers(partial) => {
                partial.object.versions().dots().chain(partial.withheld()).collect()
            }
        }
    }

    /// Returns the object with its withheld layers. See [`ObjectWithoutLayers::complete`].
    ///
    /// # Errors
    /// Returns the dots of the layers that the replica lacks.
    pub fn complete(self, local: &Object, is_superseded: impl Fn(Dot) -> bool) -> Result<Object, Vec<Dot>> {
        match self {
            Self::Whole(whole) => Ok(whole.object),
            Self::WithoutLayers(partial) => partial.complete(local, is_superseded),
        }
    }

    /// Returns the timestamp of the version `dot`, if the sender has included that version.
    #[must_use]
    pub fn timestamp_of(&self, dot: Dot) -> Option<Timestamp> {
        let (Self::Whole(WholeObject { object, .. })
        | Self::WithoutLayers(ObjectWithoutLayers { object, .. })) = self;
        Some(object.sibling(dot)?.timestamp)
    }
}

impl ObjectWithoutLayers {
    /// Returns the dots of the withheld layers.
    pub fn withheld(&self) -> impl Iterator<Item = Dot> {
        self.withheld.iter().map(|layer| layer.dot)
    }

    /// Returns the total size of the values whose dots match `predicate`, in bytes, whether or not they are withheld.
    pub fn value_bytes(&self, predicate: impl Fn(Dot) -> bool) -> usize {
        let included = self.object.versions().dots().filter(|dot| predicate(*dot));
        included.map(|dot| self.object.version_bytes(dot)).sum::<usize>() + self.withheld_bytes(predicate)
    }

    /// Returns the encoded size in bytes after the sender has added the layers that match `is_missing`, without their headers.
    pub fn size_with(&self, is_missing: impl Fn(Dot) -> bool) -> usize {
        self.size + self.withheld_bytes(is_missing)
    }

    fn withheld_bytes(&self, predicate: impl Fn(Dot) -> bool) -> usize {
        self.withheld.iter().filter(|layer| predicate(layer.dot)).map(|layer| layer.bytes as usize).sum()
    }

    /// Takes the withheld layers from `local`, the replica's own state, and shares their memory.
    ///
    /// # Errors
    /// Returns the dots of the layers that are neither there nor superseded. A purged layer is missing.
    pub fn complete(self, local: &Object, is_superseded: impl Fn(Dot) -> bool) -> Result<Object, Vec<Dot>> {
        let Self { mut object, withheld, .. } = self;
        let mut missing = Vec::new();
        for WithheldLayer { dot, .. } in withheld {
            match local.sibling(dot).filter(|layer| !layer.is_tombstone()) {
                Some(layer) => object.versions_mut().put(&Context::new(), dot, layer.clone()),
                None if is_superseded(dot) => {}
                None => missing.push(dot),
            }
        }
        let is_complete = missing.is_empty()
            || planted!(PatchWithoutBase)
            || planted!(PatchWithoutLowerPatch) && object.versions().values().any(Sibling::is_base);
        if is_complete { Ok(object) } else { Err(missing) }
    }
}
