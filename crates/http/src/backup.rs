//! Reads and writes raw rows, for backups, exports and imports.

mod requests;

use axum_core::body::Body;
use axum_core::response::Response;
use gramme_admin::rows::{MISSING, Row, THROUGH, UNTIL};
use gramme_admin::sanitize::encode_segment;
use gramme_api::{ClientRequest, PropertiesPatch, Response as Answer, Scope};
use gramme_config::time::since_1970;
use gramme_object::{Key, limits};
use gramme_ring::{MAX_DEPTH, NodeId, PartitionId};
use gramme_runtime::driver::Handle;
use gramme_wire::peer::Sum;
use hyper::http::request::Parts;
use hyper::http::{HeaderValue, Uri};
use serde_json::{Value, json};

use crate::admin::json_page;
use crate::body::Unread;
use crate::error::HttpError;
use crate::params::Params;
use crate::{props, memory};

/// The largest body of rows. It has room for one row of the maximum size.
const BODY: usize = limits::STORED as usize + (1 << 20);

/// The value of a hexadecimal query parameter.
fn number(uri: &Uri, wanted: &str) -> Result<Option<u64>, HttpError> {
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

/// The requested partition. Clients also send the number of partitions that they know of, because the partition may have
/// been split since.
fn partition(uri: &Uri) -> Result<PartitionId, HttpError> {
    let (prefix, of) = (number(uri, "partition")?, number(uri, "of")?);
    let of = of.filter(|of| of.is_power_of_two() && *of <= 1 << MAX_DEPTH);
    let found = prefix.zip(of).filter(|(prefix, of)| prefix < of);
    let (prefix, of) = found.ok_or_else(|| {
        HttpError::bad_request("bad-parameter", "expected partition=P&of=Q: the partition's number and the number of partitions (a power of two), both hexadecimal")
    })?;
    // Both numbers are small.
    Ok(PartitionId { prefix: prefix as u32, depth: of.trailing_zeros() as u8 })
}

/// Whether what one owner has is enough.
fn is_partial(uri: &Uri) -> bool {
    uri.query().unwrap_or_default().split('&').any(|pair| pair == "partial=true")
}

/// The digests of a partition's leaves.
pub(crate) async fn leaves(handle: &Handle, parts: &Parts) -> Result<Response, HttpError> {
    let timeout = Params::parse(&parts.uri)?.get.timeout;
    let found = requests::leaves(handle, partition(&parts.uri)?, is_partial(&parts.uri), timeout).await?;
    let sum = |sum: Sum| format!("{:x}-{:x}", sum.count, sum.sum);
    let leaves = found.leaves.into_iter().map(|(number, agreed)| json!([number, agreed.map(sum)]));
    let mut response = json_page(&json!({ "leaves": leaves.collect::<Vec<_>>() }));
    response.headers_mut().insert(MISSING, names(&found.missing));
    Ok(response)
}

/// The next rows of a partition.
pub(crate) async fn rows(handle: &Handle, parts: &Parts) -> Result<Response, HttpError> {
    let Params { get: reading, after, .. } = Params::parse(&parts.uri)?;
    let after = after.map(|after| Key::from_bytes(after.into())).transpose()?;
    let (first, last) = (number(&parts.uri, "first")?, number(&parts.uri, "last")?);
    let copied = requests::copy(
        handle,
        partition(&parts.uri)?,
        (first, after, last),
        is_partial(&parts.uri),
        &reading,
    )
    .await?;
    let mut body = Vec::new();
    copied.rows.iter().for_each(|row| row.write_to(&mut body));
    let size = body.len();
    let mut response = memory::keep(handle, Response::new(Body::from(body)), size).await?;
    response.headers_mut().insert(THROUGH, header_value(&format!("{:x}", copied.through.hash)));
    if let Some(key) = &copied.through.key {
        response.headers_mut().insert(UNTIL, header_value(&encode_segment(key.as_bytes())));
    }
    response.headers_mut().insert(MISSING, names(&copied.missing));
    Ok(response)
}

/// Node ids, separated by spaces.
fn names(nodes: &[NodeId]) -> HeaderValue {
    header_value(&nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
}

/// The text is plain ASCII, so it is always valid.
fn header_value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or_else(|_| HeaderValue::from_static(""))
}

/// Writes rows into the cluster.
pub(crate) async fn restore(handle: &Handle, parts: &Parts, body: Body) -> Result<Response, HttpError> {
    let reading = Params::parse(&parts.uri)?.get;
    let (body, _share) = Unread::new(&parts.headers, body).read(handle, BODY, Vec::new()).await?;
    let rows = Row::read_all(&body).map_err(|error| HttpError::bad_request("bad-body", error.to_string()))?;
    let now = since_1970();
    let restored = requests::restore(handle, rows, &reading, now.as_millis() as u64).await?;
    let mut refused = Vec::new();
    for (key, failed) in restored.failed {
        let error = HttpError::from(failed);
        if error.is_passing() {
            // The whole batch is sent again. What is written already is then found there.
            return Err(error);
        }
        refused.push(json!({ "key": key.to_string(), "why": error.message() }));
    }
    Ok(json_page(&json!({ "written": restored.written, "there": restored.there, "refused": refused })))
}

/// The properties that were set for buckets and types, each with the path and the body to set it again.
pub(crate) async fn properties(handle: &Handle) -> Result<Response, HttpError> {
    let Some(Answer::AllProperties(all)) = handle.ask(ClientRequest::AllProperties).await else {
        return Err(HttpError::going_down(false));
    };
    let render = |(scope, patch): &(Scope, PropertiesPatch)| -> Value {
        let bucket = scope.bucket.as_ref().map(|bucket| format!("/buckets/{}", encode_segment(bucket)));
        let path = format!(
            "/types/{}{}/props",
            encode_segment(scope.bucket_type.as_bytes()),
            bucket.unwrap_or_default()
        );
        json!({ "path": path, "body": props::render_patch(patch) })
    };
    Ok(json_page(&json!(all.iter().map(render).collect::<Vec<_>>())))
}
