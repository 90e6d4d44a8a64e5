//! The request headers with a reserved prefix that the API accepts. All others are rejected on every route.

use gramme_object::headers::is_reserved;
use hyper::http::{HeaderMap, HeaderName};

use crate::error::HttpError;
use crate::etag::{IF_NOT_MODIFIED, RIAK_IF_NOT_MODIFIED};
use crate::expires::EXPIRES;
use crate::params::{CONTEXT, SESSION, VCLOCK};
use crate::render::{DELETED, RECEIPT, RIAK_DELETED, TOMBSTONES};

/// The headers that have an effect on some route.
static SUPPORTED: [HeaderName; 6] =
    [CONTEXT, SESSION, EXPIRES, IF_NOT_MODIFIED, VCLOCK, RIAK_IF_NOT_MODIFIED];

/// The headers that are accepted without an effect. Riak's libraries send a client ID with every request, and some
/// clients copy all headers of a response into their next write.
static IGNORED: [HeaderName; 5] = [
    HeaderName::from_static("x-riak-clientid"),
    HeaderName::from_static(DELETED),
    HeaderName::from_static(RIAK_DELETED),
    RECEIPT,
    TOMBSTONES,
];

/// Fails if a header has a reserved name that this release does not know.
pub(crate) fn reject_unknown(headers: &HeaderMap) -> Result<(), HttpError> {
    let is_unknown = |name: &&HeaderName| {
        is_reserved(name.as_str().as_bytes()) && !SUPPORTED.contains(name) && !IGNORED.contains(name)
    };
    let Some(name) = headers.keys().find(is_unknown) else { return Ok(()) };
    let advice = if ["x-riak-index-", "x-gramme-index-"]
        .iter()
        .any(|prefix| name.as_str().starts_with(prefix))
    {
        "Secondary indexes take their terms from the value. Put the term into a field of a JSON value, and declare an index \
         on that field with `gramme index create`"
            .to_owned()
    } else {
        let supported: Vec<&str> = SUPPORTED.iter().map(HeaderName::as_str).collect();
        format!("Use one of {}, or x-gramme-meta-NAME for your own metadata", supported.join(", "))
    };
    Err(HttpError::bad_request("bad-header", format!("unknown header {name}; nothing was changed. {advice}")))
}
