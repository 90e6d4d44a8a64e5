//! Watches, which return each new state of a key or of a page of a key group.
//!
//! A watch remembers only the tag of the last state that it returned. Each request asks a node for a state with a
//! different tag, so any node can continue the watch.

use bytes::Bytes;
use gramme_quorum::{GetError, GetOptions};
use gramme_wire::{ClientMessage, client};

use crate::bucket::{Bucket, Get, decode};
use crate::condition::Tag;
use crate::error::Error;
use crate::range::{Page, RangeQuery, decode_page, page_tag};
use crate::response::GetResponse;

/// The time for which a node holds one request of a watch, in milliseconds.
const WAIT_MS: u32 = 300_000;

impl Bucket {
    /// Creates a watch of `key`. To set options, use [`Get::watch`].
    ///
    /// ```no_run
    /// # async fn example(client: gramme_client::Client) -> Result<(), gramme_client::Error> {
    /// let mut watch = client.bucket("carts").watch("ann");
    /// loop {
    ///     let cart = watch.next().await?;
    ///     println!("{:?}", cart.values().collect::<Vec<_>>());
    /// }
    /// # }
    /// ```
    pub fn watch(&self, key: impl AsRef<[u8]>) -> KeyWatch {
        self.get(key).watch()
    }
}

impl Get {
    /// Converts this read into a watch of its key, which uses the read's options.
    pub const fn watch(self) -> KeyWatch {
        KeyWatch { get: self, has_started: false, tag: None, context: None }
    }
}

impl RangeQuery {
    /// Converts this range query into a watch of its page.
    pub const fn watch(self) -> PageWatch {
        PageWatch { query: self, tag: None }
    }
}

/// A watch that returns each new state of a key.
///
/// It does not return a state older than the previous one, unless none of the nodes that it tries finds that state
/// within the timeout. Only its first read is part of the bucket's [session](Bucket::with_session).
#[derive(Clone, Debug)]
#[must_use = "a watch does nothing until `next` is awaited"]
pub struct KeyWatch {
    get: Get,
    has_started: bool,
    /// The tag of the last returned state, or `None` if that state had no value.
    tag: Option<Tag>,
    /// The causal context that the next state must cover.
    context: Option<Bytes>,
}

impl KeyWatch {
    /// Waits until the key differs from the last returned state, and returns the new state. The first call returns
    /// the current state immediately.
    ///
    /// Intermediate states may be skipped, and an unchanged value may be returned again. If a node fails, the watch
    /// continues at another one.
    ///
    /// This method is cancel safe. Dropping the future ends the request on the node.
    ///
    /// # Errors
    /// Fails if the request is invalid, or if the key cannot be read for the duration of the timeout. The watch
    /// remains usable, and the next call returns any change that has happened in the meantime.
    pub async fn next(&mut self) -> Result<GetResponse, Error> {
        let response = if self.has_started { self.changed().await? } else { self.get.clone().await? };
        self.has_started = true;
        self.tag = response.tag();
        self.context = Some(response.context().as_bytes().clone());
        Ok(response)
    }

    async fn changed(&mut self) -> Result<GetResponse, Error> {
        let Get { bucket, key, options } = &self.get;
        loop {
            let watch = client::Watch {
                key: bucket.key(key)?,
                key_range: None,
                options: GetOptions { session: self.context.iter().cloned().collect(), ..options.clone() },
                tag: self.tag.as_ref().map(Tag::to_string),
                wait_ms: WAIT_MS,
            };
            match bucket.client.wait(watch).await {
                Ok(ClientMessage::GetReply(reply)) => {
                    let found = reply.outcome?;
                    let response = GetResponse::new(found.context, decode(&found.object)?);
                    if response.tag() != self.tag {
                        return Ok(response);
                    }
                }
                Ok(other) => {
                    return Err(Error::Protocol(format!("expected a get reply, got {}", other.name())));
                }
                // The last state may have been lost with its only replica.
                Err(Error::Get(GetError::SessionNotSatisfied)) if self.context.is_some() => {
                    self.context = None;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// A watch that returns each new state of one page of a key group.
///
/// A range query has no session guarantees, so the page can briefly return to an older state during a failure, or if
/// the read and write quorums do not overlap.
#[derive(Clone, Debug)]
#[must_use = "a watch does nothing until `next` is awaited"]
pub struct PageWatch {
    query: RangeQuery,
    /// The tag of the last returned page, or `None` before the first one.
    tag: Option<String>,
}

impl PageWatch {
    /// Waits until the page differs from the last returned one, and returns it. The first call returns the current
    /// page immediately.
    ///
    /// A page changes if one of its keys is added, changed, deleted or expires. Intermediate states may be skipped,
    /// and an unchanged page may be returned again. If a node fails, the watch continues at another one.
    ///
    /// This method is cancel safe. Dropping the future ends the request on the node.
    ///
    /// # Errors
    /// Fails if the query is invalid, or if the page cannot be read for the duration of the timeout. The watch
    /// remains usable, and the next call returns any change that has happened in the meantime.
    pub async fn next(&mut self) -> Result<Page, Error> {
        loop {
            let client::RangeQuery { prefix, key_range, options } = self.query.to_message()?;
            let tag = self.tag.clone();
            let wait_ms = if self.tag.is_some() { WAIT_MS } else { 0 };
            let watch = client::Watch { key: prefix, key_range: Some(key_range), options, tag, wait_ms };
            let page = decode_page(self.query.bucket.client.wait(watch).await?)?;
            let tag = Some(page_tag(&self.query.bucket, &page)?);
            if tag != self.tag {
                self.tag = tag;
                return Ok(page);
            }
        }
    }
}
