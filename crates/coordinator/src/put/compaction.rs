//! Reads a CRDT key from every owner, so that a put can compact the metadata of this node's earlier actors.
//!
//! Each restart adds a writer to a key, and a count to each counter, field or score that it increments. A put can remove
//! them only after such a *complete read* (`docs/causality.md`). It normally waits for that read.
//!
//! With one coordinator per zone, the put would wait for another site. It does so only at too many writers or counts.
//! Until then, a small key keeps its counts, and a large collection is read in the background. Earlier actors write nothing
//! more, so that read lets all later puts of the same actor combine counts, if their state includes its result.

use std::collections::BTreeMap;

use gramme_base::{ClusterVersion, debug_panic};
use gramme_object::{Freshness, Key, Object};
use gramme_quorum::{GetOptions, Quorum};
use gramme_ring::PartitionId;
use gramme_shard::ShardContext;
use gramme_step::{Instant, RequestId};
use gramme_vclock::{Actor, Dot};

use super::{CurrentValue, PutEvent};
use crate::Coordinator;
use crate::get::GetRequester;

/// How long a put waits for a complete read before it continues without it, in milliseconds.
const TIMEOUT_MS: u32 = 500;
/// The timeout of a complete read for which no put waits, in milliseconds.
const BACKGROUND_TIMEOUT_MS: u32 = 5_000;
/// How long no complete read starts after one has failed, in microseconds. A congested link degrades no owner.
const BACKOFF_US: u64 = 60_000_000;
/// The maximum number of background reads per shard in each [`PERIOD_US`].
const MAX_BACKGROUND_READS: usize = 256;
/// The time after which the results of background reads make room for others, in microseconds.
const PERIOD_US: u64 = 15_000_000;

/// The user of a complete read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reader {
    /// The put that waits for the read.
    Put(RequestId),
    /// The later puts of this actor.
    Actor(Actor),
}

#[derive(Debug)]
enum BackgroundRead {
    Started,
    /// All owners together had the versions `dots`, after `actor` had replaced the earlier actors.
    Completed {
        actor: Actor,
        dots: Vec<Dot>,
    },
}

/// What a shard remembers about its complete reads.
#[derive(Debug, Default)]
pub(crate) struct CompleteReads {
    retry_at: Instant,
    /// The reads of the current period. The keys are copies, because a [`Key`] may be part of a much larger buffer.
    background: BTreeMap<Box<[u8]>, BackgroundRead>,
    period_ends_at: Instant,
}

impl CompleteReads {
    /// Returns what the coordinator of a zone knows about `object` after a quorum read. `deferred_for` is its actor if the
    /// key is large enough for a background read.
    pub(super) fn freshness(&self, key: &Key, object: &Object, deferred_for: Option<Actor>) -> Freshness {
        match deferred_for {
            Some(actor) if self.is_complete(key, object, actor) => Freshness::Complete,
            Some(_) => Freshness::Quorum,
            None => Freshness::LocalQuorum,
        }
    }

    /// Returns the time before which a complete read that starts now finds every write to `object`, in Unix milliseconds.
    /// Returns 0 if a put cannot drop any of its writers.
    pub(super) fn delivered_before_ms(
        &self,
        local: &ShardContext<'_>,
        partition: PartitionId,
        object: &Object,
    ) -> u64 {
        // The first release would take the floor for an ordinary writer.
        let may_drop_writers = object.has_many_writers()
            && local.cluster.map.layout().cluster_version() >= ClusterVersion::SECOND
            && self.can_start(local, partition);
        if may_drop_writers { local.cluster.stable_before(local.cx.local_id(), partition) } else { 0 }
    }

    fn can_start(&self, local: &ShardContext<'_>, partition: PartitionId) -> bool {
        local.cx.now.monotonic >= self.retry_at && can_read_completely(local, partition)
    }

    /// Returns `true` if `object` is known to include all acknowledged writes of the actors that `actor` has replaced.
    fn is_complete(&self, key: &Key, object: &Object, actor: Actor) -> bool {
        match self.background.get::<[u8]>(key.as_bytes()) {
            Some(BackgroundRead::Completed { actor: reader, dots }) => {
                *reader == actor && dots.iter().all(|dot| object.context().covers(*dot))
            }
            Some(BackgroundRead::Started) | None => false,
        }
    }

    /// Records a background read of `key`. Returns `false` if the current period already has one, or has too many.
    fn try_start(&mut self, key: &Key, now: Instant) -> bool {
        if now >= self.period_ends_at {
            self.background.clear();
            self.period_ends_at = now + PERIOD_US;
        }
        let key: &[u8] = key.as_bytes();
        if self.background.len() >= MAX_BACKGROUND_READS || self.background.contains_key(key) {
            return false;
        }
        self.background.insert(key.into(), BackgroundRead::Started);
        true
    }
}

impl Coordinator {
    /// Starts a complete read of the key of the put `id` if it can. The put continues at once unless it is the `reader`.
    pub(super) fn read_completely(&mut self, local: &mut ShardContext<'_>, id: RequestId, reader: Reader) {
        let Some(put) = self.puts.get(id) else { return debug_panic!("the put has ended") };
        let now = local.cx.now.monotonic;
        let key = put.hashed_key.key.clone();
        let requester = GetRequester::CompleteRead(reader);
        if self.complete_reads.can_start(local, put.hashed_key.partition) {
            if reader == Reader::Put(id) {
                let timeout_ms = TIMEOUT_MS.min(put.remaining_ms(local.cx) / 4);
                return self.start_get(local, requester, key, &from_all_owners(timeout_ms));
            }
            // No client slows down for these reads, so they end well before puts lack memory.
            let has_memory = !self.memory.is_full(local.cx.limits.in_flight_bytes / 16);
            if has_memory && self.complete_reads.try_start(&key, now) {
                self.start_get(local, requester, key, &from_all_owners(BACKGROUND_TIMEOUT_MS));
            }
        }
        self.on_put(local, id, PutEvent::CompleteReadEnded(None));
    }

    /// Handles the end of a complete read, which has failed if nothing was `found`.
    pub(crate) fn on_complete_read(
        &mut self,
        local: &mut ShardContext<'_>,
        reader: Reader,
        key: &Key,
        found: Option<CurrentValue>,
    ) {
        if found.is_none() {
            self.complete_reads.retry_at = local.cx.now.monotonic + BACKOFF_US;
        }
        match reader {
            Reader::Put(id) => self.on_put(local, id, PutEvent::CompleteReadEnded(found)),
            Reader::Actor(actor) => {
                if let Some(found) = found
                    && let Some(read) = self.complete_reads.background.get_mut::<[u8]>(key.as_bytes())
                {
                    *read =
                        BackgroundRead::Completed { actor, dots: found.object.versions().dots().collect() };
                }
            }
        }
    }
}

fn from_all_owners(timeout_ms: u32) -> GetOptions {
    GetOptions { r: Quorum::All, pr: Quorum::All, timeout_ms, sloppy: Some(false), ..GetOptions::default() }
}

/// Returns `true` if a read from every owner is likely to succeed, and would include every acknowledged write
/// of this node's earlier runs.
///
/// Fallbacks and former owners could hold such a write as well. They report whether they hold any data for the
/// owners, and those reports were all received during this run.
fn can_read_completely(local: &ShardContext<'_>, partition: PartitionId) -> bool {
    let cluster = local.cluster;
    let local_id = local.cx.local_id();
    let mut others = cluster.map.layout().other_owners(partition, local_id);
    local.store.owns(partition)
        && cluster.map.is_stable(partition)
        && others.all(|owner| cluster.link(owner).is_responsive())
        && cluster.is_handoff_complete(local_id, local.cx.boot, partition)
        && !local.has_pending_handoff(partition)
}

#[cfg(test)]
mod tests {
    use gramme_object::{Sibling, Timestamp};
    use gramme_vclock::Context;

    use super::*;

    fn key(number: usize) -> Key {
        Key::new("redis", "0", number.to_string()).expect("valid parts")
    }

    #[test]
    fn background_read_serves_only_its_actor_and_states_that_include_it() {
        let object = |counter| {
            let timestamp = Timestamp(1);
            let sibling = Sibling {
                timestamp,
                write_id: 1,
                expires_at_ms: None,
                content: None,
                origin: None,
                strict: None,
            };
            Object::from_write(&Context::new(), Dot::new(Actor(1), counter), sibling)
        };
        let mut reads = CompleteReads::default();
        assert!(reads.try_start(&key(0), Instant(0)));
        for read in reads.background.values_mut() {
            *read = BackgroundRead::Completed { actor: Actor(2), dots: vec![Dot::new(Actor(1), 5)] };
        }
        assert!(reads.is_complete(&key(0), &object(5), Actor(2)));
        assert!(!reads.is_complete(&key(0), &object(4), Actor(2)));
        assert!(!reads.is_complete(&key(0), &object(5), Actor(3)));
        assert!(!reads.is_complete(&key(1), &object(5), Actor(2)));
    }

    #[test]
    fn background_reads_are_limited_per_period() {
        let mut reads = CompleteReads::default();
        for now in [Instant(0), Instant(PERIOD_US)] {
            let started = (0..1_000).filter(|number| reads.try_start(&key(*number), now));
            assert_eq!(started.count(), MAX_BACKGROUND_READS);
        }
    }
}
