//! Pages of a group: keys that stand together, read in order.

use std::time::Duration;

use bytes::Bytes;
use gramme_quorum::{GetOptions, Threshold};
use gramme_router::Operation;
use gramme_wire::peer::Span;
use gramme_wire::{ClientMessage, client};

use crate::bucket::{Bucket, Sent, copy, decode, duration, millis};
use crate::error::Error;
use crate::response::Read;

impl Bucket {
    /// Prepares a read of the keys that begin with `prefix`, with their values. The bucket must be of the type `grouped`, and the
    /// prefix must name a group, with its `/`. A page reads at R, also in a session.
    ///
    /// ```no_run
    /// # async fn example(client: gramme_client::Client) -> Result<(), gramme_client::Error> {
    /// let newest = client.bucket_of_type("grouped", "orders").page("ann/").reverse().limit(50);
    /// let page = newest.clone().await?;
    /// if let Some(next) = page.next {
    ///     let older = newest.after(next).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn page(&self, prefix: impl AsRef<[u8]>) -> GetPage {
        let options = GetOptions { timeout: millis(self.client.timeout()), ..GetOptions::default() };
        GetPage {
            bucket: self.clone(),
            prefix: copy(prefix),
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
pub struct GetPage {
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
    pub items: Vec<(Bytes, Read)>,
    /// For [`GetPage::after`]. `None` after the last page.
    pub next: Option<Bytes>,
}

impl GetPage {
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
        self.after = Some(copy(key));
        self
    }

    /// How many replicas must answer.
    pub const fn r(mut self, r: Threshold) -> Self {
        self.options.r = r;
        self
    }

    /// Sets the timeout.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = millis(timeout);
        self
    }

    async fn send(self) -> Result<Page, Error> {
        let Self { bucket, prefix, after, is_reversed, limit, options } = self;
        let (prefix, within) = (bucket.key(&prefix)?, duration(options.timeout));
        let span = Span { after: after.map(|after| bucket.key(&after)).transpose()?, is_reversed, limit };
        let message = ClientMessage::Page(client::Page { prefix: prefix.clone(), span, options });
        let page = match bucket.client.request(Operation::Read, &prefix, &message, within).await? {
            ClientMessage::PageReply(reply) => reply.outcome?,
            other => return Err(Error::Protocol(format!("a {} instead of a page", other.name()))),
        };
        let items = page
            .items
            .into_iter()
            .map(|(key, found)| Ok((copy(key.key()), Read::new(found.context, &decode(&found.object)?))));
        Ok(Page { items: items.collect::<Result<_, Error>>()?, next: page.next.map(|key| copy(key.key())) })
    }
}

impl IntoFuture for GetPage {
    type Output = Result<Page, Error>;
    type IntoFuture = Sent<'static, Page>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}
