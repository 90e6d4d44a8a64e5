//! Options that select the node to connect to.

use std::convert::Infallible;
use std::path::PathBuf;

use clap::Args;
use clap::builder::{PathBufValueParser, TypedValueParser};
use gramme_config::exit::{USAGE, exit_error};

/// Returns the user's secret in `GRAMME_SECRET` without surrounding space, or `None` if there is none.
pub(crate) fn secret() -> anyhow::Result<Option<String>> {
    let value = std::env::var_os("GRAMME_SECRET").unwrap_or_default();
    let value = value.to_string_lossy();
    let secret = gramme_text::trim(&value);
    if !secret.bytes().all(|byte| byte.is_ascii_graphic()) {
        let message = "GRAMME_SECRET must consist of printable ASCII characters without spaces; nothing was sent. If it \
                       comes from a file, save that file as UTF-8";
        return Err(exit_error(USAGE, message));
    }
    Ok((!secret.is_empty()).then(|| secret.to_owned()))
}

/// Parses an argument that may come from a line of a file.
pub(crate) fn trimmed(text: &str) -> Result<String, Infallible> {
    Ok(gramme_text::trim(text).to_owned())
}

/// Like [`trimmed`], for a path.
pub(crate) fn trimmed_path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new()
        .map(|path| path.to_str().map(|text| gramme_text::trim(text).into()).unwrap_or(path))
}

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
        value_delimiter = ',',
        value_parser = trimmed
    )]
    pub(crate) nodes: Vec<String>,
    /// The CA certificate from `gramme certificate show-ca`, or from the issuer of `tls_cert_file`. Enables TLS
    #[arg(id = "cacert", long = "cacert", global = true, value_name = "FILE", env = "GRAMME_CACERT", value_parser = trimmed_path())]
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
