//! Tests that placement stays near optimal, with near-minimal data movement, over 1,000 consecutive cluster
//! changes.

use gramme_base::Codec;
use gramme_ring::change::{LayoutDelta, PartitionChange, Roster};
use gramme_ring::{Layout, Member, NodeId, PlanRequest, plan};
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::ChaCha8Rng;

const DEPTH: u8 = 9;
const REPLICAS: usize = 3;

fn load(layout: &Layout, id: NodeId) -> usize {
    let owned = |partition: &_| layout.replica_index(*partition, id).is_some();
    layout.partitions().filter(owned).count()
}

/// Returns the lowest weight per replica of any node, which limits the cluster's capacity. Higher is better.
fn efficiency(loads: impl Iterator<Item = (usize, u32)>) -> f64 {
    loads
        .filter(|(load, _)| *load > 0)
        .map(|(load, weight)| f64::from(weight) / load as f64)
        .fold(f64::MAX, f64::min)
}

/// Returns each node's replica count and weight in an optimal layout of whole partitions.
fn optimal_loads(members: &[Member]) -> Vec<(usize, u32)> {
    let max_load = 1 << DEPTH;
    let mut loads: Vec<(usize, u32)> = members.iter().map(|member| (0, member.weight)).collect();
    for _ in 0..REPLICAS << DEPTH {
        // Assign the next replica to the node with the lowest resulting load per weight.
        let ratio = |(load, weight): &(usize, u32)| f64::from(*weight) / (load + 1) as f64;
        let free = loads.iter_mut().filter(|(load, _)| *load < max_load);
        let next = free.max_by(|a, b| ratio(a).total_cmp(&ratio(b))).expect("room");
        next.0 += 1;
    }
    loads
}

fn change(members: &mut Vec<Member>, next: &mut u64, rng: &mut ChaCha8Rng) {
    let weights = [50, 100, 100, 100, 200, 400];
    match rng.random_range(0..3) {
        0 if members.len() < 24 => {
            *next += 1;
            let weight = weights[rng.random_range(0..weights.len())];
            members.push(Member { weight, ..Member::new(NodeId(*next)) });
        }
        1 if members.len() > 5 => {
            let at = rng.random_range(0..members.len());
            members.remove(at);
        }
        _ => {
            let at = rng.random_range(0..members.len());
            members[at].weight = weights[rng.random_range(0..weights.len())];
        }
    }
}

#[test]
fn placement_stays_near_optimal_over_1000_changes() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut members: Vec<Member> = (1..=6).map(|id| Member::new(NodeId(id))).collect();
    let mut next = 6;
    let request = PlanRequest::new(&members, REPLICAS as u8, DEPTH);
    let mut layout = plan(&request).expect("plan layout").layout;
    let mut moved = 0;
    let mut min_moved = 0;
    for step in 0..gramme_base::test_size!(quick: 100, full: 1_000) {
        change(&mut members, &mut next, &mut rng);
        let request = PlanRequest::new(&members, REPLICAS as u8, DEPTH).with_previous(Some(&layout));
        let output = plan(&request).expect("plan layout");
        let loads = members.iter().map(|member| (load(&output.layout, member.id), member.weight));
        let actual = efficiency(loads);
        let bound = efficiency(optimal_loads(&members).into_iter());
        assert!(actual / bound > 0.98, "step {step}: efficiency {actual}, optimum {bound}");
        // A node must move its replicas beyond the optimal load, and a removed node must move all of them.
        let max_load = |id: NodeId| {
            let weight = members.iter().find(|member| member.id == id).map_or(0, |member| member.weight);
            ((f64::from(weight) / bound) + 1e-6) as usize
        };
        let excess = |member: &Member| load(&layout, member.id).saturating_sub(max_load(member.id));
        let required: usize = layout.members().iter().map(excess).sum();
        moved += output.moved_replicas;
        min_moved += required;
        layout = output.layout;
    }
    assert!(moved as f64 <= 1.1 * min_moved as f64, "{moved} replicas moved, but the minimum is {min_moved}");
}

/// The size of a layout delta depends on the number of changed partitions, not on the size of the ring.
#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn adding_node_to_large_ring_produces_small_delta() {
    let members: Vec<_> = (1..=101).map(|id| Member::new(NodeId(id))).collect();
    let request = PlanRequest::new(&members[..100], 3, 16);
    let before = plan(&request).expect("plan layout").layout;
    let after =
        plan(&PlanRequest::new(&members, 3, 16).with_previous(Some(&before))).expect("plan layout").layout;
    let owners = |layout: &Layout, partition| layout.read_owners(partition).collect::<Vec<_>>();
    let moved = before.partitions().filter(|id| owners(&before, *id) != owners(&after, *id));
    let changes: Vec<_> = moved.map(|id| (id.prefix, PartitionChange::Start(owners(&after, id)))).collect();
    let count = changes.len();
    let roster = Some(Roster { members, ..Roster::default() });
    let start = LayoutDelta { roster, changes, ..before.empty_delta() };
    let transferring = before.apply(&start).expect("apply delta");
    let next = LayoutDelta {
        changes: start.changes.iter().map(|(prefix, _)| (*prefix, PartitionChange::Advance)).collect(),
        ..transferring.empty_delta()
    };
    let full = transferring.to_bytes().len();
    let start = start.to_bytes().len();
    let next = next.to_bytes().len();
    assert!(count <= 3 * 65_536 / 101, "{count}");
    assert!(start < 40 * count && next < 6 * count, "{start} {next}");
    assert!(full > 10 * (start + 2 * next), "{full} {start} {next}");
}
