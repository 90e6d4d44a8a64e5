//! Synchronises two tables: computes the answers to a hash, to bucket hashes, to a digest and to requests for records.
//!
//! There is no state between messages that could get out of step. All answers are limited by a budget that fills over time.
//! What does not fit is found again in a later round. Buckets are processed in a different random order each time, so that
//! nothing is blocked for ever by something large.

use std::collections::BTreeMap;

use gramme_base::Codec;
use gramme_ring::NodeId;
use rand::seq::SliceRandom;
use rand::{Rng, RngExt};

use crate::io::Config;
use crate::message::Message;
use crate::record::{LARGEST, Record};
use crate::table::{ALL, BUCKETS, Selection, Table, bucket};

/// The size of such a message without its records or hashes.
const FRAME: usize = 32;

/// With less room than this, no answer is computed.
const LEAST: usize = 1_024;

/// Limits the bytes that are sent. Kept in millionths of a byte, so that short times are not rounded down to nothing.
#[derive(Debug)]
pub(crate) struct Budget {
    per_second: u64,
    /// The size limit of a message.
    message: u64,
    left: u64,
    filled: u64,
}

const MILLIONTHS: u64 = 1_000_000;

impl Budget {
    pub(crate) fn new(config: &Config) -> Self {
        // The budget must have room for the largest record.
        let per_second = u64::from(config.bytes_per_second).max(LARGEST as u64);
        Self { per_second, message: config.message as u64, left: per_second * MILLIONTHS, filled: 0 }
    }

    /// Fills the budget for the time until `now`, up to one second's worth.
    pub(crate) fn fill(&mut self, now: u64) {
        let elapsed = now.saturating_sub(self.filled).min(1_000_000);
        self.left = (self.left + elapsed * self.per_second).min(self.per_second * MILLIONTHS);
        self.filled = now;
    }

    /// Takes the message's size from the budget. Returns false if there is not enough left.
    pub(crate) fn take(&mut self, message: &Message) -> bool {
        let rest = self.left.checked_sub(message.size() as u64 * MILLIONTHS);
        self.left = rest.unwrap_or(self.left);
        rest.is_some()
    }

    /// How large the next message may be.
    fn room(&self) -> usize {
        (self.left / MILLIONTHS).min(self.message) as usize
    }

    /// Whether there is enough room for a useful answer.
    pub(crate) fn has_room(&self) -> bool {
        self.room() >= LEAST
    }
}

/// The answer to the hash of another member's table.
pub(crate) fn on_root(table: &Table, root: u64) -> Option<Message> {
    (root != table.root()).then(|| Message::Buckets(table.buckets().to_vec()))
}

/// The answer to the hashes of another member's buckets: a digest of the buckets that differ, as far as there is room.
pub(crate) fn on_buckets(
    table: &Table,
    budget: &Budget,
    theirs: &[u64],
    rng: &mut impl Rng,
) -> Option<Message> {
    if theirs.len() != BUCKETS {
        return None;
    }
    let start = rng.random_range(0..BUCKETS);
    let (mut buckets, mut records) = (0, Vec::new());
    let most = budget.room().saturating_sub(FRAME) / 16;
    let differing = (0..BUCKETS).filter(|&at| theirs[at] != table.buckets()[at]);
    let differing = differing.fold(0, |buckets, at| buckets | 1 << at);
    let mut ours: [Vec<_>; BUCKETS] = std::array::from_fn(|_| Vec::new());
    let (first, last) = ALL;
    for (record, hash) in table.within(Selection { buckets: differing, first, last }) {
        ours[bucket(record.node)].push((record.node, hash));
    }
    for at in (start..start + BUCKETS).map(|at| at % BUCKETS).filter(|at| differing >> at & 1 == 1) {
        let all = std::mem::take(&mut ours[at]);
        if records.is_empty() && all.len() > most {
            return Some(part(at, &all, most, rng));
        }
        if records.len() + all.len() > most {
            break;
        }
        buckets |= 1 << at;
        records.extend(all);
    }
    (buckets != 0).then_some(Message::Digest { buckets, first, last, records })
}

/// A random part of a bucket that is too large for one message.
fn part(at: usize, all: &[(NodeId, u64)], most: usize, rng: &mut impl Rng) -> Message {
    // There is room for at least one record, or no answer would be computed.
    let start = rng.random_range(0..all.len().div_ceil(most.max(1))) * most;
    let records = all[start..].iter().copied().take(most).collect::<Vec<_>>();
    let is_end = start + records.len() == all.len();
    let first = if start == 0 { ALL.0 } else { all[start].0 };
    let last = records.last().filter(|_| !is_end).map_or(ALL.1, |(node, _)| *node);
    Message::Digest { buckets: 1 << at, first, last, records }
}

/// The answer to a digest: our versions of the records that differ, and a request for the other member's versions.
pub(crate) fn on_digest(
    table: &Table,
    budget: &Budget,
    selection: Selection,
    theirs: &[(NodeId, u64)],
    rng: &mut impl Rng,
) -> Option<Message> {
    let theirs: BTreeMap<NodeId, u64> = theirs.iter().copied().collect();
    let ours = table.within(selection);
    let ours: BTreeMap<NodeId, u64> = ours.map(|(record, hash)| (record.node, hash)).collect();
    let differ = |node: &NodeId| ours.get(node) != theirs.get(node);
    let mut wants: Vec<_> = theirs.keys().copied().filter(differ).collect();
    wants.shuffle(rng);
    wants.truncate(budget.room().saturating_sub(FRAME) / 16);
    let newer = ours.keys().copied().filter(differ).collect();
    let records = fitting(table, newer, budget.room(), 8 * wants.len(), rng);
    (!records.is_empty() || !wants.is_empty()).then_some(Message::Records { records, wants })
}

/// The answer to a request for records.
pub(crate) fn on_wants(
    table: &Table,
    budget: &Budget,
    wants: &[NodeId],
    rng: &mut impl Rng,
) -> Option<Message> {
    let records = fitting(table, wants.to_vec(), budget.room(), 0, rng);
    (!records.is_empty()).then_some(Message::Records { records, wants: Vec::new() })
}

/// A random selection of the records that fits next to `beside` other bytes.
fn fitting(
    table: &Table,
    mut nodes: Vec<NodeId>,
    room: usize,
    beside: usize,
    rng: &mut impl Rng,
) -> Vec<Record> {
    nodes.shuffle(rng);
    let mut size = FRAME + beside;
    let mut records = Vec::new();
    for record in nodes.into_iter().filter_map(|node| table.get(node)) {
        let bytes = record.to_bytes().len();
        // One that fits into no message goes alone.
        if size + bytes <= room || records.is_empty() && beside == 0 && room >= crate::record::DETAILS {
            size += bytes;
            records.push(record.clone());
        } else if room < size + LEAST {
            break;
        }
    }
    records
}
