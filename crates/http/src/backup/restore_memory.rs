//! Calculates the memory that a restore needs to write collections.
//!
//! A collection is written with one put. Several smaller puts would need less memory, but only the first one could require that
//! the key is absent, and a failure or a concurrent delete would leave a part of the collection.
//!
//! The put holds every member in decoded form, which for short members is many times the size of the row. A request therefore
//! reserves memory once, for its largest collection or for several small ones, and its keys take turns within that reservation.
//! No key waits for the node's pool while the other keys of its request hold it.

use bytes::Bytes;
use gramme_admin::rows::Row;
use gramme_object::{ConflictResolution, Object, Score, TimeBounds, ValueView, has_collection};
use gramme_runtime::driver::Handle;

use crate::error::HttpError;

/// The memory that the coordinator needs for each member while it runs the put, in bytes: 112 for a name and a vector in a
/// half-full B-tree node, 80 for the CRDT element, and 16 for sorting the members.
const EXECUTED_MEMBER_BYTES: usize = 208;
/// The number of encodings of a collection that can exist at the same time: the merged layers of the row, a forwarded put, the
/// new version in a buffer that grows by doubling, and its copy with the order of the members.
const ENCODED_COPIES: usize = 5;
/// The memory that one key may need, as a multiple of the node's collection limit. This is half of the node's memory, up to 1 GiB.
const KEY_LIMIT_FACTOR: usize = 64;
/// The number of restore requests whose small collections together get the memory of the largest client request.
const CONCURRENT_REQUESTS: usize = 4;

/// The memory that the rows of one restore request need beyond their own size, in bytes.
#[derive(Debug)]
pub(super) struct MemoryPlan {
    /// The need of each row, in the order of the request.
    needs: Vec<usize>,
    /// The highest need of one row that the node accepts.
    key_limit: usize,
    /// The highest total need of rows that are written concurrently, unless one row needs more.
    concurrent_limit: usize,
}

impl MemoryPlan {
    /// Counts the members of the collections in `rows`, without decoding them.
    pub(super) async fn new(handle: &Handle, rows: &[Row]) -> Self {
        let shared = &handle.shared;
        let now_ms = shared.clock.unix_time().as_millis() as u64;
        let objects: Vec<Bytes> = rows.iter().map(|row| row.object.clone()).collect();
        let collections = objects.iter().filter(|object| has_collection(object) == Some(true));
        let bytes: usize = collections.map(Bytes::len).sum();
        let count = move || objects.iter().map(|object| row_need(object, now_ms)).collect::<Vec<_>>();
        Self {
            needs: shared.offload.run(bytes, count).await,
            key_limit: KEY_LIMIT_FACTOR * shared.budget.max_collection_bytes(),
            concurrent_limit: shared.memory.max_request_bytes() / CONCURRENT_REQUESTS,
        }
    }

    /// Returns the memory to reserve. The rows that are written concurrently must not need more.
    pub(super) fn reserved_bytes(&self) -> usize {
        let accepted = self.needs.iter().copied().filter(|need| *need <= self.key_limit);
        let largest = accepted.clone().max().unwrap_or(0);
        accepted.sum::<usize>().min(self.concurrent_limit).max(largest)
    }

    /// Returns the need of the row at `index`, or a permanent error if the node is too small for it.
    pub(super) fn need(&self, index: usize) -> Result<usize, HttpError> {
        let need = self.needs[index];
        if need <= self.key_limit {
            return Ok(need);
        }
        let message = format!(
            "writing this collection needs {} MiB of memory, but the node allows {} MiB, which is half of its memory and at \
             most 1 GiB; the key was not changed. Give the nodes more memory (see max_memory_mib) and repeat the restore, or \
             read the key with `gramme export --backup`",
            need.div_ceil(1 << 20),
            self.key_limit >> 20
        );
        Err(HttpError::too_large(self.key_limit as u64, message))
    }
}

/// Returns the memory that writing a row needs at `now_ms` (Unix milliseconds), in bytes. A malformed row is not written.
fn row_need(row: &Bytes, now_ms: u64) -> usize {
    if has_collection(row) != Some(true) {
        return 0;
    }
    let Ok(object) = Object::decode(row) else { return 0 };
    let saved = object.visible(ConflictResolution::CrdtMerge, TimeBounds::exact(now_ms)).unwrap_or_default();
    saved.views().map(|view| value_need(&view)).sum()
}

fn value_need(view: &ValueView) -> usize {
    // The put's command lists the members.
    let (members, listed_bytes) = match view {
        ValueView::String(_) => (0, 0),
        ValueView::Hash(hash) => (hash.len(), size_of::<(Bytes, Bytes)>()),
        ValueView::Set(set) => (set.len(), size_of::<Bytes>()),
        ValueView::SortedSet(set) => (set.len(), size_of::<(Bytes, Score)>()),
    };
    members * (listed_bytes + EXECUTED_MEMBER_BYTES) + ENCODED_COPIES * view.live_bytes().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use gramme_object::{Content, Sibling, Timestamp, Value};
    use gramme_vclock::{Actor, Context, Dot};

    use super::*;

    const NOW_MS: u64 = 1_700_000_000_000;

    fn row(value: Value, expires_at_ms: Option<u64>) -> Bytes {
        let timestamp = Timestamp::from_millis(NOW_MS);
        let content = value.into_content(Actor(1), timestamp, expires_at_ms);
        let sibling = Sibling { timestamp, write_id: 1, expires_at_ms, content, origin: None, strict: None };
        Object::from_write(&Context::new(), Dot::new(Actor(1), 1), sibling).encode().into()
    }

    fn set(members: usize, name_bytes: usize) -> Value {
        Value::Set((0..members).map(|member| Bytes::from(format!("{member:0name_bytes$}"))).collect())
    }

    fn plan(needs: &[usize]) -> MemoryPlan {
        MemoryPlan { needs: needs.to_vec(), key_limit: 128 << 20, concurrent_limit: 100 }
    }

    #[test]
    fn need_follows_number_and_size_of_members() {
        let short = row(set(1_000, 5), None);
        assert!(row_need(&short, NOW_MS) > 12 * short.len());
        let long = row(set(20, 1_000), None);
        assert!((4 * long.len()..6 * long.len()).contains(&row_need(&long, NOW_MS)));
    }

    #[test]
    fn strings_and_rows_that_are_not_written_need_nothing() {
        assert_eq!(row_need(&row(Value::String(Content::from_body(b"text")), None), NOW_MS), 0);
        assert_eq!(row_need(&Bytes::from_static(b"malformed"), NOW_MS), 0);
        let expiring = row(set(10, 5), Some(NOW_MS + 1_000));
        assert!(row_need(&expiring, NOW_MS) > 0);
        assert_eq!(row_need(&expiring, NOW_MS + 2_000), 0);
    }

    /// A set has the most members for its size. Each takes at least 15 bytes.
    #[test]
    fn collection_within_limit_of_node_is_accepted() {
        let view = set(1, 1).into_content(Actor(1), Timestamp(1), None).expect("a set").view();
        let member_bytes = 15;
        let overhead = value_need(&view) - ENCODED_COPIES * view.live_bytes().expect("a collection");
        assert!(overhead + ENCODED_COPIES * member_bytes <= KEY_LIMIT_FACTOR * member_bytes);
    }

    #[test]
    fn reservation_covers_largest_row_or_several_small_ones() {
        assert_eq!(plan(&[]).reserved_bytes(), 0);
        assert_eq!(plan(&[30, 0, 40]).reserved_bytes(), 70);
        assert_eq!(plan(&[60; 500]).reserved_bytes(), 100);
        assert_eq!(plan(&[60, 5_000, 4_000]).reserved_bytes(), 5_000);
    }

    #[test]
    fn row_that_can_never_fit_is_rejected_without_reservation() {
        let plan = plan(&[(128 << 20) + 1, 10]);
        assert_eq!(plan.reserved_bytes(), 10);
        assert_eq!(plan.need(1).ok(), Some(10));
        let error = plan.need(0).expect_err("the row exceeds the limit");
        assert!(!error.is_transient());
        assert!(
            error.message().contains("needs 129 MiB of memory, but the node allows 128 MiB"),
            "{error:?}"
        );
    }
}
