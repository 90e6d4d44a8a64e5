//! Keeps the number of a response's headers within the limit of common clients.
//!
//! Each item of user metadata is returned under two names. New writes are limited accordingly, but a value that was
//! restored, imported or written by an earlier release can have hundreds of items. Python's `http.client` and the CLI
//! fail on such a response, and have no setting for their limits.

use gramme_admin::sanitize::encode_segment;
use gramme_object::headers::{META_PREFIX, RIAK_META_PREFIX};
use hyper::http::{HeaderMap, HeaderName, HeaderValue, header};

/// The header that holds the metadata for which a response has no room, encoded like a query string.
const MORE_METADATA: HeaderName = HeaderName::from_static("x-gramme-more-meta");
/// The maximum number of headers that Python's `http.client` accepts.
const MAX_HEADERS: usize = 99;

/// Removes redundant headers from a response that has too many, and then combines the metadata that still does not fit.
pub(crate) fn fit(response: &mut HeaderMap, request: &HeaderMap) {
    // hyper adds `Date` and `Content-Length`, and confirms a request's `Connection: close`.
    let is_closing =
        request.get(header::CONNECTION).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"close"));
    let limit = MAX_HEADERS - 2 - usize::from(is_closing);
    if response.len() > limit {
        // This does not protect against the writer of a value, who chooses its content type. The sandbox does.
        response.remove(header::X_CONTENT_TYPE_OPTIONS);
    }
    if response.len() > limit {
        for alias in names_with_prefix(response, RIAK_META_PREFIX) {
            response.remove(alias);
        }
    }
    if response.len() > limit {
        let excess = response.len() + 1 - limit;
        let mut pairs = Vec::new();
        for name in names_with_prefix(response, META_PREFIX).into_iter().rev().take(excess).rev() {
            let Some(value) = response.remove(&name) else { continue };
            let item = &name.as_str()[META_PREFIX.len()..];
            pairs.push([item.as_bytes(), value.as_bytes()].map(encode_segment).join("="));
        }
        // Percent-encoded text is always a valid header value.
        response.extend(HeaderValue::try_from(pairs.join("&")).ok().map(|value| (MORE_METADATA, value)));
    }
}

/// Returns the names in `headers` that start with `prefix`, in sorted order.
fn names_with_prefix(headers: &HeaderMap, prefix: &str) -> Vec<HeaderName> {
    let mut names: Vec<_> =
        headers.keys().filter(|name| name.as_str().starts_with(prefix)).cloned().collect();
    names.sort_by(|one, other| one.as_str().cmp(other.as_str()));
    names
}
