//! Formats objects and write results as HTTP responses.

use axum_core::body::Body;
use axum_core::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use gramme_admin::collection::Collection;
use gramme_api::PutResult;
use gramme_object::headers::{META_PREFIX, RIAK_META_PREFIX};
use gramme_object::{VisibleObject, VisibleSibling, object_etag, version_etag};
use gramme_quorum::Receipt;
use hyper::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

use crate::error::HttpError;
use crate::etag::quoted;
use crate::expires::{EXPIRES, http_date};
use crate::item::Item;
use crate::params::{CONTEXT, VCLOCK};
use crate::{accept, origin};

pub(crate) const DELETED: &str = "x-gramme-deleted";
pub(crate) const RIAK_DELETED: &str = "x-riak-deleted";
pub(crate) const RECEIPT: HeaderName = HeaderName::from_static("x-gramme-receipt");
pub(crate) const TOMBSTONES: HeaderName = HeaderName::from_static("x-gramme-tombstones");
/// The initial capacity of a response's header map.
const INITIAL_HEADER_CAPACITY: usize = 12;

/// The client's requested representation of siblings.
#[derive(Clone, Debug)]
pub(crate) struct SiblingFormat {
    /// Whether to return all siblings in one multipart body.
    pub(crate) multipart: bool,
    /// Whether to return all siblings as JSON. `multipart` takes precedence.
    json: bool,
    /// The entity tag of the single sibling that the client requested, if any.
    pub(crate) vtag: Option<String>,
}

impl SiblingFormat {
    pub(crate) fn from_headers(headers: &HeaderMap, vtag: Option<String>) -> Self {
        // A client that accepts neither format explicitly gets a list of tags, as in Riak.
        let accepts = |name: &str, kind, subtype| {
            let names = |accept: &HeaderValue| {
                accept.to_str().is_ok_and(|accept| accept.to_ascii_lowercase().contains(name))
            };
            headers.get_all(header::ACCEPT).iter().any(names)
                && accept::weight(headers, kind, subtype) >= accept::weight(headers, "text", "plain").max(1)
        };
        Self {
            multipart: accepts("multipart/", "multipart", "mixed"),
            json: accepts("/json", "application", "json"),
            vtag,
        }
    }
}

/// Adds the headers that every response has.
pub(crate) fn add_common_headers(headers: &mut HeaderMap) {
    // Without this, caches choose a lifetime (RFC 9111, section 4.2.2). `no-cache` is not enough, because some caches
    // return their copy if the revalidation fails.
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    origin::add_security_headers(headers);
}

/// Builds the response to a read: 200 for one value, 300 for siblings, and 404 for a missing or deleted key.
pub(crate) fn object(
    object: &VisibleObject,
    context: &Bytes,
    format: &SiblingFormat,
) -> Result<Response, HttpError> {
    if let Some(vtag) = &format.vtag {
        return one_version(object, context, vtag);
    }
    let count = object.siblings().len();
    let mut live = object.siblings().filter(|sibling| !sibling.is_tombstone());
    match (live.next(), live.next()) {
        (None, _) if count == 0 => Err(HttpError::not_found("not found")),
        (None, _) => Err(deleted(context)),
        (Some(sibling), None) if count == 1 => version(sibling, context),
        (Some(sibling), None) => value_with_tombstones(object, sibling, context),
        (Some(_), Some(_)) => Ok(siblings(object, context, format)),
    }
}

/// Builds the response for a key that has one value and concurrent tombstones.
///
/// The response contains the value, and its context and entity tag also cover the tombstones.
fn value_with_tombstones(
    object: &VisibleObject,
    sibling: VisibleSibling<'_>,
    context: &Bytes,
) -> Result<Response, HttpError> {
    let mut response = version(sibling, context)?;
    let headers = response.headers_mut();
    put(headers, header::ETAG, &quoted(&object_etag(object)));
    // The merged versions of a CRDT key remain as placeholders without a timestamp. They are not deletes.
    let is_delete = |other: &VisibleSibling<'_>| {
        other.is_tombstone() && other.timestamp != gramme_object::Timestamp::default()
    };
    let deletes = object.siblings().filter(is_delete).count();
    if deletes > 0 {
        put(headers, TOMBSTONES, &deletes.to_string());
    }
    Ok(response)
}

/// Returns the entity tag of one version. For a strict key, it is the fencing token, which unlike the dot stays
/// the same when an unchanged value is written again.
fn version_tag(sibling: VisibleSibling<'_>) -> String {
    sibling.token.map_or_else(|| version_etag(sibling.dot), |token| token.to_string())
}

/// Returns the version of `object` that has the entity tag `vtag`.
pub(crate) fn find_version<'a>(object: &'a VisibleObject, vtag: &str) -> Option<VisibleSibling<'a>> {
    object.siblings().find(|sibling| version_tag(*sibling) == vtag)
}

/// Adds the fencing token of a strict key to an error response. Does nothing for other keys.
pub(crate) fn with_token(error: HttpError, object: &VisibleObject) -> HttpError {
    match object.token().and_then(|token| HeaderValue::from_str(&quoted(&token.to_string())).ok()) {
        Some(tag) => error.with_header(header::ETAG, tag),
        None => error,
    }
}

fn one_version(object: &VisibleObject, context: &Bytes, vtag: &str) -> Result<Response, HttpError> {
    let found = find_version(object, vtag);
    let sibling = found.ok_or_else(|| HttpError::not_found("no version of this key has this tag"))?;
    version(sibling, context)
}

fn version(sibling: VisibleSibling<'_>, context: &Bytes) -> Result<Response, HttpError> {
    let Some(content) = sibling.content else { return Err(deleted(context)) };
    let json = Collection::from_content(content).map(|collection| serde_json::json!(collection).to_string());
    let default_type = if json.is_some() { "application/json" } else { "application/octet-stream" };
    let mut response = Response::new(json.map_or_else(|| Body::from(content.body()), Body::from));
    let headers = response.headers_mut();
    *headers = version_headers(sibling);
    headers.entry(header::CONTENT_TYPE).or_insert(HeaderValue::from_static(default_type));
    put_context(headers, context);
    Ok(response)
}

fn deleted(context: &Bytes) -> HttpError {
    let yes = HeaderValue::from_static("true");
    let error = HttpError::not_found("the key was deleted")
        .with_header(HeaderName::from_static(DELETED), yes.clone())
        .with_header(HeaderName::from_static(RIAK_DELETED), yes);
    let value = context_value(context);
    error.with_header(CONTEXT, value.clone()).with_header(VCLOCK, value)
}

fn siblings(object: &VisibleObject, context: &Bytes, format: &SiblingFormat) -> Response {
    let tag = object_etag(object);
    let (content_type, body) = if format.multipart {
        let boundary = format!("gramme-{:032x}", rand::random::<u128>());
        (format!("multipart/mixed; boundary={boundary}"), multipart(object, &boundary))
    } else if format.json {
        (
            "application/json".to_owned(),
            serde_json::to_vec(&Item::new(None, object, context)).unwrap_or_default(),
        )
    } else {
        let tags: String = object.siblings().map(|sibling| version_etag(sibling.dot) + "\n").collect();
        ("text/plain; charset=utf-8".to_owned(), format!("Siblings:\n{tags}").into_bytes())
    };
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = StatusCode::MULTIPLE_CHOICES;
    let headers = response.headers_mut();
    put(headers, header::CONTENT_TYPE, &content_type);
    put(headers, header::ETAG, &quoted(&tag));
    put(headers, header::VARY, "accept");
    put(headers, header::LAST_MODIFIED, &http_date(object.newest_timestamp().millis()));
    put_context(headers, context);
    response
}

fn multipart(object: &VisibleObject, boundary: &str) -> Vec<u8> {
    let mut body = Vec::new();
    for sibling in object.siblings() {
        body.extend_from_slice(format!("\r\n--{boundary}\r\n").as_bytes());
        for (name, value) in &version_headers(sibling) {
            body.extend_from_slice(name.as_str().as_bytes());
            body.extend_from_slice(b": ");
            body.extend_from_slice(value.as_bytes());
            body.extend_from_slice(b"\r\n");
        }
        body.extend_from_slice(b"\r\n");
        if let Some(content) = sibling.content {
            body.extend_from_slice(&content.body());
        }
    }
    body.extend_from_slice(format!("\r\n--{boundary}--\r\n").as_bytes());
    body
}

/// Returns the response headers for one version: its stored headers, entity tag and modification time.
fn version_headers(sibling: VisibleSibling<'_>) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(INITIAL_HEADER_CAPACITY);
    match sibling.content {
        None => {
            put(&mut headers, HeaderName::from_static(DELETED), "true");
            put(&mut headers, HeaderName::from_static(RIAK_DELETED), "true");
        }
        Some(content) => {
            for (name, value) in content.headers() {
                put_stored(&mut headers, name, value);
            }
            if let Some(at) = sibling.expires_at_ms {
                put(&mut headers, EXPIRES, &http_date(at));
            }
        }
    }
    put(&mut headers, header::ETAG, &quoted(&version_tag(sibling)));
    put(&mut headers, header::LAST_MODIFIED, &http_date(sibling.timestamp.millis()));
    headers
}

/// Adds a header that was stored with a value to the HTTP response. User metadata is returned under both the
/// Gramme and the Riak prefix.
fn put_stored(headers: &mut HeaderMap, name: &[u8], value: &[u8]) {
    let Ok(value) = HeaderValue::from_bytes(value) else { return };
    // Native clients can store arbitrary headers. Return only these, because other names could be mistaken
    // for headers set by the server.
    let prefixes = [RIAK_META_PREFIX, META_PREFIX];
    if let Some(rest) = prefixes.iter().find_map(|prefix| name.strip_prefix(prefix.as_bytes())) {
        let names = prefixes.map(|prefix| HeaderName::from_bytes(&[prefix.as_bytes(), rest].concat()));
        for name in names.into_iter().flatten() {
            drop(headers.insert(name, value.clone()));
        }
    } else if name == b"content-type" {
        headers.insert(header::CONTENT_TYPE, value);
    } else if name == b"content-encoding" {
        headers.insert(header::CONTENT_ENCODING, value);
    }
}

/// The names and values of the headers stored with a value.
pub(crate) type HeaderPairs = Vec<(Vec<u8>, Vec<u8>)>;

/// Extracts the request headers to store with a value: content type, content encoding and user metadata.
///
/// User metadata is always stored with the Riak prefix. A repeated header is an error.
pub(crate) fn stored_headers(headers: &HeaderMap) -> Result<HeaderPairs, HttpError> {
    let mut stored: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
    for (name, value) in headers {
        let name = name.as_str();
        let stored_name = match name.strip_prefix(META_PREFIX) {
            Some(rest) => format!("{RIAK_META_PREFIX}{rest}"),
            None if name.starts_with(RIAK_META_PREFIX)
                || name == "content-type"
                || name == "content-encoding" =>
            {
                name.to_owned()
            }
            None => continue,
        };
        if stored.iter().any(|(other, _)| other == stored_name.as_bytes()) {
            return Err(HttpError::bad_request("bad-header", format!("{name} must not be repeated")));
        }
        stored.push((stored_name.into_bytes(), value.as_bytes().to_vec()));
    }
    Ok(stored)
}

/// Adds the response headers of a successful write: its causal context, a receipt that counts the
/// acknowledging replicas, and the fencing token of a strict key.
pub(crate) fn put_write_headers(headers: &mut HeaderMap, context: &Bytes, result: &PutResult) {
    let Receipt { acks, primaries, fallbacks, zones, synced } = &result.receipt;
    let receipt =
        format!("acks={acks}; primaries={primaries}; fallbacks={fallbacks}; zones={zones}; synced={synced}");
    headers.reserve(INITIAL_HEADER_CAPACITY.saturating_sub(headers.len()));
    put(headers, RECEIPT, &receipt);
    if let Some(token) = result.token {
        put(headers, header::ETAG, &quoted(&token.to_string()));
    }
    put_context(headers, context);
}

fn put_context(headers: &mut HeaderMap, context: &Bytes) {
    let value = context_value(context);
    headers.insert(CONTEXT, value.clone());
    headers.insert(VCLOCK, value);
}

fn context_value(context: &Bytes) -> HeaderValue {
    // Base64 is always a valid header value.
    HeaderValue::from_str(&STANDARD.encode(context)).unwrap_or_else(|_| HeaderValue::from_static(""))
}

fn put(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        headers.insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use gramme_object::{Ballot, Content, Object, Rank, Sibling, StrictVersion, Timestamp};
    use gramme_vclock::{Actor, Context, Dot};

    use super::*;

    #[test]
    fn rewritten_strict_value_keeps_its_tag() {
        let token = Rank { ballot: Ballot { round: 1, actor: Actor(7) }, counter: 3 };
        let sibling = Sibling {
            timestamp: Timestamp::from_millis(1_000),
            write_id: 1,
            expires_at_ms: None,
            content: Some(Content::from_body(b"v")),
            origin: None,
            strict: Some(Box::new(StrictVersion { round: 2, token })),
        };
        let rewritten = Object::from_write(&Context::new(), Dot::new(Actor(8), 1), sibling).strict_view(0);
        for vtag in [None, Some(token.to_string())] {
            let format = SiblingFormat::from_headers(&HeaderMap::new(), vtag);
            let response = object(&rewritten, &Bytes::new(), &format).expect("a value");
            assert_eq!(response.headers()[header::ETAG], quoted(&token.to_string()));
        }
    }
}
