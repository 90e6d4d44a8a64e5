//! Partition ownership in the store: gaining, losing, dropping and splitting partitions.
//!
//! A newly gained partition starts empty with a new actor epoch, and accepts writes immediately. The other
//! owners' data is copied in the background. A partition that this node no longer owns accepts no more
//! writes, and is dropped once the owners have all of its data.
//!
//! Dropping makes any earlier error permanent, and adds a subtle risk. Another replica may run a full sync
//! from this replica and then adopt its seen-set. If rows were dropped during the sync, that replica would
//! treat versions that it never received as superseded. This replica therefore first gets a new disk ID and
//! an empty seen-set, and is hidden from other nodes. That change is durable before any row is dropped.
//!
//! # Splitting
//!
//! A split divides each partition into two with the same owners (section 6.2 of the Dynamo paper).
//!
//! A cluster that grows far beyond its initial size has too few partitions to balance evenly. Rows are keyed
//! by hash, so a split moves none of them. It changes only the partitions' metadata: one record each on disk,
//! all replaced in the same batch as the new layout.
//!
//! In memory, a split resembles a restart. Each half starts its own actor epoch and inherits the parent's
//! seen-set. State that can only be derived by reading rows is rebuilt. In-flight requests look up the new
//! partitions of their keys.

use gramme_api::{HashedKey, is_within};
use gramme_base::debug_panic;
use gramme_object::StoredObject;
use gramme_ring::{Layout, NodeId, PartitionId};
use gramme_step::{
    BatchOp, CachedObject, DurabilityLevel, NewDots, RowSummary, ScanRange, ScanWaiter, ShardEvent,
    StepContext,
};
use gramme_vclock::Actor;
use gramme_wire::peer::Priority;

use super::ShardStore;
use super::gc::TombstoneGc;
use super::partition::{NewEpoch, Partition};
use super::record::{DataLossState, Role};

impl ShardStore {
    /// Returns a partition if other nodes may read it: it is owned, or formerly owned and not being dropped
    /// yet.
    pub(super) fn readable(&self, partition: PartitionId) -> Option<&Partition> {
        self.partitions.get(&partition).filter(|entry| entry.role() != Role::Dropping)
    }

    /// Returns `true` if this node has a replica of `partition` that other nodes may read.
    pub(crate) fn is_readable(&self, partition: PartitionId) -> bool {
        self.readable(partition).is_some()
    }

    /// Returns the partitions that other nodes may read, which are all except those being dropped.
    pub fn readable_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.partitions.iter().filter(|(_, entry)| entry.role() != Role::Dropping).map(|(id, _)| *id)
    }

    /// Returns the partitions that this node no longer owns and has not started to drop.
    pub fn former_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.with_role(Role::Former)
    }

    /// Returns `true` if this node still has data of `partition` but no longer owns it.
    pub(crate) fn has_former_data(&self, partition: PartitionId) -> bool {
        self.partitions.get(&partition).is_some_and(|entry| !entry.is_owned())
    }

    fn with_role(&self, role: Role) -> impl Iterator<Item = PartitionId> {
        self.partitions.iter().filter(move |(_, entry)| entry.role() == role).map(|(id, _)| *id)
    }

    /// Returns `true` if this node holds data for other nodes: former partitions, hints, or hints that are
    /// about to be stored.
    pub fn has_pending_handoff(&self) -> bool {
        let has_hints = !self.hints.hint_backlogs().is_empty() || self.cache.is_loading_hints();
        has_hints || self.partitions.values().any(|entry| !entry.is_owned())
    }

    /// Returns `true` if this node may have lost a Paxos vote on the next layout.
    pub const fn has_lost_acceptor_state(&self) -> bool {
        matches!(self.data_loss, DataLossState::DataAndVotes)
    }

    /// Returns `true` if this data directory has ever lost data.
    pub const fn has_ever_lost_data(&self) -> bool {
        !matches!(self.data_loss, DataLossState::None)
    }

    /// Clears the flag that bars this node from Paxos voting on cluster layouts after a data loss, because no
    /// lost vote can still matter.
    pub const fn resume_voting(&mut self) {
        self.data_loss = DataLossState::Data;
    }

    /// Returns the start time of the newest actor epoch that this shard has created for a partition, in
    /// microseconds.
    pub const fn latest_epoch_start_us(&self) -> u64 {
        self.latest_epoch_start_us
    }

    /// Applies a newer layout: creates the partitions that this node gains and stops writes to those that it
    /// loses.
    ///
    /// Returns the rows to store in one batch with the layout, so that all later changes follow the layout in
    /// the log.
    pub fn apply_layout(
        &mut self,
        cx: &mut StepContext,
        layout: &Layout,
        changed: &[PartitionId],
    ) -> Vec<BatchOp> {
        let local_id = cx.local_id();
        for partition in changed {
            self.hints.remove_actor(*partition);
        }
        let mut rows = self.split(cx, layout);
        let shard_range = cx.shard_range;
        for partition in layout.partitions().filter(|partition| is_within(*partition, shard_range)) {
            let is_owned = layout.is_any_owner(partition, local_id);
            match self.partitions.get_mut(&partition) {
                Some(entry) if is_owned && entry.role() != Role::Dropping => {
                    rows.extend(entry.set_role(Role::Owner).then(|| entry.record()));
                }
                Some(entry) if !is_owned && entry.is_owned() => {
                    entry.set_role(Role::Former);
                    rows.push(entry.record());
                }
                None if is_owned => rows.push(self.create_partition(cx, partition)),
                _ => {}
            }
            if changed.binary_search(&partition).is_err() {
                // The owners are unchanged, so their reports remain valid.
                continue;
            }
            if let Some(owned) = self.owned_mut(partition) {
                owned.retain_owner_epochs(|node| layout.is_any_owner(partition, node));
                let others: Vec<NodeId> = layout.other_owners(partition, local_id).collect();
                self.gc.set_other_owners(partition, Some(others));
            } else {
                self.gc.set_other_owners(partition, None);
            }
        }
        self.refresh_eligibility(cx);
        rows
    }

    /// Creates an empty partition. Returns the row to store.
    fn create_partition(&mut self, cx: &mut StepContext, partition: PartitionId) -> BatchOp {
        let new_epoch = self.next_actor_epoch(cx);
        let mut created = Partition::new(partition, self.leaf_bits, new_epoch);
        if self.has_lost_acceptor_state() {
            // The layout may predate the loss. This node may have owned the partition, and acknowledged writes that no other
            // node has.
            created.start_recovery();
        }
        let row = created.record();
        self.partitions.insert(partition, created);
        row
    }

    /// Creates a new random writer ID and disk ID for a partition, with a start time later than all that this
    /// shard has issued since startup.
    pub(super) fn next_actor_epoch(&mut self, cx: &mut StepContext) -> NewEpoch {
        self.latest_epoch_start_us = (self.latest_epoch_start_us + 1).max(cx.boot);
        NewEpoch {
            actor: Actor(cx.random()),
            disk_id: cx.random(),
            started_at_us: self.latest_epoch_start_us,
        }
    }

    /// Starts deleting the local data of a partition that this node no longer owns. Call this only once the
    /// owners have all of its data.
    pub fn start_dropping(&mut self, cx: &mut StepContext, partition: PartitionId) {
        let disk_id = cx.random();
        let entry = self.partitions.get_mut(&partition).filter(|entry| entry.role() == Role::Former);
        let Some(entry) = entry else { return };
        let row = entry.start_dropping(disk_id);
        let keys = entry.total().count;
        let bytes = entry.bytes();
        cx.commit(vec![row], DurabilityLevel::Synced, Priority::Background);
        self.add_to_counts(cx, -keys.cast_signed(), -bytes);
    }

    /// Returns a partition whose rows are waiting to be dropped, if there is one.
    pub fn next_to_drop(&self) -> Option<PartitionId> {
        self.with_role(Role::Dropping).next()
    }

    /// Scans the rows of a formerly owned partition in order to delete them, once all pending write batches
    /// have been written.
    ///
    /// The scan therefore reflects late writes and the removal of previously scanned rows.
    pub fn scan_dropped(&mut self, cx: &mut StepContext, partition: PartitionId, after: Option<HashedKey>) {
        let (first, last) = partition.range();
        self.scan(cx, ScanRange::Range { partition, first, last }, after, ScanWaiter::Dropping(partition));
    }

    /// Deletes a scanned row of a partition that is being dropped, and so has not been written since.
    pub fn drop_row(&mut self, cx: &mut StepContext, hashed_key: &HashedKey, stored: &StoredObject) {
        match stored.decode() {
            Ok(object) => self.cache_scanned(hashed_key, object, stored),
            Err(_) if self.cache.stored(hashed_key).is_none() => return self.drop_unreadable(cx, hashed_key),
            Err(_) => {}
        }
        self.submit(cx, hashed_key, super::KeyOp::Drop);
    }

    pub(super) fn drop_loaded(&mut self, cx: &mut StepContext, hashed_key: &HashedKey) {
        let Some(old) = self.cache.cached(hashed_key).cloned() else {
            return debug_panic!("the key is not loaded");
        };
        self.drop_state(cx, hashed_key, &old);
    }

    /// Deletes an unreadable row of a partition that is being dropped.
    ///
    /// The row's digest is unknown, so its Merkle leaf is reset after the last row is deleted. Its index rows are
    /// unknown too, and are deleted with their builds.
    fn drop_unreadable(&self, cx: &mut StepContext, hashed_key: &HashedKey) {
        let builds = self.indexes.builds_of(&hashed_key.key).iter().map(|build| build.number);
        for number in builds.chain(self.indexes.directory().map(|directory| directory.number)) {
            cx.notify_global(ShardEvent::IndexDamaged(number));
        }
        cx.commit(
            vec![BatchOp::Removed { hashed_key: hashed_key.clone() }],
            DurabilityLevel::Written,
            Priority::Background,
        );
    }

    fn drop_state(&mut self, cx: &mut StepContext, hashed_key: &HashedKey, old: &CachedObject) {
        let entry =
            self.partitions.get_mut(&hashed_key.partition).filter(|entry| entry.role() == Role::Dropping);
        let Some(entry) = entry.filter(|_| !old.stored.is_empty()) else { return };
        let entries = (old.row_summary(&hashed_key.key), RowSummary::default());
        let extra_changes = vec![entry.replace(hashed_key, entries), entry.next_row(NewDots::new())];
        self.remove(cx, hashed_key, old, extra_changes);
    }

    /// Removes a partition whose rows have all been dropped. If this node owns the partition again, it is
    /// recreated empty.
    pub fn finish_dropping(&mut self, cx: &mut StepContext, layout: &Layout, partition: PartitionId) {
        let Some(entry) = self.partitions.remove(&partition) else {
            return debug_panic!("the partition does not exist");
        };
        cx.stats.partitions_dropped += 1;
        let mut rows = entry.into_dropped_rows();
        if layout.is_any_owner(partition, cx.local_id()) {
            rows.push(self.create_partition(cx, partition));
            let others = layout.other_owners(partition, cx.local_id()).collect();
            self.gc.set_other_owners(partition, Some(others));
        }
        cx.commit(rows, DurabilityLevel::Synced, Priority::Background);
        self.refresh_eligibility(cx);
    }

    /// Splits this shard's partitions in half until their count matches that of the cluster layout. Returns
    /// the rows to store.
    pub(super) fn split(&mut self, cx: &mut StepContext, layout: &Layout) -> Vec<BatchOp> {
        let mut rows = Vec::new();
        if self.depth == layout.depth() {
            return rows;
        }
        while self.depth < layout.depth() {
            // This includes dropped partitions, which leave a record behind.
            let all = (0..1 << self.depth).map(|prefix| PartitionId { prefix, depth: self.depth });
            rows.extend(
                all.filter(|partition| cx.contains(*partition)).map(|partition| BatchOp::Split { partition }),
            );
            self.depth += 1;
            self.leaf_bits -= 1;
            for parent in std::mem::take(&mut self.partitions).into_values() {
                for mut half in parent.split([self.next_actor_epoch(cx), self.next_actor_epoch(cx)]) {
                    rows.push(half.record());
                    self.partitions.insert(half.id(), half);
                }
            }
        }
        self.gc = TombstoneGc::default();
        self.hints.clear_actors();
        // Requests that scan a partition restart on its halves.
        self.scans.retain(|_, scan| matches!(scan.scanner, ScanWaiter::Handoff(..) | ScanWaiter::IndexPass));
        rows
    }
}
