//! The joining node's side of a join: requests a certificate and writes the node's files.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use gramme_api::{NodeTooOld, SigningKeys};
use gramme_base::NewerFormatError;
use gramme_ring::NodeId;
use gramme_storage::raw::Store;
use gramme_transport::ConnectError;
use gramme_transport::raw::{NodeKey, send_join_request};
use gramme_wire::JoinMessage;
use gramme_wire::join::{Join, JoinError, JoinReply};

use crate::bootstrap::{Identity, ensure_uninitialized, write_node_files};
use crate::config::Config;
use crate::exit::{OUTCOME_UNKNOWN, REJECTED, UNREACHABLE, exit_error};
use crate::files::write_private;
use crate::joining::token::JoinToken;
use crate::ring_file::RingFile;
use crate::{certificates, removal, supported_version};

/// The interval at which a node without a cluster checks for a join token or a ring file.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a rejected token is first tried again. Its issuer may be reachable, upgraded or repaired by then.
const MIN_REJECTED_TOKEN_DELAY: Duration = Duration::from_secs(30);
/// The limit up to which that time doubles.
const MAX_REJECTED_TOKEN_DELAY: Duration = Duration::from_secs(3_600);

/// Returns `true` if this node has a ring file and was not removed from its cluster.
pub fn belongs_to_cluster(config: &Config) -> bool {
    config.ring_file.exists() && removal::removed_at(&config.ring_file).is_none()
}

/// Blocks until this node belongs to a cluster, either through `gramme init` or by joining with the file
/// `token`.
///
/// A node that was removed only accepts a token file that is newer than its removal. A failed attempt to join is
/// retried, unless this node does not support the cluster version. After a rejection, the node waits for another token.
pub fn wait_for_cluster(config: &Config, token: &Path) -> anyhow::Result<()> {
    let is_new = || {
        let modified_at = fs::metadata(token).and_then(|token| token.modified()).ok();
        modified_at.is_some_and(|modified_at| {
            removal::removed_at(&config.ring_file).is_none_or(|removed| modified_at > removed)
        })
    };
    tracing::info!(token_file = %token.display(), "this node belongs to no cluster or was removed; waiting for `gramme init` or a new join token");
    let mut last_error = String::new();
    let mut rejected_token = String::new();
    let mut retry_at = Instant::now();
    let mut delay = MIN_REJECTED_TOKEN_DELAY;
    while !(belongs_to_cluster(config) && Store::exists(&config.data_dir)) {
        let joined = match gramme_text::read_credentials(token) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => Some(Err(error.into())),
            Ok(text) if text.trim().is_empty() || !is_new() => None,
            Ok(text) if text == rejected_token && Instant::now() < retry_at => None,
            Ok(text) => match JoinToken::from_text(&text).and_then(|token| join(config, &token)) {
                Err(error) if error.is::<JoinError>() => {
                    tracing::warn!(token_file = %token.display(), "cannot join the cluster; waiting for a new join token: {error:#}");
                    rejected_token = text;
                    retry_at = Instant::now() + delay;
                    delay = MAX_REJECTED_TOKEN_DELAY.min(2 * delay);
                    None
                }
                joined => Some(joined),
            },
        };
        match joined {
            Some(Ok(node)) => {
                tracing::info!(%node, "joined the cluster; run `gramme plan add NODE` to assign partitions to this node");
                return Ok(());
            }
            Some(Err(error)) if error.is::<NodeTooOld>() || error.is::<NewerFormatError>() => {
                return Err(error);
            }
            Some(Err(error)) if last_error != error.to_string() => {
                tracing::warn!(token_file = %token.display(), "cannot join the cluster, retrying: {error:#}");
                last_error = error.to_string();
            }
            _ => {}
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Joins a cluster with a join token, writes the node's files, and returns the node ID.
///
/// A failed attempt can be retried: the node keeps its private key, and the token stays valid for that key.
pub fn join(config: &Config, token: &JoinToken) -> anyhow::Result<NodeId> {
    ensure_uninitialized(config)?;
    let key = load_or_generate_key(config)?;
    let joined = request_join(config, token, &key)?;
    let JoinReply { certificate, ca_cert, ca_key, ring, secret, previous_secret } = joined;
    let identity = Identity { ca: &ca_cert, ca_key: &ca_key, certificate: &certificate, key: &key.to_pem() };
    let signing_keys = SigningKeys { current: secret, previous: previous_secret };
    // The cluster has already recorded the node.
    write_node_files(config, &identity, &RingFile { ring, signing_keys })
        .map_err(|error| exit_error(OUTCOME_UNKNOWN, format!("{error:#}")))?;
    certificates::node_id(config)
}

/// Sends a join request to the addresses in the join token, and returns the reply.
pub fn request_join(config: &Config, token: &JoinToken, key: &NodeKey) -> anyhow::Result<JoinReply> {
    let addresses = config.addresses()?;
    let hosts = certificates::own_hosts(config);
    let message = Join { secret: token.secret, addresses, hosts, supported_version: supported_version() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(request_from_any(token, key, &JoinMessage::Join(message)))
}

/// Loads the node's private key from an earlier attempt to join a cluster, or generates and stores a new key.
fn load_or_generate_key(config: &Config) -> anyhow::Result<NodeKey> {
    let path = &config.key_file;
    if path.exists() {
        let key = certificates::read_file(path)?;
        return NodeKey::from_pem(&key).with_context(|| format!("invalid private key in {}", path.display()));
    }
    let key = NodeKey::generate()?;
    write_private(path, key.to_pem().as_bytes())?;
    Ok(key)
}

async fn request_from_any(
    token: &JoinToken,
    key: &NodeKey,
    message: &JoinMessage,
) -> anyhow::Result<JoinReply> {
    let anchor = token.anchor();
    let message = message.to_bytes();
    let mut failed = Vec::new();
    let mut code = UNREACHABLE;
    let mut is_unknown = false;
    for address in &token.addresses {
        let resolved = match tokio::net::lookup_host(address).await {
            Ok(resolved) => resolved,
            Err(error) => {
                failed.push(format!("{address}: {error}"));
                continue;
            }
        };
        for at in resolved {
            match send_join_request(at, &anchor, key, &message).await {
                Ok(response) => match JoinMessage::from_bytes(response, supported_version())? {
                    // Only its issuer knows a token, and a private address can lead to a node of another site.
                    JoinMessage::Rejected(JoinError::UnknownToken) => {
                        is_unknown = true;
                        failed.push(format!("{at}: this node has not issued the token, or it has expired"));
                    }
                    response => return parse_join_reply(response),
                },
                Err(error) => {
                    if matches!(error, ConnectError::NoJoinReply(_)) {
                        code = OUTCOME_UNKNOWN;
                    }
                    failed.push(format!("{at}: {error}"));
                }
            }
        }
    }
    let failure = format!("cannot join through any node of the cluster ({})", failed.join("; "));
    if is_unknown && code == UNREACHABLE {
        return Err(anyhow::Error::new(JoinError::UnknownToken).context(failure));
    }
    Err(exit_error(code, format!("{failure}; retry with the same join token")))
}

fn parse_join_reply(response: JoinMessage) -> anyhow::Result<JoinReply> {
    match response {
        JoinMessage::JoinReply(joined) => Ok(*joined),
        // The node may have failed after it redeemed the token.
        JoinMessage::Rejected(error @ JoinError::Unavailable(_)) => {
            Err(exit_error(OUTCOME_UNKNOWN, error.to_string()))
        }
        JoinMessage::Rejected(JoinError::TooOld { cluster, supported }) => {
            Err(NodeTooOld { cluster, supported }.into())
        }
        JoinMessage::Rejected(error) => Err(error.into()),
        JoinMessage::Join(_) => Err(exit_error(REJECTED, "the cluster sent an unexpected response")),
    }
}
