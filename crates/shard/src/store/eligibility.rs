//! Which partitions count towards R and W, and what changes that: a start, a proof, a loss, and the end of amnesia.

use gramme_base::planted;
use gramme_quorum::Tenure;
use gramme_ring::PartitionId;
use gramme_step::{Change, Cx, Level};
use gramme_vclock::Actor;
use gramme_wire::peer::Class;

use super::Shard;
use super::partition::{Fresh, Partition, Uncounted};
use super::record::{Loss, Role};

impl Shard {
    /// Whether this node's copy of a partition counts towards R and W. Its hints count if all partitions that it owns do,
    /// since a disk that lost data of a partition may have lost hints.
    pub fn counts(&self, partition: PartitionId) -> Result<(), Uncounted> {
        let own = self.owned(partition).map(Partition::counts);
        let any = || self.uncounted.or(self.uncounted_elsewhere);
        let counts = own.unwrap_or_else(|| any().map_or(Ok(()), Err));
        if planted!(CountAmnesiac) { Ok(()) } else { counts }
    }

    /// Why the first uncounted partition of this lane does not count, if there is one.
    pub const fn first_uncounted(&self) -> Option<Uncounted> {
        self.uncounted
    }

    /// Notes why a partition of another lane does not count. Hints count only if all of the node's partitions do.
    pub const fn note_uncounted_elsewhere(&mut self, why: Option<Uncounted>) {
        self.uncounted_elsewhere = why;
    }

    /// Whether all partitions count.
    pub const fn all_count(&self) -> bool {
        self.uncounted.is_none()
    }

    /// Partitions that do not count.
    pub fn uncounted(&self) -> impl Iterator<Item = PartitionId> {
        let uncounted = self.partitions.iter().filter(|(_, had)| had.is_owned() && had.counts().is_err());
        uncounted.map(|(id, _)| *id)
    }

    pub fn all_proven(&self) -> bool {
        self.partitions.values().filter(|had| had.is_owned()).all(Partition::is_proven)
    }

    /// The partitions that may lack acknowledged writes.
    pub fn amnesiac(&self) -> impl Iterator<Item = PartitionId> {
        let amnesiac = self.partitions.iter().filter(|(_, had)| had.is_owned() && had.is_amnesiac());
        amnesiac.map(|(id, _)| *id)
    }

    /// Number of keys in an owned partition.
    pub fn keys_of(&self, partition: PartitionId) -> u64 {
        self.owned(partition).map_or(0, |owned| owned.total().count)
    }

    /// Data was lost: no partition counts any more. `boot` is later than any earlier start and tenure. Returns the rows to store.
    pub fn lose(&mut self, cx: &mut Cx, boot: u64) -> Vec<Change> {
        (cx.boot, self.born) = (boot, boot);
        // If memory was rolled back with the disk, the old actors would mint the same dots again.
        self.hints.forget_actors();
        self.tenure = Tenure { actor: Some(Actor(cx.random())), born: cx.boot };
        self.lost = Loss::Votes;
        let lose = |owned: &mut Partition| {
            owned.lose(Fresh { actor: Actor(cx.random()), life: cx.random(), born: boot });
            owned.record()
        };
        let rows = self.partitions.values_mut().map(lose).collect();
        self.count_uncounted(cx);
        rows
    }

    /// Lets amnesiac partitions count again. The log has their merged writes before this record.
    pub fn remember(&mut self, cx: &mut Cx, partitions: &[PartitionId]) {
        let rows: Vec<Change> =
            partitions.iter().filter_map(|id| Some(self.owned_mut(*id)?.remember())).collect();
        cx.commit(rows, Level::Synced, Class::Foreground);
        self.count_uncounted(cx);
    }

    /// Marks the partitions that are proven.
    pub fn prove(&mut self, cx: &mut Cx, is_proven: impl Fn(PartitionId) -> bool) {
        for (id, owned) in self.partitions.iter_mut().filter(|(_, had)| had.is_owned() && !had.is_proven()) {
            if is_proven(*id) {
                owned.prove();
            }
        }
        self.count_uncounted(cx);
    }

    /// Begins to count. Returns the rows of a start: each partition's record, with its new tenure.
    pub fn begin_counting(&mut self, cx: &mut Cx) -> Vec<Change> {
        let shown = || self.partitions.values().filter(|had| had.role() != Role::Dropping);
        cx.stats.keys = shown().map(|had| had.total().count).sum();
        self.add_bytes(cx, shown().map(Partition::bytes).sum());
        self.count_uncounted(cx);
        self.partitions.values_mut().map(Partition::record).collect()
    }

    /// Adds to the size of all objects. While the sizes of split halves are guesses, their sum may be negative.
    pub(super) fn add_bytes(&mut self, cx: &mut Cx, more: i64) {
        self.bytes += more;
        cx.stats.object_bytes = self.bytes.max(0).cast_unsigned();
    }

    pub(super) fn count_uncounted(&mut self, cx: &mut Cx) {
        let owned = || self.partitions.values().filter(|had| had.is_owned());
        self.uncounted = owned().find_map(|owned| owned.counts().err());
        let count = |of: fn(&Partition) -> bool| owned().filter(|owned| of(owned)).count() as u64;
        cx.stats.amnesiac_partitions = count(Partition::is_amnesiac);
        cx.stats.unproven_partitions = count(|owned| !owned.is_proven());
    }
}
