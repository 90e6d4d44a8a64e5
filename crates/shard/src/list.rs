//! Serves a coordinator's request for one page of a key listing.
//!
//! One request covers a range of hashes that may span hundreds of partitions. The replica reports the rows of
//! the partitions that it owns, without their values, and names the partitions for which it does not count
//! toward a quorum. It reads the rows from the key directory (`list/names.rs`) if it can, and otherwise from the objects
//! (`list/objects.rs`). It reads nothing for a partition whose Merkle root is that of the page's draft.
//!
//! The reply ends when the request's row limit is used up, or at the end of this shard.

mod names;
mod objects;

use gramme_api::{HashedKey, ScanBound};
use gramme_base::planted;
use gramme_object::{ConflictResolution, Key, Object, TimeBounds};
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_step::{KeyScan, PAGE_ROWS, ReplyTo, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ListKeys, ListKeysReply, ListStep, ReplicaStatus, ReplyHeader};

use crate::shard_context::{ShardContext, reply_header, status_if_eligible};

/// Returns `true` if the draft's rows of `partition` stand for those of this replica.
fn is_drafted(scan: &KeyScan, partition: PartitionId) -> bool {
    scan.roots.binary_search_by_key(&partition.prefix, |(other, _)| other.prefix).is_ok()
}

impl ShardContext<'_> {
    /// Returns `true` if a listing must include `key`, given its versions.
    ///
    /// If clock skew makes it uncertain whether the key has expired, it is listed.
    pub fn is_listed(&self, key: &Key, object: Object) -> bool {
        let (earliest, _) = self.cluster.clock.range(self.cx.now);
        let allow_mult = self.cluster.properties(key).is_none_or(|properties| properties.allow_mult);
        let visible =
            object.visible(ConflictResolution::for_key(key, allow_mult), TimeBounds::exact(earliest));
        visible.is_none_or(|visible| visible.has_value())
    }

    /// Handles a coordinator's request for a page of keys.
    pub fn on_list_keys(&mut self, from: NodeId, id: RequestId, request: ListKeys) {
        let after = request.after.clone().map(|key| self.cluster.map.hash_key(key));
        let rejection = if !self.cluster.map.contains(request.header.partition) {
            Some(ReplicaStatus::StaleEpoch)
        } else if request.first > request.last
            || !request.header.partition.contains(KeyHash(request.first))
            || after.iter().any(|after| after.hash.0 != request.first)
        {
            Some(ReplicaStatus::Rejected)
        } else {
            self.store.is_overloaded(self.cx).then_some(ReplicaStatus::Overloaded)
        };
        let mut scan = Box::new(KeyScan {
            reply_to: ReplyTo { node: from, id },
            after,
            hashes: (request.first, request.first),
            partitions: Vec::new(),
            rows_left: u64::from(request.limit).clamp(1, PAGE_ROWS as u64),
            rows: Vec::new(),
            unavailable: Vec::new(),
            roots: Vec::new(),
            request,
        });
        if let Some(status) = rejection {
            return self.reject_listing(&scan, status);
        }
        if let ListStep::Confirm(drafted) = &scan.request.step {
            scan.roots = drafted
                .iter()
                .copied()
                .filter(|&(partition, root)| self.confirms(&scan, partition, root))
                .collect();
        }
        let directory = self.store.indexes.directory().filter(|directory| directory.is_ready);
        match (&scan.request.step, directory.zip(names::any_key(&scan.request))) {
            (ListStep::Objects, _) | (ListStep::Confirm(_), None) => self.continue_listing(scan),
            (ListStep::Draft, None) => self.reject_listing(&scan, ReplicaStatus::IndexBuilding),
            (ListStep::Draft | ListStep::Confirm(_), Some((directory, key))) => {
                self.list_names(scan, directory, &key);
            }
        }
    }

    /// Returns `true` if this replica of `partition` counts toward the quorum of a listing, and has the Merkle root `root`.
    fn confirms(&self, scan: &KeyScan, partition: PartitionId, root: u128) -> bool {
        let owned = self.store.owned(partition);
        owned.is_some_and(|owned| owned.total().sum == root || planted!(ConfirmAnyDraft))
            && self.listing_status(scan, partition) == ReplicaStatus::DoneSynced
    }

    /// Returns the last hash that the reply to a listing request can cover.
    fn listing_end(&self, scan: &KeyScan) -> u64 {
        scan.request.last.min(self.cx.shard_range.range().1)
    }

    /// Returns `DoneSynced` if this node's rows of `partition` count toward the quorum of a listing, and
    /// otherwise the reason that they do not.
    fn listing_status(&self, scan: &KeyScan, partition: PartitionId) -> ReplicaStatus {
        let map = &self.cluster.map;
        if map.epoch(partition) > scan.request.layout {
            ReplicaStatus::StaleEpoch
        } else if self.store.owns(partition) {
            let ListKeys { bucket_type, bucket, .. } = &scan.request;
            match status_if_eligible(self.store, partition, ReplicaStatus::DoneSynced) {
                status
                    if self.counts_provisionally(
                        status,
                        scan.reply_to.node,
                        bucket_type,
                        bucket.as_deref(),
                    ) =>
                {
                    ReplicaStatus::DoneSynced
                }
                status => status,
            }
        } else if map.layout().is_any_owner(partition, self.cx.local_id()) {
            // This node's old replica of the partition is still being dropped.
            ReplicaStatus::Overloaded
        } else {
            ReplicaStatus::NotOwner
        }
    }

    /// Records those of the `scanned` partitions that no longer count toward a quorum, because they have changed owners or lost
    /// data during the scan, or because it `has_failed`. Returns `false` if the request is outdated.
    fn recheck_partitions(
        &self,
        scan: &mut KeyScan,
        scanned: &[(PartitionId, u64)],
        has_failed: bool,
    ) -> bool {
        for (partition, _) in scanned {
            match self.listing_status(scan, *partition) {
                ReplicaStatus::StaleEpoch => return false,
                ReplicaStatus::DoneSynced if !has_failed => {}
                ReplicaStatus::DoneSynced => scan.unavailable.push((*partition, ReplicaStatus::DiskError)),
                status => scan.unavailable.push((*partition, status)),
            }
        }
        true
    }

    /// Returns the digest of a key's Merkle leaf, unless the key is not durable, or the leaf has changed since the start of
    /// the scan. `scanned` has the change count of each partition at that time.
    fn scanned_leaf_digest(&self, scanned: &[(PartitionId, u64)], hashed_key: &HashedKey) -> Option<u128> {
        let at =
            scanned.binary_search_by_key(&hashed_key.partition.prefix, |(other, _)| other.prefix).ok()?;
        let digest = self.store.unchanged_leaf_digest(hashed_key, scanned[at].1)?;
        (!self.store.is_staged(self.cx, hashed_key)).then_some(digest)
    }

    fn respond_listing(&mut self, scan: KeyScan, through: ScanBound) {
        let header = self.listing_header(&scan, ReplicaStatus::DoneSynced);
        let KeyScan { reply_to, rows, mut unavailable, roots, .. } = scan;
        unavailable.sort_by_key(|(partition, _)| partition.prefix);
        let reply =
            ListKeysReply { header, rows, unavailable, through: through.hash, last_key: through.key, roots };
        self.cx.respond(reply_to, PeerMessage::ListKeysReply(reply));
    }

    fn reject_listing(&mut self, scan: &KeyScan, status: ReplicaStatus) {
        let header = self.listing_header(scan, status);
        let (rows, unavailable, roots) = Default::default();
        let reply = ListKeysReply { header, rows, unavailable, through: 0, last_key: None, roots };
        self.cx.respond(scan.reply_to, PeerMessage::ListKeysReply(reply));
    }

    fn listing_header(&self, scan: &KeyScan, status: ReplicaStatus) -> ReplyHeader {
        let header = reply_header(self.cluster, self.store, scan.request.header.partition, status);
        ReplyHeader { epoch: self.cluster.map.layout().id(), ..header }
    }
}
