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
    let has_prefix = |prefix: &str| {
        name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
    };
    (has_prefix("x-gramme-") || has_prefix("x-riak-"))
        && !has_prefix(META_PREFIX)
        && !has_prefix(RIAK_META_PREFIX)
}
