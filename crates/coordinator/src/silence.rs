//! Notices within about 100 ms that a peer sends nothing at all.
//!
//! Redis reads and plain `SET` commands involve their key's coordinator. A failover takes over a second, because a wrong one
//! lets two owners evaluate conditions. These requests need no such care: a read can use any quorum, and a `SET` can run at any
//! owner. They do so as soon as the coordinator is *silent*.
//!
//! A late reply is no evidence, because the coordinator may be busy or wait for its disk. While a request waits, the shard
//! therefore pings the peer, whose transport acknowledges that at once, and counts the packets from it. Several probes must
//! fail, so that a pause of this node does not look like one of the peer.

use std::collections::{BTreeMap, BTreeSet};

use gramme_cluster::Path;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::ShardContext;
use gramme_step::{Effect, Input, Instant, StepContext, Timer};
use gramme_wire::peer::{Claim, Phase};

use crate::Coordinator;

/// The time without a packet after which a peer is silent, beyond the delay of a hedged read, in microseconds.
pub(crate) const SILENCE_US: u64 = 100_000;
/// The interval between probes, in microseconds.
const PROBE_INTERVAL_US: u64 = 20_000;
/// The time for which a request waits before its peer is probed, in microseconds.
const MIN_WAIT_US: u64 = 10_000;
/// The number of unanswered probes that a silent peer has at least.
const MIN_PROBES: u32 = 4;

/// The state of the links that a shard is probing.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    links: BTreeMap<NodeId, ProbeState>,
    /// The time for which [`Timer::Silence`] is set.
    timer: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
enum ProbeState {
    /// The peer has sent `packets` packets, none of them in the last `probes` probes.
    Probed {
        packets: u64,
        since: Instant,
        probes: u32,
    },
    Silent {
        packets: u64,
    },
}

/// The peers for which requests or locks have been waiting for some time.
#[derive(Debug, Default)]
pub(crate) struct AwaitedPeers(BTreeSet<NodeId>);

impl AwaitedPeers {
    /// Records a wait for `node` that began at `since`.
    pub(crate) fn add(&mut self, local: &ShardContext<'_>, node: NodeId, since: Instant) {
        if node != local.cx.local_id() && local.cx.now.monotonic.since(since) >= MIN_WAIT_US {
            self.0.insert(next_hop(local, node));
        }
    }
}

/// Returns the relay through which this node reaches `node`, or else `node` itself.
pub(crate) fn next_hop(local: &ShardContext<'_>, node: NodeId) -> NodeId {
    if let Path::Via(relay) = local.cluster.coordination.route(node).path { relay } else { node }
}

/// Returns `true` if `node` stops as planned, and has ended its puts and locks. Its silence is then part of normal operation.
pub(crate) fn has_handed_over(local: &ShardContext<'_>, node: NodeId) -> bool {
    let route = local.cluster.coordination.route(node);
    route.phase == Phase::Stopping && route.claim == Claim::Nothing
}

impl Silence {
    pub(crate) fn is_silent(&self, peer: NodeId) -> bool {
        matches!(self.links.get(&peer), Some(ProbeState::Silent { .. }))
    }

    /// Returns `true` if `node` is unreachable, or if it or its relay is silent.
    pub(crate) fn has_failed(&self, local: &ShardContext<'_>, node: NodeId) -> bool {
        node != local.cx.local_id()
            && (local.cluster.coordination.route(node).path == Path::None
                || self.is_silent(next_hop(local, node)))
    }

    /// Returns `true` if a failure may be the reason that a key of `partition` has had no coordinator since `since`.
    pub(crate) fn is_failover(
        &self,
        local: &ShardContext<'_>,
        partition: PartitionId,
        since: Instant,
    ) -> bool {
        let is_late = local.cx.now.monotonic.since(since) >= SILENCE_US;
        let is_lost =
            |owner| matches!(local.cluster.coordination.route(owner).path, Path::Unknown | Path::None);
        let layout = local.cluster.map.layout();
        // The failure of another site does not affect the coordinators at this one.
        let is_relevant =
            |owner: &NodeId| !layout.has_sites() || local.cluster.link(*owner).is_at_local_site();
        layout.other_owners(partition, local.cx.local_id()).filter(is_relevant).any(|owner| {
            (self.is_silent(owner) || is_late && is_lost(owner)) && !has_handed_over(local, owner)
        })
    }

    /// Makes the shard check the waiting requests and locks soon.
    pub(crate) fn set_timer(&mut self, cx: &mut StepContext) {
        cx.timers.set_if_earlier(&mut self.timer, Some(cx.now.monotonic + PROBE_INTERVAL_US), Timer::Silence);
    }
}

impl Coordinator {
    /// Probes the peers that are awaited or silent.
    pub fn on_silence_timer(&mut self, local: &mut ShardContext<'_>) {
        self.silence.timer = None;
        let AwaitedPeers(mut peers) = self.check_waits(local);
        self.silence.links.retain(|peer, link| match link {
            ProbeState::Probed { .. } => peers.contains(peer),
            // Once the routes show the failure, requests choose another coordinator or a relay.
            ProbeState::Silent { .. } => {
                matches!(local.cluster.coordination.route(*peer).path, Path::Direct | Path::Unknown)
            }
        });
        peers.extend(self.silence.links.keys());
        if !peers.is_empty()
            || self.forwards.len() + self.lock_sets.len() + self.queries.len() > 0
            || !self.gates.is_empty()
        {
            self.silence.set_timer(local.cx);
        }
        local.cx.out.extend(peers.into_iter().map(Effect::ProbeLink));
    }

    /// Ends the waits for failed peers, and returns the peers of the others.
    fn check_waits(&mut self, local: &mut ShardContext<'_>) -> AwaitedPeers {
        let mut awaited = AwaitedPeers::default();
        self.check_forwards(local, &mut awaited);
        self.check_queries(local, &mut awaited);
        self.check_lock_sets(local, &mut awaited);
        self.check_holders(local, &mut awaited);
        awaited
    }

    /// Handles the result of a probe: the number of packets from `peer` so far, and the link's usual round-trip time.
    pub fn on_link_probed(
        &mut self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
        packets: u64,
        round_trip_us: u64,
    ) {
        let now = local.cx.now.monotonic;
        let limit_us = SILENCE_US + self.read_router.hedge_delay(peer).max(round_trip_us);
        match self.silence.links.get_mut(&peer) {
            Some(ProbeState::Silent { packets: known }) if *known == packets => {}
            Some(ProbeState::Probed { packets: known, since, probes }) if *known == packets => {
                *probes += 1;
                if *probes < MIN_PROBES || now.since(*since) < limit_us {
                    return;
                }
                // The requests of one client can use the shards one after another, and must not wait at each.
                for shard in (0..1 << local.cx.shard_range.depth)
                    .filter(|shard| *shard != local.cx.shard_index())
                    .collect::<Vec<_>>()
                {
                    local.cx.forward_to_shard(shard, Input::PeerSilent { peer, packets });
                }
                self.on_peer_silent(local, peer, packets);
            }
            Some(_) | None => {
                self.silence.links.insert(peer, ProbeState::Probed { packets, since: now, probes: 0 });
            }
        }
    }

    /// Ends the waits for a peer that has sent nothing after its first `packets` packets.
    pub fn on_peer_silent(&mut self, local: &mut ShardContext<'_>, peer: NodeId, packets: u64) {
        self.silence.links.insert(peer, ProbeState::Silent { packets });
        self.silence.set_timer(local.cx);
        self.convert_gets_awaiting(local, peer);
        self.reorder_gets_awaiting(local, peer);
        self.check_waits(local);
    }
}
