//! Counts how the cluster recovered from faults. A run without any recovery does not test it.

use std::fmt;

/// How often each kind of recovery happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Healed {
    /// Writes that fallbacks acknowledged, too.
    pub stood_in: u64,
    /// Writes that only fallbacks acknowledged.
    pub alone: u64,
    /// Hints that were delivered.
    pub handed_on: u64,
    /// Ranges of keys that exchanges compared.
    pub exchanges: u64,
    /// Objects that exchanges transferred.
    pub brought: u64,
    /// Nodes that lost data, and count again.
    pub remembered: u64,
    /// Keys whose tombstones or contexts were removed.
    pub forgotten: u64,
    /// Dead tenures that were closed.
    pub closed: u64,
    /// Versions that were dropped because another replica had seen them replaced.
    pub buried: u64,
    /// Pulls in which a version arrived late.
    pub late: u64,
    /// Damaged rows that were dropped.
    pub damaged: u64,
    /// Expired values that were dropped.
    pub purged: u64,
    /// Layouts that were decided.
    pub layouts: u64,
    /// Layouts that changed N.
    pub counts: u64,
    /// Splits of all partitions.
    pub splits: u64,
    /// Partitions that were handed over and dropped.
    pub dropped: u64,
    /// Members that were removed.
    pub removed: u64,
    /// Gets and puts that began again because the owners had changed.
    pub restarted: u64,
    /// Requests that reached a node before the layout that they refer to.
    pub early: u64,
}

impl Healed {
    /// Adds the counts of another run.
    pub const fn add(&mut self, other: &Self) {
        self.stood_in += other.stood_in;
        self.alone += other.alone;
        self.handed_on += other.handed_on;
        self.exchanges += other.exchanges;
        self.brought += other.brought;
        self.remembered += other.remembered;
        self.forgotten += other.forgotten;
        self.closed += other.closed;
        self.buried += other.buried;
        self.late += other.late;
        self.damaged += other.damaged;
        self.purged += other.purged;
        self.layouts += other.layouts;
        self.counts += other.counts;
        self.splits += other.splits;
        self.dropped += other.dropped;
        self.restarted += other.restarted;
        self.removed += other.removed;
        self.early += other.early;
    }
}

impl fmt::Display for Healed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { stood_in, alone, handed_on, exchanges, brought, remembered, .. } = self;
        let Self { forgotten, closed, buried, late, damaged, purged, .. } = self;
        let Self { layouts, counts, splits, dropped, removed, restarted, early, .. } = self;
        write!(
            f,
            "{stood_in} writes acknowledged by fallbacks too, {alone} by them alone; {handed_on} hints delivered; \
             {exchanges} ranges compared, {brought} objects brought; {remembered} nodes recovered lost data; \
             {forgotten} keys dropped tombstones or contexts, {closed} tenures closed, \
             {buried} replaced versions dropped, {late} pulls with late versions; {damaged} damaged partitions mended, \
             {purged} expired values; {layouts} layouts decided, {counts} with another N, {splits} splits, \
             {dropped} partitions handed over, {removed} members removed; {restarted} requests restarted and {early} \
             held back because of another layout"
        )
    }
}
