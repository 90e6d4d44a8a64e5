//! Renders a plan for `gramme plan` and the console.

use comfy_table::{Table, presets};
use serde_json::Value;

use crate::health::DEFAULT_N;

pub const FORCE_REMOVE_WARNING: &str = "Do this only if these nodes are off for good: the cluster refuses them for ever. If they are only cut \
    off, wait: they go on, and both sides get each other's writes when they meet.";

/// Says what is lost with nodes that are gone for good.
pub fn render_data_loss(partitions: u64, lost_partitions: u64, quorum_lost: u64) -> String {
    format!(
        "of {partitions} partitions, {lost_partitions} are lost completely; {quorum_lost} more lose most of their replicas, and may lack \
         writes\n"
    )
}

pub fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

pub fn render(view: &Value) -> String {
    let mut output = String::new();
    for change in view["changes"].as_array().into_iter().flatten() {
        output += &format!("{}\n", change.as_str().unwrap_or_default());
    }
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(["node", "state", "zone", "weight", "partitions", "then"]);
    for node in view["nodes"].as_array().into_iter().flatten() {
        let text = |name: &str| node[name].as_str().unwrap_or_default().to_owned();
        let count = |name: &str| number(&node[name]).to_string();
        table.add_row([
            text("id"),
            text("state"),
            text("zone"),
            count("weight"),
            count("before"),
            count("after"),
        ]);
    }
    output += &format!("{}\n", table.trim_fmt());
    let (before, after) = (number(&view["n"]["before"]), number(&view["n"]["after"]));
    if before != after {
        output += &format!("N goes from {before} to {after}\n");
    }
    let (before, total) = (number(&view["q"]["before"]), number(&view["q"]["after"]));
    if before != total {
        output +=
            &format!("each partition is split in two with the same owners: {total} instead of {before}\n");
    }
    let weighted_nodes =
        view["nodes"].as_array().into_iter().flatten().filter(|node| number(&node["weight"]) > 0).count();
    if after < DEFAULT_N && weighted_nodes as u64 >= DEFAULT_N {
        output += &format!(
            "N = {after}: `gramme plan replicas {DEFAULT_N}` would keep every key on {DEFAULT_N} of these nodes\n"
        );
    }
    let replicas = number(&view["copies"]);
    output += &format!(
        "{} partitions change owners; {replicas} copies move, about {}\n",
        number(&view["partitions"]),
        format_size(number(&view["bytes"]))
    );
    let (lost_partitions, quorum_lost) = (number(&view["gone"]), number(&view["thinned"]));
    if lost_partitions + quorum_lost > 0 {
        output += &render_data_loss(total, lost_partitions, quorum_lost);
    }
    let mut changes = view["changes"].as_array().into_iter().flatten().filter_map(Value::as_str);
    if changes.any(|change| change.starts_with("forget ")) {
        output += &format!("{FORCE_REMOVE_WARNING}\n");
    }
    let owners = view["nodes"].as_array().into_iter().flatten().filter(|node| number(&node["after"]) > 0);
    let (without, with): (Vec<_>, Vec<_>) = owners.partition(|node| node["zone"] == "");
    if let Some(id) = without.first().and_then(|node| node["id"].as_str()).filter(|_| !with.is_empty()) {
        output += &format!(
            "nodes without a zone count as one more zone: `gramme plan zone {id} ZONE` gives {id} one\n"
        );
    }
    let crowded = number(&view["crowded"]);
    if crowded > 0 {
        output +=
            &format!("{crowded} partitions have more replicas in one zone than an even spread would give\n");
    }
    let moving = number(&view["moving"]);
    if moving > 0 {
        output += &format!(
            "{moving} partitions are still moving; the plan can be committed once they have arrived\n"
        );
    }
    output
}

fn format_size(bytes: u64) -> String {
    match bytes {
        0..10_000 => format!("{bytes} bytes"),
        10_000..10_000_000 => format!("{} KB", bytes / 1_000),
        10_000_000..10_000_000_000 => format!("{} MB", bytes / 1_000_000),
        _ => format!("{} GB", bytes / 1_000_000_000),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn plan_output_shows_changes_and_effects() {
        let node = |id: &str, before, after| json!({ "id": id, "zone": "", "weight": 100, "before": before, "after": after });
        let mut view = json!({
            "changes": ["add b, weight 100"], "nodes": [node("a", 8, 4), node("b", 0, 4)], "n": { "before": 1, "after": 1 },
            "partitions": 4, "copies": 4, "bytes": 20_000_000, "crowded": 0, "moving": 0,
        });
        let output = render(&view);
        for part in ["add b, weight 100\n", "4 partitions change owners; 4 copies move, about 20 MB\n"] {
            assert!(output.contains(part), "{output}");
        }
        assert!(
            !output.contains("still moving") && !output.contains("N goes") && !output.contains("plan zone"),
            "{output}"
        );
        view["nodes"][0]["zone"] = "north".into();
        assert!(render(&view).contains("`gramme plan zone b ZONE`"));
    }
}
