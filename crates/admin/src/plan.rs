//! Renders a plan for `gramme plan` and the console.

use comfy_table::{Table, presets};
use serde_json::Value;

use crate::health::USUAL_N;

pub const ONLY_IF_OFF: &str = "Do this only if these nodes are off for good: the cluster refuses them for ever. If they are only cut \
    off, wait: they go on, and both sides get each other's writes when they meet.";

/// Says what is lost with nodes that are gone for good.
pub fn given_up(partitions: u64, gone: u64, thinned: u64) -> String {
    format!(
        "of {partitions} partitions, {gone} are lost completely; {thinned} more lose most of their replicas, and may lack \
         writes\n"
    )
}

pub fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

pub fn render(view: &Value) -> String {
    let mut said = String::new();
    for change in view["changes"].as_array().into_iter().flatten() {
        said += &format!("{}\n", change.as_str().unwrap_or_default());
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
    said += &format!("{}\n", table.trim_fmt());
    let (before, after) = (number(&view["n"]["before"]), number(&view["n"]["after"]));
    if before != after {
        said += &format!("N goes from {before} to {after}\n");
    }
    let (before, total) = (number(&view["q"]["before"]), number(&view["q"]["after"]));
    if before != total {
        said +=
            &format!("each partition is split in two with the same owners: {total} instead of {before}\n");
    }
    let able =
        view["nodes"].as_array().into_iter().flatten().filter(|node| number(&node["weight"]) > 0).count();
    if after < USUAL_N && able as u64 >= USUAL_N {
        said += &format!(
            "N = {after}: `gramme plan replicas {USUAL_N}` would keep every key on {USUAL_N} of these nodes\n"
        );
    }
    let copies = number(&view["copies"]);
    said += &format!(
        "{} partitions change owners; {copies} copies move, about {}\n",
        number(&view["partitions"]),
        size(number(&view["bytes"]))
    );
    let (gone, thinned) = (number(&view["gone"]), number(&view["thinned"]));
    if gone + thinned > 0 {
        said += &given_up(total, gone, thinned);
    }
    let mut changes = view["changes"].as_array().into_iter().flatten().filter_map(Value::as_str);
    if changes.any(|change| change.starts_with("forget ")) {
        said += &format!("{ONLY_IF_OFF}\n");
    }
    let owners = view["nodes"].as_array().into_iter().flatten().filter(|node| number(&node["after"]) > 0);
    let (without, with): (Vec<_>, Vec<_>) = owners.partition(|node| node["zone"] == "");
    if let Some(id) = without.first().and_then(|node| node["id"].as_str()).filter(|_| !with.is_empty()) {
        said += &format!(
            "nodes without a zone count as one more zone: `gramme plan zone {id} ZONE` gives {id} one\n"
        );
    }
    let crowded = number(&view["crowded"]);
    if crowded > 0 {
        said +=
            &format!("{crowded} partitions have more replicas in one zone than an even spread would give\n");
    }
    let moving = number(&view["moving"]);
    if moving > 0 {
        said += &format!(
            "{moving} partitions are still moving; the plan can be committed once they have arrived\n"
        );
    }
    said
}

fn size(bytes: u64) -> String {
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
    fn a_plan_says_what_it_comes_to() {
        let node = |id: &str, before, after| json!({ "id": id, "zone": "", "weight": 100, "before": before, "after": after });
        let mut view = json!({
            "changes": ["add b, weight 100"], "nodes": [node("a", 8, 4), node("b", 0, 4)], "n": { "before": 1, "after": 1 },
            "partitions": 4, "copies": 4, "bytes": 20_000_000, "crowded": 0, "moving": 0,
        });
        let said = render(&view);
        for part in ["add b, weight 100\n", "4 partitions change owners; 4 copies move, about 20 MB\n"] {
            assert!(said.contains(part), "{said}");
        }
        assert!(
            !said.contains("still moving") && !said.contains("N goes") && !said.contains("plan zone"),
            "{said}"
        );
        view["nodes"][0]["zone"] = "north".into();
        assert!(render(&view).contains("`gramme plan zone b ZONE`"));
    }
}
