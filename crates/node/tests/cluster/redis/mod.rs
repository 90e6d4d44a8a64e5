//! Tests of the Redis interface: reply compatibility, atomicity, scripts, limits, and network partitions.

pub(super) mod diagnostics;
pub(super) mod differential;
pub(super) mod limits;
pub(super) mod migration;
pub(super) mod network_partitions;
pub(crate) mod pubsub;
pub(super) mod races;
pub(crate) mod raw;
pub(super) mod replies;
pub(super) mod scripts;
pub(super) mod sentinel;
pub(super) mod strict_keys;
pub(super) mod strict_lock;

use super::http::{HttpClient, JSON};

/// Installs `redis-cli` if it is missing.
pub(super) fn require_redis_cli() -> anyhow::Result<()> {
    crate::run::require_program("redis-cli", "redis-tools")
}

/// Makes the keys of database 0 that match any of the space-separated `patterns` strict.
pub(crate) fn set_strict_keys(node: &HttpClient, patterns: &str) -> anyhow::Result<()> {
    let body = serde_json::json!({ "props": { "strict_keys": patterns } }).to_string();
    node.send("PUT", "/types/redis/buckets/0/props", JSON, body.as_bytes())?.assert_status(204).map(drop)
}
