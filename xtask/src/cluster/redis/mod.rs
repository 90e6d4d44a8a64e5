//! Tests of the Redis interface: reply compatibility, atomicity, scripts, limits, and network partitions.

pub(super) mod differential;
pub(super) mod limits;
pub(super) mod network_partitions;
pub(super) mod races;
pub(crate) mod raw;
pub(super) mod replies;
pub(super) mod scripts;
pub(super) mod strict_keys;

/// Installs `redis-cli` if it is missing.
pub(super) fn require_redis_cli() -> anyhow::Result<()> {
    crate::run::require_program("redis-cli", "redis-tools")
}
