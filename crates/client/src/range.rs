//! Range queries, which read the keys of a key group in order, one page at a time.

use std::time::Duration;

use bytes::Bytes;
use gramme_object::page_etag;
use gramme_quorum::{GetOptions, Quorum};
use gramme_router::Operation;
use gramme_wire::peer::KeyRange;
use gramme_wire::{ClientMessage, client};

use crate::bucket::{Bucket, RequestFuture, decode, duration, millis, to_bytes};
use crate::error::Error;
use crate::response::GetResponse;

impl Bucket {
    /// Creates a range query for the keys that start with `prefix`, and their values.
    ///
    /// The bucket must be of type `grouped`, and the prefix must include the key group and its `/`. A range
    /// query uses the read quorum R and has no session guarantees.
    ///
    /// ```no_run
    /// # async fn example(client: gramme_client::Client) -> Result<(), gramme_client::Error> {
    /// let newest = client.typed_bucket(gramme_client::BucketType::Grouped, "orders").range("ann/").reverse().limit(50);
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

/// A request for one page of keys and values from a key group, sent when it is awaited.
#[derive(Clone, Debug)]
#[must_use = "the query is not sent until it is awaited"]
pub struct RangeQuery {
    pub(crate) bucket: Bucket,
    prefix: Bytes,
    after: Option<Bytes>,
    is_reversed: bool,
    limit: u32,
    options: GetOptions,
}

/// One page of the keys and values returned by a range query, with the key after which the next page starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The keys that have a value, sorted bytewise, each with the response that a get would return.
    pub items: Vec<(Bytes, GetResponse)>,
    /// The key after which the next page of the range query starts, or `None` on the last page.
    pub next: Option<Bytes>,
}

impl RangeQuery {
    /// Makes the range query return keys in descending order.
    pub const fn reverse(mut self) -> Self {
        self.is_reversed = true;
        self
    }

    /// Sets the maximum number of keys to return, from 1 to 1,000. The default is 100.
    pub const fn limit(mut self, limit: u32) -> Self {
        self.limit = limit;
        self
    }

    /// Starts the range query's page after `key`, which does not have to exist.
    pub fn after(mut self, key: impl AsRef<[u8]>) -> Self {
        self.after = Some(to_bytes(key));
        self
    }

    /// Sets the read quorum: the number of replicas that must respond.
    pub const fn r(mut self, r: Quorum) -> Self {
        self.options.r = r;
        self
    }

    /// Sets the timeout of this request.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout_ms = millis(timeout);
        self
    }

    pub(crate) fn to_message(&self) -> Result<client::RangeQuery, Error> {
        let after = self.after.as_ref().map(|after| self.bucket.key(after)).transpose()?;
        let key_range = KeyRange { after, is_reversed: self.is_reversed, limit: self.limit };
        Ok(client::RangeQuery {
            prefix: self.bucket.key(&self.prefix)?,
            key_range,
            options: self.options.clone(),
        })
    }

    async fn send(self) -> Result<Page, Error> {
        let query = self.to_message()?;
        let prefix = query.prefix.clone();
        let timeout = duration(query.options.timeout_ms);
        let message = ClientMessage::RangeQuery(query);
        decode_page(self.bucket.client.request(Operation::Read, &prefix, &message, timeout).await?)
    }
}

/// Converts the reply to a range query into a page.
pub(crate) fn decode_page(reply: ClientMessage) -> Result<Page, Error> {
    let page = match reply {
        ClientMessage::RangeQueryReply(reply) => reply.outcome?,
        other => return Err(Error::Protocol(format!("expected a range query reply, got {}", other.name()))),
    };
    let items = page.items.into_iter().map(|(key, found)| {
        Ok((to_bytes(key.key()), GetResponse::new(found.context, decode(&found.object)?)))
    });
    Ok(Page { items: items.collect::<Result<_, Error>>()?, next: page.next.map(|key| to_bytes(key.key())) })
}

/// Returns the ETag of a page of `bucket`.
pub(crate) fn page_tag(bucket: &Bucket, page: &Page) -> Result<String, Error> {
    let keys = page.items.iter().map(|(key, _)| bucket.key(key)).collect::<Result<Vec<_>, _>>()?;
    let next = page.next.as_ref().map(|key| bucket.key(key)).transpose()?;
    Ok(page_etag(keys.iter().zip(page.items.iter().map(|(_, found)| &found.object)), next.as_ref()))
}

impl IntoFuture for RangeQuery {
    type Output = Result<Page, Error>;
    type IntoFuture = RequestFuture<'static, Page>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}
