//! Computes the results of all possible quorum reads from the disks, whenever a node adopts a new layout.
//!
//! If a transfer advances too early, only some quorums of some coordinators miss a write, and only briefly.
//! Random reads rarely hit that window. This module therefore takes each layout that any node still uses and
//! computes the result of every quorum of owners that would respond. The single-partition model in
//! `ring/tests/change/` performs the same check.

use gramme_object::Object;
use gramme_ring::Layout;

use super::{Cluster, clients, node_of};
use crate::history::{BucketKind, ReadRecord, WriteId};

/// The number of layout versions after a partition's ownership changes during which the simulator checks
/// every possible read quorum of that partition.
const RECENT_LAYOUTS: u64 = 3;

impl Cluster {
    /// Computes every possible quorum read of recently reassigned partitions from the simulated disks, and
    /// records those that would miss a value on another owner.
    pub(super) fn record_possible_reads(&mut self) {
        let live_nodes = self.nodes.iter().filter(|node| !node.is_removed);
        let layout_ids: std::collections::BTreeSet<_> = live_nodes.map(|node| node.layout_id).collect();
        let layouts = layout_ids.iter().filter_map(|layout_id| self.layouts.get(layout_id));
        let keys = || (0..self.keys.len()).filter(|&key| self.history.keys[key].kind != BucketKind::Lww);
        let views: Vec<ReadRecord> =
            layouts.flat_map(|layout| keys().flat_map(|key| self.view(layout, key))).collect();
        self.history.views.extend(views);
    }

    fn view(&self, layout: &Layout, key: usize) -> Vec<ReadRecord> {
        let partition = layout.partition_of(self.keys[key].hash);
        let epoch = layout.epoch(partition);
        if epoch.version + RECENT_LAYOUTS <= layout.version() {
            return Vec::new();
        }
        // Nodes with a later epoch reject the read, and a node that may have lost data may be ineligible.
        let would_respond = |node: &usize| {
            let known = self.layouts.get(&self.nodes[*node].layout_id);
            let is_sound =
                *node != self.victim || !self.settings.faults.iter().any(crate::Fault::is_destructive);
            is_sound
                && known
                    .is_some_and(|known| known.depth() <= partition.depth && known.epoch(partition) <= epoch)
        };
        let owners = layout.read_owners(partition);
        // The count includes permanently lost owners.
        let count = layout.assignment(partition).map_or(0, |entry| entry.read_set().len());
        let beyond = count.saturating_sub(layout.replication_factor().into());
        let r = ((count - beyond) / 2 + 1 + beyond).min(owners.clone().count());
        let stored: Vec<Vec<WriteId>> =
            owners.map(node_of).filter(would_respond).map(|node| self.stored_values(node, key)).collect();
        let values_of = |quorum: u32| {
            let some = stored.iter().enumerate().filter(|(at, _)| quorum & 1 << at != 0);
            let mut values: Vec<WriteId> = some.flat_map(|(_, values)| values).copied().collect();
            values.sort_unstable();
            values.dedup();
            values
        };
        let all = values_of(u32::MAX);
        let quorums = (0..1_u32 << stored.len()).filter(|quorum| quorum.count_ones() as usize == r);
        let views = quorums.map(values_of).filter(|values| *values != all);
        let read = |values| ReadRecord {
            key,
            r: r as u8,
            values,
            sent: self.now,
            responded: self.now,
            ..ReadRecord::default()
        };
        views.map(read).collect()
    }

    fn stored_values(&self, node: usize, key: usize) -> Vec<WriteId> {
        let stored = self.nodes[node].disk.objects().get(&self.keys[key].key);
        let object = stored.and_then(|stored| Object::decode(stored).ok());
        object.map(|object| clients::values(object.siblings())).unwrap_or_default()
    }
}
