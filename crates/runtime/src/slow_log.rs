//! The latest slow requests of a node, on all interfaces.
//!
//! An entry has the request's key but none of its values, which can be large or confidential.

use std::collections::VecDeque;
use std::time::Duration;

use gramme_api::{Login, Role};
use gramme_connections::ClientId;
use gramme_object::Key;
use parking_lot::{Mutex, MutexGuard};

/// The command of a range query, whose key is the prefix of a key group.
pub const RANGE_QUERY: &str = "range";
/// The command of an index query, whose key has the name of the index.
pub const INDEX_QUERY: &str = "index-query";

/// The description of a slow request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlowRequest {
    /// The time at which the request finished, as Unix time.
    pub finished_at: Duration,
    /// The client protocol: `http`, `native` or `redis`.
    pub interface: &'static str,
    /// The Redis command or the kind of request, in lowercase.
    pub command: &'static str,
    /// The key, or the slowest of several keys.
    pub key: Option<Key>,
    /// The database that a Redis client had selected.
    pub database: &'static str,
    /// The size of the data that was read or written for `key`, in bytes.
    pub bytes: usize,
    /// The client's address or user name.
    pub client: String,
    /// The name that the client set with `CLIENT SETNAME`.
    pub client_name: String,
    /// The user or address that has sent the request, or `None` for a native client.
    pub owner: Option<ClientId>,
}

impl SlowRequest {
    /// Returns the bucket that a user must be allowed to read in order to see the request.
    fn bucket(&self) -> &[u8] {
        self.key.as_ref().map_or(self.database.as_bytes(), Key::bucket)
    }
}

/// An entry of the slow log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlowEntry {
    /// A number that increases with each entry, also after the log was cleared.
    pub id: u64,
    pub duration: Duration,
    pub request: SlowRequest,
}

/// A thread-safe log of the latest requests that reached a time threshold.
#[derive(Debug)]
pub struct SlowLog {
    threshold: Duration,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    next_id: u64,
    /// The entries, newest first.
    entries: VecDeque<SlowEntry>,
}

impl SlowLog {
    /// The maximum number of entries. A new entry replaces the oldest one.
    pub const CAPACITY: usize = 128;

    /// Creates an empty log for requests that take at least `threshold`.
    #[must_use]
    pub fn new(threshold: Duration) -> Self {
        Self { threshold, state: Mutex::default() }
    }

    /// Returns the duration from which a request is logged.
    pub const fn threshold(&self) -> Duration {
        self.threshold
    }

    /// Logs a request if `duration` reaches the threshold. `describe` is called only in that case.
    pub fn observe(&self, duration: Duration, describe: impl FnOnce() -> SlowRequest) {
        if duration < self.threshold {
            return;
        }
        let mut request = describe();
        // A key can be a slice of a large request, which the entry must not keep in memory.
        request.key = request.key.and_then(|key| Key::new(key.bucket_type(), key.bucket(), key.key()).ok());
        let mut state = self.lock();
        let id = state.next_id;
        state.next_id += 1;
        state.entries.truncate(Self::CAPACITY - 1);
        state.entries.push_front(SlowEntry { id, duration, request });
    }

    /// Returns all entries, newest first.
    pub fn entries(&self) -> Vec<SlowEntry> {
        self.lock().entries.iter().cloned().collect()
    }

    /// Returns the entries that a user may see, or all for `None`. Only admins see the clients of other users.
    pub fn entries_for(&self, login: Option<&Login>) -> Vec<SlowEntry> {
        let mut entries = self.entries();
        let Some(Login { name, user, .. }) = login else { return entries };
        entries.retain(|entry| user.access.can_access(Some(entry.request.bucket())));
        for SlowEntry { request, .. } in &mut entries {
            if user.access.role != Role::Admin
                && !matches!(&request.owner, Some(ClientId::User(owner)) if owner == name)
            {
                (request.client, request.client_name) = Default::default();
            }
        }
        entries
    }

    /// Removes all entries.
    pub fn clear(&self) {
        self.lock().entries.clear();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_keeps_newest_entries_and_never_reuses_ids() {
        let log = SlowLog::new(Duration::ZERO);
        for _ in 0..1_000 {
            log.observe(Duration::ZERO, SlowRequest::default);
        }
        assert_eq!((log.entries().len(), log.entries()[0].id), (SlowLog::CAPACITY, 999));
        log.clear();
        log.observe(Duration::ZERO, SlowRequest::default);
        assert_eq!(log.entries().iter().map(|entry| entry.id).collect::<Vec<_>>(), [1_000]);
    }
}
