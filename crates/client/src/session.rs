//! Sessions: reads see your own writes, and never an older state than an earlier read.
//!
//! Quorums alone guarantee neither, because the next read may reach other replicas. A session remembers the contexts of what
//! was read and written, for each key. Each read includes these contexts, and waits for an answer that covers them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use gramme_object::Key;

/// How many contexts of a key are kept before a read merges them.
pub(crate) const MAX_CONTEXTS_PER_KEY: usize = 16;

/// Remembers what was read and written through buckets that are [in this session](crate::Bucket::with_session). Clones share
/// the same state. A session keeps every key that it was used with, so create one per user visit, not one per process.
#[derive(Clone, Debug, Default)]
pub struct Session {
    contexts_by_key: Arc<Mutex<BTreeMap<Key, Vec<Bytes>>>>,
}

impl Session {
    /// A session without any reads or writes.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The number of keys that the session remembers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.with_lock(|contexts_by_key| contexts_by_key.len())
    }

    /// Whether the session remembers no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn contexts(&self, key: &Key) -> Vec<Bytes> {
        self.with_lock(|contexts_by_key| contexts_by_key.get(key).cloned().unwrap_or_default())
    }

    /// Replaces the contexts in `had` with the context of a read that covered them.
    pub(crate) fn record_read(&self, key: Key, covered: &[Bytes], context: Bytes) {
        self.with_lock(|contexts_by_key| {
            let contexts = contexts_by_key.entry(key).or_default();
            contexts.retain(|context| !covered.contains(context));
            contexts.push(context);
        });
    }

    /// Adds the context of a write.
    pub(crate) fn record_write(&self, key: Key, context: Bytes) {
        self.with_lock(|contexts_by_key| contexts_by_key.entry(key).or_default().push(context));
    }

    fn with_lock<T>(&self, f: impl FnOnce(&mut BTreeMap<Key, Vec<Bytes>>) -> T) -> T {
        // After a panic, the map may lack some contexts, but it is still valid.
        f(&mut self.contexts_by_key.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_replaces_only_covered_contexts() {
        let key = || Key::new("default", "b", "k").expect("valid parts");
        let session = Session::new();
        session.record_write(key(), "first".into());
        let covered = session.contexts(&key());
        session.clone().record_write(key(), "meanwhile".into());
        session.record_read(key(), &covered, "read".into());
        assert_eq!(session.contexts(&key()), ["meanwhile", "read"].map(Bytes::from));
        assert_eq!((session.len(), session.is_empty()), (1, false));
    }
}
