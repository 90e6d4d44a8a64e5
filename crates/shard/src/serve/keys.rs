//! A page of a partition's keys, for a listing.

use bytes::Bytes;
use gramme_cluster::ClusterState;
use gramme_object::{ConflictResolution, Key, Object, TimeBounds};
use gramme_ring::NodeId;
use gramme_step::{KeyScan, LoadFailed, Now, ReplyTo, RequestId, ScanPage, ScanRange, ScanWaiter};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ListKeys, ListKeysReply, ReplicaStatus};

use crate::shard_context::{ShardContext, reply_header, status_if_eligible};

impl ShardContext<'_> {
    pub fn on_list_keys(&mut self, from: NodeId, id: RequestId, keys: ListKeys) {
        let ListKeys { header, bucket_type, bucket, first, after } = keys;
        let partition = header.partition;
        let scan = KeyScan { reply_to: ReplyTo { node: from, id }, partition, bucket_type, bucket };
        let after = after.map(|key| self.cluster.map.hash_key(key));
        let is_known = self.store.owns(partition) && after.iter().all(|after| after.partition == partition);
        let rejection = match self.admit_partition(&header) {
            Err(status) => Some(status),
            Ok(()) if !is_known => Some(ReplicaStatus::NotOwner),
            Ok(()) => self.store.is_overloaded(self.cx).then_some(ReplicaStatus::Overloaded),
        };
        if let Some(status) = rejection {
            return self.send_keys(&scan, status, Vec::new(), None);
        }
        let (min, last) = partition.range();
        let rows = ScanRange::Range { partition, first: first.clamp(min, last), last };
        self.store.scan(self.cx, rows, after, ScanWaiter::ListKeys(Box::new(scan)));
    }

    /// Answers a coordinator's request for keys.
    pub fn respond_list_keys(&mut self, scan: &KeyScan, result: Result<ScanPage, LoadFailed>) {
        let (status, keys, next) = match result {
            // The partition may have been dropped meanwhile.
            Ok(_) if !self.store.owns(scan.partition) => (ReplicaStatus::NotOwner, Vec::new(), None),
            Ok(page) => {
                let keys = matching_keys(self.cluster, self.cx.now, &page, scan);
                let next = page.next.map(|hashed_key| hashed_key.key);
                (status_if_eligible(self.store, scan.partition, ReplicaStatus::DoneSynced), keys, next)
            }
            Err(LoadFailed) => (ReplicaStatus::DiskError, Vec::new(), None),
        };
        self.send_keys(scan, status, keys, next);
    }

    fn send_keys(&mut self, scan: &KeyScan, status: ReplicaStatus, keys: Vec<Key>, next: Option<Key>) {
        let header = reply_header(self.cluster, self.store, scan.partition, status);
        self.cx.respond(scan.reply_to, PeerMessage::ListKeysReply(ListKeysReply { header, keys, next }));
    }
}

/// The keys of a page that match, and have a value at present.
fn matching_keys(cluster: &ClusterState, now: Now, page: &ScanPage, scan: &KeyScan) -> Vec<Key> {
    // In doubt, a key counts as not expired yet.
    let (millis, _) = cluster.clock.range(now);
    let is_match = |key: &Key| {
        key.bucket_type() == scan.bucket_type
            && scan.bucket.as_ref().is_none_or(|bucket| key.bucket() == &bucket[..])
    };
    let has_value = |key: &Key, stored: &Bytes| {
        let allow_mult = cluster.properties(key).is_none_or(|properties| properties.allow_mult);
        let visible = Object::decode(stored).ok().and_then(|object| {
            object.visible(ConflictResolution::for_key(key, allow_mult), TimeBounds::exact(millis))
        });
        // A damaged object counts as a value here. A read of the key will report the damage.
        visible.is_none_or(|visible| visible.has_value())
    };
    let rows = page.rows.iter().filter(|(hashed_key, _)| is_match(&hashed_key.key));
    rows.filter(|(hashed_key, stored)| has_value(&hashed_key.key, stored))
        .map(|(hashed_key, _)| hashed_key.key.clone())
        .collect()
}
