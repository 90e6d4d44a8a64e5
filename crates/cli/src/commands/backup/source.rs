//! Reads rows from a cluster, through any of its nodes, and records what it could not read.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use gramme_admin::backup::{
    DigestsResponse, LastBackup, Leaf, SavedIndex, SavedProperties, SavedUsers, StartResponse,
};
use gramme_admin::index::IndexesResponse;
use gramme_admin::names::NodeNames;
use gramme_admin::rows::{LAST_HASH_HEADER, MISSING_REPLICAS_HEADER, NEXT_AFTER_HEADER, Row};
use gramme_admin::status::StatusResponse;
use gramme_api::{DEFAULT_TYPE, LWW_TYPE, leaf_range};
use gramme_backup::{Cluster, Gaps};
use gramme_config::exit::is_unavailable;
use gramme_config::time::format_duration;
use gramme_object::{ConflictResolution, GROUPED_TYPE, Key, Object, TimeBounds, VisibleObject};
use gramme_ring::{KeyHash, PartitionId};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use super::properties;
use crate::cli::Endpoint;
use crate::commands::index;
use crate::http_client::{HttpClient, HttpRequest, HttpResponse, parse_json};
use crate::logging::print_stderr;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_PAGE_TIMEOUT: Duration = Duration::from_secs(240);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The time after which the reason for a wait is printed.
const QUIET_WAIT: Duration = Duration::from_secs(3);
/// How long requests are retried if the command must not wait for nodes that are down.
const SHORT_PATIENCE: Duration = Duration::from_secs(10);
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
    /// How long a request waits for a node that is down or recovering.
    patience: Duration,
    /// The time before which all acknowledged writes are read unless there are gaps, in Unix milliseconds on a node's clock.
    pub(super) started_at_ms: u64,
    /// A local time that is not later than `started_at_ms`.
    started_at: Instant,
    pub(super) index_key: [u8; 32],
    /// The gaps so far, with IDs instead of node names.
    gaps: Mutex<Gaps>,
    /// The properties set on buckets and bucket types, as requests that restore them.
    pub(super) properties: Vec<SavedProperties>,
    /// The property `allow_mult` of the bucket types and of the buckets that override it, by the path of their properties.
    allow_mult: BTreeMap<String, bool>,
    bytes_read: AtomicU64,
    page_timeout: PageTimeout,
}

impl Source {
    /// Connects to the cluster, and waits for up to `max_wait` until the owners have all acknowledged writes.
    pub(super) fn start(endpoint: &Endpoint, is_partial: bool, max_wait: Duration) -> anyhow::Result<Self> {
        let client = HttpClient::new(endpoint, REQUEST_TIMEOUT)?;
        let patience = if is_partial { Duration::ZERO } else { max_wait };
        let (start, started_at) = wait_for_handoff(
            &client,
            is_partial,
            patience,
            max_wait,
            "; a backup can shorten this with --max-wait",
        )?;
        let status: StatusResponse = get_json(&client, "/admin/status", patience)?;
        let names = NodeNames::from_status(&status);
        for node in status.nodes.iter().filter(|node| node.degraded.is_some()) {
            let name = names.replace_ids(&node.id);
            print_stderr(&format!(
                "gramme: {name} is degraded; waiting for it, because it may hold acknowledged writes"
            ));
        }
        let properties: Vec<SavedProperties> = get_json(&client, properties::ALL_PATH, patience)?;
        let mut all = properties.clone();
        for path in [DEFAULT_TYPE, LWW_TYPE, GROUPED_TYPE].map(|name| properties::path(name, None)) {
            all.push(SavedProperties { body: get_json(&client, &path, patience)?, path });
        }
        let allow_mult =
            |saved: SavedProperties| Some((saved.path, saved.body.props.get("allow_mult")?.as_bool()?));
        let mut gaps = Gaps { missing_nodes: start.unreachable.into_iter().collect(), ..Gaps::default() };
        // If a node is unreachable, the others were not given the time to respond.
        if gaps.is_empty() {
            gaps.undelivered_nodes.extend(start.undelivered);
        }
        Ok(Self {
            client,
            names,
            cluster: Cluster { name: status.cluster, id: status.cluster_id },
            partitions: status.partitions,
            leaf_bits: status.leaves_per_partition.trailing_zeros() as u8,
            is_partial,
            patience,
            started_at_ms: start.started_at_ms,
            started_at,
            index_key: start.index_key,
            gaps: Mutex::new(gaps),
            properties,
            allow_mult: all.into_iter().filter_map(allow_mult).collect(),
            bytes_read: AtomicU64::new(0),
            page_timeout: PageTimeout::default(),
        })
    }

    /// Reads the node's clock, in Unix milliseconds. An estimate could be later than the time at which the command exits.
    pub(super) fn read_clock(&self) -> anyhow::Result<u64> {
        let path = format!("/admin/backup/start?timeout=1&partial={}", self.is_partial);
        let start: StartResponse = get_json(&self.client, &path, self.patience)?;
        Ok(start.started_at_ms.max(self.started_at_ms))
    }

    /// Returns the size of all rows that were read.
    pub(super) fn bytes_read(&self) -> u64 {
        self.bytes_read.load(Ordering::Relaxed)
    }

    /// Returns the reasons why the data that was read may lack acknowledged writes.
    pub(super) fn gaps(&self) -> Gaps {
        let mut gaps = self.gaps.lock().clone();
        for nodes in [&mut gaps.missing_nodes, &mut gaps.undelivered_nodes] {
            *nodes = nodes.iter().map(|id| self.names.replace_ids(id)).collect();
        }
        gaps
    }

    /// Fetches the current cluster version.
    pub(super) fn cluster_version(&self) -> anyhow::Result<u8> {
        Ok(get_json::<StatusResponse>(&self.client, "/admin/status", self.patience)?.cluster_version)
    }

    /// Tells the cluster that a complete backup has started at `started_at_ms`.
    ///
    /// `location` is set if the cluster should monitor it separately.
    pub(super) fn record_backup(&self, location: Option<String>) -> anyhow::Result<()> {
        let body = serde_json::to_vec(&LastBackup { started_at_ms: self.started_at_ms, location })?;
        let request = HttpRequest { method: "PUT", ..HttpRequest::json("/admin/backup/last", body) };
        successful(with_retries(&self.client, SHORT_PATIENCE, &request)?).map(drop)
    }

    /// Returns how the bucket of `key` resolves conflicts.
    pub(super) fn conflict_resolution(&self, key: &Key) -> ConflictResolution {
        let find = |bucket| self.allow_mult.get(&properties::path(key.bucket_type(), bucket)).copied();
        let allow_mult = key.is_crdt() || find(Some(key.bucket())).or_else(|| find(None)).unwrap_or(true);
        ConflictResolution::for_key(key, allow_mult)
    }

    /// Returns a key as a reader sees it. Expiry is decided by the node's clock, at the start.
    pub(super) fn visible(&self, key: &Key, object: Object) -> VisibleObject {
        let now = self.started_at_ms + self.started_at.elapsed().as_millis() as u64 + 1;
        let time = TimeBounds { now, ..TimeBounds::exact(self.started_at_ms) };
        object.visible(self.conflict_resolution(key), time).unwrap_or_default()
    }

    /// Fetches the definitions of the secondary indexes.
    pub(super) fn indexes(&self) -> anyhow::Result<Vec<SavedIndex>> {
        let IndexesResponse { indexes } = get_json(&self.client, index::ALL_PATH, self.patience)?;
        Ok(indexes.into_iter().map(SavedIndex::from).collect())
    }

    /// Fetches the users. A partial backup continues without them if the node does not know them.
    pub(super) fn users(&self) -> anyhow::Result<SavedUsers> {
        let response = self.get("/admin/backup/users")?;
        if self.is_partial && response.status == UNAVAILABLE {
            self.gaps.lock().lacks_users = true;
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

    /// Fetches the rows of a partition within `hashes` from all owners, and calls `on_row` for each in order.
    pub(super) fn rows(
        &self,
        partition: u32,
        hashes: RangeInclusive<u64>,
        mut on_row: impl FnMut(Row) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut next = Some(Cursor::new(hashes));
        while let Some(cursor) = next
            && let Some(response) = self.get_from_owners("objects", partition, &cursor.query())?
        {
            let page = self.page_of(&response, &cursor)?;
            page.rows.into_iter().try_for_each(&mut on_row)?;
            next = page.next;
        }
        Ok(())
    }

    /// Fetches a page from the nearest owner alone, without waiting for one that is unavailable.
    pub(super) fn nearest_page(&self, partition: u32, cursor: &Cursor) -> anyhow::Result<Page> {
        // The rate limit may delay or reject the request, which is no reason to read all owners.
        let query = format!("{}&nearest=true&timeout={}", cursor.query(), REQUEST_TIMEOUT.as_millis());
        let request = get_request(&(self.path_of("objects", partition) + &query));
        self.page_of(&successful(with_retries(&self.client, Duration::ZERO, &request)?)?, cursor)
    }

    fn path_of(&self, resource: &str, partition: u32) -> String {
        let Self { partitions: count, is_partial, .. } = *self;
        format!(
            "/admin/backup/{resource}?partition={partition:x}&partition_count={count:x}&partial={is_partial}"
        )
    }

    fn page_of(&self, response: &HttpResponse, cursor: &Cursor) -> anyhow::Result<Page> {
        let last_hash = response.header(LAST_HASH_HEADER).and_then(|hash| u64::from_str_radix(hash, 16).ok());
        let last_hash = last_hash.context("the response has no valid x-gramme-last-hash header")?;
        self.bytes_read.fetch_add(response.body.len() as u64, Ordering::Relaxed);
        let after = response.header(NEXT_AFTER_HEADER).map(str::to_owned);
        let next = (last_hash < cursor.last || after.is_some()).then(|| Cursor {
            first: last_hash + u64::from(after.is_none()),
            after,
            last: cursor.last,
        });
        Ok(Page { rows: Row::read_all(&response.body)?, next })
    }

    const fn partition_id(&self, partition: u32) -> PartitionId {
        PartitionId { prefix: partition, depth: self.partitions.trailing_zeros() as u8 }
    }

    /// Returns the number of the partition that contains a key hash.
    pub(super) fn partition_of(&self, hash: u64) -> u32 {
        PartitionId::from_hash(KeyHash(hash), self.partition_id(0).depth).prefix
    }

    /// Returns the key hashes from the first of `leaves` to the last, or `None` if there are none.
    pub(super) fn span(&self, partition: u32, leaves: &[Leaf]) -> Option<RangeInclusive<u64>> {
        let [first, last] = [leaves.first()?, leaves.last()?].map(|leaf| self.leaf_hashes(partition, leaf));
        Some(*first.start()..=*last.end())
    }

    /// Returns the key hashes of a Merkle leaf.
    pub(super) fn leaf_hashes(&self, partition: u32, leaf: &Leaf) -> RangeInclusive<u64> {
        let (first, last) = leaf_range(self.partition_id(partition), self.leaf_bits, leaf.index);
        first..=last
    }

    /// Requests a `resource` of a partition from all its owners. Returns `None` if a partial backup skips the partition.
    ///
    /// Waits for an owner that is restarting, recovering or degraded, unless it is already a gap.
    fn get_from_owners(
        &self,
        resource: &str,
        partition: u32,
        query: &str,
    ) -> anyhow::Result<Option<HttpResponse>> {
        let Self { partitions: count, is_partial, .. } = *self;
        let path = self.path_of(resource, partition) + query;
        let mut wait = Wait::new(self.patience);
        // A degraded owner that is already a gap must not delay every page. If another one is skipped, the retry waits for it.
        let mut skips_degraded = !self.gaps.lock().missing_nodes.is_empty();
        loop {
            let response = self
                .get_page(&format!("{path}&skip_degraded={}", std::mem::take(&mut skips_degraded)), &wait)?;
            if response.status == UNAVAILABLE {
                let mut gaps = self.gaps.lock();
                gaps.missing_partitions.insert(partition);
                if is_partial && gaps.missing_partitions.len() < count as usize {
                    return Ok(None);
                }
                let advice =
                    if is_partial { "no key is readable" } else { "some keys have no quorum; see --partial" };
                return Err(response.error().context(advice));
            }
            ensure!(
                response.status < 300 || !self.is_split(),
                "partitions were split; run this command again"
            );
            let response = successful(response)?;
            let mut new: Vec<_> =
                response.header(MISSING_REPLICAS_HEADER).unwrap_or_default().split_whitespace().collect();
            new.retain(|node| !self.gaps.lock().missing_nodes.contains(*node));
            if new.is_empty()
                || !wait
                    .pause(|| self.names.replace_ids(&format!("{} to respond or recover", new.join(", "))))
            {
                self.gaps.lock().missing_nodes.extend(new.into_iter().map(str::to_owned));
                return Ok(Some(response));
            }
        }
    }

    fn get_page(&self, path: &str, wait: &Wait) -> anyhow::Result<HttpResponse> {
        retry(&self.client, self.patience, || {
            let timeout = self.page_timeout.get(wait.patience.saturating_sub(wait.began.elapsed()));
            let request = get_request(&format!("{path}&timeout={}", timeout.as_millis()));
            let sent_at = Instant::now();
            let response = self.client.send_within(&request, timeout)?;
            self.page_timeout.record(sent_at.elapsed());
            Ok(response)
        })
    }

    fn get(&self, path: &str) -> anyhow::Result<HttpResponse> {
        with_retries(&self.client, self.patience, &get_request(path))
    }

    /// Returns `true` if the partitions have been split since the backup started.
    pub(super) fn is_split(&self) -> bool {
        self.client.status().is_ok_and(|status| status.partitions != self.partitions)
    }
}

/// The rows of a hash range that remain to be read.
pub(super) struct Cursor {
    pub(super) first: u64,
    /// The encoded key that was read last, if further keys may have the hash `first`.
    after: Option<String>,
    last: u64,
}

impl Cursor {
    pub(super) const fn new(hashes: RangeInclusive<u64>) -> Self {
        Self { first: *hashes.start(), after: None, last: *hashes.end() }
    }

    fn query(&self) -> String {
        let after = self.after.as_ref().map(|key| format!("&after={key}")).unwrap_or_default();
        format!("&first={:x}{after}&last={:x}", self.first, self.last)
    }
}

pub(super) struct Page {
    pub(super) rows: Vec<Row>,
    /// `None` if the page ends the range.
    pub(super) next: Option<Cursor>,
}

/// The timeout of requests to a partition's owners. If it were fixed, a narrow link could carry only late replies.
#[derive(Default)]
struct PageTimeout {
    longest_response: Mutex<Duration>,
}

impl PageTimeout {
    /// Returns the timeout, which is extended only within the remaining `patience`.
    fn get(&self, patience: Duration) -> Duration {
        (2 * *self.longest_response.lock()).min(patience).clamp(REQUEST_TIMEOUT, MAX_PAGE_TIMEOUT)
    }

    fn record(&self, response_time: Duration) {
        let mut longest = self.longest_response.lock();
        *longest = response_time.max(*longest);
    }
}

/// A wait for something that the operator may want to know about.
struct Wait {
    began: Instant,
    patience: Duration,
    is_explained: bool,
}

impl Wait {
    fn new(patience: Duration) -> Self {
        Self { began: Instant::now(), patience, is_explained: false }
    }

    /// Pauses before another attempt, or returns `false` if the patience is exhausted. `what` describes what is awaited.
    fn pause(&mut self, what: impl FnOnce() -> String) -> bool {
        let elapsed = self.began.elapsed();
        if elapsed >= self.patience {
            return false;
        }
        if elapsed >= QUIET_WAIT && !std::mem::replace(&mut self.is_explained, true) {
            print_stderr(&format!("gramme: waiting up to {} for {}", format_duration(self.patience), what()));
        }
        std::thread::sleep(RETRY_INTERVAL);
        true
    }
}

/// Waits for up to `max_wait` until no member holds writes that their owners lack. Gives up once a member has been
/// unreachable for `patience`. Returns the last response, and the time of its request.
///
/// `advice` ends the message about a long wait.
pub(super) fn wait_for_handoff(
    client: &HttpClient,
    is_partial: bool,
    patience: Duration,
    max_wait: Duration,
    advice: &str,
) -> anyhow::Result<(StartResponse, Instant)> {
    let path = format!("/admin/backup/start?timeout={}&partial={is_partial}", START_TIMEOUT.as_millis());
    let mut wait = Wait::new(max_wait);
    loop {
        let sent_at = Instant::now();
        let start: StartResponse = get_json(client, &path, patience)?;
        let (nodes, action) = match &start.unreachable[..] {
            [] => (&start.undelivered, "finish hinted handoff or partition transfers"),
            _ => (&start.unreachable, "become reachable"),
        };
        let is_down_too_long =
            !start.unreachable.is_empty() && Duration::from_millis(start.unreachable_for_ms) >= patience;
        let describe = || {
            let text = format!("{} to {action}{advice}", nodes.join(", "));
            crate::names::fetch(client).map(|names| names.replace_ids(&text)).unwrap_or(text)
        };
        if nodes.is_empty() || is_down_too_long || !wait.pause(describe) {
            return Ok((start, sent_at));
        }
    }
}

fn get_json<T: DeserializeOwned>(client: &HttpClient, path: &str, patience: Duration) -> anyhow::Result<T> {
    parse_json(&successful(with_retries(client, patience.max(SHORT_PATIENCE), &get_request(path))?)?.body)
}

fn get_request(path: &str) -> HttpRequest<'static> {
    HttpRequest { method: "GET", path: path.to_owned(), ..HttpRequest::default() }
}

/// Converts a response to an error unless it reports success.
pub(super) fn successful(response: HttpResponse) -> anyhow::Result<HttpResponse> {
    if response.status < 300 { Ok(response) } else { Err(response.error()) }
}

/// Sends an idempotent request, and repeats it for up to `patience` while the cluster is unavailable. Returns the last response,
/// whatever its status.
///
/// An address at which no node has ever responded is probably wrong, and is not retried. An overload always is.
pub(super) fn with_retries(
    client: &HttpClient,
    patience: Duration,
    request: &HttpRequest<'_>,
) -> anyhow::Result<HttpResponse> {
    retry(client, patience, || client.send(request))
}

fn retry(
    client: &HttpClient,
    patience: Duration,
    send: impl Fn() -> anyhow::Result<HttpResponse>,
) -> anyhow::Result<HttpResponse> {
    let mut wait = Wait::new(patience);
    let mut overload = Wait::new(patience.max(SHORT_PATIENCE));
    loop {
        let result = send();
        let retry = |wait: &mut Wait, error: &anyhow::Error| {
            is_unavailable(error) && wait.pause(|| format!("the cluster: {error:#}"))
        };
        let is_retried = match &result {
            Ok(response) if response.status < 300 => false,
            Ok(response) if response.status == 429 => retry(&mut overload, &response.error()),
            Ok(response) => retry(&mut wait, &response.error()),
            Err(error) => client.has_response() && retry(&mut wait, error),
        };
        if !is_retried {
            return result;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_timeout_doubles_after_each_timeout_within_patience() {
        let timeout = PageTimeout::default();
        for expected in [30, 60, 120, 240, 240].map(Duration::from_secs) {
            assert_eq!(timeout.get(Duration::MAX), expected);
            timeout.record(expected);
        }
        assert_eq!(timeout.get(Duration::ZERO), REQUEST_TIMEOUT);
    }
}
