//! The placement planner, which assigns partitions to members to produce a [`Layout`].
//!
//! Its goals, in order of priority, are:
//!
//! 1. The owners of a partition are distinct nodes.
//! 2. The owners are spread across zones as evenly as the zones allow, and each zone has its fair minimum.
//! 3. Each node's share of the replica positions (Q × N, for Q partitions) is proportional to its weight.
//! 4. As few replicas as possible move.
//!
//! Each [`Site`] is planned by itself, with its own members and replicas. The same request produces the same layout on every machine.
//!
//! Random or greedy claims in Cassandra and Riak placed data in ways that surprised users. Here, the whole
//! plan is computed before any data moves, and [`PlanOutput`] reports the goals that it could not meet.
//!
//! The planner first divides the positions among zones and then nodes, staying close to the current
//! allocation ([`apportion`](crate::apportion)). It keeps the previous assignments that fit those quotas, and
//! fills vacancies from the nodes furthest below their quotas. It swaps positions where that leads to a dead
//! end or overfills a zone. Each search for a swap resumes where the last one ended, because earlier
//! positions rarely help: 65,536 partitions on 40 nodes take 0.1 s instead of 20 s. Planning takes O(Q × N ×
//! S) time for S members in practice.

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;

use crate::apportion::{Allocation, apportion};
use crate::layout::rendezvous_hash;
use crate::{Layout, LayoutError, MAX_DEPTH, Member, NodeId, PartitionId, Site};

/// The input to the placement planner: members, replication factor, partition count and previous layout.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct PlanRequest<'a> {
    /// The cluster's members, in any order.
    pub members: &'a [Member],
    /// The replication factor (N).
    pub replicas: u8,
    /// The base-2 logarithm of the partition count.
    pub depth: u8,
    /// The current layout, whose assignments are kept where possible.
    ///
    /// It must have the same depth and no transfers in progress.
    pub previous: Option<&'a Layout>,
    /// The sites, sorted by name, whose replicas add up to N. A member of no such site owns nothing.
    pub sites: &'a [Site],
}

impl<'a> PlanRequest<'a> {
    /// Creates a request for a new cluster with `replicas` replicas of each of 2^`depth` partitions.
    #[must_use]
    pub const fn new(members: &'a [Member], replicas: u8, depth: u8) -> Self {
        Self { members, replicas, depth, previous: None, sites: &[] }
    }

    /// Sets the sites, and N to the sum of their replicas. Has no effect if there are none.
    #[must_use]
    pub fn with_sites(self, sites: &'a [Site]) -> Self {
        if sites.is_empty() { self } else { Self { sites, replicas: Site::total_replicas(sites), ..self } }
    }

    /// Sets the current layout, whose assignments are kept where possible.
    #[must_use]
    pub const fn with_previous(self, previous: Option<&'a Layout>) -> Self {
        Self { previous, ..self }
    }
}

/// A planned layout, with the number of replicas that must move and any unmet zone goals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanOutput {
    /// The cluster layout that the placement planner computed, one version after the previous layout, or
    /// version 1 if there is none.
    pub layout: Layout,
    /// The number of replicas that move to a different node. 0 if there is no previous layout.
    pub moved_replicas: usize,
    /// The partitions with more owners in one zone than an even spread across all zones would give.
    pub zone_imbalanced: Vec<PartitionId>,
}

/// Error returned if the placement planner cannot assign partition replicas to the given members. Nothing was
/// changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PlanError {
    /// There are fewer nodes with a non-zero weight than replicas.
    #[error("{replicas} replicas require as many nodes with a weight above zero, but there are only {nodes}")]
    TooFewNodes { nodes: usize, replicas: u8 },
    /// A node is listed more than once.
    #[error("node {0} is listed twice")]
    DuplicateNode(NodeId),
    /// The previous layout has a different partition count (depth) than the requested one.
    #[error("the previous layout has a different partition count")]
    DepthMismatch,
    /// The replication factor, depth or member count is out of range.
    #[error("invalid layout: {0}")]
    Layout(#[from] LayoutError),
}

/// Computes a layout that assigns each partition's replicas to members.
///
/// # Errors
/// Returns [`PlanError`] if no valid layout exists or the request is inconsistent.
pub fn plan(request: &PlanRequest<'_>) -> Result<PlanOutput, PlanError> {
    let mut members = request.members.to_vec();
    members.sort_by_key(|member| member.id);
    validate_request(request, &members)?;
    let mut owners = vec![Vec::new(); 1 << request.depth];
    let mut zone_imbalanced = Vec::new();
    for (group, replicas) in groups(request, &members) {
        let mut planner = Planner::new(&PlanRequest { replicas, ..*request }, &group);
        planner.run(request.previous);
        zone_imbalanced.extend(planner.zone_imbalanced());
        for (owners, positions) in owners.iter_mut().zip(planner.positions.chunks(replicas.into())) {
            owners.extend(positions.iter().flatten().map(|index| group[usize::from(*index)].id));
        }
    }
    zone_imbalanced.sort_unstable();
    zone_imbalanced.dedup();
    if let Some(previous) = request.previous.filter(|_| !request.sites.is_empty()) {
        keep_order(&mut owners, previous);
    }
    let version = request.previous.map_or(0, Layout::version) + 1;
    let index_of = |owner: &NodeId| members.partition_point(|member| member.id < *owner) as u16;
    let positions: Vec<u16> = owners.iter().flatten().map(index_of).collect();
    let mut layout = Layout::new(version, request.depth, request.replicas, members, &positions)?;
    layout.roster.sites = request.sites.to_vec();
    layout.splits = request.previous.map_or(0, Layout::splits);
    layout.cluster_version =
        request.previous.map_or(layout.cluster_version, |previous| previous.cluster_version);
    let moved_replicas = request.previous.map_or(0, |previous| layout.moves_since(previous).count());
    Ok(PlanOutput { layout, moved_replicas, zone_imbalanced })
}

/// Returns the groups of members that are planned separately, each with its number of replicas.
fn groups(request: &PlanRequest<'_>, members: &[Member]) -> Vec<(Vec<Member>, u8)> {
    if request.sites.is_empty() {
        return vec![(members.to_vec(), request.replicas)];
    }
    let members_at =
        |site: &Site| members.iter().filter(|member| member.site == site.name).cloned().collect();
    request
        .sites
        .iter()
        .filter(|site| site.replicas > 0)
        .map(|site| (members_at(site), site.replicas))
        .collect()
}

/// Restores the previous order of the owners of each partition that keeps them all. A new order would start a transfer.
fn keep_order(owners: &mut [Vec<NodeId>], previous: &Layout) {
    for (owners, partition_entry) in owners.iter_mut().zip(&previous.partitions) {
        let before = partition_entry.entry.read_set();
        if before.len() == owners.len() && before.iter().all(|owner| owners.contains(owner)) {
            owners.copy_from_slice(before);
        }
    }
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
    for (group, replicas) in groups(request, members) {
        let nodes = group.iter().filter(|member| member.weight > 0).count();
        if nodes < usize::from(replicas) {
            return Err(PlanError::TooFewNodes { nodes, replicas });
        }
    }
    if request.previous.is_some_and(|previous| previous.depth() != request.depth) {
        return Err(PlanError::DepthMismatch);
    }
    Ok(())
}

/// Returns how many replicas each member owns in the layout that the new plan replaces.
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
    /// Whether the members are those of one site, so that the previous layout also has the owners of other sites.
    is_site: bool,
    depth: u8,
    replicas: usize,
    /// The zone index of each member.
    zones: Vec<usize>,
    /// The maximum number of owners of one partition in each zone, as low as the zone sizes allow.
    zone_cap: Vec<usize>,
    /// The minimum number of owners of one partition in each zone: its share rounded down, if it has enough nodes.
    zone_floor: Vec<usize>,
    /// The per-zone limit on owners of one partition that would apply if every zone had enough nodes.
    ideal_cap: usize,
    quota: Vec<usize>,
    load: Vec<usize>,
    positions: Vec<Option<u16>>,
    /// The replica slot of the planner's last owner swap, where the search for the next swap starts. Earlier
    /// positions rarely allow another swap.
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
            is_site: !request.sites.is_empty(),
            depth: request.depth,
            replicas,
            zone_cap: vec![0; names.len()],
            zone_floor: Vec::new(),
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

    fn run(&mut self, previous: Option<&Layout>) {
        if let Some(previous) = previous {
            self.keep_previous(previous);
            self.release_excess();
        }
        self.fill();
        self.rebalance_zones();
        self.enforce_zone_floors();
    }

    fn partitions(&self) -> usize {
        1 << self.depth
    }

    fn usable_nodes(&self, zone: usize) -> usize {
        (0..self.members.len())
            .filter(|&index| self.zones[index] == zone && self.members[index].weight > 0)
            .count()
    }

    /// Computes the per-zone owner limits for the most even spread. If some zones lack nodes, larger zones
    /// get more owners.
    fn set_zone_caps(&mut self) {
        let nodes: Vec<_> = (0..self.zone_cap.len()).map(|zone| self.usable_nodes(zone)).collect();
        let usable = nodes.iter().filter(|&&nodes| nodes > 0).count();
        self.ideal_cap = self.replicas.div_ceil(usable);
        let mut cap = self.ideal_cap;
        while nodes.iter().map(|&nodes| nodes.min(cap)).sum::<usize>() < self.replicas {
            cap += 1;
        }
        self.zone_cap = nodes.iter().map(|&nodes| nodes.min(cap)).collect();
        self.zone_floor = nodes.iter().map(|&nodes| nodes.min(self.replicas / usable)).collect();
    }

    fn set_quotas(&mut self, current: &[u64]) {
        let partitions = self.partitions() as u64;
        let zone_allocation = |zone: usize| Allocation {
            weight: self.members_in_zone(zone).map(|index| u64::from(self.members[index].weight)).sum(),
            min: self.zone_floor[zone] as u64 * partitions,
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

    /// Keeps each replica's owner from the previous layout, unless that member should own no replicas in the
    /// new one.
    fn keep_previous(&mut self, previous: &Layout) {
        let index: BTreeMap<NodeId, usize> =
            self.members.iter().enumerate().map(|(index, member)| (member.id, index)).collect();
        for (partition, partition_entry) in previous.partitions.iter().enumerate() {
            let is_ours = |owner: &&NodeId| !self.is_site || index.contains_key(owner);
            let owners: Vec<_> = partition_entry.entry.read_set().iter().filter(is_ours).collect();
            // If N has decreased, the last owners are dropped.
            for (position, owner) in owners.into_iter().take(self.replicas).enumerate() {
                if let Some(&index) = index.get(owner).filter(|&&index| self.quota[index] > 0) {
                    self.assign(partition * self.replicas + position, index);
                }
            }
        }
    }

    /// Unassigns replica slots from nodes that own more replicas than their quota.
    ///
    /// Positions in overfilled zones go first, then positions in partitions with no other vacancy, so that a
    /// single new node can take all of them.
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
                    let zone = self.zones[index];
                    let owners = self.owners_in(partition, zone);
                    let crowding = (owners >= self.zone_cap[zone], owners >= self.zone_floor[zone]);
                    // Prefer the node furthest below its quota, measured in thousandths of the quota.
                    let missing = (self.quota[index] - self.load[index]) * 1_000 / self.quota[index];
                    (crowding, core::cmp::Reverse(missing), self.tie_breaker(partition, index))
                });
            match candidate {
                Some(index) => self.assign(position, index),
                None => self.fill_by_swap(position),
            }
        }
    }

    /// Fills an unassigned replica slot by swapping owners, when every node below its quota already owns the
    /// partition.
    ///
    /// One of those nodes takes a position in another partition, whose previous owner moves to this position.
    /// If no swap works, any non-owner is used, because distinct owners have priority over weights.
    fn fill_by_swap(&mut self, position: usize) {
        let partition = position / self.replicas;
        let under_quota = (0..self.members.len()).filter(|&index| self.load[index] < self.quota[index]);
        for index in under_quota.collect::<Vec<_>>() {
            let first = self.last_swap;
            let all = self.positions.len();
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

    /// Swaps owners between partitions to reduce zone imbalance, without changing any node's load.
    fn rebalance_zones(&mut self) {
        let all = self.positions.len();
        let mut first = 0;
        let mut budget = all * 16;
        for position in 0..all {
            if !self.is_surplus(position) {
                continue;
            }
            // Resume at the last successful swap, because earlier positions rarely help again.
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

    /// Returns `true` if the zone of the node in this replica slot exceeds its limit for the partition, or has an owner to spare
    /// while another zone lacks one.
    fn is_surplus(&self, position: usize) -> bool {
        let partition = position / self.replicas;
        let Some(zone) = self.positions[position].map(|owner| self.zones[usize::from(owner)]) else {
            return false;
        };
        let owners = self.owners_in(partition, zone);
        owners > self.zone_cap[zone] || owners > self.zone_floor[zone] && self.short_zone(partition).is_some()
    }

    /// Returns a zone that has fewer than its minimum of the partition's owners.
    fn short_zone(&self, partition: usize) -> Option<usize> {
        (0..self.zone_floor.len()).find(|&zone| self.owners_in(partition, zone) < self.zone_floor[zone])
    }

    /// Gives each zone its minimum where no swap has, because zones have priority over weights.
    fn enforce_zone_floors(&mut self) {
        for position in 0..self.positions.len() {
            let partition = position / self.replicas;
            let Some(zone) = self.short_zone(partition).filter(|_| self.is_surplus(position)) else {
                continue;
            };
            let spare = self
                .members_in_zone(zone)
                .filter(|&index| self.members[index].weight > 0 && !self.owns(index, partition))
                .min_by_key(|&index| self.load[index] as u64 * 1_000 / u64::from(self.members[index].weight));
            if let Some(index) = spare {
                self.unassign(position);
                self.assign(position, index);
            }
        }
    }

    fn swap_if_better(&mut self, a: usize, b: usize) -> bool {
        let here = a / self.replicas;
        let there = b / self.replicas;
        let (Some(x), Some(y)) = (self.positions[a], self.positions[b]) else { return false };
        let into = self.zones[usize::from(y)];
        if self.owners_in(here, into) >= self.zone_cap[into] {
            return false;
        }
        let distinct = !self.owns(usize::from(y), here) && !self.owns(usize::from(x), there);
        if here == there || !distinct {
            return false;
        }
        let before = self.zone_deviation(here) + self.zone_deviation(there);
        self.positions.swap(a, b);
        if self.zone_deviation(here) + self.zone_deviation(there) < before {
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

    fn zone_deviation(&self, partition: usize) -> usize {
        let zones = 0..self.zone_cap.len();
        let distance = |zone: usize| {
            let owners = self.owners_in(partition, zone);
            owners.abs_diff(owners.clamp(self.zone_floor[zone], self.zone_cap[zone]))
        };
        zones.map(distance).sum()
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
