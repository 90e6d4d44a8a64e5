//! The placement planner: from members to a [`Layout`].
//!
//! In this order of importance: the owners of a partition are distinct nodes. They lie in distinct zones, as evenly as the
//! zones allow. Each node's share of the Q×N positions follows its weight. As few positions move as possible. The same request gives
//! the same layout on every machine.
//!
//! Users of Cassandra and Riak were surprised by where random or greedy claims put their data. So the whole plan is made
//! before anything moves, and [`PlanOutput`] says what it could not satisfy.
//!
//! The method: divide the positions among zones and then nodes, near what each has ([`apportion`](crate::apportion)). Keep of
//! the previous layout what fits those quotas. Fill the vacancies from the nodes furthest below their quotas. Swap positions
//! where that leads to a dead end or crowds a zone. Each search for a swap begins where the last one ended, since what lies
//! before that rarely helps: 65,536 partitions on 40 nodes take a tenth of a second, not twenty. O(Q × N × S) in practice.

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;

use crate::apportion::{Allocation, apportion};
use crate::layout::rendezvous_hash;
use crate::{Layout, LayoutError, MAX_DEPTH, Member, NodeId, PartitionId};

/// What to plan for.
#[derive(Clone, Copy, Debug)]
pub struct PlanRequest<'a> {
    /// The nodes, in any order.
    pub members: &'a [Member],
    /// N.
    pub replicas: u8,
    /// Q as a power of two: Q = 2^depth.
    pub depth: u8,
    /// The layout in force, whose positions should stay where they can. It must have the same depth, and nothing in it may move.
    pub previous: Option<&'a Layout>,
}

/// A plan, with what it costs and what it could not satisfy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanOutput {
    /// The new layout, one version after the previous (the first is version 1).
    pub layout: Layout,
    /// How many of the Q×N positions have another owner than before. 0 without a previous layout.
    pub moved_replicas: usize,
    /// Partitions with more owners in one zone than an even spread over all zones would have.
    pub zone_imbalanced: Vec<PartitionId>,
}

/// Why there is no plan. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PlanError {
    /// Fewer nodes with a weight than replicas.
    #[error("{replicas} replicas need as many nodes with a weight above zero; there are {nodes}")]
    TooFewNodes { nodes: usize, replicas: u8 },
    /// The same node twice.
    #[error("node {0} is listed twice")]
    DuplicateNode(NodeId),
    /// The previous layout has another depth.
    #[error("the previous layout has another number of partitions")]
    DepthMismatch,
    /// N, the depth or the number of members is out of range.
    #[error("no such layout: {0}")]
    Layout(#[from] LayoutError),
}

/// Plans a layout for `request`.
///
/// # Errors
/// [`PlanError`] if no layout can exist or the request contradicts itself.
pub fn plan(request: &PlanRequest<'_>) -> Result<PlanOutput, PlanError> {
    let mut members = request.members.to_vec();
    members.sort_by_key(|member| member.id);
    validate_request(request, &members)?;
    let mut planner = Planner::new(request, &members);
    if let Some(previous) = request.previous {
        planner.keep_previous(previous);
        planner.release_excess();
    }
    planner.fill();
    planner.rebalance_zones();
    let zone_imbalanced = planner.zone_imbalanced();
    let version = request.previous.map_or(0, Layout::version) + 1;
    let positions: Vec<u16> = planner.positions.into_iter().flatten().collect();
    let mut layout = Layout::new(version, request.depth, request.replicas, members, &positions)?;
    layout.splits = request.previous.map_or(0, Layout::splits);
    let moved_replicas = request.previous.map_or(0, |previous| layout.moves_since(previous).count());
    Ok(PlanOutput { layout, moved_replicas, zone_imbalanced })
}

fn validate_request(request: &PlanRequest<'_>, members: &[Member]) -> Result<(), PlanError> {
    if let Some(pair) = members.windows(2).find(|pair| pair[0].id == pair[1].id) {
        return Err(PlanError::DuplicateNode(pair[0].id));
    }
    if request.depth > MAX_DEPTH {
        return Err(LayoutError::Depth.into());
    }
    if request.replicas == 0 || members.len() > usize::from(u16::MAX) {
        return Err(LayoutError::Counts.into());
    }
    let nodes = members.iter().filter(|member| member.weight > 0).count();
    if nodes < usize::from(request.replicas) {
        return Err(PlanError::TooFewNodes { nodes, replicas: request.replicas });
    }
    if request.previous.is_some_and(|previous| previous.depth() != request.depth) {
        return Err(PlanError::DepthMismatch);
    }
    Ok(())
}

/// How many positions each member has in the previous layout.
fn current_replica_counts(previous: Option<&Layout>, members: &[Member]) -> Vec<u64> {
    let mut current = vec![0; members.len()];
    for id in
        previous.into_iter().flat_map(|layout| layout.partitions().flat_map(|id| layout.read_owners(id)))
    {
        if let Ok(index) = members.binary_search_by_key(&id, |member| member.id) {
            current[index] += 1;
        }
    }
    current
}

struct Planner<'a> {
    members: &'a [Member],
    depth: u8,
    replicas: usize,
    /// The zone of each member, as an index.
    zones: Vec<usize>,
    /// How many owners of one partition each zone may have, as few as the zones allow.
    zone_cap: Vec<usize>,
    /// The same if every zone had enough nodes.
    ideal_cap: usize,
    quota: Vec<usize>,
    load: Vec<usize>,
    positions: Vec<Option<u16>>,
    /// Where the last exchange was found. Those before it rarely allow another.
    last_swap: usize,
}

impl<'a> Planner<'a> {
    fn new(request: &PlanRequest<'_>, members: &'a [Member]) -> Self {
        let replicas = usize::from(request.replicas);
        let mut names: Vec<_> = members.iter().map(|member| &member.zone).collect();
        names.sort_unstable();
        names.dedup();
        let zone_of = |member: &Member| names.partition_point(|name| **name < member.zone);
        let zones: Vec<usize> = members.iter().map(zone_of).collect();
        let mut planner = Self {
            members,
            depth: request.depth,
            replicas,
            zone_cap: vec![0; names.len()],
            ideal_cap: 0,
            zones,
            quota: vec![0; members.len()],
            load: vec![0; members.len()],
            positions: vec![None; replicas << request.depth],
            last_swap: 0,
        };
        planner.set_zone_caps();
        planner.set_quotas(&current_replica_counts(request.previous, members));
        planner
    }

    fn partitions(&self) -> usize {
        1 << self.depth
    }

    fn usable_nodes(&self, zone: usize) -> usize {
        (0..self.members.len())
            .filter(|&index| self.zones[index] == zone && self.members[index].weight > 0)
            .count()
    }

    /// As even as possible over the zones. If some zones lack nodes, the others take more.
    fn set_zone_caps(&mut self) {
        let nodes: Vec<_> = (0..self.zone_cap.len()).map(|zone| self.usable_nodes(zone)).collect();
        let usable = nodes.iter().filter(|&&nodes| nodes > 0).count();
        self.ideal_cap = self.replicas.div_ceil(usable);
        let mut cap = self.ideal_cap;
        while nodes.iter().map(|&nodes| nodes.min(cap)).sum::<usize>() < self.replicas {
            cap += 1;
        }
        self.zone_cap = nodes.iter().map(|&nodes| nodes.min(cap)).collect();
    }

    fn set_quotas(&mut self, current: &[u64]) {
        let partitions = self.partitions() as u64;
        let usable = self.zone_cap.iter().filter(|&&cap| cap > 0).count();
        let floor = self.replicas / usable;
        let zone_allocation = |zone: usize| Allocation {
            weight: self.members_in_zone(zone).map(|index| u64::from(self.members[index].weight)).sum(),
            min: floor.min(self.zone_cap[zone]) as u64 * partitions,
            max: self.zone_cap[zone] as u64 * partitions,
            current: self.members_in_zone(zone).map(|index| current[index]).sum(),
        };
        let allocations: Vec<_> = (0..self.zone_cap.len()).map(zone_allocation).collect();
        let per_zone = apportion(self.positions.len() as u64, &allocations);
        for (zone, positions) in per_zone.into_iter().enumerate() {
            let members: Vec<_> = self.members_in_zone(zone).collect();
            let allocation = |&index: &usize| {
                let weight = u64::from(self.members[index].weight);
                Allocation {
                    weight,
                    min: 0,
                    max: if weight == 0 { 0 } else { partitions },
                    current: current[index],
                }
            };
            let allocations: Vec<_> = members.iter().map(allocation).collect();
            for (index, quota) in members.into_iter().zip(apportion(positions, &allocations)) {
                self.quota[index] = quota as usize;
            }
        }
    }

    fn members_in_zone(&self, zone: usize) -> impl Iterator<Item = usize> + '_ {
        (0..self.members.len()).filter(move |&index| self.zones[index] == zone)
    }

    /// Takes over the previous owners that still have a quota, position by position.
    fn keep_previous(&mut self, previous: &Layout) {
        let index: BTreeMap<NodeId, usize> =
            self.members.iter().enumerate().map(|(index, member)| (member.id, index)).collect();
        for (partition, partition_entry) in previous.partitions.iter().enumerate() {
            // If N is smaller than before, the last owners go.
            for (position, owner) in partition_entry.entry.read_set().iter().take(self.replicas).enumerate() {
                if let Some(&index) = index.get(owner).filter(|&&index| self.quota[index] > 0) {
                    self.assign(partition * self.replicas + position, index);
                }
            }
        }
    }

    /// Takes positions from nodes over their quota: first in crowded zones, then in partitions with no other vacant position, so
    /// that one new node can take them all.
    fn release_excess(&mut self) {
        for index in 0..self.members.len() {
            let excess = self.load[index].saturating_sub(self.quota[index]);
            if excess == 0 {
                continue;
            }
            let mut candidates: Vec<_> = (0..self.positions.len())
                .filter(|&position| self.positions[position] == Some(index as u16))
                .map(|position| {
                    let partition = position / self.replicas;
                    let crowded =
                        self.owners_in(partition, self.zones[index]) > self.zone_cap[self.zones[index]];
                    let vacant = self
                        .owner_positions(partition)
                        .filter(|&position| self.positions[position].is_none())
                        .count();
                    (!crowded, vacant, self.tie_breaker(partition, index), position)
                })
                .collect();
            candidates.sort_unstable();
            for &(_, _, _, position) in &candidates[..excess] {
                self.unassign(position);
            }
        }
    }

    fn fill(&mut self) {
        for position in 0..self.positions.len() {
            if self.positions[position].is_some() {
                continue;
            }
            let partition = position / self.replicas;
            let candidate = (0..self.members.len())
                .filter(|&index| self.load[index] < self.quota[index] && !self.owns(index, partition))
                .min_by_key(|&index| {
                    let exceeds_cap =
                        self.owners_in(partition, self.zones[index]) >= self.zone_cap[self.zones[index]];
                    // Furthest below its quota, in thousandths of it.
                    let missing = (self.quota[index] - self.load[index]) * 1_000 / self.quota[index];
                    (exceeds_cap, core::cmp::Reverse(missing), self.tie_breaker(partition, index))
                });
            match candidate {
                Some(index) => self.assign(position, index),
                None => self.fill_by_swap(position),
            }
        }
    }

    /// Every node below its quota already owns the partition. So one of them takes a position elsewhere, whose owner comes here
    /// instead. If even that fails, any node will do: distinct owners come before weight.
    fn fill_by_swap(&mut self, position: usize) {
        let partition = position / self.replicas;
        let under_quota = (0..self.members.len()).filter(|&index| self.load[index] < self.quota[index]);
        for index in under_quota.collect::<Vec<_>>() {
            let (first, all) = (self.last_swap, self.positions.len());
            let found = (first..all).chain(0..first).find(|&other| {
                self.positions[other].is_some_and(|owner| {
                    !self.owns(index, other / self.replicas) && !self.owns(usize::from(owner), partition)
                })
            });
            if let Some(other) = found {
                self.last_swap = other;
                if let Some(owner) = self.unassign(other) {
                    self.assign(other, index);
                    self.assign(position, owner);
                }
                return;
            }
        }
        let spare = (0..self.members.len())
            .filter(|&index| self.members[index].weight > 0 && !self.owns(index, partition))
            .min_by_key(|&index| (self.load[index], self.tie_breaker(partition, index)));
        if let Some(index) = spare {
            self.assign(position, index);
        }
    }

    /// Swaps owners between partitions while that puts fewer into one zone. Loads stay as they are.
    fn rebalance_zones(&mut self) {
        let (all, mut first) = (self.positions.len(), 0);
        let mut budget = all * 16;
        for position in 0..all {
            if !self.exceeds_zone_cap(position) {
                continue;
            }
            // Those before the last one that helped rarely help again.
            for other in (first..all).chain(0..first) {
                if budget == 0 {
                    return;
                }
                budget -= 1;
                if self.swap_if_better(position, other) {
                    first = other;
                    break;
                }
            }
        }
    }

    /// Whether there are too many owners of a partition in the zone of this one.
    fn exceeds_zone_cap(&self, position: usize) -> bool {
        let zone = self.positions[position].map(|owner| self.zones[usize::from(owner)]);
        zone.is_some_and(|zone| self.owners_in(position / self.replicas, zone) > self.zone_cap[zone])
    }

    fn swap_if_better(&mut self, a: usize, b: usize) -> bool {
        let (here, there) = (a / self.replicas, b / self.replicas);
        let (Some(x), Some(y)) = (self.positions[a], self.positions[b]) else { return false };
        let into = self.zones[usize::from(y)];
        if self.owners_in(here, into) >= self.zone_cap[into] {
            return false;
        }
        let distinct = !self.owns(usize::from(y), here) && !self.owns(usize::from(x), there);
        if here == there || !distinct {
            return false;
        }
        let before = self.zone_excess(here) + self.zone_excess(there);
        self.positions.swap(a, b);
        if self.zone_excess(here) + self.zone_excess(there) < before {
            return true;
        }
        self.positions.swap(a, b);
        false
    }

    fn zone_imbalanced(&self) -> Vec<PartitionId> {
        let over = |&partition: &usize| {
            (0..self.zone_cap.len()).any(|zone| self.owners_in(partition, zone) > self.ideal_cap)
        };
        (0..self.partitions()).filter(over).map(|partition| self.id(partition)).collect()
    }

    fn zone_excess(&self, partition: usize) -> usize {
        let zones = 0..self.zone_cap.len();
        zones.map(|zone| self.owners_in(partition, zone).saturating_sub(self.zone_cap[zone])).sum()
    }

    fn owner_positions(&self, partition: usize) -> core::ops::Range<usize> {
        partition * self.replicas..(partition + 1) * self.replicas
    }

    fn owns(&self, index: usize, partition: usize) -> bool {
        self.positions[self.owner_positions(partition)].contains(&Some(index as u16))
    }

    fn owners_in(&self, partition: usize, zone: usize) -> usize {
        let owners = self.positions[self.owner_positions(partition)].iter().flatten();
        owners.filter(|&&index| self.zones[usize::from(index)] == zone).count()
    }

    fn assign(&mut self, position: usize, index: usize) {
        self.positions[position] = Some(index as u16);
        self.load[index] += 1;
    }

    fn unassign(&mut self, position: usize) -> Option<usize> {
        let index = usize::from(self.positions[position].take()?);
        self.load[index] -= 1;
        Some(index)
    }

    fn tie_breaker(&self, partition: usize, index: usize) -> u64 {
        rendezvous_hash(self.id(partition), self.members[index].id)
    }

    fn id(&self, partition: usize) -> PartitionId {
        PartitionId { prefix: partition as u32, depth: self.depth }
    }
}
