//! Dead tenures that are being closed: no node writes under them any more (`docs/causality.md`, Forgetting).
//!
//! An owner lists them in the partition's record until it has seen all of their writes. Other members store them in a record
//! of their own, so that they refuse a late write that is to become a hint. That record is never deleted, since a message
//! may be arbitrarily late.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::LEAF_BITS;
use gramme_ring::PartitionId;
use gramme_step::{Cx, Instant, Level, Writer};
use gramme_vclock::{Actor, Dot};
use gramme_wire::peer::Class;

use super::Shard;
use super::record::CLOSED;

/// Partitions searched at once for tenures to close.
const SOME: usize = 64;

impl Shard {
    /// Those of `actors` under which this node still writes.
    pub fn alive(&self, partition: PartitionId, actors: &[Actor]) -> Vec<Actor> {
        let had = self.partitions.get(&partition).and_then(|had| had.tenure().actor);
        let ours = [had, self.hints.actor(partition)];
        actors.iter().copied().filter(|actor| ours.contains(&Some(*actor))).collect()
    }

    /// Records that these tenures are closed, and tells the writer.
    pub fn close(&mut self, cx: &mut Cx, partition: PartitionId, actors: &[Actor], writer: Writer) {
        let row = match self.partitions.get_mut(&partition).filter(|partition| partition.is_owned()) {
            Some(owned) => owned.close(actors).then(|| owned.record()),
            None => {
                let closed = self.closed.entry(partition).or_default();
                let before = closed.len();
                closed.extend(actors);
                (closed.len() > before).then(|| CLOSED.row_of(&partition, &closed.iter().copied().collect()))
            }
        };
        cx.commit_and_tell(row.into_iter().collect(), Level::Synced, writer);
    }

    /// Whether a write must be refused because its tenure is closed.
    pub(super) fn is_closed(&self, partition: PartitionId, dot: Dot) -> bool {
        match self.owned(partition) {
            Some(owned) => owned.is_closed(dot),
            // The partition may have been split since.
            None => (0..=LEAF_BITS - self.leaf_bits).any(|splits| {
                let closed = self.closed.get(&partition.before(splits));
                closed.is_some_and(|closed| closed.contains(&dot.actor))
            }),
        }
    }

    /// All writes of these tenures are here.
    pub fn finish(&mut self, cx: &mut Cx, partition: PartitionId, actors: &[Actor]) {
        if let Some(owned) = self.owned_mut(partition) {
            owned.finish(actors);
            let row = owned.record();
            cx.commit(vec![row], Level::Synced, Class::Background);
            self.reclaim.note_change(partition);
        }
    }

    /// The tenures that block reclaiming or are being closed, by partition. Searches `SOME` partitions from `from` on, and
    /// returns where to continue.
    pub fn obstructing(
        &self,
        now: Instant,
        from: Option<PartitionId>,
    ) -> (BTreeMap<PartitionId, BTreeSet<Actor>>, Option<PartitionId>) {
        let mut all: BTreeMap<PartitionId, BTreeSet<Actor>> = BTreeMap::new();
        let from = from.map_or(0, |from| from.prefix);
        for (id, owned) in self.partitions.iter_from(from).take(SOME).filter(|(_, had)| had.is_owned()) {
            let mut actors = self.reclaim.obstructing(*id, owned.seen(), now);
            actors.extend(owned.closing());
            actors.retain(|actor| !owned.is_known(*actor) && !owned.seen().is_finished(*actor));
            if !actors.is_empty() {
                all.insert(*id, actors);
            }
        }
        (all, self.partitions.iter_from(from).nth(SOME).map(|(id, _)| *id))
    }

    /// The partitions that have tenures to close.
    pub fn closing(&self) -> impl Iterator<Item = PartitionId> {
        let closing =
            self.partitions.iter().filter(|(_, had)| had.is_owned() && had.closing().next().is_some());
        closing.map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests {
    use gramme_step::check_golden;

    use super::*;

    #[test]
    fn golden() {
        let partition = PartitionId { prefix: 3, depth: 4 };
        let actors = vec![Actor(7), Actor(9)];
        let row = CLOSED.row_of(&partition, &actors);
        check_golden(&CLOSED, row, &actors, include_str!("../../tests/golden/closed-1.txt"));
    }
}
