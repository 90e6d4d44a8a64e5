//! Tests of the placement planner's guarantees for balance, zones and data movement.

use gramme_ring::{Layout, Member, NodeId, PlanError, PlanOutput, PlanRequest, plan};
use proptest::prelude::*;

fn nodes(count: u64) -> Vec<Member> {
    (1..=count).map(|id| Member::new(NodeId(id * 0x9e37_79b9))).collect()
}

fn make_plan(members: &[Member], depth: u8, previous: Option<&Layout>) -> PlanOutput {
    plan(&PlanRequest::new(members, 3, depth).with_previous(previous)).expect("valid plan request")
}

fn loads(layout: &Layout) -> Vec<f64> {
    let owned = |id| layout.partitions().filter(|&p| layout.replica_index(p, id).is_some()).count() as f64;
    layout.members().iter().map(|member| owned(member.id)).collect()
}

/// Returns the mean load divided by the maximum load. 1 is perfect balance.
fn efficiency(loads: &[f64]) -> f64 {
    loads.iter().sum::<f64>() / loads.len() as f64 / loads.iter().copied().fold(0.0, f64::max)
}

#[test]
fn balance_is_near_perfect_when_node_count_divides_replica_count() {
    for (count, depth) in [(3, 4), (4, 6), (6, 8), (8, 10), (12, 10), (24, 10), (96, 10), (192, 12)] {
        let plan = make_plan(&nodes(count), depth, None);
        assert!((3_u64 << depth).is_multiple_of(count), "the node count must divide the replica count");
        assert!(efficiency(&loads(&plan.layout)) >= 0.99, "{count} nodes, depth {depth}");
    }
}

#[test]
fn join_moves_at_most_fair_share() {
    for (count, depth) in [(3, 10), (4, 10), (5, 10), (9, 8), (29, 10), (30, 10), (60, 12)] {
        let before = make_plan(&nodes(count), depth, None).layout;
        let after = make_plan(&nodes(count + 1), depth, Some(&before));
        let positions = (3_u64 << depth) as f64;
        let share = positions / (count + 1) as f64;
        assert!(
            (after.moved_replicas as f64) < share + positions * 0.01,
            "{count} nodes: {}",
            after.moved_replicas
        );
        assert!(efficiency(&loads(&after.layout)) > 0.98, "{count} nodes, depth {depth}");
    }
}

#[test]
fn leave_moves_at_most_fair_share() {
    let all = nodes(30);
    let before = make_plan(&all, 10, None).layout;
    let after = make_plan(&all[1..], 10, Some(&before));
    let positions = 3.0 * 1024.0;
    assert!((after.moved_replicas as f64) < positions / 30.0 + positions * 0.01, "{}", after.moved_replicas);
    assert!(after.layout.partitions().all(|p| after.layout.replica_index(p, all[0].id).is_none()));
}

#[test]
fn unchanged_membership_moves_no_replicas() {
    let before = make_plan(&nodes(7), 8, None).layout;
    let after = make_plan(&nodes(7), 8, Some(&before));
    assert_eq!((after.moved_replicas, after.layout.version()), (0, 2));
    assert_eq!(before.changes_to(&after.layout), []);
}

/// Regression test: a bounded swap search once left 14,140 partitions with too many owners in one zone.
#[test]
#[ignore = "slow; run by `cargo xtask test --full`"]
fn large_ring_stays_zone_balanced_after_node_replacement() {
    let zone = |at: u64| if at < 20 { "a" } else { "b" };
    let weight = |at: u64| 50 + (at as u32 + 1) * 37 % 200;
    let node = |at: u64| Member::new(NodeId((at + 1) * 7_919)).with_zone(zone(at)).with_weight(weight(at));
    let mut members: Vec<Member> = (0..40).map(node).collect();
    let before = make_plan(&members, 16, None).layout;
    members[5] = Member::new(NodeId(5)).with_zone("b").with_weight(150);
    let after = make_plan(&members, 16, Some(&before));
    assert_eq!(
        (after.zone_imbalanced.len(), make_plan(&members, 16, Some(&after.layout)).moved_replicas),
        (0, 0)
    );
}

#[test]
fn replicas_are_placed_in_distinct_zones() {
    for sizes in [&[2_u64, 2, 2][..], &[1, 5, 3], &[4, 4, 4, 4], &[1, 1, 7], &[3, 2, 1, 1, 1]] {
        let mut members = nodes(sizes.iter().sum());
        let zones = sizes.iter().enumerate().flat_map(|(zone, &size)| vec![zone; size as usize]);
        for (member, zone) in members.iter_mut().zip(zones) {
            member.zone = zone.to_string();
        }
        let plan = make_plan(&members, 8, None);
        assert!(
            plan.zone_imbalanced.is_empty(),
            "{sizes:?}: {} zone-imbalanced partitions",
            plan.zone_imbalanced.len()
        );
        let zone = |id| &members.iter().find(|member| member.id == id).expect("owner is a member").zone;
        for partition in plan.layout.partitions() {
            let mut zones: Vec<_> = plan.layout.read_owners(partition).map(zone).collect();
            zones.sort();
            zones.dedup();
            assert_eq!(zones.len(), 3, "{sizes:?}, {partition}");
        }
    }
}

#[test]
fn unsatisfiable_request_is_reported() {
    let mut members = nodes(4);
    members[0].zone = "b".into();
    let plan = make_plan(&members, 6, None);
    assert!(
        plan.zone_imbalanced.is_empty(),
        "with two zones and three replicas, two replicas in one zone is an even spread"
    );
    members.push(Member { zone: "c".into(), ..Member::new(NodeId(1)) });
    for member in &mut members {
        member.weight = if member.zone == "c" { 0 } else { 1 };
    }
    assert!(make_plan(&members, 6, None).zone_imbalanced.is_empty(), "a zone with weight zero is ignored");
    assert_eq!(
        plan_error(&members[..1], None),
        PlanError::TooFewNodes { nodes: 1, replicas: 3 },
        "replicas must be on distinct nodes"
    );
    let twice = [members[0].clone(), members[0].clone(), members[1].clone()];
    assert_eq!(plan_error(&twice, None), PlanError::DuplicateNode(members[0].id));
    let other = plan_depth(4);
    assert_eq!(plan_error(&nodes(3), Some(&other)), PlanError::DepthMismatch);
}

fn plan_error(members: &[Member], previous: Option<&Layout>) -> PlanError {
    plan(&PlanRequest::new(members, 3, 6).with_previous(previous)).expect_err("invalid plan request")
}

fn plan_depth(depth: u8) -> Layout {
    make_plan(&nodes(3), depth, None).layout
}

#[test]
fn first_replicas_are_spread_across_nodes() {
    let layout = make_plan(&nodes(6), 10, None).layout;
    for member in layout.members() {
        let first = layout.partitions().filter(|&p| layout.replica_index(p, member.id) == Some(0)).count();
        assert!(
            (100..=250).contains(&first),
            "{} is the first owner of {first} of 1,024 partitions",
            member.id
        );
    }
}

fn member() -> impl Strategy<Value = (u32, u8)> {
    (0..5_u32, 0..4_u8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Checks the planner's invariants over any sequence of memberships.
    ///
    /// Owners are distinct, preference lists contain every member, nodes with weight 0 own nothing, and the
    /// order of members does not affect the plan.
    #[test]
    fn plan_invariants_hold_for_any_membership(generations in prop::collection::vec(prop::collection::vec(member(), 3..12), 1..4)) {
        let mut previous: Option<Layout> = None;
        for weights in generations {
            let mut members = nodes(weights.len() as u64);
            for (member, (weight, zone)) in members.iter_mut().zip(&weights) {
                member.weight = *weight;
                member.zone = zone.to_string();
            }
            let usable = members.iter().filter(|member| member.weight > 0).count();
            let request = PlanRequest::new(&members, 3, 6).with_previous(previous.as_ref());
            let Ok(output) = plan(&request) else {
                prop_assert!(usable < 3);
                continue;
            };
            for partition in output.layout.partitions() {
                let mut list = output.layout.preference_list(partition);
                prop_assert_eq!(&list[..3], &output.layout.read_owners(partition).collect::<Vec<_>>()[..]);
                list.sort();
                list.dedup();
                prop_assert_eq!(list.len(), members.len());
            }
            for (member, load) in output.layout.members().iter().zip(loads(&output.layout)) {
                prop_assert!(member.weight > 0 || load == 0.0);
            }
            let mut reversed = members.clone();
            reversed.reverse();
            let mut reordered = request;
            reordered.members = &reversed;
            let again = plan(&reordered).expect("plan with reversed members");
            prop_assert_eq!(&again, &output);
            previous = Some(output.layout);
        }
    }

    /// Without zones, no node's load per weight exceeds what rounding to whole partitions requires.
    #[test]
    fn loads_follow_weights(weights in prop::collection::vec(1..4_u32, 4..10)) {
        let mut members = nodes(weights.len() as u64);
        for (member, weight) in members.iter_mut().zip(&weights) {
            member.weight = *weight;
        }
        let total: u32 = weights.iter().sum();
        let output = make_plan(&members, 8, None);
        let fair = |weight: u32| f64::from(weight) * 768.0 / f64::from(total);
        // A node cannot own more replicas than there are partitions. Near that limit, the other nodes get
        // more.
        prop_assume!(weights.iter().all(|&weight| fair(weight) <= 250.0));
        // The upper bound on load per weight allows one extra replica per node.
        let fullest = (768 + weights.len()) as f64 / f64::from(total);
        for (member, load) in output.layout.members().iter().zip(loads(&output.layout)) {
            prop_assert!(load <= fullest * f64::from(member.weight), "load {}, fair share {}", load, fair(member.weight));
        }
    }
}
