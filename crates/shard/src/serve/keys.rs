//! A page of a partition's keys, for a listing.

use bytes::Bytes;
use gramme_cluster::Node;
use gramme_object::{Key, Object, Resolution, Time};
use gramme_ring::NodeId;
use gramme_step::{Caller, KeyScan, LoadFailed, Now, Page, RequestId, Rows, Scanner};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Keys, KeysReply, Status};

use crate::shard_context::{Local, counted, reply_header};

impl Local<'_> {
    pub fn on_keys(&mut self, from: NodeId, id: RequestId, keys: Keys) {
        let Keys { header, bucket_type, bucket, first, after } = keys;
        let partition = header.partition;
        let scan = KeyScan { caller: Caller { node: from, id }, partition, bucket_type, bucket };
        let after = after.map(|key| self.node.map.place(key));
        let is_known = self.shard.owns(partition) && after.iter().all(|after| after.partition == partition);
        let refusal = match self.admit_partition(&header) {
            Err(status) => Some(status),
            Ok(()) if !is_known => Some(Status::NotOwner),
            Ok(()) => self.shard.is_crowded(self.cx).then_some(Status::Busy),
        };
        if let Some(status) = refusal {
            return self.send_keys(&scan, status, Vec::new(), None);
        }
        let (least, last) = partition.range();
        let rows = Rows::Range { partition, first: first.clamp(least, last), last };
        self.shard.scan(self.cx, rows, after, Scanner::Keys(Box::new(scan)));
    }

    /// Answers a coordinator's request for keys.
    pub fn answer_keys(&mut self, scan: &KeyScan, result: Result<Page, LoadFailed>) {
        let (status, keys, next) = match result {
            // The partition may have been dropped meanwhile.
            Ok(_) if !self.shard.owns(scan.partition) => (Status::NotOwner, Vec::new(), None),
            Ok(page) => {
                let keys = wanted(self.node, self.cx.now, &page, scan);
                let next = page.next.map(|place| place.key);
                (counted(self.shard, scan.partition, Status::DoneSynced), keys, next)
            }
            Err(LoadFailed) => (Status::DiskError, Vec::new(), None),
        };
        self.send_keys(scan, status, keys, next);
    }

    fn send_keys(&mut self, scan: &KeyScan, status: Status, keys: Vec<Key>, next: Option<Key>) {
        let header = reply_header(self.node, self.shard, scan.partition, status);
        self.cx.answer(scan.caller, PeerMessage::KeysReply(KeysReply { header, keys, next }));
    }
}

/// The keys of a page that match, and have a value at present.
fn wanted(node: &Node, now: Now, page: &Page, scan: &KeyScan) -> Vec<Key> {
    // In doubt, a key counts as not expired yet.
    let (millis, _) = node.clock.range(now);
    let is_wanted = |key: &Key| {
        key.bucket_type() == scan.bucket_type
            && scan.bucket.as_ref().is_none_or(|bucket| key.bucket() == &bucket[..])
    };
    let has_value = |key: &Key, stored: &Bytes| {
        let allow_mult = node.properties(key).is_none_or(|properties| properties.allow_mult);
        let shown = Object::decode(stored)
            .ok()
            .and_then(|object| object.shown(Resolution::of(key, allow_mult), Time::at(millis)));
        // A damaged object counts as a value here. A read of the key will report the damage.
        shown.is_none_or(|shown| shown.has_value())
    };
    let rows = page.rows.iter().filter(|(place, _)| is_wanted(&place.key));
    rows.filter(|(place, stored)| has_value(&place.key, stored)).map(|(place, _)| place.key.clone()).collect()
}
