//! The node names that are added to log lines.
//!
//! Most code knows only the IDs of nodes, whereas operators know their names. Instead of passing names to every place
//! that logs, the log's writer appends the names of the IDs that occur in a line. The table is global, like the log.

use std::collections::BTreeMap;

use gramme_ring::NodeId;
use parking_lot::RwLock;

/// The name of each node, by its formatted ID.
static NAMES: RwLock<BTreeMap<String, String>> = RwLock::new(BTreeMap::new());

/// Records the name of a node, and logs it if it is new. Ignores an empty name.
pub fn record(node: NodeId, name: &str) {
    // The name is inserted into text and JSON without escaping.
    let name = name.replace(|letter: char| !letter.is_alphanumeric() && !"-_.".contains(letter), "_");
    if name.is_empty() {
        return;
    }
    let old = NAMES.write().insert(node.to_string(), name.clone());
    if old != Some(name) {
        tracing::info!(%node, "received the name of a node");
    }
}

/// Adds the field `names` to a text or JSON log line that contains the IDs of known nodes, in the order of the IDs.
#[must_use]
pub fn annotate(line: &str) -> Option<String> {
    let known = NAMES.read();
    let found: BTreeMap<usize, &str> =
        known.iter().filter_map(|(id, name)| Some((line.find(id.as_str())?, name.as_str()))).collect();
    if found.is_empty() {
        return None;
    }
    let line = line.trim_end();
    let names = found.into_values().collect::<Vec<_>>().join(",");
    Some(match line.strip_suffix('}').filter(|_| line.starts_with('{')) {
        Some(fields) => format!("{fields},\"names\":\"{names}\"}}\n"),
        None => format!("{line} names={names}\n"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_appended_to_text_and_json() {
        let first = NodeId(0xa1);
        let second = NodeId(0xa2);
        record(first, "n1");
        record(second, "n\"2");
        let text = format!("members {second}, {first}");
        assert_eq!(annotate(&format!("{text}\n")), Some(format!("{text} names=n_2,n1\n")));
        let json = annotate(&format!("{{\"peer\":\"{first}\"}}\n"));
        assert_eq!(json, Some(format!("{{\"peer\":\"{first}\",\"names\":\"n1\"}}\n")));
        assert_eq!(annotate("stopped\n"), None);
    }
}
