//! Redis commands that iterate over a whole database, such as `SCAN`, `KEYS` and `FLUSHDB`.
//!
//! Like HTTP listings, they read a quorum of each partition's owners, or fail.
//!
//! Rows are sorted by key hash, so a scan cursor is the upper 53 bits of a hash. Some clients store the cursor
//! in a double, which would round a larger number and skip keys. A cursor needs no server-side state, and remains
//! valid on every node and after any layout change.
//!
//! A database with `strict_keys` has two buckets. Their listings advance together, and a cursor is the position of
//! the one that is behind.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use gramme_api::{ClientListKeys, Cursor, MAX_SHARDS, StrictKeys};
use gramme_connections::sockets::Stream;
use gramme_object::{Command, Key, REDIS_TYPE, STRICT_TYPE};
use gramme_quorum::DEFAULT_TIMEOUT_MS;
use gramme_resp::{Pattern, Reply};
use gramme_ring::{KeyHash, Partitioner};
use gramme_runtime::driver::Handle;
use gramme_runtime::requests;
use tokio::io::AsyncReadExt;

use crate::error::{Outcome, abandoned, error, from_request_error};
use crate::executor::Executor;
use crate::plan::{self, Action, BarrierCommand, Plan, Query, ScanOptions, Step};
use crate::pubsub::PubSubCommand;
use crate::server::Server;
use crate::session::DATABASES;

/// The number of low hash bits that a `SCAN` cursor omits.
const CURSOR_SHIFT: u32 = u64::BITS - f64::MANTISSA_DIGITS;
/// The minimum number of rows that each replica reads for a page of a `SCAN`.
const MIN_PAGE_ROWS: usize = 100;
/// The maximum number of rows that each replica reads for a page, and of keys that one `SCAN` aims to return.
const MAX_PAGE_ROWS: usize = 1_000;
/// The maximum number of pages that one `SCAN` reads. An empty database needs one page per shard.
const MAX_SCAN_PAGES: usize = MAX_SHARDS as usize + 4;
/// The number of keys after which a sample ends. The standard error of an estimate from it is about 3 %.
const SAMPLE_KEYS: usize = 1_000;
/// The maximum number of full pages that a sample reads for each bucket type.
const SAMPLE_PAGES: usize = 4;
/// The time that a listing continues after the end of the client's input. Tools such as `nc` close their side
/// of the connection and still expect the reply.
const HALF_CLOSE_GRACE: Duration = Duration::from_secs(1);

/// The socket and input buffer of a client that waits for a listing.
pub(crate) struct ClientInput<'a> {
    pub(crate) stream: &'a mut Box<dyn Stream>,
    pub(crate) input: &'a mut BytesMut,
}

impl ClientInput<'_> {
    /// Completes shortly after the client has closed the connection. Buffers further requests in the spare capacity
    /// of `input`, and never completes once that is used up.
    async fn closed(&mut self) {
        while self.input.len() < self.input.capacity() {
            if !matches!(self.stream.read_buf(self.input).await, Ok(1..)) {
                return tokio::time::sleep(HALF_CLOSE_GRACE).await;
            }
        }
        std::future::pending::<()>().await;
    }
}

/// A key listing in progress.
struct Pages {
    handle: Handle,
    /// The database to list, or `None` for all buckets of the Redis type.
    bucket: Option<Bytes>,
    patterns: Arc<StrictKeys>,
    /// The cursor for the next page of each bucket type that has pages left.
    next: Vec<(&'static str, Cursor)>,
    /// The number of rows that each replica reads for the next page.
    limit: usize,
}

impl Pages {
    /// Starts a listing of one database, or of all databases if `bucket` is `None`, at the key hash `first`.
    fn new(handle: Handle, patterns: Arc<StrictKeys>, bucket: Option<&str>, first: u64) -> Self {
        let has_patterns = |name: &str| patterns.of_bucket(name.as_bytes()).is_some();
        let mut next = vec![(REDIS_TYPE, Cursor::at(KeyHash(first)))];
        if bucket.map_or_else(|| DATABASES.into_iter().any(has_patterns), has_patterns) {
            next.push((STRICT_TYPE, Cursor::at(KeyHash(first))));
        }
        Self {
            handle,
            bucket: bucket.map(|name| name.to_owned().into()),
            patterns,
            next,
            limit: MAX_PAGE_ROWS,
        }
    }

    /// Removes the keys at and after the [cursor](Self::reached), where the listing is incomplete.
    fn retain_complete(&self, keys: &mut Vec<Key>) {
        let next = self.reached();
        let partitioner = Partitioner::new(self.handle.shared.ring.placement_key);
        keys.retain(|key| {
            next.is_none_or(|next| partitioner.hash(key.partition_key()).0 >> CURSOR_SHIFT < next)
        });
    }

    /// Returns the `SCAN` cursor before which all keys have been read, or `None` after the last page.
    fn reached(&self) -> Option<u64> {
        self.next.iter().map(|(_, next)| next.hash.0 >> CURSOR_SHIFT).min()
    }

    /// Reads the next page of one database, without the keys that are on the wrong side of its patterns. Returns
    /// `None` after the last page.
    async fn read(&mut self) -> Outcome<Option<Vec<Key>>> {
        let mut page = self.read_stored().await?;
        if let Some(keys) = &mut page {
            keys.retain(|key| !self.patterns.is_hidden(key));
        }
        Ok(page)
    }

    /// Reads the next page of the bucket type that is furthest behind. Returns `None` after the last page.
    async fn read_stored(&mut self) -> Outcome<Option<Vec<Key>>> {
        self.next.sort_by_key(|(_, next)| std::cmp::Reverse(next.hash.0));
        let Some((bucket_type, after)) = self.next.pop() else { return Ok(None) };
        let request = ClientListKeys {
            bucket_type: bucket_type.to_owned(),
            bucket: self.bucket.clone(),
            after: Some(after),
            limit: self.limit as u32,
            timeout_ms: DEFAULT_TIMEOUT_MS,
        };
        let page =
            requests::keys_page(&self.handle, request).await.map_err(|failed| from_request_error(&failed))?;
        self.next.extend(page.next.map(|next| (bucket_type, next)));
        Ok(Some(page.keys))
    }
}

/// Lists the keys with the lowest hashes in a database, and returns them with the fraction of all hashes that
/// they cover. Returns `None` if the listing fails.
///
/// `min_pages` is the number of pages that an empty bucket needs. The listing reads at most a few more.
pub(crate) async fn sample(
    server: &Server,
    bucket: &'static str,
    min_pages: usize,
) -> Option<(Vec<Key>, f64)> {
    let patterns = server.handle.shared.strict_keys()?;
    let mut pages = Pages::new(server.internal_handle.clone(), patterns, Some(bucket), 0);
    let mut keys = Vec::new();
    for _ in 0..(min_pages + SAMPLE_PAGES) * pages.next.len() {
        if keys.len() >= SAMPLE_KEYS && pages.reached() != Some(0) {
            break;
        }
        keys.extend(pages.read().await.ok()?.unwrap_or_default());
    }
    pages.retain_complete(&mut keys);
    let covered = |next: u64| next.max(1) as f64 / (1_u64 << f64::MANTISSA_DIGITS) as f64;
    Some((keys, pages.reached().map_or(1.0, covered)))
}

impl Executor<'_> {
    /// Runs `plan` if it is a barrier, and replaces it with its reply. A listing stops when the client disconnects.
    pub(crate) async fn run_barrier<S>(&mut self, plan: &mut Plan<S>, client: &mut ClientInput<'_>) {
        *plan = match std::mem::replace(plan, Plan::Done(Reply::Null)) {
            Plan::Barrier(barrier) => {
                let is_listing = barrier.is_listing();
                let (Ok(reply) | Err(reply)) = tokio::select! {
                    biased;
                    outcome = self.run_to_completion(*barrier) => outcome,
                    () = client.closed(), if is_listing => Err(abandoned()),
                };
                match std::mem::take(&mut self.barrier_messages) {
                    messages if messages.is_empty() => Plan::Done(reply),
                    messages => Plan::PubSub(Box::new(PubSubCommand::FinishScript { messages, reply })),
                }
            }
            other @ (Plan::Done(_) | Plan::Steps(..) | Plan::PubSub(_)) => other,
        };
    }

    async fn run_to_completion(&mut self, barrier: BarrierCommand) -> Outcome {
        match barrier {
            BarrierCommand::Derive(derived) => self.derive(&derived).await,
            BarrierCommand::Scan { bucket, cursor, options } => self.scan(bucket, cursor, options).await,
            BarrierCommand::Keys(bucket, pattern) => {
                let mut pages = self.list(Some(bucket), 0)?;
                let mut names = Vec::new();
                while let Some(keys) = self.read_reserved(&mut pages, &pattern).await? {
                    names.extend(matching_names(&keys, &pattern));
                }
                Ok(Reply::Array(names))
            }
            BarrierCommand::DbSize(bucket) => {
                let mut pages = self.list(Some(bucket), 0)?;
                let mut count = 0;
                while let Some(keys) = pages.read().await? {
                    count += keys.len();
                }
                Ok(count.into())
            }
            BarrierCommand::Flush(buckets) => self.flush(buckets).await.map(|()| Reply::OK),
            BarrierCommand::Info(report) => Ok(report.complete(self.server).await),
            BarrierCommand::Script(command) => self.run_script_command(command).await,
            BarrierCommand::Watch(watched) => self.watch(&watched).await,
            BarrierCommand::Exec(block) => self.exec(block).await,
        }
    }

    /// Deletes all keys in the given buckets of type `redis`, and in the strict buckets of those with patterns.
    pub(crate) async fn flush(&mut self, buckets: &[&str]) -> Outcome<()> {
        let mut pages = self.list(if let [bucket] = buckets { Some(*bucket) } else { None }, 0)?;
        while let Some(mut keys) = pages.read_stored().await? {
            keys.retain(|key| !key.is_strict() || pages.patterns.of_bucket(key.bucket()).is_some());
            keys.retain(|key| buckets.iter().any(|bucket| bucket.as_bytes() == key.bucket()));
            self.write_all(keys.into_iter().map(|key| (key, Command::Delete)).collect()).await?;
        }
        Ok(())
    }

    async fn scan(&mut self, bucket: &'static str, cursor: u64, options: ScanOptions) -> Outcome {
        let first = cursor.checked_mul(1 << CURSOR_SHIFT).ok_or_else(|| error("invalid cursor"))?;
        let count = options.count.min(MAX_PAGE_ROWS);
        let mut pages = Pages { limit: count.max(MIN_PAGE_ROWS), ..self.list(Some(bucket), first)? };
        let mut keys = Vec::new();
        let mut read = 0;
        let max_pages = MAX_SCAN_PAGES * pages.next.len();
        while (pages.reached() == Some(cursor) || keys.len() < count && read < max_pages)
            && let Some(page) = self.read_reserved(&mut pages, &options.pattern).await?
        {
            if page.is_empty() {
                // Skip deleted keys and those of other databases in larger steps.
                pages.limit = (2 * pages.limit).min(MAX_PAGE_ROWS);
            }
            keys.extend(page);
            read += 1;
        }
        // Omit the keys at and after the next cursor, because the next call returns all of them.
        pages.retain_complete(&mut keys);
        let matches = options.pattern.matcher();
        keys.retain(|key| matches(key.key()));
        if let Some(wanted) = options.type_filter {
            keys = self.filter_by_type(keys, &wanted).await?;
        }
        let names = matching_names(&keys, &Pattern::ANY);
        Ok(Reply::Array(vec![Reply::bulk(pages.reached().unwrap_or(0).to_string()), Reply::Array(names)]))
    }

    async fn filter_by_type(&mut self, keys: Vec<Key>, wanted: &[u8]) -> Outcome<Vec<Key>> {
        let steps = keys
            .iter()
            .map(|key| Step::new(key.clone(), Action::Read(Query::summary(plan::type_reply))))
            .collect();
        let kinds = self.run(steps).await;
        let matching = keys.into_iter().zip(kinds).filter_map(|(key, kind)| match kind {
            Reply::SimpleString(kind) => wanted.eq_ignore_ascii_case(kind.as_bytes()).then_some(Ok(key)),
            failed => Some(Err(failed)),
        });
        matching.collect()
    }

    /// Starts a listing of one database, or of all databases if `bucket` is `None`, at the key hash `first`.
    fn list(&self, bucket: Option<&str>, first: u64) -> Outcome<Pages> {
        let handle = self.handle.clone();
        Ok(Pages::new(handle, Arc::clone(self.key_types.patterns()?), bucket, first))
    }

    /// Reads the next page, and reserves memory for its names that match `pattern`. Returns `None` after the last page.
    async fn read_reserved(&mut self, pages: &mut Pages, pattern: &Pattern) -> Outcome<Option<Vec<Key>>> {
        loop {
            let cursors = pages.next.clone();
            let Some(keys) = pages.read().await? else { return Ok(None) };
            let bytes = matching_names(&keys, pattern).iter().map(Reply::size).sum();
            if let Some(keys) = self.reserve_or_wait(bytes, keys).await? {
                return Ok(Some(keys));
            }
            pages.next = cursors;
        }
    }
}

/// Returns the names of the keys that match `pattern`.
fn matching_names(keys: &[Key], pattern: &Pattern) -> Vec<Reply> {
    let matches = pattern.matcher();
    let names = keys.iter().map(Key::key).filter(|name| matches(name));
    names.map(|name| Reply::bulk(name.to_vec())).collect()
}
