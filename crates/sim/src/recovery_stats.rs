//! Counts how the cluster recovered from faults. A run without any recovery does not test it.

use std::fmt;

/// How often each kind of recovery happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryStats {
    /// Writes that fallbacks acknowledged, too.
    pub fallback_writes: u64,
    /// Writes that only fallbacks acknowledged.
    pub fallback_only_writes: u64,
    /// Hints that were delivered.
    pub hints_delivered: u64,
    /// Ranges of keys that exchanges compared.
    pub exchanges: u64,
    /// Objects that exchanges transferred.
    pub objects_transferred: u64,
    /// Nodes that lost data, and count again.
    pub recoveries: u64,
    /// Keys whose tombstones or contexts were removed.
    pub keys_collected: u64,
    /// Dead tenures that were closed.
    pub actors_retired: u64,
    /// Versions that were dropped because another replica had seen them replaced.
    pub versions_dropped: u64,
    /// Pulls in which a version arrived late.
    pub late_full_syncs: u64,
    /// Damaged rows that were dropped.
    pub corrupt_partitions: u64,
    /// Expired values that were dropped.
    pub purged: u64,
    /// Layouts that were decided.
    pub layouts: u64,
    /// Layouts that changed N.
    pub replica_count_changes: u64,
    /// Splits of all partitions.
    pub splits: u64,
    /// Partitions that were handed over and dropped.
    pub dropped: u64,
    /// Members that were removed.
    pub removed: u64,
    /// Gets and puts that began again because the owners had changed.
    pub restarted: u64,
    /// Requests that reached a node before the layout that they refer to.
    pub deferred: u64,
}

impl RecoveryStats {
    /// Adds the counts of another run.
    pub const fn add(&mut self, other: &Self) {
        self.fallback_writes += other.fallback_writes;
        self.fallback_only_writes += other.fallback_only_writes;
        self.hints_delivered += other.hints_delivered;
        self.exchanges += other.exchanges;
        self.objects_transferred += other.objects_transferred;
        self.recoveries += other.recoveries;
        self.keys_collected += other.keys_collected;
        self.actors_retired += other.actors_retired;
        self.versions_dropped += other.versions_dropped;
        self.late_full_syncs += other.late_full_syncs;
        self.corrupt_partitions += other.corrupt_partitions;
        self.purged += other.purged;
        self.layouts += other.layouts;
        self.replica_count_changes += other.replica_count_changes;
        self.splits += other.splits;
        self.dropped += other.dropped;
        self.restarted += other.restarted;
        self.removed += other.removed;
        self.deferred += other.deferred;
    }
}

impl fmt::Display for RecoveryStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            fallback_writes,
            fallback_only_writes,
            hints_delivered,
            exchanges,
            objects_transferred,
            recoveries,
            ..
        } = self;
        let Self {
            keys_collected,
            actors_retired,
            versions_dropped,
            late_full_syncs,
            corrupt_partitions,
            purged,
            ..
        } = self;
        let Self { layouts, replica_count_changes, splits, dropped, removed, restarted, deferred, .. } = self;
        write!(
            f,
            "{fallback_writes} writes acknowledged by fallbacks too, {fallback_only_writes} by them alone; {hints_delivered} hints delivered; \
             {exchanges} ranges compared, {objects_transferred} objects brought; {recoveries} nodes recovered lost data; \
             {keys_collected} keys dropped tombstones or contexts, {actors_retired} tenures closed, \
             {versions_dropped} replaced versions dropped, {late_full_syncs} pulls with late versions; {corrupt_partitions} damaged partitions mended, \
             {purged} expired values; {layouts} layouts decided, {replica_count_changes} with another N, {splits} splits, \
             {dropped} partitions handed over, {removed} members removed; {restarted} requests restarted and {deferred} \
             held back because of another layout"
        )
    }
}
