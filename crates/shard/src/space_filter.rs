//! Keeps the rows out of a comparison that their recipient has no disk space for.
//!
//! Such a row would be rejected, and sent again in every exchange. The node that answers the comparison knows the size of each key
//! on both sides, so it decides for both directions.

use std::collections::BTreeMap;

use gramme_object::{Key, Object};
use gramme_step::SpaceUse;
use gramme_wire::peer::{ComparedKey, DiskPressure};

/// The decisions for one page of rows.
pub(crate) struct SpaceFilter<'a> {
    own: DiskPressure,
    theirs: DiskPressure,
    /// The sizes of the local rows, if this node is low on space.
    own_sizes: BTreeMap<&'a Key, u64>,
    /// Whether any key was left out.
    pub(crate) has_omitted: bool,
}

impl<'a> SpaceFilter<'a> {
    pub(crate) const fn new(own: DiskPressure, theirs: DiskPressure) -> Self {
        Self { own, theirs, own_sizes: BTreeMap::new(), has_omitted: false }
    }

    pub(crate) fn add_local_row(&mut self, key: &'a Key, object: &Object) {
        if self.own != DiskPressure::Normal {
            self.own_sizes.insert(key, SpaceUse::data_size(object));
        }
    }

    /// Returns `true` if the peer may accept `object` in place of its `row`.
    pub(crate) fn may_send(&mut self, object: &Object, row: Option<&ComparedKey>) -> bool {
        self.theirs == DiskPressure::Normal
            || self.admit(self.theirs, row.map_or(0, |row| row.data_size), SpaceUse::data_size(object))
    }

    /// Returns `true` if this node may accept the peer's `row`.
    pub(crate) fn may_request(&mut self, row: &ComparedKey) -> bool {
        self.admit(self.own, self.own_sizes.get(&row.key).copied().unwrap_or(0), row.data_size)
    }

    fn admit(&mut self, pressure: DiskPressure, before: u64, after: u64) -> bool {
        let is_accepted = SpaceUse::estimate(before, after).is_accepted(pressure);
        self.has_omitted |= !is_accepted;
        is_accepted
    }
}
