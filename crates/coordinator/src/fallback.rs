//! Fallbacks for owners that cannot be reached (sections 4.5 and 4.6 of the paper).
//!
//! A request goes to the first N *healthy* nodes of the preference list. A silent owner is asked all the same, beside its
//! fallback, because silence proves nothing. An owner that cannot take a request gets a fallback at once. An overloaded
//! owner does not: its load would move to another node, and then to the next.

use gramme_cluster::Node;
use gramme_gossip::Opinion;
use gramme_quorum::Seat;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::Local;

/// A request that counts seats.
pub(crate) trait Seated {
    fn seat_of(&self, node: NodeId) -> Option<Seat>;
    /// Assigns a node to a seat. Returns false if that is not allowed.
    fn substitute(&mut self, seat: Seat, node: NodeId) -> bool;
}

impl Seated for gramme_quorum::PutRequest {
    fn seat_of(&self, node: NodeId) -> Option<Seat> {
        self.seat_of(node)
    }

    fn substitute(&mut self, seat: Seat, node: NodeId) -> bool {
        self.substitute(seat, node)
    }
}

impl Seated for gramme_quorum::GetRequest {
    fn seat_of(&self, node: NodeId) -> Option<Seat> {
        self.seat_of(node)
    }

    fn substitute(&mut self, seat: Seat, node: NodeId) -> bool {
        self.substitute(seat, node)
    }
}

/// The most fallbacks of one request: two for each owner. If disks are full everywhere, more would not help, and each would
/// be sent the write.
pub(crate) fn fallbacks(node: &Node, partition: PartitionId) -> u8 {
    let most = 2 * usize::from(node.map.replicas());
    // The list has at most 32.
    node.map.fallbacks(partition).len().min(most) as u8
}

/// Assigns the next reachable node to a seat. `None` if there is none.
pub(crate) fn stand_in(
    local: &mut Local<'_>,
    partition: PartitionId,
    request: &mut impl Seated,
    seat: Seat,
) -> Option<NodeId> {
    let Local { cx, node, .. } = local;
    let fallbacks = node.map.fallbacks(partition);
    let is_healthy = |id: NodeId| id == cx.me() || node.peers.state(id) == Opinion::Alive;
    let next = fallbacks.iter().copied().find(|&id| is_healthy(id) && request.seat_of(id).is_none())?;
    request.substitute(seat, next).then_some(next)
}

/// Assigns fallbacks to the seats of owners that are not alive, except for the seat `taken`.
pub(crate) fn stand_in_for_silent(
    local: &mut Local<'_>,
    partition: PartitionId,
    request: &mut impl Seated,
    taken: Option<Seat>,
) {
    let me = local.cx.me();
    let node = &local.node;
    let owners = node.map.holders(partition).filter(|&owner| owner != me);
    let silent: Vec<_> = owners.filter(|&owner| node.peers.state(owner) != Opinion::Alive).collect();
    for owner in silent {
        if let Some(seat) = request.seat_of(owner).filter(|seat| Some(*seat) != taken) {
            stand_in(local, partition, request, seat);
        }
    }
}
