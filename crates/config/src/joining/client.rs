//! The joining node's side of a join: requests a certificate and writes the node's files.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use gramme_api::Secrets;
use gramme_ring::NodeId;
use gramme_transport::{NodeKey, ask_at_door};
use gramme_wire::JoinMessage;
use gramme_wire::join::{Join, Joined};

use crate::config::Config;
use crate::exit::{REFUSED, UNREACHABLE, failure};
use crate::files::write_private;
use crate::bootstrap::{Identity, has_store, refuse_settled, settle};
use crate::joining::token::Token;
use crate::ring_file::RingFile;
use crate::{certificates, removal};

/// How often a node without a cluster looks whether it has one.
const LOOK: Duration = Duration::from_secs(1);

/// Waits until this node belongs to a cluster: until an operator founds one here, or this file has a token. A node that was
/// removed needs a token that came later.
pub fn when_told(config: &Config, token: &Path) -> anyhow::Result<()> {
    let belongs = || config.ring.exists() && removal::since(&config.ring).is_none();
    if belongs() {
        return Ok(());
    }
    let is_new = || {
        let came = fs::metadata(token).and_then(|token| token.modified()).ok();
        came.is_some_and(|came| removal::since(&config.ring).is_none_or(|removed| came > removed))
    };
    tracing::info!(token = %token.display(), "this node belongs to no cluster, or was removed: waiting for `gramme init`, or a new token to join with");
    let mut said = String::new();
    while !(belongs() && has_store(&config.data_dir)) {
        let joined = match fs::read_to_string(token) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Ok(text) if text.trim().is_empty() || !is_new() => None,
            text => Some(text.map_err(Into::into).and_then(|text| join(config, &Token::from_text(&text)?))),
        };
        match joined {
            Some(Ok(node)) => {
                tracing::info!(%node, "joined; `gramme plan add` assigns partitions to it");
                return Ok(());
            }
            Some(Err(error)) if said != error.to_string() => {
                tracing::warn!(token = %token.display(), "cannot join, and will try again: {error:#}");
                said = error.to_string();
            }
            _ => {}
        }
        std::thread::sleep(LOOK);
    }
    Ok(())
}

/// Joins with a token. A failed attempt can be repeated: the node keeps its key, and the token stays valid for that key.
pub fn join(config: &Config, token: &Token) -> anyhow::Result<NodeId> {
    refuse_settled(config)?;
    let key = own_key(config)?;
    let joined = request(config, token, &key)?;
    let Joined { certificate, authority, authority_key, ring, secret } = joined;
    let identity = Identity {
        authority: &authority,
        authority_key: &authority_key,
        certificate: &certificate,
        key: &key.to_pem(),
    };
    let secrets = Secrets { current: secret, previous: None };
    settle(config, &identity, &RingFile { ring, secrets })?;
    certificates::node(config)
}

/// Sends a join request to the nodes that the token names.
pub fn request(config: &Config, token: &Token, key: &NodeKey) -> anyhow::Result<Joined> {
    let question = Join { secret: token.secret, key: key.public(), addresses: config.addresses()? };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(ask(token, &JoinMessage::Join(question)))
}

/// The node's private key: the one of an earlier attempt, or a new one.
fn own_key(config: &Config) -> anyhow::Result<NodeKey> {
    let path = &config.key;
    if path.exists() {
        let key = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        return NodeKey::from_pem(&key).with_context(|| format!("the key in {}", path.display()));
    }
    let key = NodeKey::generate()?;
    write_private(path, key.to_pem().as_bytes())?;
    Ok(key)
}

async fn ask(token: &Token, question: &JoinMessage) -> anyhow::Result<Joined> {
    let (anchor, question) = (token.anchor(), question.to_bytes());
    let mut failed = Vec::new();
    for address in &token.addresses {
        let resolved = match tokio::net::lookup_host(address).await {
            Ok(resolved) => resolved,
            Err(error) => {
                failed.push(format!("{address}: {error}"));
                continue;
            }
        };
        for at in resolved {
            match ask_at_door(at, &anchor, &question).await {
                Ok(answer) => return understand(JoinMessage::from_bytes(answer)?),
                Err(error) => failed.push(format!("{at}: {error}")),
            }
        }
    }
    let what = format!(
        "no node of the cluster accepted this node ({}); try again with the same token",
        failed.join("; ")
    );
    Err(failure(UNREACHABLE, what))
}

fn understand(answer: JoinMessage) -> anyhow::Result<Joined> {
    match answer {
        JoinMessage::Joined(joined) => Ok(*joined),
        JoinMessage::Refused(refusal) => Err(failure(REFUSED, refusal.to_string())),
        JoinMessage::Join(_) => Err(failure(REFUSED, "the cluster sent an unexpected answer")),
    }
}
