//! Answers nodes that want to join with a token.

use bytes::Bytes;
use gramme_api::{ClientRequest, Response};
use gramme_config::certificates;
use gramme_config::config::{Config, check_addresses};
use gramme_config::joining::tokens;
use gramme_config::ring_file::RingFile;
use gramme_transport::Newcomer;
use gramme_wire::JoinMessage;
use gramme_wire::client::RingReply;
use gramme_wire::join::{Join, Joined, Refusal};
use tokio::sync::mpsc;

use crate::driver::Handle;

/// How many joining nodes may wait for an answer.
pub const QUEUE: usize = 16;

/// Answers joining nodes one at a time, so that two of them cannot use the same token.
pub async fn answer(mut newcomers: mpsc::Receiver<Newcomer>, handle: Handle, config: Config) {
    while let Some(Newcomer { address, question, answer }) = newcomers.recv().await {
        let message = match JoinMessage::from_bytes(question) {
            Ok(JoinMessage::Join(join)) => match admit(&handle, &config, join).await {
                Ok(joined) => JoinMessage::Joined(Box::new(joined)),
                Err(refusal) => {
                    tracing::warn!(%address, %refusal, "refused a node that wants to join");
                    JoinMessage::Refused(refusal)
                }
            },
            _ => JoinMessage::Refused(Refusal::Other),
        };
        // If the node has disconnected, it will ask again.
        let _: Result<(), Bytes> = answer.send(message.to_bytes());
    }
}

async fn admit(
    handle: &Handle,
    config: &Config,
    Join { secret, key, addresses }: Join,
) -> Result<Joined, Refusal> {
    // Check the token first: without one, a caller learns nothing about this node and causes no work.
    tokens::check(config, &secret)?;
    let unable = |error: anyhow::Error| Refusal::Unable(format!("{error:#}"));
    let going_down = || Refusal::Unable("it is shutting down".to_owned());
    if addresses.is_empty() {
        return Err(Refusal::Addresses("the list is empty".to_owned()));
    }
    check_addresses(&addresses).map_err(Refusal::Addresses)?;
    let authority = certificates::authority(config).map_err(unable)?;
    let (node, certificate) =
        authority.certify(key, &certificates::hosts(&addresses)).map_err(|error| unable(error.into()))?;
    let RingFile { ring, secrets } = RingFile::read(&config.ring).map_err(unable)?;
    let Some(Response::Ring { layout, .. }) = handle.ask(ClientRequest::Ring).await else {
        return Err(going_down());
    };
    if layout.is_removed(node) {
        return Err(Refusal::Removed);
    }
    let keeps_authority = tokens::redeem(config, &secret, node)?;
    if handle.ask(ClientRequest::Admit { node, addresses: addresses.clone() }).await.is_none() {
        return Err(going_down());
    }
    // Ask again, because the ring now contains the new node's addresses.
    let Some(Response::Ring { layout, addresses: known }) = handle.ask(ClientRequest::Ring).await else {
        return Err(going_down());
    };
    tracing::info!(%node, ?addresses, "a node has joined; `gramme plan add` assigns partitions to it");
    Ok(Joined {
        certificate,
        authority: authority.certificate().to_owned(),
        authority_key: if keeps_authority { String::new() } else { authority.key().to_owned() },
        ring: RingReply { layout: *layout, addresses: known, ..ring },
        secret: secrets.current,
    })
}
