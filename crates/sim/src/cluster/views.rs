//! Computes the answers of all possible reads from the disks, whenever a node adopts another layout.
//!
//! If a change of owners advances too early, only some quorums of some coordinators miss a write, and only for a moment.
//! Random reads rarely meet that. So for each layout that any node still uses, this module computes the answer of every
//! quorum of owners that would reply. The model of one partition makes the same check (`ring/tests/change/`).

use gramme_object::Object;
use gramme_ring::Layout;

use super::{Cluster, clients, node_of};
use crate::history::{BucketKind, ReadRecord, WriteId};

/// Partitions that have not changed in this number of layouts are left out.
const RECENT_LAYOUTS: u64 = 3;

impl Cluster {
    /// Records the answers of quorums that lack values of other owners.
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
        // Nodes that know a later epoch refuse the read, and a node whose disk may be damaged may not count.
        let would_respond = |node: &usize| {
            let known = self.layouts.get(&self.nodes[*node].layout_id);
            let is_sound =
                *node != self.victim || !self.settings.faults.iter().any(crate::Fault::is_destructive);
            is_sound
                && known
                    .is_some_and(|known| known.depth() <= partition.depth && known.epoch(partition) <= epoch)
        };
        let owners = layout.read_owners(partition);
        // Those that are gone for good included.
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
        object.map(|object| clients::values(&object)).unwrap_or_default()
    }
}
