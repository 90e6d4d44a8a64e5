//! The check that a node supports its cluster's version.

use gramme_base::ClusterVersion;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster is at version {cluster}, but this release of Gramme supports only cluster version {supported}. \
     No data was changed. Install a release that supports cluster version {cluster}"
)]
/// Error returned if a node does not support the version of its cluster, and therefore must not take part in it.
pub struct NodeTooOld {
    /// The cluster version.
    pub cluster: ClusterVersion,
    /// The highest version that the node supports.
    pub supported: ClusterVersion,
}

impl NodeTooOld {
    /// Checks that a node that supports the version `supported` can run in a cluster at the version `cluster`.
    ///
    /// # Errors
    /// Returns both versions if `cluster` is higher.
    pub const fn check(cluster: ClusterVersion, supported: ClusterVersion) -> Result<(), Self> {
        if cluster.0 <= supported.0 { Ok(()) } else { Err(Self { cluster, supported }) }
    }
}
