//! Checks the rules between crates that Cargo cannot express: layers, IO dependencies and API stability.
//!
//! Cargo rejects dependency cycles, but accepts any other new edge. `docs/code-map.md` explains the rules.

use std::fs;

use anyhow::{Context, ensure};
use toml::de::DeTable;

use crate::run::root;

/// The crates by layer, lowest first. A crate may depend only on crates in lower layers.
const LAYERS: [&[&str]; 15] = [
    &["base"],
    &["vclock", "ring", "merkle", "admission", "resp", "log", "text"],
    &["object", "engine", "lua"],
    &["storage", "gossip", "paxos", "quorum", "router", "redis-data", "index"],
    &["wire"],
    &["api", "transport"],
    &["step", "client", "config", "pubsub", "connections"],
    &["cluster", "admin", "migrate"],
    &["shard", "backup"],
    &["coordinator", "repair", "cli"],
    &["replica"],
    &["runtime", "sim"],
    &["http", "redis"],
    &["server"],
    &["node"],
];

/// The crates whose APIs follow semantic versioning. All other libraries are internal.
pub(crate) const STABLE: [&str; 9] =
    ["client", "gossip", "log", "merkle", "ring", "server", "storage", "transport", "vclock"];

/// The sentence that marks a crate as internal in its README.
const INTERNAL_NOTICE: &str = "This crate is internal to Gramme.";

/// Dependencies that only one crate may have.
const EXCLUSIVE_DEPENDENCIES: [(&str, &str); 8] = [
    ("mlua", "lua"),
    ("quinn", "transport"),
    ("quinn-proto", "transport"),
    ("rustls", "transport"),
    ("tokio-rustls", "transport"),
    ("webpki", "transport"),
    ("sled", "engine"),
    ("lsm-tree", "engine"),
];

/// The only crates that may depend on one of [`IO_DEPENDENCIES`]. All others are sans-IO.
const IO_CRATES: [&str; 17] = [
    "log",
    "engine",
    "storage",
    "transport",
    "pubsub",
    "connections",
    "client",
    "config",
    "admin",
    "backup",
    "cli",
    "runtime",
    "sim",
    "http",
    "redis",
    "server",
    "node",
];
const IO_DEPENDENCIES: [&str; 6] = ["tokio", "socket2", "rustix", "hyper", "ureq", "tempfile"];

pub(crate) fn run() -> anyhow::Result<()> {
    let mut errors = Vec::new();
    for entry in fs::read_dir(root().join("crates"))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        // These are not part of the product. They have no layer, so no other crate can depend on them.
        if name == "testkit" || name == "benchmarks" {
            continue;
        }
        check_dependencies(&name, &mut errors)?;
        check_internal(&name, &mut errors)?;
    }
    if dependencies_of("xtask/Cargo.toml")?.iter().any(|name| name.starts_with("gramme-")) {
        errors.push("xtask must not depend on a product crate".to_owned());
    }
    ensure!(errors.is_empty(), "crate rule violations:\n  {}", errors.join("\n  "));
    Ok(())
}

fn layer_of(name: &str) -> anyhow::Result<usize> {
    let layer = LAYERS.iter().position(|layer| layer.contains(&name));
    layer.with_context(|| format!("crate {name} has no layer; add it to xtask/src/layers.rs"))
}

fn check_dependencies(name: &str, errors: &mut Vec<String>) -> anyhow::Result<()> {
    let layer = layer_of(name)?;
    for dependency in dependencies(name)? {
        if let Some(other) = dependency.strip_prefix("gramme-")
            && layer_of(other)? >= layer
        {
            errors.push(format!("{name} depends on {other}, which is not in a lower layer"));
        }
        if EXCLUSIVE_DEPENDENCIES.iter().any(|(only, owner)| *only == dependency && *owner != name) {
            errors.push(format!("{name} depends on {dependency}, which only one other crate may use"));
        }
        // This dependency is optional, and a node does not enable it.
        let is_optional = (name, dependency.as_str()) == ("gossip", "tokio");
        if !IO_CRATES.contains(&name) && !is_optional && IO_DEPENDENCIES.contains(&dependency.as_str()) {
            errors.push(format!("{name} must not do IO, but depends on {dependency}"));
        }
    }
    Ok(())
}

/// Checks that a crate's README has the internal notice if and only if the crate is internal, and that the
/// workspace pins it to an exact version. Stable crates are pinned too, because others use their hidden items.
fn check_internal(name: &str, errors: &mut Vec<String>) -> anyhow::Result<()> {
    let is_internal = !STABLE.contains(&name) && name != "node";
    let readme = fs::read_to_string(root().join(format!("crates/{name}/README.md")))?;
    if readme.contains(INTERNAL_NOTICE) != is_internal {
        errors.push(format!(
            "crates/{name}/README.md must contain \"{INTERNAL_NOTICE}\" if and only if the crate is internal"
        ));
    }
    let workspace = fs::read_to_string(root().join("Cargo.toml"))?;
    let entry = workspace.lines().find(|line| line.contains(&format!("path = \"crates/{name}\"")));
    if entry.is_some_and(|entry| !entry.contains("version = \"=")) {
        errors.push(format!("Cargo.toml must pin the crate {name} with `=`"));
    }
    Ok(())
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
