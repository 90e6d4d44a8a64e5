//! Property tests that compare version sets with a reference model based on complete causal histories.
//!
//! In the model, each write records the IDs of the writes that its client had read, and a replica is the set
//! of writes that it has received. A write is live at a replica if none of the replica's writes had read it.

use std::collections::{BTreeMap, BTreeSet};

use gramme_vclock::{Actor, Context, Dot, SeenSet, VersionSet};
use proptest::prelude::*;

const REPLICAS: usize = 3;

type WriteId = u32;

#[derive(Clone, Default)]
struct Oracle {
    /// For each write, the writes that its client had read.
    read: BTreeMap<WriteId, BTreeSet<WriteId>>,
    known: [BTreeSet<WriteId>; REPLICAS],
}

impl Oracle {
    fn live(&self, replica: usize) -> BTreeSet<WriteId> {
        let known = &self.known[replica];
        let is_superseded = |id: &WriteId| known.iter().any(|other| self.read[other].contains(id));
        known.iter().copied().filter(|id| !is_superseded(id)).collect()
    }

    /// Returns the writes that a read at `replica` observes: the live writes and the writes that they
    /// superseded.
    fn read_set(&self, replica: usize) -> BTreeSet<WriteId> {
        let known = &self.known[replica];
        known.iter().flat_map(|id| self.read[id].iter().copied().chain([*id])).collect()
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// A client reads from a replica.
    Get { client: usize, at: usize },
    /// A client writes through a replica, with the context of its last get or put.
    Put { client: usize, at: usize },
    /// A client writes without a context.
    BlindPut { client: usize, at: usize },
    /// The coordinator writes another key, which advances its counter.
    PutOtherKey { at: usize },
    /// One replica merges the full state of another.
    Merge { from: usize, to: usize },
}

fn step() -> impl Strategy<Value = Step> {
    let client = 0..3_usize;
    let at = 0..REPLICAS;
    prop_oneof![
        2 => (client.clone(), at.clone()).prop_map(|(client, at)| Step::Get { client, at }),
        3 => (client.clone(), at.clone()).prop_map(|(client, at)| Step::Put { client, at }),
        1 => (client, at.clone()).prop_map(|(client, at)| Step::BlindPut { client, at }),
        1 => at.clone().prop_map(|at| Step::PutOtherKey { at }),
        3 => (at.clone(), at).prop_map(|(from, to)| Step::Merge { from, to }),
    ]
}

#[derive(Default)]
struct World {
    oracle: Oracle,
    replicas: [VersionSet<WriteId>; REPLICAS],
    counters: [u64; REPLICAS],
    clients: [(Context, BTreeSet<WriteId>); 3],
    next: WriteId,
}

impl World {
    fn step(&mut self, step: &Step) {
        match *step {
            Step::Get { client, at } => {
                self.clients[client] = (self.replicas[at].context().clone(), self.oracle.read_set(at));
            }
            Step::Put { client, at } => self.put(client, at),
            Step::BlindPut { client, at } => {
                self.clients[client] = Default::default();
                self.put(client, at);
            }
            Step::PutOtherKey { at } => self.counters[at] += 1,
            Step::Merge { from, to } => {
                let other = self.replicas[from].clone();
                self.replicas[to].merge(&other);
                let known = self.oracle.known[from].clone();
                self.oracle.known[to].extend(known);
            }
        }
    }

    /// Performs a put as a coordinator does: adds the new version and advances the coordinator's own vector
    /// entry.
    fn put(&mut self, client: usize, at: usize) {
        let id = self.next;
        self.next += 1;
        self.counters[at] += 1;
        let dot = Dot::new(Actor(at as u64 + 1), self.counters[at]);
        let (read, ids) = self.clients[client].clone();
        let mut delta = VersionSet::new();
        delta.put(&read, dot, id);
        // Include the full state, because a merge drops every version that the advanced entry covers and the
        // state lacks.
        delta.merge(&self.replicas[at]);
        delta.advance_own_entry(dot);
        self.replicas[at].merge(&delta);
        self.oracle.read.insert(id, ids);
        self.oracle.known[at].insert(id);
        // The client's context now covers only its earlier read and its own write.
        self.clients[client].0.insert(dot);
        self.clients[client].1.insert(id);
    }
}

proptest! {
    /// After every step, the live values equal those of the model.
    ///
    /// No value is removed by a write that had not read it, no superseded value remains, and no sibling
    /// appears without a concurrent write.
    #[test]
    fn live_versions_match_causal_history_model(steps in prop::collection::vec(step(), 1..60)) {
        let mut world = World::default();
        for step in &steps {
            world.step(step);
            for at in 0..REPLICAS {
                let live: BTreeSet<_> = world.replicas[at].values().copied().collect();
                prop_assert_eq!(live, world.oracle.live(at), "at replica {} after {:?}", at, step);
            }
        }
    }

    /// A context covers every version that it was returned with.
    #[test]
    fn context_covers_all_live_dots(steps in prop::collection::vec(step(), 1..60)) {
        let mut world = World::default();
        for step in &steps {
            world.step(step);
        }
        for set in &world.replicas {
            prop_assert!(set.dots().all(|dot| set.context().covers(dot)));
        }
    }

    #[test]
    fn merge_is_commutative_associative_and_idempotent(steps in prop::collection::vec(step(), 1..60)) {
        let mut world = World::default();
        for step in &steps {
            world.step(step);
        }
        let [a, b, c] = world.replicas;
        let merged = |left: &VersionSet<WriteId>, right: &VersionSet<WriteId>| {
            let mut left = left.clone();
            left.merge(right);
            left
        };
        prop_assert_eq!(merged(&a, &b), merged(&b, &a));
        prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
        prop_assert_eq!(merged(&a, &a), a.clone());
        prop_assert!(merged(&a, &b).context().includes(a.context()));
    }

    #[test]
    fn context_encoding_round_trips(steps in prop::collection::vec(step(), 1..60), truncated_len in 0..64_usize) {
        let mut world = World::default();
        for step in &steps {
            world.step(step);
        }
        for set in &world.replicas {
            let mut bytes = Vec::new();
            set.context().encode(&mut bytes);
            prop_assert_eq!(&Context::decode(&mut bytes.as_slice()).expect("decode context"), set.context());
            if truncated_len < bytes.len() {
                prop_assert!(Context::decode(&mut &bytes[..truncated_len]).is_err());
            }
        }
    }

    #[test]
    fn decoders_do_not_panic_on_arbitrary_bytes(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(decoded) = &Context::decode(&mut bytes.as_slice()) {
            let mut reencoded = Vec::new();
            decoded.encode(&mut reencoded);
            prop_assert_eq!(&reencoded[..], &bytes[..reencoded.len()]);
        }
        if let Ok(decoded) = &SeenSet::decode(&mut bytes.as_slice()) {
            let mut reencoded = Vec::new();
            decoded.encode(&mut reencoded);
            prop_assert_eq!(&reencoded[..], &bytes[..reencoded.len()]);
        }
    }

    /// A seen-set behaves exactly like a plain set of counters.
    #[test]
    fn seen_set_contains_exactly_inserted_dots(ranges in prop::collection::vec((1..80_u64, 0..9_u64), 0..40)) {
        let mut seen = SeenSet::new();
        let mut model = BTreeSet::new();
        for (first, more) in ranges {
            let fresh = (first..=first + more).filter(|counter| model.insert(*counter)).count() > 0;
            prop_assert_eq!(seen.insert_range(Actor(1), first, first + more), fresh);
            for counter in 1..100 {
                prop_assert_eq!(seen.contains(Dot::new(Actor(1), counter)), model.contains(&counter));
            }
            let mut bytes = Vec::new();
            seen.encode(&mut bytes);
            prop_assert_eq!(&SeenSet::decode(&mut bytes.as_slice()).expect("decode seen-set"), &seen);
        }
    }
}

/// A client that reuses the context of its own puts supersedes only its previous put, not other clients'
/// writes.
#[test]
fn chained_puts_supersede_only_own_versions() {
    let mut world = World::default();
    world.put(0, 0);
    for _ in 0..20 {
        world.put(1, 0);
    }
    assert_eq!(world.replicas[0].values().copied().collect::<Vec<_>>(), [0, 20]);
}

/// After two blind writes through one node, the advanced entry covers the first write, which must be sent
/// with it.
#[test]
fn advanced_entry_is_sent_with_covered_live_versions() {
    let mut world = World::default();
    world.put(0, 0);
    world.put(1, 0);
    let first = Dot::new(Actor(1), 1);
    assert_eq!(world.replicas[0].len(), 2);
    assert!(world.replicas[0].context().vector().covers(first));
    // If the first version were left out, a replica that holds it would drop it.
    let mut holder = VersionSet::new();
    let mut advanced = VersionSet::new();
    holder.put(&Context::new(), first, 1);
    advanced.put(&Context::new(), Dot::new(Actor(1), 2), 2);
    advanced.advance_own_entry(Dot::new(Actor(1), 2));
    holder.merge(&advanced);
    assert!(!holder.is_live(first));
}

#[test]
fn retirement_settles_missing_dots_but_keeps_set_exact() {
    let gap = Dot::new(Actor(7), 5);
    let mut seen = SeenSet::new();
    seen.insert_range(Actor(7), 1, 3);
    seen.insert(Dot::new(Actor(7), 9));
    let mut context = Context::new();
    context.advance(Actor(7), 9);
    assert!(!seen.is_settled(gap) && !seen.includes_context(&context));
    seen.retire(Actor(7));
    assert!(seen.is_settled(gap) && seen.includes_context(&context));
    assert!(seen.contains(Dot::new(Actor(7), 9)) && !seen.contains(gap));

    let mut later = seen.clone();
    assert!(later.insert(gap) && !seen.includes(&later));
    seen.join(&later);
    assert!(seen.contains(gap));
}

#[test]
fn retired_actor_keeps_at_most_64_gaps() {
    for (gaps, kept) in [(64, 64), (65, 0)] {
        let mut seen = SeenSet::new();
        for gap in 1..=gaps {
            seen.insert(Dot::new(Actor(7), 2 * gap));
        }
        let mut peer = seen.clone();
        seen.retire(Actor(7));
        assert_eq!(seen.gap_count(), kept);
        assert!(seen.includes(&peer) && !seen.contains(Dot::new(Actor(7), 2 * gaps + 1)));
        peer.join(&seen);
        assert_eq!(peer, seen);
    }
}

/// Counters start at 1. An empty or invalid range does not even add its actor.
#[test]
fn empty_or_invalid_range_adds_nothing() {
    let mut seen = SeenSet::new();
    assert!(!seen.insert_range(Actor(1), 0, 3) && !seen.insert_range(Actor(1), 5, 4));
    assert!(seen.is_empty());
}

#[test]
fn version_set_len_counts_live_versions() {
    let mut set = VersionSet::new();
    assert_eq!((set.len(), set.is_empty()), (0, true));
    set.put(&Context::new(), Dot::new(Actor(1), 1), "one");
    set.put(&Context::new(), Dot::new(Actor(2), 1), "two");
    assert_eq!((set.len(), set.is_empty()), (2, false));
    set.retain(|_, _| false);
    assert_eq!((set.len(), set.is_empty(), set.context().len()), (0, true, 2));
}

/// The length of a context counts both its vector entries and its extra dots.
#[test]
fn context_len_counts_entries_and_extra_dots() {
    let sizes = |context: &Context| {
        (context.len(), context.is_empty(), context.vector().len(), context.vector().is_empty())
    };
    let mut context = Context::new();
    assert_eq!(sizes(&context), (0, true, 0, true));
    context.insert(Dot::new(Actor(1), 2));
    assert_eq!(sizes(&context), (1, false, 0, true));
    context.advance(Actor(2), 7);
    assert_eq!(sizes(&context), (2, false, 1, false));
}
