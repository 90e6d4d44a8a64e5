//! Patches, which keep the writes of a large collection small (`docs/crdts.md`).
//!
//! # Problem
//!
//! If every write created a whole version, changing one of 10,000 fields would send and store all of them. A delta against
//! the previous version would be small, but needs causal delivery.
//!
//! # Design
//!
//! A write to a large collection creates a *patch*, and keeps a whole version, the *base*, and earlier patches as siblings.
//! These are the collection's *layers*. A patch has the key's own elements and the changed entries. It
//! *absorbs* the top layers that are not much larger than itself, so the sizes fall geometrically, there are O(log n)
//! layers, and an entry is rewritten O(log n) times. Absorbing the base is a *fold*.
//!
//! A patch names the top layer that it has kept as its *parent*. The *chain* is the largest sequence of versions that
//! parents link to a base, and [reads](crate::crdt::layers) need not merge it. Other patches come from concurrent writers,
//! and are *loose*.
//!
//! A patch equals the whole version that the write would otherwise have created, except that it takes no part in
//! merging the entries that it lacks. Those are merged from the other layers, or from the versions that have
//! superseded them, and so a patch remains valid beside a concurrent fold. Each entry of a patch has a *mark*, which is an
//! element like any other. It keeps a removed entry in the patch until a base has observed the removal.
//!
//! A patch may omit the writers that its parent has, unless they wrote an element that it has or removes. Each removal is then
//! still recorded by the patch that made it, or by the version that has superseded that patch.
//!
//! One result differs from that of a whole version, which also discards the counts that a concurrent assignment hides in entries
//! that the write does not change. With several bases, a patch leaves that to the next fold.

use crate::crdt::layout::{EncodedState, Form, is_patch};
use crate::{Object, Sibling, limits};

/// The conditions under which a write creates a patch instead of a whole version, and absorbs earlier layers.
#[derive(Clone, Copy, Debug)]
pub struct PatchPolicy {
    /// The size that a base must have, in bytes. A top layer of a quarter of this size is always absorbed.
    pub min_base_bytes: usize,
    /// The size up to which a top layer is absorbed, as a percentage of what the write holds so far.
    pub absorb_percent: usize,
    /// The size that all layers may have together, in bytes.
    pub max_total_bytes: usize,
    /// The number of writers up to which a patch lists all of them. It must be `usize::MAX` before cluster version 2.
    pub max_repeated_writers: usize,
    /// Whether the write absorbs all loose patches, and folds concurrent bases. Other writes absorb only half as much.
    ///
    /// If all concurrent writers did this, each would keep resending the entries of the others. It is safe if they do.
    pub leads: bool,
}

impl PatchPolicy {
    /// The policy of a single writer with the default limits.
    pub const DEFAULT: Self = Self {
        min_base_bytes: 4 << 10,
        absorb_percent: 400,
        max_total_bytes: limits::max_layer_bytes(limits::MAX_COLLECTION_BYTES),
        max_repeated_writers: 4,
        leads: true,
    };

    /// Returns `true` if a write that holds `bytes` of entries absorbs a layer of `layer_bytes`.
    pub(crate) fn absorbs(self, bytes: usize, layer_bytes: usize) -> bool {
        let percent = if self.leads { self.absorb_percent } else { self.absorb_percent / 2 };
        layer_bytes <= (self.min_base_bytes / 4).max(bytes.saturating_mul(percent) / 100)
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

    /// Returns `true` if the latest write has kept earlier versions, which other replicas probably have.
    #[must_use]
    pub fn has_kept_layers(&self) -> bool {
        let states = || {
            self.versions()
                .values()
                .filter_map(|sibling| EncodedState::from_content(sibling.content.as_ref()?))
        };
        self.has_patch()
            || self.siblings().len() > 1
                && states().any(|state| state.horizon.expired_at > 0)
                && states().any(|state| state.form == Form::Base)
    }

    /// Returns `true` if there are versions, and all of them are patches.
    ///
    /// This is valid only for a late write whose bases were deleted and garbage-collected.
    #[must_use]
    pub fn has_only_patches(&self) -> bool {
        self.has_patch() && self.versions().values().all(Sibling::is_patch)
    }
}
