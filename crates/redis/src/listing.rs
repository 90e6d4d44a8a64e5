//! Commands that go through a whole database. Like listings over HTTP, they read every row, at one owner of each partition.
//!
//! Rows are sorted by the hashes of their keys. So the cursor of a scan is a hash, without its last bit, since some clients read it
//! as a signed number. It needs no state, and holds at every node and after any change of the ring.

use gramme_admission::Share;
use gramme_api::{ClientKeys, Cursor};
use gramme_object::{Command, Key, REDIS_TYPE};
use gramme_quorum::TIMEOUT;
use gramme_resp::{Pattern, Reply};
use gramme_ring::{KeyHash, Keyspace};
use gramme_runtime::driver::Holder;
use gramme_runtime::requests;

use crate::error::{Outcome, again, error, no_room, of_request};
use crate::executor::Executor;
use crate::plan;
use crate::plan::{Action, Alone, ScanOptions, Step};

/// The most keys that a scan looks for at once, and the most pages that it reads for them.
const SCANNED: (usize, usize) = (1_000, 256);

/// A listing under way.
struct Pages {
    bucket: Option<&'static str>,
    /// `None` after the last page.
    next: Option<Cursor>,
    _place: Share<Holder>,
}

impl Executor<'_> {
    pub(crate) async fn run_alone(&mut self, alone: Alone) -> Outcome {
        match alone {
            Alone::Rename(old, new) => self.rename(old, new).await,
            Alone::Scan { bucket, cursor, options } => self.scan(bucket, cursor, options).await,
            Alone::Keys(bucket, pattern) => {
                let (mut pages, mut names) = (self.list(Some(bucket), 0)?, Vec::new());
                while let Some(keys) = self.page(&mut pages).await? {
                    names
                        .extend(self.names(&keys, &pattern).ok_or_else(|| error("too many keys: use SCAN"))?);
                }
                Ok(Reply::Array(names))
            }
            Alone::Size(bucket) => {
                let (mut pages, mut count) = (self.list(Some(bucket), 0)?, 0);
                while let Some(keys) = self.page(&mut pages).await? {
                    count += keys.len();
                }
                Ok(count.into())
            }
            Alone::Flush(buckets) => {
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
            || keys.len() < options.count.min(SCANNED.0) && read < SCANNED.1)
            && let Some(page) = self.page(&mut pages).await?
        {
            keys.extend(page);
            read += 1;
        }
        // The next call begins with all keys of its cursor.
        let (next, keyspace) = (reached(&pages), Keyspace::new(self.server.handle.shared.ring.placement_key));
        keys.retain(|key| {
            Some(keyspace.hash(key.placed_by()).0 >> 1) != next && options.pattern.matches(key.key())
        });
        if let Some(wanted) = options.kind {
            keys = self.of_kind(keys, &wanted).await?;
        }
        let names = self.names(&keys, &Pattern::ANY).ok_or_else(no_room)?;
        Ok(Reply::Array(vec![Reply::bulk(next.unwrap_or(0).to_string()), Reply::Array(names)]))
    }

    async fn of_kind(&mut self, keys: Vec<Key>, wanted: &[u8]) -> Outcome<Vec<Key>> {
        let steps =
            keys.iter().map(|key| Step::new(key.clone(), Action::Read(Box::new(plan::kind)))).collect();
        let kinds = self.run(steps).await;
        let kept = keys.into_iter().zip(kinds).filter_map(|(key, kind)| match kind {
            Reply::Status(kind) => wanted.eq_ignore_ascii_case(kind.as_bytes()).then_some(Ok(key)),
            failed => Some(Err(failed)),
        });
        kept.collect()
    }

    fn list(&self, bucket: Option<&'static str>, first: u64) -> Outcome<Pages> {
        let place = self.server.handle.shared.listings.take(self.holder.clone(), 1);
        let _place = place.ok_or_else(|| again("too many keys are being listed at the same time"))?;
        Ok(Pages { bucket, next: Some(Cursor::at(KeyHash(first))), _place })
    }

    async fn page(&self, pages: &mut Pages) -> Outcome<Option<Vec<Key>>> {
        let after @ Some(_) = pages.next.take() else { return Ok(None) };
        let asked = ClientKeys {
            bucket_type: REDIS_TYPE.to_owned(),
            bucket: pages.bucket.map(Into::into),
            after,
            timeout: TIMEOUT,
        };
        let page =
            requests::keys_page(&self.server.handle, asked).await.map_err(|failed| of_request(&failed))?;
        pages.next = page.next;
        Ok(Some(page.keys))
    }

    /// The names that match, if there is memory for them.
    fn names(&mut self, keys: &[Key], pattern: &Pattern) -> Option<Vec<Reply>> {
        let names = keys.iter().map(Key::key).filter(|name| pattern.matches(name));
        let names: Vec<Reply> = names.map(|name| Reply::bulk(name.to_vec())).collect();
        self.shares.push(self.take(names.iter().map(Reply::size).sum())?);
        Some(names)
    }
}
