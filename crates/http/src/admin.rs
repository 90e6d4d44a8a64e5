//! Status, health check and metrics endpoints.
//!
//! Each endpoint responds within `STATUS_TIMEOUT` (1.4 seconds), regardless of the state of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::health;
use gramme_admin::recovery::{RecoveryGroup, RecoveryStatus};
use gramme_admin::site::{ReceivedWrites, SiteLayout, SiteStatus};
use gramme_admin::status::{
    BackgroundRate, BackupStatus, Degradation, DiskPressure, ExcessiveQuorum, ExchangeStatus, HintStatus,
    LargeCollection, LargeGroup, LocationStatus, MemberStatus, NodeState, PendingRepair, ReceivingStatus,
    ScrubStatus, StatusResponse, UnassignedNode,
};
use gramme_api::{
    ClientRequest, ClusterStatus, LocationBackup, Login, NodeStatus, RecoveringPartition,
    Response as NodeResponse, backup_age_secs,
};
use gramme_config::time::unix_time;
use gramme_connections::registry::Credential;
use gramme_gossip::MemberState;
use gramme_object::Key;
use gramme_ring::NodeId;
use gramme_runtime::driver::Handle;
use gramme_runtime::metrics::{self, Format, Health};
use gramme_runtime::node_info::NodeInfo;
use gramme_wire::peer;
use hyper::http::{HeaderMap, HeaderValue, StatusCode, header};
use serde::Serialize;
use serde_json::{Value, json};

use crate::accept;
use crate::error::HttpError;
use crate::params;
use crate::path::Page;
use hyper::http::Uri;
use hyper::http::request::Parts;

/// The timeout for a status request.
///
/// The request may wait for two rounds of reports, each of which takes half a second if a member has just
/// failed.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1_400);

pub(crate) async fn get(handle: &Handle, page: Page, parts: &Parts) -> Result<Response, HttpError> {
    match page {
        Page::Index | Page::Style | Page::Script => Ok(json_response(&index())),
        Page::Openapi => {
            let described = include_str!("openapi.yaml").replace("VERSION", env!("CARGO_PKG_VERSION"));
            Ok(text("application/yaml", described))
        }
        Page::Ping => Ok(text("text/plain; charset=utf-8", "OK".to_owned())),
        Page::Stats => {
            let mut stats = metrics::to_json(&handle.shared);
            // Riak clients read this version to choose the features that they use.
            stats["riak_kv_version"] = json!("3.0.0");
            Ok(json_response(&stats))
        }
        Page::Status => Ok(json_response(&status(handle).await?)),
        Page::Metrics => scrape(handle, &parts.headers).await,
        // This needs no shard, and runs on the main thread if it starts a plaintext connection.
        Page::Livez => Ok(text("text/plain; charset=utf-8", "OK\n".to_owned())),
        Page::Readyz => check_lag(handle, &parts.uri).and_then(|()| ready(handle)),
    }
}

/// Responds with the metrics, including the health checks of a fresh status.
async fn scrape(handle: &Handle, headers: &HeaderMap) -> Result<Response, HttpError> {
    // The other metrics matter most when the node is stuck, so they do not depend on the status.
    let health = status(handle).await.map_or(Health::Unresponsive, Health::from);
    let prefers_openmetrics =
        accept::weight(headers, "application", "openmetrics-text") > accept::weight(headers, "text", "plain");
    let format = if prefers_openmetrics { Format::OpenMetrics } else { Format::Prometheus };
    let rendered = metrics::render(&handle.shared, health, format).map_err(|_| {
        HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, "metrics", "cannot render the metrics")
    })?;
    Ok(text(format.content_type(), rendered))
}

fn ready(handle: &Handle) -> Result<Response, HttpError> {
    if handle.shared.should_receive_clients() {
        return Ok(text("text/plain; charset=utf-8", "OK\n".to_owned()));
    }
    let message = if handle.shared.stopping.load(Ordering::Acquire) || handle.shared.is_departing() {
        "the node is shutting down"
    } else if handle.shared.client_routes().is_some_and(|routes| routes.should_shed_clients()) {
        "this node is much slower than its peers; use another node, and run `gramme status` for details"
    } else {
        "this node's replicas are not quorum-eligible yet, or it reaches too few other nodes; \
         run `gramme status` for details"
    };
    Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "not-ready", message))
}

/// Fails if the request has the parameter `max_lag`, and this site may lack older writes of another one.
fn check_lag(handle: &Handle, uri: &Uri) -> Result<(), HttpError> {
    let Some((name, value)) = params::pairs(uri).find(|(name, _)| *name == "max_lag") else { return Ok(()) };
    let max_lag = humantime::parse_duration(&String::from_utf8_lossy(&value))
        .map_err(|_| params::bad(name, "expected a duration such as 10s"))?;
    let until_ms = handle.shared.client_routes().map_or(0, |routes| routes.received_until_ms);
    if gramme_config::time::unix_time().saturating_sub(Duration::from_millis(until_ms)) <= max_lag {
        return Ok(());
    }
    let message = "this site may lack writes of another site that are older than max_lag; run `gramme status` for details";
    Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "not-ready", message))
}

/// Handles the HTTP request that lists this node's partitions that may have lost data, or that accepts the
/// loss.
///
/// If `is_accepted` is set, also accepts the data loss, so that the partitions count toward quorums again.
pub(crate) async fn losses(handle: &Handle, is_accepted: bool) -> Result<Response, HttpError> {
    let request = if is_accepted { ClientRequest::AcceptDataLoss } else { ClientRequest::RecoveryStatus };
    let users_lost = handle.shared.users().is_none();
    match handle.request(request).await {
        Some(NodeResponse::RecoveryStatus(partitions)) => Ok(json_response(&RecoveryStatus {
            partitions: partitions.len(),
            groups: recovery_groups(&partitions),
            users_lost,
        })),
        _ => Err(HttpError::shutting_down(is_accepted)),
    }
}

/// Groups the recovering partitions that are waiting for the same nodes, which keeps the response short.
fn recovery_groups(partitions: &[RecoveringPartition]) -> Vec<RecoveryGroup> {
    let mut groups: BTreeMap<_, Vec<&RecoveringPartition>> = BTreeMap::new();
    for partition in partitions {
        groups.entry((&partition.unsynced_owners, &partition.hint_holders)).or_default().push(partition);
    }
    let groups = groups.into_iter().map(|((unsynced_owners, hint_holders), group)| RecoveryGroup {
        partitions: group.iter().map(|entry| entry.partition.to_string()).collect(),
        keys: group.iter().map(|entry| entry.keys).sum(),
        unsynced_owners: id_strings(unsynced_owners),
        hint_holders: id_strings(hint_holders),
    });
    groups.collect()
}

/// Formats node IDs for a JSON response.
pub(crate) fn id_strings(nodes: &[NodeId]) -> Vec<String> {
    nodes.iter().map(NodeId::to_string).collect()
}

/// Returns the status of the cluster, including its health checks.
pub(crate) async fn status(handle: &Handle) -> Result<StatusResponse, HttpError> {
    Ok(render(&poll_status(handle).await?, handle))
}

/// Returns this node's view of the cluster, with a current report of each member that responds.
pub(crate) async fn poll_status(handle: &Handle) -> Result<ClusterStatus, HttpError> {
    let request = async {
        // Refresh the other members' reports first. They may be seconds old, and an operator may be about to
        // stop the next node.
        handle.request(ClientRequest::Transfers).await?;
        handle.request(ClientRequest::Status).await
    };
    match tokio::time::timeout(STATUS_TIMEOUT, request).await {
        Ok(Some(NodeResponse::Status(status))) => Ok(*status),
        Ok(_) => Err(HttpError::shutting_down(false)),
        Err(_) => Err(timeout_error()),
    }
}

pub(crate) fn timeout_error() -> HttpError {
    HttpError::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "node-timeout",
        "the node's thread did not respond in time",
    )
}

pub(crate) fn site_layout(site: &gramme_api::SiteSummary) -> SiteLayout {
    SiteLayout {
        name: site.name.clone(),
        members: site.members,
        replicas: site.replicas,
        serves_strict_keys: site.has_owner_majority,
        can_change_layout: site.has_member_majority,
    }
}

fn site_status(site: &gramme_api::SiteStatus) -> SiteStatus {
    let received = || ReceivedWrites {
        until_ms: site.received_until_ms,
        lag_ms: site.lag_ms,
        left_out: id_strings(&site.left_out),
    };
    SiteStatus {
        layout: site_layout(&site.summary),
        is_local: site.is_local,
        up: site.up,
        received: site.is_source.then(received),
    }
}

pub(crate) fn render(status: &ClusterStatus, handle: &Handle) -> StatusResponse {
    let unassigned_nodes = status.joined.iter().map(|&(id, state)| {
        let NodeInfo { name, http, redis, version, cert_expires_at, .. } = node_info(id, status);
        UnassignedNode {
            id: id.to_string(),
            name,
            http,
            redis: Some(redis).filter(|url| !url.is_empty()),
            version,
            state: node_state(state),
            certificate_expires_in_s: seconds_until(cert_expires_at),
        }
    });
    let mut nodes: Vec<_> = status.nodes.iter().map(|node| render_node(node, status, handle)).collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let users = handle.shared.users();
    let mut response = StatusResponse {
        healthy: false,
        checks: Vec::new(),
        sites: status.sites.iter().map(site_status).collect(),
        cluster: handle.shared.ring.cluster.clone(),
        cluster_id: cluster_id(&handle.shared.ring.placement_key),
        node: status.node.to_string(),
        n: status.replicas,
        wanted_n: status.wanted_replicas,
        partitions_below_n: status.partitions_below_n,
        r: status.r.to_string(),
        w: status.w.to_string(),
        layout_version: status.layout,
        cluster_version: status.cluster_version.0,
        properties_digest: format!("{:016x}", status.properties),
        membership_digest: format!("{:016x}", status.members),
        ready: handle.shared.is_ready(),
        quorum_available: status.has_quorums,
        excessive_quorum: excessive_quorum(status, handle),
        under_replicated: status.is_under_replicated,
        single_replica_partitions: status.single_owner_partitions,
        rescue_mode: handle.shared.is_rescue_mode,
        redis_port_closed: handle.shared.is_redis_port_closed.load(Ordering::Relaxed),
        identity_conflict: handle.shared.identity_conflict(),
        partitions: status.partitions,
        partitions_transferring: status.transferring,
        transfers_paused: status.is_paused,
        leaves_per_partition: status.leaves,
        partitions_recovering: status.recovering,
        recovery_waiting_for: id_strings(&status.recovery_blocked_by),
        gc_keys_pending: status.gc_pending,
        gc_lag_ms: status.gc_lag_us / 1_000,
        gc_blocked_by: id_strings(&status.gc_blocked_by),
        background: BackgroundRate {
            bytes_per_second: status.background.rate,
            max_bytes_per_second: status.background.max_rate,
            shares: status
                .background
                .shares
                .iter()
                .map(|(job, share)| (job.name().to_owned(), *share))
                .collect(),
        },
        scrub: status.scrub.map(|scrub| ScrubStatus {
            done: scrub.done,
            total: scrub.total,
            elapsed_ms: scrub.elapsed_us / 1_000,
        }),
        last_backup: status.last_backup_ms.map(|started_at_ms| backup_status(started_at_ms, handle)),
        backup_max_age_s: status.backup_max_age_secs,
        backup_locations: status
            .backup_locations
            .iter()
            .map(|backup| location_status(backup, handle))
            .collect(),
        secret_expires_in_s: users.as_ref().and_then(|users| users.next_expiry_secs()),
        secret_expired_ago_s: users.as_ref().and_then(|users| users.last_expiry_secs()),
        shared_secret: users
            .is_some_and(|users| users.all().values().any(|user| users.has_shared_secret(user))),
        large_groups: large_groups(status, handle),
        large_collections: large_collections(status, handle),
        nodes,
        unassigned_nodes: unassigned_nodes.collect(),
        removed_names: removed_names(status).collect(),
    };
    health::evaluate(&mut response, status.is_healthy());
    response
}

fn location_status(backup: &LocationBackup, handle: &Handle) -> LocationStatus {
    LocationStatus {
        location: backup.location.clone(),
        last_backup: backup_status(backup.started_at_ms, handle),
        max_age_s: backup.max_age_secs,
    }
}

fn backup_status(started_at_ms: u64, handle: &Handle) -> BackupStatus {
    let now_ms = handle.shared.clock.unix_time().as_millis() as u64;
    BackupStatus { started_at_ms, age_s: backup_age_secs(started_at_ms, now_ms) }
}

/// Decodes the gossip metadata of `node`.
pub(crate) fn node_info(node: NodeId, status: &ClusterStatus) -> NodeInfo {
    NodeInfo::from_metadata(status.metadata.get(&node).cloned().unwrap_or_default())
}

fn removed_names(status: &ClusterStatus) -> impl Iterator<Item = String> {
    let names = status.removed_metadata.iter().map(|metadata| NodeInfo::from_metadata(metadata.clone()).name);
    names.filter(|name| !name.is_empty())
}

/// Returns the seconds until the Unix time `expires_at`, or `None` if `expires_at` is 0, which means unknown.
fn seconds_until(expires_at: u64) -> Option<u64> {
    (expires_at > 0).then(|| expires_at.saturating_sub(unix_time().as_secs()))
}

/// Derives an ID that distinguishes clusters with the same name.
fn cluster_id(placement_key: &[u8; 32]) -> String {
    let id = blake3::derive_key("gramme 2026 cluster id", placement_key);
    id[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

fn render_node(node: &NodeStatus, status: &ClusterStatus, handle: &Handle) -> MemberStatus {
    let millis = |micros: u64| micros / 1_000;
    // For an unreachable node, report its last known metrics together with their age.
    let last_seen_ago_ms = (node.state != MemberState::Alive)
        .then(|| millis(node.heartbeat_age_us.unwrap_or(node.state_age_us)));
    let NodeInfo { name, http, version, cert_expires_at, tls_cert_expires_at, redis, .. } =
        node_info(node.id, status);
    let reported = handle.shared.reported_repair(node.id).filter(|_| node.state != MemberState::Alive);
    let repair = reported.or(node.host.pending_repair);
    MemberStatus {
        id: node.id.to_string(),
        name,
        http,
        redis: Some(redis).filter(|url| !url.is_empty()),
        version,
        supported_version: node.supported_version.map(|version| version.0),
        zone: node.zone.clone(),
        site: node.site.clone(),
        is_self: node.id == status.node,
        state: node_state(node.state),
        state_age_ms: millis(node.state_age_us),
        last_seen_ago_ms,
        keys: node.heartbeat_age_us.map(|_| node.keys),
        bytes: node.heartbeat_age_us.map(|_| node.bytes),
        partitions: node.partitions,
        coordinator_share: node.coordinator_share,
        disk_pressure: node.heartbeat_age_us.map(|_| disk_pressure(node.disk_pressure)),
        disk_used_percent: node.host.disk_used_percent,
        disk_free_bytes: node.has_reported.then_some(node.host.disk_free_bytes),
        quorum_eligible: node.heartbeat_age_us.map(|_| node.is_quorum_eligible),
        responded: node.has_reported,
        pending_handoff: node.has_pending_handoff,
        needs_anti_entropy: node.needs_anti_entropy,
        unreachable: id_strings(&node.unreachable),
        split_brain: node.sees_split_brain,
        unresponsive: node.host.is_unresponsive,
        degraded: shown_degradation(node).map(degradation),
        unacknowledged_writes: node.has_unacknowledged_writes,
        pending_repair: repair.map(pending_repair),
        repair_shortfall_bytes: match repair {
            Some(peer::PendingRepair::NeedsSpace(bytes)) => bytes,
            _ => 0,
        },
        non_voting: node.lost_acceptor_state,
        clock_offset_ms: node.clock_offset_us.map(|micros| micros / 1_000),
        clock_skew_ms: node.clock_skew_us.map(millis),
        certificate_expires_in_s: seconds_until(cert_expires_at),
        tls_certificate_expires_in_s: seconds_until(tls_cert_expires_at),
        replication_lag_ms: node.replication_lag_us.map(millis),
        hints: HintStatus {
            count: node.hints.summary.count,
            bytes: node.hints.bytes,
            delivered: node.handoff.map(|(hints, _)| hints),
            elapsed_ms: node.handoff.map(|(_, micros)| millis(micros)),
        },
        index_builds: crate::indexes::unfinished_builds(node, status),
        receiving: node.receiving.as_ref().map(receiving_status),
        exchange: node.exchange.map(|exchange| ExchangeStatus {
            partitions: exchange.partitions,
            leaves: exchange.leaves,
            keys: exchange.keys,
            elapsed_ms: millis(exchange.elapsed_us),
        }),
    }
}

/// Returns the degradation of `node`, unless its silence explains it. The links to a node that has crashed count as slow.
fn shown_degradation(node: &NodeStatus) -> Option<peer::Degradation> {
    node.degradation.filter(|cause| match node.state {
        MemberState::Alive => true,
        MemberState::Suspect => *cause != peer::Degradation::Network,
        MemberState::Down => false,
    })
}

const fn degradation(cause: peer::Degradation) -> Degradation {
    match cause {
        peer::Degradation::DiskWrites => Degradation::DiskWrites,
        peer::Degradation::DiskReads => Degradation::DiskReads,
        peer::Degradation::Network => Degradation::Network,
    }
}

pub(crate) const fn receiving_status(receiving: &peer::Receiving) -> ReceivingStatus {
    ReceivingStatus {
        bytes_per_second: receiving.bytes_per_second,
        remaining_bytes: receiving.remaining_bytes,
        remaining_s: receiving.remaining_secs,
    }
}

pub(crate) const fn node_state(member_state: MemberState) -> NodeState {
    match member_state {
        MemberState::Alive => NodeState::Alive,
        MemberState::Suspect => NodeState::Suspect,
        MemberState::Down => NodeState::Down,
    }
}

const fn pending_repair(repair: peer::PendingRepair) -> PendingRepair {
    match repair {
        peer::PendingRepair::Checking => PendingRepair::Checking,
        peer::PendingRepair::Unreadable => PendingRepair::Unreadable,
        peer::PendingRepair::NeedsSpace(_) => PendingRepair::NeedsSpace,
        peer::PendingRepair::Failed => PendingRepair::Failed,
        peer::PendingRepair::NeedsRestart => PendingRepair::NeedsRestart,
    }
}

const fn disk_pressure(pressure: peer::DiskPressure) -> DiskPressure {
    match pressure {
        peer::DiskPressure::Normal => DiskPressure::Normal,
        peer::DiskPressure::Low | peer::DiskPressure::Critical => DiskPressure::Low,
        peer::DiskPressure::Full => DiskPressure::Full,
    }
}

fn index() -> Value {
    json!({
        "riak_kv_wm_buckets": "/buckets",
        "riak_kv_wm_bucket_type": "/types",
        "riak_kv_wm_object": "/buckets",
        "riak_kv_wm_ping": "/ping",
        "riak_kv_wm_stats": "/stats",
        "object": "/buckets/{bucket}/keys/{key}",
        "new_object": "/buckets/{bucket}/keys",
        "properties": "/buckets/{bucket}/props",
        "index": "/buckets/{bucket}/indexes/{name}",
        "indexes": "/admin/indexes",
        "typed": "/types/{type}/buckets/…",
        "ping": "/ping",
        "stats": "/stats",
        "status": "/admin/status",
        "accept_data_loss": "/admin/accept-data-loss",
        "ring": "/admin/ring",
        "plan": "/admin/plan",
        "transfers": "/admin/transfers",
        "explain": "/admin/explain/{bucket}/{key}",
        "metrics": "/metrics",
        "live": "/livez",
        "ready": "/readyz",
    })
}

/// Returns `true` if the client, which is authenticated, may read `bucket` and therefore see the names of its keys.
pub(crate) fn may_read(handle: &Handle, bucket: &[u8]) -> bool {
    login(handle).is_none_or(|login| login.user.access.can_access(Some(bucket)))
}

/// Returns the user of an authenticated request, or `None` for the node's operator or if there are no users.
pub(crate) fn login(handle: &Handle) -> Option<Arc<Login>> {
    match handle.connection.as_ref()?.credential()? {
        Credential::Secret(login) => Some(login),
        Credential::Anonymous => None,
    }
}

/// Formats a key as `BUCKET/KEY`, with escapes for bytes that are not printable ASCII.
fn key_name(key: &Key) -> String {
    format!("{}/{}", key.bucket().escape_ascii(), key.key().escape_ascii())
}

fn excessive_quorum(status: &ClusterStatus, handle: &Handle) -> Option<ExcessiveQuorum> {
    let scope = status.excessive_quorum.as_ref()?;
    let visible = scope.bucket.as_deref().filter(|bucket| may_read(handle, bucket));
    let bucket = visible.map(|bucket| bucket.escape_ascii().to_string());
    Some(ExcessiveQuorum { bucket_type: scope.bucket_type.clone(), bucket })
}

/// Returns the collections that approach the size limit, largest first.
fn large_collections(status: &ClusterStatus, handle: &Handle) -> Vec<LargeCollection> {
    let mut all: Vec<_> = status.nodes.iter().flat_map(|node| &node.large_collections).collect();
    all.sort_by_key(|size| std::cmp::Reverse(size.bytes));
    // Each owner reports the key.
    let mut seen = BTreeSet::new();
    all.retain(|size| seen.insert(&size.key));
    let render = |peer::CollectionSize { key, bytes, limit }: &peer::CollectionSize| LargeCollection {
        key: may_read(handle, key.bucket()).then(|| key_name(key)),
        bytes: *bytes,
        limit: *limit,
    };
    all.into_iter().map(render).collect()
}

/// Returns the oversized key groups that the requesting user may see, for the cluster status.
///
/// A group name is part of its keys, so it is visible only to users who may read the bucket.
fn large_groups(status: &ClusterStatus, handle: &Handle) -> Vec<LargeGroup> {
    let all = status.nodes.iter().flat_map(|node| &node.large_groups);
    let visible = all.filter(|group| may_read(handle, group.key.bucket()));
    let each: BTreeMap<_, _> = visible.map(|group| (group.key.partition_key(), group)).collect();
    let render = |peer::GroupSize { key, keys, bytes }: &peer::GroupSize| {
        let [bucket, group] =
            [key.bucket(), key.group().unwrap_or_default()].map(|name| name.escape_ascii().to_string());
        LargeGroup { bucket, group, keys: *keys, bytes: *bytes }
    };
    each.into_values().map(render).collect()
}

pub(crate) fn json_response(body: &impl Serialize) -> Response {
    text("application/json", json_line(body))
}

/// Serializes a response body and appends a newline.
pub(crate) fn json_line(body: &impl Serialize) -> String {
    // Serialization fails only for maps with non-string keys, which no response contains.
    serde_json::to_string(body).unwrap_or_default() + "\n"
}

fn text(content_type: &'static str, body: String) -> Response {
    let mut response = Response::new(Body::from(body));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
