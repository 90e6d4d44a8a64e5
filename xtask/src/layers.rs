//! Checks the dependencies between crates: a crate may only depend on crates in lower rows.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, bail, ensure};
use toml::de::DeTable;

use crate::imports::{find_cycle, imports};
use crate::run::root;

/// Each crate's row. A dependency on the same or a higher row is an error.
const ROWS: [(&str, u8); 19] = [
    ("base", 0),
    ("vclock", 1),
    ("ring", 1),
    ("merkle", 1),
    ("admission", 1),
    ("resp", 1),
    ("log", 1),
    ("object", 2),
    ("storage", 2),
    ("gossip", 3),
    ("paxos", 3),
    ("quorum", 3),
    ("router", 3),
    ("wire", 4),
    ("replica", 5),
    ("transport", 5),
    ("client", 6),
    ("sim", 6),
    ("node", 7),
];

/// Dependencies that only one crate may have.
const EXCLUSIVE_DEPENDENCIES: [(&str, &str); 7] = [
    ("quinn", "transport"),
    ("quinn-proto", "transport"),
    ("rustls", "transport"),
    ("tokio-rustls", "transport"),
    ("webpki", "transport"),
    ("sled", "storage"),
    ("fjall", "storage"),
];

/// Crates without IO: no runtime, no sockets, no files.
const SANS_IO: [&str; 13] = [
    "base",
    "vclock",
    "ring",
    "merkle",
    "admission",
    "object",
    "gossip",
    "paxos",
    "resp",
    "quorum",
    "router",
    "wire",
    "replica",
];
const IO: [&str; 6] = ["tokio", "socket2", "rustix", "hyper", "ureq", "tempfile"];

/// The modules of `gramme-replica`, lowest row first: a module imports only from lower rows. So a node does not know the
/// shard, and a request can change neither behind its back.
const REPLICA: [&[&str]; 17] = [
    &["account", "number"],
    &["place", "properties", "seal", "stats", "timers"],
    &["config", "request"],
    &["io"],
    &["meta", "work"],
    &["journal"],
    &["cx"],
    &["node", "shard"],
    &["local", "fuzz"],
    &["pace", "serve"],
    &["antientropy", "coordinator", "handoff", "scrub"],
    &["ring"],
    &["lane"],
    &["ring::transfers"],
    &["whole"],
    &["replica"],
    &["start", "hello", "roots", "status", "ring::adopt", "ring::force", "ring::progress"],
];

pub(crate) fn run() -> anyhow::Result<()> {
    let mut errors = Vec::new();
    let rows: BTreeMap<_, _> = ROWS.into_iter().collect();
    for (name, row) in ROWS {
        for dependency in dependencies(name)? {
            if let Some(other) = dependency.strip_prefix("gramme-") {
                let other_row = rows.get(other).with_context(|| format!("crate {other} has no row"))?;
                if *other_row >= row {
                    errors.push(format!("{name} (row {row}) depends on {other} (row {other_row})"));
                }
            }
            if EXCLUSIVE_DEPENDENCIES.iter().any(|(only, owner)| *only == dependency && *owner != name) {
                errors.push(format!("{name} depends on {dependency}, which only one other crate may use"));
            }
            // A feature that the store does not use.
            let is_optional = (name, dependency.as_str()) == ("gossip", "tokio");
            if SANS_IO.contains(&name) && !is_optional && IO.contains(&dependency.as_str()) {
                errors.push(format!("{name} must not do IO, but depends on {dependency}"));
            }
        }
    }
    let found = fs::read_dir(root().join("crates"))?;
    for entry in found {
        let name = entry?.file_name().to_string_lossy().into_owned();
        ensure!(rows.contains_key(name.as_str()), "crate {name} has no row in xtask/src/layers.rs");
    }
    ensure!(
        dependencies_of("xtask/Cargo.toml")?.iter().all(|name| !name.starts_with("gramme-")),
        "xtask must not link a product crate"
    );
    for source in sources()? {
        if let Some(cycle) = find_cycle(&imports(&root().join(&source))?) {
            errors.push(format!("files of {source} import each other: {}", cycle.join(" -> ")));
        }
    }
    check_replica(&mut errors)?;
    if errors.is_empty() {
        return Ok(());
    }
    bail!("the crate layers are violated:\n  {}", errors.join("\n  "))
}

fn sources() -> anyhow::Result<Vec<String>> {
    let crates = fs::read_dir(root().join("crates"))?;
    let crates = crates.map(|entry| Ok(format!("crates/{}/src", entry?.file_name().to_string_lossy())));
    crates.chain([Ok("xtask/src".to_owned())]).collect()
}

fn check_replica(errors: &mut Vec<String>) -> anyhow::Result<()> {
    for (module, others) in imports(&root().join("crates/replica/src"))? {
        let Some((row, name)) = row_in_replica(&module) else {
            errors.push(format!("module {} of replica has no row in xtask/src/layers.rs", module.join("::")));
            continue;
        };
        let rows = others.iter().filter_map(|other| row_in_replica(other));
        for (_, other) in rows.filter(|(other_row, other)| *other_row >= row && *other != name) {
            errors
                .push(format!("replica: {} imports {other}, which is not in a lower row", module.join("::")));
        }
    }
    Ok(())
}

/// The row of a module, and under which name it stands there. The root re-exports, and may import everything.
fn row_in_replica(module: &[String]) -> Option<(usize, &'static str)> {
    let path = module.join("::");
    let is_in =
        |name: &str| path.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"));
    let found = (0..).zip(REPLICA).flat_map(|(row, names)| names.iter().map(move |name| (row, *name)));
    match module {
        [] => Some((REPLICA.len(), "the root")),
        _ => found.filter(|(_, name)| is_in(name)).max_by_key(|(_, name)| name.len()),
    }
}

pub(crate) fn dependencies(name: &str) -> anyhow::Result<Vec<String>> {
    dependencies_of(&format!("crates/{name}/Cargo.toml"))
}

fn dependencies_of(manifest: &str) -> anyhow::Result<Vec<String>> {
    let text = fs::read_to_string(root().join(manifest)).with_context(|| manifest.to_owned())?;
    let table = DeTable::parse(&text).with_context(|| manifest.to_owned())?;
    let dependencies = table.get_ref().get("dependencies").and_then(|value| value.get_ref().as_table());
    Ok(dependencies
        .map(|table| table.keys().map(|key| key.get_ref().to_string()).collect())
        .unwrap_or_default())
}

#[cfg(test)]
mod tests {
    #[test]
    fn crates_respect_layering() {
        super::run().expect("layers");
    }
}
