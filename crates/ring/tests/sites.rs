//! Tests of the placement at sites and in zones, and of the transfers between the owners of sites.

use gramme_ring::change::{LayoutDelta, PartitionChange};
use gramme_ring::gramme_base::Codec;
use gramme_ring::transfer::{InboundTransfers, ProgressReport, TransferTracker};
use gramme_ring::{Layout, Member, NodeId, PartitionId, PlanError, PlanRequest, Site, plan};
use proptest::prelude::*;

const DEPTH: u8 = 5;
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const ONLY: PartitionId = PartitionId { prefix: 0, depth: 0 };

/// The replicas of each group of nodes, and the weight and rack of each node there.
type Groups = Vec<(u8, Vec<(u32, u8)>)>;

fn groups() -> impl Strategy<Value = Groups> {
    let nodes = prop::collection::vec((prop::sample::select(vec![10, 100, 100, 400]), 0..2_u8), 1..5);
    prop::collection::vec((1..4_u8, nodes), 1..5)
}

fn members(groups: &Groups, place: impl Fn(Member, &str, u8) -> Member) -> Vec<Member> {
    let mut members = Vec::new();
    for (group, (_, nodes)) in groups.iter().enumerate() {
        for (node, &(weight, rack)) in nodes.iter().enumerate() {
            let member = Member::new(NodeId(1 + 10 * group as u64 + node as u64)).with_weight(weight);
            members.push(place(member, NAMES[group], rack));
        }
    }
    members
}

fn owners_at(layout: &Layout, partition: PartitionId, site: &str) -> usize {
    layout.read_owners(partition).filter(|owner| layout.site_of(*owner) == Some(site)).count()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 250, rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn every_partition_has_stated_owners_at_each_site(steps in prop::collection::vec(groups(), 4)) {
        let mut previous = None;
        for groups in steps {
            let site = |((replicas, nodes), name): (&(u8, Vec<_>), &str)| Site::new(name, (*replicas).min(nodes.len() as u8));
            let sites: Vec<_> = groups.iter().zip(NAMES).map(site).collect();
            let members = members(&groups, |member, site, rack| member.with_site(site).with_zone(rack.to_string()));
            let request = PlanRequest::new(&members, 0, DEPTH).with_sites(&sites);
            let layout = plan(&request.with_previous(previous.as_ref())).expect("a plan").layout;
            for (partition, site) in layout.partitions().flat_map(|id| sites.iter().map(move |site| (id, site))) {
                prop_assert_eq!(owners_at(&layout, partition, &site.name), site.replicas.into());
            }
            let again = plan(&request.with_previous(Some(&layout))).expect("a plan").layout;
            prop_assert_eq!(layout.changes_to(&again), []);
            prop_assert_eq!(Layout::decode_exact(layout.to_bytes()), Ok(layout.clone()));
            previous = Some(layout);
        }
    }

    #[test]
    fn every_zone_has_its_fair_minimum(steps in prop::collection::vec((groups(), 2..7_usize), 4)) {
        let mut previous = None;
        for (groups, replicas) in steps {
            let members = members(&groups, |member, zone, _| member.with_zone(zone));
            let replicas = replicas.min(members.len());
            let request = PlanRequest::new(&members, replicas as u8, DEPTH).with_previous(previous.as_ref());
            let layout = plan(&request).expect("a plan").layout;
            for ((_, nodes), zone) in groups.iter().zip(NAMES) {
                let least = layout.partitions().map(|id| owners_at(&layout, id, zone)).min();
                prop_assert!(least >= Some(nodes.len().min(replicas / groups.len())), "zone {}", zone);
            }
            previous = Some(layout);
        }
    }
}

#[test]
fn conversion_of_zones_with_same_counts_moves_nothing() {
    let groups = vec![(2, vec![(100, 0); 3]), (2, vec![(100, 0); 2])];
    let zoned =
        plan(&PlanRequest::new(&members(&groups, |member, zone, _| member.with_zone(zone)), 4, DEPTH));
    let zoned = zoned.expect("a plan").layout;
    let (members, sites) =
        (members(&groups, |member, site, _| member.with_site(site)), [Site::new("a", 2), Site::new("b", 2)]);
    let converted =
        plan(&PlanRequest::new(&members, 0, DEPTH).with_sites(&sites).with_previous(Some(&zoned)));
    assert_eq!(zoned.changes_to(&converted.expect("a plan").layout), []);
}

#[test]
fn site_needs_as_many_nodes_as_replicas() {
    let members =
        members(&vec![(0, vec![(100, 0); 4]), (0, vec![(100, 0)])], |member, site, _| member.with_site(site));
    let planned =
        plan(&PlanRequest::new(&members, 0, DEPTH).with_sites(&[Site::new("a", 2), Site::new("b", 2)]));
    assert_eq!(planned, Err(PlanError::TooFewNodes { nodes: 1, replicas: 2 }));
}

/// Node 11 may have acknowledged writes alone, although the three nodes of the other site are a majority of all owners.
#[test]
fn transfer_waits_for_both_owners_of_site_of_two() {
    let groups = vec![(3, vec![(100, 0); 3]), (2, vec![(100, 0), (100, 0), (0, 0)])];
    let members = members(&groups, |member, site, _| member.with_site(site));
    let sites = [Site::new("a", 3), Site::new("b", 2)];
    let stable = plan(&PlanRequest::new(&members, 0, 0).with_sites(&sites)).expect("a plan").layout;
    let changes = vec![(0, PartitionChange::Start([1, 2, 3, 12, 13].map(NodeId).into()))];
    let layout = stable.apply(&LayoutDelta { changes, ..stable.empty_delta() }).expect("a valid delta");

    let mut inbound = InboundTransfers::default();
    inbound.on_layout(NodeId(13), &layout);
    let mut tracker = TransferTracker::default();
    let report =
        ProgressReport { layout_id: layout.id(), complete: [ONLY].into(), ..ProgressReport::default() };
    for node in [13, 1, 2, 3, 12, 11].map(NodeId) {
        assert_eq!(inbound.completed(layout.id(), |_, _| false), []);
        assert_eq!(tracker.next_delta(0, &layout, |_| false), None);
        inbound.on_received(ONLY, node, layout.id());
        tracker.on_report(0, node, report.clone());
    }
    assert_eq!(inbound.completed(layout.id(), |_, _| false), [ONLY]);
    assert!(tracker.next_delta(0, &layout, |_| false).is_some());
}
