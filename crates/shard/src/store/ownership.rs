//! The partitions on this node: those that it owns, and those that it owned before.
//!
//! A gained partition starts empty, with a new tenure, and takes writes at once. Data of the other owners is copied in the
//! background. A lost partition takes no more writes. It is dropped once the owners have all of its data.
//!
//! Dropping makes any earlier mistake permanent, and adds a subtle risk. Another replica may pull from this copy, and then
//! take over its seen-set. If rows were dropped during the pull, the replica would treat versions that it never received as
//! replaced. So this copy first gets a new disk life and an empty seen-set, and is hidden from other nodes. That is durable
//! before any row is dropped.
//!
//! # Splitting
//!
//! Splitting partitions: each becomes two, with the same owners (section 6.2 of the paper).
//!
//! A cluster that grows far beyond its founding size has too few partitions to be spread evenly. Rows are named by their
//! hashes, so a split moves none of them. It changes only the partitions' metadata: one record each on the disk, all
//! replaced in one batch with the new layout.
//!
//! In memory a split is like a restart. Each half begins its own tenure, with the seen-set of the whole. State that can only
//! come from reading rows is rebuilt. Requests in flight look up the new partitions of their keys.

use gramme_api::{HashedKey, is_within};
use gramme_base::planted;
use gramme_ring::{Layout, NodeId, PartitionId};
use gramme_step::{
    BatchOp, CachedObject, DurabilityLevel, NewDots, RowSummary, ScanRange, ScanWaiter, StepContext,
};
use gramme_vclock::Actor;
use gramme_wire::peer::Priority;

use super::ShardStore;
use super::expiry_index::ExpiryIndex;
use super::gc::TombstoneGc;
use super::partition::{NewEpoch, Partition};
use super::record::{DataLossState, Role};

impl ShardStore {
    /// A partition that other nodes may read: an owned one, or one that is not being dropped yet.
    pub(super) fn readable(&self, partition: PartitionId) -> Option<&Partition> {
        self.partitions
            .get(&partition)
            .filter(|entry| entry.role() != Role::Dropping || planted!(ServeWhileDropping))
    }

    /// Whether this node has a partition that it may show to others.
    pub(crate) fn is_readable(&self, partition: PartitionId) -> bool {
        self.readable(partition).is_some()
    }

    /// The partitions whose rows may be shown to others.
    pub fn readable_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.partitions.iter().filter(|(_, entry)| entry.role() != Role::Dropping).map(|(id, _)| *id)
    }

    /// The partitions that this node no longer owns, and has not begun to drop.
    pub fn former_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.with_role(Role::Former)
    }

    /// Whether this node has data of a partition that it no longer owns.
    pub(crate) fn has_former_data(&self, partition: PartitionId) -> bool {
        self.partitions.get(&partition).is_some_and(|entry| !entry.is_owned())
    }

    fn with_role(&self, role: Role) -> impl Iterator<Item = PartitionId> {
        self.partitions.iter().filter(move |(_, entry)| entry.role() == role).map(|(id, _)| *id)
    }

    /// Whether this node holds data for others: former partitions, hints, or hints that are about to be stored.
    pub fn has_pending_handoff(&self) -> bool {
        let has_hints = !self.hints.hint_backlogs().is_empty() || self.cache.is_loading_hints();
        has_hints || self.partitions.values().any(|entry| !entry.is_owned())
    }

    /// Whether this node may have lost a vote on the next layout.
    pub const fn has_lost_acceptor_state(&self) -> bool {
        matches!(self.data_loss, DataLossState::DataAndVotes)
    }

    /// Whether this directory has ever lost data.
    pub const fn has_ever_lost_data(&self) -> bool {
        !matches!(self.data_loss, DataLossState::None)
    }

    /// No lost vote was on the next layout, or on a later one.
    pub const fn resume_voting(&mut self) {
        self.data_loss = DataLossState::Data;
    }

    /// Birth of the youngest tenure.
    pub const fn latest_epoch_start_us(&self) -> u64 {
        self.latest_epoch_start_us
    }

    /// Applies a later layout: begins the partitions that this node gains, and stops writes to those that it loses. Returns the rows
    /// to store in one batch with the layout, so that all later changes follow it in the log.
    pub fn apply_layout(
        &mut self,
        cx: &mut StepContext,
        layout: &Layout,
        changed: &[PartitionId],
    ) -> Vec<BatchOp> {
        let local_id = cx.local_id();
        changed.iter().for_each(|partition| self.hints.remove_actor(*partition));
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
                // Its owners' reports remain valid.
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

    /// A new tenure, younger than any that this start has begun before.
    pub(super) fn next_actor_epoch(&mut self, cx: &mut StepContext) -> NewEpoch {
        self.latest_epoch_start_us = (self.latest_epoch_start_us + 1).max(cx.boot);
        NewEpoch {
            actor: Actor(cx.random()),
            disk_id: cx.random(),
            started_at_us: self.latest_epoch_start_us,
        }
    }

    /// Begins to drop a former partition, once the owners have all of its data.
    pub fn start_dropping(&mut self, cx: &mut StepContext, partition: PartitionId) {
        let disk_id = cx.random();
        let entry = self.partitions.get_mut(&partition).filter(|entry| entry.role() == Role::Former);
        let Some(entry) = entry else { return };
        let (row, keys, bytes) = (entry.start_dropping(disk_id), entry.total().count, entry.bytes());
        cx.commit(vec![row], DurabilityLevel::Synced, Priority::Background);
        cx.stats.keys -= keys;
        self.add_bytes(cx, -bytes);
    }

    /// A partition whose rows are to be dropped.
    pub fn next_to_drop(&self) -> Option<PartitionId> {
        self.with_role(Role::Dropping).next()
    }

    /// Reads rows of a partition that is being dropped, once everything staged is written. That includes late writes, and
    /// the removal of the rows that were read before.
    pub fn scan_dropped(&mut self, cx: &mut StepContext, partition: PartitionId, after: Option<HashedKey>) {
        let (first, last) = partition.range();
        self.scan(cx, ScanRange::Range { partition, first, last }, after, ScanWaiter::Dropping(partition));
    }

    /// Deletes a row of a partition that is being dropped.
    pub fn drop_row(&mut self, cx: &mut StepContext, hashed_key: &HashedKey) {
        self.submit(cx, hashed_key, super::KeyOp::Drop);
    }

    pub(super) fn drop_loaded(&mut self, cx: &mut StepContext, hashed_key: &HashedKey) {
        if let Some(old) = self.cache.cached(hashed_key).cloned() {
            self.drop_state(cx, hashed_key, &old);
        }
    }

    /// Deletes a row that cannot be read. Its digest is unknown, so the leaf is corrected after the last row.
    pub(super) fn drop_unreadable(&mut self, cx: &mut StepContext, hashed_key: &HashedKey) {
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

    /// Removes a partition whose rows have all been dropped. If this node owns it again by now, the partition starts empty.
    pub fn finish_dropping(&mut self, cx: &mut StepContext, layout: &Layout, partition: PartitionId) {
        let Some(entry) = self.partitions.remove(&partition) else { return };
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

    /// Splits partitions until they match the layout's depth. Returns the rows to store.
    pub(super) fn split(&mut self, cx: &mut StepContext, layout: &Layout) -> Vec<BatchOp> {
        let mut rows = Vec::new();
        if self.depth == layout.depth() {
            return rows;
        }
        while self.depth < layout.depth() {
            // Includes dropped partitions, which left a record.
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
        self.expiry_index = ExpiryIndex::default();
        self.hints.clear_actors();
        // Requests that scan a partition restart with its halves.
        self.scans.retain(|_, scanner| matches!(scanner, ScanWaiter::Handoff(..)));
        rows
    }
}
