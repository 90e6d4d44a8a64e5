//! Stores the valid join tokens, one file each, in the `tokens` directory next to the ring file.
//!
//! Write access to this directory is the permission to admit nodes, so no interface needs its own access
//! control for that. Tokens also survive a restart. Each file is named after a digest of the secret, and the
//! secret itself is not stored, so a copy of the directory cannot be used to join.
//!
//! ```text
//! {"version": 3, "expires_at": Unix time in seconds, "max_uses": maximum number of nodes,
//!  "joined": ["IDs of the nodes that have joined"], "no_ca_key": whether to withhold the CA key}
//! ```

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_base::NewerFormatError;
use gramme_ring::NodeId;
use gramme_wire::join::JoinError;
use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::files::{create_private_dir, write_private};
use crate::time::{ceil_secs, unix_time};

const VERSION: u32 = 3;

#[derive(Debug, Serialize, Deserialize)]
struct TokenRecord {
    version: u32,
    expires_at: u64,
    max_uses: u32,
    joined: Vec<String>,
    /// Whether the CA key is withheld from nodes that join with this token.
    no_ca_key: bool,
    /// The hash of the CA key at the token's creation. The holder of a token must never receive a later key.
    ca_key_hash: String,
}

fn tokens_dir(config: &Config) -> PathBuf {
    config.ring_file.with_file_name("tokens")
}

fn name(secret: &[u8; 16]) -> String {
    blake3::derive_key("gramme 2026 join token", secret)[..8]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

fn ca_key_hash(config: &Config) -> String {
    blake3::hash(&fs::read(&config.ca_key_file).unwrap_or_default()).to_string()
}

fn now() -> u64 {
    unix_time().as_secs()
}

fn read(path: &Path) -> anyhow::Result<Option<TokenRecord>> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => bytes.with_context(|| format!("cannot read {}", path.display()))?,
    };
    // Check the version first: other versions may have other fields.
    let version =
        serde_json::from_slice::<serde_json::Value>(&bytes).ok().and_then(|entry| entry["version"].as_u64());
    NewerFormatError::check_format(path.display(), version.unwrap_or(0), VERSION)?;
    let entry: TokenRecord = serde_json::from_slice(&bytes).with_context(|| format!("{}", path.display()))?;
    ensure!(entry.version == VERSION, "{} has unsupported version {}", path.display(), entry.version);
    Ok(Some(entry))
}

fn write(path: &Path, entry: &TokenRecord) -> anyhow::Result<()> {
    write_private(path, &serde_json::to_vec(entry)?)
}

/// Stores a join token whose `secret` is valid for `ttl`, and deletes expired tokens.
pub fn create(
    config: &Config,
    secret: &[u8; 16],
    ttl: Duration,
    max_uses: u32,
    no_ca_key: bool,
) -> anyhow::Result<()> {
    let directory = tokens_dir(config);
    create_private_dir(&directory)?;
    for file in fs::read_dir(&directory)?.flatten() {
        // An unreadable file is not a valid token. Keep it for the operator to examine.
        if let Ok(Some(entry)) = read(&file.path())
            && entry.expires_at < now()
        {
            fs::remove_file(file.path())?;
        }
    }
    let expires_at = now().saturating_add(ceil_secs(ttl));
    let entry = TokenRecord {
        version: VERSION,
        expires_at,
        max_uses,
        joined: Vec::new(),
        no_ca_key,
        ca_key_hash: ca_key_hash(config),
    };
    write(&directory.join(name(secret)), &entry)
}

fn find(config: &Config, path: &Path) -> Result<TokenRecord, JoinError> {
    let unable = |error: anyhow::Error| JoinError::Unavailable(format!("{error:#}"));
    let entry = read(path).map_err(unable)?.filter(|entry| entry.ca_key_hash == ca_key_hash(config));
    let entry = entry.ok_or(JoinError::UnknownToken)?;
    if entry.expires_at < now() { Err(JoinError::Expired) } else { Ok(entry) }
}

/// Checks that `secret` belongs to an unexpired join token that was created on this node.
pub fn check(config: &Config, secret: &[u8; 16]) -> Result<(), JoinError> {
    find(config, &tokens_dir(config).join(name(secret))).map(drop)
}

/// Redeems a join token for `node`, and returns `true` if the CA key must be withheld from the node.
///
/// Fails if the token is unknown, has expired, or was already used by `max_uses` other nodes.
pub fn redeem(config: &Config, secret: &[u8; 16], node: NodeId) -> Result<bool, JoinError> {
    let path = tokens_dir(config).join(name(secret));
    let mut entry = find(config, &path)?;
    let node = node.to_string();
    if entry.joined.contains(&node) {
        return Ok(entry.no_ca_key);
    }
    if entry.joined.len() >= entry.max_uses as usize {
        return Err(JoinError::Used);
    }
    entry.joined.push(node);
    write(&path, &entry).map_err(|error| JoinError::Unavailable(format!("{error:#}")))?;
    Ok(entry.no_ca_key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_limits_distinct_nodes_and_allows_retries() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("gramme.toml");
        fs::write(&file, "http_addr = \"127.0.0.1:1\"\nquic_addr = \"127.0.0.1:2\"\n").expect("a file");
        let config = Config::load(&file, &[], |_| None).expect("settings");
        let secret = [1; 16];
        let node = NodeId(1);
        let other = NodeId(2);
        assert_eq!(redeem(&config, &secret, node), Err(JoinError::UnknownToken));
        create(&config, &secret, Duration::from_secs(60), 2, true).expect("a token");
        assert_eq!(redeem(&config, &secret, node), Ok(true));
        assert_eq!(
            redeem(&config, &secret, node),
            Ok(true),
            "a retry succeeds, because the response may have been lost"
        );
        assert_eq!(redeem(&config, &secret, other), Ok(true));
        assert_eq!(redeem(&config, &secret, NodeId(3)), Err(JoinError::Used));
        // An expired token is deleted when the next one is created.
        let old = [2; 16];
        let path = tokens_dir(&config);
        create(&config, &old, Duration::from_secs(60), 1, false).expect("a token");
        let expired = TokenRecord {
            version: VERSION,
            expires_at: 1,
            max_uses: 1,
            joined: Vec::new(),
            no_ca_key: false,
            ca_key_hash: ca_key_hash(&config),
        };
        write(&path.join(name(&old)), &expired).expect("a file");
        assert_eq!(redeem(&config, &old, node), Err(JoinError::Expired));
        create(&config, &[3; 16], Duration::from_secs(60), 1, false).expect("a token");
        assert_eq!(redeem(&config, &old, node), Err(JoinError::UnknownToken));
        assert_eq!(redeem(&config, &secret, node), Ok(true), "valid tokens are kept");
        fs::write(&config.ca_key_file, "a new CA").expect("a file");
        assert_eq!(redeem(&config, &secret, node), Err(JoinError::UnknownToken));
    }

    #[test]
    fn newer_token_file_is_recognized() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("token");
        fs::write(&path, r#"{"version": 4}"#).expect("a file");
        assert!(read(&path).expect_err("refused").is::<NewerFormatError>());
    }
}
