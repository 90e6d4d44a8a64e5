//! Estimates the number of keys in each database, for `INFO keyspace`.
//!
//! An exact count would read the whole database. Keys are spread evenly by their hash, so the count is instead
//! extrapolated from the first pages of a listing. A small database fits in these pages, and its count is exact.
//!
//! Clients send `INFO` when they connect, so it must neither fail nor wait for long. The estimate is therefore
//! computed by a separate task, and `INFO` uses the previous one if that task is late.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use gramme_api::ClientGet;
use gramme_object::{Key, Projection};
use gramme_quorum::GetOptions;
use gramme_runtime::requests;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use crate::listing;
use crate::server::Server;
use crate::session::DATABASES;

/// The time for which `INFO` waits for a new estimate.
const MAX_WAIT: Duration = Duration::from_millis(250);
/// The minimum time for which an estimate is used.
const MIN_LIFETIME: Duration = Duration::from_millis(500);
/// The lifetime of an estimate as a multiple of the time that it took, which bounds the cost of monitoring.
const LIFETIME_FACTOR: u32 = 20;
const MAX_LIFETIME: Duration = Duration::from_secs(60);
/// The maximum number of keys per database whose expiry is read.
const EXPIRY_SAMPLES: usize = 64;
/// The number of keys that are read concurrently.
const CONCURRENT_GETS: usize = 8;

/// The estimated contents of one database.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DatabaseSize {
    pub(crate) keys: u64,
    /// The number of keys that have an expiry.
    pub(crate) expires: u64,
    /// The average time to live of the keys that have an expiry, in milliseconds.
    pub(crate) average_ttl_ms: u64,
}

/// The latest estimate for all databases.
pub(crate) struct Keyspace {
    sizes: watch::Sender<[DatabaseSize; DATABASES.len()]>,
    /// The time at which the estimate becomes outdated. The task that replaces the estimate holds the lock.
    valid_until: Arc<Mutex<Instant>>,
    /// The number of pages that list an empty database.
    min_pages: usize,
}

impl Keyspace {
    /// Creates an outdated estimate for a node with `shards` shards.
    pub(crate) fn new(shards: usize) -> Self {
        Self {
            sizes: watch::Sender::default(),
            valid_until: Arc::new(Mutex::new(Instant::now())),
            min_pages: shards,
        }
    }

    /// Returns the latest estimate, in the order of the databases.
    pub(crate) fn sizes(&self) -> [DatabaseSize; DATABASES.len()] {
        *self.sizes.borrow()
    }
}

/// Starts a new estimate if the latest one is outdated, and waits for it briefly.
pub(crate) async fn refresh(server: &Arc<Server>) {
    let mut updates = server.keyspace.sizes.subscribe();
    if let Ok(mut valid_until) = Arc::clone(&server.keyspace.valid_until).try_lock_owned() {
        let server = Arc::clone(server);
        let started_at = Instant::now();
        if started_at < *valid_until {
            return;
        }
        tokio::spawn(async move {
            let mut sizes = server.keyspace.sizes();
            // Listings need permits, which are shared with clients.
            for (buckets, sizes) in DATABASES.chunks(4).zip(sizes.chunks_mut(4)) {
                let estimates = join_all(buckets.iter().map(|bucket| estimate(&server, bucket))).await;
                for (size, new) in sizes.iter_mut().zip(estimates) {
                    *size = new.unwrap_or(*size);
                }
            }
            *valid_until =
                Instant::now() + (started_at.elapsed() * LIFETIME_FACTOR).clamp(MIN_LIFETIME, MAX_LIFETIME);
            server.keyspace.sizes.send_replace(sizes);
        });
    }
    // After a timeout, the previous estimate is used.
    let _ = tokio::time::timeout(MAX_WAIT, updates.changed()).await;
}

/// Estimates the contents of one database. Returns `None` if a quorum is unavailable.
async fn estimate(server: &Server, bucket: &'static str) -> Option<DatabaseSize> {
    let (keys, fraction) = listing::sample(server, bucket, server.keyspace.min_pages).await?;
    let sampled = &keys[..keys.len().min(EXPIRY_SAMPLES)];
    let now_ms = server.handle.shared.clock.unix_time().as_millis() as u64;
    let mut ttls = Vec::new();
    for chunk in sampled.chunks(CONCURRENT_GETS) {
        let expiries = try_join_all(chunk.iter().map(|key| expiry(server, key))).await.ok()?;
        ttls.extend(expiries.into_iter().flatten().map(|at| at.saturating_sub(now_ms)));
    }
    let count = (keys.len() as f64 / fraction).round() as u64;
    Some(DatabaseSize {
        keys: count,
        expires: count.saturating_mul(ttls.len() as u64) / sampled.len().max(1) as u64,
        average_ttl_ms: ttls.iter().sum::<u64>() / ttls.len().max(1) as u64,
    })
}

async fn expiry(server: &Server, key: &Key) -> Result<Option<u64>, requests::RequestError> {
    let get = ClientGet {
        projection: Some(Projection::default()),
        ..ClientGet::new(key.clone(), GetOptions::default())
    };
    let result = requests::read(&server.internal_handle, get).await?;
    Ok(result.object.next_expiry())
}
