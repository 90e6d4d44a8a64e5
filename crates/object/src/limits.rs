//! How large things may be. Every decoder checks against these before it allocates.

/// The longest bucket or key, in bytes; the shortest is 1.
pub const MAX_NAME_BYTES: usize = 1_024;
/// The longest name of a bucket type, in bytes.
pub const MAX_BUCKET_TYPE_BYTES: usize = 255;
/// The largest value unless configured otherwise, in bytes.
pub const DEFAULT_MAX_VALUE_BYTES: usize = 1 << 20;
/// The largest value that may be configured, in bytes.
pub const MAX_VALUE_BYTES: usize = 16 << 20;
/// All siblings of a key together, in bytes: well below what fits into one message.
pub const MAX_OBJECT_BYTES: u64 = 32 << 20;
/// The largest object that a replica keeps, in bytes, whatever is merged into it: it must fit into a message.
pub const MAX_STORED_OBJECT_BYTES: u64 = 48 << 20;
/// All headers of a value together, in bytes.
pub const MAX_HEADER_BYTES: usize = 16 << 10;
/// The last instant at which a value may expire, in milliseconds since 1970: the end of the year 9999.
pub const MAX_EXPIRY_MS: u64 = 253_402_300_799_000;
/// Siblings under one key before a put is refused, unless the bucket says otherwise.
pub const DEFAULT_MAX_SIBLINGS: u32 = 100;
/// The most commands in one write.
pub const MAX_COMMANDS: usize = 64;
/// The most keys in a page of a group.
pub const MAX_PAGE_KEYS: u32 = 1_000;
/// The keys and the bytes of a group beyond which the status names it. Nothing is refused.
pub const LARGE_GROUP_THRESHOLD: (u64, u64) = (100_000, 1 << 30);
