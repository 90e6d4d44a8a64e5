//! The shard store, which holds a shard's partitions, their seen-sets and the staged objects. No other
//! component modifies objects or partitions.
//!
//! All writes take a single path (`merge.rs`) and build on the newest staged state. A read of a key that has
//! a batch in flight waits for that batch, so that no reader sees a state that a crash could undo.
//!
//! The store does not call other components. It reports finished work as [`Completion`] values, which
//! `replica/src/shard.rs` dispatches to the waiting requests. Each shard has one store, for the partitions in
//! its range of the ring.

mod arrivals;
mod by_partition;
mod cache;
mod delete;
mod eligibility;
mod fold_delay;
mod gc;
mod gc_context;
mod gc_schedule;
mod hints;
mod merge;
mod ownership;
mod page;
mod partition;
mod recent_changes;
mod record;
mod retired;
mod strict;
mod summary;
mod sweep;
mod watched;

use std::collections::BTreeMap;
use std::sync::Arc;

use gramme_api::{HashedKey, HintBacklog, Namespace, leaf_bits};
use gramme_base::{debug_panic, planted};
use gramme_merkle::Leaf;
use gramme_object::{Object, StoredObject};
use gramme_quorum::ActorEpoch;
use gramme_ring::{KeyHash, Layout, NodeId, PartitionId};
use gramme_step::{
    BatchSeq, CachedObject, CommitWaiter, Completion, DurabilityLevel, Effect, Instant, KeyOp, LoadFailed,
    ObjectSnapshot, ReadWaiter, RequestId, ScanPage, ScanRange, ScanWaiter, StepContext, WriteOptions,
};
use gramme_vclock::Dot;
use gramme_wire::peer::{PartitionLeaves, Priority, RangeDigest, ReadReplyExtras, ReplicaStatus};

use crate::index::ShardIndexes;
use by_partition::ByPartition;
use cache::ObjectCache;
use gc::TombstoneGc;
use hints::Hints;
use page::StagedPages;
use watched::Watched;

pub use delete::ChangeMarker;
pub use eligibility::StoreCounts;
pub use gc::OwnerReport;
pub use gc_schedule::RemainingRows;
pub use hints::{HINTS, HintTotals, load_hint_totals};
pub(crate) use partition::to_range_digest;
pub use partition::{Ineligible, NewEpoch, Partition};
pub(crate) use record::RetiredActors;
pub use record::{BOOT, DATA_LOSS, DataLossState, MAX_EPOCHS_PER_RUN, Role, load_retired_actors};
pub(crate) use summary::BucketFilter;

/// The number of point reads that the scan of one page is assumed to cost.
const READS_PER_SCAN: u64 = 10;
/// The factor by which the latency of a background scan is reduced. While all cores are busy, such a scan can wait for
/// several seconds on a fast disk too.
const BACKGROUND_SLOWDOWN: u64 = 16;

/// The data of one shard: its partitions, hints, object cache and tombstone GC state.
#[derive(Debug)]
pub struct ShardStore {
    /// The owned partitions, and the formerly owned ones that have not been dropped yet.
    partitions: ByPartition<Partition>,
    /// The number of hash bits that select a partition. The next `leaf_bits` bits select a Merkle leaf.
    depth: u8,
    leaf_bits: u8,
    /// Whether this data directory has ever lost data, and whether the loss may include Paxos votes that
    /// still matter.
    data_loss: DataLossState,
    /// The start time of the newest actor epoch that this shard has created for a partition, in microseconds.
    latest_epoch_start_us: u64,
    /// Why the first of this shard's partitions that does not count toward quorums is excluded (recovering or
    /// unverified), if there is one.
    ineligible_reason: Option<Ineligible>,
    /// Why a partition of another shard on this node does not count toward quorums (recovering or
    /// unverified), if there is one.
    ineligible_elsewhere: Option<Ineligible>,
    hints: Hints,
    gc: TombstoneGc,
    retired_actors: RetiredActors,
    /// The actor epoch that this process reports for partitions that it does not own.
    actor_epoch: ActorEpoch,
    counts: StoreCounts,
    /// The part of the object cache's memory that records the keys that peers have missed, in bytes.
    pub missed_keys_bytes: u64,
    fold_delay: fold_delay::FoldDelay,
    cache: ObjectCache,
    pages: StagedPages,
    recent_changes: recent_changes::RecentChanges,
    watched: Watched,
    pub indexes: ShardIndexes,
    scans: BTreeMap<u64, PendingScan>,
    next_scan: u64,
    /// The longest read since [`Self::take_read_latency`], in microseconds.
    longest_read_us: u64,
}

#[derive(Debug)]
struct PendingScan {
    scanner: ScanWaiter,
    started_at: Instant,
    /// The number of point reads that the scan is assumed to cost.
    reads: u64,
}

impl PendingScan {
    /// Returns the scan's duration on the scale of a point read, in microseconds.
    const fn latency_us(&self, now: Instant) -> u64 {
        let slowdown = match self.scanner.priority() {
            Priority::Foreground => 1,
            Priority::Background => BACKGROUND_SLOWDOWN,
        };
        now.since(self.started_at) / self.reads / slowdown
    }
}

/// The shard state that was loaded from disk at startup.
pub struct RecoveredState {
    pub partitions: BTreeMap<PartitionId, Partition>,
    pub hints: HintTotals,
    pub retired_actors: RetiredActors,
    pub data_loss: DataLossState,
}

impl ShardStore {
    /// Creates a shard's store from the state loaded at startup.
    ///
    /// `seed` keys the object cache's hash function and must be secret.
    pub fn new(
        local_id: NodeId,
        layout: &Layout,
        recovered: RecoveredState,
        indexes: ShardIndexes,
        actor_epoch: ActorEpoch,
        seed: u64,
    ) -> Self {
        let RecoveredState { partitions, hints, retired_actors, data_loss } = recovered;
        let owned = partitions.iter().filter(|(_, partition)| partition.is_owned());
        let others = |id| layout.other_owners(id, local_id).collect();
        Self {
            gc: TombstoneGc::new(owned.map(|(id, _)| (*id, others(*id)))),
            partitions: partitions.into_iter().collect(),
            depth: layout.depth(),
            leaf_bits: leaf_bits(layout),
            data_loss,
            latest_epoch_start_us: actor_epoch.started_at_us,
            ineligible_reason: None,
            ineligible_elsewhere: None,
            hints: Hints::new(hints),
            retired_actors,
            actor_epoch,
            counts: StoreCounts::default(),
            missed_keys_bytes: 0,
            fold_delay: fold_delay::FoldDelay::default(),
            cache: ObjectCache::new(seed),
            pages: StagedPages::default(),
            recent_changes: recent_changes::RecentChanges::default(),
            watched: Watched::default(),
            indexes,
            scans: BTreeMap::new(),
            next_scan: 0,
            longest_read_us: 0,
        }
    }

    // Accessors.

    /// Returns `true` if this node owns `partition` and accepts its writes.
    pub fn owns(&self, partition: PartitionId) -> bool {
        self.owned(partition).is_some()
    }

    pub(crate) fn owned(&self, partition: PartitionId) -> Option<&Partition> {
        self.partitions.get(&partition).filter(|partition| partition.is_owned())
    }

    fn owned_mut(&mut self, partition: PartitionId) -> Option<&mut Partition> {
        self.partitions.get_mut(&partition).filter(|partition| partition.is_owned())
    }

    /// Returns this node's current actor epoch for `partition`, and its disk ID.
    pub fn actor_epoch(&self, partition: PartitionId) -> (ActorEpoch, u64) {
        match self.partitions.get(&partition) {
            Some(entry) if entry.is_owned() => (entry.actor_epoch(), entry.disk_id()),
            // This node writes as a fallback, but its former replica still has a disk ID.
            Some(entry) => (self.actor_epoch, entry.disk_id()),
            None => (self.actor_epoch, 0),
        }
    }

    /// Returns the latest known actor epoch of each other owner, or `None` if this node does not own
    /// `partition`.
    pub(crate) fn known_actor_epochs(&self, partition: PartitionId) -> Option<Vec<(NodeId, ActorEpoch)>> {
        self.owned(partition).map(Partition::known_epochs)
    }

    /// Returns the Merkle root (key count and digest sum) of each owned partition.
    pub fn totals(&self) -> impl Iterator<Item = (PartitionId, Leaf)> {
        let owned = self.partitions.iter().filter(|(_, partition)| partition.is_owned());
        owned.map(|(id, owned)| (*id, owned.total()))
    }

    /// Returns the Merkle root of a non-empty partition that this node no longer owns but can still read.
    pub fn former_root(&self, partition: PartitionId) -> Option<RangeDigest> {
        let former = self.readable(partition).filter(|readable| !readable.is_owned())?;
        Some(to_range_digest(former.total())).filter(|root| root.count > 0)
    }

    /// Returns the non-empty Merkle leaves of a readable partition.
    pub fn leaves(&self, partition: PartitionId) -> Vec<(u32, RangeDigest)> {
        self.readable(partition).map(Partition::leaves).unwrap_or_default()
    }

    /// Returns a readable partition's non-empty Merkle leaves and its disk ID.
    pub fn leaves_of(&self, partition: PartitionId) -> Option<PartitionLeaves> {
        let readable = self.readable(partition)?;
        Some(PartitionLeaves { partition, disk_id: readable.disk_id(), leaves: readable.leaves() })
    }

    /// Returns the average size of a readable partition's rows in bytes, or 0 if it has none.
    pub(crate) fn mean_row_bytes(&self, partition: PartitionId) -> usize {
        self.readable(partition).map_or(0, Partition::mean_row_bytes) as usize
    }

    /// Returns the index of a key's Merkle leaf within its partition.
    pub fn leaf_of(&self, hashed_key: &HashedKey) -> u32 {
        hashed_key.leaf(self.leaf_bits)
    }

    /// Returns the number of Merkle leaves per partition.
    pub const fn leaves_per_partition(&self) -> u32 {
        1 << self.leaf_bits
    }

    /// Returns one Merkle leaf of a readable partition.
    pub fn leaf(&self, partition: PartitionId, number: u32) -> Option<Leaf> {
        self.readable(partition).map(|readable| readable.leaf(number))
    }

    /// Returns the digest of the Merkle leaf that contains `hash`, including staged writes, if this node owns the leaf
    /// and its replica counts toward quorums.
    pub fn eligible_leaf_digest(&self, hash: KeyHash) -> Option<u128> {
        let owned = self.owned(PartitionId::from_hash(hash, self.depth))?;
        let number = gramme_merkle::leaf_of(hash.0 << self.depth, self.leaf_bits);
        owned.check_eligible().is_ok().then(|| owned.leaf(number).sum)
    }

    /// Returns the digest of a key's Merkle leaf, if this node owns it and it is as it was at the partition's `change_count`.
    pub(crate) fn unchanged_leaf_digest(&self, hashed_key: &HashedKey, change_count: u64) -> Option<u128> {
        let owned = self.owned(hashed_key.partition)?;
        let leaf = self.leaf_of(hashed_key);
        owned.is_leaf_unchanged(leaf, Some((owned.disk_id(), change_count))).then(|| owned.leaf(leaf).sum)
    }

    /// Returns a time after which no CRDT key with `hash` has changed on this node.
    pub fn unchanged_since(&self, hash: KeyHash) -> Instant {
        self.recent_changes.unchanged_since(hash)
    }

    /// Returns the totals of the hints held for each target node.
    pub const fn hint_backlogs(&self) -> &BTreeMap<NodeId, HintBacklog> {
        self.hints.hint_backlogs()
    }

    /// Returns `true` if this node owns the key and has seen its version `dot`, even if it has since been overwritten.
    ///
    /// For a strict key, this includes all versions of retired actors. Ballots order its versions, not contexts.
    fn has_seen(&self, hashed_key: &HashedKey, dot: Dot) -> bool {
        self.owned(hashed_key.partition).is_some_and(|owned| match hashed_key.key.is_strict() {
            true => owned.seen().is_settled(dot),
            false => owned.has_seen(dot),
        })
    }

    /// Returns `true` if the shard cannot accept another write of this priority, because too many are waiting
    /// for a disk read or a commit.
    pub fn is_full(&self, cx: &StepContext, priority: Priority) -> bool {
        let (writes, bytes) = self.cache.queued_writes();
        cx.commits.is_full(&cx.limits, priority, writes, bytes)
            || priority == Priority::Background && self.is_over_pin_limit(cx)
    }

    /// Returns `true` if there is enough memory to stage a foreground write to a key whose state is `old`.
    pub fn can_stage(&self, cx: &StepContext, old: &CachedObject) -> bool {
        let pins_collection = old.stored.has_layers() && old.staged.is_none();
        !(cx.commits.is_over_hard_limit(&cx.limits) || pins_collection && self.is_over_pin_limit(cx))
    }

    /// Returns `true` if staged writes keep too many collections in memory. Cached collections alone never reach the limit.
    fn is_over_pin_limit(&self, cx: &StepContext) -> bool {
        self.cache.excess_pinned_bytes() > 2 * cx.limits.staged_bytes.max(cx.limits.collection_bytes as u64)
    }

    /// Returns `true` if too many requests are waiting for a load, scan or commit to accept another.
    pub fn is_overloaded(&self, cx: &StepContext) -> bool {
        self.cache.queued() + cx.commits.waiter_count() + self.scans.len() >= cx.limits.pending_reads
    }

    /// Returns the newest state of a key that is staged or was loaded in this step. For other keys, it may return `None`.
    pub fn cached(&self, hashed_key: &HashedKey) -> Option<&CachedObject> {
        self.cache.cached(hashed_key)
    }

    /// Returns the durable state of a small, cached key, at a lower cost than [`Self::load_for_request`].
    pub fn read_packed(&mut self, cx: &mut StepContext, hashed_key: &HashedKey) -> Option<Object> {
        let object = self.cache.read_packed(hashed_key)?;
        cx.stats.object_cache_hits += 1;
        Some(object)
    }

    /// Loads a key for the rest of this step if that needs no disk read, and returns its newest state.
    pub fn load_if_cached(&mut self, hashed_key: &HashedKey) -> Option<&CachedObject> {
        self.cache.decode(hashed_key);
        self.cache.cached(hashed_key)
    }

    /// Returns `true` if a key's newest state is not durable yet, so that a crash could undo it.
    pub fn is_staged(&self, cx: &StepContext, hashed_key: &HashedKey) -> bool {
        self.cache.pending(hashed_key).is_some_and(|cached| cached.is_staged(cx))
            || self.pages.contains(hashed_key)
    }

    /// Returns the longest disk read since the previous call, including unfinished ones, in microseconds.
    pub fn take_read_latency(&mut self, now: Instant) -> u64 {
        let load_us = self.cache.oldest_load().map_or(0, |started_at| now.since(started_at));
        let scan_us = self.scans.values().map(|scan| scan.latency_us(now)).max().unwrap_or(0);
        std::mem::take(&mut self.longest_read_us).max(load_us).max(scan_us)
    }

    // Events.

    /// Handles the result of loading a row, and runs or fails the operations that were waiting for it.
    pub fn on_loaded(
        &mut self,
        cx: &mut StepContext,
        load: u64,
        result: Result<Option<StoredObject>, LoadFailed>,
    ) {
        let Some((hashed_key, started_at, first, others)) = self.cache.finish_load(load) else {
            return debug_panic!("a load finished twice");
        };
        let hashed_key = self.with_current_partition(hashed_key);
        let is_foreground = std::iter::once(&first).chain(&others).any(KeyOp::is_foreground);
        let latency_us = cx.now.monotonic.since(started_at);
        self.longest_read_us = self.longest_read_us.max(latency_us);
        if is_foreground {
            cx.budget.throttle.record_latency(latency_us);
        }
        let operations = std::iter::once(first).chain(others);
        match result.and_then(|stored| decode_cached(stored.unwrap_or_default())) {
            Ok(cached) => {
                self.cache.insert(&hashed_key, cached, is_foreground);
                for operation in operations {
                    self.execute(cx, &hashed_key, operation);
                }
            }
            Err(LoadFailed) => {
                cx.stats.storage_read_errors += 1;
                for operation in operations {
                    self.fail(cx, &hashed_key, operation);
                }
            }
        }
    }

    /// Queues the result of a disk range scan for the operation that is waiting for it.
    pub fn on_scanned(&mut self, cx: &mut StepContext, scan: u64, result: Result<ScanPage, LoadFailed>) {
        if let Some(pending) = self.scans.remove(&scan) {
            self.longest_read_us = self.longest_read_us.max(pending.latency_us(cx.now.monotonic));
            cx.completions.push_back(Completion::Scanned { scanner: pending.scanner, result });
        }
    }

    /// Records which write batches have been written and which have been synced to disk, and resumes the
    /// operations that were waiting for them.
    pub fn on_committed(&mut self, cx: &mut StepContext, written: BatchSeq, synced: BatchSeq) {
        cx.on_committed(written, synced);
        self.release_durable_pages(cx);
        while let Some(waiter) = cx.commits.next_ready() {
            match waiter {
                CommitWaiter::Read(reader, hashed_key, snapshot) => {
                    cx.completions.push_back(Completion::Read { reader, hashed_key, result: Ok(snapshot) });
                }
                CommitWaiter::ReadHint(read, cached) => self.add_hint(cx, read, Ok(cached)),
                CommitWaiter::Write(writer, status, rejection) => {
                    cx.notify_with(writer, status, rejection);
                }
                CommitWaiter::CacheEntry(hashed_key, sequence) => {
                    // A scan of a key group does not wait for staged batches. If staging notified the watches, one
                    // that started just afterwards would miss the change.
                    if !planted!(WakeAtStage) {
                        self.watched.notify(cx, hashed_key.hash);
                    }
                    self.cache.mark_durable(hashed_key, sequence);
                }
                CommitWaiter::ReadIndex(read, rows) => cx.out.push(Effect::ReadIndex { read, rows: *rows }),
                CommitWaiter::Scan(scan, rows, after, limit, priority) => {
                    cx.out.push(Effect::Scan { scan, rows, after, limit, priority });
                }
            }
        }
    }

    /// Returns `true` once if the object cache has grown so much that [`Self::balance_caches`] must be called.
    pub const fn take_cache_growth(&mut self) -> bool {
        self.cache.take_pool_growth()
    }

    /// Makes room for large collections in the object caches of all the node's shards, from their next [`Self::end_step`].
    pub fn balance_caches<'a>(cx: &StepContext, stores: impl Iterator<Item = &'a mut Self>) {
        let mut caches: Vec<_> = stores.map(|store| &mut store.cache).collect();
        ObjectCache::balance_pool(&mut caches, cx.cache_memory_bytes(), cx.now.monotonic);
    }

    /// Evicts unused objects that exceed the object cache's limit, after the shard has finished handling an
    /// input.
    pub fn end_step(&mut self, cx: &mut StepContext) {
        self.cache.evict(cx.cache_memory_bytes().saturating_sub(self.missed_keys_bytes));
        cx.stats.object_cache_bytes = self.cache.bytes();
        let count_all = || {
            let readable = self.partitions.values().filter(|entry| entry.role() != Role::Dropping);
            readable.map(|entry| entry.total().count).sum::<u64>()
        };
        // Check only small rings: with thousands of partitions, this would dominate each step.
        debug_assert!(
            self.depth > 6 || self.counts.keys == count_all(),
            "the key count does not match the partitions"
        );
    }

    // Requests.

    pub(crate) fn read(&mut self, cx: &mut StepContext, hashed_key: &HashedKey, reader: ReadWaiter) {
        self.submit(cx, hashed_key, KeyOp::Read(reader));
    }

    /// Reads and merges all hints for a key whose partition this node does not own, including hints for
    /// former owners.
    pub(crate) fn read_hints(&mut self, cx: &mut StepContext, hashed_key: &HashedKey, reader: ReadWaiter) {
        let namespaces: Vec<Namespace> =
            self.hints.hint_backlogs().keys().copied().map(Namespace::Hints).collect();
        let Some(read) = self.hints.start_read(hashed_key, &reader, namespaces.len()) else {
            let result = Ok(ObjectSnapshot::from_cached(CachedObject::from_object(Object::new())));
            return cx.completions.push_back(Completion::Read {
                reader,
                hashed_key: hashed_key.clone(),
                result,
            });
        };
        for namespace in namespaces {
            self.submit(cx, &HashedKey { namespace, ..hashed_key.clone() }, KeyOp::ReadHint(read));
        }
    }

    fn add_hint(&mut self, cx: &mut StepContext, read: u64, result: Result<CachedObject, LoadFailed>) {
        if let Some((reader, hashed_key, result)) = self.hints.add(read, result, &cx.limits) {
            cx.completions.push_back(Completion::Read {
                reader,
                hashed_key,
                result: result.map(ObjectSnapshot::from_cached),
            });
        }
    }

    /// Loads the key of a request that this node coordinates.
    pub fn load_for_request(&mut self, cx: &mut StepContext, hashed_key: &HashedKey, request: RequestId) {
        self.submit(cx, hashed_key, KeyOp::Coordinate(request));
    }

    /// Starts a scan of the next page of `rows` after the key `after`.
    ///
    /// A scan of a partition range or of keys includes the writes that are currently staged, because they may be about
    /// to be acknowledged.
    pub fn scan(
        &mut self,
        cx: &mut StepContext,
        rows: ScanRange,
        after: Option<HashedKey>,
        scanner: ScanWaiter,
    ) {
        self.next_scan += 1;
        let scan = self.next_scan;
        let limit = scanner.row_limit();
        let priority = scanner.priority();
        let reads = match &rows {
            ScanRange::Keys(keys) => READS_PER_SCAN.max(keys.len() as u64),
            _ => READS_PER_SCAN,
        };
        self.scans.insert(scan, PendingScan { scanner, reads, started_at: cx.now.monotonic });
        let staged = cx.barrier(DurabilityLevel::Written);
        match !matches!(rows, ScanRange::Range { .. } | ScanRange::Keys(_))
            || cx.commits.is_durable(staged, DurabilityLevel::Written)
        {
            true => cx.out.push(Effect::Scan { scan, rows, after, limit, priority }),
            false => cx.commits.wait(
                staged,
                DurabilityLevel::Written,
                CommitWaiter::Scan(scan, rows, after, limit, priority),
            ),
        }
    }

    /// Issues the dot for a new write to a partition, as an owner or as a fallback for unreachable owners.
    pub fn next_dot(&mut self, cx: &mut StepContext, partition: PartitionId) -> Dot {
        match self.owned_mut(partition) {
            Some(owned) => owned.next_dot(),
            None => self.hints.next_dot(cx, partition),
        }
    }

    /// Releases a partition's most recently issued dot because nothing was written.
    ///
    /// A gap in the dots would block tombstone GC of later contexts.
    pub fn release_dot(&mut self, partition: PartitionId) {
        match self.owned_mut(partition) {
            Some(owned) => owned.release_dot(),
            None => self.hints.release_dot(partition),
        }
    }

    /// Records the current actor epoch of another owner of a partition, as reported in its reply.
    pub(crate) fn record_actor_epoch(
        &mut self,
        partition: PartitionId,
        node: NodeId,
        actor_epoch: ActorEpoch,
    ) {
        if let Some(owned) = self.owned_mut(partition) {
            owned.record_actor_epoch(node, actor_epoch);
        }
    }

    /// Recomputes the partition of `hashed_key`, which may have been split since the key was hashed.
    fn with_current_partition(&self, hashed_key: HashedKey) -> HashedKey {
        HashedKey { partition: PartitionId::from_hash(hashed_key.hash, self.depth), ..hashed_key }
    }

    /// Runs an operation on a key's object, immediately if the object is cached and otherwise once it is
    /// loaded.
    fn submit(&mut self, cx: &mut StepContext, hashed_key: &HashedKey, operation: KeyOp) {
        self.cache_staged_row(cx, hashed_key);
        let is_foreground = operation.is_foreground();
        let lookup = self.cache.get_or_queue(cx.now.monotonic, hashed_key, operation);
        cx.stats.object_cache_hits += u64::from(is_foreground && lookup.is_ok());
        cx.stats.object_cache_misses += u64::from(is_foreground && lookup.is_err());
        match lookup {
            Ok(operation) if hashed_key.partition.depth != self.depth => {
                self.execute(cx, &self.with_current_partition(hashed_key.clone()), operation);
            }
            Ok(operation) => self.execute(cx, hashed_key, operation),
            Err(Some(load)) => cx.out.push(Effect::Load { load, hashed_key: hashed_key.clone() }),
            Err(None) => {}
        }
    }

    fn execute(&mut self, cx: &mut StepContext, hashed_key: &HashedKey, operation: KeyOp) {
        match operation {
            KeyOp::Read(reader) => self.read_loaded(cx, hashed_key, ReadTarget::Reader(reader)),
            KeyOp::ReadHint(read) => self.read_loaded(cx, hashed_key, ReadTarget::HintRead(read)),
            KeyOp::Merge { incoming, write_options } => {
                self.merge_loaded(cx, hashed_key, *incoming, write_options);
            }
            KeyOp::Edit { write, base, write_options } => {
                self.edit_loaded(cx, hashed_key, *write, base, write_options);
            }
            KeyOp::Coordinate(put) => cx.completions.push_back(Completion::Loaded { put, result: Ok(()) }),
            KeyOp::Strict { reply_to, ballot, write } => {
                self.vote_loaded(cx, hashed_key, reply_to, ballot, write.map(|write| *write));
            }
            KeyOp::DeleteHint(head) => self.delete_hint_loaded(cx, hashed_key, &head),
            KeyOp::DropSuperseded { dots, successors, writer } => {
                self.drop_superseded_loaded(cx, hashed_key, &dots, &successors, writer);
            }
            KeyOp::Gc(by_clock) => self.gc_loaded(cx, hashed_key, by_clock),
            KeyOp::Purge { millis, is_lww } => self.purge_loaded(cx, hashed_key, millis, is_lww),
            KeyOp::PurgeCrdt(millis) => self.purge_crdt_loaded(cx, hashed_key, millis),
            KeyOp::Drop => self.drop_loaded(cx, hashed_key),
        }
    }

    /// Fails an operation whose key could not be loaded. A read error must never be reported as a missing
    /// key.
    fn fail(&mut self, cx: &mut StepContext, hashed_key: &HashedKey, operation: KeyOp) {
        match operation {
            KeyOp::Read(reader) => {
                let hashed_key = hashed_key.clone();
                cx.completions.push_back(Completion::Read { reader, hashed_key, result: Err(LoadFailed) });
            }
            KeyOp::ReadHint(read) => self.add_hint(cx, read, Err(LoadFailed)),
            KeyOp::Merge { write_options: WriteOptions { writer, .. }, .. }
            | KeyOp::Edit { write_options: WriteOptions { writer, .. }, .. }
            | KeyOp::DropSuperseded { writer, .. } => {
                cx.notify(writer, ReplicaStatus::DiskError);
            }
            KeyOp::Coordinate(put) => {
                cx.completions.push_back(Completion::Loaded { put, result: Err(LoadFailed) });
            }
            KeyOp::Strict { reply_to, ballot, .. } => {
                cx.notify(
                    strict::strict_waiter(reply_to, hashed_key.partition, ballot, None),
                    ReplicaStatus::DiskError,
                );
            }
            KeyOp::Gc(_) | KeyOp::Purge { .. } | KeyOp::PurgeCrdt(_) => {
                let leaf = self.leaf_of(hashed_key);
                self.retry_sweep(cx, hashed_key.partition, leaf);
            }
            // Hinted handoff and the deletion of the partition retry the operation.
            KeyOp::DeleteHint(_) | KeyOp::Drop => {}
        }
    }

    fn read_loaded(&mut self, cx: &mut StepContext, hashed_key: &HashedKey, target: ReadTarget) {
        let Some(cached) = self.cache.cached(hashed_key).cloned() else {
            debug_panic!("read a key that is not loaded");
            return self.fail(
                cx,
                hashed_key,
                match target {
                    ReadTarget::Reader(reader) => KeyOp::Read(reader),
                    ReadTarget::HintRead(read) => KeyOp::ReadHint(read),
                },
            );
        };
        let staged = cached.staged.filter(|&(sequence, level)| !cx.commits.is_durable(sequence, level));
        match (staged.filter(|_| !planted!(ReturnStaged)), target) {
            (Some((sequence, level)), ReadTarget::Reader(reader)) => {
                let snapshot = self.snapshot(hashed_key, cached, &reader);
                cx.commits.wait(sequence, level, CommitWaiter::Read(reader, hashed_key.clone(), snapshot));
            }
            (Some((sequence, level)), ReadTarget::HintRead(read)) => {
                cx.commits.wait(sequence, level, CommitWaiter::ReadHint(read, cached));
            }
            (None, ReadTarget::Reader(reader)) => {
                let snapshot = self.snapshot(hashed_key, cached, &reader);
                cx.completions.push_back(Completion::Read {
                    reader,
                    hashed_key: hashed_key.clone(),
                    result: Ok(snapshot),
                });
            }
            (None, ReadTarget::HintRead(read)) => self.add_hint(cx, read, Ok(cached)),
        }
    }

    /// Takes a snapshot of a key's state, including which of the versions that the reader queried were seen
    /// or superseded.
    fn snapshot(&self, hashed_key: &HashedKey, cached: CachedObject, reader: &ReadWaiter) -> ObjectSnapshot {
        let extras = reader.extras.as_deref().map(|requested| {
            let versions = cached.object.versions();
            let is_seen = |dot| self.has_seen(hashed_key, dot) || versions.context().covers(dot);
            let is_superseded = |dot: &Dot| is_seen(*dot) && !versions.is_live(*dot);
            let superseded = requested.dots.iter().copied().filter(is_superseded).collect();
            let owned = self.owned(hashed_key.partition);
            let seen = owned.map(|owned| owned.seen().intersection(&requested.session)).unwrap_or_default();
            Box::new(ReadReplyExtras { superseded, seen, ..ReadReplyExtras::default() })
        });
        ObjectSnapshot { extras, ..ObjectSnapshot::from_cached(cached) }
    }
}

/// The destination for the result of reading a key from the shard's store: a waiting requester, or a read
/// that merges several hints.
enum ReadTarget {
    Reader(ReadWaiter),
    /// A read that merges several hints, identified by its ID.
    HintRead(u64),
}

fn decode_cached(stored: StoredObject) -> Result<CachedObject, LoadFailed> {
    let object = match stored.is_empty() {
        true => Object::new(),
        false => stored.decode().map_err(|_| LoadFailed)?,
    };
    Ok(CachedObject { object: Arc::new(object), stored, digest: None, staged: None })
}
