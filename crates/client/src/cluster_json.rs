//! Reads the `cluster.json` that `gramme dev` writes.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use gramme_transport::{CredentialError, Credentials};
use serde_json::Value;

use crate::client::Config;

/// Why a client cannot be configured from a `cluster.json`.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read {path}: {error}")]
    Read { path: PathBuf, error: std::io::Error },
    #[error("{path} does not describe a cluster: {reason}")]
    Invalid { path: PathBuf, reason: String },
    #[error(transparent)]
    Credentials(#[from] CredentialError),
}

impl Config {
    /// Configures a client for the cluster that `path` describes.
    ///
    /// # Errors
    /// [`ConfigError`] if a file cannot be read or has the wrong content.
    pub fn from_cluster_json(path: &Path) -> Result<Self, ConfigError> {
        let invalid =
            |reason: &str| ConfigError::Invalid { path: path.to_owned(), reason: reason.to_owned() };
        let cluster: Value =
            serde_json::from_slice(&read(path)?).map_err(|error| invalid(&error.to_string()))?;
        let file = |name: &str| {
            let file =
                cluster["client"][name].as_str().ok_or_else(|| invalid("the client's files are missing"))?;
            read(Path::new(file))
        };
        let credentials = Credentials::from_pem(&file("ca")?, &file("cert")?, &file("key")?)?;
        let nodes = cluster["nodes"].as_array().ok_or_else(|| invalid("the list of nodes is missing"))?;
        let addresses = nodes.iter().filter_map(|node| node["quic"].as_array()).flatten();
        let seeds: Vec<SocketAddr> = addresses.filter_map(|text| text.as_str()?.parse().ok()).collect();
        if seeds.is_empty() {
            return Err(invalid("there are no addresses of nodes"));
        }
        Ok(Self::new(credentials, seeds))
    }
}

fn read(path: &Path) -> Result<Vec<u8>, ConfigError> {
    std::fs::read(path).map_err(|error| ConfigError::Read { path: path.to_owned(), error })
}
