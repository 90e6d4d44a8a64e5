//! Tests that a layout's cluster version can be raised, and that nothing lowers it.

use gramme_base::Codec;
use gramme_ring::change::{ClusterVersion, DeltaError, LayoutDelta, PartitionChange};
use gramme_ring::{Layout, LayoutError, Member, NodeId, PlanRequest, plan};

/// A version that this release does not know.
const FUTURE: ClusterVersion = ClusterVersion(200);

fn first_layout() -> Layout {
    let members = (1..=3).map(|id| Member::new(NodeId(id))).collect();
    Layout::new(1, 0, 2, members, &[0, 1]).expect("valid layout")
}

fn upgraded_layout() -> Layout {
    let first = first_layout();
    first.apply(&LayoutDelta { cluster_version: FUTURE, ..first.empty_delta() }).expect("valid delta")
}

#[test]
fn delta_raises_cluster_version_without_changing_partitions() {
    let before = first_layout();
    let after = upgraded_layout();
    assert_eq!((before.cluster_version(), after.cluster_version()), (ClusterVersion::FIRST, FUTURE));
    assert!(before.partitions().all(|partition| before.epoch(partition) == after.epoch(partition)));
}

#[test]
fn cluster_version_cannot_be_lowered() {
    let layout = upgraded_layout();
    let lower = LayoutDelta { cluster_version: ClusterVersion::FIRST, ..layout.empty_delta() };
    assert_eq!(layout.apply(&lower), Err(DeltaError::Layout(LayoutError::ClusterVersion)));
    assert_eq!(layout.with_cluster_version(ClusterVersion::FIRST).cluster_version(), FUTURE);
}

#[test]
fn other_changes_keep_cluster_version() {
    let layout = upgraded_layout();
    let apply =
        |changes| layout.apply(&LayoutDelta { changes, ..layout.empty_delta() }).expect("valid delta");
    let moving = apply(vec![(0, PartitionChange::Start(vec![NodeId(1), NodeId(3)]))]);
    let canceled = moving.apply(&moving.cancel_transfers().expect("a transfer")).expect("valid delta");
    let forced = layout.force_recover(&[NodeId(1), NodeId(2)].into()).expect("one member remains");
    let request = PlanRequest::new(layout.members(), 3, 0).with_previous(Some(&layout));
    let planned = plan(&request).expect("valid request").layout;
    for next in
        [apply(Vec::new()), apply(vec![(0, PartitionChange::Split)]), moving, canceled, forced, planned]
    {
        assert_eq!(next.cluster_version(), FUTURE, "{next:?}");
    }
}

/// Native clients route with such a layout, and an outdated node reads from it which version it lacks.
#[test]
fn layout_with_unknown_cluster_version_is_readable() {
    let layout = upgraded_layout();
    assert_eq!(Layout::decode_exact(layout.to_bytes()).as_ref(), Ok(&layout));
    let delta = layout.empty_delta();
    assert_eq!(LayoutDelta::decode_exact(delta.to_bytes()), Ok(delta));
}
