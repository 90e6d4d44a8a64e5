//! Classifies writes by their effect on disk space, so that a node that is low on space can accept those that
//! add no data.
//!
//! The name of an operation does not determine its effect. An overwrite may add nothing, and the removal of a
//! field adds the whole hash to a replica that lacks the key. Coordinators and replicas therefore compare a
//! key's stored state before and after the write.

use gramme_object::Object;
use gramme_wire::peer::DiskPressure;

/// The number of bytes by which a key's encoding may grow in a write that counts as adding no data.
///
/// A CRDT value contains metadata, which can grow even if an element is removed.
const MAX_METADATA_GROWTH_BYTES: usize = 256;
/// The size above which a pass over a collection's members would stall the worker.
const MAX_VISITED_BYTES: usize = 64 << 10;

/// The effect of a write on the disk space that a key uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpaceUse {
    /// The write leaves no value, or removes at least as many bytes as it stores.
    Frees,
    /// The write stores the key again without adding data. It uses space until the old row is compacted.
    Rewrites,
    /// The write creates a value or enlarges the key.
    Adds,
}

impl SpaceUse {
    /// Returns the size of the data in `object`, from which another node can [estimate](Self::estimate) the effect of a write.
    #[must_use]
    pub fn data_size(object: &Object) -> u64 {
        match object.collection_bytes() {
            _ if !object.has_data() => 0,
            0 => 1 + value_bytes(object) as u64,
            bytes => bytes as u64,
        }
    }

    /// Returns the most favorable effect of a write that changes the [size](Self::data_size) of a key from `before` to `after`.
    #[must_use]
    pub const fn estimate(before: u64, after: u64) -> Self {
        if after <= before / 2 {
            Self::Frees
        } else if before > 0 && after <= before + MAX_METADATA_GROWTH_BYTES as u64 {
            Self::Rewrites
        } else {
            Self::Adds
        }
    }

    /// Returns the most favorable effect of replacing a key's stored state `old` with values of at least `after` bytes.
    #[must_use]
    pub fn at_least(old: &Object, after: usize) -> Self {
        let before = value_bytes(old);
        if after < before / 2 {
            Self::Frees
        } else if old.has_data() && after <= before + MAX_METADATA_GROWTH_BYTES {
            Self::Rewrites
        } else {
            Self::Adds
        }
    }

    /// Returns `true` if a node with `pressure` accepts a write with this effect.
    #[must_use]
    pub fn is_accepted(self, pressure: DiskPressure) -> bool {
        match pressure {
            DiskPressure::Normal => true,
            DiskPressure::Low => self != Self::Adds,
            DiskPressure::Critical => self == Self::Frees,
            DiskPressure::Full => false,
        }
    }

    /// Returns the effect of replacing a key's stored state `old` with `new`.
    #[must_use]
    pub fn of(old: &Object, new: &Object) -> Self {
        let before = value_bytes(old);
        let after = value_bytes(new);
        if !new.has_data() || after < before / 2 {
            Self::Frees
        } else if old.has_data() && (after <= before || adds_only_metadata(old, new)) {
            Self::Rewrites
        } else {
            Self::Adds
        }
    }
}

/// Returns `true` if `new`, whose encoding is larger than that of `old`, counts as having no more data.
fn adds_only_metadata(old: &Object, new: &Object) -> bool {
    // The size of a collection excludes the order that it gains as a base, and the members that patches replace. It would also
    // exclude a concurrent base.
    let has_one_base = new.siblings().iter().filter(|(_, sibling)| !sibling.is_patch()).count() == 1;
    let is_one_collection = has_one_base && new.collection_bytes() > 0;
    let has_similar_size = value_bytes(new) <= value_bytes(old) + MAX_METADATA_GROWTH_BYTES
        || is_one_collection && new.collection_bytes() <= old.collection_bytes() + MAX_METADATA_GROWTH_BYTES;
    if !has_similar_size {
        return false;
    }
    let [before, after] = [old, new].map(Object::collection_len);
    if value_bytes(new) > MAX_VISITED_BYTES && before.or(after).is_some() {
        after <= before
    } else {
        new.data_bytes() <= old.data_bytes()
    }
}

fn value_bytes(object: &Object) -> usize {
    let contents = object.siblings().iter().filter_map(|(_, sibling)| sibling.content.as_ref());
    contents.map(|content| content.as_bytes().len()).sum()
}
