//! Reads rows from a cluster, through any of its nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail};
use gramme_admin::backup::{DigestsResponse, PropertiesBody, SavedProperties, SavedUsers};
use gramme_admin::rows::{LAST_HASH_HEADER, MISSING_REPLICAS_HEADER, NEXT_AFTER_HEADER, Row};
use gramme_admin::sanitize::encode_segment;
use gramme_api::leaf_range;
use gramme_config::exit::{UNHEALTHY, exit_error};
use gramme_ring::{KeyHash, PartitionId};
use serde::Deserialize;

use super::users;
use crate::cli::Endpoint;
use crate::http_client::{HttpClient, HttpRequest, HttpResponse, parse_json};
use crate::names;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of attempts for a request while a node is busy or unavailable.
pub(super) const MAX_ATTEMPTS: u32 = 20;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The number of attempts at a backup request before an unresponsive owner is reported missing.
const MAX_ATTEMPTS_FOR_ALL_OWNERS: u32 = 10;

pub(super) struct Source {
    client: HttpClient,
    pub(super) cluster: String,
    pub(super) cluster_id: String,
    pub(super) partitions: u32,
    /// The number of key hash bits that select a Merkle leaf within a partition.
    leaf_bits: u8,
    /// Whether the backup may read each key from one owner, instead of a quorum.
    is_partial: bool,
    /// The partition owners that failed to respond to at least one request of the backup.
    missing: Mutex<BTreeSet<String>>,
    /// The number of partitions that were skipped because none of their owners responded.
    skipped_partitions: AtomicU32,
}

/// The digest of each Merkle leaf of a partition, or `None` for a leaf on which the owners disagree.
pub(super) type Leaves = BTreeMap<u32, Option<String>>;

/// The bucket property that determines whether concurrent writes are kept as siblings.
#[derive(Deserialize)]
struct SiblingPolicy {
    allow_mult: bool,
}

impl Source {
    pub(super) fn new(endpoint: &Endpoint, is_partial: bool) -> anyhow::Result<Self> {
        let client = HttpClient::new(endpoint, REQUEST_TIMEOUT)?;
        let status = client.status()?;
        Ok(Self {
            client,
            cluster: status.cluster,
            cluster_id: status.cluster_id,
            partitions: status.partitions,
            leaf_bits: status.leaves_per_partition.trailing_zeros() as u8,
            is_partial,
            missing: Mutex::default(),
            skipped_partitions: AtomicU32::new(0),
        })
    }

    /// Fetches the current cluster version.
    pub(super) fn cluster_version(&self) -> anyhow::Result<u8> {
        Ok(self.client.status()?.cluster_version)
    }

    /// Returns `true` if the bucket keeps siblings, and `false` if the last write wins.
    pub(super) fn keeps_siblings(&self, bucket_type: &str, bucket: &[u8]) -> anyhow::Result<bool> {
        let (bucket_type, bucket) = (encode_segment(bucket_type.as_bytes()), encode_segment(bucket));
        let response = self.get(format!("/types/{bucket_type}/buckets/{bucket}/props"))?;
        Ok(parse_json::<PropertiesBody<SiblingPolicy>>(&response.body)?.props.allow_mult)
    }

    /// Fetches the properties set on buckets and bucket types, as requests that restore them.
    pub(super) fn properties(&self) -> anyhow::Result<Vec<SavedProperties>> {
        self.client.get_json("/admin/backup/properties")
    }

    /// Fetches the users. A partial backup continues without them if the node does not know them.
    pub(super) fn users(&self) -> anyhow::Result<SavedUsers> {
        match users::fetch(&self.client) {
            Err(error) if self.is_partial => {
                eprintln!("gramme: the backup will contain no users: {error:#}");
                Ok(SavedUsers::new())
            }
            result => result,
        }
    }

    fn leaves(&self, partition: u32) -> anyhow::Result<Leaves> {
        let (partition_count, timeout) = (self.partitions, REQUEST_TIMEOUT.as_millis());
        let path = format!(
            "/admin/backup/digests?partition={partition:x}&partition_count={partition_count:x}&timeout={timeout}"
        );
        let DigestsResponse { leaves } = parse_json(&self.get_from_all(&path)?.body)?;
        Ok(leaves.into_iter().collect())
    }

    /// Fetches the rows of a partition or hash `range` from the cluster, calling `on_row` in order. Returns
    /// the bytes read.
    pub(super) fn rows(
        &self,
        partition: u32,
        range: Option<(u64, u64)>,
        mut on_row: impl FnMut(Row) -> anyhow::Result<()>,
    ) -> anyhow::Result<u64> {
        let (mut first, last) = range.unzip();
        let (mut bytes, mut after) = (0, String::new());
        loop {
            let hash = |name: &str, hash: Option<u64>| {
                hash.map(|hash| format!("&{name}={hash:x}")).unwrap_or_default()
            };
            let (from, to) = (hash("first", first), hash("last", last));
            let (partition_count, timeout) = (self.partitions, REQUEST_TIMEOUT.as_millis());
            let path = format!(
                "/admin/backup/objects?partition={partition:x}&partition_count={partition_count:x}{from}{after}{to}&timeout={timeout}"
            );
            let response = self.get_from_all(&path)?;
            let last_hash = response
                .header(LAST_HASH_HEADER)
                .and_then(|last_hash| u64::from_str_radix(last_hash, 16).ok());
            let last_hash = last_hash.context("the response has no valid x-gramme-last-hash header")?;
            bytes += response.body.len() as u64;
            Row::read_all(&response.body)?.into_iter().try_for_each(&mut on_row)?;
            let end = last.unwrap_or_else(|| self.partition_id(partition).range().1);
            after = response.header(NEXT_AFTER_HEADER).map(|key| format!("&after={key}")).unwrap_or_default();
            if last_hash >= end && after.is_empty() {
                return Ok(bytes);
            }
            first = Some(last_hash + u64::from(after.is_empty()));
        }
    }

    const fn partition_id(&self, partition: u32) -> PartitionId {
        PartitionId { prefix: partition, depth: self.partitions.trailing_zeros() as u8 }
    }

    pub(super) const fn all_leaves(&self) -> Range<u32> {
        0..1 << self.leaf_bits
    }

    /// Returns the index of the Merkle leaf that contains a key hash.
    pub(super) fn leaf_of(&self, hash: u64) -> u32 {
        let depth = self.partitions.trailing_zeros() as u8;
        PartitionId::from_hash(KeyHash(hash), depth + self.leaf_bits).prefix & (self.all_leaves().end - 1)
    }

    /// Returns the first and last key hash of a Merkle leaf.
    pub(super) fn leaf_range(&self, partition: u32, leaf: u32) -> (u64, u64) {
        leaf_range(self.partition_id(partition), self.leaf_bits, leaf)
    }

    /// Fetches a partition's leaf digests, or `None` if it is empty or a partial backup skips it.
    pub(super) fn leaves_if_any(&self, partition: u32) -> anyhow::Result<Option<Leaves>> {
        match self.leaves(partition) {
            Ok(leaves) => Ok(Some(leaves).filter(|leaves| !leaves.is_empty())),
            Err(error) => {
                let others = self.skipped_partitions.fetch_add(1, Ordering::Relaxed);
                if self.is_partial && others + 1 < self.partitions { Ok(None) } else { Err(error) }
            }
        }
    }

    /// Fails if any partition owner did not respond during the backup. The data that was copied is still
    /// usable.
    pub(super) fn check_all_responded(&self) -> anyhow::Result<()> {
        let missing = std::mem::take(&mut *self.missing.lock().unwrap_or_else(PoisonError::into_inner));
        let skipped_partitions = self.skipped_partitions.load(Ordering::Relaxed);
        if missing.is_empty() && skipped_partitions == 0 {
            return Ok(());
        }
        let mut text = "finished, but data may be missing".to_owned();
        if !missing.is_empty() {
            let missing: Vec<String> = missing.into_iter().collect();
            text += &format!(
                "; {} did not respond, so writes stored only there were not copied",
                missing.join(", ")
            );
        }
        if skipped_partitions > 0 {
            text +=
                &format!("; no owner responded for {skipped_partitions} of {} partitions", self.partitions);
        }
        Err(exit_error(UNHEALTHY, names::fetch(&self.client)?.replace_ids(&text)))
    }

    /// Sends a request that needs all owners, retrying for a few seconds if one does not respond.
    ///
    /// The owner may have just started or be transferring the partition. Each owner causes this delay once
    /// per backup.
    fn get_from_all(&self, path: &str) -> anyhow::Result<HttpResponse> {
        for attempt in 1.. {
            let response = self.get(format!("{path}&partial={}", self.is_partial))?;
            let unresponsive =
                response.header(MISSING_REPLICAS_HEADER).unwrap_or_default().split_whitespace();
            let mut missing = self.missing.lock().unwrap_or_else(PoisonError::into_inner);
            let new: Vec<_> =
                unresponsive.filter(|node| !missing.contains(*node)).map(str::to_owned).collect();
            if new.is_empty() {
                return Ok(response);
            }
            if attempt == MAX_ATTEMPTS_FOR_ALL_OWNERS || self.is_partial {
                missing.extend(new);
                return Ok(response);
            }
            drop(missing);
            std::thread::sleep(RETRY_INTERVAL);
        }
        Err(anyhow::anyhow!("the request was not sent"))
    }

    fn get(&self, path: String) -> anyhow::Result<HttpResponse> {
        // A partial backup expects nodes to be down, so it does not retry.
        let attempts = if self.is_partial { 1 } else { MAX_ATTEMPTS };
        let response = with_retries(
            &self.client,
            attempts,
            &HttpRequest { method: "GET", path, ..HttpRequest::default() },
        );
        if response.is_err() && self.is_split() {
            bail!("partitions were split during the backup; run it again");
        }
        response
    }

    /// Returns `true` if the partitions have been split since the backup started.
    pub(super) fn is_split(&self) -> bool {
        self.client.status().is_ok_and(|status| status.partitions != self.partitions)
    }
}

/// Sends an idempotent request, retrying while the node is overloaded or too few owners respond.
pub(super) fn with_retries(
    client: &HttpClient,
    attempts: u32,
    request: &HttpRequest<'_>,
) -> anyhow::Result<HttpResponse> {
    for attempt in 1.. {
        let response = match client.send(request) {
            // A read can be repeated after any error.
            Err(_) if attempt < attempts && request.method == "GET" => {
                std::thread::sleep(RETRY_INTERVAL);
                continue;
            }
            response => response?,
        };
        match response.status {
            200..300 => return Ok(response),
            429 if attempt < MAX_ATTEMPTS => std::thread::sleep(RETRY_INTERVAL),
            503 if attempt < attempts => std::thread::sleep(RETRY_INTERVAL),
            _ => return Err(response.error()),
        }
    }
    Err(anyhow::anyhow!("the request was not sent"))
}
