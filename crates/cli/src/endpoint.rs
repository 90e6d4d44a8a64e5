//! Options that select the node to connect to.

use std::path::PathBuf;

use clap::Args;

/// Connection options. The user's secret is read from the environment, because other users can see arguments.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Endpoint {
    /// Comma-separated HTTP addresses of nodes, tried in order (default: the cluster that `gramme dev`
    /// started last). Set GRAMME_SECRET to authenticate
    #[arg(
        id = "endpoint",
        long = "endpoint",
        global = true,
        value_name = "HOST:PORT",
        env = "GRAMME_ENDPOINT",
        value_delimiter = ','
    )]
    pub(crate) nodes: Vec<String>,
    /// The CA certificate from `gramme certificate show-ca`, or from the issuer of `tls_cert_file`. Enables TLS
    #[arg(id = "cacert", long = "cacert", global = true, value_name = "FILE", env = "GRAMME_CACERT")]
    pub(crate) cacert: Option<PathBuf>,
    /// The configuration file of a local node to connect to as an admin. Requires read access to the node's
    /// key instead of a secret. Overrides --endpoint
    #[arg(id = "config", long = "config", global = true, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Whether `GRAMME_*` variables are ignored instead of overriding the settings in `config`.
    #[arg(skip)]
    pub(crate) ignores_environment: bool,
}

impl Endpoint {
    /// Creates an endpoint for the node with this HTTP address.
    #[cfg(test)]
    pub(crate) fn from_address(node: &str) -> Self {
        Self { nodes: vec![node.to_owned()], ..Self::default() }
    }

    /// Creates an endpoint that connects as local admin to the node with this configuration file.
    ///
    /// Only the file is read, because settings in the environment describe a different node. For example, the
    /// container image sets them for `gramme node`, and the nodes of `gramme dev` do not inherit them.
    pub(crate) fn local_admin(config: PathBuf) -> Self {
        Self { config: Some(config), ignores_environment: true, ..Self::default() }
    }
}
