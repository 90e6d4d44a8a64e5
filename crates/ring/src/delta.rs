//! From one layout to the next: what is voted on.
//!
//! The whole layout of a large cluster is a megabyte, and usually little of it changes. So what voters decide on is a step:
//! the members, and which partitions begin to move, go on or go back. A node that has the layout before it computes the next
//! one from the step. Any other node is sent the whole layout.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::assignment::Entry;
use crate::layout::Held;
use crate::layout::{Rank, Roster};
use crate::{Layout, LayoutError, Member, NodeId};

/// What becomes of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Move {
    /// It begins to move to these owners.
    Begin(Vec<NodeId>),
    /// It goes on to its next stage.
    Next,
    /// It goes back.
    Abort,
    /// All partitions are cut in two. This must be the step's only move, of partition 0, and no partition may be moving.
    Split,
}

/// What makes the next layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The rank of the layout that it makes, one version after the layout that it follows.
    pub rank: Rank,
    /// N from now on.
    pub replicas: u8,
    /// The members from now on, if they change.
    pub roster: Option<Roster>,
    /// The moves of partitions, by prefix.
    pub moves: Vec<(u32, Move)>,
}

/// Why a step does not follow a layout. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StepError {
    /// It follows another layout.
    #[error("it follows another layout")]
    Base,
    /// A partition cannot do that from where it stands.
    #[error("partition {0:x} cannot do that from where it stands")]
    Move(u32),
    /// The result would not be a valid layout.
    #[error("the result is not a valid layout: {0}")]
    Layout(#[from] LayoutError),
}

impl Layout {
    /// A step from this layout that changes nothing yet.
    #[must_use]
    pub const fn step(&self) -> Step {
        Step { rank: self.rank.next(), replicas: self.replicas, roster: None, moves: Vec::new() }
    }

    /// The layout that a step makes of this one. O(partitions).
    ///
    /// # Errors
    /// [`StepError`] if it cannot follow.
    pub fn after(&self, step: &Step) -> Result<Self, StepError> {
        if step.rank != self.rank.next() {
            return Err(StepError::Base);
        }
        let mut next = self.clone();
        (next.rank, next.replicas) = (step.rank, step.replicas);
        if let Some(roster) = &step.roster {
            next.roster = roster.clone();
        }
        if let [(0, Move::Split)] = step.moves[..] {
            return next.split();
        }
        for (prefix, change) in &step.moves {
            let wrong = StepError::Move(*prefix);
            let held = next.partitions.get_mut(*prefix as usize).ok_or(wrong)?;
            if held.epoch == step.rank.version {
                return Err(wrong);
            }
            held.entry = match change {
                Move::Begin(to) => held.entry.begin(to.clone()),
                Move::Next => held.entry.advanced(),
                Move::Abort => held.entry.abort(),
                Move::Split => None,
            }
            .ok_or(wrong)?;
            held.epoch = step.rank.version;
        }
        next.give_up(&self.roster);
        Ok(next.checked()?)
    }

    /// Partitions with an owner that was a member before and is removed now get a new epoch: fewer of their owners must
    /// answer from now on.
    fn give_up(&mut self, before: &Roster) {
        let removed = &self.roster.removed;
        let gone: Vec<NodeId> =
            removed.iter().copied().filter(|id| before.removed.binary_search(id).is_err()).collect();
        let names_any = |held: &&mut Held| gone.iter().any(|node| held.entry.is_member(*node));
        self.partitions.iter_mut().filter(names_any).for_each(|held| held.epoch = self.rank.version);
    }

    /// Twice as many partitions. Both halves belong to the owners of the whole.
    fn split(mut self) -> Result<Self, StepError> {
        if let Some((partition, _)) = self.moving().next() {
            return Err(StepError::Move(partition.prefix));
        }
        (self.depth, self.splits) = (self.depth + 1, self.splits + 1);
        let halves = |held: Held| {
            let half = Held { epoch: self.rank.version, ..held };
            [half.clone(), half]
        };
        self.partitions = self.partitions.into_iter().flat_map(halves).collect();
        Ok(self.checked()?)
    }

    /// The step that returns the partitions that are still being copied, and lets members stay that were to leave. `None` if no
    /// partition is being copied. Those that readers already
    /// ask of their new owners go on, so some may have more owners than others. N is never less than the most of these: a
    /// request for all owners of a partition asks for at most N.
    #[must_use]
    pub fn back(&self) -> Option<Step> {
        let is_copied = |entry: &Entry| matches!(entry, Entry::Joining { .. });
        let copied = self.moving().filter(|(_, entry)| is_copied(entry));
        let moves: Vec<_> = copied.map(|(partition, _)| (partition.prefix, Move::Abort)).collect();
        if moves.is_empty() {
            return None;
        }
        // At most 255 own a partition.
        let owners = |partition| self.owners(partition).count();
        let most = self.partitions().map(owners).max().unwrap_or_default() as u8;
        let stays = || Roster { leaving: Vec::new(), ..self.roster.clone() };
        let roster = (!self.roster.leaving.is_empty()).then(stays);
        Some(Step { moves, roster, replicas: most.max(self.replicas), ..self.step() })
    }

    /// The moves towards another placement: each partition whose owners differ begins to move.
    #[must_use]
    pub fn moves_to(&self, target: &Self) -> Vec<(u32, Move)> {
        let pairs = self.partitions.iter().zip(&target.partitions).enumerate();
        let differing = pairs.filter(|(_, (now, then))| now.entry.read_set() != then.entry.read_set());
        // At most 65,536 of them.
        differing
            .map(|(prefix, (_, then))| (prefix as u32, Move::Begin(then.entry.read_set().to_vec())))
            .collect()
    }

    /// This layout with one node in the place of another. A plan that replaces a node starts from it, so that nothing else
    /// moves.
    #[must_use]
    pub fn renamed(&self, old: NodeId, new: NodeId) -> Self {
        let mut next = self.clone();
        for held in &mut next.partitions {
            let owners = held.entry.read_set().iter().map(|&owner| if owner == old { new } else { owner });
            held.entry = Entry::Settled(owners.collect());
        }
        next
    }

    /// Whether a node owns nothing, and is to own nothing.
    #[must_use]
    pub fn is_bare(&self, node: NodeId) -> bool {
        !self.partitions.iter().any(|held| held.entry.is_member(node))
    }
}

impl Roster {
    /// How many members may own partitions.
    #[must_use]
    pub fn able(&self) -> usize {
        self.members.iter().filter(|member| self.as_planned(member).weight > 0).count()
    }

    /// A member as the planner must see it: one that is to leave owns nothing. It keeps its weight, in case that it stays.
    #[must_use]
    pub fn as_planned(&self, member: &Member) -> Member {
        let weight = if self.leaving.contains(&member.id) { 0 } else { member.weight };
        Member { weight, ..member.clone() }
    }

    /// The same without these members, which are gone for good. If only members that were to leave are left, they stay.
    #[must_use]
    pub fn without(&self, gone: &BTreeSet<NodeId>) -> Self {
        let mut roster = self.clone();
        roster.members.retain(|member| !gone.contains(&member.id));
        roster.leaving.retain(|node| !gone.contains(node));
        if roster.able() == 0 {
            roster.leaving.clear();
        }
        if roster.able() == 0 {
            roster.members.iter_mut().for_each(|member| member.weight = Member::USUAL_WEIGHT);
        }
        roster.removed.extend(gone);
        roster.removed.sort_unstable();
        roster.removed.dedup();
        roster
    }
}

impl Entry {
    /// The next stage, whatever the evidence.
    pub(crate) fn advanced(&self) -> Option<Self> {
        match self {
            Self::Settled(_) => None,
            Self::Joining { from, to } => Some(Self::Leaving { from: from.clone(), to: to.clone() }),
            Self::Leaving { to, .. } => Some(Self::Settled(to.clone())),
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::PartitionId;

    const FIRST: PartitionId = PartitionId { prefix: 0, depth: 1 };

    fn list(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn layout() -> Layout {
        let members = (1..=4).map(|id| Member::new(NodeId(id))).collect();
        Layout::new(1, 1, 3, members, &[0, 1, 2, 1, 2, 3]).expect("sound")
    }

    fn stepped(layout: &Layout, moves: Vec<(u32, Move)>) -> Result<Layout, StepError> {
        layout.after(&Step { moves, ..layout.step() })
    }

    #[test]
    fn a_partition_goes_through_its_stages_and_its_epoch_follows() {
        let before = layout();
        let joining = stepped(&before, vec![(0, Move::Begin(list(&[1, 2, 4])))]).expect("it may begin");
        assert_eq!((joining.epoch(FIRST).version, joining.version(), joining.moving().count()), (2, 2, 1));
        assert!(joining.owners(FIRST).eq(list(&[1, 2, 3])) && joining.is_holder(FIRST, NodeId(4)));
        assert_eq!(joining.preference_list(FIRST), list(&[1, 2, 3, 4]));
        let other = PartitionId { prefix: 1, depth: 1 };
        assert_eq!(joining.epoch(other).version, 1, "another partition's epoch stays");
        let leaving = stepped(&joining, vec![(0, Move::Next)]).expect("it may go on");
        assert!(leaving.owners(FIRST).eq(list(&[1, 2, 4])));
        let settled = stepped(&leaving, vec![(0, Move::Next)]).expect("it may go on");
        assert_eq!((settled.epoch(FIRST).version, settled.moving().count()), (4, 0));
        assert!(settled.is_holder(FIRST, NodeId(4)) && !settled.is_holder(FIRST, NodeId(3)));
        let back = stepped(&joining, vec![(0, Move::Abort)]).expect("it may go back");
        assert!(back.owners(FIRST).eq(before.owners(FIRST)) && !back.is_holder(FIRST, NodeId(4)));
    }

    #[test]
    fn n_is_never_less_than_the_owners_of_a_partition() {
        let before = layout();
        let all = |to: &[u64], moves: &[u32]| {
            moves.iter().map(|prefix| (*prefix, Move::Begin(list(to)))).collect::<Vec<_>>()
        };
        let back = |layout: &Layout| layout.after(&layout.back().expect("it moves")).expect("it may go back");
        assert_eq!(before.back(), None);
        for (replicas, to) in [(4, &[1, 2, 3, 4][..]), (2, &[2, 3])] {
            let changed = Step { replicas, moves: all(to, &[0, 1]), ..before.step() };
            let moving = before.after(&changed).expect("it may begin");
            assert_eq!((moving.replicas(), back(&moving).replicas()), (replicas, replicas.max(3)));
            // One has arrived, and stays. So does one that readers ask of its new owners.
            let next = |layout: &Layout| stepped(layout, vec![(0, Move::Next)]).expect("it may go on");
            assert_eq!(back(&next(&next(&moving))).replicas(), replicas.max(3));
            assert_eq!(back(&next(&moving)).moving().count(), 1);
        }
    }

    #[test]
    fn a_split_leaves_keys_where_they_are() {
        let whole = layout();
        let split = stepped(&whole, vec![(0, Move::Split)]).expect("nothing moves");
        assert_eq!((split.depth(), split.splits()), (whole.depth() + 1, 1));
        for hash in (0..64).map(|part| crate::KeyHash(part << 58)) {
            let (before, after) = (whole.partition_of(hash), split.partition_of(hash));
            assert!(whole.owners(before).eq(split.owners(after)) && after.before(1) == before);
            assert!(before.halves().contains(&after) && after.contains(hash));
            assert_eq!(split.epoch(after), split.rank(), "whoever has not heard of it is refused");
        }
        let moving = stepped(&whole, vec![(0, Move::Begin(list(&[1, 2, 4])))]).expect("it may begin");
        assert_eq!(stepped(&moving, vec![(0, Move::Split)]), Err(StepError::Move(0)));
        assert_eq!(stepped(&whole, vec![(1, Move::Split)]), Err(StepError::Move(1)));
        let mut most = split;
        while let Ok(next) = stepped(&most, vec![(0, Move::Split)]) {
            most = next;
        }
        assert_eq!(most.splits(), crate::partitioner::MAX_SPLITS);
    }

    #[test]
    fn what_cannot_follow_is_refused() {
        let layout = layout();
        let refused = |moves| stepped(&layout, moves).expect_err("it cannot follow");
        assert_eq!(refused(vec![(0, Move::Next)]), StepError::Move(0));
        assert_eq!(refused(vec![(2, Move::Next)]), StepError::Move(2));
        assert_eq!(refused(vec![(0, Move::Begin(list(&[1, 2, 9])))]), LayoutError::Owners.into());
        assert_eq!(refused(vec![(0, Move::Begin(list(&[1, 1, 2])))]), LayoutError::Owners.into());
        assert_eq!(refused(vec![(0, Move::Begin(vec![]))]), LayoutError::Owners.into());
        let twice = vec![(0, Move::Begin(list(&[1, 2, 4]))), (0, Move::Next)];
        assert_eq!(refused(twice), StepError::Move(0));
        let late = Step { rank: layout.rank().next().next(), ..layout.step() };
        assert_eq!(layout.after(&late), Err(StepError::Base));
        assert_eq!(layout.after(&Step { rank: Rank::new(2, 2), ..layout.step() }), Err(StepError::Base));
    }

    /// It stays in the sets, so that quorums keep their size, and whoever asks who is there does not see it.
    #[test]
    fn an_owner_that_is_gone_for_good_is_named_until_others_have_its_place() {
        let before = layout();
        let roster = before.roster().without(&[NodeId(1)].into());
        let after = before.after(&Step { roster: Some(roster), ..before.step() }).expect("it may go");
        let other = PartitionId { prefix: 1, depth: 1 };
        assert_eq!(after.entry(FIRST).map(Entry::read_set), Some(&list(&[1, 2, 3])[..]));
        assert!(after.owners(FIRST).eq(list(&[2, 3])) && !after.is_holder(FIRST, NodeId(1)));
        assert_eq!(after.preference_list(FIRST), list(&[2, 3, 4]));
        assert_eq!((after.epoch(FIRST).version, after.epoch(other).version), (2, 1));
        let bytes = gramme_base::Codec::to_bytes(&after);
        assert_eq!(gramme_base::Codec::parse_all(bytes), Ok(after.clone()));
        assert!(after.lacks_owners() && !before.lacks_owners());
        let moved = stepped(&after, vec![(0, Move::Begin(list(&[4, 2, 3])))]).expect("it may begin");
        let moved = stepped(&moved, vec![(0, Move::Next)]).expect("it may go on");
        let moved = stepped(&moved, vec![(0, Move::Next)]).expect("it may go on");
        assert!(!moved.lacks_owners());
    }

    #[test]
    fn whoever_holds_nothing_may_go() {
        let settled = Layout::new(1, 1, 1, (1..=2).map(|id| Member::new(NodeId(id))).collect(), &[0, 0])
            .expect("sound");
        assert!(settled.is_bare(NodeId(2)) && !settled.is_bare(NodeId(1)));
        let mut roster = settled.roster().clone();
        roster.removed = vec![roster.members.remove(1).id];
        let gone = settled.after(&Step { roster: Some(roster), ..settled.step() }).expect("it may go");
        assert!(gone.is_removed(NodeId(2)) && !gone.is_member(NodeId(2)));
        let mut both = gone.roster().clone();
        both.members.push(Member::new(NodeId(2)));
        let step = Step { roster: Some(both), ..gone.step() };
        assert_eq!(gone.after(&step), Err(LayoutError::Members.into()), "gone for good");
    }
}
