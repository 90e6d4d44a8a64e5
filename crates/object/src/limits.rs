//! Size limits for keys, values and objects. Decoders check these limits before allocating.

/// The maximum length of a bucket name or key, in bytes. The minimum is 1.
pub const MAX_NAME_BYTES: usize = 1_024;
/// The maximum length of a bucket type name, in bytes.
pub const MAX_BUCKET_TYPE_BYTES: usize = 255;
/// The default limit on the size of a value, in bytes.
pub const DEFAULT_MAX_VALUE_BYTES: usize = 1 << 20;
/// The highest configurable limit on the size of a value, in bytes.
pub const MAX_VALUE_BYTES: usize = 16 << 20;
/// The maximum size of a hash, set or sorted set, in bytes. A node with little memory has a lower limit.
pub const MAX_COLLECTION_BYTES: usize = 16 << 20;
/// The maximum total size of a key's siblings that a write may produce, in bytes. Well below the message size
/// limit.
pub const MAX_OBJECT_BYTES: u64 = 32 << 20;
/// The maximum size of a stored object after merges, in bytes. An object must fit in one message, and
/// three owners can each write a full collection concurrently.
pub const MAX_STORED_OBJECT_BYTES: u64 = 3 * max_layer_bytes(MAX_COLLECTION_BYTES) as u64 + (1 << 20);
/// The maximum total size of a value's headers, in bytes.
pub const MAX_HEADER_BYTES: usize = 16 << 10;
/// The maximum number of metadata headers in a new write. An HTTP response has each under two names, and Python's
/// `http.client` accepts 99 headers.
pub const MAX_METADATA_HEADERS: usize = 44;
/// The maximum total size of the names and values that a new write stores for HTTP responses, in bytes. A response has
/// the metadata twice, and Node.js accepts 16 KiB of headers.
pub const MAX_HTTP_HEADER_BYTES: usize = 7 << 10;
/// The latest allowed expiry time, in Unix milliseconds (the end of the year 9999).
pub const MAX_EXPIRY_MS: u64 = 253_402_300_799_000;
/// The default limit on siblings per key, beyond which puts are rejected. Buckets can override it.
pub const DEFAULT_MAX_SIBLINGS: u32 = 100;
/// The maximum number of CRDT commands in one write.
pub const MAX_COMMANDS: usize = 64;
/// The maximum number of keys in one page of a range query.
pub const MAX_PAGE_KEYS: u32 = 1_000;
/// The key count and size in bytes above which the cluster status reports a key group as large. No write is
/// rejected.
pub const LARGE_GROUP_THRESHOLD: (u64, u64) = (100_000, 1 << 30);

/// Returns the maximum total size of the layers of a collection whose limit is `collection_bytes`.
#[must_use]
pub const fn max_layer_bytes(collection_bytes: usize) -> usize {
    collection_bytes + collection_bytes / 4
}
