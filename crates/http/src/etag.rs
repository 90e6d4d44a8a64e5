//! Parses the headers of conditional requests, such as `If-Match`.

use axum_core::response::Response;
use bytes::Bytes;
use gramme_object::{ETag, Precondition};
use hyper::http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::error::HttpError;
use crate::params::decode_context;

pub(crate) const IF_NOT_MODIFIED: HeaderName = HeaderName::from_static("x-gramme-if-not-modified");
pub(crate) const RIAK_IF_NOT_MODIFIED: HeaderName = HeaderName::from_static("x-riak-if-not-modified");

/// Wraps an entity tag in double quotes, as HTTP headers require.
pub(crate) fn quoted(tag: &str) -> String {
    ["\"", tag, "\""].concat()
}

/// Sets the `ETag` header of a response.
pub(crate) fn with_etag(mut response: Response, tag: &str) -> Response {
    if let Ok(tag) = HeaderValue::from_str(&quoted(tag)) {
        response.headers_mut().insert(header::ETAG, tag);
    }
    response
}

/// Parses the `X-Gramme-If-Not-Modified` header or its Riak alias: a causal context that must include every
/// current version for the write to proceed.
pub(crate) fn covered_by(headers: &HeaderMap) -> Result<Option<Bytes>, HttpError> {
    headers.get(IF_NOT_MODIFIED).or_else(|| headers.get(RIAK_IF_NOT_MODIFIED)).map(decode_context).transpose()
}

/// Parses the standard HTTP conditional headers. `If-Match` and `If-None-Match` may be repeated.
pub(crate) fn precondition(headers: &HeaderMap) -> Result<Precondition, HttpError> {
    Ok(Precondition {
        if_match: tags(headers, &header::IF_MATCH)?,
        if_none_match: tags(headers, &header::IF_NONE_MATCH)?,
        unmodified_since: time(headers, &header::IF_UNMODIFIED_SINCE),
        modified_since: time(headers, &header::IF_MODIFIED_SINCE),
        covered_by: None,
    })
}

fn tags(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Vec<ETag>>, HttpError> {
    let mut all = None;
    for value in headers.get_all(name) {
        let mut rest = value.to_str().map_err(|_| bad(name))?.trim();
        let all = all.get_or_insert_with(Vec::new);
        while !rest.is_empty() {
            let (tag, after) = next_tag(rest).ok_or_else(|| bad(name))?;
            all.push(tag);
            rest = after;
        }
    }
    // `*` must be the only tag.
    let is_mixed = all.as_ref().is_some_and(|all| all.len() > 1 && all.contains(&ETag::Any));
    if is_mixed { Err(bad(name)) } else { Ok(all) }
}

/// Splits the first entity tag off a comma-separated list. A comma inside quotes belongs to the tag.
fn next_tag(list: &str) -> Option<(ETag, &str)> {
    let (tag, after) = if let Some(after) = list.strip_prefix('*') {
        (ETag::Any, after)
    } else {
        let weak = list.strip_prefix("W/");
        let (tag, after) = weak.unwrap_or(list).strip_prefix('"')?.split_once('"')?;
        let tag = tag.to_owned();
        (if weak.is_some() { ETag::Weak(tag) } else { ETag::Strong(tag) }, after)
    };
    match after.trim_start() {
        "" => Some((tag, "")),
        after => Some((tag, after.strip_prefix(',')?.trim_start())),
    }
}

/// Parses a date header as Unix time in seconds. Invalid dates are ignored.
fn time(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    let date = httpdate::parse_http_date(headers.get(name)?.to_str().ok()?).ok()?;
    date.duration_since(std::time::UNIX_EPOCH).ok().map(|since| since.as_secs())
}

fn bad(name: &HeaderName) -> HttpError {
    HttpError::bad_request("bad-header", format!("{name}: expected quoted entity tags or *"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn if_match_parses_repeated_headers_and_weak_tags() {
        let mut headers = HeaderMap::new();
        headers.append(header::IF_MATCH, HeaderValue::from_static("\"a,b\", W/\"c\""));
        headers.append(header::IF_MATCH, HeaderValue::from_static("\"d\""));
        let tags = [ETag::Strong("a,b".into()), ETag::Weak("c".into()), ETag::Strong("d".into())];
        assert_eq!(precondition(&headers).expect("valid").if_match.as_deref(), Some(&tags[..]));
        for bad in ["a", "\"a", "\"a\" \"b\"", "* \"a\"", "*, \"a\""] {
            let mut headers = HeaderMap::new();
            headers.append(header::IF_NONE_MATCH, HeaderValue::from_static(bad));
            assert!(precondition(&headers).is_err(), "{bad}");
        }
    }
}
