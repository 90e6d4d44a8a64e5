//! Anti-entropy (section 4.7 of the paper): replicas of a partition compare what they hold, and repair what differs.
//!
//! Hints are lost with the node that kept them, read repairs can be lost as well, and data that is never read is never repaired.
//! So replicas must compare their data, and comparing all keys means reading all disks.
//!
//! Two replicas first compare one digest of all the partitions that they share. If it differs, they compare the sums of
//! partitions, then the leaves of differing partitions (this file), and finally the keys of differing leaves (`leaf.rs`). So
//! only keys in differing leaves are read. There is one exchange with each peer at a time, and `peer.rs` says when the next one
//! begins. All exchanges share a budget of bytes. The peer that is asked keeps no state (`serve/compare.rs`). Rows are read once
//! everything staged is written, because a staged write may be acknowledged a moment later.

mod recovery;
mod retirement;
mod hot_leaves;
mod leaf;
mod transfer;
mod peer;
mod full_sync;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_admission::Budget;
use gramme_api::{Loss, Mark, Place, leaf_bits};
use gramme_cluster::Node;
use gramme_gossip::Opinion;
use gramme_quorum::Failure;
use gramme_ring::change::Rank;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{Local, PARTITIONS, digest, failure, request_header, through};
use gramme_step::{Background, Caller, Cx, Instant, LoadFailed, Page, RequestId, Timer, Writer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CloseReply, Leaves, LeavesReply, PartitionLeaves, Range, RangeReply, Roots, RootsReply, Status, Sum,
    TakeOver, WriteReply,
};

use recovery::Proof;
use retirement::Closing;
use leaf::{PATIENCE, Task, send_repair};
use transfer::{Moving, arrives};
use peer::{Exchange, LEAVES, Peer};
use full_sync::Pull;

/// The budget of all exchanges before the pace of background work is known, in bytes per second.
const BYTES_PER_SECOND: u64 = 16 << 20;
/// Shortest interval between exchanges hurried by amnesia or reclaiming, in microseconds.
const NUDGE: u64 = 5_000_000;
/// Maximum number of leaves whose sums are recorded per exchange.
const SUMS: usize = 4_096;
/// The bytes of a sum with its name.
const SUM: u64 = 28;
/// Partitions that are pulled in one exchange.
const PULLED: usize = 1_024;

/// All exchanges that this node has begun.
#[derive(Debug)]
pub struct Exchanges {
    budget: Budget,
    /// The nodes that can be reached.
    peers: BTreeMap<NodeId, Peer>,
    proof: Proof,
    closing: Closing,
    moving: Moving,
    /// Next time when exchanges with all peers may be requested early, in microseconds.
    nudge: Instant,
    timer: Option<Instant>,
}

impl Background for Exchanges {
    fn is_busy(&self) -> bool {
        self.peers.values().any(|peer| peer.exchange.is_some())
    }

    fn set_rate(&mut self, cx: &mut Cx, bytes_per_second: u64) {
        self.budget.set_rate(cx.now.monotonic.0, bytes_per_second);
        // The new rate may allow the next step earlier.
        self.set_timer(cx);
    }
}

impl Exchanges {
    pub fn new() -> Self {
        Self {
            budget: Budget::new(BYTES_PER_SECOND),
            peers: BTreeMap::new(),
            proof: Proof::default(),
            closing: Closing::default(),
            moving: Moving::default(),
            nudge: Instant(0),
            timer: None,
        }
    }

    /// The possible losses of amnesiac partitions.
    pub fn losses(&self, local: &Local<'_>) -> Vec<Loss> {
        self.proof.losses(local)
    }

    /// How far the exchange with a node has come, if one is under way.
    pub fn exchange(&self, peer: NodeId, now: Instant) -> Option<gramme_api::Exchange> {
        let Exchange { partitions, leaves, keys, began, .. } = self.peers.get(&peer)?.exchange.as_ref()?;
        let (partitions, leaves) = (partitions.len() as u64, leaves.len() as u64);
        Some(gramme_api::Exchange { partitions, leaves, keys: *keys, age: now.since(*began) })
    }

    /// Whether a member has not been fully compared since it was last unreachable, or known to lack something.
    pub fn is_behind(&self, cx: &Cx, node: &Node) -> bool {
        node.map.others(cx.me()).any(|other| !self.peers.get(&other).is_some_and(Peer::is_level))
    }

    // Events.

    /// A node can be reached. It may have missed writes.
    pub fn on_reachable(&mut self, local: &mut Local<'_>, peer: NodeId) {
        let now = local.cx.now.monotonic;
        self.peers.entry(peer).or_insert_with(|| Peer::new(now)).note_lacking(now);
        self.set_timer(local.cx);
    }

    /// A node cannot be reached, and may come back with another disk.
    pub fn on_gone(&mut self, local: &mut Local<'_>, peer: NodeId) {
        self.moving.on_gone(peer);
        if let Some(mut peer) = self.peers.remove(&peer) {
            peer.stop(local.shard);
        }
    }

    /// Restarts all exchanges after a split, which makes their state and requests invalid.
    pub fn begin_anew(&mut self, local: &mut Local<'_>) {
        let peers = local.node.peers.connected();
        peers.iter().for_each(|peer| self.on_gone(local, *peer));
        (self.closing, self.proof, self.moving) = (Closing::default(), Proof::default(), Moving::default());
        peers.iter().for_each(|peer| self.on_reachable(local, *peer));
    }

    /// A replica lacks something that is here.
    pub fn on_lacking(&mut self, local: &mut Local<'_>, peer: NodeId) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.note_lacking(local.cx.now.monotonic);
        }
        self.set_timer(local.cx);
    }

    /// Compares with all peers after a member lost data or was removed. Hints may be lost with it, and their owners may lack
    /// these writes unknowingly.
    pub fn on_lost_elsewhere(&mut self, local: &mut Local<'_>) {
        self.peers.values_mut().for_each(|peer| peer.note_lacking(local.cx.now.monotonic));
        self.set_timer(local.cx);
    }

    /// This node has lost data: discards all proofs and pulls.
    pub fn on_lost(&mut self, local: &mut Local<'_>) {
        for peer in self.peers.values_mut() {
            peer.forget_pulls(local.shard);
        }
        self.closing.lose(local.cx.now.monotonic);
        self.proof.clear();
        self.moving.on_lost();
    }

    /// Another node has sent a hello, which may complete a proof.
    pub fn on_hello(&mut self, local: &mut Local<'_>) {
        if local.cx.stats.amnesiac_partitions > 0 {
            self.proof.end_amnesia(local);
        } else if reclaimable(local).next().is_none() {
            return;
        }
        let now = local.cx.now.monotonic;
        if now >= self.nudge {
            self.nudge = now + NUDGE;
            self.need(local, |_| true);
        }
    }

    /// Something waits for an exchange with these peers.
    fn need(&mut self, local: &mut Local<'_>, is_needed: impl Fn(NodeId) -> bool) {
        for (_, peer) in self.peers.iter_mut().filter(|(id, _)| is_needed(**id)) {
            peer.need(local.cx.now.monotonic);
        }
        self.set_timer(local.cx);
    }

    /// Gives up silent peers, and begins the exchanges that are due.
    pub fn on_timer(&mut self, local: &mut Local<'_>) {
        self.timer = None;
        let now = local.cx.now.monotonic;
        for id in self.peers.keys().copied().collect::<Vec<_>>() {
            let Some(peer) = self.peers.get_mut(&id) else { continue };
            if peer.exchange.as_ref().and_then(Exchange::deadline).is_some_and(|deadline| deadline <= now) {
                peer.fail(local.cx, local.shard);
            } else if peer.is_due(now) {
                self.begin(local, id);
            }
        }
        self.go_on(local);
    }

    /// A request has certainly not been done.
    pub fn on_failed(&mut self, local: &mut Local<'_>, to: NodeId, id: RequestId) {
        let exchange = self.peers.get(&to).and_then(|peer| peer.exchange.as_ref());
        if exchange.is_some_and(|exchange| exchange.awaits(id)) {
            self.fail(local, to);
        }
    }

    /// Aborts the exchange with a peer, which does not answer or is overloaded.
    fn fail(&mut self, local: &mut Local<'_>, peer: NodeId) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.fail(local.cx, local.shard);
        }
        self.set_timer(local.cx);
    }

    // An exchange, step by step.

    /// Compares the digest of all shared partitions.
    fn begin(&mut self, local: &mut Local<'_>, id: NodeId) {
        let seen_of = self.wanted(local, id);
        let Some(peer) = self.peers.get_mut(&id) else { return };
        let pulls = seen_of.iter().filter_map(|partition| Pull::begin(local, *partition)).collect();
        let mut exchange = Exchange { began: local.cx.now.monotonic, pulls, ..Exchange::default() };
        let digest = digest_of_all(&local.shared_with(id));
        exchange.ask(local.cx, id, PeerMessage::Roots(Roots { digest, seen_of, within: local.cx.part }));
        peer.begin(exchange);
    }

    /// The partitions to pull from a peer in the next exchange, at most `PULLED` of them. They continue after those of the
    /// last one.
    fn wanted(&self, local: &Local<'_>, peer: NodeId) -> Vec<PartitionId> {
        let layout = local.node.map.layout();
        let to_forget = local.shard.reclaiming().map(|(id, _)| id);
        let all = local.shard.amnesiac().chain(to_forget).chain(local.shard.closing());
        // A new owner has little yet, and nothing worth pulling.
        let shared = all.filter(|id| layout.is_holder(*id, peer) && !arrives(layout, *id, peer));
        let all: BTreeSet<PartitionId> = shared.chain(self.moving.wanted(local, peer)).collect();
        let last = self.peers.get(&peer).and_then(|peer| peer.asked_up_to);
        let (before, after): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|id| last.is_some_and(|last| *id <= last));
        after.into_iter().chain(before).take(PULLED).collect()
    }

    pub fn on_roots_reply(&mut self, local: &mut Local<'_>, from: NodeId, id: RequestId, reply: &RootsReply) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        let Some(exchange) = peer.on_answer(id) else { return };
        local.cx.stats.exchange_compared_bytes += SUM * (1 + reply.roots.len() as u64);
        let differing = match reply.is_same {
            true => Vec::new(),
            false => differing(&local.shared_with(from), &reply.roots),
        };
        // While owners change, the next lines may add one that the peer has listed.
        let mut differing: BTreeSet<PartitionId> = differing.into_iter().collect();
        // The next exchange first asks for the unanswered partitions.
        let last = reply.seen.last().map(|seen| seen.partition);
        let last = last.or_else(|| exchange.pulls.last_key_value().map(|(partition, _)| *partition));
        // What is pulled from a former owner is no longer shared with it.
        let layout = local.node.map.layout();
        differing.extend(exchange.pulls.keys().filter(|partition| !layout.is_holder(**partition, from)));
        for seen in &reply.seen {
            let pull = exchange.pulls.get_mut(&seen.partition);
            pull.into_iter().for_each(|pull| pull.on_seen(seen, reply, differing.contains(&seen.partition)));
        }
        let moving = &self.moving;
        let is_compared =
            |id: &PartitionId| exchange.pulls.contains_key(id) || moving.is_compared(local, from, *id);
        let compared: Vec<_> = differing.into_iter().filter(is_compared).collect();
        exchange.partitions.extend(compared);
        peer.asked_up_to = last.or(peer.asked_up_to);
        self.end_pulls(local, from);
        self.go_on(local);
    }

    pub fn on_leaves_reply(
        &mut self,
        local: &mut Local<'_>,
        from: NodeId,
        id: RequestId,
        reply: &LeavesReply,
    ) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        let is_level = peer.is_level();
        let (true, Some(exchange)) = (peer.on_answer(id).is_some(), &mut peer.exchange) else { return };
        for PartitionLeaves { partition, life, leaves: theirs } in &reply.leaves {
            let mut pull = exchange.pulls.get_mut(partition);
            pull.iter_mut().for_each(|pull| pull.on_life(*life));
            if !local.shard.owns(*partition) {
                continue;
            }
            let (ours, bits) = (local.shard.leaves(*partition), leaf_bits(local.node.map.layout()));
            local.cx.stats.exchange_compared_bytes += SUM * theirs.len() as u64;
            let leaves = differing(&ours, theirs).into_iter().filter(|leaf| *leaf >> bits == 0);
            let leaves = leaves.map(|leaf| (leaf, sum_of(&ours, leaf), sum_of(theirs, leaf))).collect();
            let Some(leaves) =
                peer.large.sift(*partition, leaves, is_level && pull.is_none(), local.cx.now.monotonic)
            else {
                exchange.partitions.push_back(*partition);
                continue;
            };
            pull.iter_mut().for_each(|pull| pull.on_leaves(leaves.len()));
            for (leaf, ours, theirs) in leaves {
                if exchange.sums.len() < SUMS {
                    exchange.sums.insert((*partition, leaf), (ours, theirs));
                }
                exchange.leaves.push_back((*partition, leaf));
            }
        }
        self.end_pulls(local, from);
        self.go_on(local);
    }

    /// Begins the next comparisons as far as the limits allow, and ends the exchanges that are through.
    fn go_on(&mut self, local: &mut Local<'_>) {
        self.budget.fill(local.cx.now.monotonic.0);
        for (&id, peer) in &mut self.peers {
            let Some(exchange) = &mut peer.exchange else { continue };
            let waiting =
                exchange.tasks.iter_mut().filter(|(_, task)| task.until.is_none() && self.budget.has_some());
            waiting.for_each(|(number, task)| task.read(local, *number));
            while exchange.tasks.len() < LEAVES
                && self.budget.has_some()
                && let Some(leaf) = exchange.leaves.pop_front()
            {
                let sums = exchange.sums.get(&leaf);
                let is_as_before = sums.is_some() && sums == peer.sums_before.get(&leaf);
                exchange.tasks.extend([Task::begin(local, id, leaf, is_as_before)]);
            }
            if exchange.question.is_none() && exchange.leaves.is_empty() && !exchange.partitions.is_empty() {
                let few = exchange.partitions.len().min(PARTITIONS);
                let partitions = exchange.partitions.drain(..few).collect();
                exchange.ask(local.cx, id, PeerMessage::Leaves(Leaves { partitions }));
            }
            if exchange.is_over() {
                local.cx.stats.exchanges += 1;
                peer.end(local.cx.now.monotonic, local.shard);
            }
        }
        self.set_timer(local.cx);
    }

    /// Ends the pulls from a peer that are through, and passes them on to what waits for them.
    fn end_pulls(&mut self, local: &mut Local<'_>, from: NodeId) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        let whole = peer.take_whole(local, from);
        self.proof.on_whole(local, &whole);
        self.closing.on_whole(local, &whole);
        self.moving.on_whole(local, &whole);
    }

    fn set_timer(&mut self, cx: &mut Cx) {
        let due = self.peers.values().filter_map(|peer| peer.next_timer(&self.budget)).min();
        cx.timers.hurry(&mut self.timer, due, Timer::AntiEntropy);
    }

    // The keys of a leaf.

    fn exchange_with(&mut self, peer: NodeId) -> Option<&mut Exchange> {
        self.peers.get_mut(&peer)?.exchange.as_mut()
    }

    /// Rows of a leaf were read: asks the peer to compare them with its own.
    pub fn on_leaf_page(
        &mut self,
        local: &mut Local<'_>,
        peer: NodeId,
        number: u64,
        result: Result<Page, LoadFailed>,
    ) {
        let Some(Exchange { tasks, requests, .. }) = self.exchange_with(peer) else { return };
        let Some(task) = tasks.get_mut(&number) else { return };
        let Ok(page) = result else { return self.pass_over(local, peer, number) };
        let Mark { hash: last, key: until } = through(&page, task.last);
        local.cx.stats.exchange_compared_bytes +=
            page.rows.iter().map(|(_, stored)| stored.len() as u64).sum::<u64>();
        task.rows = page.rows;
        let key = |(place, stored): &(Place, Bytes)| Some((place.key.clone(), digest(place, stored).ok()??));
        let keys = task.rows.iter().filter_map(key).collect();
        let id = local.cx.next_request();
        requests.insert(id, (number, None));
        let range = Range {
            header: request_header(local.node, task.partition),
            first: task.next,
            last,
            after: task.after.clone(),
            until,
            keys,
        };
        local.cx.send(peer, id, PATIENCE, PeerMessage::Range(range));
    }

    pub fn on_range_reply(&mut self, local: &mut Local<'_>, from: NodeId, id: RequestId, reply: &RangeReply) {
        let Some(Exchange { tasks, requests, pulls, .. }) = self.exchange_with(from) else { return };
        let Some((number, None)) = requests.remove(&id) else { return };
        let Some(task) = tasks.get_mut(&number) else { return };
        local.hear_epoch(from, task.partition, &reply.header);
        pulls.get_mut(&task.partition).into_iter().for_each(|pull| pull.on_life(reply.header.life));
        if reply.header.status == Status::DiskError {
            let partition = task.partition;
            self.moving.note_unread(local.cx.now.monotonic, from, partition);
            return self.pass_over(local, from, number);
        }
        let is_done = failure(reply.header.status).is_none() && reply.through >= task.next;
        if !is_done {
            return self.fail(local, from);
        }
        // For one key of a group, all are read.
        let compared = task.rows.iter().map(|(_, stored)| stored.len() as u64).sum::<u64>();
        task.take(reply);
        for (place, stored) in task.take_wanted(reply) {
            let id = send_repair(local, from, &place, stored);
            requests.insert(id, (number, Some(place)));
        }
        let bytes = std::mem::take(&mut task.bytes);
        task.until = Some(local.cx.now.monotonic + PATIENCE);
        self.budget.take(bytes.max(compared));
        local.cx.stats.exchange_bytes += bytes;
        self.advance(local, from, number);
    }

    /// The peer has stored a key's state, or has refused it. Buries the versions that the peer has seen replaced. Returns
    /// whether the reply belongs to an exchange.
    pub fn on_write_reply(
        &mut self,
        local: &mut Local<'_>,
        from: NodeId,
        id: RequestId,
        reply: &WriteReply,
    ) -> bool {
        let Some(Exchange { tasks, requests, .. }) = self.exchange_with(from) else { return false };
        let Some((number, Some(place))) = requests.remove(&id) else { return false };
        let Some(task) = tasks.get_mut(&number) else { return true };
        local.hear_epoch(from, task.partition, &reply.header);
        let (is_taken, is_settled) = match failure(reply.header.status) {
            // The peer has stored the state, whether its copy counts or not.
            None | Some(Failure::Amnesiac | Failure::Unproven) => (true, true),
            // It never will.
            Some(Failure::Refused | Failure::TooLarge) => (false, true),
            Some(_) => (false, false),
        };
        // The replacement must be merged first. It may exist nowhere else, and the buried versions may be acknowledged.
        let has_both = reply.object.is_empty() || task.merge(local, number, &place.key, &reply.object, false);
        task.bytes += reply.object.len() as u64;
        if !is_settled {
            self.peers.get_mut(&from).into_iter().for_each(|peer| peer.note_refusing(local.cx.now.monotonic));
        }
        if is_taken && has_both && !reply.covered.is_empty() {
            let writer = Writer::Exchange(number, from);
            local.shard.bury(local.cx, &place, reply.covered.clone(), writer);
        } else {
            self.on_merged(local, from, number, is_taken && has_both);
        }
        true
    }

    /// A row is merged, here or at the peer, or was not taken.
    pub fn on_merged(&mut self, local: &mut Local<'_>, peer: NodeId, number: u64, is_taken: bool) {
        let task = self.exchange_with(peer).and_then(|exchange| exchange.tasks.get_mut(&number));
        let Some(task) = task else { return };
        task.merging = task.merging.saturating_sub(1);
        task.keys += u64::from(is_taken);
        // A key that was not taken stays as it is. The others continue.
        task.is_whole &= is_taken;
        self.advance(local, peer, number);
    }

    /// Skips a leaf with rows that this node or the peer cannot read. The other leaves continue.
    fn pass_over(&mut self, local: &mut Local<'_>, peer: NodeId, number: u64) {
        let task = self.exchange_with(peer).and_then(|exchange| exchange.tasks.get_mut(&number));
        let Some(task) = task else { return };
        (task.through, task.is_whole) = (Mark::end_of(task.last), false);
        self.advance(local, peer, number);
    }

    /// Continues a leaf once all received states are merged.
    fn advance(&mut self, local: &mut Local<'_>, peer: NodeId, number: u64) {
        let Some(exchange) = self.exchange_with(peer) else { return };
        if exchange.tasks.get_mut(&number).is_some_and(|task| !task.merge_arrived(local, number)) {
            return self.fail(local, peer);
        }
        let Some(task) = exchange.tasks.get_mut(&number).filter(|task| task.merging == 0) else { return };
        if let Some(next) = task.through.clone().next(task.last) {
            (task.next, task.after, task.until) = (next.0, next.1, None);
            return self.go_on(local);
        }
        let Some(Task { partition, keys, is_whole, is_as_before, .. }) = exchange.tasks.remove(&number)
        else {
            return;
        };
        local.cx.stats.leaves_compared += 1;
        if !is_as_before {
            exchange.keys += keys;
            local.cx.stats.keys_mended += keys;
        }
        exchange.pulls.get_mut(&partition).into_iter().for_each(|pull| pull.on_leaf(is_whole));
        self.end_pulls(local, peer);
        self.go_on(local);
    }

    // Partitions that move.

    /// The partitions that this node has taken over completely. `fenced` is the layout on its disk.
    pub fn complete(&self, local: &Local<'_>, fenced: Rank) -> Vec<PartitionId> {
        self.moving.complete(local, fenced)
    }

    /// Applies a layout that changes the owners of these partitions.
    pub fn on_layout(&mut self, local: &mut Local<'_>, changed: &[PartitionId]) {
        self.proof.on_layout(changed);
        self.closing.on_layout(local.cx.now.monotonic, changed);
        self.moving.on_layout(local.cx.me(), local.node.map.layout(), changed);
        self.pull_what_moves(local);
    }

    /// Starts exchanges with the nodes from which data must be taken over.
    pub fn pull_what_moves(&mut self, local: &mut Local<'_>) {
        let now = local.cx.now.monotonic;
        if !self.moving.nudge(now) {
            return;
        }
        for (id, peer) in &mut self.peers {
            if self.moving.wanted(local, *id).next().is_some() {
                peer.need(now);
            }
        }
        self.set_timer(local.cx);
    }

    /// A former owner, or another owner, asks this node to take over its copy of a partition.
    pub fn on_take_over(&mut self, local: &mut Local<'_>, from: NodeId, id: RequestId, asked: &TakeOver) {
        let (partition, now) = (asked.header.partition, local.cx.now.monotonic);
        let is_settled = local.node.map.is_settled(partition) && local.shard.owns(partition);
        let caller = Caller { node: from, id };
        let taken = match local.admit_partition(&asked.header) {
            Ok(()) if !is_settled => Err(Status::NotOwner),
            admitted => admitted.and_then(|()| self.moving.take_over(now, caller, partition)),
        };
        if let Err(status) = taken {
            return local.answer_take_over(caller, partition, status);
        }
        self.need(local, |peer| peer == from);
    }

    // Closing dead tenures.

    pub fn on_close_reply(&mut self, local: &mut Local<'_>, from: NodeId, id: RequestId, reply: &CloseReply) {
        self.closing.on_reply(local, from, id, reply);
    }

    pub fn on_closing_timer(&mut self, local: &mut Local<'_>) {
        self.closing.on_time(local);
    }

    /// A peer has found no difference in this lane's part of the ring.
    pub fn on_same(&mut self, peer: NodeId, now: Instant) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.on_same(now);
        }
    }
}

/// The partitions that have tenures to close, or keys to reclaim and owners that can all be reached.
fn reclaimable(local: &Local<'_>) -> impl Iterator<Item = PartitionId> {
    let peers = &local.node.peers;
    let is_there = move |node| peers.state(node) == Opinion::Alive;
    let to_forget = local.shard.reclaiming().filter(move |(_, others)| others.iter().copied().all(is_there));
    to_forget.map(|(id, _)| id).chain(local.shard.closing())
}

/// One digest of many sums.
pub fn digest_of_all(sums: &[(PartitionId, Sum)]) -> u128 {
    let mut hasher = blake3::Hasher::new();
    for (partition, Sum { count, sum }) in sums {
        hasher.update(&partition.prefix.to_le_bytes());
        hasher.update(&[partition.depth]);
        hasher.update(&count.to_le_bytes());
        hasher.update(&sum.to_le_bytes());
    }
    hasher.finalize().as_bytes().first_chunk().map_or(0, |bytes| u128::from_le_bytes(*bytes))
}

fn sum_of(leaves: &[(u32, Sum)], leaf: u32) -> Sum {
    leaves.iter().find(|(number, _)| *number == leaf).map(|(_, sum)| *sum).unwrap_or_default()
}

/// The names whose sums differ between two lists. A name that is missing in one of them differs.
fn differing<N: Copy + Ord>(ours: &[(N, Sum)], theirs: &[(N, Sum)]) -> Vec<N> {
    let of = |sums: &[(N, Sum)]| sums.iter().copied().collect::<BTreeMap<N, Sum>>();
    let (ours, theirs) = (of(ours), of(theirs));
    let names: BTreeSet<N> = ours.keys().chain(theirs.keys()).copied().collect();
    names.into_iter().filter(|name| ours.get(name) != theirs.get(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_leaf_counts_as_different() {
        let sum = |count| Sum { count, sum: 7 };
        let ours = [(1, sum(1)), (2, sum(1)), (3, sum(1))];
        assert_eq!(differing(&ours, &[(1, sum(1)), (2, sum(2)), (4, sum(1))]), [2, 3, 4]);
        assert_eq!(differing(&ours, &ours), [0; 0]);
    }
}
