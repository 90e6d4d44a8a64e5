//! Merges a page of copied rows in one batch.
//!
//! A recovery or transfer receives almost only keys that have no local row. Merged one by one, each would cost a lookup, a
//! cache entry, a batch with a Merkle leaf and a delta, and two waiters.
//!
//! The comparison has just scanned the page's range, so it knows which keys had no row. That still holds if the key's Merkle
//! leaf has not changed since. Such rows pass through the steps in `merge.rs`, but share one batch. The caller merges all
//! other rows one by one.
//!
//! Until the batch is durable, the disk cannot answer for its keys. The store therefore keeps the page, and creates a key's
//! staged cache entry only when an operation needs it.

use std::collections::BTreeMap;
use std::sync::Arc;

use gramme_api::HashedKey;
use gramme_object::{IncomingObject, MessageObject, Object};
use gramme_ring::PartitionId;
use gramme_step::{
    BatchOp, BatchSeq, CachedObject, CommitWaiter, DurabilityLevel, NewDots, Rejection, StepContext,
    WriteOptions, done_status,
};

use super::{ChangeMarker, ShardStore};

#[derive(Debug)]
struct StagedPage {
    sequence: BatchSeq,
    level: DurabilityLevel,
    /// The rows, in ascending order.
    rows: Vec<(HashedKey, CachedObject)>,
}

impl StagedPage {
    fn get(&self, hashed_key: &HashedKey) -> Option<&CachedObject> {
        // Every operation of the shard gets here, and few are within the page's range.
        if !(self.rows.first()?.0.hash..=self.rows.last()?.0.hash).contains(&hashed_key.hash) {
            return None;
        }
        let at = self.rows.binary_search_by(|(other, _)| other.cmp(hashed_key)).ok()?;
        Some(&self.rows[at].1)
    }
}

/// The pages whose batches are not durable yet. A key is in at most one of them.
#[derive(Debug, Default)]
pub(super) struct StagedPages(Vec<StagedPage>);

impl StagedPages {
    pub(super) fn contains(&self, hashed_key: &HashedKey) -> bool {
        self.0.iter().any(|page| page.get(hashed_key).is_some())
    }
}

impl ShardStore {
    /// Merges `rows` in one batch, and returns those that need [`Self::merge`] instead. Notifies the writer once, unless
    /// all rows are returned.
    ///
    /// A scan of `partition` that started at `scanned_at` must have found no row for any of the keys.
    pub fn merge_page(
        &mut self,
        cx: &mut StepContext,
        partition: PartitionId,
        scanned_at: ChangeMarker,
        rows: Vec<(HashedKey, MessageObject)>,
        WriteOptions { writer, level, priority }: WriteOptions,
    ) -> Vec<(HashedKey, MessageObject)> {
        // The order also rules out that a peer has repeated a key.
        let is_sorted = rows.is_sorted_by(|(one, _), (next, _)| one < next);
        let Some(owned) = self.owned(partition).filter(|_| is_sorted) else { return rows };
        let (absent, mut others): (Vec<_>, Vec<_>) = rows.into_iter().partition(|(hashed_key, _)| {
            hashed_key.partition == partition
                && owned.is_leaf_unchanged(self.leaf_of(hashed_key), scanned_at)
                && self.cache.is_absent(hashed_key)
                && !self.pages.contains(hashed_key)
        });

        let old = CachedObject::from_object(Object::new());
        let (queued_writes, mut bytes) = self.cache.queued_writes();
        let mut staged = Vec::with_capacity(absent.len());
        let mut changes = Vec::with_capacity(absent.len());
        let mut leaves = BTreeMap::new();
        let mut new_dots = NewDots::new();
        for (hashed_key, stored) in absent {
            if !cx.commits.is_full(&cx.limits, priority, queued_writes, bytes)
                && let Ok(incoming) = IncomingObject::decode(stored.clone())
                && let Some(object) = self.accept_verbatim(cx, &hashed_key, &old, incoming)
                && let Some(dots) = self.mark_seen(&hashed_key, &object, &writer)
            {
                new_dots.extend(dots);
                let new = old.replaced_by(Arc::new(object), stored.into_encoded(), &cx.limits);
                let first_change = changes.len();
                let leaf = self.apply_change(cx, &hashed_key, &old, &new, &mut changes);
                leaves.insert(self.leaf_of(&hashed_key), leaf);
                bytes += changes[first_change..].iter().map(BatchOp::size).sum::<u64>();
                staged.push((hashed_key, new));
            } else {
                others.push((hashed_key, stored));
            }
        }
        if !staged.is_empty() {
            changes.extend(leaves.into_values().flatten().chain(self.next_row(partition, new_dots)));
            let sequence = cx.commit(changes, level, priority);
            cx.notify_when_durable(sequence, level, writer, done_status(level), Rejection::None);
            self.pages.0.push(StagedPage { sequence, level, rows: staged });
        }
        others
    }

    /// Creates the cache entry of a key whose newest state is in a staged page.
    ///
    /// Later writes inherit the entry's durability level, so the entry stays at least as long as the page.
    pub(super) fn cache_staged_row(&mut self, cx: &mut StepContext, hashed_key: &HashedKey) {
        for page in &self.pages.0 {
            let StagedPage { sequence, level, .. } = *page;
            debug_assert!(!cx.commits.is_durable(sequence, level), "a durable page may be out of date");
            if let Some(row) = page.get(hashed_key)
                && self.cache.is_absent(hashed_key)
            {
                self.cache.stage(hashed_key, CachedObject { staged: Some((sequence, level)), ..row.clone() });
                cx.commits.wait(sequence, level, CommitWaiter::CacheEntry(hashed_key.clone(), sequence));
            }
        }
    }

    /// Drops the pages that have become durable, and notifies the watches of their keys.
    pub(super) fn release_durable_pages(&mut self, cx: &mut StepContext) {
        self.pages.0.retain(|page| {
            let is_durable = cx.commits.is_durable(page.sequence, page.level);
            if is_durable {
                for (hashed_key, _) in &page.rows {
                    self.watched.notify(cx, hashed_key.hash);
                }
            }
            !is_durable
        });
    }
}
