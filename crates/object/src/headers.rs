//! The header names that Gramme reserves.
//!
//! A client that sends a header with one of Gramme's or Riak's prefixes expects it to have an effect. If such a header
//! were dropped or merely stored, the client would not notice, and a later release could not give it a meaning.

/// The prefix of user metadata.
pub const META_PREFIX: &str = "x-gramme-meta-";
/// Riak's alias of [`META_PREFIX`].
pub const RIAK_META_PREFIX: &str = "x-riak-meta-";

/// Returns `true` if `name` starts with `x-gramme-` or `x-riak-` and is not user metadata. Ignores ASCII case.
#[must_use]
pub fn is_reserved(name: &[u8]) -> bool {
    (has_prefix(name, "x-gramme-") || has_prefix(name, "x-riak-")) && !is_metadata(name)
}

/// Returns `true` if `name` is that of user metadata. Ignores ASCII case.
pub(crate) fn is_metadata(name: &[u8]) -> bool {
    has_prefix(name, META_PREFIX) || has_prefix(name, RIAK_META_PREFIX)
}

/// Returns `true` if HTTP responses include the stored header `name`.
#[must_use]
pub fn is_returned_over_http(name: &[u8]) -> bool {
    is_metadata(name) || name == b"content-type" || name == b"content-encoding"
}

fn has_prefix(name: &[u8], prefix: &str) -> bool {
    name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}
