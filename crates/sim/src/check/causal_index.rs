//! What all checkers need from a history: which write replaced which, and what data was destroyed.

use std::collections::BTreeSet;

use crate::history::{Damage, Fate, History, Kind, ReadRecord, WriteId, WriteRecord};

pub(super) struct Story<'a> {
    pub(super) history: &'a History,
    /// For each write, the writes whose writers had read it, sorted.
    replacers: Vec<Vec<WriteId>>,
    /// For each write, the acknowledged writes that replaced it, directly or through others: the earliest for each number of
    /// copies.
    buried: Vec<Vec<Burial>>,
}

/// An acknowledged write that replaced another.
#[derive(Clone, Copy, Debug)]
pub(super) struct Burial {
    pub(super) by: WriteId,
    pub(super) at: u64,
    /// The number of owners that acknowledged it.
    pub(super) copies: u8,
}

impl<'a> Story<'a> {
    pub(super) fn new(history: &'a History) -> Self {
        let mut replacers = vec![Vec::new(); history.writes.len()];
        for (at, write) in history.writes.iter().enumerate() {
            for read in &write.read {
                replacers[*read as usize - 1].push(at as WriteId + 1);
            }
        }
        let mut story = Self { history, replacers, buried: vec![Vec::new(); history.writes.len()] };
        story.bury();
        story
    }

    /// Walks from each acknowledged write to those that it replaced, the earliest first, so that each write is reached once
    /// for each number of copies.
    fn bury(&mut self) {
        let mut acked: Vec<Burial> = (1..)
            .zip(&self.history.writes)
            .filter_map(|(by, write)| match write.fate {
                fate @ Fate::Acked { at, .. } => Some(Burial { by, at, copies: fate.primaries() }),
                _ => None,
            })
            .collect();
        acked.sort_by_key(|burial| burial.at);
        for burial in acked {
            let mut below = self.write(burial.by).read.clone();
            while let Some(id) = below.pop() {
                let buried = &mut self.buried[id as usize - 1];
                if buried.iter().all(|earlier| earlier.copies < burial.copies) {
                    buried.push(burial);
                    below.extend(&self.history.writes[id as usize - 1].read);
                }
            }
        }
    }

    pub(super) fn write(&self, id: WriteId) -> &'a WriteRecord {
        &self.history.writes[id as usize - 1]
    }

    /// The write of a shown value, if there is one.
    pub(super) fn known(&self, id: WriteId) -> Option<&'a WriteRecord> {
        self.history.write(id)
    }

    pub(super) fn kind(&self, key: usize) -> Kind {
        self.history.keys[key].kind
    }

    /// The acknowledged writes that replaced a write.
    pub(super) fn burials(&self, id: WriteId) -> &[Burial] {
        &self.buried[id as usize - 1]
    }

    /// Whether `id` is among `shown`, or was replaced, directly or through others, by a write that is. Deletes and expired
    /// values leave nothing to see, so a replacement also counts if it is a delete that may have happened by `until`, or may
    /// have expired by then.
    pub(super) fn is_accounted(&self, shown: &[WriteId], id: WriteId, until: u64) -> bool {
        let mut visited = BTreeSet::new();
        let mut ahead = vec![id];
        while let Some(id) = ahead.pop() {
            if shown.contains(&id) || self.may_have_expired(id, until) {
                return true;
            }
            for &next in &self.replacers[id as usize - 1] {
                let write = self.write(next);
                if write.fate == Fate::Refused || write.sent > until {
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

    fn may_have_expired(&self, id: WriteId, until: u64) -> bool {
        self.write(id).expires.is_some_and(|expires| expires <= until.saturating_add(self.history.skew))
    }

    /// Whether `newer`'s writer had read `older`, directly or through others.
    pub(super) fn is_ancestor(&self, older: WriteId, newer: WriteId) -> bool {
        let mut visited = BTreeSet::new();
        let mut below = vec![newer];
        while let Some(id) = below.pop() {
            for &read in &self.write(id).read {
                if read == older {
                    return true;
                }
                // A write has a greater number than those that its writer had read.
                if read > older && visited.insert(read) {
                    below.push(read);
                }
            }
        }
        false
    }

    /// The number of `id`'s acknowledged copies that may have been destroyed by `until`: copies on destroyed disks, and
    /// unsynced ones on nodes that lost their power.
    pub(super) fn destroyed(&self, id: WriteId, until: u64) -> u8 {
        self.missing(id, until, |_| true)
    }

    /// The number of destroyed copies that were still missing when a read began. A node that counts again has all data that
    /// others still had.
    fn missing_at(&self, id: WriteId, read: &ReadRecord) -> u8 {
        let destroyed = self.destroyed(id, read.answered);
        if destroyed >= self.write(id).fate.primaries() {
            return destroyed;
        }
        self.missing(id, read.answered, |damage| !is_mended(damage, read))
    }

    fn missing(&self, id: WriteId, until: u64, is_missing: impl Fn(&Damage) -> bool) -> u8 {
        let write = self.write(id);
        let Fate::Acked { copies, fallbacks, synced, .. } = write.fate else { return 0 };
        let owners = &self.history.keys[write.key].owners;
        // Any node may have been a fallback.
        let may_hold = |node| fallbacks > 0 || owners.contains(&node);
        let (mut disks, mut any) = (BTreeSet::new(), BTreeSet::new());
        for damage in self.history.damage.iter().filter(|damage| is_missing(damage)) {
            let concerns = damage.key.is_none_or(|key| key == write.key) && may_hold(damage.node);
            if concerns && may_concern(damage, write) && damage.since <= until {
                any.insert(damage.node);
                if damage.synced {
                    disks.insert(damage.node);
                }
            }
        }
        let synced_gone = disks.len().min(usize::from(synced));
        let others = usize::from(copies - synced.min(copies));
        let all_gone = any.len().min(synced_gone + others);
        all_gone.max(synced_gone) as u8
    }

    /// Whether two processes are, or were, the same owner of a read's key. One of them may have forgotten what a version
    /// replaced, while the other still has the replaced one. Other owners correct that later, if there are any.
    pub(super) fn is_of_two_processes(&self, read: &ReadRecord) -> bool {
        let owners = &self.history.keys[read.key].owners;
        self.history.damage.iter().filter(|damage| is_copy(damage)).any(|damage| {
            let is_open = !is_mended(damage, read) || owners.len() == 1;
            owners.contains(&damage.node) && damage.since <= read.answered && is_open
        })
    }

    /// Whether a copy of `id` may have been lost by `until`, with a disk or in a power failure.
    pub(super) fn may_be_gone(&self, id: WriteId, until: u64) -> bool {
        let write = self.write(id);
        let is_since = |damage: &&Damage| may_concern(damage, write) && damage.since <= until;
        let mut damage = self.history.damage.iter().filter(is_since);
        damage.any(|damage| damage.key.is_none_or(|key| key == write.key))
    }

    /// Whether a disk that may have had `id` was destroyed after the write was sent: an owner's disk, or any if fallbacks
    /// may have kept the write.
    pub(super) fn lost_a_disk(&self, id: WriteId) -> bool {
        let write = self.write(id);
        let owners = &self.history.keys[write.key].owners;
        let by_owners = matches!(write.fate, Fate::Acked { fallbacks: 0, .. });
        self.history.damage.iter().any(|damage| {
            let may_hold = !by_owners || owners.contains(&damage.node);
            let concerns = damage.key.is_none_or(|key| key == write.key) && may_hold;
            concerns && damage.synced && may_concern(damage, write)
        })
    }

    /// Whether every quorum of readers must meet a replica with `id`, even if the owners have changed since: more than half
    /// of the owners at that time acknowledged the write and still have it.
    pub(super) fn must_last(&self, id: WriteId, copies: u8, view: &ReadRecord) -> bool {
        let write = self.write(id);
        let (_, replicas) = self.history.replicas_between(write.sent, write.acked().unwrap_or(view.sent));
        2 * copies.saturating_sub(self.missing_at(id, view)) > replicas
    }

    /// Whether a read must meet a replica that still has `id`. While owners change, only majorities are sure to meet: a smaller
    /// write may only be at an old owner that is away, and a smaller read may ask only one that has not heard of the change.
    pub(super) fn must_meet(&self, id: WriteId, copies: u8, read: &ReadRecord) -> bool {
        let write = self.write(id);
        let (_, replicas) = self.history.replicas_between(write.sent, read.answered);
        let has_moved = self.history.keys[write.key]
            .moves
            .iter()
            .any(|(since, until)| *since <= read.answered && write.sent <= *until);
        let met = (copies + read.r).saturating_sub(replicas);
        met > 0 && met > self.missing_at(id, read) && (!has_moved || 2 * copies.min(read.r) > replicas)
    }
}

/// After two processes of one node have met, the time in which the remaining one may not know that it lacks writes.
const UNAWARE: u64 = 60_000_000;

/// Whether the damage is by a copied directory that was started.
pub(super) const fn is_copy(damage: &Damage) -> bool {
    damage.since < damage.at
}

/// Whether the damage may have destroyed a write. Both processes have the writes that were acknowledged before the directory
/// was copied.
fn may_concern(damage: &Damage, write: &WriteRecord) -> bool {
    let is_old = matches!(write.fate, Fate::Acked { at, .. } if at < damage.since);
    damage.at >= write.sent && !(is_copy(damage) && is_old)
}

/// Whether the damage was repaired before a read. If the copy took no writes, the node never learns of it.
fn is_mended(damage: &Damage, read: &ReadRecord) -> bool {
    let late = is_copy(damage).then_some(damage.at + UNAWARE);
    damage.mended.or(late).is_some_and(|mended| mended <= read.sent)
}
