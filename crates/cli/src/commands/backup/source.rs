//! Reads rows from a cluster, through any of its nodes, and records what it could not read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use gramme_admin::backup::{
    DigestsResponse, LastBackup, Leaf, PropertiesBody, SavedProperties, SavedUsers, StartResponse,
};
use gramme_admin::names::NodeNames;
use gramme_admin::rows::{LAST_HASH_HEADER, MISSING_REPLICAS_HEADER, NEXT_AFTER_HEADER, Row};
use gramme_api::leaf_range;
use gramme_backup::{Cluster, Gaps};
use gramme_config::exit::is_unavailable;
use gramme_object::{ConflictResolution, Key, Object, TimeBounds, VisibleObject};
use gramme_ring::{KeyHash, PartitionId};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::properties;
use crate::cli::Endpoint;
use crate::http_client::{HttpClient, HttpRequest, HttpResponse, parse_json};
use crate::logging::print_stderr;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of attempts for a request while a node is busy or unavailable.
pub(super) const MAX_ATTEMPTS: u32 = 20;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The number of attempts at a request before an unresponsive node is reported missing.
const MAX_ATTEMPTS_FOR_ALL_NODES: u32 = 10;
/// The time for which one request waits for the delivery of hints. It covers two of the longest heartbeat intervals.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// The status of a response if too few replicas are available, or the node is not ready.
const UNAVAILABLE: u16 = 503;

pub(super) struct Source {
    client: HttpClient,
    names: NodeNames,
    pub(super) cluster: Cluster,
    pub(super) partitions: u32,
    /// The number of key hash bits that select a Merkle leaf within a partition.
    leaf_bits: u8,
    /// Whether a key may be read from one owner instead of a quorum, and skipped if no owner responds.
    is_partial: bool,
    /// The time before which all acknowledged writes are read unless there are gaps, in Unix milliseconds on a node's clock.
    pub(super) started_at_ms: u64,
    /// A local time that is not later than `started_at_ms`.
    started_at: Instant,
    pub(super) index_key: [u8; 32],
    /// The gaps so far, with IDs instead of node names.
    gaps: Mutex<Gaps>,
    /// The conflict resolution of each bucket that was looked up, by the path of its properties.
    buckets: Mutex<BTreeMap<String, ConflictResolution>>,
    bytes_read: AtomicU64,
}

/// The bucket property that determines whether concurrent writes are kept as siblings.
#[derive(Deserialize)]
struct SiblingPolicy {
    allow_mult: bool,
}

impl Source {
    /// Connects to the cluster, and waits for up to `max_wait` until the owners have all acknowledged writes.
    pub(super) fn start(endpoint: &Endpoint, is_partial: bool, max_wait: Duration) -> anyhow::Result<Self> {
        let client = HttpClient::new(endpoint, REQUEST_TIMEOUT)?;
        let (start, started_at) = wait_for_handoff(&client, is_partial, max_wait)?;
        let status = client.status()?;
        let mut gaps = Gaps { missing_nodes: start.unreachable.into_iter().collect(), ..Gaps::default() };
        // If a node is unreachable, the others were not given the time to respond.
        if gaps.is_empty() {
            gaps.undelivered_nodes.extend(start.undelivered);
        }
        Ok(Self {
            client,
            names: NodeNames::from_status(&status),
            cluster: Cluster { name: status.cluster, id: status.cluster_id },
            partitions: status.partitions,
            leaf_bits: status.leaves_per_partition.trailing_zeros() as u8,
            is_partial,
            started_at_ms: start.started_at_ms,
            started_at,
            index_key: start.index_key,
            gaps: Mutex::new(gaps),
            buckets: Mutex::default(),
            bytes_read: AtomicU64::new(0),
        })
    }

    /// Returns an upper bound on the time on the node's clock, in Unix milliseconds.
    pub(super) fn now_ms(&self) -> u64 {
        self.started_at_ms + self.started_at.elapsed().as_millis() as u64 + 1
    }

    /// Returns the size of all rows that were read.
    pub(super) fn bytes_read(&self) -> u64 {
        self.bytes_read.load(Ordering::Relaxed)
    }

    /// Returns the reasons why the data that was read may lack acknowledged writes.
    pub(super) fn gaps(&self) -> Gaps {
        let mut gaps = lock(&self.gaps).clone();
        for nodes in [&mut gaps.missing_nodes, &mut gaps.undelivered_nodes] {
            *nodes = nodes.iter().map(|id| self.names.replace_ids(id)).collect();
        }
        gaps
    }

    /// Fetches the current cluster version.
    pub(super) fn cluster_version(&self) -> anyhow::Result<u8> {
        Ok(self.client.status()?.cluster_version)
    }

    /// Tells the cluster that a complete backup has started at `started_at_ms`.
    pub(super) fn record_backup(&self) -> anyhow::Result<()> {
        let body = serde_json::to_vec(&LastBackup { started_at_ms: self.started_at_ms })?;
        let request = HttpRequest { method: "PUT", ..HttpRequest::json("/admin/backup/last", body) };
        successful(with_retries(&self.client, MAX_ATTEMPTS_FOR_ALL_NODES, &request)?).map(drop)
    }

    /// Returns how the bucket of `key` resolves conflicts.
    pub(super) fn conflict_resolution(&self, key: &Key) -> anyhow::Result<ConflictResolution> {
        if key.is_crdt() {
            return Ok(ConflictResolution::CrdtMerge);
        }
        let path = properties::path(key.bucket_type(), Some(key.bucket()));
        if let Some(known) = lock(&self.buckets).get(&path) {
            return Ok(*known);
        }
        let PropertiesBody { props: SiblingPolicy { allow_mult } } = self.get_json(&path)?;
        Ok(*lock(&self.buckets).entry(path).or_insert(ConflictResolution::for_key(key, allow_mult)))
    }

    /// Returns a key as a reader sees it. Expiry is decided by the node's clock, at the start.
    pub(super) fn visible(&self, key: &Key, object: Object) -> anyhow::Result<VisibleObject> {
        let time = TimeBounds { now: self.now_ms(), ..TimeBounds::exact(self.started_at_ms) };
        Ok(object.visible(self.conflict_resolution(key)?, time).unwrap_or_default())
    }

    /// Fetches the properties set on buckets and bucket types, as requests that restore them.
    pub(super) fn properties(&self) -> anyhow::Result<Vec<SavedProperties>> {
        self.get_json(properties::ALL_PATH)
    }

    /// Fetches the users. A partial backup continues without them if the node does not know them.
    pub(super) fn users(&self) -> anyhow::Result<SavedUsers> {
        let response = self.get("/admin/backup/users")?;
        if self.is_partial && response.status == UNAVAILABLE {
            lock(&self.gaps).lacks_users = true;
            return Ok(SavedUsers::new());
        }
        parse_json(&successful(response)?.body)
    }

    /// Fetches the non-empty Merkle leaves of a partition. Returns none if a partial backup skips the partition.
    pub(super) fn leaves(&self, partition: u32) -> anyhow::Result<Vec<Leaf>> {
        match self.get_from_owners("digests", partition, "")? {
            Some(response) => Ok(parse_json::<DigestsResponse>(&response.body)?.leaves),
            None => Ok(Vec::new()),
        }
    }

    /// Fetches the rows of a partition within `hashes`, and calls `on_row` for each in order.
    pub(super) fn rows(
        &self,
        partition: u32,
        hashes: RangeInclusive<u64>,
        mut on_row: impl FnMut(Row) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let ((mut first, last), mut after) = (hashes.into_inner(), String::new());
        while let Some(response) =
            self.get_from_owners("objects", partition, &format!("&first={first:x}{after}&last={last:x}"))?
        {
            let last_hash =
                response.header(LAST_HASH_HEADER).and_then(|hash| u64::from_str_radix(hash, 16).ok());
            let last_hash = last_hash.context("the response has no valid x-gramme-last-hash header")?;
            self.bytes_read.fetch_add(response.body.len() as u64, Ordering::Relaxed);
            Row::read_all(&response.body)?.into_iter().try_for_each(&mut on_row)?;
            after = response.header(NEXT_AFTER_HEADER).map(|key| format!("&after={key}")).unwrap_or_default();
            if last_hash >= last && after.is_empty() {
                break;
            }
            first = last_hash + u64::from(after.is_empty());
        }
        Ok(())
    }

    const fn partition_id(&self, partition: u32) -> PartitionId {
        PartitionId { prefix: partition, depth: self.partitions.trailing_zeros() as u8 }
    }

    /// Returns the number of the partition that contains a key hash.
    pub(super) fn partition_of(&self, hash: u64) -> u32 {
        PartitionId::from_hash(KeyHash(hash), self.partition_id(0).depth).prefix
    }

    /// Returns the key hashes of a partition.
    pub(super) fn partition_hashes(&self, partition: u32) -> RangeInclusive<u64> {
        let (first, last) = self.partition_id(partition).range();
        first..=last
    }

    /// Returns the key hashes of a Merkle leaf.
    pub(super) fn leaf_hashes(&self, partition: u32, leaf: &Leaf) -> RangeInclusive<u64> {
        let (first, last) = leaf_range(self.partition_id(partition), self.leaf_bits, leaf.index);
        first..=last
    }

    /// Requests a `resource` of a partition from all its owners. Returns `None` if a partial backup skips the partition.
    ///
    /// Retries for a few seconds if an owner does not respond, because it may have just started or be transferring the
    /// partition. Each owner causes this delay once per backup.
    fn get_from_owners(
        &self,
        resource: &str,
        partition: u32,
        query: &str,
    ) -> anyhow::Result<Option<HttpResponse>> {
        let (count, timeout, is_partial) = (self.partitions, REQUEST_TIMEOUT.as_millis(), self.is_partial);
        let path = format!(
            "/admin/backup/{resource}?partition={partition:x}&partition_count={count:x}{query}&timeout={timeout}\
             &partial={is_partial}"
        );
        let mut attempts = 0;
        loop {
            let response = self.get(&path)?;
            let mut gaps = lock(&self.gaps);
            if response.status == UNAVAILABLE {
                gaps.missing_partitions.insert(partition);
                if is_partial && gaps.missing_partitions.len() < count as usize {
                    return Ok(None);
                }
                let advice =
                    if is_partial { "no key is readable" } else { "some keys have no quorum; see --partial" };
                return Err(response.error().context(advice));
            }
            let unresponsive =
                response.header(MISSING_REPLICAS_HEADER).unwrap_or_default().split_whitespace();
            let unresponsive: BTreeSet<_> = unresponsive.map(str::to_owned).collect();
            attempts += 1;
            if unresponsive.is_subset(&gaps.missing_nodes)
                || attempts == MAX_ATTEMPTS_FOR_ALL_NODES
                || is_partial
            {
                gaps.missing_nodes.extend(unresponsive);
                drop(gaps);
                ensure!(
                    response.status < 300 || !self.is_split(),
                    "partitions were split; run this command again"
                );
                return successful(response).map(Some);
            }
            drop(gaps);
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    fn get(&self, path: &str) -> anyhow::Result<HttpResponse> {
        // A partial backup expects nodes to be down, so it does not retry.
        let attempts = if self.is_partial { 1 } else { MAX_ATTEMPTS };
        with_retries(&self.client, attempts, &get_request(path))
    }

    fn get_json<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        parse_json(&successful(self.get(path)?)?.body)
    }

    /// Returns `true` if the partitions have been split since the backup started.
    pub(super) fn is_split(&self) -> bool {
        self.client.status().is_ok_and(|status| status.partitions != self.partitions)
    }
}

/// Waits until no member holds writes that their owners lack. Returns the last response, and the time of its request.
fn wait_for_handoff(
    client: &HttpClient,
    is_partial: bool,
    max_wait: Duration,
) -> anyhow::Result<(StartResponse, Instant)> {
    let request = get_request(&format!("/admin/backup/start?timeout={}", START_TIMEOUT.as_millis()));
    let (began, mut attempts_without_node, mut has_explained) = (Instant::now(), 0, false);
    loop {
        let sent_at = Instant::now();
        let response = if attempts_without_node == 0 && !has_explained {
            // A node that cannot be reached at all is reported at once.
            client.send(&request)?
        } else {
            with_retries(client, MAX_ATTEMPTS, &request)?
        };
        let start: StartResponse = parse_json(&successful(response)?.body)?;
        let is_final = match (&start.unreachable[..], &start.undelivered[..]) {
            ([], []) => true,
            ([], _) => began.elapsed() >= max_wait,
            _ => {
                attempts_without_node += 1;
                is_partial || attempts_without_node == MAX_ATTEMPTS_FOR_ALL_NODES
            }
        };
        if is_final {
            return Ok((start, sent_at));
        }
        if start.unreachable.is_empty() && !std::mem::replace(&mut has_explained, true) {
            print_stderr("gramme: waiting for hinted handoff or partition transfers");
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn get_request(path: &str) -> HttpRequest<'static> {
    HttpRequest { method: "GET", path: path.to_owned(), ..HttpRequest::default() }
}

/// Converts a response to an error unless it reports success.
pub(super) fn successful(response: HttpResponse) -> anyhow::Result<HttpResponse> {
    if response.status < 300 { Ok(response) } else { Err(response.error()) }
}

/// Sends an idempotent request, retrying while the node is unreachable or overloaded, or too few owners respond. Returns
/// the last response, whatever its status.
pub(super) fn with_retries(
    client: &HttpClient,
    attempts: u32,
    request: &HttpRequest<'_>,
) -> anyhow::Result<HttpResponse> {
    let mut attempt = 1;
    loop {
        match client.send(request) {
            Err(error) if is_unavailable(&error) && attempt < attempts => {}
            Ok(response) if response.status == UNAVAILABLE && attempt < attempts => {}
            Ok(response) if response.status == 429 && attempt < MAX_ATTEMPTS => {}
            result => return result,
        }
        attempt += 1;
        std::thread::sleep(RETRY_INTERVAL);
    }
}
