//! Redis commands that iterate over a whole database, such as `SCAN`, `KEYS` and `FLUSHDB`.
//!
//! Like HTTP listings, they read every row from one owner of each partition.
//!
//! Rows are sorted by key hash, so a scan cursor is a hash. Its lowest bit is dropped, because some clients
//! parse the cursor as a signed integer. A cursor needs no server-side state, and remains valid on every node
//! and after any layout change.

use gramme_admission::Permit;
use gramme_api::{ClientListKeys, Cursor};
use gramme_object::{Command, Key, REDIS_TYPE};
use gramme_quorum::DEFAULT_TIMEOUT_MS;
use gramme_resp::{Pattern, Reply};
use gramme_ring::{KeyHash, Partitioner};
use gramme_runtime::driver::ClientId;
use gramme_runtime::requests;

use crate::error::{Outcome, from_request_error, try_again};
use crate::executor::Executor;
use crate::plan;
use crate::plan::{Action, BarrierCommand, ScanOptions, Step};

/// The maximum number of keys that one Redis `SCAN` call aims to return, and the maximum number of internal
/// listing pages that it reads.
const SCAN_LIMITS: (usize, usize) = (1_000, 256);

/// The state of a Redis key listing in progress: its bucket, its cursor, and its slot among the allowed
/// concurrent listings.
struct Pages {
    bucket: Option<&'static str>,
    /// The cursor for the next page, or `None` after the last page.
    next: Option<Cursor>,
    _permit: Permit<ClientId>,
}

impl Executor<'_> {
    pub(crate) async fn run_barrier(&mut self, barrier: BarrierCommand) -> Outcome {
        match barrier {
            BarrierCommand::Rename(old, new) => self.rename(old, new).await,
            BarrierCommand::Scan { bucket, cursor, options } => self.scan(bucket, cursor, options).await,
            BarrierCommand::Keys(bucket, pattern) => {
                let (mut pages, mut names) = (self.list(Some(bucket), 0)?, Vec::new());
                while let Some(keys) = self.page(&mut pages).await? {
                    names.extend(self.names(&keys, &pattern).await?);
                }
                Ok(Reply::Array(names))
            }
            BarrierCommand::DbSize(bucket) => {
                let (mut pages, mut count) = (self.list(Some(bucket), 0)?, 0);
                while let Some(keys) = self.page(&mut pages).await? {
                    count += keys.len();
                }
                Ok(count.into())
            }
            BarrierCommand::Flush(buckets) => {
                let mut pages = self.list(None, 0)?;
                while let Some(mut keys) = self.page(&mut pages).await? {
                    keys.retain(|key| buckets.iter().any(|bucket| bucket.as_bytes() == key.bucket()));
                    self.write_all(keys.into_iter().map(|key| (key, Command::Delete)).collect()).await?;
                }
                Ok(Reply::OK)
            }
        }
    }

    async fn scan(&mut self, bucket: &'static str, cursor: u64, options: ScanOptions) -> Outcome {
        let (mut pages, mut keys, mut read) = (self.list(Some(bucket), cursor << 1)?, Vec::new(), 0);
        let reached = |pages: &Pages| pages.next.as_ref().map(|next| next.hash.0 >> 1);
        while (reached(&pages) == Some(cursor)
            || keys.len() < options.count.min(SCAN_LIMITS.0) && read < SCAN_LIMITS.1)
            && let Some(page) = self.page(&mut pages).await?
        {
            keys.extend(page);
            read += 1;
        }
        // Omit the keys at the next cursor, because the next call returns all of them.
        let (next, partitioner) =
            (reached(&pages), Partitioner::new(self.server.handle.shared.ring.placement_key));
        keys.retain(|key| {
            Some(partitioner.hash(key.partition_key()).0 >> 1) != next && options.pattern.matches(key.key())
        });
        if let Some(wanted) = options.type_filter {
            keys = self.filter_by_type(keys, &wanted).await?;
        }
        let names = self.names(&keys, &Pattern::ANY).await?;
        Ok(Reply::Array(vec![Reply::bulk(next.unwrap_or(0).to_string()), Reply::Array(names)]))
    }

    async fn filter_by_type(&mut self, keys: Vec<Key>, wanted: &[u8]) -> Outcome<Vec<Key>> {
        let steps =
            keys.iter().map(|key| Step::new(key.clone(), Action::Read(Box::new(plan::type_reply)))).collect();
        let kinds = self.run(steps).await;
        let matching = keys.into_iter().zip(kinds).filter_map(|(key, kind)| match kind {
            Reply::SimpleString(kind) => wanted.eq_ignore_ascii_case(kind.as_bytes()).then_some(Ok(key)),
            failed => Some(Err(failed)),
        });
        matching.collect()
    }

    fn list(&self, bucket: Option<&'static str>, first: u64) -> Outcome<Pages> {
        let permit = self.server.handle.shared.listing_pool.try_acquire(self.client_id.clone(), 1);
        let _permit = permit.ok_or_else(|| try_again("too many key listings are in progress"))?;
        Ok(Pages { bucket, next: Some(Cursor::at(KeyHash(first))), _permit })
    }

    async fn page(&self, pages: &mut Pages) -> Outcome<Option<Vec<Key>>> {
        let after @ Some(_) = pages.next.take() else { return Ok(None) };
        let request = ClientListKeys {
            bucket_type: REDIS_TYPE.to_owned(),
            bucket: pages.bucket.map(Into::into),
            after,
            timeout_ms: DEFAULT_TIMEOUT_MS,
        };
        let page = requests::keys_page(&self.server.handle, request)
            .await
            .map_err(|failed| from_request_error(&failed))?;
        pages.next = page.next;
        Ok(Some(page.keys))
    }

    /// Returns the names of the keys that match `pattern`, and reserves memory for them.
    async fn names(&mut self, keys: &[Key], pattern: &Pattern) -> Outcome<Vec<Reply>> {
        let names = keys.iter().map(Key::key).filter(|name| pattern.matches(name));
        let names: Vec<Reply> = names.map(|name| Reply::bulk(name.to_vec())).collect();
        let bytes = names.iter().map(Reply::size).sum();
        self.reserve_memory(bytes).await?;
        Ok(names)
    }
}
