//! The layout changes that an operator can stage in a plan.
//!
//! The CLI and the HTTP API share these types, so their definitions cannot diverge. The exceptions are the
//! commands that accept several nodes, which the CLI defines itself and expands to one change per node.

use std::collections::BTreeMap;

use clap::Subcommand;
use serde::{Deserialize, Serialize};

use crate::ring::LayoutVersion;

/// The default weight of a node.
pub const DEFAULT_WEIGHT: u32 = 100;

/// Returns [`DEFAULT_WEIGHT`], for use in `#[serde(default)]`.
pub const fn default_weight() -> u32 {
    DEFAULT_WEIGHT
}

/// The body of `POST /admin/plan/apply`, which commits changes without staging them.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApplyRequest {
    /// The layout from which the changes were derived. The request fails if it is no longer current.
    pub layout: LayoutVersion,
    pub changes: Vec<Change>,
}

/// The body of `POST /admin/plan` and `POST /admin/plan/preview`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Changes {
    pub changes: Vec<Change>,
}

/// A change to the cluster layout that can be staged in a plan.
#[derive(Debug, Clone, Subcommand, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Change {
    /// Adds a node that has joined, which assigns partitions to it.
    #[command(skip)]
    Add {
        node: String,
        #[serde(default)]
        zone: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        site: String,
        #[serde(default = "default_weight")]
        weight: u32,
    },
    /// Removes a node after it has transferred all its partitions.
    #[command(skip)]
    Remove { node: String },
    /// Removes an unreachable node that is permanently lost.
    #[command(skip)]
    ForceRemove { node: String },
    /// Stage revoking all certificates of a native client
    ///
    /// The revocation is permanent. Issue new certificates under a different client name.
    RevokeClient {
        /// The client's name, as in `gramme certificate issue-client NAME`
        client: String,
    },
    /// Stage replacing a node with one that has joined
    ///
    /// The new node takes over the partitions, zone and weight of the old node, which then leaves the cluster. No other
    /// partitions move. If the old node is permanently lost, also stage `gramme plan force-remove OLD`, or
    /// the commit is rejected.
    Replace {
        /// The node to remove: its name, HTTP address, ID, or ID prefix of at least four digits
        old: String,
        /// The replacement node: its name, HTTP address, ID, or ID prefix of at least four digits
        new: String,
    },
    /// Stage changing a node's weight, which determines its share of the data
    SetWeight {
        /// The node's name, HTTP address, ID, or ID prefix of at least four digits
        node: String,
        /// The node's capacity relative to the other nodes
        weight: u32,
    },
    /// Stage changing a node's failure zone
    SetZone {
        /// The node's name, HTTP address, ID, or ID prefix of at least four digits
        node: String,
        /// The new zone, such as a rack or data center. The replicas of a key are spread across zones
        zone: String,
    },
    /// Sets the site of a member that has none.
    #[command(skip)]
    SetSite { node: String, site: String },
    /// Replaces the sites, and the replicas of each.
    #[command(skip)]
    SetSites { replicas: BTreeMap<String, u8> },
    /// Stage changing the replication factor
    SetReplicas {
        /// The number of replicas of each key (N)
        n: u8,
    },
    /// Stage splitting each partition in two
    ///
    /// More partitions can be spread evenly across more nodes. Both halves keep their owners, so no data
    /// moves.
    Split,
    /// Stage raising the cluster version to the highest that all members support
    ///
    /// Run this after you have installed a new release on every node. It enables the release's new features.
    /// Once it is committed, nodes can no longer be downgraded.
    Upgrade,
}

impl Change {
    /// Returns mutable references to the node arguments of the change, so that names can be resolved to IDs.
    pub fn nodes(&mut self) -> Vec<&mut String> {
        match self {
            Self::Add { node, .. }
            | Self::Remove { node }
            | Self::ForceRemove { node }
            | Self::SetWeight { node, .. }
            | Self::SetSite { node, .. }
            | Self::SetZone { node, .. } => vec![node],
            Self::Replace { old, new } => vec![old, new],
            Self::RevokeClient { .. }
            | Self::SetSites { .. }
            | Self::SetReplicas { .. }
            | Self::Split
            | Self::Upgrade => Vec::new(),
        }
    }
}
