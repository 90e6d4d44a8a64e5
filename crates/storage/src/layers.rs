//! Layers: the immutable parts of an object, which are logged and stored once, however often the rest of it changes.
//!
//! If layers were independent rows, every path that deletes or repairs an object would have to know them. Instead, a put lists
//! all layers of its object, and has the bytes of only the new ones. A layer exists for as long as its object's row lists it.
//! A buffered row takes over the bytes from the row that it replaces, so a layer that is dropped before the next checkpoint
//! never reaches the engine.

use bytes::Bytes;

/// An entry in an object's list of layers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layer {
    pub(crate) id: u128,
    pub(crate) length: u32,
    /// `None` if an earlier row of the key has the bytes, in the buffer or the engine.
    pub(crate) bytes: Option<Bytes>,
}

impl Layer {
    /// Creates a layer to store. The key must never use `id` for other bytes.
    #[must_use]
    pub fn new(id: u128, bytes: Bytes) -> Self {
        Self { id, length: bytes.len() as u32, bytes: Some(bytes) }
    }

    /// Refers to a layer of `length` bytes that the key's previous object has. Otherwise, the new object reads as corrupt.
    #[must_use]
    pub const fn kept(id: u128, length: usize) -> Self {
        Self { id, length: length as u32, bytes: None }
    }
}

/// An object that was read from the store, with all its layers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Row {
    pub value: Bytes,
    /// The bytes of the layers, in the order of the put.
    pub layers: Vec<Bytes>,
}

/// Gives the kept `layers` the bytes that the key's `earlier` row has in memory.
pub(crate) fn inherit(layers: &mut [Layer], earlier: &[Layer]) {
    for layer in layers.iter_mut().filter(|layer| layer.bytes.is_none()) {
        layer.bytes = earlier.iter().find(|other| other.id == layer.id).and_then(|other| other.bytes.clone());
    }
}

pub(crate) fn contains(layers: &[Layer], id: u128) -> bool {
    layers.iter().any(|layer| layer.id == id)
}

/// Returns the memory of a list of layers, in bytes.
pub(crate) fn memory_of(layers: &[Layer]) -> usize {
    layers.iter().map(|layer| size_of::<Layer>() + layer.bytes.as_ref().map_or(0, Bytes::len)).sum()
}
