//! Tests of the Redis interface: reply compatibility, limits, and behavior during network partitions.

pub(super) mod limits;
pub(super) mod network_partitions;
mod raw;
pub(super) mod replies;

/// Installs `redis-cli` if it is missing.
pub(super) fn require_redis_cli() -> anyhow::Result<()> {
    crate::run::require_program("redis-cli", "redis-tools")
}
