//! Makes a read include the writes of its own site.
//!
//! With `coordinator=zone` and quorums that do not overlap, each site acknowledges writes by itself. After a network partition,
//! the other site can lack minutes of them, and its owners alone are a read quorum. They reply first if the local disks are
//! busy, which is likely during the repair. Such a read therefore also waits for one usable owner in its own zone.
//!
//! The wait ends after half of the read's timeout, which leaves time to fetch values from the other owners. It shares the
//! timer of hedged reads.

use gramme_api::{BucketProperties, CoordinatorScope};
use gramme_quorum::Quorum;
use gramme_ring::NodeId;
use gramme_shard::ShardContext;
use gramme_step::Instant;

/// Returns `true` if a read with the quorum `r` must wait for an owner at its site.
pub(crate) fn needs_site_owner(properties: &BucketProperties, r: Quorum, replicas: u8) -> bool {
    let count = |quorum: Quorum, bucket| usize::from(quorum.resolve(replicas, bucket).unwrap_or(replicas));
    properties.coordinator == CoordinatorScope::Zone
        && count(r, properties.r) + count(Quorum::Default, properties.w) <= usize::from(replicas)
}

/// Returns the time at which a read with `deadline` stops waiting for an owner at its site.
pub(crate) fn site_wait_end(now: Instant, deadline: Instant) -> Instant {
    now + deadline.since(now) / 2
}

/// Returns `true` if `node` is in this node's zone, and is [responsive](gramme_cluster::Link::is_responsive).
pub(crate) fn is_usable_at_site(local: &ShardContext<'_>, node: NodeId) -> bool {
    let link = local.cluster.link(node);
    link.is_responsive() && link.is_in_local_zone()
}
