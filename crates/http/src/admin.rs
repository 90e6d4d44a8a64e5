//! Status, health checks and metrics. Each answers in under a second, whatever state the cluster is in.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::health;
use gramme_api::{ClientRequest, ClusterStatus, NodeStatus, RecoveringPartition, Response as NodeResponse};
use gramme_config::time::unix_time;
use gramme_gossip::MemberState;
use gramme_ring::NodeId;
use gramme_runtime::driver::Handle;
use gramme_runtime::metrics;
use gramme_runtime::node_info::NodeInfo;
use gramme_wire::peer::DiskPressure;
use hyper::http::{HeaderMap, HeaderValue, StatusCode, header};
use serde_json::{Value, json};

use crate::accept;
use crate::error::HttpError;
use crate::path::Page;

/// Timeout for the status. It may wait for two rounds of reports, each of half a second if a member has just died.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1_400);

pub(crate) async fn get(handle: &Handle, page: Page, headers: &HeaderMap) -> Result<Response, HttpError> {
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
        Page::Metrics => {
            let rendered = metrics::render(&handle.shared);
            let rendered = rendered.map_err(|_| {
                HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, "metrics", "cannot render the metrics")
            })?;
            let wants_openmetrics = accept::weight(headers, "application", "openmetrics-text") > 0;
            // Older readers understand the text, too, except for the types of counters.
            Ok(text(
                if wants_openmetrics { metrics::CONTENT_TYPE } else { "text/plain; version=0.0.4" },
                rendered,
            ))
        }
        // HTTP runs on its own thread, so this succeeds even if the node's thread is busy.
        Page::Livez => Ok(text("text/plain; charset=utf-8", "OK\n".to_owned())),
        Page::Readyz => ready(handle),
    }
}

fn ready(handle: &Handle) -> Result<Response, HttpError> {
    if handle.shared.is_ready() {
        return Ok(text("text/plain; charset=utf-8", "OK\n".to_owned()));
    }
    let message = if handle.shared.stopping.load(Ordering::Acquire) {
        "the node is shutting down"
    } else {
        "the copies of this node do not count yet, or some keys have no quorum of owners that can be reached and count; \
         `gramme status` says what to do"
    };
    Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "not-ready", message))
}

/// What the node's partitions may lack. With `is_accepted`, accepts the loss, so that they count towards quorums again.
pub(crate) async fn losses(handle: &Handle, is_accepted: bool) -> Result<Response, HttpError> {
    let request = if is_accepted { ClientRequest::AcceptLoss } else { ClientRequest::RecoveryStatus };
    let lacks_users = handle.shared.users().is_none();
    match handle.request(request).await {
        Some(NodeResponse::RecoveryStatus(losses)) => {
            let mut rendered = render_losses(&losses);
            rendered["lacks_users"] = lacks_users.into();
            Ok(json_response(&rendered))
        }
        _ => Err(HttpError::shutting_down(is_accepted)),
    }
}

/// Groups partitions with the same losses, because most of them have the same.
fn render_losses(losses: &[RecoveringPartition]) -> Value {
    let mut groups: BTreeMap<_, Vec<&RecoveringPartition>> = BTreeMap::new();
    for loss in losses {
        groups.entry((&loss.unsynced_owners, &loss.hint_holders)).or_default().push(loss);
    }
    let ids = |nodes: &[NodeId]| nodes.iter().map(NodeId::to_string).collect::<Vec<_>>();
    let groups = groups.into_iter().map(|((not_compared, possible_hint_holders), losses)| {
        let partitions: Vec<_> = losses.iter().map(|loss| loss.partition.to_string()).collect();
        let keys: u64 = losses.iter().map(|loss| loss.keys).sum();
        let (not_compared, possible_hint_holders) = (ids(not_compared), ids(possible_hint_holders));
        json!({ "partitions": partitions, "keys": keys, "not_compared": not_compared, "may_keep": possible_hint_holders })
    });
    json!({ "partitions": losses.len(), "losses": groups.collect::<Vec<_>>() })
}

/// The status of the cluster, as JSON.
pub(crate) async fn status(handle: &Handle) -> Result<Value, HttpError> {
    let request = async {
        // What the others say may be seconds old, and somebody may be about to take the next node away.
        handle.request(ClientRequest::Transfers).await?;
        handle.request(ClientRequest::Status).await
    };
    match tokio::time::timeout(STATUS_TIMEOUT, request).await {
        Ok(Some(NodeResponse::Status(status))) => Ok(render(&status, handle)),
        Ok(_) => Err(HttpError::shutting_down(false)),
        Err(_) => Err(timeout_error()),
    }
}

pub(crate) fn timeout_error() -> HttpError {
    HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "slow", "the node's thread did not answer in time")
}

fn render(status: &ClusterStatus, handle: &Handle) -> Value {
    let joined = status.joined.iter();
    let joined = joined.map(|(node, member_state)| {
        with_node_info(json!({ "id": node.to_string(), "state": state_name(*member_state) }), *node, status)
    });
    let mut nodes: Vec<_> =
        status.nodes.iter().map(|node| with_node_info(render_node(node, status), node.id, status)).collect();
    nodes.sort_by_key(|node| node["name"].as_str().map(str::to_owned));
    let mut rendered = json!({
        "cluster": handle.shared.ring.cluster,
        "cluster_id": cluster_id(&handle.shared.ring.placement_key),
        "node": status.node.to_string(),
        "n": status.replicas,
        "r": status.r.to_string(),
        "w": status.w.to_string(),
        "layout_version": status.layout,
        "properties": format!("{:016x}", status.properties),
        "members": format!("{:016x}", status.members),
        "ready": handle.shared.is_ready(),
        "quorums": status.has_quorums,
        "lacks_owners": status.is_under_replicated,
        "singles": status.single_owner_partitions,
        "apart": handle.shared.is_rescue_mode,
        "conflict": handle.shared.identity_conflict(),
        "partitions": status.partitions,
        "moving": status.transferring,
        "held": status.is_paused,
        "leaves": status.leaves,
        "amnesiac": status.recovering,
        "waits_for": status.recovery_blocked_by.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "joined": joined.collect::<Vec<_>>(),
        "reclaim_waiting": status.gc_pending,
        "reclaim_blocked_by": status.gc_blocked_by.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "background": {
            "bytes_per_second": status.background.0,
            "at_most": status.background.1,
        },
        "scrub": status.scrub.map(|scrub| json!({
            "done": scrub.done,
            "total": scrub.total,
            "for_ms": scrub.elapsed_us / 1_000,
        })),
        "nodes": nodes,
        "secret_ends_in_s": handle.shared.users().and_then(|users| users.next_expiry_secs()),
    });
    rendered["large_groups"] = large_groups(status, handle);
    health::evaluate(&mut rendered, status.is_healthy());
    rendered
}

/// Adds what people call a node by.
fn with_node_info(mut rendered: Value, node: NodeId, status: &ClusterStatus) -> Value {
    let NodeInfo { name, http, version, cert_expires_at } =
        NodeInfo::from_metadata(status.metadata.get(&node).cloned().unwrap_or_default());
    (rendered["name"], rendered["http"], rendered["version"]) = (name.into(), http.into(), version.into());
    let remaining = (cert_expires_at > 0).then(|| cert_expires_at.saturating_sub(unix_time().as_secs()));
    rendered["certificate_ends_in_s"] = remaining.into();
    rendered
}

/// An id that tells clusters with the same name apart.
fn cluster_id(placement_key: &[u8; 32]) -> String {
    let id = blake3::derive_key("gramme 2026 cluster id", placement_key);
    id[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

fn render_node(node: &NodeStatus, status: &ClusterStatus) -> Value {
    let millis = |micros: u64| micros / 1_000;
    // If a node does not answer, its last known figures are shown, with the time since when they are out of date.
    let unknown_since = (node.state != MemberState::Alive)
        .then(|| millis(node.heartbeat_age_us.unwrap_or(node.state_age_us)));
    json!({
        "id": node.id.to_string(),
        "this": node.id == status.node,
        "state": state_name(node.state),
        "since_ms": millis(node.state_age_us),
        "unknown_since_ms": unknown_since,
        "keys": node.heartbeat_age_us.map(|_| node.keys),
        "bytes": node.heartbeat_age_us.map(|_| node.bytes),
        "room": node.heartbeat_age_us.map(|_| disk_pressure_name(node.disk_pressure)),
        "counts": node.heartbeat_age_us.map(|_| node.is_quorum_eligible),
        "reported": node.has_reported,
        "keeps": node.has_pending_handoff,
        "behind": node.needs_anti_entropy,
        "rival": node.sees_split_brain,
        "mute": node.host.is_unresponsive,
        "disk_used_percent": node.host.disk_used_percent,
        "abstains": node.lost_acceptor_state,
        "clock_off_ms": node.clock_skew_us.map(millis),
        "partitions": node.partitions,
        "hints": {
            "copies": node.hints.summary.count,
            "bytes": node.hints.bytes,
            "handed_on": node.handoff.map(|(hints, _)| hints),
            "for_ms": node.handoff.map(|(_, micros)| millis(micros)),
        },
        "exchange": node.exchange.map(|exchange| json!({
            "partitions": exchange.partitions,
            "leaves": exchange.leaves,
            "keys": exchange.keys,
            "for_ms": millis(exchange.elapsed_us),
        })),
    })
}

pub(crate) const fn state_name(member_state: MemberState) -> &'static str {
    match member_state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Down => "down",
    }
}

const fn disk_pressure_name(pressure: DiskPressure) -> &'static str {
    match pressure {
        DiskPressure::Enough => "enough",
        DiskPressure::Low => "low",
        DiskPressure::None => "none",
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
        "typed": "/types/{type}/buckets/…",
        "ping": "/ping",
        "stats": "/stats",
        "status": "/admin/status",
        "accept_loss": "/admin/accept-loss",
        "ring": "/admin/ring",
        "plan": "/admin/plan",
        "transfers": "/admin/transfers",
        "explain": "/admin/explain/{bucket}/{key}",
        "metrics": "/metrics",
        "live": "/livez",
        "ready": "/readyz",
    })
}

/// The groups that are too large. A group's name is a part of its keys, so only those see it who may read its bucket.
fn large_groups(status: &gramme_api::ClusterStatus, handle: &Handle) -> Value {
    let users = handle.shared.users().unwrap_or_default();
    let user = if let gramme_runtime::driver::ClientId::User(name) = &handle.client_id {
        users.all().get(&**name).copied()
    } else {
        None
    };
    let all = status.nodes.iter().flat_map(|node| &node.large_groups);
    let visible = all.filter(|group| user.is_none_or(|user| user.can_access(Some(group.key.bucket()))));
    let each: std::collections::BTreeMap<_, _> =
        visible.map(|group| (group.key.partition_key(), group)).collect();
    let render = |gramme_wire::peer::GroupSize { key, keys, bytes }: &_| {
        let [bucket, group] =
            [key.bucket(), key.group().unwrap_or_default()].map(|name| name.escape_ascii().to_string());
        json!({ "bucket": bucket, "group": group, "keys": keys, "bytes": bytes })
    };
    each.into_values().map(render).collect()
}

pub(crate) fn json_response(value: &Value) -> Response {
    text("application/json", format!("{value}\n"))
}

fn text(content_type: &'static str, body: String) -> Response {
    let mut response = Response::new(Body::from(body));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
