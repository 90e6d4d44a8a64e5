//! An index over a history that all checkers share: which writes superseded which, and which replicas were
//! lost.

use std::collections::BTreeSet;

use crate::history::{BucketKind, DataLoss, History, ReadRecord, WriteId, WriteOutcome, WriteRecord};

pub(super) struct CausalIndex<'a> {
    pub(super) history: &'a History,
    /// For each write, the sorted later writes whose clients had read its value.
    successors: Vec<Vec<WriteId>>,
    /// For each simulated write, the acknowledged writes that superseded it, directly or transitively. Only
    /// the earliest is kept for each acknowledgement count.
    overwrites: Vec<Vec<Overwrite>>,
}

/// An acknowledged write that superseded an earlier write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Overwrite {
    pub(super) by: WriteId,
    pub(super) at: u64,
    /// The number of owners that acknowledged the superseding write.
    pub(super) acks: u8,
}

impl<'a> CausalIndex<'a> {
    pub(super) fn new(history: &'a History) -> Self {
        let mut successors = vec![Vec::new(); history.writes.len()];
        for (at, write) in history.writes.iter().enumerate() {
            for read in &write.read {
                successors[*read as usize - 1].push(at as WriteId + 1);
            }
        }
        let mut index = Self { history, successors, overwrites: vec![Vec::new(); history.writes.len()] };
        index.index_overwrites();
        index
    }

    /// Builds the index of the acknowledged writes that superseded each simulated write, directly or
    /// transitively.
    ///
    /// The earliest write goes first, so each write is visited once per acknowledgement count.
    fn index_overwrites(&mut self) {
        let mut acked: Vec<Overwrite> = (1..)
            .zip(&self.history.writes)
            .filter_map(|(by, write)| match write.outcome {
                outcome @ WriteOutcome::Acked { at, .. } => {
                    Some(Overwrite { by, at, acks: outcome.primaries() })
                }
                _ => None,
            })
            .collect();
        acked.sort_by_key(|overwrite| overwrite.at);
        for overwrite in acked {
            let mut below = self.write(overwrite.by).read.clone();
            while let Some(id) = below.pop() {
                let overwrites = &mut self.overwrites[id as usize - 1];
                if overwrites.iter().all(|earlier| earlier.acks < overwrite.acks) {
                    overwrites.push(overwrite);
                    below.extend(&self.history.writes[id as usize - 1].read);
                }
            }
        }
    }

    pub(super) fn write(&self, id: WriteId) -> &'a WriteRecord {
        &self.history.writes[id as usize - 1]
    }

    /// Returns the write that produced the value `id`, or `None` if no client wrote it.
    pub(super) fn find_write(&self, id: WriteId) -> Option<&'a WriteRecord> {
        self.history.write(id)
    }

    pub(super) fn kind(&self, key: usize) -> BucketKind {
        self.history.keys[key].kind
    }

    /// Returns the acknowledged writes that superseded the write `id`.
    pub(super) fn overwrites(&self, id: WriteId) -> &[Overwrite] {
        &self.overwrites[id as usize - 1]
    }

    /// Returns `true` if the write `id` is in `visible`, or was superseded by a visible write or a delete, or
    /// may have expired by `end`.
    ///
    /// Deletes and expired values are never visible, so a superseding write also counts if it is a delete
    /// that may have happened by `end`, or if it may have expired by then.
    pub(super) fn is_visible_or_superseded(&self, visible: &[WriteId], id: WriteId, end: u64) -> bool {
        let mut visited = BTreeSet::new();
        let mut ahead = vec![id];
        while let Some(id) = ahead.pop() {
            if visible.contains(&id) || self.may_have_expired(id, end) {
                return true;
            }
            for &next in &self.successors[id as usize - 1] {
                let write = self.write(next);
                if write.outcome == WriteOutcome::Rejected || write.sent > end {
                    continue;
                }
                if write.is_delete {
                    return true;
                }
                if visited.insert(next) {
                    ahead.push(next);
                }
            }
        }
        false
    }

    /// Returns `true` if the value of the write `id` may have expired by `end`, given the clock skew.
    pub(super) fn may_have_expired(&self, id: WriteId, end: u64) -> bool {
        self.write(id).expires.is_some_and(|expires| expires <= end.saturating_add(self.history.skew))
    }

    /// Returns `true` if the client that wrote `newer` had read `older`, directly or transitively.
    pub(super) fn is_ancestor(&self, older: WriteId, newer: WriteId) -> bool {
        let mut visited = BTreeSet::new();
        let mut below = vec![newer];
        while let Some(id) = below.pop() {
            for &read in &self.write(id).read {
                if read == older {
                    return true;
                }
                // A write has a greater ID than the writes that its client had read.
                if read > older && visited.insert(read) {
                    below.push(read);
                }
            }
        }
        false
    }

    /// Returns how many acknowledged replicas of the write `id` may have been destroyed by the time `end`.
    ///
    /// This counts replicas on destroyed disks and unsynced replicas on nodes that lost power.
    pub(super) fn destroyed(&self, id: WriteId, end: u64) -> u8 {
        self.missing(id, end, |_| true)
    }

    /// Returns how many destroyed replicas of the write `id` were still missing when `read` started.
    ///
    /// A node that is quorum-eligible again has all the data that survived on other replicas.
    fn missing_at(&self, id: WriteId, read: &ReadRecord) -> u8 {
        let destroyed = self.destroyed(id, read.responded);
        if destroyed >= self.write(id).outcome.primaries() {
            return destroyed;
        }
        self.missing(id, read.responded, |loss| !is_repaired(loss, read))
    }

    fn missing(&self, id: WriteId, end: u64, is_missing: impl Fn(&DataLoss) -> bool) -> u8 {
        let write = self.write(id);
        let WriteOutcome::Acked { acks, fallbacks, synced, .. } = write.outcome else { return 0 };
        let owners = &self.history.keys[write.key].owners;
        // Any node may have been a fallback.
        let may_hold = |node| fallbacks > 0 || owners.contains(&node);
        let mut disks = BTreeSet::new();
        let mut any = BTreeSet::new();
        for loss in self.history.data_losses.iter().filter(|loss| is_missing(loss)) {
            let affects = loss.key.is_none_or(|key| key == write.key) && may_hold(loss.node);
            if affects && may_affect(loss, write) && loss.since <= end {
                any.insert(loss.node);
                if loss.synced {
                    disks.insert(loss.node);
                }
            }
        }
        let synced_lost = disks.len().min(usize::from(synced));
        let others = usize::from(acks - synced.min(acks));
        let all_lost = any.len().min(synced_lost + others);
        all_lost.max(synced_lost) as u8
    }

    /// Returns `true` if a simulated read may be affected by an owner of its key having run as two processes
    /// from a copied data directory.
    ///
    /// One process may have discarded the context of a version while the second still has the superseded
    /// version. Other owners, if there are any, repair this later.
    pub(super) fn has_cloned_owner(&self, read: &ReadRecord) -> bool {
        let owners = &self.history.keys[read.key].owners;
        self.history.data_losses.iter().filter(|loss| is_clone(loss)).any(|loss| {
            let is_open = !is_repaired(loss, read) || owners.len() == 1;
            owners.contains(&loss.node) && loss.since <= read.responded && is_open
        })
    }

    /// Returns `true` if a read may have been served only by a provisional replica that has lost data.
    ///
    /// That replica can have a version that new contexts no longer cover, because the other owners collected it.
    pub(super) fn may_be_from_rolled_back_owner(&self, read: &ReadRecord) -> bool {
        let owners = &self.history.keys[read.key].owners;
        let is_open = |loss: &DataLoss| {
            let is_whole_disk = loss.synced && loss.key.is_none();
            is_whole_disk
                && read.single_reply_at == Some(loss.node)
                && owners.contains(&loss.node)
                && loss.at <= read.responded
                && !is_repaired(loss, read)
        };
        owners.len() > 1 && self.history.data_losses.iter().any(is_open)
    }

    /// Returns `true` if a replica of `id` may have been lost by `end`, through a disk loss or power failure.
    pub(super) fn may_be_lost(&self, id: WriteId, end: u64) -> bool {
        let write = self.write(id);
        let is_since = |loss: &&DataLoss| may_affect(loss, write) && loss.since <= end;
        let mut loss = self.history.data_losses.iter().filter(is_since);
        loss.any(|loss| loss.key.is_none_or(|key| key == write.key))
    }

    /// Returns `true` if a disk that may have held `id` was destroyed after the write was sent.
    ///
    /// Only owners' disks count, unless fallbacks may have stored the write.
    pub(super) fn may_be_on_lost_disk(&self, id: WriteId) -> bool {
        let write = self.write(id);
        let owners = &self.history.keys[write.key].owners;
        let by_owners = matches!(write.outcome, WriteOutcome::Acked { fallbacks: 0, .. });
        self.history.data_losses.iter().any(|loss| {
            let may_hold = !by_owners || owners.contains(&loss.node);
            let affects = loss.key.is_none_or(|key| key == write.key) && may_hold;
            affects && loss.synced && may_affect(loss, write)
        })
    }

    /// Returns `true` if every majority read must reach a replica that has the simulated write `id`, even if
    /// the owners have changed since.
    ///
    /// This requires that more than half of the owners at the time acknowledged the write and still have it.
    pub(super) fn must_overlap_any_quorum(&self, id: WriteId, acks: u8, view: &ReadRecord) -> bool {
        let write = self.write(id);
        let (_, replicas) = self.history.replicas_between(write.sent, write.acked().unwrap_or(view.sent));
        2 * acks.saturating_sub(self.missing_at(id, view)) > replicas
    }

    /// Returns `true` if the quorum of `read` must include a replica that still has the write `id`.
    ///
    /// During a transfer, only majorities are guaranteed to overlap. A smaller write may be only on an old
    /// owner that is down, and a smaller read may reach only an owner that has not received the new layout.
    pub(super) fn must_overlap(&self, id: WriteId, acks: u8, read: &ReadRecord) -> bool {
        let write = self.write(id);
        let (_, replicas) = self.history.replicas_between(write.sent, read.responded);
        let has_moved = self.history.keys[write.key]
            .transfers
            .iter()
            .any(|(since, end)| *since <= read.responded && write.sent <= *end);
        let overlap = (acks + read.r).saturating_sub(replicas);
        overlap > 0 && overlap > self.missing_at(id, read) && (!has_moved || 2 * acks.min(read.r) > replicas)
    }
}

/// How long the surviving process of a cloned node may be unaware of missing writes after the two processes
/// meet, in microseconds.
const CLONE_DETECTION_DELAY_US: u64 = 60_000_000;

/// Returns `true` if the data loss was caused by starting a copy of a node's data directory.
pub(super) const fn is_clone(loss: &DataLoss) -> bool {
    loss.since < loss.at
}

/// Returns `true` if `loss` may have destroyed a replica of `write`.
///
/// Both processes of a cloned node have the writes that were acknowledged before the directory was copied.
fn may_affect(loss: &DataLoss, write: &WriteRecord) -> bool {
    let is_old = matches!(write.outcome, WriteOutcome::Acked { at, .. } if at < loss.since);
    loss.at >= write.sent && !(is_clone(loss) && is_old)
}

/// Returns `true` if a simulated data loss was repaired before `read` started or, for a cloned node, must
/// have been detected by then.
///
/// If a clone accepted no writes, the original node never detects it, so a fixed delay applies.
fn is_repaired(loss: &DataLoss, read: &ReadRecord) -> bool {
    let late = is_clone(loss).then_some(loss.at + CLONE_DETECTION_DELAY_US);
    loss.repaired_at.or(late).is_some_and(|repaired_at| repaired_at <= read.sent)
}
