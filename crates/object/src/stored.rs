//! The form in which an object is stored and cached.
//!
//! A write to a large collection adds one version and keeps the others. With one encoding for the whole object, each write
//! would copy, checksum and log all of them. The content of each large version is therefore a separate, immutable *layer*,
//! which successive states of the key share. The rest of the object is its *head*:
//!
//! ```text
//! head     = (u32 index of the version, u128 layer ID)* | the encoded object, with tombstones in place of the layers
//! layer ID = u32 CRC-32 of the content | the low 32 bits of the dot's counter | u64 actor
//! ```
//!
//! Most objects have no layers, so their head is their ordinary encoding. The object's checksum does not cover the list before
//! it. A head therefore decodes only with the right number of layers, and never as a shorter collection.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use gramme_vclock::Dot;

use crate::crdt::layout::{EncodedState, is_collection};
use crate::{Content, DecodeError, MessageObject, Object, Sibling};

/// The size of a layer's entry in the head.
const ENTRY_BYTES: usize = 4 + 16;

/// The content of a version that is stored apart from its object's head.
#[derive(Clone, Debug)]
pub struct StoredLayer {
    /// Identifies the content among all layers that the key has ever had.
    pub id: u128,
    pub bytes: Bytes,
}

/// An object as it is stored: a head and its layers. The default value stands for a key without a row. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct StoredObject {
    head: Bytes,
    layered: Option<Arc<Result<Layered, DecodeError>>>,
}

/// A validated object, whose values share the memory of its head and layers.
#[derive(Debug)]
struct Layered {
    object: Arc<Object>,
    layers: Vec<StoredLayer>,
}

impl StoredObject {
    /// Joins a head and its layers, as they were read from disk.
    ///
    /// This validates every member of the layers, so call it on the thread that read them. [`Self::decode`] reports any error.
    #[must_use]
    pub fn from_rows(head: Bytes, layers: Vec<Bytes>) -> Self {
        if layers.is_empty() {
            return head.into();
        }
        // The head may be part of a much larger block.
        let head = Bytes::copy_from_slice(&head);
        Self { layered: Some(Arc::new(Layered::decode(&head, layers))), head }
    }

    /// Returns the stored form of `object`, the key's next state. `encoded` is its encoding, if the caller has it.
    ///
    /// If `object` is a collection of at least `min_collection_bytes`, its versions above a quarter of that size become
    /// layers, and `object` is changed to share the result's memory. The layers that it keeps are not read.
    #[must_use]
    pub fn replaced_by(
        &self,
        object: &mut Arc<Object>,
        encoded: Option<Bytes>,
        min_collection_bytes: usize,
    ) -> Self {
        let max_inline_bytes = min_collection_bytes / 4;
        if object.versions().values().any(|sibling| layer_content(sibling, max_inline_bytes).is_some())
            && object.encoded_len() >= min_collection_bytes
        {
            return self.split(object, max_inline_bytes);
        }
        encoded.unwrap_or_else(|| object.encode().into()).into()
    }

    fn split(&self, object: &mut Arc<Object>, max_inline_bytes: usize) -> Self {
        let mut head = Vec::new();
        let mut rest = Object::clone(object);
        let mut layers = Vec::new();
        let mut versions = Vec::new();
        for (index, (dot, sibling)) in object.siblings().iter().enumerate() {
            let Some(content) = layer_content(sibling, max_inline_bytes) else { continue };
            let content = self.kept_layer(*dot, content).unwrap_or(content).to_layer();
            let layer = StoredLayer::new(*dot, content.as_bytes().clone(), content.checksum());
            head.put_u32_le(index as u32);
            head.put_u128_le(layer.id);
            rest.versions_mut().replace(*dot, Sibling { content: None, ..sibling.clone() });
            versions.push((*dot, Sibling { content: Some(content), ..sibling.clone() }));
            layers.push(layer);
        }
        let head = Bytes::from([head, rest.encode()].concat());
        let mut shared = rest.sharing(&head.slice(layers.len() * ENTRY_BYTES..));
        for (dot, sibling) in versions {
            shared.versions_mut().replace(dot, sibling);
        }
        *object = Arc::new(shared);
        Self { head, layered: Some(Arc::new(Ok(Layered { object: Arc::clone(object), layers }))) }
    }

    /// Returns the layer that holds `content` as the version `dot`. Takes constant time per layer if they share their memory.
    fn kept_layer(&self, dot: Dot, content: &Content) -> Option<&Content> {
        self.valid()?.object.sibling(dot)?.content.as_ref().filter(|ours| *ours == content)
    }

    fn valid(&self) -> Option<&Layered> {
        self.layered.as_deref()?.as_ref().ok()
    }

    /// Returns the complete object. This is cheap if it has layers.
    ///
    /// # Errors
    /// Returns [`DecodeError`] as [`Object::decode`] does, or if a layer is missing or damaged.
    #[inline]
    pub fn decode(&self) -> Result<Object, DecodeError> {
        match self.layered.as_deref() {
            None => Object::decode(&self.head),
            Some(Ok(layered)) => Ok(Object::clone(&layered.object)),
            Some(Err(error)) => Err(*error),
        }
    }

    /// Returns the whole object for a message, without copying it. That of a damaged object does not decode.
    #[inline]
    #[must_use]
    pub fn into_message(self) -> MessageObject {
        match self.valid() {
            Some(layered) => MessageObject::deferred(Arc::clone(&layered.object), Vec::new()),
            None => self.head.into(),
        }
    }

    /// Returns the size of the whole object's encoding in bytes.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        self.layers().iter().fold(self.head.len(), |sum, layer| sum + layer.bytes.len() - ENTRY_BYTES)
    }

    /// Returns `true` if the key has no row.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.head.is_empty()
    }

    /// Returns the head. It identifies the layers, so equal heads mean equal objects.
    #[must_use]
    pub const fn head(&self) -> &Bytes {
        &self.head
    }

    /// Returns `true` unless the head is the whole encoding.
    #[must_use]
    pub const fn has_layers(&self) -> bool {
        self.layered.is_some()
    }

    /// Returns the layers, in the order that [`Self::from_rows`] expects.
    #[inline]
    #[must_use]
    pub fn layers(&self) -> &[StoredLayer] {
        match self.layered.as_deref() {
            Some(Ok(layered)) => &layered.layers,
            None | Some(Err(_)) => &[],
        }
    }

    /// Returns the IDs of the layers.
    #[inline]
    #[must_use]
    pub fn layer_ids(&self) -> Vec<u128> {
        self.layers().iter().map(|layer| layer.id).collect()
    }
}

impl From<Bytes> for StoredObject {
    /// Wraps the encoding of an object that is stored without layers.
    #[inline]
    fn from(head: Bytes) -> Self {
        Self { head, layered: None }
    }
}

impl PartialEq for StoredObject {
    fn eq(&self, other: &Self) -> bool {
        match self.has_layers() == other.has_layers() {
            true => self.head == other.head,
            false => self.clone().into_message() == other.clone().into_message(),
        }
    }
}

impl Eq for StoredObject {}

impl StoredLayer {
    fn new(dot: Dot, bytes: Bytes, checksum: u32) -> Self {
        let low = (dot.counter << 32) | u64::from(checksum);
        Self { id: (u128::from(dot.actor.0) << 64) | u128::from(low), bytes }
    }
}

impl Layered {
    fn decode(head: &Bytes, rows: Vec<Bytes>) -> Result<Self, DecodeError> {
        let (mut entries, rest) =
            head.split_at_checked(rows.len() * ENTRY_BYTES).ok_or(DecodeError::Malformed)?;
        let mut object = Object::decode(&head.slice_ref(rest))?;
        let mut layers = Vec::with_capacity(rows.len());
        for bytes in rows {
            let index = entries.try_get_u32_le()? as usize;
            let (dot, sibling) = object.siblings().get(index).cloned().ok_or(DecodeError::Malformed)?;
            let checksum = crc32fast::hash(&bytes);
            let layer = StoredLayer::new(dot, bytes, checksum);
            if layer.id != entries.try_get_u128_le()? {
                return Err(DecodeError::Checksum);
            }
            let content = EncodedState::validate(Content::from_bytes(layer.bytes.clone())?, false)?;
            object
                .versions_mut()
                .replace(dot, Sibling { content: Some(content.marked_as_layer(checksum)), ..sibling });
            layers.push(layer);
        }
        Ok(Self { object: Arc::new(object), layers })
    }
}

/// Returns a version's content if it can be a layer.
fn layer_content(sibling: &Sibling, max_inline_bytes: usize) -> Option<&Content> {
    sibling
        .content
        .as_ref()
        .filter(|content| content.as_bytes().len() > max_inline_bytes && is_collection(content))
}

#[cfg(test)]
mod tests {
    use gramme_vclock::{Actor, Context};

    use super::*;
    use crate::Timestamp;

    /// Pins the format of heads on disk.
    #[test]
    fn head_format_is_unchanged() {
        let object = |content| {
            let sibling = Sibling {
                timestamp: Timestamp(1),
                write_id: 1,
                expires_at_ms: None,
                content,
                origin: None,
                strict: None,
            };
            Object::from_write(&Context::new(), Dot::new(Actor(7), 9), sibling)
        };
        let content = Content::from_body(&[0, 1]).marked_as_crdt();
        let stored = StoredObject::default().replaced_by(&mut Arc::new(object(Some(content))), None, 0);
        let entry = [0_u32, 0x5643_ef8a, 9, 7, 0].map(u32::to_le_bytes).concat();
        assert_eq!(stored.head().to_vec(), [entry, object(None).encode()].concat());
    }
}
