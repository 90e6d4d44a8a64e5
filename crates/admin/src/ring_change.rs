//! Changes to the cluster that an operator stages. The command line and the HTTP interface share these types, so that they
//! cannot drift apart.

use clap::Subcommand;
use serde::{Deserialize, Serialize};

/// The weight of a node if none is given.
pub const DEFAULT_WEIGHT: u32 = 100;

const fn default_weight() -> u32 {
    DEFAULT_WEIGHT
}

/// The body of `POST /admin/plan`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Changes {
    pub changes: Vec<Change>,
}

/// A change to the members or the partitions.
#[derive(Debug, Clone, Subcommand, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Change {
    /// Assign partitions to a node that has joined
    Add {
        /// The node's name, address or id
        node: String,
        /// The node's failure zone, for example a rack or a room: replicas of a key are spread over zones
        #[arg(long, default_value = "")]
        #[serde(default)]
        zone: String,
        /// The node's capacity relative to the other nodes
        #[arg(long, default_value_t = DEFAULT_WEIGHT)]
        #[serde(default = "default_weight")]
        weight: u32,
    },
    /// Move all partitions away from a node, then remove it
    Remove {
        /// The node's name, address or id
        node: String,
    },
    /// Continue without a node that does not answer and will never come back: other nodes take its place
    ForceRemove {
        /// The node's name, address or id
        node: String,
    },
    /// Refuse all certificates of a native client, now and for ever. Issue new ones under another name
    RevokeClient {
        /// The client's name, as in `gramme certificate issue-client NAME`
        client: String,
    },
    /// Replace a node with another, which takes over its partitions; nothing else moves
    Replace {
        /// The node to remove, by name, address or id
        old: String,
        /// The node that takes its place
        new: String,
    },
    /// Change a node's weight
    SetWeight {
        /// The node's name, address or id
        node: String,
        /// The node's capacity relative to the other nodes
        weight: u32,
    },
    /// Change a node's failure zone
    SetZone {
        /// The node's name, address or id
        node: String,
        /// The zone's name
        zone: String,
    },
    /// Change how many copies of each key are kept
    SetReplicas {
        /// The number of copies (N)
        n: u8,
    },
    /// Split each partition in two, so that more nodes can share them evenly. No data moves
    Split,
}

impl Change {
    /// The nodes that it names.
    pub fn nodes(&mut self) -> Vec<&mut String> {
        match self {
            Self::Add { node, .. }
            | Self::Remove { node }
            | Self::ForceRemove { node }
            | Self::SetWeight { node, .. }
            | Self::SetZone { node, .. } => vec![node],
            Self::Replace { old, new } => vec![old, new],
            Self::RevokeClient { .. } | Self::SetReplicas { .. } | Self::Split => Vec::new(),
        }
    }
}
