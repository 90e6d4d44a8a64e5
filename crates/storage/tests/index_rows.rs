//! Tests that scans of index rows agree with a model, wherever the rows and their deletes are.

mod common;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use common::TestStore;
use gramme_merkle::Digest;
use gramme_storage::raw::{BatchOp, EngineKind, IndexRange, Namespace, Range, RowKey};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use rustix::time::{ClockId, clock_gettime};

fn row(build: u64, number: u32) -> RowKey {
    RowKey { namespace: Namespace::Index, hash: build, key: Bytes::copy_from_slice(&number.to_be_bytes()) }
}

fn put(name: RowKey) -> BatchOp {
    BatchOp::PutObject { name, digest: Digest::EMPTY, value: Bytes::new(), layers: Box::default() }
}

/// Returns the rows of all pages of `range`, and the number of pages.
fn scan(fixture: &TestStore, mut range: IndexRange, limit: usize) -> (Vec<RowKey>, usize) {
    let mut rows = Vec::new();
    for pages in 1.. {
        let page = fixture.store().scan_index(&range, limit, None).expect("a page");
        assert!(page.rows.len() <= limit);
        rows.extend(page.rows.into_iter().map(|(name, _)| name));
        match page.next {
            Some(last) if range.is_reversed => range.to = last,
            Some(last) => range.from = RowKey { key: [&last.key[..], &[0]].concat().into(), ..last },
            None => return (rows, pages),
        }
    }
    unreachable!()
}

#[test]
fn scans_match_model_across_checkpoints_and_restarts() {
    for &engine in EngineKind::ALL {
        let mut fixture = TestStore::new(engine);
        let mut model = BTreeSet::new();
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        fixture.put("object", 10, true);
        for round in 0..gramme_base::test_size!(quick: 10, full: 40) {
            let build = rng.random_range(0..3);
            let first = rng.random_range(0..3_000);
            let is_put = rng.random_range(0..5) > 1;
            let names = (first..first + rng.random_range(1..2_500)).map(|number| row(build, number));
            let change = |name: RowKey| match is_put {
                true => put(model.replace(name.clone()).unwrap_or(name)),
                false => BatchOp::DeleteObject { name: model.take(&name).unwrap_or(name) },
            };
            fixture.commit(names.map(change).collect(), true);
            match round % 10 {
                2 | 6 => fixture.store().checkpoint(),
                8 => fixture.reopen(),
                _ => {}
            }
            let [from, to] = [(); 2].map(|()| row(rng.random_range(0..3), rng.random_range(0..5_000)));
            let range = IndexRange {
                from: from.clone().min(to.clone()),
                to: from.max(to),
                is_reversed: rng.random(),
            };
            let mut expected: Vec<_> = model.range(range.from.clone()..range.to.clone()).cloned().collect();
            if range.is_reversed {
                expected.reverse();
            }
            let limit = rng.random_range(100..1_500);
            let (rows, pages) = scan(&fixture, range, limit);
            assert!(rows == expected, "{engine:?} in round {round}");
            assert!(pages <= 1 + expected.len() / limit, "deleted rows have ended a page");
            let name = row(build, first);
            assert_eq!(fixture.store().get(&name).expect("a read").is_some(), model.contains(&name));
        }
        fixture.check();
    }
}

fn delete(name: RowKey) -> BatchOp {
    BatchOp::DeleteObject { name }
}

/// Returns the least CPU time of several scans of a build, each of which must find one row.
fn repeated_scan_cost(fixture: &TestStore, build: u64, is_reversed: bool) -> Duration {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("a positive time");
    let range = IndexRange { from: row(build, 0), to: row(build, u32::MAX), is_reversed };
    let measure = |_| {
        let before = cpu_time();
        assert_eq!(scan(fixture, range.clone(), 1).0.len(), 1);
        cpu_time() - before
    };
    (0..30).map(measure).min().expect("a scan")
}

#[test]
fn deleted_rows_are_paid_for_once() {
    for (is_in_engine, is_reversed) in [(false, false), (false, true), (true, false), (true, true)] {
        let fixture = TestStore::new(EngineKind::Lsm);
        let names = || (0..20_000).map(|number| row(1, number));
        fixture.commit(names().chain([row(2, 7)]).map(put).collect(), true);
        fixture.store().checkpoint();
        fixture.commit(names().filter(|name| *name != row(1, 10_000)).map(delete).collect(), true);
        if is_in_engine {
            fixture.store().checkpoint();
        }
        let [vacated, unused] = [1, 2].map(|build| repeated_scan_cost(&fixture, build, is_reversed));
        assert!(vacated <= 5 * unused, "{vacated:?} instead of {unused:?}");
    }
}

#[test]
fn page_ends_at_deadline() {
    let fixture = TestStore::new(EngineKind::Lsm);
    fixture.commit((0..100).map(|number| delete(row(1, number))).chain([put(row(1, 100))]).collect(), true);
    let range = IndexRange { from: row(1, 0), to: row(2, 0), is_reversed: false };
    let page = fixture.store().scan_index(&range, 5, Some(Instant::now())).expect("a page");
    assert_eq!((page.rows.len(), page.next), (0, Some(row(1, 5))));
    assert_eq!(scan(&fixture, range, 5).0, [row(1, 100)]);
}

#[test]
fn deadline_interrupts_engine_and_next_scan_continues() {
    for is_reversed in [false, true] {
        let fixture = TestStore::new(EngineKind::Lsm);
        let names = || (0..1_001).map(|number| row(1, number));
        // Other rows keep the share of garbage too low for a compaction.
        fixture.commit(names().chain((0..9_000).map(|number| row(2, number))).map(put).collect(), true);
        fixture.store().checkpoint();
        fixture.commit(names().filter(|name| *name != row(1, 500)).map(delete).collect(), true);
        fixture.store().checkpoint();
        let range = IndexRange { from: row(1, 0), to: row(2, 0), is_reversed };
        let late_page = || fixture.store().scan_index(&range, 5, Some(Instant::now())).expect("a page");
        let first = late_page();
        assert!(first.rows.is_empty() && first.next.is_some(), "{first:?}");
        assert_eq!(late_page().rows.len(), 1);
        assert_eq!(scan(&fixture, range, 5).0, [row(1, 500)]);
    }
}

/// Index rows follow the hints in both the buffer and the engine.
#[test]
fn scan_of_last_hints_excludes_index_rows() {
    let fixture = TestStore::new(EngineKind::Lsm);
    fixture.commit(vec![put(row(0, 0))], true);
    for _ in 0..2 {
        let range = Range::new(Namespace::Hint(u64::MAX), 0, u64::MAX);
        assert!(fixture.store().scan(&range, 10).expect("a page").rows.is_empty());
        fixture.store().checkpoint();
    }
}
