//! Key listings, bucket listings and range queries.
//!
//! A listing reads a quorum of each partition's owners, or fails. It is expensive, because a bucket's keys are
//! spread over all partitions and interleaved with those of other buckets. The keys of a single key group are the
//! exception: they are stored together and read in order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum_core::body::Body;
use axum_core::response::Response;
use bytes::Bytes;
use gramme_admin::sanitize::encode_segment;
use gramme_api::{ClientListKeys, REDIS_DATABASES, StrictKeys};
use gramme_object::{GROUPED_TYPE, Key, Precondition, STRICT_TYPE, limits};
use gramme_quorum::GetError;
use gramme_runtime::driver::Handle;
use gramme_runtime::requests::{self, RequestError};
use gramme_wire::client::RangeQuery;
use gramme_wire::peer::KeyRange;
use http_body_util::channel::{Channel, Sender};
use hyper::http::request::Parts;
use hyper::http::{HeaderValue, StatusCode, Version, header};
use serde::Serialize;
use serde_json::json;

use crate::body::empty;
use crate::error::HttpError;
use crate::etag::{precondition, with_etag};
use crate::item::Item;
use crate::memory;
use crate::params::Params;
use crate::path::BucketName;

/// The maximum number of buckets in a listing. Bucket names are kept in memory until the listing is complete.
const MAX_BUCKETS: usize = 100_000;

/// The number of rows that each replica reads for one page of a listing.
const PAGE_ROWS: u32 = 1_000;

/// The default number of keys per page of a range query.
const DEFAULT_LIMIT: u32 = 100;

type BodySender = Sender<Bytes, std::io::Error>;

/// Handles an HTTP request that lists a bucket's keys, or that reads a sorted range of a key group.
///
/// `?keys=true` returns one JSON object, and `?keys=stream` returns a sequence of objects. Both are sent page
/// by page. A range query waits for up to `wait_ms` milliseconds for a change.
pub(crate) async fn keys(
    handle: &Handle,
    bucket: &BucketName,
    parts: &Parts,
    wait_ms: u32,
) -> Result<Response, HttpError> {
    let params = Params::parse(&parts.uri)?;
    let is_paged = params.reverse || params.limit.is_some() || params.after.is_some();
    let is_stream = match params.keys.as_deref() {
        Some(_) if wait_ms > 0 => {
            return Err(HttpError::bad_request(
                "bad-parameter",
                "wait: a listing cannot wait; omit `keys` to watch a page of a key group",
            ));
        }
        Some("any") if is_paged || !params.prefix.is_empty() => {
            return Err(HttpError::bad_request(
                "bad-parameter",
                "keys=any accepts only the parameter `timeout`",
            ));
        }
        Some("any") => {
            Key::new(&bucket.bucket_type, &bucket.bucket, b"-")?;
            // With less time for a page, missing replicas cause their own error.
            let page_timeout_ms = params.get.timeout_ms.div_ceil(2);
            let search = any_key(handle, &bucket.bucket_type, Some(&bucket.bucket), page_timeout_ms);
            let result =
                tokio::time::timeout(Duration::from_millis(params.get.timeout_ms.into()), search).await;
            let key = result.map_err(|_| {
                let message =
                    "no key was found in time, but not all data was read; retry with a longer `timeout`";
                HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "search-timeout", message)
            })??;
            return Ok(json_response(ListingWriter::new(false).chunk(key.as_slice(), true).into()));
        }
        Some("true") => false,
        // In HTTP/1.0, closing the connection ends the body, so a client could not distinguish an interrupted
        // stream from a complete one.
        Some("stream") => parts.version >= Version::HTTP_11,
        None if bucket.bucket_type == GROUPED_TYPE || is_paged => {
            let known = precondition(&parts.headers)?;
            return page(handle, range_query(bucket, &params)?, &known, wait_ms).await;
        }
        _ => {
            let message = "listing keys reads all data; confirm with ?keys=true or ?keys=stream";
            return Err(HttpError::bad_request("bad-parameter", message));
        }
    };
    Key::new(&bucket.bucket_type, &bucket.bucket, b"-")?;
    let source = match range_query(bucket, &Params { limit: Some(limits::MAX_PAGE_KEYS), ..params.clone() }) {
        _ if params.limit.is_some() => {
            return Err(HttpError::bad_request(
                "bad-parameter",
                "limit: applies only to range queries; omit `keys`",
            ));
        }
        Ok(page) => Source::Group(page),
        Err(error) if is_paged => return Err(error),
        Err(_) => Source::all(handle, &bucket.bucket_type, Some(&bucket.bucket), params.get.timeout_ms)?,
    };
    let handle = handle.clone();
    let mut writer = ListingWriter::new(is_stream);
    // Read the first page before responding, so that an error can still set the status.
    let (mut chunk, mut next) = source.read_chunk(&handle, &params.prefix, &mut writer).await?;
    // One page is buffered in this channel, one is in the connection, and one is being read.
    let (mut sender, body) = Channel::<Bytes, std::io::Error>::new(1);
    tokio::spawn(async move {
        loop {
            // Skip empty chunks, which would end the body.
            let is_sent = chunk.is_empty() || sender.send_data(chunk).await.is_ok();
            let Some(source) = next.filter(|_| is_sent) else { return };
            match source.read_chunk(&handle, &params.prefix, &mut writer).await {
                Ok(more) => (chunk, next) = more,
                Err(_) => return abort_body(sender),
            }
        }
    });
    Ok(json_response(Body::new(body)))
}

/// Returns a key that the user may read in a bucket or a whole bucket type, if there is one. This can read all data if there
/// is none. `timeout_ms` applies to each page.
pub(crate) async fn any_key(
    handle: &Handle,
    bucket_type: &str,
    bucket: Option<&[u8]>,
    timeout_ms: u32,
) -> Result<Option<Key>, RequestError> {
    let mut next = Some(Source::all(handle, bucket_type, bucket, timeout_ms)?);
    while let Some(source) = next {
        let (keys, rest) = source.read(handle).await?;
        if let Some(key) = keys.into_iter().find(|key| crate::admin::may_read(handle, key.bucket())) {
            return Ok(Some(key));
        }
        next = rest;
    }
    Ok(None)
}

/// The request that fetches the next page of a key listing.
#[derive(Clone)]
enum Source {
    All {
        query: ClientListKeys,
        /// The patterns, if the bucket is a Redis database with strict keys. Those keys are listed after the others.
        patterns: Option<Arc<StrictKeys>>,
    },
    Group(RangeQuery),
}

/// An encoded page of a key listing, and the state with which the listing continues.
struct Chunk {
    bytes: Bytes,
    next: Option<Source>,
    writer: ListingWriter,
}

impl Source {
    fn all(
        handle: &Handle,
        bucket_type: &str,
        bucket: Option<&[u8]>,
        timeout_ms: u32,
    ) -> Result<Self, RequestError> {
        let mut patterns = None;
        if let Some(bucket) = bucket {
            let all = handle.shared.strict_keys_for(bucket_type, bucket).map_err(RequestError::Get)?;
            patterns = all.filter(|all| all.of_bucket(bucket).is_some());
        }
        let query = ClientListKeys {
            bucket_type: bucket_type.to_owned(),
            bucket: bucket.map(Bytes::copy_from_slice),
            after: None,
            limit: PAGE_ROWS,
            timeout_ms,
        };
        Ok(Self::All { query, patterns })
    }

    /// Reads a page and encodes its keys that start with `prefix`. Returns the chunk and the next request.
    async fn read_chunk(
        self,
        handle: &Handle,
        prefix: &[u8],
        writer: &mut ListingWriter,
    ) -> Result<(Bytes, Option<Self>), HttpError> {
        let read = || {
            let source = self.clone();
            let mut writer = *writer;
            async move {
                let (mut keys, next) = source.read(handle).await?;
                keys.retain(|key| key.key().starts_with(prefix));
                let bytes = writer.chunk(&keys, next.is_none());
                Ok::<_, RequestError>(Chunk { bytes, next, writer })
            }
        };
        let (chunk, reservation) =
            memory::read_reserved(handle, read, |chunk: &Chunk| chunk.bytes.len()).await?;
        *writer = chunk.writer;
        Ok((memory::attach_to_chunk(chunk.bytes, reservation), chunk.next))
    }

    async fn read(self, handle: &Handle) -> Result<(Vec<Key>, Option<Self>), RequestError> {
        match self {
            Self::All { mut query, patterns } => {
                let mut page = requests::keys_page(handle, query.clone()).await?;
                if let Some(patterns) = &patterns {
                    page.keys.retain(|key| !patterns.is_hidden(key));
                }
                query.after = page.next;
                if query.after.is_none() {
                    if patterns.is_none() || query.bucket_type == STRICT_TYPE {
                        return Ok((page.keys, None));
                    }
                    STRICT_TYPE.clone_into(&mut query.bucket_type);
                }
                Ok((page.keys, Some(Self::All { query, patterns })))
            }
            Self::Group(mut query) => {
                let page = requests::range(handle, query.clone()).await?;
                query.key_range.after = page.next;
                let keys = page.items.into_iter().map(|(key, _)| key).collect();
                Ok((keys, query.key_range.after.is_some().then_some(Self::Group(query))))
            }
        }
    }
}

/// Builds a query for a sorted range of keys from the HTTP request parameters. Fails unless the prefix names
/// a key group.
fn range_query(bucket: &BucketName, params: &Params) -> Result<RangeQuery, HttpError> {
    let key = |name| Key::new(&bucket.bucket_type, &bucket.bucket, name);
    let prefix = key(&params.prefix)
        .ok()
        .filter(|prefix| prefix.group().is_some())
        .ok_or(RequestError::Get(GetError::InvalidRange))?;
    // `after` is percent-encoded in the same way as the keys in a listing.
    let after: Option<Vec<u8>> =
        params.after.as_ref().map(|encoded| percent_encoding::percent_decode(encoded).collect());
    let after = after.as_ref().map(key).transpose()?;
    let range = KeyRange { after, is_reversed: params.reverse, limit: params.limit.unwrap_or(DEFAULT_LIMIT) };
    Ok(RangeQuery { prefix, key_range: range, options: params.get.clone() })
}

/// Runs a range query, and responds with one JSON page of keys with their values and causal contexts.
async fn page(
    handle: &Handle,
    query: RangeQuery,
    known: &Precondition,
    wait_ms: u32,
) -> Result<Response, HttpError> {
    // A read that is repeated for lack of memory does not wait again.
    let wait_ms = AtomicU32::new(wait_ms);
    let read = || render_page(handle, query.clone(), known, wait_ms.swap(0, Ordering::Relaxed));
    let size = |page: &RenderedPage| page.body.as_ref().map_or(0, Bytes::len);
    let (RenderedPage { tag, body }, permit) = memory::read_reserved(handle, read, size).await?;
    let response = body.map_or_else(|| empty(StatusCode::NOT_MODIFIED), |body| json_response(body.into()));
    Ok(memory::attach(with_etag(response, &tag), permit).await)
}

struct RenderedPage {
    tag: String,
    /// The page as JSON, or `None` if the client already has it.
    body: Option<Bytes>,
}

async fn render_page(
    handle: &Handle,
    query: RangeQuery,
    known: &Precondition,
    wait_ms: u32,
) -> Result<RenderedPage, HttpError> {
    #[derive(Serialize)]
    struct RangeResponse<'a> {
        items: Vec<Item<'a>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        next: Option<String>,
    }
    let page = match wait_ms {
        0 => requests::range(handle, query).await?,
        _ => requests::watch_page(handle, query, known.clone(), wait_ms).await?,
    };
    let tag = page.etag();
    if known.excludes(&tag) {
        return Ok(RenderedPage { tag, body: None });
    }
    let items =
        page.items.iter().map(|(key, found)| Item::new(Some(text(key.key())), &found.object, &found.context));
    let range_response =
        RangeResponse { items: items.collect(), next: page.next.as_ref().map(|key| text(key.key())) };
    // Serializing strings and lists cannot fail.
    let body = serde_json::to_vec(&range_response).unwrap_or_default().into_boxed_slice();
    Ok(RenderedPage { tag, body: Some(Bytes::from(body)) })
}

/// Aborts the connection, so that the client notices that the listing is incomplete.
fn abort_body(sender: BodySender) {
    sender.abort(std::io::Error::other("the listing could not be finished"));
}

/// An incremental JSON encoder for a key listing. Pages may be empty.
#[derive(Clone, Copy)]
struct ListingWriter {
    is_stream: bool,
    has_started: bool,
    has_names: bool,
}

impl ListingWriter {
    const fn new(is_stream: bool) -> Self {
        Self { is_stream, has_started: false, has_names: false }
    }

    /// Encodes one page of keys as a chunk of the response body.
    fn chunk(&mut self, keys: &[Key], is_last: bool) -> Bytes {
        let names = keys.iter().map(|key| json!(text(key.key())));
        if self.is_stream {
            return format!("{}", json!({ "keys": names.collect::<Vec<_>>() })).into();
        }
        let mut out = String::new();
        if !std::mem::replace(&mut self.has_started, true) {
            out += "{\"keys\":[";
        }
        for name in names {
            if std::mem::replace(&mut self.has_names, true) {
                out.push(',');
            }
            out += &name.to_string();
        }
        if is_last {
            out += "]}";
        }
        out.into()
    }
}

/// Converts a key or bucket name to a string for JSON, percent-encoding it if it is not UTF-8 or contains
/// `%`.
///
/// The name is percent-encoded if it is not UTF-8 or contains `%`, so that distinct names never have the same
/// encoding.
pub(crate) fn text(name: &[u8]) -> String {
    let text = std::str::from_utf8(name).ok().filter(|text| !text.contains('%'));
    text.map_or_else(|| encode_segment(name), str::to_owned)
}

/// Lists the buckets that contain at least one key with a value (`?buckets=true`).
pub(crate) async fn buckets(
    handle: &Handle,
    bucket_type: &str,
    parts: &Parts,
) -> Result<Response, HttpError> {
    let params = Params::parse(&parts.uri)?;
    if !matches!(params.buckets.as_deref(), Some("true" | "stream")) {
        let message = "listing buckets reads all data; confirm with ?buckets=true";
        return Err(HttpError::bad_request("bad-parameter", message));
    }
    let mut permit = memory::reservation(handle);
    let mut names = BTreeSet::<Vec<u8>>::new();
    let bucket_type = bucket_type.to_owned();
    let timeout_ms = params.get.timeout_ms;
    let mut keys = ClientListKeys { bucket_type, bucket: None, after: None, limit: PAGE_ROWS, timeout_ms };
    loop {
        let page = requests::keys_page(handle, keys.clone()).await?;
        let buckets = page.keys.into_iter().map(|key| key.bucket().to_vec());
        let added: BTreeSet<Vec<u8>> =
            buckets.filter(|name| !names.contains(name) && crate::admin::may_read(handle, name)).collect();
        // The names are copied twice while the response is built.
        let added_bytes = 3 * added.iter().map(Vec::len).sum::<usize>();
        let max_bytes = handle.shared.memory.max_request_bytes();
        if names.len() + added.len() > MAX_BUCKETS || permit.bytes() + added_bytes > max_bytes {
            let message = format!(
                "a listing is limited to {MAX_BUCKETS} buckets and to {} bytes of names",
                max_bytes / 3
            );
            return Err(HttpError::bad_request("too-many-buckets", message));
        }
        if !permit.try_grow(added_bytes) {
            // Read the page again once there is memory for it.
            drop(added);
            permit.prepare(added_bytes).await?;
            continue;
        }
        names.extend(added);
        keys.after = page.next;
        if keys.after.is_none() {
            break;
        }
    }
    // A database may have only strict keys.
    for database in REDIS_DATABASES.map(str::as_bytes) {
        let patterns =
            handle.shared.strict_keys_for(&keys.bucket_type, database).map_err(RequestError::Get)?;
        if patterns.is_some_and(|patterns| patterns.of_bucket(database).is_some())
            && !names.contains(database)
            && crate::admin::may_read(handle, database)
            && any_key(handle, &keys.bucket_type, Some(database), timeout_ms).await?.is_some()
        {
            names.insert(database.to_vec());
        }
    }
    let names: Vec<_> = names.iter().map(|name| text(name)).collect();
    let response = json_response(Body::from(json!({ "buckets": names }).to_string()));
    Ok(memory::attach(response, permit).await)
}

pub(crate) fn json_response(body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

#[cfg(test)]
mod tests {
    use gramme_object::Key;

    use super::*;

    #[test]
    fn empty_pages_keep_json_valid() {
        let page = |names: &[&str]| {
            let keys = names.iter().map(|name| Key::new("default", "b", *name).expect("valid parts"));
            keys.collect::<Vec<_>>()
        };
        for pages in [
            &[&[][..], &["a"], &[], &["b", "c"]][..],
            &[&["a", "b"], &["c"]],
            &[&["a", "b", "c"]],
            &[&[], &["a", "b", "c"], &[]],
        ] {
            let mut writer = ListingWriter::new(false);
            let mut body = Vec::new();
            for (at, names) in pages.iter().enumerate() {
                body.extend(writer.chunk(&page(names), at + 1 == pages.len()));
            }
            let body: serde_json::Value = serde_json::from_slice(&body).expect("JSON");
            assert_eq!(body, json!({ "keys": ["a", "b", "c"] }));
        }
        let body = ListingWriter::new(false).chunk(&page(&[]), true);
        assert_eq!(body, "{\"keys\":[]}");
    }
}
