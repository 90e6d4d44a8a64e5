//! The stages that transfer a partition between sets of owners without any read missing an acknowledged
//! write.
//!
//! The obvious approaches lose acknowledged writes, and did so in practice. If ownership changes before the
//! data is copied, the new owners count toward quorums while they are empty. If the data is copied first, a
//! coordinator with a stale layout writes to the old owners after the copy. Writing to both old and new
//! owners helps only if stale requests are rejected. This design therefore has three stages. Each stage is
//! decided once for all nodes, never by a node on its own, and every request carries the partition epoch that
//! it acts on.
//!
//! In *write-both-read-old*, writes need W of the old owners and W of the new owners, and reads use the old
//! owners. In *write-both-read-new*, reads use the new owners. A replica is *fenced* at an epoch once it has
//! durably adopted that epoch, after which it rejects requests from earlier epochs. A new owner is *complete*
//! once it durably stores everything that enough fenced old owners held after being fenced. The remaining
//! rules follow from N, R and W. `docs/rebalancing.md` sketches the proof and explains what fails without
//! each rule. The Dynamo paper (sections 4.9 and 6.2) does not specify transfers in detail, and Riak lost
//! writes here (riak_kv#1754).

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::NodeId;

/// A partition's owners, and its transfer stage if ownership is changing.
///
/// ```
/// use gramme_ring::{change::{Assignment, TransferProgress, Quorums}, NodeId};
/// let [a, b, c, d] = [1, 2, 3, 4].map(NodeId);
/// let (quorums, mut progress) = (Quorums::majority, TransferProgress::default());
/// let read_old = Assignment::Stable(vec![a, b, c]).start_transfer(vec![a, b, d]).expect("stable");
/// assert_eq!((read_old.read_set(), read_old.write_sets().len()), (&[a, b, c][..], 2));
/// assert_eq!(read_old.next_stage(quorums, &progress), None);
/// progress.fenced = [a, b].into();
/// progress.complete = [a, d].into();
/// let read_new = read_old.next_stage(quorums, &progress).expect("enough progress");
/// assert_eq!(read_new.read_set(), [a, b, d]);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Assignment {
    /// The partition is owned by these nodes and is not being transferred.
    Stable(Vec<NodeId>),
    /// Writes go to the old and new owners, and reads use the old owners while the new owners copy the data.
    WriteBothReadOld { from: Vec<NodeId>, to: Vec<NodeId> },
    /// Reads use the new owners, and writes still go to both the old and new owners.
    WriteBothReadNew { from: Vec<NodeId>, to: Vec<NodeId> },
}

/// The smallest read and write quorums (R and W) that any client may use, counting only owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorums {
    pub r: usize,
    pub w: usize,
}

impl Quorums {
    /// Returns majority quorums for both R and W, given the number of owners.
    #[must_use]
    pub const fn majority(owners: usize) -> Self {
        Self { r: owners / 2 + 1, w: owners / 2 + 1 }
    }

    /// Returns the smallest quorums of the owners at one site. Half of them suffice while the others are excused.
    #[must_use]
    pub const fn of_site(owners: usize) -> Self {
        Self { r: owners.div_ceil(2), w: owners.div_ceil(2) }
    }
}

/// The progress of a partition transfer: which replicas have durably adopted its current stage, have received
/// all data, or are permanently lost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransferProgress {
    /// The quorum-eligible replicas in a partition transfer that have durably adopted the partition's current
    /// epoch. A recovering replica is never fenced.
    pub fenced: BTreeSet<NodeId>,
    /// The new owners in a partition transfer that durably store all data from enough old owners, copied
    /// after those began rejecting outdated writes.
    pub complete: BTreeSet<NodeId>,
    /// The owners that are permanently lost. If too few owners survive to meet a threshold, all survivors
    /// suffice.
    pub lost: BTreeSet<NodeId>,
}

impl TransferProgress {
    fn surviving_count(&self, nodes: &[NodeId]) -> usize {
        nodes.iter().filter(|node| !self.lost.contains(node)).count()
    }
}

impl Assignment {
    /// Returns the sets of nodes that receive a partition's writes: its owners, or both the old and the new
    /// owners during a transfer. A write needs W acknowledgments from each set.
    #[must_use]
    pub fn write_sets(&self) -> Vec<&[NodeId]> {
        match self {
            Self::Stable(owners) => [&owners[..]].to_vec(),
            Self::WriteBothReadOld { from, to } | Self::WriteBothReadNew { from, to } => {
                [&from[..], &to[..]].to_vec()
            }
        }
    }

    /// Returns the set of owners from which a read needs R responses.
    #[must_use]
    pub fn read_set(&self) -> &[NodeId] {
        match self {
            Self::Stable(owners)
            | Self::WriteBothReadOld { from: owners, .. }
            | Self::WriteBothReadNew { to: owners, .. } => owners,
        }
    }

    /// Returns `true` if no transfer of the partition is in progress.
    #[must_use]
    pub const fn is_stable(&self) -> bool {
        matches!(self, Self::Stable(_))
    }

    /// Returns all old and new owners of the partition, without duplicates.
    pub fn all_owners(&self) -> impl Iterator<Item = NodeId> + Clone + '_ {
        let (first, second) = match self {
            Self::Stable(owners) => (owners, &[][..]),
            Self::WriteBothReadOld { from, to } | Self::WriteBothReadNew { from, to } => (from, &to[..]),
        };
        first.iter().chain(second.iter().filter(|node| !first.contains(node))).copied()
    }

    /// Returns `true` if `node` is an old or new owner. Other nodes reject requests for the partition.
    #[must_use]
    pub fn is_owner(&self, node: NodeId) -> bool {
        match self {
            Self::Stable(owners) => owners.contains(&node),
            Self::WriteBothReadOld { from, to } | Self::WriteBothReadNew { from, to } => {
                from.contains(&node) || to.contains(&node)
            }
        }
    }

    /// Returns the number of old owners that a new owner must sync from, so that they intersect every write
    /// quorum.
    ///
    /// The count includes the new owner itself if it is also an old owner.
    #[must_use]
    pub const fn required_sources(replicas: usize, quorums: Quorums) -> usize {
        (replicas + 1).saturating_sub(quorums.w)
    }

    /// Starts a transfer to the owners `to`. Returns `None` if a transfer is already in progress.
    #[must_use]
    pub fn start_transfer(&self, to: Vec<NodeId>) -> Option<Self> {
        match self {
            Self::Stable(from) => Some(Self::WriteBothReadOld { from: from.clone(), to }),
            Self::WriteBothReadOld { .. } | Self::WriteBothReadNew { .. } => None,
        }
    }

    /// Returns the transfer's next stage, or `None` if `progress` does not allow it yet.
    ///
    /// `quorums` returns R and W for a given number of owners, because the two sets may differ in size.
    ///
    /// Write-both-read-old ends when enough old owners are fenced that no coordinator at an earlier epoch can
    /// reach W of the rest, and enough new owners are complete: W, or more if necessary to intersect every
    /// read quorum. Write-both-read-new ends when no read at an earlier epoch can reach R old owners.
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
                let old = quorums(from.len());
                let new = quorums(to.len());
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

    /// Returns the ownership that cancels a partition's transfer by returning it to its old owners, or `None`
    /// if no transfer is in progress.
    ///
    /// Write-both-read-old ends immediately, because the old owners have all data. Write-both-read-new
    /// reverses direction without copying, because both sets have every write. A stable partition can only be
    /// moved back by a new transfer.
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
        // Two fenced old owners and two complete new owners are required. Other nodes are ignored.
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

    /// With W = 1, a write may be on a single replica, so all old owners must be fenced and copied.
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
        // With R = 1, a read may use any single new owner, so all of them must be complete.
        let all =
            TransferProgress { fenced: set(&[1]), complete: set(&[4, 5]), ..TransferProgress::default() };
        assert_eq!(read_old_stage().next_stage(|_| Quorums { r: 1, w: 3 }, &all), None);
        let all = TransferProgress { complete: set(&[4, 5, 6]), ..all };
        assert!(read_old_stage().next_stage(|_| Quorums { r: 1, w: 3 }, &all).is_some());
    }

    /// If one of three old owners is lost, a write that it acknowledged may be on either survivor, so both
    /// are required.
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

    /// Covers changing the replication factor from one to three and back.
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
