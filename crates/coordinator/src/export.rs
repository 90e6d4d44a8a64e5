//! Excerpts: the rows of a partition's owners between two hashes. Backups and exports are made of them.
//!
//! One owner's copy is not enough, since it may lack acknowledged writes. Copies that were read at different moments cannot
//! be merged: if one owner has already forgotten that a version was replaced, that version would reappear. So all owners are
//! asked, as in an exchange ([`Range`] without keys). Rows on which they agree are returned. Of the others only the keys are
//! returned, and the requester reads them as any client would. Without concurrent writes there are none. A backup matters
//! most when most owners are down. So the requester may accept the copy of a single owner, and is told which owners are
//! missing.
//!
//! The leaves of the owners' hash trees can be requested first. Those that have not changed since the last backup need not
//! be read.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_api::{Excerpt, LeafSums, Mark, Response};
use gramme_gossip::Opinion;
use gramme_object::Key;
use gramme_quorum::{Failure, GetError, Shortfall};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{Local, digest, failure, request_header};
use gramme_step::{RequestId, Ticket, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Leaves, LeavesReply, Range, RangeReply, Sum};

use crate::pending::{Asking, ClientExcerpt, Coordinator, Part, Wanted};

/// Limit of concurrent excerpts.
const UNDER_WAY: usize = 64;

/// An owner's copy of a key, with the digest of its versions.
type Copied = (Option<u128>, Bytes);

impl Coordinator {
    pub fn start_excerpt(&mut self, local: &mut Local<'_>, ticket: Ticket, asked: ClientExcerpt) {
        let ClientExcerpt { partition, wanted, is_partial, timeout, .. } = asked;
        let is_there = local.node.map.layout().entry(partition).is_some();
        // Refused if the pace would hold the response back for more than half of the timeout.
        let is_late = self.excerpts_paced > local.cx.now.monotonic + u64::from(timeout) * 500;
        if !is_there || is_late || self.excerpts.len() >= UNDER_WAY {
            let error = if is_there { GetError::Busy } else { GetError::Other };
            return local.cx.reply(ticket, refused(wanted, error));
        }
        let owners: Vec<NodeId> = local.node.map.owners(partition).collect();
        let (id, deadline) = (local.cx.next_request(), local.cx.after(timeout));
        let asking = Asking {
            ticket,
            partition,
            wanted,
            is_partial,
            waiting: owners.iter().copied().collect(),
            parts: BTreeMap::new(),
            failed: Vec::new(),
            deadline,
            held: None,
        };
        self.excerpts.insert(id, asking);
        local.cx.timers.set(deadline, Timer::Excerpt(id));
        for owner in owners {
            if owner == local.cx.me() || local.node.peers.state(owner) == Opinion::Alive {
                ask(local, owner, id, asked.clone());
            } else {
                self.on_excerpt_failure(local, id, owner, Failure::Down);
            }
        }
    }

    /// Takes a reply if it belongs to an excerpt. Returns whether it does.
    pub fn on_excerpt_rows(
        &mut self,
        local: &mut Local<'_>,
        from: NodeId,
        id: RequestId,
        reply: &mut RangeReply,
    ) -> bool {
        let Some(asking) = self.excerpts.get(&id) else { return false };
        // A node that was given up never learns whether its data is complete.
        let is_taken = !reply.is_damaged || asking.is_partial && from == local.cx.me();
        match failure(reply.header.status) {
            Some(why) => self.on_excerpt_failure(local, id, from, why),
            None if !is_taken => self.on_excerpt_failure(local, id, from, Failure::Amnesiac),
            None => {
                let part = Part::Rows {
                    objects: std::mem::take(&mut reply.objects),
                    through: Mark { hash: reply.through, key: reply.until.take() },
                };
                self.on_part(local, id, from, part);
            }
        }
        true
    }

    /// The same for leaves.
    pub fn on_excerpt_leaves(
        &mut self,
        local: &mut Local<'_>,
        from: NodeId,
        id: RequestId,
        reply: &LeavesReply,
    ) -> bool {
        let Some(asking) = self.excerpts.get(&id) else { return false };
        let found = reply.leaves.iter().find(|leaves| leaves.partition == asking.partition);
        // An owner with a new disk would report no leaves.
        let counts = match from == local.cx.me() {
            true => asking.is_partial || local.shard.counts(asking.partition).is_ok(),
            false => local.node.peers.is_sound(from, asking.partition, local.cx.now.monotonic),
        };
        match found.filter(|_| counts) {
            Some(found) => self.on_part(local, id, from, Part::Leaves(found.leaves.clone())),
            None => self.on_excerpt_failure(local, id, from, Failure::NotOwner),
        }
        true
    }

    fn on_part(&mut self, local: &mut Local<'_>, id: RequestId, from: NodeId, part: Part) {
        let Some(asking) = self.excerpts.get_mut(&id) else { return };
        if asking.waiting.remove(&from) {
            asking.parts.insert(from, part);
        }
        self.conclude_excerpt(local, id);
    }

    pub(crate) fn on_excerpt_failure(
        &mut self,
        local: &mut Local<'_>,
        id: RequestId,
        node: NodeId,
        why: Failure,
    ) {
        let Some(asking) = self.excerpts.get_mut(&id) else { return };
        if asking.waiting.remove(&node) {
            asking.failed.push((node, why));
        }
        self.conclude_excerpt(local, id);
    }

    /// An excerpt of a partition that was split is aborted.
    pub(crate) fn on_excerpt_layout(&mut self, local: &mut Local<'_>) {
        let is_over = |asking: &Asking| !local.node.map.has(asking.partition) && asking.held.is_none();
        let over: Vec<RequestId> =
            self.excerpts.iter().filter(|(_, asking)| is_over(asking)).map(|(id, _)| *id).collect();
        for asking in over.into_iter().filter_map(|id| self.excerpts.remove(&id)) {
            local.cx.reply(asking.ticket, refused(asking.wanted, GetError::Other));
        }
    }

    /// The deadline has come, or the pace allows the response.
    pub fn on_excerpt_timer(&mut self, local: &mut Local<'_>, id: RequestId) {
        let Some(asking) = self.excerpts.get_mut(&id) else { return };
        if let Some(response) = asking.held.take() {
            let ticket = asking.ticket;
            self.excerpts.remove(&id);
            return local.cx.reply(ticket, response);
        }
        let silent = std::mem::take(&mut asking.waiting);
        asking.failed.extend(silent.into_iter().map(|node| (node, Failure::Silent)));
        self.conclude_excerpt(local, id);
    }

    /// Responds once all owners answered or failed, at the rate of background work.
    fn conclude_excerpt(&mut self, local: &mut Local<'_>, id: RequestId) {
        let Some(asking) = self.excerpts.get_mut(&id).filter(|asking| asking.waiting.is_empty()) else {
            return;
        };
        if asking.held.is_some() {
            return;
        }
        // The owners read at the same time, so only the largest part counts.
        let bytes = asking.parts.values().map(Part::bytes).max().unwrap_or_default();
        let response = asking.response(local);
        let Local { cx, .. } = local;
        cx.timers.cancel(asking.deadline, Timer::Excerpt(id));
        let rate = cx.pace.rate().max(1);
        let now = cx.now.monotonic;
        let free = self.excerpts_paced.max(now);
        self.excerpts_paced = free + bytes as u64 * 1_000_000 / rate;
        if free == now {
            let ticket = asking.ticket;
            self.excerpts.remove(&id);
            return cx.reply(ticket, response);
        }
        asking.held = Some(response);
        cx.timers.set(free, Timer::Excerpt(id));
    }
}

impl Part {
    fn bytes(&self) -> usize {
        match self {
            Self::Leaves(leaves) => leaves.len() * size_of::<(u32, Sum)>(),
            Self::Rows { objects, .. } => {
                objects.iter().map(|(key, object)| key.as_bytes().len() + object.len()).sum()
            }
        }
    }
}

impl Asking {
    fn response(&mut self, local: &Local<'_>) -> Response {
        let needed = local.node.map.quorum(self.partition);
        let answered: Vec<NodeId> = self.parts.keys().copied().collect();
        let missing: Vec<NodeId> = self.failed.iter().map(|(node, _)| *node).collect();
        if answered.len() < if self.is_partial { 1 } else { needed } {
            let failed = std::mem::take(&mut self.failed);
            let needed = u8::try_from(needed).unwrap_or(u8::MAX);
            return refused(self.wanted, GetError::Unavailable(Shortfall { needed, answered, failed }));
        }
        match self.wanted {
            Wanted::Leaves => Response::Leaves(Ok(LeafSums { leaves: self.agreed_leaves(), missing })),
            Wanted::Rows(_, last) => Response::Excerpt(Ok(self.agreed_rows(local, last, missing))),
        }
    }

    /// The sums of the leaves that are not empty. `None` where the owners that answered differ.
    fn agreed_leaves(&self) -> Vec<(u32, Option<Sum>)> {
        let mut found: BTreeMap<u32, Vec<Sum>> = BTreeMap::new();
        for part in self.parts.values() {
            let Part::Leaves(leaves) = part else { continue };
            leaves.iter().for_each(|(number, sum)| found.entry(*number).or_default().push(*sum));
        }
        let agreed = |sums: &[Sum]| {
            let is_same = sums.len() == self.parts.len() && sums.windows(2).all(|pair| pair[0] == pair[1]);
            sums.first().copied().filter(|_| is_same)
        };
        found.into_iter().map(|(number, sums)| (number, agreed(&sums))).collect()
    }

    fn agreed_rows(&mut self, local: &Local<'_>, last: u64, missing: Vec<NodeId>) -> Excerpt {
        let parts = std::mem::take(&mut self.parts);
        let count = parts.len();
        let through =
            |part: &Part| if let Part::Rows { through, .. } = part { Some(through.clone()) } else { None };
        let through = parts.values().filter_map(through).min().unwrap_or(Mark::end_of(last));
        let mut found: BTreeMap<(u64, Key), Vec<Copied>> = BTreeMap::new();
        for part in parts.into_values() {
            let Part::Rows { objects, .. } = part else { continue };
            for (key, object) in objects {
                let place = local.node.map.place(key);
                let digest = digest(&place, &object).ok().flatten();
                if through.covers(&place) {
                    found.entry((place.hash.0, place.key)).or_default().push((digest, object));
                }
            }
        }
        // At most as many as there are slots.
        let answered = count as u8;
        let mut excerpt = Excerpt { rows: Vec::new(), unsettled: Vec::new(), through, answered, missing };
        for ((hash, key), mut copies) in found {
            let digest = copies[0].0;
            let is_same = digest.is_some() && copies.iter().all(|(other, _)| *other == digest);
            match copies.pop().filter(|_| is_same && copies.len() + 1 == count) {
                Some((_, object)) => excerpt.rows.push((hash, key, object)),
                None => excerpt.unsettled.push((hash, key)),
            }
        }
        excerpt
    }
}

fn refused(wanted: Wanted, error: GetError) -> Response {
    match wanted {
        Wanted::Leaves => Response::Leaves(Err(error)),
        Wanted::Rows(..) => Response::Excerpt(Err(error)),
    }
}

fn ask(local: &mut Local<'_>, owner: NodeId, id: RequestId, asked: ClientExcerpt) {
    let ClientExcerpt { partition, wanted, after, timeout, .. } = asked;
    let Local { cx, node, .. } = local;
    let message = match wanted {
        Wanted::Leaves => PeerMessage::Leaves(Leaves { partitions: vec![partition] }),
        Wanted::Rows(first, last) => {
            let header = request_header(node, partition);
            PeerMessage::Range(Range { header, first, last, after, until: None, keys: Vec::new() })
        }
    };
    cx.send(owner, id, u64::from(timeout) * 1_000, message);
}

/// The hash range of a request, if it lies within the partition.
pub fn within(partition: PartitionId, first: Option<u64>, last: Option<u64>) -> Option<(u64, u64)> {
    let (begin, end) = partition.range();
    let (first, last) = (first.unwrap_or(begin), last.unwrap_or(end));
    (begin <= first && first <= last && last <= end).then_some((first, last))
}
