//! Request and response bodies of `/admin/plan`, and their text form for `gramme plan` and the console.

use comfy_table::{Table, presets};
use serde::{Deserialize, Serialize};

use crate::health::DEFAULT_N;
use crate::names::NodeNames;
use crate::ring::LayoutVersion;
use crate::site::{SiteLayout, describe_location, plan_table};
use crate::status::NodeState;

/// The admin API's view of a plan: the staged cluster layout changes and their predicted effects.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PlanResponse {
    /// Identifies the changes and their outcome. See [`CommitRequest`].
    pub id: String,
    pub layout: LayoutVersion,
    /// A description of each layout change in the plan.
    pub changes: Vec<String>,
    /// The IDs of the nodes that the plan force-removes.
    #[serde(default)]
    pub force_removed: Vec<String>,
    pub n: BeforeAfter<u8>,
    /// The N that the operator has set.
    pub wanted_n: BeforeAfter<u8>,
    pub partition_count: BeforeAfter<u32>,
    pub cluster_version: BeforeAfter<u8>,
    pub nodes: Vec<PlannedNode>,
    /// The sites that result from the plan.
    #[serde(default)]
    pub sites: Vec<SiteLayout>,
    /// A description of each change that the plan makes to the guarantees of a bucket.
    #[serde(default)]
    pub guarantee_changes: Vec<String>,
    /// The number of partitions whose owners change under the staged layout changes.
    pub partitions_moved: usize,
    pub replicas_moved: usize,
    /// The estimated number of bytes that the staged layout changes transfer between nodes.
    pub estimated_bytes: u64,
    /// The number of partitions that have more replicas in one zone than an even spread would give them.
    pub zone_imbalanced: usize,
    /// The number of partitions that are still being transferred because of an earlier layout change.
    pub partitions_transferring: usize,
    /// The number of partitions that lose all replicas if the staged layout changes are committed.
    pub partitions_lost: usize,
    /// The number of partitions that lose a majority, but not all, of their replicas.
    pub partitions_quorum_lost: usize,
}

/// A value before and after the staged cluster layout changes are committed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BeforeAfter<T> {
    pub before: T,
    pub after: T,
}

/// The effect of the staged cluster layout changes on one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PlannedNode {
    pub id: String,
    pub state: NodeState,
    pub zone: String,
    #[serde(default)]
    pub site: String,
    pub weight: u32,
    /// The number of partitions that the node owns before the staged layout changes are committed.
    pub before: usize,
    /// The number of partitions that the node owns after the staged layout changes are committed.
    pub after: usize,
}

/// The body of `POST /admin/plan/commit`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommitRequest {
    /// The ID that the staged plan must have. Without it, the node commits whichever plan is staged.
    pub id: Option<String>,
}

/// The body of `POST /admin/plan/unsafe-recover`, which previews or performs the removal of permanently lost
/// members without a majority vote.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnsafeRecoverRequest {
    /// The IDs of the members that are permanently lost.
    pub lost: Vec<String>,
    /// Whether to perform the unsafe recovery, accepting the data loss that it causes. If `false`, nothing
    /// changes and the response is a [`DataLossResponse`].
    #[serde(default)]
    pub accept_data_loss: bool,
}

/// The data loss that an unsafe recovery would cause.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DataLossResponse {
    /// The total number of partitions.
    pub partitions: usize,
    /// The number of partitions that lose all replicas.
    pub partitions_lost: usize,
    /// The number of partitions that lose a majority, but not all, of their replicas.
    pub partitions_quorum_lost: usize,
    /// The replication factor after an unsafe recovery has removed the permanently lost members.
    pub n: u8,
    /// The number of cluster members that remain after an unsafe recovery.
    pub members: usize,
}

/// The warning that is printed before nodes are force-removed.
pub const FORCE_REMOVE_WARNING: &str = "Continue only if these nodes are permanently lost: the cluster will never accept them again. If this \
     is a network partition, wait. Both sides keep running and exchange their writes when they reconnect.";

/// Formats the number of partitions that lose all or a majority of their replicas.
pub fn render_data_loss(partitions: usize, lost_partitions: usize, quorum_lost: usize) -> String {
    format!(
        "{lost_partitions} of {partitions} partitions lose all replicas; {quorum_lost} more lose a \
         majority of their replicas and may be missing writes\n"
    )
}

/// Formats the staged cluster layout changes and their effects as text, with node names in place of IDs.
pub fn render(view: &PlanResponse, names: &NodeNames) -> String {
    let mut output: String = view.changes.iter().map(|change| names.replace_ids(change) + "\n").collect();
    let table = node_table(view, names);
    output += &format!("{}\n", table.trim_fmt());
    if !view.sites.is_empty() {
        output += &format!("{}\n", plan_table(&view.sites).trim_fmt());
    }
    output.extend(view.guarantee_changes.iter().map(|change| format!("{change}\n")));
    let BeforeAfter { before, after } = view.n;
    if before != after {
        output += &format!("N changes from {before} to {after}\n");
    }
    if before.max(view.wanted_n.after) < view.wanted_n.before {
        output += &format!("N will no longer rise to {} when you add nodes\n", view.wanted_n.before);
    }
    let BeforeAfter { before, after: total } = view.partition_count;
    if before != total {
        output +=
            &format!("each partition is split in two with the same owners: {total} instead of {before}\n");
    }
    let BeforeAfter { before: old_version, after: new_version } = view.cluster_version;
    if old_version != new_version {
        output += &format!(
            "the cluster version rises from {old_version} to {new_version}; afterwards, no node can be downgraded to a \
             release that does not support version {new_version}\n"
        );
    }
    let weighted_nodes = view.nodes.iter().filter(|node| node.weight > 0).count();
    if after < view.wanted_n.after {
        output += &format!("N rises to {} when you add enough nodes\n", view.wanted_n.after);
    } else if view.sites.is_empty() && after < DEFAULT_N && weighted_nodes >= usize::from(DEFAULT_N) {
        output += &format!(
            "N = {after}; run `gramme plan set-replicas {DEFAULT_N}` to store each key on {DEFAULT_N} nodes\n"
        );
    }
    let replicas = view.replicas_moved;
    output += &format!(
        "{} partitions change owners; {replicas} replicas move, about {}\n",
        view.partitions_moved,
        format_size(view.estimated_bytes)
    );
    let lost_partitions = view.partitions_lost;
    let quorum_lost = view.partitions_quorum_lost;
    if lost_partitions + quorum_lost > 0 {
        output += &render_data_loss(total as usize, lost_partitions, quorum_lost);
    }
    if !view.force_removed.is_empty() {
        output += &format!("{FORCE_REMOVE_WARNING}\n");
    }
    let owners = view.nodes.iter().filter(|node| node.after > 0);
    let (without, with): (Vec<_>, Vec<_>) = owners.partition(|node| node.zone.is_empty());
    if let Some(node) = without.iter().find(|node| with.iter().any(|other| other.site == node.site)) {
        let id = names.replace_ids(&node.id);
        output += &format!(
            "nodes without a zone are treated as one additional zone; assign one with `gramme plan \
             set-zone {id} ZONE`\n"
        );
    }
    let imbalanced = view.zone_imbalanced;
    if imbalanced > 0 {
        output += &format!(
            "{imbalanced} partitions have more replicas in one zone than an even spread would give\n"
        );
    }
    let moving = view.partitions_transferring;
    if moving > 0 {
        output += &format!(
            "{moving} partitions are still being transferred; the plan can be committed when the \
             transfers finish\n"
        );
    }
    output
}

fn node_table(view: &PlanResponse, names: &NodeNames) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header([
        "node",
        "state",
        if view.sites.is_empty() { "zone" } else { "site/zone" },
        "weight",
        "partitions",
        "planned",
    ]);
    let mut nodes: Vec<_> = view.nodes.iter().collect();
    nodes.sort_by_key(|node| names.name(&node.id));
    for node in nodes {
        table.add_row([
            names.replace_ids(&node.id),
            node.state.to_string(),
            describe_location(&node.site, &node.zone),
            node.weight.to_string(),
            node.before.to_string(),
            node.after.to_string(),
        ]);
    }
    table
}

/// Formats a number of bytes with a decimal unit, such as `20 MB`.
pub fn format_size(bytes: u64) -> String {
    match bytes {
        0..10_000 => format!("{bytes} bytes"),
        10_000..10_000_000 => format!("{} KB", bytes / 1_000),
        10_000_000..10_000_000_000 => format!("{} MB", bytes / 1_000_000),
        _ => format!("{} GB", bytes / 1_000_000_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_output_shows_changes_and_effects() {
        let node = |id: &str, before, after| PlannedNode {
            id: id.to_owned(),
            state: NodeState::Alive,
            zone: String::new(),
            site: String::new(),
            weight: 100,
            before,
            after,
        };
        let mut view = PlanResponse {
            changes: vec!["add b, weight 100".to_owned()],
            nodes: vec![node("a", 8, 4), node("b", 0, 4)],
            n: BeforeAfter { before: 1, after: 1 },
            partitions_moved: 4,
            replicas_moved: 4,
            estimated_bytes: 20_000_000,
            ..PlanResponse::default()
        };
        let names = NodeNames::default();
        let output = render(&view, &names);
        for part in ["add b, weight 100\n", "4 partitions change owners; 4 replicas move, about 20 MB\n"] {
            assert!(output.contains(part), "{output}");
        }
        assert!(
            !output.contains("still being transferred")
                && !output.contains("N changes")
                && !output.contains("plan set-zone"),
            "{output}"
        );
        view.nodes[0].zone = "north".to_owned();
        assert!(render(&view, &names).contains("`gramme plan set-zone b ZONE`"));
        assert!(!output.contains(FORCE_REMOVE_WARNING), "{output}");
        view.force_removed.push("a".to_owned());
        assert!(render(&view, &names).contains(FORCE_REMOVE_WARNING));
    }

    #[test]
    fn nodes_are_sorted_by_name() {
        let node = |id: &str| PlannedNode {
            id: id.to_owned(),
            state: NodeState::Alive,
            zone: String::new(),
            site: String::new(),
            weight: 100,
            before: 0,
            after: 0,
        };
        let mut names = NodeNames::default();
        names.add("00", "n2");
        names.add("ff", "n1");
        let output =
            render(&PlanResponse { nodes: vec![node("00"), node("ff")], ..PlanResponse::default() }, &names);
        assert!(output.split_once("n1").is_some_and(|(_, rest)| rest.contains("n2")), "{output}");
    }

    #[test]
    fn upgrade_output_warns_that_it_prevents_downgrades() {
        let output = |after| {
            let view =
                PlanResponse { cluster_version: BeforeAfter { before: 1, after }, ..PlanResponse::default() };
            render(&view, &NodeNames::default())
        };
        assert!(
            output(2).contains("rises from 1 to 2; afterwards, no node can be downgraded"),
            "{}",
            output(2)
        );
        assert!(!output(1).contains("cluster version"), "{}", output(1));
    }
}
