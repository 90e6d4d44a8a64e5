//! Counters of the recovery mechanisms that a run exercised. A mechanism that never runs is not tested.

use std::fmt;

use crate::upgrade_stats::UpgradeStats;

/// Counters of how often each recovery mechanism ran.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryStats {
    /// The number of writes that at least one fallback acknowledged.
    pub fallback_writes: u64,
    /// The number of writes that only fallbacks acknowledged.
    pub fallback_only_writes: u64,
    /// The number of writes with one acknowledgment at nodes that have provisional replicas.
    pub provisional_writes: u64,
    /// The number of hints delivered.
    pub hints_delivered: u64,
    /// The number of key ranges compared by anti-entropy.
    pub exchanges: u64,
    /// The number of objects transferred by anti-entropy.
    pub objects_transferred: u64,
    /// The number of times that a node finished recovering from a data loss.
    pub recoveries: u64,
    /// The number of keys whose tombstones or contexts were garbage-collected.
    pub keys_collected: u64,
    /// The number of actors retired.
    pub actors_retired: u64,
    /// The number of versions dropped because another replica reported them as superseded.
    pub versions_dropped: u64,
    /// The number of full syncs during which a version arrived late.
    pub late_full_syncs: u64,
    /// The number of partitions in which corrupt rows were dropped.
    pub corrupt_partitions: u64,
    /// The number of expired values purged.
    pub purged: u64,
    /// The number of layouts decided.
    pub layouts: u64,
    /// The number of layouts that changed the replication factor.
    pub replica_count_changes: u64,
    /// The number of times that all partitions were split.
    pub splits: u64,
    /// The number of partitions that former owners dropped after a transfer.
    pub dropped: u64,
    /// The number of members removed.
    pub removed: u64,
    /// The number of gets and puts that restarted because the owners changed.
    pub restarted: u64,
    /// The number of requests that reached a node before the layout that they refer to.
    pub deferred: u64,
    /// The number of routed puts that were checked and found to be linearizable.
    pub linearized: u64,
    /// The number of races that were checked during a planned restart.
    pub restart_races: u64,
    /// The number of races that were checked while a link was broken.
    pub broken_link_races: u64,
    /// The number of races that were checked while the layout moved their key's coordinator.
    pub layout_races: u64,
    /// The number of races with zone coordinators that were checked while all nodes of the clients' site restarted.
    pub site_races: u64,
    /// The number of races that were checked while both nodes of the clients' site crashed in turn.
    pub site_crash_races: u64,
    /// The number of requests in the availability phase that had to succeed promptly, and did.
    pub prompt_requests: u64,
    /// The number of strict keys that were used.
    pub strict_keys: u64,
    /// The number of operations on strict keys that were checked and found to be linearizable.
    pub strict_linearized: u64,
    /// The number of operations on strict keys that were not checked because a fault had voided the guarantee.
    pub strict_exempt: u64,
    /// The number of strict keys for which the search for a linearization gave up.
    pub strict_undecided: u64,
    /// The number of times that the result of a complete index query was compared with the value of a key.
    pub index_claims: u64,
    /// The number of times that a node found a missing index row, and built the index again.
    pub indexes_repaired: u64,
    /// The events of rolling upgrades.
    pub upgrades: UpgradeStats,
}

impl RecoveryStats {
    /// Adds the counts of another run.
    pub const fn add(&mut self, other: &Self) {
        self.fallback_writes += other.fallback_writes;
        self.fallback_only_writes += other.fallback_only_writes;
        self.provisional_writes += other.provisional_writes;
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
        self.linearized += other.linearized;
        self.restart_races += other.restart_races;
        self.broken_link_races += other.broken_link_races;
        self.layout_races += other.layout_races;
        self.site_races += other.site_races;
        self.site_crash_races += other.site_crash_races;
        self.prompt_requests += other.prompt_requests;
        self.strict_keys += other.strict_keys;
        self.strict_linearized += other.strict_linearized;
        self.strict_exempt += other.strict_exempt;
        self.strict_undecided += other.strict_undecided;
        self.index_claims += other.index_claims;
        self.indexes_repaired += other.indexes_repaired;
        self.upgrades.add(&other.upgrades);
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
        let Self { strict_keys, strict_linearized, strict_exempt, strict_undecided, .. } = self;
        write!(
            f,
            "{fallback_writes} writes acknowledged by fallbacks, {fallback_only_writes} by fallbacks \
             only; {hints_delivered} hints delivered; {exchanges} ranges compared, \
             {objects_transferred} objects transferred; {recoveries} nodes recovered from data loss; \
             {keys_collected} keys garbage-collected, {actors_retired} actors retired, \
             {versions_dropped} superseded versions dropped, {late_full_syncs} full syncs with late \
             versions; {corrupt_partitions} corrupt partitions repaired, {purged} expired values \
             purged; {layouts} layouts decided, {replica_count_changes} changes of N, {splits} splits, \
             {dropped} partitions transferred, {removed} members removed; {restarted} requests \
             restarted and {deferred} deferred by layout changes; {} routed puts linearized, \
             including {} races with a restart, {} with a broken link, {} with a layout change and {} at a site; \
             {strict_linearized} strict operations linearized and {strict_exempt} exempt, \
             {strict_undecided} of {strict_keys} strict keys undecided; {} keys compared with index queries, \
             {} indexes repaired; {} requests succeeded promptly as required; {} provisional writes; {}",
            self.linearized,
            self.restart_races,
            self.broken_link_races,
            self.layout_races,
            self.site_races + self.site_crash_races,
            self.index_claims,
            self.indexes_repaired,
            self.prompt_requests,
            self.provisional_writes,
            self.upgrades
        )
    }
}
