//! Taking over what another replica has seen (`docs/causality.md`, Handing on).
//!
//! A replica that missed a write never receives it once it has been replaced. Its seen-set has a gap there for ever, and no
//! context that covers the write could be forgotten. So the replica takes over another one's seen-set, once it has merged
//! all data that belongs to this set.
//!
//! The set must be that of the beginning of the exchange, synced. At the end, the peer may have seen writes that were never
//! sent here. Every key whose versions differ is compared before the set is taken over. One trap is left. A version in the
//! set that was replaced long ago may arrive late from elsewhere, at a key that was compared already. It would be live here
//! and count as seen, while its replacement is forgotten everywhere. So new dots are recorded during the exchange, and the
//! set is not taken over if it contains one of them. Under a steady load the present set always contains versions that are
//! still in transit. The set of the previous exchange does not, and serves as well.

use std::collections::BTreeMap;

use gramme_base::planted;
use gramme_ring::change::Rank;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{Local, Said, Shard};
use gramme_step::Instant;
use gramme_wire::peer::{RootsReply, Seen};

/// An exchange's remaining work on a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Left {
    /// The leaves were not compared yet.
    All,
    Leaves(usize),
    /// Some of the data could not be taken.
    Spoilt,
}

/// A partition that is being pulled from another replica.
#[derive(Debug)]
pub(super) struct Pull {
    began: Instant,
    /// Time up to which all writes had reached an owner by then, in milliseconds since 1970.
    settled: u64,
    /// Disk life of this node. Data merged in an earlier one is lost.
    own_life: u64,
    /// Number of new dots recorded when the pull began.
    since: usize,
    /// The peer's seen-set at the beginning. `None` until it has arrived.
    seen: Option<Seen>,
    /// Whether the peer's copy counts.
    counts: bool,
    /// The layout on the peer's disk then.
    fenced: Rank,
    left: Left,
}

/// A completed pull: all that a peer had of a partition is here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Whole {
    pub(super) partition: PartitionId,
    pub(super) peer: NodeId,
    pub(super) began: Instant,
    /// Whether the peer's copy counts.
    pub(super) counts: bool,
    /// The layout on the peer's disk at the beginning.
    pub(super) fenced: Rank,
}

impl Pull {
    /// Begins a pull. `None` if this node does not own the partition.
    pub(super) fn begin(local: &mut Local<'_>, partition: PartitionId) -> Option<(PartitionId, Self)> {
        let since = local.shard.watch(partition)?;
        let pull = Self {
            began: local.cx.now.monotonic,
            settled: local.node.settled_by(local.cx.me(), partition),
            own_life: local.shard.tenure(partition).1,
            since,
            seen: None,
            counts: true,
            fenced: Rank::default(),
            left: Left::All,
        };
        Some((partition, pull))
    }

    /// The roots were compared, and the peer has sent its seen-set.
    pub(super) fn on_seen(&mut self, seen: &Seen, reply: &RootsReply, is_differing: bool) {
        self.seen = Some(seen.clone());
        self.counts = !reply.uncounted.contains(&seen.partition);
        self.fenced = reply.fenced;
        if !is_differing || planted!(PullUncompared) {
            self.left = Left::Leaves(0);
        }
    }

    /// The leaves were compared, and so many of them differ.
    pub(super) fn on_leaves(&mut self, differing: usize) {
        // Each leaf would be counted down twice, and another one not at all.
        debug_assert!(!matches!(self.left, Left::Leaves(_)), "a partition's leaves are compared twice");
        if self.left == Left::All {
            self.left = Left::Leaves(differing);
        }
    }

    /// Rows came from this disk life of the peer. If it is a new life, the pull fails.
    pub(super) fn on_life(&mut self, life: u64) {
        if self.seen.as_ref().is_some_and(|seen| seen.life != life) {
            self.left = Left::Spoilt;
        }
    }

    /// A leaf was compared. `is_whole` says whether all received states were merged.
    pub(super) const fn on_leaf(&mut self, is_whole: bool) {
        self.left = match self.left {
            Left::Leaves(leaves) if is_whole => Left::Leaves(leaves.saturating_sub(1)),
            _ => Left::Spoilt,
        };
    }

    pub(super) const fn is_through(&self) -> bool {
        matches!(self.left, Left::Leaves(0) | Left::Spoilt)
    }

    /// Takes over the peer's seen-set, or the one of the last exchange, if all data that belongs to it is here.
    pub(super) fn take(
        self,
        local: &mut Local<'_>,
        peer: NodeId,
        partition: PartitionId,
        older: &mut BTreeMap<PartitionId, Seen>,
    ) -> Option<Whole> {
        let Self { began, settled, own_life, since, seen, counts, fenced, left } = self;
        let seen = seen.filter(|_| left != Left::Spoilt)?;
        let before = older.remove(&partition).filter(|before| before.life == seen.life);
        if !local.shard.owns(partition) || local.shard.tenure(partition).1 != own_life {
            return None;
        }
        let Local { cx, shard, .. } = local;
        let is_sound = |seen: &Seen, shard: &Shard| !shard.has_gained(partition, since, &seen.dots, peer);
        if is_sound(&seen, shard) {
            shard.take_seen(cx, partition, peer, Said { seen: seen.dots, settled });
        } else {
            cx.stats.pulls_late += 1;
            older.insert(partition, seen);
            let before = before.filter(|before| is_sound(before, shard))?;
            shard.take_seen(cx, partition, peer, Said { seen: before.dots, settled });
        }
        cx.stats.pulls += 1;
        Some(Whole { partition, peer, began, counts, fenced })
    }
}
