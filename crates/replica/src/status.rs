//! The status of a node, and what it knows of its cluster.

use std::collections::BTreeMap;

use gramme_api::{
    Backlog, DEFAULT_TYPE, Exchange, Machine, NodeStatus, Properties, Scrubbing, Status, leaf_bits,
};
use gramme_gossip::Opinion;
use gramme_quorum::Threshold;
use gramme_ring::{NodeId, PartitionId};
use gramme_wire::peer::Room;

use crate::shard::Lane;
use crate::global::Whole;

impl Whole<'_> {
    /// See [`Replica::is_ready`](crate::Replica::is_ready).
    pub(crate) fn is_ready(&self) -> bool {
        let Self { node, lane: Lane { cx, .. }, .. } = self;
        let (layout, now) = (node.map.layout(), cx.now.monotonic);
        let counting = node.map.others(cx.me()).filter_map(|id| Some((id, node.peers.uncounted(id, now)?)));
        let counting: BTreeMap<NodeId, &[PartitionId]> = counting.collect();
        let Properties { r, w, .. } = node.buckets.get(DEFAULT_TYPE, b"").unwrap_or_default();
        let is_usual = [r, w].iter().all(|asked| matches!(asked, Threshold::Default | Threshold::Quorum));
        let n = layout.replicas();
        let asked = [r, w].map(|asked| asked.resolve(n, Threshold::Quorum).unwrap_or(u8::MAX));
        let asked = asked.into_iter().max().map(usize::from).filter(|_| !is_usual);
        let all_count =
            self.all_count() && node.map.others(cx.me()).all(|other| node.peers.counts(other, now));
        all_count && asked.is_none()
            || layout.partitions().all(|partition| {
                let owners = layout.owners(partition);
                let counts = |owner: &NodeId| match *owner == cx.me() {
                    true => self.of(partition).shard.counts(partition).is_ok(),
                    false => counting.get(owner).is_some_and(|but| !but.contains(&partition)),
                };
                owners.filter(counts).count() >= asked.unwrap_or_else(|| node.map.quorum(partition))
            })
    }

    pub(crate) fn status(&self) -> Status {
        let Self { node, lane: Lane { cx, .. }, .. } = self;
        let (layout, now) = (node.map.layout(), cx.now.monotonic);
        let amnesiac = self.lanes().flat_map(|lane| lane.shard.amnesiac());
        let scrubs = self.lanes().filter_map(|lane| lane.scrub.progress(now));
        let sum = |of: fn(&Lane) -> u64| self.lanes().map(of).sum();
        // The founding properties always have the default type.
        let default = node.buckets.get(DEFAULT_TYPE, b"");
        let joined = node.members.joined().filter(|joined| !layout.is_member(*joined));
        let partitions = layout.shares();
        let count = |id| partitions.get(&id).copied().unwrap_or_default();
        Status {
            node: cx.me(),
            replicas: layout.replicas(),
            r: default.map(|properties| properties.r).unwrap_or_default(),
            w: default.map(|properties| properties.w).unwrap_or_default(),
            layout: layout.version(),
            properties: node.buckets.digest(),
            members: node.members.root(),
            partitions: 1 << layout.depth(),
            moving: layout.moving().count(),
            lacks_owners: layout.lacks_owners(),
            singles: layout.partitions().filter(|id| layout.owners(*id).count() < 2).count(),
            has_quorums: self.is_ready(),
            is_held: node.peers.hold.1,
            leaves: 1 << leaf_bits(layout),
            amnesiac: self.census().amnesiac,
            background: (
                self.lanes().map(|lane| lane.cx.pace.rate()).min().unwrap_or_default(),
                self.lane.cx.pace.limits().most,
            ),
            scrubbing: scrubs.reduce(Scrubbing::and),
            reclaim_waiting: sum(|lane| lane.cx.stats.reclaim_waiting),
            reclaim_blocked_by: self.blocking_reclaim(),
            waits_for: node
                .not_drained(cx.me(), &distinct(amnesiac.flat_map(|partition| node.map.holders(partition)))),
            joined: joined.map(|joined| (joined, node.peers.state(joined))).collect(),
            details: node.members.details(),
            nodes: layout
                .members()
                .iter()
                .map(|member| self.node_status(member.id, count(member.id)))
                .collect(),
        }
    }

    /// The owners that hold up reclaiming because they cannot be reached.
    fn blocking_reclaim(&self) -> Vec<NodeId> {
        let owners = self.lanes().flat_map(|lane| lane.shard.reclaiming()).flat_map(|(_, others)| others);
        distinct(owners.filter(|owner| self.node.peers.state(*owner) != Opinion::Alive))
    }

    fn node_status(&self, id: NodeId, partitions: u32) -> NodeStatus {
        let Self { node, lane: Lane { cx, shard, .. }, .. } = self;
        let now = cx.now.monotonic;
        let state = if id == cx.me() { Opinion::Alive } else { node.peers.state(id) };
        let (hello, (since, heard)) = (node.peers.hello(id), node.peers.times(id));
        let health = self.transfers.survey.health(id, since, now).filter(|_| state == Opinion::Alive);
        let runs = self.lanes().filter_map(|lane| lane.handing_on.run(id));
        let run = runs.map(|run| (run.delivered, now.since(run.began)));
        let exchanges = self.lanes().filter_map(|lane| lane.exchanges.exchange(id, now));
        let hints = self.lanes().filter_map(|lane| lane.shard.backlogs().get(&id).copied());
        let census = self.census();
        let of_others = NodeStatus {
            id,
            state,
            since: now.since(since),
            heard: heard.map(|at| now.since(at)),
            keys: hello.map_or(0, |hello| hello.keys),
            bytes: hello.map_or(0, |hello| hello.bytes),
            room: hello.map_or(Room::None, |hello| hello.room),
            answers: health.is_some(),
            keeps: health.is_some_and(|(keeps, _)| *keeps),
            is_behind: health.is_some_and(|(_, health)| health.is_behind),
            has_rival: health.is_some_and(|(_, health)| health.has_rival),
            machine: health.map_or_else(Machine::default, |(_, health)| Machine {
                is_mute: health.is_mute,
                disk_used: health.disk_used,
            }),
            large_groups: health.map(|(_, health)| health.large_groups.clone()).unwrap_or_default(),
            counts: node.peers.counts(id, now),
            abstains: hello.is_some_and(|hello| hello.has_lost_votes),
            clock_off: node.clock.is_off_at(id, cx.now).map(i64::unsigned_abs),
            partitions,
            hints: hints.fold(Backlog::default(), Backlog::and),
            handing_on: run.reduce(|one, other| (one.0 + other.0, one.1.max(other.1))),
            exchange: exchanges.reduce(Exchange::and),
        };
        if id != cx.me() {
            return of_others;
        }
        // What needs no report.
        NodeStatus {
            since: now.0,
            heard: Some(0),
            keys: census.keys,
            bytes: census.bytes,
            room: cx.room,
            has_rival: node.peers.has_rival(),
            counts: census.counts,
            abstains: shard.has_lost_votes(),
            clock_off: node.clock.is_off(cx.now).map(i64::unsigned_abs),
            ..of_others
        }
    }
}

fn distinct(nodes: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
    nodes.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}
