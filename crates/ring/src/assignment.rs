//! How a partition goes from one set of owners to another without a moment in which a reader could miss a write.
//!
//! The obvious ways lose acknowledged writes, and did. If a partition is handed over and then copied, the new owners count
//! before they have anything. If it is copied and then handed over, a coordinator that has not heard of it yet writes to the
//! old owners, behind the copy. If new owners take writes beside the old ones, that only helps if outdated requests are
//! refused. The way here has three stages. Each is decided once for all nodes, never by each side for itself, and every
//! request names the decision that it acts on.
//!
//! In *joining*, writes need W of the old owners and W of the new ones, and readers ask the old ones. In *leaving*, readers
//! ask the new ones. A replica is *fenced* at a decision once it has durably adopted it: from then on it refuses requests of
//! earlier ones. A new owner is *complete* once it durably has everything that enough fenced old owners held after their
//! fence. The rest is arithmetic over N, R and W. `docs/rebalancing.md` has the idea of the proof, and says what fails
//! without each rule. The paper (sections 4.9 and 6.2) leaves this at "transfers", and Riak lost writes here (riak_kv#1754).

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::NodeId;

/// Where a partition stands between two sets of owners.
///
/// ```
/// use gramme_ring::{change::{Assignment, TransferProgress, Quorums}, NodeId};
/// let [a, b, c, d] = [1, 2, 3, 4].map(NodeId);
/// let (quorums, mut evidence) = (Quorums::majority, TransferProgress::default());
/// let joining = Assignment::Stable(vec![a, b, c]).start_transfer(vec![a, b, d]).expect("nothing else changes");
/// assert_eq!((joining.read_set(), joining.write_sets().len()), (&[a, b, c][..], 2));
/// assert_eq!(joining.next_stage(quorums, &evidence), None);
/// evidence.fenced = [a, b].into();
/// evidence.complete = [a, d].into();
/// let leaving = joining.next_stage(quorums, &evidence).expect("enough is known");
/// assert_eq!(leaving.read_set(), [a, b, d]);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Assignment {
    /// These nodes own it.
    Stable(Vec<NodeId>),
    /// The new owners take writes beside the old ones, and copy the data.
    WriteBothReadOld { from: Vec<NodeId>, to: Vec<NodeId> },
    /// Readers ask the new owners. Writes still go to both.
    WriteBothReadNew { from: Vec<NodeId>, to: Vec<NodeId> },
}

/// The R and W of the smallest strict read and write that any client may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorums {
    pub r: usize,
    pub w: usize,
}

impl Quorums {
    /// More than half of `owners`, for both.
    #[must_use]
    pub const fn majority(owners: usize) -> Self {
        Self { r: owners / 2 + 1, w: owners / 2 + 1 }
    }
}

/// What is known of the replicas of a partition that moves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransferProgress {
    /// Replicas that have durably adopted the present decision, and count. An amnesiac replica fences nothing.
    pub fenced: BTreeSet<NodeId>,
    /// New owners that durably have all that [`Entry::required_sources`] fenced old owners held.
    pub complete: BTreeSet<NodeId>,
    /// Owners that are gone for good. Where not enough others are left, all that are left are enough.
    pub lost: BTreeSet<NodeId>,
}

impl TransferProgress {
    fn surviving_count(&self, nodes: &[NodeId]) -> usize {
        nodes.iter().filter(|node| !self.lost.contains(node)).count()
    }
}

impl Assignment {
    /// The sets of owners. A write needs W of each.
    #[must_use]
    pub fn write_sets(&self) -> Vec<&[NodeId]> {
        match self {
            Self::Stable(owners) => [&owners[..]].to_vec(),
            Self::WriteBothReadOld { from, to } | Self::WriteBothReadNew { from, to } => {
                [&from[..], &to[..]].to_vec()
            }
        }
    }

    /// The set of owners of which a read needs R.
    #[must_use]
    pub fn read_set(&self) -> &[NodeId] {
        match self {
            Self::Stable(owners)
            | Self::WriteBothReadOld { from: owners, .. }
            | Self::WriteBothReadNew { to: owners, .. } => owners,
        }
    }

    /// Whether its owners do not change.
    #[must_use]
    pub const fn is_stable(&self) -> bool {
        matches!(self, Self::Stable(_))
    }

    /// All nodes that store it: old owners and new ones, each once.
    pub fn all_owners(&self) -> impl Iterator<Item = NodeId> + Clone + '_ {
        let (first, second) = match self {
            Self::Stable(owners) => (owners, &[][..]),
            Self::WriteBothReadOld { from, to } | Self::WriteBothReadNew { from, to } => (from, &to[..]),
        };
        first.iter().chain(second.iter().filter(|node| !first.contains(node))).copied()
    }

    /// Whether a node is an owner, old or new. Requests to other nodes are refused.
    #[must_use]
    pub fn is_owner(&self, node: NodeId) -> bool {
        match self {
            Self::Stable(owners) => owners.contains(&node),
            Self::WriteBothReadOld { from, to } | Self::WriteBothReadNew { from, to } => {
                from.contains(&node) || to.contains(&node)
            }
        }
    }

    /// From how many old owners a new one must have everything, itself counted if it is one: so many that any W of them
    /// include one.
    #[must_use]
    pub const fn required_sources(replicas: usize, quorums: Quorums) -> usize {
        (replicas + 1).saturating_sub(quorums.w)
    }

    /// Begins a change, if none is under way.
    #[must_use]
    pub fn start_transfer(&self, to: Vec<NodeId>) -> Option<Self> {
        match self {
            Self::Stable(from) => Some(Self::WriteBothReadOld { from: from.clone(), to }),
            Self::WriteBothReadOld { .. } | Self::WriteBothReadNew { .. } => None,
        }
    }

    /// The next stage, if the evidence allows it. `quorums` gives R and W for a number of owners, as the two sets may differ
    /// in size.
    ///
    /// Joining ends once so many old owners are fenced that no coordinator of an earlier decision reaches W of the others,
    /// and W new ones are complete, or more if any R of them must include one. Leaving ends once no reader of an earlier
    /// decision reaches R old owners.
    #[must_use]
    pub fn next_stage(
        &self,
        quorums: impl Fn(usize) -> Quorums,
        progress: &TransferProgress,
    ) -> Option<Self> {
        let count = |nodes: &[NodeId], subset: &BTreeSet<NodeId>| {
            nodes.iter().filter(|node| subset.contains(node)).count()
        };
        let can_advance = match self {
            Self::Stable(_) => false,
            Self::WriteBothReadOld { from, to } => {
                let (old, new) = (quorums(from.len()), quorums(to.len()));
                let complete = new.w.max((to.len() + 1).saturating_sub(new.r));
                count(from, &progress.fenced)
                    >= Self::required_sources(from.len(), old).min(progress.surviving_count(from))
                    && count(to, &progress.complete) >= complete.min(progress.surviving_count(to))
            }
            Self::WriteBothReadNew { from, .. } => {
                let fences = (from.len() + 1).saturating_sub(quorums(from.len()).r);
                count(from, &progress.fenced) >= fences.min(progress.surviving_count(from))
            }
        };
        if can_advance { self.advanced() } else { None }
    }

    /// The way back. Joining ends at once, as the old owners have everything. Leaving goes the other way without copying, as
    /// both sets have every write. A settled partition can only be moved again.
    #[must_use]
    pub fn cancel(&self) -> Option<Self> {
        match self {
            Self::Stable(_) => None,
            Self::WriteBothReadOld { from, .. } => Some(Self::Stable(from.clone())),
            Self::WriteBothReadNew { from, to } => {
                Some(Self::WriteBothReadNew { from: to.clone(), to: from.clone() })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    const QUORUMS: Quorums = Quorums { r: 2, w: 2 };

    const fn fixed_quorums(_: usize) -> Quorums {
        QUORUMS
    }

    fn set(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn list(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn read_old_stage() -> Assignment {
        Assignment::WriteBothReadOld { from: list(&[1, 2, 3]), to: list(&[4, 5, 6]) }
    }

    #[test]
    fn reads_switch_when_old_owners_are_fenced_and_new_are_complete() {
        let next = |fenced: &[u64], complete: &[u64]| {
            read_old_stage().next_stage(
                fixed_quorums,
                &TransferProgress {
                    fenced: set(fenced),
                    complete: set(complete),
                    ..TransferProgress::default()
                },
            )
        };
        // Two old owners and two new ones are needed. Other nodes do not count.
        for (fenced, complete) in
            [(&[1, 4, 5][..], &[4, 5][..]), (&[1, 2], &[4]), (&[1, 2], &[1, 4]), (&[], &[])]
        {
            assert_eq!(next(fenced, complete), None, "{fenced:?} {complete:?}");
        }
        assert_eq!(
            next(&[1, 3], &[4, 6]),
            Some(Assignment::WriteBothReadNew { from: list(&[1, 2, 3]), to: list(&[4, 5, 6]) })
        );
    }

    /// With W = 1 a single replica may have a write: all must be fenced, copied and complete.
    #[test]
    fn small_quorums_require_more_fenced_and_complete_owners() {
        let quorums = Quorums { r: 3, w: 1 };
        assert_eq!(
            (Assignment::required_sources(3, quorums), Assignment::required_sources(3, QUORUMS)),
            (3, 2)
        );
        let two = TransferProgress {
            fenced: set(&[1, 2]),
            complete: set(&[4, 5, 6]),
            ..TransferProgress::default()
        };
        assert_eq!(read_old_stage().next_stage(|_| quorums, &two), None);
        assert!(
            read_old_stage()
                .next_stage(|_| quorums, &TransferProgress { fenced: set(&[1, 2, 3]), ..two.clone() })
                .is_some()
        );
        // R = 1: any of M may be asked alone.
        let all =
            TransferProgress { fenced: set(&[1]), complete: set(&[4, 5]), ..TransferProgress::default() };
        assert_eq!(read_old_stage().next_stage(|_| Quorums { r: 1, w: 3 }, &all), None);
        let all = TransferProgress { complete: set(&[4, 5, 6]), ..all };
        assert!(read_old_stage().next_stage(|_| Quorums { r: 1, w: 3 }, &all).is_some());
    }

    /// One of three is gone: a write that it acknowledged may be at either of the others, so both count.
    #[test]
    fn transfer_skips_lost_owners_and_requires_all_survivors() {
        let next = |fenced: &[u64], complete: &[u64], lost: &[u64]| {
            let progress = TransferProgress { fenced: set(fenced), complete: set(complete), lost: set(lost) };
            read_old_stage().next_stage(fixed_quorums, &progress).is_some()
        };
        assert!(!next(&[1], &[4, 5], &[3]) && next(&[1, 2], &[4, 5], &[3]));
        assert!(!next(&[], &[4, 5], &[2, 3]) && next(&[1], &[4, 5], &[2, 3]));
        assert!(!next(&[], &[4], &[1, 2, 3]) && next(&[], &[4, 5], &[1, 2, 3]));
    }

    /// From one replica to three, and back.
    #[test]
    fn owner_sets_of_different_sizes_use_separate_quorums() {
        let grows = Assignment::WriteBothReadOld { from: list(&[1]), to: list(&[1, 2, 3]) };
        let next = |entry: &Assignment, fenced: &[u64], complete: &[u64]| {
            let progress = TransferProgress {
                fenced: set(fenced),
                complete: set(complete),
                ..TransferProgress::default()
            };
            entry.next_stage(Quorums::majority, &progress).is_some()
        };
        assert!(!next(&grows, &[1], &[1]) && next(&grows, &[1], &[1, 3]));
        let shrinks = Assignment::WriteBothReadOld { from: list(&[1, 2, 3]), to: list(&[1]) };
        assert!(!next(&shrinks, &[1], &[1]) && next(&shrinks, &[1, 2], &[1]));
    }

    #[test]
    fn transfer_finishes_when_old_readers_are_fenced() {
        let read_new = Assignment::WriteBothReadNew { from: list(&[1, 2, 3]), to: list(&[3, 4, 5]) };
        let next = |fenced: &[u64]| {
            read_new.next_stage(
                fixed_quorums,
                &TransferProgress { fenced: set(fenced), ..TransferProgress::default() },
            )
        };
        assert_eq!((next(&[3]), next(&[3, 4, 5])), (None, None));
        assert_eq!(next(&[1, 3]), Some(Assignment::Stable(list(&[3, 4, 5]))));
        assert_eq!(
            Assignment::Stable(list(&[1])).next_stage(fixed_quorums, &TransferProgress::default()),
            None
        );
    }

    #[test]
    fn cancel_after_read_switch_keeps_both_owner_sets() {
        assert_eq!(read_old_stage().cancel(), Some(Assignment::Stable(list(&[1, 2, 3]))));
        let read_new = Assignment::WriteBothReadNew { from: list(&[1, 2, 3]), to: list(&[4, 5, 6]) };
        assert_eq!(
            read_new.cancel(),
            Some(Assignment::WriteBothReadNew { from: list(&[4, 5, 6]), to: list(&[1, 2, 3]) })
        );
        assert_eq!(Assignment::Stable(vec![]).cancel(), None);
        assert_eq!(
            (read_old_stage().start_transfer(list(&[1])), read_new.start_transfer(list(&[1]))),
            (None, None)
        );
    }

    #[test]
    fn transfer_writes_to_both_sets_and_reads_one() {
        let read_new = Assignment::WriteBothReadNew { from: list(&[1, 2]), to: list(&[2, 3]) };
        assert_eq!(
            (read_new.write_sets(), read_new.read_set()),
            (vec![&list(&[1, 2])[..], &list(&[2, 3])], &list(&[2, 3])[..])
        );
        assert!(
            read_new.is_owner(NodeId(1)) && read_new.is_owner(NodeId(3)) && !read_new.is_owner(NodeId(4))
        );
    }
}
