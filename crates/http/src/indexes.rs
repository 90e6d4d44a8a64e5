//! HTTP handlers that declare, describe, query and drop secondary indexes.

use std::ops::Range;
use std::time::{Duration, Instant};

use axum_core::body::Body;
use axum_core::response::Response;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use gramme_admin::index::{
    BuildState, DefinitionBody, IndexInfo, IndexNode, IndexState, IndexesResponse, QueryItem, QueryResponse,
    TermValue,
};
use gramme_admin::status::IndexBuilds;
use gramme_api::{
    ClientRequest, ClusterStatus, IndexItem, IndexStatus, NodeStatus, PropertiesChange, PropertiesError,
    Response as NodeResponse, Scope,
};
use gramme_index::{Condition, FieldValue, IndexName, Query};
use gramme_quorum::GetError;
use gramme_runtime::driver::Handle;
use gramme_runtime::requests;
use gramme_wire::peer::{self, IndexProgress};
use hyper::http::request::Parts;
use hyper::http::{StatusCode, Uri};

use crate::body::{PendingBody, empty};
use crate::error::HttpError;
use crate::item::Item;
use crate::params::{self, Params};
use crate::path::{BucketName, IndexPath};
use crate::{admin, listing, memory};

/// The maximum body size of a definition.
const MAX_BODY_BYTES: usize = 16 << 10;
/// The range of the delay before a change is tried again, in milliseconds. Several instances of an application often declare
/// the same index at once.
const RETRY_DELAY_MS: Range<u64> = 10..100;

fn index_name(IndexPath { bucket, name }: &IndexPath) -> Result<IndexName, HttpError> {
    IndexName::new(&bucket.bucket_type, &bucket.bucket, name).map_err(|error| bad_index(error.to_string()))
}

fn bad_index(message: String) -> HttpError {
    HttpError::bad_request("bad-index", message)
}

/// Responds with the indexes of one bucket, or of all buckets that the user may read.
pub(crate) async fn list(handle: &Handle, bucket: Option<&BucketName>) -> Result<Response, HttpError> {
    let is_listed = |name: &IndexName| match bucket {
        Some(bucket) => name.bucket_type == bucket.bucket_type && name.bucket == bucket.bucket,
        None => admin::may_read(handle, &name.bucket),
    };
    Ok(admin::json_response(&IndexesResponse { indexes: describe_all(handle, is_listed).await? }))
}

/// Responds with the definition of an index, and the progress of each member.
pub(crate) async fn get(handle: &Handle, path: &IndexPath) -> Result<Response, HttpError> {
    let wanted = index_name(path)?;
    let found = describe_all(handle, |name| *name == wanted).await?.pop();
    Ok(admin::json_response(&found.ok_or(GetError::UnknownIndex(wanted.name))?))
}

/// Declares an index, and responds with its state without waiting for the build.
pub(crate) async fn put(
    handle: &Handle,
    path: &IndexPath,
    parts: &Parts,
    body: &mut Body,
) -> Result<Response, HttpError> {
    let (body, _) = PendingBody::new(&parts.headers, body).read(handle, MAX_BODY_BYTES, Vec::new()).await?;
    let definition: DefinitionBody = crate::body::parse_json(&body).map_err(|error| {
        bad_index(format!(
            r#"{error}; nothing was changed. A definition looks like {{"fields":[{{"name":"email"}}]}}"#
        ))
    })?;
    let accepts_byte_order_mark = handle.shared.cluster_version() >= gramme_base::ClusterVersion::SECOND;
    let definition = gramme_index::Definition { accepts_byte_order_mark, ..definition.into() };
    change(handle, path, parts, PropertiesChange::CreateIndex(definition)).await?;
    get(handle, path).await
}

/// Drops an index. Each node deletes its rows in the background.
pub(crate) async fn delete(handle: &Handle, path: &IndexPath, parts: &Parts) -> Result<Response, HttpError> {
    change(handle, path, parts, PropertiesChange::DropIndex).await.map(|()| empty(StatusCode::NO_CONTENT))
}

/// Applies a change, and waits until all connected nodes have it or, at the timeout, a majority.
async fn change(
    handle: &Handle,
    path: &IndexPath,
    parts: &Parts,
    change: PropertiesChange,
) -> Result<(), HttpError> {
    let scope = Scope::index(&index_name(path)?);
    let timeout_ms = Params::parse(&parts.uri)?.put.timeout_ms;
    let deadline = Instant::now() + Duration::from_millis(timeout_ms.into());
    loop {
        let request =
            ClientRequest::SetProperties { scope: scope.clone(), change: change.clone(), timeout_ms };
        let Some(NodeResponse::SetProperties(result)) = handle.request(request).await else {
            return Err(HttpError::shutting_down(true));
        };
        match result {
            Err(PropertiesError::Busy | PropertiesError::Conflict) if Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(rand::random_range(RETRY_DELAY_MS))).await;
            }
            // A node that is connected but does not respond must not block the change.
            Err(PropertiesError::Unacknowledged { missing })
                if 2 * missing.len() < handle.shared.members()
                    && missing.iter().all(|node| node.id != handle.node_id()) =>
            {
                return Ok(());
            }
            Err(PropertiesError::Invalid(message)) => return Err(bad_index(message)),
            result => return Ok(result?),
        }
    }
}

/// Describes the indexes whose names match `is_wanted`, with a current report of each member.
async fn describe_all(
    handle: &Handle,
    is_wanted: impl Fn(&IndexName) -> bool,
) -> Result<Vec<IndexInfo>, HttpError> {
    let status = admin::poll_status(handle).await?;
    let wanted = status.indexes.iter().filter(|index| is_wanted(&index.index.name));
    Ok(wanted.map(|index| describe(index, &status)).collect())
}

pub(crate) fn describe(
    IndexStatus { index, is_available }: &IndexStatus,
    status: &ClusterStatus,
) -> IndexInfo {
    let describe_node = |node: &NodeStatus| {
        let progress = node.index_progress(index.id);
        let size = progress.map(|progress| progress.size).unwrap_or_default();
        IndexNode {
            id: node.id.to_string(),
            name: admin::node_info(node.id, status).name,
            state: if node.has_reported { build_state(progress) } else { BuildState::Unknown },
            percent: progress.map_or(0, |progress| progress.percent),
            rows: size.rows,
            bytes: size.bytes,
        }
    };
    let mut nodes: Vec<_> = status.nodes.iter().map(describe_node).collect();
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    let is_building = nodes.iter().any(|node| !matches!(node.state, BuildState::Ready | BuildState::Unknown));
    // Each member counts the keys of its own partitions.
    let reports = status
        .nodes
        .iter()
        .filter_map(|node| Some((node.index_progress(index.id)?.size.skipped, node.partitions)));
    let (skipped, partitions) =
        reports.fold((0, 0), |sum, report| (sum.0 + report.0, sum.1 + u64::from(report.1)));
    IndexInfo {
        bucket_type: index.name.bucket_type.clone(),
        bucket: listing::text(&index.name.bucket),
        name: index.name.name.clone(),
        definition: index.definition.clone().into(),
        state: match (is_available, is_building) {
            (true, _) => IndexState::Ready,
            (false, true) => IndexState::Building,
            (false, false) => IndexState::Unavailable,
        },
        skipped: (skipped * u64::from(status.partitions)).div_ceil(partitions.max(1)),
        nodes,
    }
}

/// Returns the state of a member that has reported `progress`, which is `None` until it has received the definition.
fn build_state(progress: Option<&IndexProgress>) -> BuildState {
    match progress.map(|progress| progress.state) {
        Some(peer::BuildState::Ready) => BuildState::Ready,
        Some(peer::BuildState::Building) | None => BuildState::Building,
        Some(peer::BuildState::Paused) => BuildState::Paused,
        Some(peer::BuildState::Stalled) => BuildState::Stalled,
    }
}

/// Summarizes a member's unfinished builds for the cluster status, which users without access to the buckets can read.
pub(crate) fn unfinished_builds(node: &NodeStatus, status: &ClusterStatus) -> Option<IndexBuilds> {
    let unfinished = || status.indexes.iter().filter(|index| node.is_building(index.index.id));
    let progress = || unfinished().map(|index| node.index_progress(index.index.id));
    Some(IndexBuilds {
        percent: progress().map(|progress| progress.map_or(0, |progress| progress.percent)).min()?,
        count: unfinished().count(),
        state: build_state(progress().flatten().max_by_key(|progress| progress.state)),
        in_use: unfinished().any(|index| index.is_available),
    })
}

/// Responds with one page of a query.
pub(crate) async fn query(handle: &Handle, path: &IndexPath, parts: &Parts) -> Result<Response, HttpError> {
    let query = parse_query(index_name(path)?, &parts.uri)?;
    let read = || async {
        let page = requests::index_page(handle, query.clone()).await?;
        let bytes: usize =
            page.items.iter().flat_map(|item| &item.value).map(|found| found.object.collection_bytes()).sum();
        let render = move || {
            let items = page.items.iter().map(render_item).collect();
            let next = page.next.as_deref().map(encode_cursor);
            admin::json_line(&QueryResponse { items, next }).into_boxed_str().into_string()
        };
        Ok::<_, HttpError>(memory::offload(handle, bytes, render).await)
    };
    let (body, permit) = memory::read_reserved(handle, read, String::len).await?;
    Ok(memory::attach(listing::json_response(body.into()), permit).await)
}

fn render_item(IndexItem { key, term, value }: &IndexItem) -> QueryItem<Option<Item<'_>>> {
    let render = |value| {
        let number = match value {
            FieldValue::Null => return TermValue::Null,
            FieldValue::Integer(integer) => serde_json::Number::from_i128(integer),
            FieldValue::Float(float) => serde_json::Number::from_f64(float),
            _ => None,
        };
        number.map_or_else(|| TermValue::String(value.to_string()), TermValue::Number)
    };
    let value = value.as_ref().map(|found| Item::new(None, &found.object, &found.context));
    QueryItem { key: listing::text(key.key()), term: term.values().map(render).collect(), value }
}

/// Encodes a cursor, so that it needs no escaping in a URL.
pub(crate) fn encode_cursor(cursor: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(cursor)
}

/// Decodes the value of `after`.
pub(crate) fn decode_cursor(text: &[u8]) -> Result<Bytes, HttpError> {
    let cursor = URL_SAFE_NO_PAD.decode(text).map(Bytes::from);
    cursor.map_err(|_| params::bad("after", "expected the `next` of the previous page"))
}

/// Parses the parameters of a query. An unknown one is an error, because ignoring a misspelled bound would return wrong items.
pub(crate) fn parse_query(index: IndexName, uri: &Uri) -> Result<Query, HttpError> {
    let Params { get, reverse, limit, after, .. } = Params::parse(uri)?;
    let mut query = Query { is_reversed: reverse, timeout_ms: get.timeout_ms, ..Query::new(index) };
    query.limit = limit.unwrap_or(query.limit);
    query.after = after.as_deref().map(decode_cursor).transpose()?;
    for (name, value) in params::pairs(uri) {
        let value = Bytes::from(value);
        match name {
            "eq" => query.conditions.push(Condition::Equal(value)),
            "gt" => query.conditions.push(Condition::Above(value)),
            "gte" => query.conditions.push(Condition::AtLeast(value)),
            "lt" => query.conditions.push(Condition::Below(value)),
            "lte" => query.conditions.push(Condition::AtMost(value)),
            "starts_with" => query.conditions.push(Condition::StartsWith(value)),
            "group" if query.group.is_some() => {
                return Err(params::bad(name, "a query can have only one key group"));
            }
            "group" => query.group = Some(value),
            "values" => query.with_values = params::parse_bool(name, &String::from_utf8_lossy(&value))?,
            "skipped" => query.lists_skipped = params::parse_bool(name, &String::from_utf8_lossy(&value))?,
            "reverse" | "limit" | "after" | "timeout" => {}
            _ => {
                let known = "eq, gt, gte, lt, lte, starts_with, group, skipped, values, reverse, limit, after and timeout";
                return Err(params::bad(name, &format!("unknown parameter; an index query accepts {known}")));
            }
        }
    }
    Ok(query)
}
