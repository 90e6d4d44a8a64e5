//! Reads and writes raw rows, for backups, exports and imports.

mod export;
mod restore;
mod restore_memory;

use std::time::Duration;

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::backup::{
    DigestsResponse, Existing, Leaf, LeafDigest, RejectedKey, RestoreResponse, SavedProperties, StartResponse,
};
use gramme_admin::rows::{LAST_HASH_HEADER, MISSING_REPLICAS_HEADER, NEXT_AFTER_HEADER, Row};
use gramme_admin::sanitize::encode_segment;
use gramme_api::{
    ClientRequest, ClusterTime, ExportSources, NodeStatus, PropertiesPatch, Response as NodeResponse, Scope,
};
use gramme_gossip::MemberState;
use gramme_object::{Key, limits};
use gramme_ring::{MAX_DEPTH, NodeId, PartitionId};
use gramme_runtime::driver::Handle;
use gramme_wire::peer::RangeDigest;
use hyper::http::request::Parts;
use hyper::http::{HeaderValue, StatusCode, Uri};

use self::restore_memory::MemoryPlan;
use crate::admin::json_response;
use crate::body::PendingBody;
use crate::error::HttpError;
use crate::params::Params;
use crate::{memory, props};

/// The maximum body size of a restore request, large enough for one row of the maximum size.
const MAX_BODY_BYTES: usize = limits::MAX_STORED_OBJECT_BYTES as usize + (1 << 20);

/// The interval at which the start of a backup checks the members' heartbeats.
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the value of the query parameter `wanted`, which needs no percent-decoding.
fn param<'a>(uri: &'a Uri, wanted: &str) -> Option<&'a str> {
    let mut pairs = uri.query()?.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.find(|(name, _)| *name == wanted).map(|(_, value)| value)
}

/// Parses the query parameter `wanted` as one of `choices`. The first one is the default.
fn choice_param<T: Copy>(uri: &Uri, wanted: &str, choices: &[(&str, T)]) -> Result<T, HttpError> {
    let value = param(uri, wanted);
    let found = choices.iter().find(|(name, _)| value.is_none_or(|value| value == *name));
    found.map(|(_, choice)| *choice).ok_or_else(|| {
        let names: Vec<_> = choices.iter().map(|(name, _)| *name).collect();
        HttpError::bad_request("bad-parameter", format!("{wanted}: expected {}", names.join(" or ")))
    })
}

fn bool_param(uri: &Uri, wanted: &str) -> Result<bool, HttpError> {
    choice_param(uri, wanted, &[("false", false), ("true", true)])
}

fn sources(uri: &Uri) -> Result<ExportSources, HttpError> {
    Ok(match (bool_param(uri, "partial")?, bool_param(uri, "skip_degraded")?) {
        (true, _) => ExportSources::Partial,
        (false, true) => ExportSources::Healthy,
        (false, false) => ExportSources::All,
    })
}

/// Parses the hexadecimal query parameter `wanted`, if present.
fn hex_param(uri: &Uri, wanted: &str) -> Result<Option<u64>, HttpError> {
    let Some(value) = param(uri, wanted) else { return Ok(None) };
    let bad = |_| {
        HttpError::bad_request(
            "bad-parameter",
            format!("{wanted}: expected hexadecimal digits, not '{value}'"),
        )
    };
    u64::from_str_radix(value, 16).map(Some).map_err(bad)
}

/// Parses the ID of the ring partition that a backup request names in its query string.
///
/// Clients also send the partition count that they expect, because the partitions may have been split since
/// they read it.
fn partition(uri: &Uri) -> Result<PartitionId, HttpError> {
    let prefix = hex_param(uri, "partition")?;
    let partition_count = hex_param(uri, "partition_count")?;
    let partition_count = partition_count
        .filter(|partition_count| partition_count.is_power_of_two() && *partition_count <= 1 << MAX_DEPTH);
    let found = prefix.zip(partition_count).filter(|(prefix, partition_count)| prefix < partition_count);
    let (prefix, partition_count) = found.ok_or_else(|| {
        HttpError::bad_request("bad-parameter", "expected partition=P&partition_count=Q: the partition's number and the number of partitions (a power of two), both hexadecimal")
    })?;
    // Both numbers are small.
    Ok(PartitionId { prefix: prefix as u32, depth: partition_count.trailing_zeros() as u8 })
}

/// Responds once every member has delivered the writes that it holds for their owners, a member is unreachable, or the
/// request's timeout has passed.
///
/// A backup reads only the owners, but fallbacks and former owners may have the only copies of an acknowledged write.
pub(crate) async fn start(handle: &Handle, parts: &Parts) -> Result<Response, HttpError> {
    let timeout = Duration::from_millis(Params::parse(&parts.uri)?.get.timeout_ms.into());
    let deadline = tokio::time::Instant::now() + timeout;
    let is_partial = bool_param(&parts.uri, "partial")?;
    let mut first_status_times = None;
    loop {
        let Some(NodeResponse::Status(status)) = handle.request(ClientRequest::Status).await else {
            return Err(HttpError::shutting_down(false));
        };
        // By the earliest time, no live value counts as expired. It may be wrong, so it must not date a complete backup.
        let is_incomplete = is_partial && status.nodes.iter().any(|node| node.state != MemberState::Alive);
        let unix_ms = match status.time {
            ClusterTime::Agreed { unix_ms } => unix_ms,
            ClusterTime::Disputed { earliest_ms } if is_incomplete => earliest_ms,
            ClusterTime::Disputed { .. } => {
                let message = "this node's clock is skewed against half of the members, so it is unknown which values have \
                     expired. Correct the clocks, and try again";
                return Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "clock-skew", message));
            }
        };
        // Wall clocks can be wrong or jump, so only monotonic time proves that a confirmation follows the start.
        let (start_us, started_at_ms) = *first_status_times.get_or_insert((status.monotonic_us, unix_ms));
        let is_pending = |node: &&NodeStatus| node.handoff_confirmed_us <= start_us;
        let (undelivered, unreachable): (Vec<_>, Vec<_>) =
            status.nodes.iter().filter(is_pending).partition(|node| node.state == MemberState::Alive);
        if undelivered.is_empty() || !unreachable.is_empty() || tokio::time::Instant::now() >= deadline {
            let ids = |nodes: Vec<&NodeStatus>| nodes.iter().map(|node| node.id.to_string()).collect();
            return Ok(json_response(&StartResponse {
                started_at_ms,
                unreachable_for_ms: unreachable
                    .iter()
                    .map(|node| node.state_age_us / 1_000)
                    .max()
                    .unwrap_or(0),
                undelivered: ids(undelivered),
                unreachable: ids(unreachable),
                index_key: blake3::derive_key("gramme 2026 backup index", &handle.shared.ring.placement_key),
            }));
        }
        tokio::time::sleep(START_POLL_INTERVAL).await;
    }
}

/// Handles a backup's HTTP request for the digests of the leaves of a partition's Merkle tree.
pub(crate) async fn leaves(handle: &Handle, parts: &Parts) -> Result<Response, HttpError> {
    let timeout = Params::parse(&parts.uri)?.get.timeout_ms;
    let sources = sources(&parts.uri)?;
    let found = export::leaves(handle, partition(&parts.uri)?, sources, timeout).await?;
    let digest = |RangeDigest { count, sum }| LeafDigest { count, sum };
    let leaves = found.leaves.into_iter().map(|(index, agreed)| Leaf { index, digest: agreed.map(digest) });
    let mut response = json_response(&DigestsResponse { leaves: leaves.collect() });
    response.headers_mut().insert(MISSING_REPLICAS_HEADER, names(&found.missing));
    Ok(response)
}

/// Responds with the next page of a partition's rows, for a backup.
pub(crate) async fn rows(handle: &Handle, parts: &Parts) -> Result<Response, HttpError> {
    let Params { get: read_options, after, .. } = Params::parse(&parts.uri)?;
    let after = after.map(|after| Key::from_bytes(after.into())).transpose()?;
    let first = hex_param(&parts.uri, "first")?;
    let last = hex_param(&parts.uri, "last")?;
    let partition = partition(&parts.uri)?;
    let sources =
        if bool_param(&parts.uri, "nearest")? { ExportSources::Nearest } else { sources(&parts.uri)? };
    let after = &after;
    let timeout_ms = read_options.timeout_ms;
    let read = || async move {
        let range = (first, after.clone(), last);
        Ok::<_, HttpError>(export::export_rows(handle, partition, range, sources, timeout_ms).await?)
    };
    let (exported, permit) = memory::read_reserved(handle, read, |exported| exported.body.len()).await?;
    let mut response = memory::attach(Response::new(Body::from(exported.body)), permit).await;
    response.headers_mut().insert(LAST_HASH_HEADER, header_value(&format!("{:x}", exported.through.hash)));
    if let Some(key) = &exported.through.key {
        response.headers_mut().insert(NEXT_AFTER_HEADER, header_value(&encode_segment(key.as_bytes())));
    }
    response.headers_mut().insert(MISSING_REPLICAS_HEADER, names(&exported.missing));
    Ok(response)
}

/// Formats node IDs as a space-separated header value.
fn names(nodes: &[NodeId]) -> HeaderValue {
    header_value(&nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
}

/// Converts `text` to a header value. Callers pass only printable ASCII, which is always valid.
fn header_value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or_else(|_| HeaderValue::from_static(""))
}

/// Restores the backup rows in the request body into the cluster.
pub(crate) async fn restore(handle: &Handle, parts: &Parts, body: &mut Body) -> Result<Response, HttpError> {
    let choices =
        [Existing::Skip, Existing::Replace, Existing::KeepBoth].map(|choice| (choice.name(), choice));
    let options = restore::Options {
        existing: choice_param(&parts.uri, "existing", &choices)?,
        is_dry_run: bool_param(&parts.uri, "dry_run")?,
        delivered_at_ms: hex_param(&parts.uri, "delivered_at")?,
        read: Params::parse(&parts.uri)?.get,
    };
    let (body, mut reservation) =
        PendingBody::new(&parts.headers, body).read(handle, MAX_BODY_BYTES, Vec::new()).await?;
    let rows = Row::read_all(&body).map_err(|error| HttpError::bad_request("bad-body", error.to_string()))?;
    let memory_plan = MemoryPlan::new(handle, &rows).await;
    reservation.resize(reservation.bytes() + memory_plan.reserved_bytes()).await?;
    let mut response = RestoreResponse::default();
    for (key, result) in restore::restore(handle, rows, &memory_plan, &options).await? {
        match result {
            Ok(outcome) => *response.keys.entry(outcome).or_default() += 1,
            // The client retries the whole batch. Keys that were already written are then unchanged.
            Err(error) if error.is_transient() && options.is_dry_run => return Err(error),
            Err(error) if error.is_transient() => return Err(error.with_may_be_stored()),
            Err(error) => response
                .rejected
                .push(RejectedKey { key: key.to_string(), reason: error.message().to_owned() }),
        }
    }
    Ok(json_response(&response))
}

/// Responds with the property overrides of all buckets and bucket types, each with the path and body that
/// restore it.
pub(crate) async fn properties(handle: &Handle) -> Result<Response, HttpError> {
    let Some(NodeResponse::AllProperties(all)) = handle.request(ClientRequest::AllProperties).await else {
        return Err(HttpError::shutting_down(false));
    };
    let render = |(scope, patch): &(Scope, PropertiesPatch)| {
        let bucket = scope.bucket.as_ref().map(|bucket| format!("/buckets/{}", encode_segment(bucket)));
        let path = format!(
            "/types/{}{}/props",
            encode_segment(scope.bucket_type.as_bytes()),
            bucket.unwrap_or_default()
        );
        SavedProperties { body: props::render_patch(patch), path }
    };
    Ok(json_response(&all.iter().map(render).collect::<Vec<_>>()))
}
