//! The key group workload: clients write, delete and page through one key group while faults are injected.
//!
//! A page covers the keys from the end of the previous page to its own cursor. It must return every existing
//! key in that range, in order and with its value, and no other key. A key that exists throughout a query is
//! therefore returned exactly once.
//!
//! The group's bucket is also listed, and flushed by deleting the listed keys, as `FLUSHDB` does.

use bytes::Bytes;
use gramme_api::{ClientPut, ClientRequest, RangeResult, Response, Scope};
use gramme_object::{Content, GROUPED_TYPE, Key};
use gramme_quorum::{GetOptions, PutOptions, RetryClass};
use gramme_wire::client::RangeQuery;
use gramme_wire::peer::KeyRange;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::Cluster;
use super::pending::{Listing, Reader, WriteState};
use crate::clients::TIMEOUT_MS;
use crate::history::RuntimeViolation;

const BUCKET: &str = "orders";

/// Returns the bucket that contains the key group.
pub(super) fn group_scope() -> Scope {
    Scope { bucket_type: GROUPED_TYPE.to_owned(), bucket: Some(Bytes::from_static(BUCKET.as_bytes())) }
}

fn key_of(name: impl std::fmt::Display) -> Key {
    Key::new(GROUPED_TYPE, BUCKET, format!("ann/{name}")).unwrap_or_else(|_| unreachable!("a valid key"))
}

impl Cluster {
    /// Occasionally writes to the simulated workload's key group, or requests a page of a range query on it.
    /// Large key groups are slow to simulate, so they are rare.
    pub(super) fn maybe_access_group(&mut self) {
        if let Some(key) = self.group.to_flush.pop() {
            self.record_group_writes();
            self.write_in_group(key, true);
        }
        let rng = &mut self.random.groups;
        if self.group.size == 0 {
            self.group.size = match rng.random_range(0..200) {
                0 => 3_000,
                1..8 => 400,
                _ => 20,
            };
        }
        let is_write = rng.random_range(0..self.settings.operations) < 2 * self.group.size;
        if is_write || rng.random_range(0..64) == 0 {
            self.record_group_writes();
            if is_write {
                let key = key_of(self.random.groups.random_range(0..self.group.size));
                self.write_in_group(key, false)
            } else {
                self.advance_range_query(false)
            };
        }
    }

    /// Puts a key that was never put, or deletes a key whose put was acknowledged. A flush only deletes.
    fn write_in_group(&mut self, key: Key, is_flush: bool) -> Option<()> {
        let live_nodes = self.live_nodes();
        let rng = &mut self.random.groups;
        let node = *live_nodes.choose(rng)?;
        let changes = self.group.keys.entry(key.clone()).or_default();
        let (put, which) = match changes {
            [WriteState::None, _] if !is_flush => {
                (ClientPut::new(key.clone(), Some(Content::from_body(key.key()))), 0)
            }
            [WriteState::Done { context, .. }, WriteState::None] if is_flush || rng.random() => {
                (ClientPut { context: Some(context.clone()), ..ClientPut::new(key.clone(), None) }, 1)
            }
            _ => return None,
        };
        changes[which] = WriteState::Maybe;
        let options = PutOptions { timeout_ms: TIMEOUT_MS, ..PutOptions::default() };
        let request_id = self.send_request(node, ClientRequest::Put(Box::new(ClientPut { options, ..put })));
        self.group.writes.insert(request_id, (key, which));
        Some(())
    }

    fn record_group_writes(&mut self) {
        let finished: Vec<_> = self
            .group
            .writes
            .extract_if(.., |request_id, _| !self.pending_requests.contains_key(request_id))
            .collect();
        for (request_id, (key, which)) in finished {
            self.group.keys.entry(key).or_default()[which] = match self.responses.remove(&request_id) {
                Some(Response::Put(Ok(stored))) if self.survives_faults(stored.receipt) => WriteState::Done {
                    at: self.now,
                    is_primary: stored.receipt.fallbacks == 0,
                    context: stored.context,
                },
                Some(Response::Put(Err(error))) if error.retry_class() != RetryClass::Indeterminate => {
                    WriteState::None
                }
                _ => WriteState::Maybe,
            };
        }
    }

    /// Checks the previous page of the simulated workload's range query and requests the next, unless a page
    /// is still pending. Returns `None` if the next page starts a new query.
    fn advance_range_query(&mut self, is_healed: bool) -> Option<()> {
        if self
            .group
            .reader
            .as_ref()
            .is_some_and(|reader| self.pending_requests.contains_key(&reader.request_id))
        {
            return Some(());
        }
        let next = self.group.reader.take().and_then(|mut reader| {
            if let Some(Response::Range(Ok(page))) = self.responses.remove(&reader.request_id) {
                if let Some(description) = self.check_page(&reader, &page, is_healed) {
                    self.record_violation(RuntimeViolation::Protocol(format!("{reader:?}: {description}")));
                }
                reader.query.key_range.after = Some(page.next?);
            }
            Some(reader.query)
        });
        let live_nodes = self.live_nodes();
        let has_more = next.is_some();
        let rng = &mut self.random.groups;
        let query = next.unwrap_or_else(|| {
            let limit = rng.random_range(self.group.size / 16..=self.group.size / 3) as u32;
            let options =
                GetOptions { timeout_ms: TIMEOUT_MS, sloppy: Some(rng.random()), ..GetOptions::default() };
            let prefix = key_of(if is_healed || rng.random() { "" } else { "1" });
            RangeQuery {
                prefix,
                key_range: KeyRange { after: None, is_reversed: rng.random(), limit },
                options,
            }
        });
        let node = *live_nodes.choose(rng)?;
        let request_id = self.send_request(node, ClientRequest::Range(Box::new(query.clone())));
        self.group.reader = Some(Reader { request_id, sent: self.now, query });
        has_more.then_some(())
    }

    fn check_page(
        &self,
        Reader { sent, query, .. }: &Reader,
        page: &RangeResult,
        is_healed: bool,
    ) -> Option<String> {
        let RangeQuery { prefix, key_range, options } = query;
        // A page ends early after 20 rounds, and the simulated disk may return only one row per round.
        let is_early = |next: &Key| {
            let is_after =
                |key: &Key| key_range.after.as_ref().is_none_or(|after| key_range.order(after, key).is_lt());
            self.group.keys.keys().filter(|key| is_after(key) && key_range.order(key, next).is_le()).count()
                < 20
        };
        if page.items.len() > key_range.limit as usize
            || page.items.len() < key_range.limit as usize && page.next.as_ref().is_some_and(is_early)
        {
            return Some(format!("the page has {} keys", page.items.len()));
        }
        let is_known = |change: &WriteState| {
            is_healed && matches!(change, WriteState::Done { .. })
                || options.sloppy == Some(false) && self.must_observe(change, *sent)
        };
        let is_covered = |key: &Key| {
            key.key().starts_with(prefix.key())
                && key_range.after.as_ref().is_none_or(|after| key_range.order(key, after).is_gt())
                && page.next.as_ref().is_none_or(|next| key_range.order(key, next).is_le())
        };
        let mut covered: Vec<_> = self.group.keys.iter().filter(|(key, _)| is_covered(key)).collect();
        covered.sort_by(|one, other| key_range.order(one.0, other.0));
        let mut items = page.items.iter().peekable();
        for (key, [put, delete]) in covered {
            let item = items.next_if(|(returned, _)| returned == key);
            let is_right = item.map_or(!is_known(put) || *delete != WriteState::None, |(_, found)| {
                let values = found.object.contents();
                values.map(Content::as_body).eq([key.key()]) && *put != WriteState::None && !is_known(delete)
            });
            if !is_right {
                return Some(format!("{key} is {item:?} after {put:?} and {delete:?}"));
            }
        }
        items.next().map(|(key, _)| format!("{key} is out of order"))
    }

    /// Returns `true` if a read from a majority of owners that started at the time `sent` must observe `change`.
    fn must_observe(&self, change: &WriteState, sent: u64) -> bool {
        // Primary quorums overlap unless data is lost.
        matches!(change, WriteState::Done { at, is_primary: true, .. } if *at <= sent)
            && !self.has_destructive_faults()
    }

    /// Checks a complete listing of the key group's bucket, and occasionally flushes the listed keys.
    pub(super) fn on_group_listed(&mut self, listing: Listing) {
        let wrong = self.group.keys.iter().find(|(key, [put, delete])| match listing.keys.contains(*key) {
            true => self.must_observe(delete, listing.sent),
            false => self.must_observe(put, listing.sent) && *delete == WriteState::None,
        });
        if let Some((key, changes)) = wrong {
            let description = format!(
                "a listing that started at {} on node {} is wrong about {key} after {changes:?}",
                listing.sent, listing.node
            );
            return self.record_violation(RuntimeViolation::Protocol(description));
        }
        // A deleted key is never put again, so an early flush would leave few keys for range queries.
        if 2 * self.ops_left < self.settings.operations && self.random.listings.random_range(0..2) == 0 {
            self.group.to_flush = listing.keys.into_iter().collect();
        }
    }

    /// Checks that a range query over the whole key group completes and returns the expected keys.
    pub(super) fn assert_group_complete(&mut self) {
        if self.group.size == 0 {
            return;
        }
        self.record_group_writes();
        self.group.reader = None;
        self.advance_range_query(true);
        let is_complete = (0..64).any(|_| {
            self.run_until(self.now + 100_000);
            self.advance_range_query(true).is_none()
        });
        if !is_complete {
            self.record_violation(RuntimeViolation::NoProgress(format!(
                "{:?} did not complete",
                self.group.reader
            )));
        }
    }

    /// Finds two owners of the key group that store different keys.
    pub(super) fn find_divergent_group(&self) -> Option<String> {
        let partition =
            self.layout.partition_of(crate::settings::partitioner().hash(key_of("").partition_key()));
        let keys = |owner| {
            self.nodes[super::node_of(owner)]
                .disk
                .objects()
                .keys()
                .filter(|key| key.bucket() == BUCKET.as_bytes())
        };
        let owners: Vec<_> = self.layout.read_owners(partition).collect();
        let pair = owners.windows(2).find(|pair| keys(pair[0]).ne(keys(pair[1])))?;
        Some(format!("owners {pair:?} store different keys of the key group"))
    }
}
