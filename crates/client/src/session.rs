//! Client sessions, which provide read-your-writes and monotonic reads.
//!
//! Quorums alone guarantee neither, because the next read may reach different replicas. A session stores the
//! causal contexts of its reads and writes for each key. Each read includes these contexts and waits for a
//! result that covers them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use gramme_object::Key;
use parking_lot::Mutex;

/// The maximum number of causal contexts that a session sends with one read. If a key has more, additional
/// reads merge them first.
pub(crate) const MAX_CONTEXTS_PER_KEY: usize = 16;

/// A session that provides read-your-writes and monotonic reads to the buckets [attached to
/// it](crate::Bucket::with_session).
///
/// Clones share the same state. A session stores a context for every key that it was used with, so create one
/// per user visit, not one per process.
#[derive(Clone, Debug, Default)]
pub struct Session {
    contexts_by_key: Arc<Mutex<BTreeMap<Key, Vec<Bytes>>>>,
}

impl Session {
    /// Creates an empty client session for read-your-writes and monotonic reads.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of keys that the session tracks.
    #[must_use]
    pub fn len(&self) -> usize {
        self.with_lock(|contexts_by_key| contexts_by_key.len())
    }

    /// Returns `true` if the session tracks no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn contexts(&self, key: &Key) -> Vec<Bytes> {
        self.with_lock(|contexts_by_key| contexts_by_key.get(key).cloned().unwrap_or_default())
    }

    /// Records a read in the session, replacing the key's `covered` causal contexts with the read's
    /// `context`, which includes them.
    pub(crate) fn record_read(&self, key: Key, covered: &[Bytes], context: Bytes) {
        self.with_lock(|contexts_by_key| {
            let contexts = contexts_by_key.entry(key).or_default();
            contexts.retain(|context| !covered.contains(context));
            contexts.push(context);
        });
    }

    /// Records the causal context of a write to `key` in the session.
    pub(crate) fn record_write(&self, key: Key, context: Bytes) {
        self.with_lock(|contexts_by_key| contexts_by_key.entry(key).or_default().push(context));
    }

    fn with_lock<T>(&self, f: impl FnOnce(&mut BTreeMap<Key, Vec<Bytes>>) -> T) -> T {
        f(&mut self.contexts_by_key.lock())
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
