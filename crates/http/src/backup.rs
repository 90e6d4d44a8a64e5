//! Reads and writes raw rows, for backups, exports and imports.

mod requests;

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::backup::{DigestsResponse, RejectedKey, RestoreResponse, SavedProperties};
use gramme_admin::rows::{LAST_HASH_HEADER, MISSING_REPLICAS_HEADER, NEXT_AFTER_HEADER, Row};
use gramme_admin::sanitize::encode_segment;
use gramme_api::{ClientRequest, PropertiesPatch, Response as NodeResponse, Scope};
use gramme_object::{Key, limits};
use gramme_ring::{MAX_DEPTH, NodeId, PartitionId};
use gramme_runtime::driver::Handle;
use gramme_wire::peer::RangeDigest;
use hyper::http::request::Parts;
use hyper::http::{HeaderValue, Uri};

use crate::admin::json_response;
use crate::body::PendingBody;
use crate::error::HttpError;
use crate::params::Params;
use crate::{memory, props};

/// The maximum body size of a restore request, large enough for one row of the maximum size.
const MAX_BODY_BYTES: usize = limits::MAX_STORED_OBJECT_BYTES as usize + (1 << 20);

/// Parses the hexadecimal query parameter `wanted`, if present.
fn hex_param(uri: &Uri, wanted: &str) -> Result<Option<u64>, HttpError> {
    let mut pairs = uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    let Some((_, value)) = pairs.find(|(name, _)| *name == wanted) else { return Ok(None) };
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
    let (prefix, partition_count) = (hex_param(uri, "partition")?, hex_param(uri, "partition_count")?);
    let partition_count = partition_count
        .filter(|partition_count| partition_count.is_power_of_two() && *partition_count <= 1 << MAX_DEPTH);
    let found = prefix.zip(partition_count).filter(|(prefix, partition_count)| prefix < partition_count);
    let (prefix, partition_count) = found.ok_or_else(|| {
        HttpError::bad_request("bad-parameter", "expected partition=P&partition_count=Q: the partition's number and the number of partitions (a power of two), both hexadecimal")
    })?;
    // Both numbers are small.
    Ok(PartitionId { prefix: prefix as u32, depth: partition_count.trailing_zeros() as u8 })
}

/// Returns `true` if a backup request has `partial=true`, which accepts data from one owner of a partition
/// instead of a quorum.
fn is_partial(uri: &Uri) -> bool {
    uri.query().unwrap_or_default().split('&').any(|pair| pair == "partial=true")
}

/// Handles a backup's HTTP request for the digests of the leaves of a partition's Merkle tree.
pub(crate) async fn leaves(handle: &Handle, parts: &Parts) -> Result<Response, HttpError> {
    let timeout = Params::parse(&parts.uri)?.get.timeout_ms;
    let found = requests::leaves(handle, partition(&parts.uri)?, is_partial(&parts.uri), timeout).await?;
    let sum = |sum: RangeDigest| format!("{:x}-{:x}", sum.count, sum.sum);
    let leaves = found.leaves.into_iter().map(|(number, agreed)| (number, agreed.map(sum)));
    let mut response = json_response(&DigestsResponse { leaves: leaves.collect() });
    response.headers_mut().insert(MISSING_REPLICAS_HEADER, names(&found.missing));
    Ok(response)
}

/// Responds with the next page of a partition's rows, for a backup.
pub(crate) async fn rows(handle: &Handle, parts: &Parts) -> Result<Response, HttpError> {
    let Params { get: read_options, after, .. } = Params::parse(&parts.uri)?;
    let after = after.map(|after| Key::from_bytes(after.into())).transpose()?;
    let (first, last) = (hex_param(&parts.uri, "first")?, hex_param(&parts.uri, "last")?);
    let (partition, is_partial) = (partition(&parts.uri)?, is_partial(&parts.uri));
    let (after, read_options) = (&after, &read_options);
    let read = || async move {
        let range = (first, after.clone(), last);
        let mut exported = requests::export_rows(handle, partition, range, is_partial, read_options).await?;
        let mut body = Vec::new();
        std::mem::take(&mut exported.rows).iter().for_each(|row| row.write_to(&mut body));
        Ok::<_, HttpError>((body, exported))
    };
    let size = |(body, _): &(Vec<u8>, requests::ExportedRows)| body.len();
    let ((body, exported), permit) = memory::read_reserved(handle, read, size).await?;
    let mut response = memory::attach(Response::new(Body::from(body)), permit).await;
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
pub(crate) async fn restore(handle: &Handle, parts: &Parts, body: Body) -> Result<Response, HttpError> {
    let read_options = Params::parse(&parts.uri)?.get;
    let (body, _permit) =
        PendingBody::new(&parts.headers, body).read(handle, MAX_BODY_BYTES, Vec::new()).await?;
    let rows = Row::read_all(&body).map_err(|error| HttpError::bad_request("bad-body", error.to_string()))?;
    let now = handle.shared.clock.unix_time();
    let restored = requests::restore(handle, rows, &read_options, now.as_millis() as u64).await?;
    let mut rejected = Vec::new();
    for (key, failed) in restored.failed {
        let error = HttpError::from(failed);
        if error.is_transient() {
            // The client retries the whole batch. Values that were already written are then skipped.
            return Err(error.with_may_be_stored());
        }
        rejected.push(RejectedKey { key: key.to_string(), reason: error.message().to_owned() });
    }
    Ok(json_response(&RestoreResponse { written: restored.written, skipped: restored.skipped, rejected }))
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
