//! Pages of a group: keys that stand together, read in order.

use std::time::Duration;

use bytes::Bytes;
use gramme_quorum::{GetOptions, Quorum};
use gramme_router::Operation;
use gramme_wire::peer::KeyRange;
use gramme_wire::{ClientMessage, client};

use crate::bucket::{Bucket, RequestFuture, decode, duration, millis, to_bytes};
use crate::error::Error;
use crate::response::GetResponse;

impl Bucket {
    /// Prepares a read of the keys that begin with `prefix`, with their values. The bucket must be of the type `grouped`, and the
    /// prefix must name a group, with its `/`. A page reads at R, also in a session.
    ///
    /// ```no_run
    /// # async fn example(client: gramme_client::Client) -> Result<(), gramme_client::Error> {
    /// let newest = client.typed_bucket("grouped", "orders").range("ann/").reverse().limit(50);
    /// let page = newest.clone().await?;
    /// if let Some(next) = page.next {
    ///     let older = newest.after(next).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn range(&self, prefix: impl AsRef<[u8]>) -> RangeQuery {
        let options = GetOptions { timeout_ms: millis(self.client.timeout()), ..GetOptions::default() };
        RangeQuery {
            bucket: self.clone(),
            prefix: to_bytes(prefix),
            after: None,
            is_reversed: false,
            limit: 100,
            options,
        }
    }
}

/// A read of a page that has not been sent yet.
#[derive(Clone, Debug)]
#[must_use = "nothing is read before `.await`"]
pub struct RangeQuery {
    bucket: Bucket,
    prefix: Bytes,
    after: Option<Bytes>,
    is_reversed: bool,
    limit: u32,
    options: GetOptions,
}

/// Keys of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// Keys that have a value, in the order of their bytes, each with what a get would return.
    pub items: Vec<(Bytes, GetResponse)>,
    /// For [`RangeQuery::after`]. `None` after the last page.
    pub next: Option<Bytes>,
}

impl RangeQuery {
    /// The greatest key comes first.
    pub const fn reverse(mut self) -> Self {
        self.is_reversed = true;
        self
    }

    /// The most keys: 1 to 1,000, by default 100.
    pub const fn limit(mut self, limit: u32) -> Self {
        self.limit = limit;
        self
    }

    /// Only keys that come after this one. It need not exist.
    pub fn after(mut self, key: impl AsRef<[u8]>) -> Self {
        self.after = Some(to_bytes(key));
        self
    }

    /// How many replicas must answer.
    pub const fn r(mut self, r: Quorum) -> Self {
        self.options.r = r;
        self
    }

    /// Sets the timeout.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout_ms = millis(timeout);
        self
    }

    async fn send(self) -> Result<Page, Error> {
        let Self { bucket, prefix, after, is_reversed, limit, options } = self;
        let (prefix, timeout) = (bucket.key(&prefix)?, duration(options.timeout_ms));
        let range =
            KeyRange { after: after.map(|after| bucket.key(&after)).transpose()?, is_reversed, limit };
        let message = ClientMessage::RangeQuery(client::RangeQuery {
            prefix: prefix.clone(),
            key_range: range,
            options,
        });
        let page = match bucket.client.request(Operation::Read, &prefix, &message, timeout).await? {
            ClientMessage::RangeQueryReply(reply) => reply.outcome?,
            other => return Err(Error::Protocol(format!("a {} instead of a page", other.name()))),
        };
        let items = page.items.into_iter().map(|(key, found)| {
            Ok((to_bytes(key.key()), GetResponse::new(found.context, &decode(&found.object)?)))
        });
        Ok(Page {
            items: items.collect::<Result<_, Error>>()?,
            next: page.next.map(|key| to_bytes(key.key())),
        })
    }
}

impl IntoFuture for RangeQuery {
    type Output = Result<Page, Error>;
    type IntoFuture = RequestFuture<'static, Page>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}
