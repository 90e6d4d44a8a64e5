//! Computes the console's partition strip, which shows the health of each partition by its number of
//! available owners.

use std::collections::BTreeSet;

use gramme_admin::status::{NodeState, StatusResponse};
use gramme_ring::Layout;

/// The maximum number of cells in the web console's strip chart of partition health. A cell covers adjacent
/// partitions and shows their worst state.
const MAX_CELLS: usize = 128;

/// The health of a partition, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PartitionHealth {
    Healthy,
    Transferring,
    UnderReplicated,
    Unavailable,
}

impl PartitionHealth {
    pub(super) const ALL: [Self; 4] =
        [Self::Healthy, Self::Transferring, Self::UnderReplicated, Self::Unavailable];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Transferring => "moving",
            Self::UnderReplicated => "degraded",
            Self::Unavailable => "lost",
        }
    }

    pub(super) const fn description(self) -> &'static str {
        match self {
            Self::Healthy => "are fully replicated",
            Self::Transferring => "are being transferred to other nodes",
            Self::UnderReplicated => "are under-replicated until a node recovers or is replaced",
            Self::Unavailable => "have no majority of available replicas",
        }
    }
}

/// The health of all partitions, in ring order.
#[derive(Debug)]
pub(super) struct RingHealth {
    pub(super) cells: Vec<PartitionHealth>,
    /// The number of partitions in each health state: healthy, transferring, under-replicated and
    /// unavailable.
    pub(super) counts: [usize; 4],
}

pub(super) fn ring_health(layout: &Layout, status: &StatusResponse) -> RingHealth {
    let eligible = status
        .nodes
        .iter()
        .filter(|node| node.state == NodeState::Alive && node.quorum_eligible != Some(false));
    let eligible: BTreeSet<&str> = eligible.map(|node| node.id.as_str()).collect();
    let states: Vec<PartitionHealth> = layout
        .partitions()
        .map(|partition| {
            let owners: Vec<String> = layout.read_owners(partition).map(|owner| owner.to_string()).collect();
            let available = owners.iter().filter(|owner| eligible.contains(owner.as_str())).count();
            let is_moving = layout.assignment(partition).is_some_and(|entry| !entry.is_stable());
            match available {
                available if 2 * available <= owners.len() => PartitionHealth::Unavailable,
                available if available < owners.len() => PartitionHealth::UnderReplicated,
                _ if is_moving => PartitionHealth::Transferring,
                _ => PartitionHealth::Healthy,
            }
        })
        .collect();
    let count = |state: PartitionHealth| states.iter().filter(|other| **other == state).count();
    let cells = states.chunks(states.len().div_ceil(MAX_CELLS).max(1));
    let worst = |cell: &[PartitionHealth]| cell.iter().copied().max().unwrap_or(PartitionHealth::Healthy);
    RingHealth { cells: cells.map(worst).collect(), counts: PartitionHealth::ALL.map(count) }
}
