//! Reads rows from a cluster, through any of its nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail};
use gramme_admin::rows::{MISSING, Row, THROUGH, UNTIL};
use gramme_admin::sanitize::encode_segment;
use gramme_api::leaf_range;
use gramme_config::exit::{UNWELL, failure};
use gramme_ring::{KeyHash, PartitionId};
use serde_json::Value;

use crate::cli::Endpoint;
use crate::commands::names;
use crate::commands::http_client::{Answer, Call, Remote};

/// Timeout for one request.
const TIMEOUT: Duration = Duration::from_secs(30);
/// How often a request is retried while a node is busy, and the pause between attempts.
pub(super) const ATTEMPTS: u32 = 20;
const PAUSE: Duration = Duration::from_millis(500);
/// How often all owners are asked before a silent one is reported as missing.
const ATTEMPTS_FOR_ALL: u32 = 10;

/// The cluster that is backed up.
pub(super) struct Source {
    remote: Remote,
    pub(super) cluster: String,
    pub(super) cluster_id: String,
    pub(super) partitions: u32,
    /// How many bits of a key's hash select its leaf within the partition.
    leaf_bits: u8,
    /// Whether one owner of each key is enough, instead of a quorum.
    is_partial: bool,
    /// Owners that did not answer some request.
    missing: Mutex<BTreeSet<String>>,
    /// How many partitions were left out, as none of their owners answers.
    left_out: AtomicU32,
}

/// The digest of each leaf of a partition, or `None` where its owners disagree.
pub(super) type Leaves = BTreeMap<u32, Option<String>>;

impl Source {
    pub(super) fn new(endpoint: &Endpoint, is_partial: bool) -> anyhow::Result<Self> {
        let remote = Remote::new(endpoint, TIMEOUT)?;
        let status: Value = serde_json::from_slice(&remote.admin("GET", "/admin/status")?)?;
        let partitions = status["partitions"].as_u64().and_then(|count| u32::try_from(count).ok());
        let partitions = partitions.context("the node does not say how many partitions there are")?;
        let leaves = status["leaves"].as_u64();
        let leaves =
            leaves.context("the node runs an earlier version; use the `gramme` binary of that version")?;
        let leaf_bits = leaves.trailing_zeros() as u8;
        let text = |name: &str| status[name].as_str().unwrap_or_default().to_owned();
        let (cluster, cluster_id) = (text("cluster"), text("cluster_id"));
        Ok(Self {
            remote,
            cluster,
            cluster_id,
            partitions,
            leaf_bits,
            is_partial,
            missing: Mutex::default(),
            left_out: AtomicU32::new(0),
        })
    }

    /// Whether a bucket keeps siblings, or only the last write.
    pub(super) fn keeps_siblings(&self, bucket_type: &str, bucket: &[u8]) -> anyhow::Result<bool> {
        let (bucket_type, bucket) = (encode_segment(bucket_type.as_bytes()), encode_segment(bucket));
        let answer = self.get(format!("/types/{bucket_type}/buckets/{bucket}/props"))?;
        Ok(serde_json::from_slice::<Value>(&answer.body)?["props"]["allow_mult"] != false)
    }

    /// The properties that were set for buckets and types, each with the path to set it again.
    pub(super) fn properties(&self) -> anyhow::Result<Vec<Value>> {
        Ok(serde_json::from_slice(&self.remote.admin("GET", "/admin/properties")?)?)
    }

    fn leaves(&self, partition: u32) -> anyhow::Result<Leaves> {
        let (of, timeout) = (self.partitions, TIMEOUT.as_millis());
        let path = format!("/admin/leaves?partition={partition:x}&of={of:x}&timeout={timeout}");
        let said: Value = serde_json::from_slice(&self.get_from_all(&path)?.body)?;
        let leaf = |leaf: &Value| {
            Some((u32::try_from(leaf[0].as_u64()?).ok()?, leaf[1].as_str().map(str::to_owned)))
        };
        Ok(said["leaves"].as_array().into_iter().flatten().filter_map(leaf).collect())
    }

    /// Passes the rows of a partition to `take` in order, optionally only those in a range of places. Returns the bytes
    /// read.
    pub(super) fn rows(
        &self,
        partition: u32,
        range: Option<(u64, u64)>,
        mut take: impl FnMut(Row) -> anyhow::Result<()>,
    ) -> anyhow::Result<u64> {
        let (mut first, last) = range.unzip();
        let (mut bytes, mut after) = (0, String::new());
        loop {
            let place = |name: &str, place: Option<u64>| {
                place.map(|place| format!("&{name}={place:x}")).unwrap_or_default()
            };
            let (from, to) = (place("first", first), place("last", last));
            let (of, timeout) = (self.partitions, TIMEOUT.as_millis());
            let path =
                format!("/admin/rows?partition={partition:x}&of={of:x}{from}{after}{to}&timeout={timeout}");
            let answer = self.get_from_all(&path)?;
            let through = answer.header(THROUGH).and_then(|through| u64::from_str_radix(through, 16).ok());
            let through = through.context("the node does not say how far its answer goes")?;
            bytes += answer.body.len() as u64;
            Row::read_all(&answer.body)?.into_iter().try_for_each(&mut take)?;
            let end = last.unwrap_or_else(|| self.id(partition).range().1);
            after = answer.header(UNTIL).map(|key| format!("&after={key}")).unwrap_or_default();
            if through >= end && after.is_empty() {
                return Ok(bytes);
            }
            first = Some(through + u64::from(after.is_empty()));
        }
    }

    const fn id(&self, partition: u32) -> PartitionId {
        PartitionId { prefix: partition, depth: self.partitions.trailing_zeros() as u8 }
    }

    /// The numbers of a partition's leaves.
    pub(super) const fn all_leaves(&self) -> Range<u32> {
        0..1 << self.leaf_bits
    }

    /// The number of the leaf in which a place lies.
    pub(super) fn leaf_of(&self, place: u64) -> u32 {
        let depth = self.partitions.trailing_zeros() as u8;
        PartitionId::of(KeyHash(place), depth + self.leaf_bits).prefix & (self.all_leaves().end - 1)
    }

    /// The first and the last place of a leaf.
    pub(super) fn leaf_range(&self, partition: u32, leaf: u32) -> (u64, u64) {
        leaf_range(self.id(partition), self.leaf_bits, leaf)
    }

    /// The leaves of a partition, if it has any. If a part is enough, a partition that cannot be read is left out.
    pub(super) fn leaves_if_any(&self, partition: u32) -> anyhow::Result<Option<Leaves>> {
        match self.leaves(partition) {
            Ok(leaves) => Ok(Some(leaves).filter(|leaves| !leaves.is_empty())),
            Err(error) => {
                let others = self.left_out.fetch_add(1, Ordering::Relaxed);
                if self.is_partial && others + 1 < self.partitions { Ok(None) } else { Err(error) }
            }
        }
    }

    /// Fails if owners did not answer. What was copied is all the same of use.
    pub(super) fn check_all_answered(&self) -> anyhow::Result<()> {
        let missing = std::mem::take(&mut *self.missing.lock().unwrap_or_else(PoisonError::into_inner));
        let left_out = self.left_out.load(Ordering::Relaxed);
        if missing.is_empty() && left_out == 0 {
            return Ok(());
        }
        let mut text = "done, but not all is there".to_owned();
        if !missing.is_empty() {
            let missing: Vec<String> = missing.into_iter().collect();
            text +=
                &format!("; {} did not answer: what only these nodes have is missing", missing.join(", "));
        }
        if left_out > 0 {
            text += &format!("; no owner of {left_out} of {} partitions answered", self.partitions);
        }
        Err(failure(UNWELL, names::ask(&self.remote)?.tell(&text)))
    }

    /// Sends a request that all owners should answer. If one does not, it is retried for a few seconds, because that owner
    /// may have just started or be handing the partition over. Each silent owner costs this time once per backup.
    fn get_from_all(&self, path: &str) -> anyhow::Result<Answer> {
        for attempt in 1.. {
            let answer = self.get(format!("{path}&partial={}", self.is_partial))?;
            let silent = answer.header(MISSING).unwrap_or_default().split_whitespace();
            let mut missing = self.missing.lock().unwrap_or_else(PoisonError::into_inner);
            let new: Vec<_> = silent.filter(|node| !missing.contains(*node)).map(str::to_owned).collect();
            if new.is_empty() {
                return Ok(answer);
            }
            if attempt == ATTEMPTS_FOR_ALL || self.is_partial {
                missing.extend(new);
                return Ok(answer);
            }
            drop(missing);
            std::thread::sleep(PAUSE);
        }
        Err(anyhow::anyhow!("the request was not sent"))
    }

    fn get(&self, path: String) -> anyhow::Result<Answer> {
        // Whoever wants a part knows that nodes are missing.
        let attempts = if self.is_partial { 1 } else { ATTEMPTS };
        let answer = patiently(&self.remote, attempts, &Call { method: "GET", path, ..Call::default() });
        if answer.is_err() && self.is_split() {
            bail!("partitions were split during the backup; run it again");
        }
        answer
    }

    /// Whether the partitions have been split since the backup began.
    pub(super) fn is_split(&self) -> bool {
        let status = self.remote.admin("GET", "/admin/status").ok();
        let status = status.and_then(|status| serde_json::from_slice::<Value>(&status).ok());
        status.is_some_and(|status| status["partitions"] != self.partitions)
    }
}

/// Retries while a node is overloaded or too few owners answer. Only for requests that may be executed twice.
pub(super) fn patiently(remote: &Remote, attempts: u32, call: &Call<'_>) -> anyhow::Result<Answer> {
    for attempt in 1.. {
        let answer = match remote.call(call) {
            // A read can be repeated after any error.
            Err(_) if attempt < attempts && call.method == "GET" => {
                std::thread::sleep(PAUSE);
                continue;
            }
            answer => answer?,
        };
        match answer.status {
            200..300 => return Ok(answer),
            429 if attempt < ATTEMPTS => std::thread::sleep(PAUSE),
            503 if attempt < attempts => std::thread::sleep(PAUSE),
            _ => return Err(answer.error()),
        }
    }
    Err(anyhow::anyhow!("the request was not sent"))
}
