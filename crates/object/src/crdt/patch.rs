//! Patches and excerpts, which keep the writes and reads of a large collection small (`docs/crdts.md`).
//!
//! # Patches
//!
//! If every write created a whole version, changing one of 10,000 fields would send all of them to each replica.
//! A write to a large collection therefore creates a *patch*, and keeps the whole versions, its *bases*, as
//! siblings. The patch has the key's own elements, all writers, and the entries that have changed since the
//! bases. It supersedes earlier patches. Once it would grow too large, a write *folds* it into a new whole version.
//!
//! A patch equals the whole version that the write would otherwise have created, except that it takes no part in
//! merging the entries that it lacks. Those are merged from the bases, or from the versions that have superseded
//! them, and so a patch remains valid beside a concurrent fold. Each entry of a patch has a *mark*, which is an
//! element like any other. It keeps a removed entry in the patch until a base has observed the removal.
//!
//! There is one difference. A whole version also discards the counts that a concurrent assignment hides in entries
//! that the write does not change. With several bases, a patch leaves that to the next fold.
//!
//! A delta against the previous version would be smaller, but each of two concurrent writers would supersede the
//! version to which the other's delta refers.
//!
//! # Excerpts
//!
//! A read of a few entries needs neither the merged encoding nor, on another node, the bases. It instead uses an
//! *excerpt*, which is the merged state with only those entries.

use bytes::Bytes;
use gramme_base::{Codec, DecodeError, structs};
use gramme_vclock::Dot;

use crate::crdt::layout::{EncodedState, is_patch};
use crate::{Content, Object, Sibling};

/// The factor in the size limit of a patch. With entries of about 70 bytes, including their marks, it minimizes
/// the sum of the patches and the fold that ends them.
const FOLD_FACTOR: usize = 12;
/// The number of overridden bytes that a base may always keep.
const MIN_RELEASED_BYTES: usize = 4 << 10;
/// The size below which a collection without a patch is read whole, in bytes.
const MIN_EXCERPTED_BYTES: usize = 4 << 10;

/// The conditions under which a write may create a patch instead of a whole version.
#[derive(Clone, Copy, Debug)]
pub struct PatchPolicy {
    /// The size that a base must have, in bytes.
    pub min_base_bytes: usize,
    /// The size that the bases and the patch may have together, in bytes.
    pub max_total_bytes: usize,
    /// The coordinator's position in the order in which the key's owners coordinate it, starting at 1.
    ///
    /// Later owners fold less often. If all folded at the same size, each would send a whole version, and the
    /// resulting concurrent bases would need another fold.
    pub position: usize,
}

impl PatchPolicy {
    /// Returns the maximum size of a patch's entries in bytes, given the sizes of the bases, or `None` if the write
    /// must fold.
    pub(crate) fn max_patch_bytes(
        self,
        bases: impl ExactSizeIterator<Item = usize> + Clone,
    ) -> Option<usize> {
        let largest = bases.clone().max().filter(|largest| *largest >= self.min_base_bytes)?;
        if self.position == 1 && bases.len() > 1 {
            return None;
        }
        Some(
            (self.position * FOLD_FACTOR * largest.isqrt())
                .min(self.max_total_bytes.checked_sub(bases.sum())?),
        )
    }
}

/// Returns `true` if a patch overrides so many of the bytes of a base that a write must fold to release them.
pub(crate) fn is_too_obsolete(base_bytes: usize, overridden_bytes: usize) -> bool {
    overridden_bytes > (base_bytes / 4).max(MIN_RELEASED_BYTES)
}

/// The part of a hash, set or sorted set that a read needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Projection {
    /// The names of the fields or members.
    pub names: Vec<Bytes>,
    /// Whether the read needs the number of fields or members.
    pub needs_length: bool,
}

structs! { Projection { names: Vec<Bytes>, needs_length: bool; } }

/// The merged state of a collection, with only the entries that a [`Projection`] selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Excerpt(pub(crate) Content);

impl Excerpt {
    /// Returns the encoded size in bytes.
    #[must_use]
    pub const fn size(&self) -> usize {
        self.0.as_bytes().len()
    }
}

impl Codec for Excerpt {
    const MIN_SIZE: usize = Content::MIN_SIZE;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.0.encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        EncodedState::validate(Content::decode_from(input)?, true).map(Self)
    }
}

impl Sibling {
    /// Returns `true` if this version holds only the changes to a collection's whole versions.
    #[must_use]
    pub fn is_patch(&self) -> bool {
        self.content.as_ref().is_some_and(is_patch)
    }

    /// Returns `true` if this version is a whole CRDT state, which a patch can depend on.
    #[must_use]
    pub fn is_base(&self) -> bool {
        self.content.as_ref().is_some_and(|content| content.is_crdt() && !is_patch(content))
    }
}

impl Object {
    /// Returns `true` if any version is a patch.
    #[must_use]
    pub fn has_patch(&self) -> bool {
        self.versions().values().any(Sibling::is_patch)
    }

    /// Returns `true` if there are versions, and all of them are patches.
    ///
    /// This is valid only for a late write whose bases were deleted and garbage-collected.
    #[must_use]
    pub fn has_only_patches(&self) -> bool {
        self.has_patch() && self.versions().values().all(Sibling::is_patch)
    }

    /// Encodes the object without the bases of its patches, or returns `None` if it has no patch.
    ///
    /// Only [`IncomingObject::decode`](crate::IncomingObject::decode) accepts the result.
    #[must_use]
    pub fn encode_without_bases(&self) -> Option<Vec<u8>> {
        self.has_patch().then(|| {
            let bases = self.siblings().iter().filter(|(_, sibling)| sibling.is_base());
            let withheld: Vec<Dot> = bases.map(|(dot, _)| *dot).collect();
            self.filter_versions(|dot| !withheld.contains(dot)).encode_withholding(&withheld)
        })
    }

    /// Copies the version `dot` from `source`. Returns `false` unless `source` has that version as a base.
    #[must_use]
    pub(crate) fn restore_base(&mut self, dot: Dot, source: &Self) -> bool {
        let Some(base) = source.sibling(dot).filter(|sibling| sibling.is_base()) else { return false };
        self.versions_mut().put(&gramme_vclock::Context::new(), dot, base.clone());
        true
    }

    /// Returns the part of a collection that `projection` selects. The result does not depend on the time.
    ///
    /// Returns `None` if the key is not a collection, is cheap to read whole, or has concurrent versions whose
    /// merge affects all entries. Takes O(log n) time per name for n entries, and for the length also per entry of
    /// a patch.
    #[must_use]
    pub fn excerpt(&self, projection: &Projection) -> Option<Excerpt> {
        if self.collection_bytes() < MIN_EXCERPTED_BYTES && !self.has_patch() {
            return None;
        }
        let state = self.merged_crdt().filter(crate::crdt::state::CrdtState::is_uniform_collection)?;
        state.encode_excerpt(projection).map(Excerpt)
    }
}
