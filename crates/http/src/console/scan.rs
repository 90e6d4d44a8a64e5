//! Reads one page of keys or buckets for the data page.
//!
//! Keys are stored in the order of their hashes, so a search for a prefix or for buckets reads everything. A page
//! therefore ends when it is full or after a fixed time, and the hash at which it ends tells how far the search is. A
//! prefix that names a key group is the exception, because all its keys have one hash.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use gramme_api::{ClientListKeys, Cursor};
use gramme_object::{Key, limits};
use gramme_quorum::DEFAULT_TIMEOUT_MS;
use gramme_ring::{KeyHash, Partitioner};
use gramme_runtime::driver::Handle;
use gramme_runtime::requests;
use tokio::time::Instant;

use crate::admin::may_read;
use crate::error::HttpError;

/// The maximum number of keys, fields or members on a page.
pub(super) const PAGE_ITEMS: usize = 100;
/// The maximum number of buckets on a page. It is high because a bucket's keys are spread over all hashes, so further
/// pages mostly repeat the first.
const PAGE_BUCKETS: usize = 3_000;
/// The time after which a page starts no further listing request.
pub(super) const PAGE_TIME: Duration = Duration::from_secs(2);

/// A page of a listing.
pub(super) struct Listing {
    pub(super) keys: Vec<Key>,
    /// The number of keys on a full page.
    pub(super) limit: usize,
    /// The start of the next page. It never names a key of another bucket.
    pub(super) next: Option<Cursor>,
    /// The hash at which the last page ends.
    pub(super) last: KeyHash,
}

impl Listing {
    /// Returns the percentage of the keys that precede the next page, unless there is none or the listing is of one group.
    pub(super) fn percent(&self) -> Option<u128> {
        let next = self.next.as_ref().filter(|_| self.last == KeyHash(u64::MAX))?;
        Some((u128::from(next.hash.0) * 100) >> u64::BITS)
    }
}

/// Returns one key of each bucket on the page that the user may read.
pub(super) async fn buckets(
    handle: &Handle,
    bucket_type: &str,
    start: KeyHash,
) -> Result<Listing, HttpError> {
    let mut seen = BTreeSet::new();
    let select = |key: &Key| may_read(handle, key.bucket()) && seen.insert(key.bucket().to_vec());
    scan(handle, request(bucket_type, None, Cursor::at(start)), KeyHash(u64::MAX), PAGE_BUCKETS, select).await
}

/// Returns a page of the keys of `bucket` that start with `prefix`.
pub(super) async fn keys(
    handle: &Handle,
    bucket_type: &str,
    bucket: &[u8],
    prefix: &[u8],
    start: &Cursor,
) -> Result<Listing, HttpError> {
    let group = Key::new(bucket_type, bucket, prefix).ok().filter(|key| key.group().is_some());
    let group = group.map(|key| hash(handle, &key));
    let start = group.filter(|group| *group > start.hash).map_or_else(|| start.clone(), Cursor::at);
    let request = request(bucket_type, Some(Bytes::copy_from_slice(bucket)), start);
    scan(handle, request, group.unwrap_or(KeyHash(u64::MAX)), PAGE_ITEMS, |key: &Key| {
        key.key().starts_with(prefix)
    })
    .await
}

fn request(bucket_type: &str, bucket: Option<Bytes>, start: Cursor) -> ClientListKeys {
    let limit = limits::MAX_PAGE_KEYS;
    let timeout_ms = DEFAULT_TIMEOUT_MS;
    ClientListKeys { bucket_type: bucket_type.to_owned(), bucket, after: Some(start), limit, timeout_ms }
}

fn hash(handle: &Handle, key: &Key) -> KeyHash {
    Partitioner::new(handle.shared.ring.placement_key).hash(key.partition_key())
}

/// Collects at most `limit` keys that `select` accepts, up to the hash `last`.
async fn scan(
    handle: &Handle,
    mut request: ClientListKeys,
    last: KeyHash,
    limit: usize,
    mut select: impl FnMut(&Key) -> bool,
) -> Result<Listing, HttpError> {
    let mut keys: Vec<Key> = Vec::new();
    let deadline = Instant::now() + PAGE_TIME;
    loop {
        let mut page = requests::keys_page(handle, request.clone()).await?;
        page.keys.sort_by_cached_key(|key| (hash(handle, key), key.clone()));
        for key in page.keys.iter().filter(|key| select(key)) {
            if keys.len() == limit {
                let next = hash(handle, key);
                let after = keys.last().filter(|shown| hash(handle, shown) == next).cloned();
                return Ok(Listing { keys, limit, next: Some(Cursor { hash: next, after }), last });
            }
            keys.push(key.detached());
        }
        let next = page.next.and_then(|next| skip_other_buckets(next, &request));
        request.after = next.filter(|next| next.hash <= last);
        if request.after.is_none() || Instant::now() >= deadline {
            return Ok(Listing { keys, limit, next: request.after, last });
        }
    }
}

/// Moves a cursor past its hash unless it names a key of the listed bucket.
///
/// A replica can stop at any row, whose name must not appear in a link. The other keys with that hash belong to the
/// same key group, and therefore to the same bucket.
fn skip_other_buckets(cursor: Cursor, request: &ClientListKeys) -> Option<Cursor> {
    let is_listed = |key: &Key| {
        key.bucket_type() == request.bucket_type.as_str() && request.bucket.as_deref() == Some(key.bucket())
    };
    if cursor.after.as_ref().is_none_or(is_listed) {
        return Some(cursor);
    }
    Some(Cursor::at(KeyHash(cursor.hash.0.checked_add(1)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_names_only_listed_bucket() {
        let at = |bucket_type: &str, bucket: &str| Cursor {
            hash: KeyHash(7),
            after: Key::new(bucket_type, bucket, "g/k").ok(),
        };
        let listing = |bucket: Option<&'static str>| {
            request("grouped", bucket.map(Bytes::from), Cursor::at(KeyHash(0)))
        };
        assert_eq!(
            skip_other_buckets(at("grouped", "own"), &listing(Some("own"))),
            Some(at("grouped", "own"))
        );
        for (cursor, bucket) in [
            (at("grouped", "other"), Some("own")),
            (at("lww", "own"), Some("own")),
            (at("grouped", "own"), None),
        ] {
            assert_eq!(skip_other_buckets(cursor, &listing(bucket)), Some(Cursor::at(KeyHash(8))));
        }
    }
}
