//! The progress of each partition in one exchange.
//!
//! An exchange compares several partitions at once, and leaves some of them to a later exchange. A partition without
//! pending work is therefore not necessarily compared, and a full sync that assumed so would count missing writes as seen.
//!
//! Each partition that differs or has a full sync has one record. Its [`Stage`] is the progress of the comparison, and its
//! [`Purpose`] decides when it may be skipped. A full sync can succeed only in [`Stage::Compared`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gramme_base::{debug_panic, planted};
use gramme_ring::PartitionId;
use gramme_shard::ShardStore;
use gramme_wire::peer::{PartitionSeenSet, RootsReply};

use super::full_sync::FullSync;

/// The progress of a partition's comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The request for the Merkle roots is in flight.
    Roots,
    /// The partition differs, and is in the queue for a request for its Merkle leaves.
    Queued,
    /// The request for the Merkle leaves is in flight.
    Leaves,
    /// The keys of the differing leaves are being compared.
    Keys { leaves_left: usize },
    /// The roots are equal, or the comparisons of all differing leaves have ended.
    Compared,
    /// The partition is left to a later exchange.
    Skipped,
}

impl Stage {
    const fn with_leaves_left(leaves_left: usize) -> Self {
        if leaves_left == 0 { Self::Compared } else { Self::Keys { leaves_left } }
    }

    const fn can_become(self, next: Self) -> bool {
        match self {
            Self::Roots => matches!(next, Self::Queued | Self::Compared | Self::Skipped),
            Self::Queued => matches!(next, Self::Leaves | Self::Skipped),
            Self::Leaves => matches!(next, Self::Queued | Self::Keys { .. } | Self::Compared | Self::Skipped),
            Self::Keys { .. } => matches!(next, Self::Keys { .. } | Self::Compared),
            Self::Compared | Self::Skipped => false,
        }
    }
}

/// The reason for comparing a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Repair, tombstone GC or actor retirement.
    Routine,
    /// A recovery or transfer awaits the peer's data, and the local replica is almost complete.
    CatchUp,
    /// A recovery or transfer awaits the peer's data, and the local replica lacked most of the peer's keys when the roots
    /// arrived.
    Copy { peer_keys: u64 },
}

impl Purpose {
    pub(super) const fn is_awaited(self) -> bool {
        matches!(self, Self::CatchUp | Self::Copy { .. })
    }
}

#[derive(Debug)]
struct PartitionRecord {
    stage: Stage,
    purpose: Purpose,
    /// The unfinished full sync. It is independent of the purpose, because an exchange starts a limited number of full
    /// syncs, and the comparison continues if one fails or is canceled.
    full_sync: Option<FullSync>,
}

impl PartitionRecord {
    const fn new(full_sync: Option<FullSync>) -> Self {
        Self { stage: Stage::Roots, purpose: Purpose::Routine, full_sync }
    }

    fn advance(&mut self, next: Stage) {
        debug_assert!(self.stage.can_become(next), "{next:?} cannot follow {:?}", self.stage);
        self.stage = next;
    }
}

/// The partitions of one exchange.
///
/// There can be tens of thousands of records, so two indexes avoid a scan for each reply.
#[derive(Debug, Default)]
pub(super) struct PartitionTable {
    records: BTreeMap<PartitionId, PartitionRecord>,
    /// The partitions in [`Stage::Queued`], in the order of comparison.
    queue: VecDeque<PartitionId>,
    /// The partitions whose full sync is ready to be finished, unless it has been canceled since.
    ended_syncs: BTreeSet<PartitionId>,
}

impl PartitionTable {
    pub(super) fn new(full_syncs: impl Iterator<Item = (PartitionId, FullSync)>) -> Self {
        let records = full_syncs.map(|(partition, sync)| (partition, PartitionRecord::new(Some(sync))));
        Self { records: records.collect(), ..Self::default() }
    }

    pub(super) fn purpose(&self, partition: PartitionId) -> Purpose {
        self.records.get(&partition).map_or(Purpose::Routine, |record| record.purpose)
    }

    pub(super) const fn queue(&self) -> &VecDeque<PartitionId> {
        &self.queue
    }

    /// Changes a record, and ends its full sync if the sync has failed or the partition is compared.
    fn update(&mut self, partition: PartitionId, change: impl FnOnce(&mut PartitionRecord)) {
        let Some(record) = self.records.get_mut(&partition) else {
            return debug_panic!("the partition is not part of the exchange");
        };
        change(record);
        if record.full_sync.as_ref().is_some_and(|sync| sync.has_failed() || record.stage == Stage::Compared)
        {
            self.ended_syncs.insert(partition);
        }
    }

    // The stages of a partition.

    /// Records the peer's seen-set for a full sync, and whether the partition's Merkle roots differ.
    pub(super) fn on_seen(&mut self, seen: &PartitionSeenSet, reply: &RootsReply, is_differing: bool) {
        let record = self.records.get_mut(&seen.partition).filter(|record| record.stage == Stage::Roots);
        let Some(sync) = record.and_then(|record| record.full_sync.as_mut()) else { return };
        sync.on_seen(seen, reply);
        if !is_differing {
            self.update(seen.partition, |record| record.advance(Stage::Compared));
        } else if planted!(MergeSeenUncompared) {
            self.ended_syncs.insert(seen.partition);
        }
    }

    /// Appends a differing partition to the queue.
    pub(super) fn enqueue(&mut self, partition: PartitionId, purpose: Purpose) {
        let record = self.records.entry(partition).or_insert_with(|| PartitionRecord::new(None));
        record.purpose = purpose;
        record.advance(Stage::Queued);
        self.queue.push_back(partition);
    }

    /// Skips the partitions that the reply with the roots has neither queued nor completed.
    pub(super) fn end_roots_request(&mut self) {
        for record in self.records.values_mut().filter(|record| record.stage == Stage::Roots) {
            record.advance(Stage::Skipped);
        }
    }

    /// Records that the leaves of the first queued partition are being requested.
    pub(super) fn request_next(&mut self) {
        self.dequeue(Stage::Leaves);
    }

    /// Skips the first queued partition.
    pub(super) fn skip_next(&mut self) {
        self.dequeue(Stage::Skipped);
    }

    /// Skips all queued partitions.
    pub(super) fn skip_queued(&mut self) {
        while !self.queue.is_empty() {
            self.skip_next();
        }
    }

    fn dequeue(&mut self, next: Stage) {
        let Some(partition) = self.queue.pop_front() else { return debug_panic!("the queue is empty") };
        self.update(partition, |record| record.advance(next));
    }

    /// Returns `true` if the partition's leaves have been requested and have not arrived.
    pub(super) fn is_requested(&self, partition: PartitionId) -> bool {
        self.records.get(&partition).is_some_and(|record| record.stage == Stage::Leaves)
    }

    /// Returns a partition to the front of the queue, so that its leaves are requested again.
    pub(super) fn requeue(&mut self, partition: PartitionId) {
        self.update(partition, |record| record.advance(Stage::Queued));
        self.queue.push_front(partition);
    }

    /// Records the number of differing leaves whose keys must be compared.
    pub(super) fn on_leaves(&mut self, partition: PartitionId, differing: usize) {
        self.update(partition, |record| record.advance(Stage::with_leaves_left(differing)));
    }

    /// Skips the `requested` partitions that the peer has omitted from its reply, or that this node no longer owns.
    pub(super) fn end_leaves_request(&mut self, requested: &[PartitionId]) {
        for &partition in requested {
            if self.is_requested(partition) {
                self.update(partition, |record| record.advance(Stage::Skipped));
            }
        }
    }

    /// Records that the comparison of `count` leaves has ended. The partition's full sync fails unless `is_complete`
    /// confirms that all received objects were merged.
    pub(super) fn on_compared(&mut self, partition: PartitionId, count: usize, is_complete: bool) {
        self.update(partition, |record| {
            if !is_complete && let Some(sync) = &mut record.full_sync {
                sync.fail();
            }
            match record.stage {
                Stage::Keys { leaves_left } if count <= leaves_left => {
                    record.advance(Stage::with_leaves_left(leaves_left - count));
                }
                stage => debug_panic!("{count} leaves were compared in {stage:?}"),
            }
        });
    }

    // Full syncs.

    pub(super) fn has_full_sync(&self, partition: PartitionId) -> bool {
        self.records.get(&partition).is_some_and(|record| record.full_sync.is_some())
    }

    /// Returns the partitions that have an unfinished full sync.
    pub(super) fn full_syncs(&self) -> impl Iterator<Item = PartitionId> {
        self.records.iter().filter(|(_, record)| record.full_sync.is_some()).map(|(partition, _)| *partition)
    }

    /// Fails the partition's full sync if the peer's disk ID has changed since it sent its seen-set.
    pub(super) fn on_disk_id(&mut self, partition: PartitionId, disk_id: u64) {
        self.update(partition, |record| {
            if let Some(sync) = &mut record.full_sync {
                sync.on_disk_id(disk_id);
            }
        });
    }

    /// Removes the full syncs that have failed or whose partition is compared.
    pub(super) fn take_ended_syncs(&mut self) -> BTreeMap<PartitionId, FullSync> {
        std::mem::take(&mut self.ended_syncs)
            .into_iter()
            .filter_map(|partition| Some((partition, self.records.get_mut(&partition)?.full_sync.take()?)))
            .collect()
    }

    /// Cancels the full syncs of the partitions for which `is_canceled` returns `true`.
    pub(super) fn cancel_full_syncs(
        &mut self,
        store: &mut ShardStore,
        is_canceled: impl Fn(&ShardStore, PartitionId) -> bool,
    ) {
        for (&partition, record) in &mut self.records {
            if let Some(sync) = record.full_sync.take_if(|_| is_canceled(store, partition)) {
                store.unwatch(partition, sync.peer());
            }
        }
    }

    /// Returns `true` if every partition is compared or skipped.
    pub(super) fn is_finished(&self) -> bool {
        self.records.values().all(|record| matches!(record.stage, Stage::Compared | Stage::Skipped))
    }
}
