//! The node that a command talks to.

use std::path::PathBuf;

use clap::Args;

/// The nodes that a command talks to. A user's secret comes from the environment, since others see the arguments.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Endpoint {
    /// HTTP addresses of nodes, asked in turn (default: the cluster that `gramme dev` started last). A secret is read from
    /// GRAMME_SECRET
    #[arg(
        id = "endpoint",
        long = "endpoint",
        global = true,
        value_name = "HOST:PORT",
        env = "GRAMME_ENDPOINT",
        value_delimiter = ','
    )]
    pub(crate) nodes: Vec<String>,
    /// The file that `gramme certificate show-ca` printed; connections are then encrypted
    #[arg(id = "cacert", long = "cacert", global = true, value_name = "FILE", env = "GRAMME_CACERT")]
    pub(crate) cacert: Option<PathBuf>,
    /// Ask the node with this configuration file, as its operator: whoever can read its key needs no secret. Then --endpoint does
    /// not count
    #[arg(id = "config", long = "config", global = true, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
}

impl Endpoint {
    /// A single node.
    pub(crate) fn from_address(node: &str) -> Self {
        Self { nodes: vec![node.to_owned()], ..Self::default() }
    }

    /// The node with this configuration file, asked as its operator.
    pub(crate) fn local_admin(config: PathBuf) -> Self {
        Self { config: Some(config), ..Self::default() }
    }
}
