//! Index queries, which find keys by the fields of their values, one page at a time.

use std::collections::VecDeque;
use std::ops::Bound;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use gramme_index::{Condition, FieldValue, IndexName, Query};
use gramme_quorum::GetError;
use gramme_router::Operation;
use gramme_wire::{ClientMessage, client};

use crate::BucketType;
use crate::bucket::{Bucket, RequestFuture, decode, duration, millis, to_bytes};
use crate::error::Error;
use crate::operand::{Operand, OperandRange};
use crate::response::GetResponse;

impl Bucket {
    /// Creates a query of the secondary index `name`, which `gramme index create` or the HTTP API has declared.
    ///
    /// Items are ordered by their *term*, the values of the indexed fields, and then by key. A quorum read confirms each
    /// item. A query is not a snapshot, and has no session guarantees.
    ///
    /// ```no_run
    /// # async fn example(client: gramme_client::Client) -> Result<(), gramme_client::Error> {
    /// // gramme index create orders by-status --field status --field total:number
    /// let large = client.bucket("orders").index("by-status").eq("open").range(100..).limit(50);
    /// let page = large.clone().await?;
    /// if let Some(next) = page.next {
    ///     let second = large.clone().after(next).await?;
    /// }
    ///
    /// let mut items = large.values().items();
    /// while let Some(item) = items.next().await? {
    ///     println!("{:?} has the total {}: {:?}", item.key, item.term[1], item.value);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn index(&self, name: &str) -> IndexQuery {
        let index = IndexName {
            bucket_type: self.bucket_type.unwrap_or(BucketType::Default).name().to_owned(),
            bucket: self.name.clone(),
            name: name.to_owned(),
        };
        let query = Query { timeout_ms: millis(self.client.timeout()), ..Query::new(index) };
        IndexQuery { bucket: self.clone(), query, after: None }
    }
}

/// A request for one page of the items of a secondary index, sent when it is awaited.
///
/// # Errors
/// A query never returns a partial result. It fails like a get, or with one of these variants of [`Error::Get`]:
///
/// - [`GetError::UnknownIndex`] if the bucket has no such index.
/// - [`GetError::IndexBuilding`] if too few nodes have built the index. Retry later.
/// - [`GetError::InvalidQuery`] if the query does not fit the index, or its cursor is malformed.
/// - [`GetError::StaleCursor`] if the cursor is from another index, or from one that was dropped.
#[derive(Clone, Debug)]
#[must_use = "the query is not sent until it is awaited"]
pub struct IndexQuery {
    bucket: Bucket,
    query: Query,
    /// The cursor as text. It is decoded when the query is sent, which can return an error.
    after: Option<String>,
}

/// One page of the items returned by an index query.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct IndexPage {
    /// The items. A page can be short or empty although it is not the last one.
    pub items: Vec<IndexItem>,
    /// The cursor for [`IndexQuery::after`], or `None` on the last page.
    ///
    /// It needs no escaping in a URL, and also works in the HTTP API. It is not encrypted, and contains a term and a key.
    pub next: Option<String>,
}

/// A key that an index query has found. A key with siblings or an array has one item for each matching term.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct IndexItem {
    pub key: Bytes,
    /// The value of each indexed field.
    pub term: Vec<FieldValue>,
    /// The response that a get would return, if the query was built with [`IndexQuery::values`].
    pub value: Option<GetResponse>,
}

impl IndexQuery {
    /// Requires the first field to equal `value`. A second call applies to the second field.
    pub fn eq(mut self, value: impl Into<Operand>) -> Self {
        self.query.conditions.push(Condition::Equal(value.into().0));
        self
    }

    /// Requires the first field without [`eq`](Self::eq) to be in `range`, such as `100..` or `"a"..="f"`.
    pub fn range(mut self, range: impl Into<OperandRange>) -> Self {
        let OperandRange { start, end } = range.into();
        match start {
            Bound::Included(start) => self.query.conditions.push(Condition::AtLeast(start.0)),
            Bound::Excluded(start) => self.query.conditions.push(Condition::Above(start.0)),
            Bound::Unbounded => {}
        }
        match end {
            Bound::Included(end) => self.query.conditions.push(Condition::AtMost(end.0)),
            Bound::Excluded(end) => self.query.conditions.push(Condition::Below(end.0)),
            Bound::Unbounded => {}
        }
        self
    }

    /// Requires the first field without [`eq`](Self::eq), which must be a string, to start with `prefix`.
    pub fn starts_with(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.query.conditions.push(Condition::StartsWith(to_bytes(prefix)));
        self
    }

    /// Sets the key group, without its `/`. A per-group index requires a group, and any other index rejects it.
    pub fn group(mut self, group: impl AsRef<[u8]>) -> Self {
        self.query.group = Some(to_bytes(group));
        self
    }

    /// Makes the query return items in descending order.
    pub const fn reverse(mut self) -> Self {
        self.query.is_reversed = true;
        self
    }

    /// Makes the query return the value of each item.
    pub const fn values(mut self) -> Self {
        self.query.with_values = true;
        self
    }

    /// Sets the maximum number of items per page, from 1 to 1,000. The default is 100.
    pub const fn limit(mut self, limit: u32) -> Self {
        self.query.limit = limit;
        self
    }

    /// Starts the page after `cursor`, which is the [`next`](IndexPage::next) of the previous page.
    pub fn after(mut self, cursor: impl Into<String>) -> Self {
        self.after = Some(cursor.into());
        self
    }

    /// Sets the timeout of the request for one page.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.query.timeout_ms = millis(timeout);
        self
    }

    /// Converts this query into an iterator over the items of this page and all following pages.
    pub const fn items(self) -> IndexItems {
        IndexItems { query: self, buffered: VecDeque::new(), has_next_page: true }
    }

    async fn send(self) -> Result<IndexPage, Error> {
        let Self { bucket, mut query, after } = self;
        let cursor = after.map(|text| URL_SAFE_NO_PAD.decode(text)).transpose();
        let malformed = |_| GetError::InvalidQuery("the cursor is not the `next` of a page".to_owned());
        query.after = cursor.map_err(malformed)?.map(Bytes::from);
        let routing_name = match &query.group {
            Some(group) => [&group[..], &b"/"[..]].concat(),
            // Every member can coordinate the query equally well, so a random key spreads the load.
            None => rand::random::<u64>().to_string().into_bytes(),
        };
        let key = bucket.key(&Bytes::from(routing_name))?;
        let timeout = duration(query.timeout_ms);
        let message = ClientMessage::IndexQuery(client::IndexQuery { query });
        let page = match bucket.client.request(Operation::Read, &key, &message, timeout).await? {
            ClientMessage::IndexQueryReply(reply) => reply.outcome?,
            other => {
                return Err(Error::Protocol(format!("expected an index query reply, got {}", other.name())));
            }
        };
        let items = page.items.into_iter().map(decode_item).collect::<Result<_, Error>>()?;
        Ok(IndexPage { items, next: page.next.map(|cursor| URL_SAFE_NO_PAD.encode(cursor)) })
    }
}

fn decode_item(client::IndexItem { key, term, value }: client::IndexItem) -> Result<IndexItem, Error> {
    let value = match value {
        Some(found) => Some(GetResponse::new(found.context, decode(&found.object)?)),
        None => None,
    };
    Ok(IndexItem { key: to_bytes(key.key()), term: term.values().collect(), value })
}

impl IntoFuture for IndexQuery {
    type Output = Result<IndexPage, Error>;
    type IntoFuture = RequestFuture<'static, IndexPage>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// An asynchronous iterator over the items of an index query, which requests pages as it needs them.
#[derive(Clone, Debug)]
#[must_use = "the query is not sent until `next` is awaited"]
pub struct IndexItems {
    query: IndexQuery,
    buffered: VecDeque<IndexItem>,
    has_next_page: bool,
}

impl IndexItems {
    /// Returns the next item, or `None` after the last one. This method is cancel safe.
    ///
    /// # Errors
    /// Fails if the [query](IndexQuery#errors) for a page fails. The next call requests that page again.
    pub async fn next(&mut self) -> Result<Option<IndexItem>, Error> {
        while self.buffered.is_empty() && self.has_next_page {
            let IndexPage { items, next } = self.query.clone().await?;
            self.buffered = items.into();
            self.has_next_page = next.is_some();
            self.query.after = next;
        }
        Ok(self.buffered.pop_front())
    }
}
