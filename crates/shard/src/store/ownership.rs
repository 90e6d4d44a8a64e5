//! The partitions on this node: those that it owns, and those that it owned before.
//!
//! A gained partition starts empty, with a new tenure, and takes writes at once. Data of the other owners is copied in the
//! background. A lost partition takes no more writes. It is dropped once the owners have all of its data.
//!
//! Dropping makes any earlier mistake permanent, and adds a subtle risk. Another replica may pull from this copy, and then
//! take over its seen-set. If rows were dropped during the pull, the replica would treat versions that it never received as
//! replaced. So this copy first gets a new disk life and an empty seen-set, and is hidden from other nodes. That is durable
//! before any row is dropped.

use gramme_api::{Place, is_within};
use gramme_base::planted;
use gramme_ring::{Layout, NodeId, PartitionId};
use gramme_step::{Change, Cx, Entry, Level, News, Ready, Rows, Scanner};
use gramme_vclock::Actor;
use gramme_wire::peer::Class;

use super::Shard;
use super::partition::{Fresh, Partition};
use super::record::{Loss, Role};

impl Shard {
    /// A partition that other nodes may read: an owned one, or one that is not being dropped yet.
    pub(super) fn shown(&self, partition: PartitionId) -> Option<&Partition> {
        self.partitions.get(&partition).filter(|had| had.role() != Role::Dropping || planted!(ShowDropping))
    }

    /// Whether this node has a partition that it may show to others.
    pub fn shows(&self, partition: PartitionId) -> bool {
        self.shown(partition).is_some()
    }

    /// The partitions whose rows may be shown to others.
    pub fn all_shown(&self) -> impl Iterator<Item = PartitionId> {
        self.partitions.iter().filter(|(_, had)| had.role() != Role::Dropping).map(|(id, _)| *id)
    }

    /// The partitions that this node no longer owns, and has not begun to drop.
    pub fn left(&self) -> impl Iterator<Item = PartitionId> {
        self.of_role(Role::Former)
    }

    /// Whether this node has data of a partition that it no longer owns.
    pub fn has_left(&self, partition: PartitionId) -> bool {
        self.partitions.get(&partition).is_some_and(|had| !had.is_owned())
    }

    fn of_role(&self, role: Role) -> impl Iterator<Item = PartitionId> {
        self.partitions.iter().filter(move |(_, had)| had.role() == role).map(|(id, _)| *id)
    }

    /// Whether this node holds data for others: former partitions, hints, or hints that are about to be stored.
    pub fn has_foreign(&self) -> bool {
        let keeps = !self.hints.backlogs().is_empty() || self.overlay.is_loading_hints();
        keeps || self.partitions.values().any(|had| !had.is_owned())
    }

    /// Whether this node may have lost a vote on the next layout.
    pub const fn has_lost_votes(&self) -> bool {
        matches!(self.lost, Loss::Votes)
    }

    /// Whether this directory has ever lost data.
    pub const fn has_ever_lost(&self) -> bool {
        !matches!(self.lost, Loss::Nothing)
    }

    /// No lost vote was on the next layout, or on a later one.
    pub const fn regain_votes(&mut self) {
        self.lost = Loss::Data;
    }

    /// Birth of the youngest tenure.
    pub const fn born(&self) -> u64 {
        self.born
    }

    /// Applies a later layout: begins the partitions that this node gains, and stops writes to those that it loses. Returns the rows
    /// to store in one batch with the layout, so that all later changes follow it in the log.
    pub fn take_layout(&mut self, cx: &mut Cx, layout: &Layout, changed: &[PartitionId]) -> Vec<Change> {
        let me = cx.me();
        changed.iter().for_each(|partition| self.hints.forget_actor(*partition));
        let mut rows = self.split(cx, layout);
        let part = cx.part;
        for partition in layout.partitions().filter(|partition| is_within(*partition, part)) {
            let is_owned = layout.is_holder(partition, me);
            match self.partitions.get_mut(&partition) {
                Some(had) if is_owned && had.role() != Role::Dropping => {
                    rows.extend(had.become_role(Role::Owner).then(|| had.record()));
                }
                Some(had) if !is_owned && had.is_owned() => {
                    had.become_role(Role::Former);
                    rows.push(had.record());
                }
                None if is_owned => rows.push(self.begin(cx, partition)),
                _ => {}
            }
            if changed.binary_search(&partition).is_err() {
                // Its owners' reports remain valid.
                continue;
            }
            if let Some(owned) = self.owned_mut(partition) {
                owned.forget_others(|node| layout.is_holder(partition, node));
                let others: Vec<NodeId> = layout.holders_but(partition, me).collect();
                self.reclaim.set_others(partition, Some(others));
            } else {
                self.reclaim.set_others(partition, None);
            }
        }
        self.count_uncounted(cx);
        rows
    }

    /// Creates an empty partition. Returns the row to store.
    fn begin(&mut self, cx: &mut Cx, partition: PartitionId) -> Change {
        let fresh = self.fresh(cx);
        let mut begun = Partition::new(partition, self.leaf_bits, fresh);
        if self.has_lost_votes() {
            // The layout may predate the loss. This node may have owned the partition, and acknowledged writes that no other
            // node has.
            begun.doubt();
        }
        let row = begun.record();
        self.partitions.insert(partition, begun);
        row
    }

    /// A new tenure, younger than any that this start has begun before.
    pub(super) fn fresh(&mut self, cx: &mut Cx) -> Fresh {
        self.born = (self.born + 1).max(cx.boot);
        Fresh { actor: Actor(cx.random()), life: cx.random(), born: self.born }
    }

    /// Begins to drop a former partition, once the owners have all of its data.
    pub fn begin_dropping(&mut self, cx: &mut Cx, partition: PartitionId) {
        let life = cx.random();
        let had = self.partitions.get_mut(&partition).filter(|had| had.role() == Role::Former);
        let Some(had) = had else { return };
        let (row, keys, bytes) = (had.begin_dropping(life), had.total().count, had.bytes());
        cx.commit(vec![row], Level::Synced, Class::Background);
        cx.stats.keys -= keys;
        self.add_bytes(cx, -bytes);
    }

    /// A partition whose rows are to be dropped.
    pub fn next_to_drop(&self) -> Option<PartitionId> {
        self.of_role(Role::Dropping).next()
    }

    /// Reads rows of a partition that is being dropped, once everything staged is written. That includes late writes, and
    /// the removal of the rows that were read before.
    pub fn scan_dropped(&mut self, cx: &mut Cx, partition: PartitionId, after: Option<Place>) {
        let (first, last) = partition.range();
        self.scan(cx, Rows::Range { partition, first, last }, after, Scanner::Dropping(partition));
    }

    /// Deletes a row of a partition that is being dropped.
    pub fn drop_row(&mut self, cx: &mut Cx, place: &Place) {
        self.with(cx, place, super::Operation::Drop);
    }

    pub(super) fn drop_ready(&mut self, cx: &mut Cx, place: &Place) {
        if let Some(old) = self.overlay.ready(place).cloned() {
            self.drop_state(cx, place, &old);
        }
    }

    /// Deletes a row that cannot be read. Its digest is unknown, so the leaf is corrected after the last row.
    pub(super) fn drop_unread(&mut self, cx: &mut Cx, place: &Place) {
        cx.commit(vec![Change::Removed { place: place.clone() }], Level::Written, Class::Background);
    }

    fn drop_state(&mut self, cx: &mut Cx, place: &Place, old: &Ready) {
        let had = self.partitions.get_mut(&place.partition).filter(|had| had.role() == Role::Dropping);
        let Some(had) = had.filter(|_| !old.stored.is_empty()) else { return };
        let entries = (old.entry(&place.key), Entry::default());
        let with = vec![had.replace(place, entries), had.next_entry(News::new())];
        self.remove(cx, place, old, with);
    }

    /// Removes a partition whose rows have all been dropped. If this node owns it again by now, the partition starts empty.
    pub fn end_dropping(&mut self, cx: &mut Cx, layout: &Layout, partition: PartitionId) {
        let Some(had) = self.partitions.remove(&partition) else { return };
        cx.stats.partitions_dropped += 1;
        let mut rows = had.emptied();
        if layout.is_holder(partition, cx.me()) {
            rows.push(self.begin(cx, partition));
            let others = layout.holders_but(partition, cx.me()).collect();
            self.reclaim.set_others(partition, Some(others));
        }
        cx.commit(rows, Level::Synced, Class::Background);
        self.count_uncounted(cx);
    }
}
