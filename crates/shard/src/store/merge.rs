//! The single write path: merges an object into the key's newest staged state, and commits it with its
//! dependent metadata.
//!
//! Replica writes, read repairs, delivered hints and anti-entropy all go through [`ShardStore::merge`], and
//! this node's own puts go through [`ShardStore::stage_put`]. A version that a partition has seen but no
//! longer holds was superseded. It is rejected from any sender, and the reply reports it as superseded
//! (`docs/causality.md`). `page.rs` combines the merges of many new keys into one batch.

use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{HashedKey, Namespace, digest_of};
use gramme_base::{debug_panic, planted};
use gramme_object::{IncomingObject, MessageObject, Object, OutgoingObject, Sibling, WholeObject, limits};
use gramme_ring::NodeId;
use gramme_step::{
    BatchOp, BatchSeq, CachedObject, CommitWaiter, DurabilityLevel, KeyOp, NewDots, ReceivedWrite, Rejection,
    RowSummary, SpaceUse, StagedUpdate, StepContext, WriteOptions, WriteWaiter, done_status,
};
use gramme_vclock::Dot;
use gramme_wire::peer::{Priority, ReplicaStatus};

use super::ShardStore;

/// Returns the durability that every change of a row must reach. An owner's reply for a strict key is a promise
/// about the row, even after garbage collection.
pub(super) fn min_level(hashed_key: &HashedKey) -> DurabilityLevel {
    if hashed_key.key.is_strict() { DurabilityLevel::Synced } else { DurabilityLevel::Written }
}

/// Decodes a write. Returns `None` if it is malformed, or if its timestamp is too far in the future.
fn validate(ReceivedWrite { object, dot, received_at_ms }: ReceivedWrite) -> Option<IncomingObject> {
    let incoming = IncomingObject::decode(object).ok()?;
    (!incoming.timestamp_of(dot)?.exceeds_max_skew(received_at_ms)).then_some(incoming)
}

/// An incoming object after the replica has supplied its withheld layers and removed its superseded versions.
struct Accepted {
    object: Object,
    /// The received object, if it is still the same as `object`.
    received: Option<MessageObject>,
    superseded: Vec<Dot>,
    /// Whether the key had versions, and none of those that the merge can remove needs a tombstone.
    has_ended: bool,
}

/// The withheld layers that a replica lacks, and lower bounds of the space that the merge needs with them.
struct MissingLayers {
    dots: Vec<Dot>,
    /// The size of the incoming object with these layers.
    resent_bytes: usize,
    /// The size of the key's values after the merge.
    merged_bytes: usize,
}

impl Accepted {
    /// Returns the merge with the local state, or `None` if the incoming object is already the result.
    ///
    /// That is the case if it includes the local state, as a normal overwrite does, unless it has values that were
    /// purged locally.
    fn merged_with(&self, old: &Object) -> Option<Object> {
        let includes_ours = self.superseded.is_empty()
            && self.object.context().includes(old.context())
            && !old.siblings().iter().any(|(dot, ours)| self.object.differs(*dot, ours));
        (!includes_ours).then(|| {
            let mut merged = old.clone();
            merged.merge(&self.object);
            merged
        })
    }
}

impl ShardStore {
    /// Merges an incoming object into a key, and notifies the writer once the result has the requested
    /// durability.
    pub fn merge(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        incoming: IncomingObject,
        write_options: WriteOptions,
    ) {
        self.submit(cx, hashed_key, KeyOp::Merge { incoming: Box::new(incoming), write_options });
    }

    /// Validates and merges a coordinator's write, whose object is an edit if it names an `edited` version.
    pub(crate) fn write(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        write: ReceivedWrite,
        edited: Option<Dot>,
        write_options: WriteOptions,
    ) {
        if let Some(base) = edited {
            return self.submit(cx, hashed_key, KeyOp::Edit { write: Box::new(write), base, write_options });
        }
        match validate(write) {
            Some(incoming) => self.merge(cx, hashed_key, incoming, write_options),
            None => cx.notify(write_options.writer, ReplicaStatus::Rejected),
        }
    }

    /// Merges an edit of the version `base`, or asks for the whole object if the key lacks that version.
    pub(super) fn edit_loaded(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        edit: ReceivedWrite,
        base: Dot,
        write_options: WriteOptions,
    ) {
        let cached = self.cache.cached(hashed_key);
        let Some(object) = cached.and_then(|cached| cached.object.apply_edit(base, &edit.object)) else {
            let missing = Rejection::MissingLayers(vec![base]);
            return cx.notify_with(write_options.writer, ReplicaStatus::MissingLayers, missing);
        };
        if let Namespace::Hints(target) = hashed_key.namespace
            && self.exceeds_hint_limit(cx, target, object.len() as u64)
        {
            cx.stats.hints_over_limit += 1;
            return cx.notify(write_options.writer, ReplicaStatus::HintsFull);
        }
        match validate(ReceivedWrite { object, ..edit }) {
            Some(incoming) => self.merge_loaded(cx, hashed_key, incoming, write_options),
            None => cx.notify(write_options.writer, ReplicaStatus::Rejected),
        }
    }

    /// Submits the result of a put that this node coordinates to storage, and notifies the writer once it is
    /// durable; the key must be cached.
    ///
    /// `encoded` is the encoding of `object`, if that was also sent to the other replicas.
    pub fn stage_put(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        object: Arc<Object>,
        encoded: Option<Bytes>,
        write_options: WriteOptions,
    ) {
        let WriteOptions { writer, level, priority } = write_options;
        let Some(old) = self.cache.cached(hashed_key).cloned() else {
            debug_panic!("staged a put on a key that is not loaded");
            return cx.notify(writer, ReplicaStatus::DiskError);
        };
        let Some(new_dots) = self.mark_seen(hashed_key, &object, &writer) else {
            return cx.notify(writer, ReplicaStatus::NotOwner);
        };
        let sequence = self.stage(
            cx,
            hashed_key,
            StagedUpdate { old: &old, object, encoded, new_dots, level, priority },
        );
        cx.notify_when_durable(sequence, level, writer, done_status(level), Rejection::None);
    }

    pub(super) fn merge_loaded(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        incoming: IncomingObject,
        write_options: WriteOptions,
    ) {
        if hashed_key.key.is_strict() {
            return self.repair_strict(cx, hashed_key, incoming, write_options);
        }
        let WriteOptions { writer, level, priority } = write_options;
        let Some(old) = self.cache.cached(hashed_key).cloned() else {
            debug_panic!("merged into a key that is not loaded");
            return cx.notify(writer, ReplicaStatus::DiskError);
        };
        if priority == Priority::Foreground && !self.can_stage(cx, &old) {
            return cx.notify(writer, ReplicaStatus::Overloaded);
        }
        if let WriteWaiter::Peer { dot: Some(dot), .. } = writer
            && self.is_retired(hashed_key.partition, dot)
        {
            // Checked this late because the actor may have been retired while the key was loading.
            return cx.notify(writer, ReplicaStatus::ActorRetired);
        }
        let accepted = match self.accept(hashed_key, &old, incoming) {
            Ok(accepted) => accepted,
            Err(missing) => return self.request_layers(cx, hashed_key, &old.object, missing, writer),
        };
        cx.stats.superseded_versions_rejected += accepted.superseded.len() as u64;
        self.stage_merge(cx, hashed_key, &old, accepted, WriteOptions { writer, level, priority });
    }

    /// Asks the writer for missing layers, unless they cannot be stored. Every write to the key would then transfer them.
    fn request_layers(
        &self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        old: &Object,
        missing: MissingLayers,
        writer: WriteWaiter,
    ) {
        let MissingLayers { dots, resent_bytes, merged_bytes } = missing;
        if let Namespace::Hints(target) = hashed_key.namespace
            && self.exceeds_hint_limit(cx, target, resent_bytes as u64)
        {
            cx.stats.hints_over_limit += 1;
            return cx.notify(writer, ReplicaStatus::HintsFull);
        }
        // Recovery space is taken only when the layers arrive.
        if !cx.has_disk_space_for(SpaceUse::at_least(old, merged_bytes))
            && !self.take_recovery_space(cx, hashed_key, 0)
        {
            return cx.notify(writer, ReplicaStatus::DiskFull);
        }
        cx.notify_with(writer, ReplicaStatus::MissingLayers, Rejection::MissingLayers(dots));
    }

    /// Returns `true` if `bytes` more would exceed the limit of the hints for `target`.
    pub(crate) fn exceeds_hint_limit(&self, cx: &StepContext, target: NodeId, bytes: u64) -> bool {
        self.hint_backlogs().get(&target).map_or(0, |backlog| backlog.bytes) + bytes > cx.limits.hint_bytes
    }

    /// Completes an incoming object and removes its superseded versions.
    fn accept(
        &self,
        hashed_key: &HashedKey,
        old: &CachedObject,
        incoming: IncomingObject,
    ) -> Result<Accepted, MissingLayers> {
        let mut superseded = Vec::new();
        let (mut object, received) = match incoming {
            IncomingObject::Whole(WholeObject { object, message }) => (object, Some(message)),
            IncomingObject::WithoutLayers(partial) => {
                let is_superseded = |dot| self.is_superseded(hashed_key, &old.object, dot, false);
                superseded.extend(partial.withheld().filter(|dot| is_superseded(*dot)));
                let resent_bytes =
                    partial.size_with(|dot| !superseded.contains(&dot) && !old.object.has_received(dot));
                let merged_bytes = partial.value_bytes(|dot| !is_superseded(dot));
                let completed = partial.complete(&old.object, is_superseded);
                (completed.map_err(|dots| MissingLayers { dots, resent_bytes, merged_bytes })?, None)
            }
        };
        let is_superseded = self.superseded_filter(hashed_key, &old.object, &object);
        let owned = self.owned(hashed_key.partition).filter(|_| hashed_key.namespace == Namespace::Data);
        let versions = if old.stored.is_empty() { object.versions() } else { old.object.versions() };
        let mut has_ended = owned.is_some()
            && superseded.is_empty()
            && !versions.is_empty()
            && old.object.siblings().iter().all(|(_, sibling)| sibling.needs_no_tombstone());
        object.versions_mut().retain(|dot, sibling| {
            let is_superseded = is_superseded(dot);
            if is_superseded {
                has_ended &= sibling.needs_no_tombstone();
                superseded.push(dot);
            }
            !is_superseded
        });
        Ok(Accepted { object, received: received.filter(|_| superseded.is_empty()), superseded, has_ended })
    }

    /// Returns `incoming` if merging it into `old` stores it exactly as it was received, and has no other effect.
    pub(super) fn accept_verbatim(
        &self,
        cx: &StepContext,
        hashed_key: &HashedKey,
        old: &CachedObject,
        incoming: IncomingObject,
    ) -> Option<Object> {
        let accepted = self.accept(hashed_key, old, incoming).ok()?;
        let is_verbatim = !hashed_key.key.is_strict()
            && accepted.received.as_ref()?.len() as u64 <= limits::MAX_STORED_OBJECT_BYTES
            && !accepted.object.versions().is_empty()
            && accepted.merged_with(&old.object).is_none()
            && cx.has_disk_space_to_replace(&old.object, &accepted.object);
        is_verbatim.then_some(accepted.object)
    }

    /// Returns a predicate for the versions of `incoming` that are superseded on this replica, whose state of the key is
    /// `local`. They are rejected from any source.
    pub fn superseded_filter<'a>(
        &'a self,
        hashed_key: &'a HashedKey,
        local: &'a Object,
        incoming: &Object,
    ) -> impl Fn(Dot) -> bool + use<'a> {
        // A missing version of a retired actor may have been deleted and collected. It may also be the only successor of
        // an acknowledged version that its context deletes, here or on another replica (`docs/causality.md`).
        let deletes = |dot: Dot| incoming.context().covers(dot) && !incoming.versions().is_live(dot);
        let is_outdated = self.owned(hashed_key.partition).is_some_and(|owned| {
            incoming.versions().dots().any(|dot| owned.seen().is_retired(dot.actor))
                && owned.seen().includes_context(incoming.context())
                && !local.versions().dots().any(deletes)
        });
        move |dot| self.is_superseded(hashed_key, local, dot, is_outdated)
    }

    /// Returns `true` if this replica, whose state of the key is `local`, has seen a version and no longer holds it.
    ///
    /// If the version belongs to an object that `is_outdated`, it also counts as seen if its actor is retired.
    fn is_superseded(&self, hashed_key: &HashedKey, local: &Object, dot: Dot, is_outdated: bool) -> bool {
        let owned = self.owned(hashed_key.partition).filter(|_| hashed_key.namespace == Namespace::Data);
        let is_seen = owned
            .is_some_and(|owned| owned.has_seen(dot) || is_outdated && owned.seen().is_retired(dot.actor));
        (is_seen && !planted!(AcceptSuperseded) || local.context().covers(dot))
            && !local.versions().is_live(dot)
    }

    /// Returns `true` if the key's partition is recovering, and may store `bytes` bytes although disk space is low.
    pub(super) fn take_recovery_space(
        &self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        bytes: usize,
    ) -> bool {
        self.owned(hashed_key.partition).is_some_and(super::Partition::is_recovering)
            && cx.take_recovery_space(bytes)
    }

    /// Merges an accepted object into the key's state `old`, stages any change, and notifies the writer.
    fn stage_merge(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        old: &CachedObject,
        accepted: Accepted,
        WriteOptions { writer, level, priority }: WriteOptions,
    ) {
        let merged = accepted.merged_with(&old.object);
        let Accepted { object, received, superseded, has_ended } = accepted;
        let new = merged.as_ref().unwrap_or(&object);
        let is_same = *new == *old.object;
        let encoded = received.filter(|_| merged.is_none()).and_then(MessageObject::into_encoded);
        let bytes = encoded.as_ref().map_or_else(|| new.encoded_len(), Bytes::len);
        let is_all_superseded = !superseded.is_empty() && object.versions().is_empty();
        let status = if is_all_superseded { ReplicaStatus::Superseded } else { done_status(level) };
        // The sender drops any version that is reported as superseded, so the superseding version must be
        // synced here first.
        let (level, rejection) = match superseded.is_empty() {
            true => (level, Rejection::None),
            false => {
                // Only the sender of a repair drops versions.
                let object = match writer {
                    WriteWaiter::Peer { dot: None, reply_to, .. } => {
                        let successors =
                            OutgoingObject::without_layers(new, 0, |dot| object.has_received(dot));
                        let successors = match successors {
                            Some(partial) => partial.to_message(),
                            None if is_same => old.stored.clone().into_message(),
                            None => MessageObject::new(new),
                        };
                        let unknown: Vec<_> =
                            new.versions().dots().filter(|dot| !object.has_received(*dot)).collect();
                        if !cx.try_reply_with(reply_to.node, hashed_key.hash, &unknown, successors.len()) {
                            return cx.notify(writer, ReplicaStatus::Busy);
                        }
                        successors
                    }
                    _ => MessageObject::default(),
                };
                (DurabilityLevel::Synced, Rejection::Superseded { dots: superseded, object })
            }
        };
        if bytes as u64 > limits::MAX_STORED_OBJECT_BYTES && bytes > old.stored.len() {
            cx.stats.repairs_too_large += 1;
            return cx.notify(writer, ReplicaStatus::TooLarge);
        }
        if !is_same
            && !cx.has_disk_space_to_replace(&old.object, new)
            && !self.take_recovery_space(cx, hashed_key, bytes)
        {
            return cx.notify(writer, ReplicaStatus::DiskFull);
        }
        let Some(mut new_dots) = self.mark_seen(hashed_key, &object, &writer) else {
            return cx.notify(writer, ReplicaStatus::NotOwner);
        };
        // After an operator has accepted a data loss, a local version may be missing from the seen-set.
        new_dots
            .extend(merged.iter().flat_map(|merged| self.mark_seen(hashed_key, merged, &writer)).flatten());
        if let Some(merged) = &merged {
            self.record_arrived_bases(cx, &old.object, merged);
        }
        let sequence = if new.versions().is_empty() && has_ended && new_dots.is_empty() {
            if !old.stored.is_empty() {
                self.stage_or_remove(cx, hashed_key, old, Object::new());
            }
            cx.barrier(level)
        } else if is_same && new_dots.is_empty() {
            match old.staged {
                Some((sequence, staged)) if staged >= level => sequence,
                _ => cx.barrier(level),
            }
        } else {
            let object = Arc::new(merged.unwrap_or(object));
            self.stage(cx, hashed_key, StagedUpdate { old, object, encoded, new_dots, level, priority })
        };
        cx.notify_when_durable(sequence, level, writer, status, rejection);
    }

    /// Adds an object's dots to the partition's set of seen writes, and returns the new ones.
    ///
    /// Returns `None` if this node does not own the partition. Hints have no seen-set.
    pub(super) fn mark_seen(
        &mut self,
        hashed_key: &HashedKey,
        object: &Object,
        writer: &WriteWaiter,
    ) -> Option<NewDots> {
        let from = match writer {
            WriteWaiter::Exchange(_, peer) => Some(*peer),
            _ => None,
        };
        match hashed_key.namespace {
            Namespace::Data => {
                self.owned_mut(hashed_key.partition).map(|owned| owned.mark_seen(object, from))
            }
            Namespace::Hints(_) => Some(NewDots::new()),
        }
    }

    /// Schedules a scan of a new key's Merkle leaf if the key may have made its group of keys with the same
    /// partition key too large.
    ///
    /// Otherwise the scrub could take a day to detect the oversized group.
    fn check_group_size(&mut self, hashed_key: &HashedKey, old: &CachedObject) {
        if hashed_key.key.group().is_none() || !old.stored.is_empty() {
            return;
        }
        let leaf = self.leaf_of(hashed_key);
        let max = limits::LARGE_GROUP_THRESHOLD.0;
        let keys = self.leaf(hashed_key.partition, leaf).map_or(0, |leaf| leaf.count);
        if keys % max == max / 100
            && (keys / max).is_power_of_two()
            && let Some(state) = self.gc.partitions.get_mut(&hashed_key.partition)
        {
            state.schedule.force(leaf);
        }
    }

    /// Schedules a scan of a key's Merkle leaf whenever a collection that has at least half of the maximum size
    /// grows or shrinks by an eighth of it or gets a new expiry, so that the cluster status stays current.
    fn check_collection_size(
        &mut self,
        cx: &StepContext,
        hashed_key: &HashedKey,
        old: &Object,
        new: &Object,
    ) {
        let [before, after] =
            [old, new].map(|object| object.collection_bytes() * 8 / cx.limits.collection_bytes.max(1));
        // Keys that are renewed constantly are scanned once per quarter of an hour.
        let expiry = |object: &Object| object.fully_expires_at().map(|at| at / 900_000);
        if before.max(after) >= 4 && (before != after || expiry(old) != expiry(new)) {
            let leaf = self.leaf_of(hashed_key);
            if let Some(state) = self.gc.partitions.get_mut(&hashed_key.partition) {
                state.schedule.force(leaf);
            }
        }
    }

    /// Returns `true` if the bases of a key whose state is `old` may have been deleted and garbage-collected, which
    /// is the only valid reason for a patch without any other version.
    fn may_have_collected_bases(&self, cx: &StepContext, hashed_key: &HashedKey, old: &Object) -> bool {
        let has_ended = old.fully_expires_at().is_some_and(|end| end <= cx.now.wall_clock_us / 1_000)
            || !old.versions().values().any(Sibling::is_base);
        hashed_key.namespace == Namespace::Data
            && (has_ended || self.check_eligible(hashed_key.partition).is_err())
    }

    /// Updates the state that is derived from a key's object, and adds the object and its index rows or hint totals to
    /// `changes`. Unless the object is a hint, returns the row of its Merkle leaf (see [`Self::replace`]).
    pub(super) fn apply_change(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        old: &CachedObject,
        new: &CachedObject,
        changes: &mut Vec<BatchOp>,
    ) -> Option<BatchOp> {
        let object = &*new.object;
        let stored = &new.stored;
        debug_assert!(
            !object.has_only_patches() || self.may_have_collected_bases(cx, hashed_key, &old.object),
            "a patch has lost its base"
        );
        let digest = new.digest(&hashed_key.key);
        let entries = (
            old.row_summary(&hashed_key.key),
            RowSummary { digest: Some(digest), bytes: stored.len() as u64 },
        );
        changes.push(BatchOp::Object {
            hashed_key: hashed_key.clone(),
            digest,
            object: stored.clone(),
            old_layers: old.stored.layer_ids(),
        });
        match hashed_key.namespace {
            Namespace::Hints(target) => {
                cx.stats.hints_stored += 1;
                changes.push(self.hints.replace(target, hashed_key, entries));
                None
            }
            Namespace::Data => {
                debug_assert!(
                    self.owned(hashed_key.partition).is_none_or(|owned| {
                        owned.is_recovering() || object.versions().dots().all(|dot| owned.has_seen(dot))
                    }),
                    "a live version is missing from the seen-set"
                );
                let leaf = self.replace(cx, hashed_key, entries);
                self.indexes.on_change(cx, hashed_key, (&old.object, object), changes);
                self.schedule_gc(cx, hashed_key, old, object, stored.len());
                self.check_group_size(hashed_key, old);
                self.check_collection_size(cx, hashed_key, &old.object, object);
                leaf
            }
        }
    }

    /// Submits a key's new object to storage in one batch with its Merkle leaf and partition metadata or, for
    /// a hint, the target's hint totals.
    pub(super) fn stage(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        update: StagedUpdate<'_>,
    ) -> BatchSeq {
        let StagedUpdate { old, object, encoded, new_dots, level, priority } = update;
        let (object, encoded) = match self.shorten_context(hashed_key, &old.object, &object) {
            Some(shortened) => (Arc::new(shortened), None),
            None => (object, encoded),
        };
        let digest = digest_of(&hashed_key.key, &object);
        let new = CachedObject { digest: Some(digest), ..old.replaced_by(object, encoded, &cx.limits) };
        let mut changes = Vec::with_capacity(3);
        if let Some(leaf) = self.apply_change(cx, hashed_key, old, &new, &mut changes) {
            changes.push(leaf);
            changes.extend(self.next_row(hashed_key.partition, new_dots));
        }
        // A state becomes visible only once it reaches the strictest durability among its batches.
        let visible_level =
            old.staged.map_or(level, |(_, staged)| staged.max(level)).max(min_level(hashed_key));
        let sequence = cx.commit(changes, visible_level, priority);
        self.cache.stage(hashed_key, CachedObject { staged: Some((sequence, visible_level)), ..new });
        if hashed_key.key.is_crdt() {
            self.recent_changes.record(hashed_key.hash, cx.now.monotonic);
        }
        if planted!(WakeAtStage) {
            self.watched.notify(cx, hashed_key.hash);
        }
        cx.commits.wait(sequence, visible_level, CommitWaiter::CacheEntry(hashed_key.clone(), sequence));
        sequence
    }
}
