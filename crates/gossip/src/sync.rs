//! Synchronizes two member tables by computing the responses to root hashes, bucket hashes, digests and
//! record requests.
//!
//! The protocol keeps no state between messages. All responses are rate-limited by a token bucket, and
//! differences that do not fit are found again in a later round. Buckets are processed in a different random
//! order each time, so that a large bucket cannot starve the others.

use std::collections::BTreeMap;

use gramme_base::{Codec, NodeId, TokenBucket};
use rand::seq::SliceRandom;
use rand::{Rng, RngExt};

use crate::io::Config;
use crate::message::Message;
use crate::record::{MAX_RECORD_BYTES, MemberRecord};
use crate::table::{BUCKET_COUNT, FULL_ID_RANGE, MemberTable, Selection, bucket};

/// An upper bound on the size of a gossip message that synchronizes member tables, excluding its records and
/// hashes, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 32;

/// The minimum number of bytes that the gossip rate limit must allow before a response that synchronizes
/// member tables is computed.
const MIN_RESPONSE_BYTES: usize = 1_024;

/// The limits on the rate and the size of outgoing messages.
#[derive(Debug)]
pub(crate) struct SendBudget {
    tokens: TokenBucket,
    /// The size limit of one gossip message, in bytes.
    max_message_bytes: u64,
}

impl SendBudget {
    pub(crate) fn new(config: &Config) -> Self {
        // The bucket must be able to hold the largest record.
        let bytes_per_second = u64::from(config.bytes_per_second).max(MAX_RECORD_BYTES as u64);
        Self {
            tokens: TokenBucket::new(bytes_per_second),
            max_message_bytes: config.max_message_bytes as u64,
        }
    }

    /// Adds tokens for the time elapsed until `now`, up to one second's worth.
    pub(crate) fn refill(&mut self, now: u64) {
        self.tokens.refill(now);
    }

    /// Tries to take the tokens for an outgoing gossip message's size from the rate limiter. Returns `false`
    /// if there are not enough tokens.
    pub(crate) fn try_consume(&mut self, message: &Message) -> bool {
        self.tokens.try_consume(message.size() as u64)
    }

    /// Returns the maximum size that the rate limit allows for the next gossip message, in bytes.
    fn available_bytes(&self) -> usize {
        self.tokens.available().min(self.max_message_bytes) as usize
    }

    /// Returns `true` if the gossip rate limit currently allows enough bytes for a response of the minimum
    /// size.
    pub(crate) fn has_capacity(&self) -> bool {
        self.available_bytes() >= MIN_RESPONSE_BYTES
    }
}

/// Responds to the hash of a peer's whole gossip member table with the local table's bucket hashes, if the
/// tables differ.
pub(crate) fn on_root(table: &MemberTable, root: u64) -> Option<Message> {
    (root != table.root_hash()).then(|| Message::Buckets(table.buckets().to_vec()))
}

/// Responds to the bucket hashes of a peer's member table with the record hashes of as many differing buckets
/// as the rate limit allows.
pub(crate) fn on_buckets(
    table: &MemberTable,
    budget: &SendBudget,
    theirs: &[u64],
    rng: &mut impl Rng,
) -> Option<Message> {
    if theirs.len() != BUCKET_COUNT {
        return None;
    }
    let start = rng.random_range(0..BUCKET_COUNT);
    let mut buckets = 0;
    let mut records = Vec::new();
    let max_records = budget.available_bytes().saturating_sub(MESSAGE_OVERHEAD_BYTES) / 16;
    let differing = (0..BUCKET_COUNT).filter(|&index| theirs[index] != table.buckets()[index]);
    let differing = differing.fold(0, |buckets, index| buckets | 1 << index);
    let mut ours: [Vec<_>; BUCKET_COUNT] = std::array::from_fn(|_| Vec::new());
    let (first, last) = FULL_ID_RANGE;
    for (record, hash) in table.select(Selection { buckets: differing, first, last }) {
        ours[bucket(record.node)].push((record.node, hash));
    }
    for index in (start..start + BUCKET_COUNT)
        .map(|index| index % BUCKET_COUNT)
        .filter(|index| differing >> index & 1 == 1)
    {
        let all = std::mem::take(&mut ours[index]);
        if records.is_empty() && all.len() > max_records {
            return Some(partial_digest(index, &all, max_records, rng));
        }
        if records.len() + all.len() > max_records {
            break;
        }
        buckets |= 1 << index;
        records.extend(all);
    }
    (buckets != 0).then_some(Message::Digest { buckets, first, last, records })
}

/// Returns a gossip message with the record hashes of a random part of a member table bucket that is too
/// large for one message.
fn partial_digest(index: usize, all: &[(NodeId, u64)], max_records: usize, rng: &mut impl Rng) -> Message {
    // At least one record fits, or no response would be computed.
    let start = rng.random_range(0..all.len().div_ceil(max_records.max(1))) * max_records;
    let records = all[start..].iter().copied().take(max_records).collect::<Vec<_>>();
    let is_end = start + records.len() == all.len();
    let first = if start == 0 { FULL_ID_RANGE.0 } else { all[start].0 };
    let last = records.last().filter(|_| !is_end).map_or(FULL_ID_RANGE.1, |(node, _)| *node);
    Message::Digest { buckets: 1 << index, first, last, records }
}

/// Responds to the hashes of a peer's gossip member records with the local versions of the differing records
/// and a request for the peer's versions.
pub(crate) fn on_digest(
    table: &MemberTable,
    budget: &SendBudget,
    selection: Selection,
    theirs: &[(NodeId, u64)],
    rng: &mut impl Rng,
) -> Option<Message> {
    let theirs: BTreeMap<NodeId, u64> = theirs.iter().copied().collect();
    let ours = table.select(selection);
    let ours: BTreeMap<NodeId, u64> = ours.map(|(record, hash)| (record.node, hash)).collect();
    let differ = |node: &NodeId| ours.get(node) != theirs.get(node);
    let mut wants: Vec<_> = theirs.keys().copied().filter(differ).collect();
    wants.shuffle(rng);
    wants.truncate(budget.available_bytes().saturating_sub(MESSAGE_OVERHEAD_BYTES) / 16);
    let newer = ours.keys().copied().filter(differ).collect();
    let records = select_records(table, newer, budget.available_bytes(), 8 * wants.len(), rng);
    (!records.is_empty() || !wants.is_empty()).then_some(Message::Records { records, wants })
}

/// Responds to a request for member records.
pub(crate) fn on_wants(
    table: &MemberTable,
    budget: &SendBudget,
    wants: &[NodeId],
    rng: &mut impl Rng,
) -> Option<Message> {
    let records = select_records(table, wants.to_vec(), budget.available_bytes(), 0, rng);
    (!records.is_empty()).then_some(Message::Records { records, wants: Vec::new() })
}

/// Returns a random subset of the gossip member records of `nodes` that fits in a message of `max_bytes` with
/// `reserved_bytes` of other data.
fn select_records(
    table: &MemberTable,
    mut nodes: Vec<NodeId>,
    max_bytes: usize,
    reserved_bytes: usize,
    rng: &mut impl Rng,
) -> Vec<MemberRecord> {
    nodes.shuffle(rng);
    let mut size = MESSAGE_OVERHEAD_BYTES + reserved_bytes;
    let mut records = Vec::new();
    for record in nodes.into_iter().filter_map(|node| table.get(node)) {
        let bytes = record.to_bytes().len();
        // A record that exceeds the message size limit is sent alone.
        if size + bytes <= max_bytes
            || records.is_empty() && reserved_bytes == 0 && max_bytes >= crate::record::MAX_METADATA_BYTES
        {
            size += bytes;
            records.push(record.clone());
        } else if max_bytes < size + MIN_RESPONSE_BYTES {
            break;
        }
    }
    records
}
