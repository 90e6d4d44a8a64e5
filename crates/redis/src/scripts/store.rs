//! Stores scripts by their SHA-1 hash, so that `EVALSHA` works at every node and after restarts.
//!
//! Each user's scripts are strings in an internal bucket of that user. Each node caches them, and trusts a cached script for a short
//! *lease*, after which the next use reads it again. `SCRIPT FLUSH` waits for one lease after deleting the
//! scripts, so it needs no message to other nodes.
//!
//! Some clients send a script's source only once per connection, and cannot recover from `NOSCRIPT` in a transaction. A
//! node therefore forgets a cached script only if a flush has deleted it. It keeps using one that it cannot read, and
//! stores one again that has expired or was never stored. Using a temporary script extends its expiry in the bucket, and
//! thereby for all nodes.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, INTERNAL_BUCKET_PREFIX};
use gramme_lua::{MAX_SOURCE_BYTES, sha1_hex};
use gramme_object::{Command, Content, Expiry, Key, REDIS_TYPE, ScriptClient, ValueView, WriteOp};
use gramme_quorum::GetOptions;
use gramme_runtime::driver::ClientId;
use gramme_runtime::requests::{self, RequestError};
use parking_lot::{Mutex, MutexGuard};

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
/// The lifetime of a script that no user with write permission has loaded, in milliseconds.
const TEMPORARY_MS: u64 = 86_400_000;
/// The age at which using a temporary script restarts its lifetime, in milliseconds.
const EXTENSION_AGE_MS: u64 = 3_600_000;
/// The time by which a script may expire early because other nodes' clocks are ahead, in milliseconds.
const EXPIRY_TOLERANCE_MS: u64 = 60_000;
/// The bytes of temporary scripts that a node stores for one client at once, and per second. It extends as many, or
/// stores them again.
const TEMPORARY_LIMIT: (usize, usize) = (4 << 20, 4 << 10);
/// The size that a script is assumed to take in addition to its source, in bytes.
const OVERHEAD_BYTES: usize = 512;

/// A node's view of the stored scripts.
pub(super) struct ScriptStore {
    cache: Mutex<Cache>,
    temporary_limit: ClientRateLimit,
    /// A separate limit, so that a flood of new scripts does not keep those in use from being stored and extended.
    extension_limit: ClientRateLimit,
}

/// The cached scripts of all users. The user whose scripts take the most memory loses the oldest one first, but a script
/// that was used since it was queued moves to the end of the queue instead.
struct Cache {
    users: BTreeMap<Arc<str>, UserCache>,
    max_bytes: usize,
}

#[derive(Default)]
struct UserCache {
    scripts: HashMap<String, Arc<Cached>>,
    /// The hashes in order of eviction.
    order: VecDeque<String>,
    bytes: usize,
}

/// A script's source. The script counts as stored only during its lease.
struct Cached {
    source: Bytes,
    lease_end: Mutex<Instant>,
    storage: Mutex<Storage>,
    /// Whether the script was used since it was queued for eviction. It changes only under the cache's lock.
    is_used: AtomicBool,
    /// A lock that is held while the lease is renewed, so that concurrent commands share one read.
    renewal: tokio::sync::Mutex<()>,
}

/// What a node knows about a cached script in the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Storage {
    /// The script was flushed, or has not been compiled yet.
    Absent,
    /// The script is valid, but has expired or could not be stored.
    Pending,
    Permanent,
    /// The script expires at this Unix time in milliseconds, unless another node extends it.
    Until(u64),
}

impl Storage {
    /// Returns the state after a read has not found the script at `now_ms`.
    const fn after_miss(self, now_ms: u64) -> Self {
        match self {
            Self::Pending => Self::Pending,
            Self::Until(expires_ms) if expires_ms <= now_ms + EXPIRY_TOLERANCE_MS => Self::Pending,
            Self::Absent | Self::Permanent | Self::Until(_) => Self::Absent,
        }
    }

    const fn needs_extension(self, now_ms: u64) -> bool {
        matches!(self, Self::Until(expires_ms) if expires_ms <= now_ms + TEMPORARY_MS - EXTENSION_AGE_MS)
    }
}

/// A script that a read has found in the bucket.
struct Found {
    source: Bytes,
    storage: Storage,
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
            extension_limit: ClientRateLimit::new(TEMPORARY_LIMIT),
        }
    }
}

impl Cache {
    /// Returns the entry of a script, and marks it as used.
    fn get(&self, user: &str, hash: &str) -> Option<Arc<Cached>> {
        let cached = self.users.get(user)?.scripts.get(hash)?;
        cached.is_used.store(true, Ordering::Relaxed);
        Some(Arc::clone(cached))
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
            if largest.scripts.get(&oldest).is_some_and(|old| old.is_used.swap(false, Ordering::Relaxed)) {
                largest.order.push_back(oldest);
                continue;
            }
            largest.bytes -=
                largest.scripts.remove(&oldest).map_or(0, |old| old.source.len() + OVERHEAD_BYTES);
        }
        self.users.retain(|_, own| own.bytes > 0);
        let cached = Arc::new(Cached {
            // A copy, because the source may be part of a larger buffer.
            source: Bytes::copy_from_slice(source),
            lease_end: Mutex::new(Instant::now()),
            storage: Mutex::new(Storage::Absent),
            is_used: AtomicBool::new(false),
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
    fn storage(&self) -> Storage {
        *self.storage.lock()
    }

    fn set_storage(&self, storage: Storage) {
        *self.storage.lock() = storage;
    }

    fn has_lease(&self) -> bool {
        Instant::now() < *self.lease_end.lock()
    }

    fn set_lease(&self, end: Instant) {
        *self.lease_end.lock() = end;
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
        self.server.scripts.store.cache.lock()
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
        let Found { source, storage } = self.read(hash).await.ok()??;
        let cached = self.cache().insert(&self.user, hash, &source);
        self.keep(hash, &cached, storage, started_at);
        Some(source)
    }

    /// Reads a script again unless it has a lease. Returns `false` if it is unknown. The caller must hold
    /// the `renewal` lock.
    async fn renew(&self, hash: &str, cached: &Arc<Cached>) -> bool {
        if cached.has_lease() {
            return true;
        }
        // The lease starts before the read, which may miss a later flush.
        let started_at = Instant::now();
        match self.read(hash).await {
            Ok(Some(found)) => self.keep(hash, cached, found.storage, started_at),
            Ok(None) => self.keep(hash, cached, cached.storage().after_miss(self.now_ms()), started_at),
            Err(_) => {
                cached.set_lease(Instant::now() + UNAVAILABLE_LEASE);
                true
            }
        }
    }

    /// Records the result of a read that started at `started_at`, and stores or extends the script in the background if
    /// that is due. Returns `false` if the script is unknown.
    fn keep(&self, hash: &str, cached: &Arc<Cached>, storage: Storage, started_at: Instant) -> bool {
        cached.set_storage(storage);
        if storage == Storage::Absent {
            return false;
        }
        cached.set_lease(started_at + LEASE);
        if storage == Storage::Pending || storage.needs_extension(self.now_ms()) {
            let store = self.clone();
            let hash = hash.to_owned();
            let cached = Arc::clone(cached);
            tokio::spawn(async move {
                match storage {
                    Storage::Pending => store.save(&hash, &cached, false).await,
                    _ => store.extend(&hash, &cached).await,
                }
            });
        }
        true
    }

    fn now_ms(&self) -> u64 {
        self.server.handle.shared.clock.unix_time().as_millis() as u64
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
            self.renew(&hash, &cached).await;
            if cached.storage() == Storage::Absent && self.compile(cached.source.clone()).await.is_ok() {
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
        if is_permanent || !cached.has_lease() || cached.storage() == Storage::Pending {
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
        let store = &self.server.scripts.store;
        let bytes = cached.source.len() + OVERHEAD_BYTES;
        let is_reused = cached.storage() == Storage::Pending;
        let limit = if is_reused { &store.extension_limit } else { &store.temporary_limit };
        cached.set_storage(Storage::Pending);
        if is_permanent || limit.try_take(self.client.user, bytes, Instant::now()) {
            let content = Content::from_body(&cached.source);
            let expires_ms = self.now_ms() + TEMPORARY_MS;
            let (command, storage) = match is_permanent {
                true => (Command::set(content, Expiry::Never), Storage::Permanent),
                // A script that is stored permanently must not get an expiry.
                false => {
                    (Command::set_if_absent(content, Expiry::After(TEMPORARY_MS)), Storage::Until(expires_ms))
                }
            };
            if self.write(hash, command).await {
                cached.set_storage(storage);
            }
        }
        cached.set_lease(Instant::now() + LEASE);
    }

    /// Restarts the lifetime of a temporary script.
    async fn extend(&self, hash: &str, cached: &Cached) {
        let bytes = cached.source.len() + OVERHEAD_BYTES;
        if self.server.scripts.store.extension_limit.try_take(self.client.user, bytes, Instant::now()) {
            // The script may have been flushed or loaded permanently in the meantime.
            let expiry = Expiry::After(TEMPORARY_MS);
            self.write(hash, Command::Expire { expiry, if_expires: Some(true), if_later: None }).await;
        }
    }

    /// Runs a command on a script's key. Returns `false` if that has failed.
    async fn write(&self, hash: &str, command: Command) -> bool {
        let Some(key) = self.key(hash) else { return false };
        let put = ClientPut { change: WriteOp::Commands(vec![command]), ..ClientPut::new(key, None) };
        let Err(error) = requests::write(&self.server.internal_handle, put).await else { return true };
        if self.server.scripts.log_limit.try_take(self.client.user, 1, Instant::now()) {
            tracing::warn!(
                ?error,
                hash,
                "cannot store a script; EVALSHA may fail with NOSCRIPT at other nodes"
            );
        }
        false
    }

    async fn read(&self, hash: &str) -> Result<Option<Found>, RequestError> {
        let Some(key) = self.key(hash) else { return Ok(None) };
        let options = GetOptions { timeout_ms: READ_TIMEOUT_MS, ..GetOptions::default() };
        let found = requests::read(&self.server.internal_handle, ClientGet::new(key, options)).await?;
        Ok(match Entry::from_object(&found.object) {
            // Admins and native clients can write the bucket, and must not be able to change what a hash means.
            Some(Entry { value: ValueView::String(content), expires, .. })
                if sha1_hex(content.as_body()) == hash =>
            {
                Some(Found {
                    source: content.body(),
                    storage: expires.map_or(Storage::Permanent, Storage::Until),
                })
            }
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
        let mut cache = Cache { users: BTreeMap::new(), max_bytes: 4 << 20 };
        let source = vec![b' '; 1 << 20];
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
    fn used_script_outlasts_newer_ones() {
        let mut cache = Cache { users: BTreeMap::new(), max_bytes: 4 * OVERHEAD_BYTES };
        let user = Arc::default();
        cache.insert(&user, "used", b"");
        for number in 0..20_u8 {
            cache.insert(&user, &number.to_string(), b"");
            assert!(cache.get(&user, "used").is_some(), "{number}");
        }
    }

    #[test]
    fn only_flush_makes_cached_script_unknown() {
        let stored = Storage::Until(TEMPORARY_MS);
        for flushed in [stored, Storage::Permanent, Storage::Absent] {
            assert_eq!(flushed.after_miss(TEMPORARY_MS / 2), Storage::Absent);
        }
        assert_eq!(Storage::Pending.after_miss(0), Storage::Pending);
        for now_ms in [TEMPORARY_MS - 1_000, 30 * TEMPORARY_MS] {
            assert_eq!(stored.after_miss(now_ms), Storage::Pending);
        }
    }

    #[test]
    fn temporary_script_is_extended_once_per_hour() {
        let is_due = |now_ms| Storage::Until(TEMPORARY_MS).needs_extension(now_ms);
        assert_eq!([0, EXTENSION_AGE_MS - 1, EXTENSION_AGE_MS].map(is_due), [false, false, true]);
        assert!(!Storage::Permanent.needs_extension(TEMPORARY_MS));
    }

    #[test]
    fn hashes_are_case_insensitive() {
        let hash = sha1_hex(b"return 1");
        assert_eq!(normalize(hash.to_uppercase().as_bytes()), Some(hash));
        assert_eq!([normalize(b"abc"), normalize(&[b'g'; HASH_DIGITS])], [None, None]);
    }
}
