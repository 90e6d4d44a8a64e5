//! Shortens the context of a CRDT key that is written too often for tombstone GC (`docs/causality.md`).
//!
//! # Problem
//!
//! Each run that writes a key adds an entry to its context, and every write stores and sends the whole context. Tombstone
//! GC drops the context once all owners have seen it, which never happens while the key keeps changing. Dropping only the
//! entries that all owners have seen is not safe, because an owner may lack the write that superseded such a version.
//!
//! # Design
//!
//! The replica takes a *snapshot* of a long context. Once all owners have seen the snapshot, each write removes it from the
//! key's context. The result is that of collecting the key when the snapshot was taken, and merging the later writes again.
//!
//! A merge with another owner's state restores the entries until that owner has dropped them too. All owners therefore keep
//! their snapshots until the partition's next GC slot, which is the same for all of them.

use std::collections::BTreeMap;

use gramme_api::{HashedKey, Namespace};
use gramme_object::{Key, Object};
use gramme_vclock::{Context, Dot, VersionSet};

use super::ShardStore;
use super::gc::has_long_context;

/// The maximum number of snapshots per partition. Further keys wait for a later slot.
const MAX_SNAPSHOTS: usize = 16;

/// The context of a key at an earlier time, and the versions that were live then.
#[derive(Debug)]
pub(super) struct ContextSnapshot {
    context: Context,
    live: Vec<Dot>,
}

pub(super) type ContextSnapshots = BTreeMap<Key, ContextSnapshot>;

impl ContextSnapshot {
    fn new(object: &Object) -> Self {
        Self { context: object.context().clone(), live: object.versions().dots().collect() }
    }

    /// Returns `object` without the part of its context that only this snapshot's superseded versions need.
    fn removed_from(&self, object: &Object) -> Object {
        let current = object.context();
        let dots = current.extra_dots().iter().filter(|dot| !self.context.covers(**dot));
        let mut context: Context =
            dots.chain(self.live.iter().filter(|dot| current.covers(**dot))).copied().collect();
        for (actor, counter) in current.vector().iter() {
            if counter > self.context.vector().get(actor) {
                context.advance(actor, counter);
            }
        }
        let mut shortened = Object::new();
        *shortened.versions_mut() = VersionSet::from_parts(context, object.siblings().to_vec());
        shortened
    }
}

impl ShardStore {
    /// Returns `new`, the state that replaces `old`, with a shorter context, or `None` if that is not needed or not safe yet.
    pub(super) fn shorten_context(
        &mut self,
        hashed_key: &HashedKey,
        old: &Object,
        new: &Object,
    ) -> Option<Object> {
        let HashedKey { namespace, partition, key, .. } = hashed_key;
        let state = self.gc.partitions.get_mut(partition)?;
        if !has_long_context(new, state.other_owners())
            || !key.is_crdt()
            || key.is_strict()
            || *namespace != Namespace::Data
        {
            return None;
        }
        let is_long = has_long_context(old, state.other_owners());
        if is_long && state.snapshots.len() < MAX_SNAPSHOTS && !state.snapshots.contains_key(key) {
            state.snapshots.insert(key.detached(), ContextSnapshot::new(old));
        }
        let snapshot = self.gc.partitions.get(partition)?.snapshots.get(key)?;
        self.can_drop_context(*partition, &snapshot.context, snapshot.live.iter().copied())
            .then(|| snapshot.removed_from(new))
            .filter(|shortened| shortened.context().len() < new.context().len())
    }
}
