//! A scenario in which a partition is transferred while the first old owner to be synced is missing a write.
//!
//! Random runs almost never reach this state. The write must be missing on exactly that owner, and the
//! remaining owners must stay unreachable until reads have switched to the new owners.

use gramme_api::{ClientRequest, PlanChange, PlanCommand};

use crate::cluster::id_of;
use crate::scenario::Scenario;

const SECOND: u64 = 1_000_000;

/// Transfers a partition to three new owners and checks that no write is lost. Returns a description of the
/// failure, if any.
#[must_use]
pub fn check_premature_transfer() -> Option<&'static str> {
    // Any of the old owners may be the one that the new owners sync from first.
    (0..3).find_map(transfer_with_lagging_owner)
}

fn transfer_with_lagging_owner(position: usize) -> Option<&'static str> {
    let mut nodes = Scenario::new(6);
    let (mut old, new) = nodes.owners_and_others();
    old.rotate_left(position);
    // Only the second and third owner receive the write, and anti-entropy with them is blocked.
    nodes.hold("Write", old[1], old[0]);
    for (has, lacks) in
        old[1..].iter().flat_map(|has| new.iter().chain(&old[..1]).map(move |lacks| (*has, *lacks)))
    {
        nodes.hold("Roots", has, lacks);
        nodes.hold("Roots", lacks, has);
    }
    let put = nodes.put(old[1], "key", b"", 1);
    if nodes.wait_for_put(put).is_none() {
        return Some("a write to two owners failed");
    }
    let changes = old.iter().map(|node| PlanChange::Weight(id_of(*node), 0)).collect();
    for command in [PlanCommand::Stage(changes), PlanCommand::Commit] {
        let request_id = nodes.cluster.send_request(old[0], ClientRequest::Plan(command));
        nodes.wait_for_response(request_id);
    }
    let is_visible = |nodes: &mut Scenario| {
        nodes.wait(20 * SECOND);
        let read = nodes.get(new[0], "key", 2);
        nodes.wait_for_get(read).is_some_and(|(values, _)| values == [1])
    };
    if !is_visible(&mut nodes) {
        return Some("a read missed the write during the transfer");
    }
    nodes.release();
    if !is_visible(&mut nodes) {
        return Some("a read missed the write after the transfer");
    }
    let mut owners = nodes.owners_and_others().0;
    owners.sort_unstable();
    (owners != new).then_some("the partition was not transferred")
}
