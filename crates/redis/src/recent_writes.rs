//! Remembers the causal contexts of a connection's writes, so that it reads them regardless of R and W.
//!
//! A batch runs its writes on different keys before the reads that follow them, and not in request order. All its writes
//! are therefore remembered until it ends. Afterward, only those that the client requested last remain.

use std::collections::{BTreeMap, VecDeque};
use std::hash::BuildHasher;

use bytes::Bytes;
use foldhash::fast::FixedState;
use gramme_object::Key;

/// The number of writes that a connection remembers between batches.
pub(crate) const MAX_RECENT_WRITES: usize = 64;

#[derive(Default)]
pub(crate) struct RecentWrites {
    batch: BTreeMap<Key, Bytes>,
    /// The writes that outlast their batch, oldest first.
    kept: VecDeque<KeptWrite>,
}

struct KeptWrite {
    /// The key's [`fingerprint`], which spares a search the access to the memory of most keys.
    fingerprint: u64,
    key: Key,
    context: Bytes,
}

fn fingerprint(key: &Key) -> u64 {
    FixedState::default().hash_one(key)
}

impl RecentWrites {
    /// Returns the causal context of the last write to `key`.
    pub(crate) fn get(&self, key: &Key) -> Option<&Bytes> {
        let kept = || {
            let fingerprint = fingerprint(key);
            self.kept
                .iter()
                .rfind(|write| write.fingerprint == fingerprint && write.key == *key)
                .map(|write| &write.context)
        };
        self.batch.get(key).or_else(kept)
    }

    /// Remembers a write until the end of the batch.
    pub(crate) fn record(&mut self, key: Key, context: Bytes) {
        self.batch.insert(key, context);
    }

    /// Remembers the batch's write to `key`, if there is one, beyond the end of the batch.
    pub(crate) fn keep(&mut self, key: Key) {
        let Some(context) = self.batch.get(&key) else { return };
        if self.kept.len() == MAX_RECENT_WRITES {
            self.kept.pop_front();
        }
        self.kept.push_back(KeptWrite { fingerprint: fingerprint(&key), key, context: context.clone() });
    }

    pub(crate) fn forget(&mut self, key: &Key) {
        self.batch.remove(key);
        self.kept.retain(|write| write.key != *key);
    }

    pub(crate) fn end_batch(&mut self) {
        self.batch.clear();
    }
}

#[cfg(test)]
mod tests {
    use gramme_object::REDIS_TYPE;

    use super::*;

    #[test]
    fn batch_sees_all_own_writes_and_keeps_last_requested() {
        let keys: Vec<Key> =
            (0..250_u8).map(|name| Key::new(REDIS_TYPE, "0", [name]).expect("valid parts")).collect();
        let mut writes = RecentWrites::default();
        for key in keys.iter().rev() {
            writes.record(key.clone(), Bytes::new());
        }
        for key in &keys {
            writes.keep(key.clone());
        }
        assert!(keys.iter().all(|key| writes.get(key).is_some()));
        writes.end_batch();
        let (dropped, kept) = keys.split_at(keys.len() - MAX_RECENT_WRITES);
        assert!(dropped.iter().all(|key| writes.get(key).is_none()));
        assert!(kept.iter().all(|key| writes.get(key).is_some()));
    }
}
