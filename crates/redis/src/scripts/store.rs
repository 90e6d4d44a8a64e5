//! Stores scripts by their SHA-1 hash, so that `EVALSHA` works at every node and after restarts.
//!
//! Each user's scripts are strings in an internal bucket of that user. Each node caches them, and trusts a cached script for a short
//! *lease*, after which the next use reads it again. `SCRIPT FLUSH` waits for one lease after deleting the
//! scripts, so it needs no message to other nodes.
//!
//! Redis clients must be prepared for `NOSCRIPT` at any time, and then send the source. A failure of the store
//! therefore fails no command: a node keeps using a script that it cannot read again, and a script that it
//! cannot store remains known to this node for one lease.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, INTERNAL_BUCKET_PREFIX};
use gramme_lua::{MAX_SOURCE_BYTES, sha1_hex};
use gramme_object::{Command, Content, Expiry, Key, REDIS_TYPE, ScriptClient, ValueView, WriteOp};
use gramme_quorum::GetOptions;
use gramme_runtime::driver::ClientId;
use gramme_runtime::requests::{self, RequestError};

use super::jobs::{self, Attempt};
use super::sandbox;
use crate::error::{Outcome, from_request_error};
use crate::plan::Entry;
use crate::scripts::rate_limit::ClientRateLimit;
use crate::server::Server;

/// The length of a SHA-1 hash in hexadecimal digits.
pub(super) const HASH_DIGITS: usize = 40;
/// The time for which a node uses a cached script without reading it again.
const LEASE: Duration = Duration::from_millis(250);
/// The lease after a failed read, which limits how often commands wait for an unavailable store.
const UNAVAILABLE_LEASE: Duration = Duration::from_secs(5);
const READ_TIMEOUT_MS: u32 = 1_000;
/// The maximum time for which an `EVAL` waits until its script is stored.
const EVAL_WAIT: Duration = Duration::from_millis(100);
/// The expiry of a script that no user with write permission has loaded.
const TEMPORARY: Expiry = Expiry::After(86_400_000);
/// The bytes of temporary scripts that a node stores for one client at once, and per second.
const TEMPORARY_LIMIT: (usize, usize) = (4 << 20, 4 << 10);
/// The size that a script is assumed to take in addition to its source, in bytes.
const OVERHEAD_BYTES: usize = 512;

/// A node's view of the stored scripts.
pub(super) struct ScriptStore {
    cache: Mutex<Cache>,
    temporary_limit: ClientRateLimit,
}

/// The cached scripts of all users. The user whose scripts take the most memory loses the oldest one first.
struct Cache {
    users: BTreeMap<Arc<str>, UserCache>,
    max_bytes: usize,
}

#[derive(Default)]
struct UserCache {
    scripts: HashMap<String, Arc<Cached>>,
    /// The hashes in order of insertion.
    order: VecDeque<String>,
    bytes: usize,
}

/// A script's source. The script counts as stored only during its lease.
struct Cached {
    source: Bytes,
    lease_end: Mutex<Instant>,
    /// Whether the last attempt to store the script exceeded its client's quota.
    was_over_quota: AtomicBool,
    /// A lock that is held while the lease is renewed, so that concurrent commands share one read.
    renewal: tokio::sync::Mutex<()>,
}

/// The stored scripts of one connection's user.
#[derive(Clone)]
pub(super) struct UserScripts {
    server: Arc<Server>,
    /// The user's name, which is empty while the cluster has no users.
    user: Arc<str>,
    client: ScriptClient,
}

impl ScriptStore {
    pub(super) fn new(cache_bytes: usize) -> Self {
        Self {
            cache: Mutex::new(Cache { users: BTreeMap::new(), max_bytes: cache_bytes }),
            temporary_limit: ClientRateLimit::new(TEMPORARY_LIMIT),
        }
    }
}

impl Cache {
    fn get(&self, user: &str, hash: &str) -> Option<Arc<Cached>> {
        self.users.get(user)?.scripts.get(hash).cloned()
    }

    /// Returns the entry of a script. A new entry has no lease.
    fn insert(&mut self, user: &Arc<str>, hash: &str, source: &[u8]) -> Arc<Cached> {
        if let Some(cached) = self.get(user, hash) {
            return cached;
        }
        let bytes = source.len() + OVERHEAD_BYTES;
        while self.users.values().map(|own| own.bytes).sum::<usize>() + bytes > self.max_bytes
            && let Some(largest) = self.users.values_mut().max_by_key(|own| own.bytes)
            && let Some(oldest) = largest.order.pop_front()
        {
            largest.bytes -=
                largest.scripts.remove(&oldest).map_or(0, |old| old.source.len() + OVERHEAD_BYTES);
        }
        self.users.retain(|_, own| own.bytes > 0);
        let cached = Arc::new(Cached {
            // A copy, because the source may be part of a larger buffer.
            source: Bytes::copy_from_slice(source),
            lease_end: Mutex::new(Instant::now()),
            was_over_quota: AtomicBool::new(false),
            renewal: tokio::sync::Mutex::new(()),
        });
        let own = self.users.entry(Arc::clone(user)).or_default();
        own.bytes += bytes;
        own.order.push_back(hash.to_owned());
        own.scripts.insert(hash.to_owned(), Arc::clone(&cached));
        cached
    }
}

impl Cached {
    fn has_lease(&self) -> bool {
        Instant::now() < *self.lease_end.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_lease(&self, end: Instant) {
        *self.lease_end.lock().unwrap_or_else(PoisonError::into_inner) = end;
    }
}

impl UserScripts {
    pub(super) fn new(server: &Arc<Server>, client: ClientId, connection: u64) -> Self {
        let number = client.number();
        let user = match client {
            ClientId::User(name) => name,
            ClientId::Address(_) => Arc::default(),
        };
        Self {
            server: Arc::clone(server),
            user,
            client: ScriptClient { user: number, connection, ..ScriptClient::default() },
        }
    }

    /// Returns the bucket of type `redis` that holds the scripts. A user's name would be too long for it.
    pub(super) fn bucket(&self) -> String {
        format!("{INTERNAL_BUCKET_PREFIX}scripts:{}", sha1_hex(self.user.as_bytes()))
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.server.scripts.store.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until no node uses the scripts that were deleted from the bucket before the call.
    pub(super) async fn expire_leases(&self) {
        self.cache().users.remove(&self.user);
        tokio::time::sleep(LEASE).await;
    }

    /// Returns the source of the script with the given hash, or `None` if it is unknown.
    pub(super) async fn find(&self, hash: &[u8]) -> Option<Bytes> {
        let hash = normalize(hash)?;
        let cached = self.cache().get(&self.user, &hash);
        match cached {
            Some(cached) if cached.has_lease() => Some(cached.source.clone()),
            cached => Box::pin(self.fetch(&hash, cached)).await,
        }
    }

    async fn fetch(&self, hash: &str, cached: Option<Arc<Cached>>) -> Option<Bytes> {
        if let Some(cached) = cached {
            let _renewal = cached.renewal.lock().await;
            return self.renew(hash, &cached).await.then(|| cached.source.clone());
        }
        let started_at = Instant::now();
        let source = self.read(hash).await.ok()??;
        self.cache().insert(&self.user, hash, &source).set_lease(started_at + LEASE);
        Some(source)
    }

    /// Reads a script again unless it has a lease. Returns `false` if it is not stored. The caller must hold
    /// the `renewal` lock.
    async fn renew(&self, hash: &str, cached: &Cached) -> bool {
        if cached.has_lease() {
            return true;
        }
        // The lease starts before the read, which may miss a later flush.
        let started_at = Instant::now();
        match self.read(hash).await {
            Ok(Some(_)) => cached.set_lease(started_at + LEASE),
            Ok(None) => return false,
            Err(_) => cached.set_lease(Instant::now() + UNAVAILABLE_LEASE),
        }
        true
    }

    /// Stores the script of an `EVAL` temporarily, unless it is already stored or does not compile.
    pub(super) async fn remember(self, source: &[u8]) {
        if source.len() > MAX_SOURCE_BYTES {
            return;
        }
        let hash = sha1_hex(source);
        let cached = self.cache().insert(&self.user, &hash, source);
        if cached.has_lease() {
            return;
        }
        let task = tokio::spawn(async move {
            // The commands that wait for another renewal must not pile up as tasks.
            let Ok(_renewal) = tokio::time::timeout(EVAL_WAIT, cached.renewal.lock()).await else { return };
            if !self.renew(&hash, &cached).await && self.compile(cached.source.clone()).await.is_ok() {
                self.save(&hash, &cached, false).await;
            }
        });
        // After a timeout, the task continues in the background.
        let _ = Box::pin(tokio::time::timeout(EVAL_WAIT, task)).await;
    }

    /// Compiles and stores a script, and returns its hash.
    pub(super) async fn load(&self, source: Bytes, is_permanent: bool) -> Outcome<String> {
        self.compile(source.clone()).await?;
        let hash = sha1_hex(&source);
        let cached = self.cache().insert(&self.user, &hash, &source);
        if is_permanent || !cached.has_lease() || cached.was_over_quota.load(Ordering::Relaxed) {
            self.save(&hash, &cached, is_permanent).await;
        }
        Ok(hash)
    }

    async fn compile(&self, source: Bytes) -> Outcome<()> {
        let work = move |attempt: &mut Attempt<'_>| Ok(sandbox::compile(attempt, &source));
        let compiled = jobs::run(&self.server, self.client, work).await;
        compiled.map_err(|failed| from_request_error(&RequestError::Put(failed)))?
    }

    /// Writes a script to the bucket if possible, and starts its lease in any case.
    async fn save(&self, hash: &str, cached: &Cached, is_permanent: bool) {
        let (scripts, user, bytes) =
            (&self.server.scripts, self.client.user, cached.source.len() + OVERHEAD_BYTES);
        let is_allowed = is_permanent || scripts.store.temporary_limit.try_take(user, bytes, Instant::now());
        cached.was_over_quota.store(!is_allowed, Ordering::Relaxed);
        if is_allowed && let Some(key) = self.key(hash) {
            let content = Content::from_body(&cached.source);
            let command = match is_permanent {
                true => Command::set(content, Expiry::Never),
                // A script that is stored permanently must not get an expiry.
                false => Command::set_if_absent(content, TEMPORARY),
            };
            let put = ClientPut { change: WriteOp::Commands(vec![command]), ..ClientPut::new(key, None) };
            if let Err(error) = requests::write(&self.server.internal_handle, put).await
                && scripts.log_limit.try_take(user, 1, Instant::now())
            {
                tracing::warn!(?error, hash, "cannot store a script; EVALSHA may fail with NOSCRIPT");
            }
        }
        cached.set_lease(Instant::now() + LEASE);
    }

    async fn read(&self, hash: &str) -> Result<Option<Bytes>, RequestError> {
        let Some(key) = self.key(hash) else { return Ok(None) };
        let options = GetOptions { timeout_ms: READ_TIMEOUT_MS, ..GetOptions::default() };
        let found = requests::read(&self.server.internal_handle, ClientGet::new(key, options)).await?;
        Ok(match Entry::from_object(&found.object).map(|entry| entry.value) {
            // Admins and native clients can write the bucket, and must not be able to change what a hash means.
            Some(ValueView::String(content)) if sha1_hex(content.as_body()) == hash => Some(content.body()),
            _ => None,
        })
    }

    fn key(&self, hash: &str) -> Option<Key> {
        Key::new(REDIS_TYPE, self.bucket(), hash).ok()
    }
}

/// Returns a hash in lowercase, or `None` if it is malformed.
fn normalize(hash: &[u8]) -> Option<String> {
    let is_valid = hash.len() == HASH_DIGITS && hash.iter().all(u8::is_ascii_hexdigit);
    is_valid.then(|| String::from_utf8_lossy(hash).to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_evicts_oldest_scripts_of_largest_user() {
        let (mut cache, source) = (Cache { users: BTreeMap::new(), max_bytes: 4 << 20 }, vec![b' '; 1 << 20]);
        cache.insert(&"other".into(), "a", b"return 1");
        for hash in ["a", "b", "c", "c", "d"] {
            assert!(!cache.insert(&"large".into(), hash, &source).has_lease());
        }
        let large = &cache.users["large"];
        assert_eq!(large.order, ["b", "c", "d"]);
        assert_eq!((large.scripts.len(), large.bytes), (3, 3 * (source.len() + OVERHEAD_BYTES)));
        assert!(cache.get("other", "a").is_some());
    }

    #[test]
    fn hashes_are_case_insensitive() {
        let hash = sha1_hex(b"return 1");
        assert_eq!(normalize(hash.to_uppercase().as_bytes()), Some(hash));
        assert_eq!([normalize(b"abc"), normalize(&[b'g'; HASH_DIGITS])], [None, None]);
    }
}
