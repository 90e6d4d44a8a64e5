//! Replies to replicas that compare with this one. No state is kept between two requests.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_api::{Mark, Place, digest_of};
use gramme_object::{DecodeError, Key, Object};
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_step::{Caller, LoadFailed, Page, RangeScan, RequestId, Rows, Scanner};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Range, RangeReply, Status, Sum};

use crate::shard_context::{Local, reply_header};
use crate::store::sum_of;

/// How many partitions' leaves are compared at the same time.
pub const PARTITIONS: usize = 16;
/// Bytes of objects in one reply. A single object may be larger.
pub const ANSWER: usize = 1 << 20;

impl Local<'_> {
    /// The sums of the partitions that this node and another both own, without the empty ones.
    pub fn shared_with(&self, peer: NodeId) -> Vec<(PartitionId, Sum)> {
        let layout = self.node.map.layout();
        let owned = self.shard.totals().filter(|(id, total)| total.count > 0 && layout.is_holder(*id, peer));
        owned.map(|(id, total)| (id, sum_of(total))).collect()
    }

    /// The partitions that this node and another both own, and whose copies here do not count.
    pub fn uncounted_with(&self, peer: NodeId) -> Vec<PartitionId> {
        if self.shard.all_count() {
            return Vec::new();
        }
        let layout = self.node.map.layout();
        let owned = self.shard.totals().map(|(id, _)| id);
        owned.filter(|id| layout.is_holder(*id, peer) && self.shard.counts(*id).is_err()).collect()
    }

    /// Another node asks to compare its keys between two hashes.
    pub fn on_range(&mut self, from: NodeId, id: RequestId, range: Range) {
        let Range { header, first, last, after, until, keys } = range;
        let after = after.map(|key| self.node.map.place(key));
        let partition = header.partition;
        let admitted = self.admit_partition(&header).and_then(|()| {
            let is_crowded = self.shard.is_crowded(self.cx);
            let is_within = |place| self.node.map.layout().partition_of(KeyHash(place)) == partition;
            if !self.shard.shows(partition) {
                Err(Status::NotOwner)
            } else if first > last
                || !is_within(first)
                || !is_within(last)
                || after.iter().any(|after| after.hash.0 != first)
            {
                Err(Status::Refused)
            } else if is_crowded {
                Err(Status::Busy)
            } else {
                Ok(())
            }
        });
        let scan = RangeScan {
            caller: Caller { node: from, id },
            partition,
            last: Mark { hash: last, key: until },
            keys,
        };
        match admitted {
            Ok(()) => {
                let rows = Rows::Range { partition, first, last };
                self.shard.scan(self.cx, rows, after, Scanner::Range(Box::new(scan)));
            }
            Err(status) => self.answer_range(&scan, status, Compared::default()),
        }
    }

    /// The rows to compare with another node's keys were read.
    pub fn on_range_page(&mut self, scan: &RangeScan, result: Result<Page, LoadFailed>) {
        match result {
            // This node may have begun to drop the partition.
            Ok(_) if !self.shard.shows(scan.partition) => {
                self.answer_range(scan, Status::NotOwner, Compared::default());
            }
            Ok(page) => {
                let compared = self.compare(scan, &page);
                self.answer_range(scan, Status::DoneSynced, compared);
            }
            Err(LoadFailed) => self.answer_range(scan, Status::DiskError, Compared::default()),
        }
    }

    pub fn compare(&self, scan: &RangeScan, page: &Page) -> Compared {
        let theirs: BTreeMap<&Key, u128> = scan.keys.iter().map(|(key, digest)| (key, *digest)).collect();
        let is_owned = self.shard.owns(scan.partition);
        let mut is_damaged = is_owned && self.shard.counts(scan.partition).is_err();
        let mut through = through(page, scan.last.hash).min(scan.last.clone());
        let (mut ours, mut objects, mut bytes, mut last) = (BTreeMap::new(), Vec::new(), 0, None);
        for (place, stored) in page.rows.iter().take_while(|(place, _)| scan.last.covers(place)) {
            let digest = digest(place, stored);
            is_damaged |= digest.is_err();
            let Ok(Some(digest)) = digest else { continue };
            ours.insert(&place.key, digest);
            if theirs.get(&place.key) == Some(&digest) {
                continue;
            }
            if let Some(last) = last.filter(|_| bytes + stored.len() > ANSWER) {
                // The rest is compared in a later request.
                through = Mark::at(last);
                break;
            }
            last = Some(place);
            bytes += stored.len();
            objects.push((place.key.clone(), stored.clone()));
        }
        // A former owner only gives its data away.
        let is_wanted = |(key, digest): &(&Key, u128)| {
            is_owned && ours.get(key) != Some(digest) && through.covers(&self.node.map.place((*key).clone()))
        };
        let wants = theirs.into_iter().filter(is_wanted).map(|(key, _)| key.clone()).collect();
        Compared { objects, wants, through, is_damaged }
    }

    fn answer_range(&mut self, scan: &RangeScan, status: Status, compared: Compared) {
        let header = reply_header(self.node, self.shard, scan.partition, status);
        let Compared { objects, wants, through, is_damaged } = compared;
        let reply =
            RangeReply { header, objects, wants, through: through.hash, until: through.key, is_damaged };
        self.cx.answer(scan.caller, PeerMessage::RangeReply(reply));
    }
}

/// The result of comparing a page.
#[derive(Default)]
pub struct Compared {
    pub objects: Vec<(Key, Bytes)>,
    wants: Vec<Key>,
    pub through: Mark,
    pub is_damaged: bool,
}

/// The digest of a row's clock; none if it has no version.
pub fn digest(place: &Place, stored: &Bytes) -> Result<Option<u128>, DecodeError> {
    let object = Object::decode(stored)?;
    Ok((!object.versions().is_empty()).then(|| digest_of(&place.key, &object).0))
}

/// The mark up to which a page has all rows.
pub fn through(page: &Page, last: u64) -> Mark {
    // The last row that was looked at, whether it still exists or not.
    page.next.as_ref().map_or(Mark::end_of(last), Mark::at)
}
