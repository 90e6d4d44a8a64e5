//! Status, health checks and metrics. Each answers in under a second, whatever state the cluster is in.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::health;
use gramme_api::{ClientRequest, Loss, NodeStatus, Response as Answer, Status};
use gramme_config::time::since_1970;
use gramme_gossip::Opinion;
use gramme_ring::NodeId;
use gramme_runtime::node_info::About;
use gramme_runtime::driver::Handle;
use gramme_runtime::metrics;
use gramme_wire::peer::Room;
use hyper::http::{HeaderMap, HeaderValue, StatusCode, header};
use serde_json::{Value, json};

use crate::accept;
use crate::error::HttpError;
use crate::path::Page;

/// Timeout for the status. It may wait for two rounds of reports, each of half a second if a member has just died.
const PATIENCE: Duration = Duration::from_millis(1_400);

pub(crate) async fn get(handle: &Handle, page: Page, headers: &HeaderMap) -> Result<Response, HttpError> {
    match page {
        Page::Index | Page::Style | Page::Script => Ok(json_page(&index())),
        Page::Openapi => {
            let described = include_str!("openapi.yaml").replace("VERSION", env!("CARGO_PKG_VERSION"));
            Ok(text("application/yaml", described))
        }
        Page::Ping => Ok(text("text/plain; charset=utf-8", "OK".to_owned())),
        Page::Stats => {
            let mut figures = metrics::figures(&handle.shared);
            // Riak clients read this version to choose the features that they use.
            figures["riak_kv_version"] = json!("3.0.0");
            Ok(json_page(&figures))
        }
        Page::Status => Ok(json_page(&status(handle).await?)),
        Page::Metrics => {
            let rendered = metrics::render(&handle.shared);
            let rendered = rendered.map_err(|_| {
                HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, "metrics", "cannot render the metrics")
            })?;
            let is_wanted = accept::weight(headers, "application", "openmetrics-text") > 0;
            // Older readers understand the text, too, except for the types of counters.
            Ok(text(if is_wanted { metrics::CONTENT_TYPE } else { "text/plain; version=0.0.4" }, rendered))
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
    let request = if is_accepted { ClientRequest::AcceptLoss } else { ClientRequest::Losses };
    let lacks_users = handle.shared.users().is_none();
    match handle.ask(request).await {
        Some(Answer::Losses(losses)) => {
            let mut rendered = render_losses(&losses);
            rendered["lacks_users"] = lacks_users.into();
            Ok(json_page(&rendered))
        }
        _ => Err(HttpError::going_down(is_accepted)),
    }
}

/// Groups partitions with the same losses, because most of them have the same.
fn render_losses(losses: &[Loss]) -> Value {
    let mut kinds: BTreeMap<_, Vec<&Loss>> = BTreeMap::new();
    for loss in losses {
        kinds.entry((&loss.not_compared, &loss.may_keep)).or_default().push(loss);
    }
    let ids = |nodes: &[NodeId]| nodes.iter().map(NodeId::to_string).collect::<Vec<_>>();
    let kinds = kinds.into_iter().map(|((not_compared, may_keep), losses)| {
        let partitions: Vec<_> = losses.iter().map(|loss| loss.partition.to_string()).collect();
        let keys: u64 = losses.iter().map(|loss| loss.keys).sum();
        let (not_compared, may_keep) = (ids(not_compared), ids(may_keep));
        json!({ "partitions": partitions, "keys": keys, "not_compared": not_compared, "may_keep": may_keep })
    });
    json!({ "partitions": losses.len(), "losses": kinds.collect::<Vec<_>>() })
}

/// The status of the cluster, as JSON.
pub(crate) async fn status(handle: &Handle) -> Result<Value, HttpError> {
    let asked = async {
        // What the others say may be seconds old, and somebody may be about to take the next node away.
        handle.ask(ClientRequest::Transfers).await?;
        handle.ask(ClientRequest::Status).await
    };
    match tokio::time::timeout(PATIENCE, asked).await {
        Ok(Some(Answer::Status(status))) => Ok(render(&status, handle)),
        Ok(_) => Err(HttpError::going_down(false)),
        Err(_) => Err(slow()),
    }
}

pub(crate) fn slow() -> HttpError {
    HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "slow", "the node's thread did not answer in time")
}

fn render(status: &Status, handle: &Handle) -> Value {
    let joined = status.joined.iter();
    let joined = joined.map(|(node, opinion)| {
        named(json!({ "id": node.to_string(), "state": state(*opinion) }), *node, status)
    });
    let mut nodes: Vec<_> =
        status.nodes.iter().map(|node| named(render_node(node, status), node.id, status)).collect();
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
        "lacks_owners": status.lacks_owners,
        "singles": status.singles,
        "apart": handle.shared.is_apart,
        "conflict": handle.shared.conflict(),
        "partitions": status.partitions,
        "moving": status.moving,
        "held": status.is_held,
        "leaves": status.leaves,
        "amnesiac": status.amnesiac,
        "waits_for": status.waits_for.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "joined": joined.collect::<Vec<_>>(),
        "reclaim_waiting": status.reclaim_waiting,
        "reclaim_blocked_by": status.reclaim_blocked_by.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "background": {
            "bytes_per_second": status.background.0,
            "at_most": status.background.1,
        },
        "scrub": status.scrubbing.map(|scrub| json!({
            "done": scrub.done,
            "total": scrub.total,
            "for_ms": scrub.age / 1_000,
        })),
        "nodes": nodes,
        "secret_ends_in_s": handle.shared.users().and_then(|users| users.first_ends_in()),
    });
    rendered["large_groups"] = large_groups(status, handle);
    health::judge(&mut rendered, status.is_well());
    rendered
}

/// Adds what people call a node by.
fn named(mut rendered: Value, node: NodeId, status: &Status) -> Value {
    let About { name, http, version, until } =
        About::of(status.details.get(&node).cloned().unwrap_or_default());
    (rendered["name"], rendered["http"], rendered["version"]) = (name.into(), http.into(), version.into());
    let left = (until > 0).then(|| until.saturating_sub(since_1970().as_secs()));
    rendered["certificate_ends_in_s"] = left.into();
    rendered
}

/// An id that tells clusters with the same name apart.
fn cluster_id(placement_key: &[u8; 32]) -> String {
    let id = blake3::derive_key("gramme 2026 cluster id", placement_key);
    id[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

fn render_node(node: &NodeStatus, status: &Status) -> Value {
    let millis = |micros: u64| micros / 1_000;
    // If a node does not answer, its last known figures are shown, with the time since when they are out of date.
    let unknown_since = (node.state != Opinion::Alive).then(|| millis(node.heard.unwrap_or(node.since)));
    json!({
        "id": node.id.to_string(),
        "this": node.id == status.node,
        "state": state(node.state),
        "since_ms": millis(node.since),
        "unknown_since_ms": unknown_since,
        "keys": node.heard.map(|_| node.keys),
        "bytes": node.heard.map(|_| node.bytes),
        "room": node.heard.map(|_| room(node.room)),
        "counts": node.heard.map(|_| node.counts),
        "reported": node.answers,
        "keeps": node.keeps,
        "behind": node.is_behind,
        "rival": node.has_rival,
        "mute": node.machine.is_mute,
        "disk_used_percent": node.machine.disk_used,
        "abstains": node.abstains,
        "clock_off_ms": node.clock_off.map(millis),
        "partitions": node.partitions,
        "hints": {
            "copies": node.hints.copies.count,
            "bytes": node.hints.bytes,
            "handed_on": node.handing_on.map(|(copies, _)| copies),
            "for_ms": node.handing_on.map(|(_, micros)| millis(micros)),
        },
        "exchange": node.exchange.map(|exchange| json!({
            "partitions": exchange.partitions,
            "leaves": exchange.leaves,
            "keys": exchange.keys,
            "for_ms": millis(exchange.age),
        })),
    })
}

pub(crate) const fn state(opinion: Opinion) -> &'static str {
    match opinion {
        Opinion::Alive => "alive",
        Opinion::Suspect => "suspect",
        Opinion::Down => "down",
    }
}

const fn room(room: Room) -> &'static str {
    match room {
        Room::Enough => "enough",
        Room::Low => "low",
        Room::None => "none",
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
fn large_groups(status: &gramme_api::Status, handle: &Handle) -> Value {
    let users = handle.shared.users().unwrap_or_default();
    let account = if let gramme_runtime::driver::Holder::User(name) = &handle.holder {
        users.all().get(&**name).copied()
    } else {
        None
    };
    let all = status.nodes.iter().flat_map(|node| &node.large_groups);
    let shown = all.filter(|group| account.is_none_or(|account| account.covers(Some(group.key.bucket()))));
    let each: std::collections::BTreeMap<_, _> = shown.map(|group| (group.key.placed_by(), group)).collect();
    let render = |gramme_wire::peer::Group { key, keys, bytes }: &_| {
        let [bucket, group] =
            [key.bucket(), key.group().unwrap_or_default()].map(|name| name.escape_ascii().to_string());
        json!({ "bucket": bucket, "group": group, "keys": keys, "bytes": bytes })
    };
    each.into_values().map(render).collect()
}

pub(crate) fn json_page(value: &Value) -> Response {
    text("application/json", format!("{value}\n"))
}

fn text(content_type: &'static str, body: String) -> Response {
    let mut response = Response::new(Body::from(body));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
