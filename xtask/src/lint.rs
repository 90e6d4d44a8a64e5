//! `cargo xtask lint` and `cargo xtask fix`: checks of formatting, clippy lints, crate layers, documentation
//! and source rules.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};

use crate::run::{cargo, output, root};
use crate::{doc_lint, frozen, layers, names, no_std};

/// Strings that source files must not contain. Each is split in two so that this file passes the check.
const FORBIDDEN: [(&str, &str); 4] =
    [("TO", "DO"), ("FIX", "ME"), ("#[ig", "nore]"), ("#[allow(unsafe", "_code")];

type Check = fn() -> anyhow::Result<()>;

/// The lint checks and their names, fastest first. The last three compile the workspace.
const CHECKS: [(&str, Check); 10] = [
    ("formatting (run `cargo xtask fix` to fix it)", || cargo(&["fmt", "--all", "--check"])),
    ("source rules", check_sources),
    ("layers and stability of crates", layers::run),
    ("names of types in public signatures", names::run),
    ("documentation", doc_lint::run),
    ("golden files, snapshots and fixtures of the releases", frozen::run),
    ("lock files", check_locks),
    ("clippy", || clippy(&["--", "-D", "warnings"])),
    ("clippy with planted bugs", check_planted),
    ("no_std support of base, vclock, ring and merkle", no_std::run),
];

/// Runs all lint checks and reports every failure.
pub(crate) fn run() -> anyhow::Result<()> {
    let mut failed = Vec::new();
    for (name, check) in CHECKS {
        println!("checking: {name}");
        if let Err(error) = check() {
            eprintln!("{error:#}");
            failed.push(name);
        }
    }
    if failed.is_empty() { Ok(()) } else { bail!("these checks failed:\n  {}", failed.join("\n  ")) }
}

/// Applies clippy's automatic fixes, updates the fuzz workspace's lock file, and formats the code.
pub(crate) fn fix() -> anyhow::Result<()> {
    clippy(&["--fix", "--allow-dirty", "--allow-staged"])?;
    read_workspace(&[])?;
    cargo(&["fmt", "--all"])
}

/// Runs clippy on every target. `--all-targets` omits those with `test = false`, and overrides `--test`.
fn clippy(more: &[&str]) -> anyhow::Result<()> {
    [&["--all-targets"][..], &["--test", "cluster"]]
        .into_iter()
        .try_for_each(|targets| cargo(&[&["clippy", "--workspace", "--locked"], targets, more].concat()))
}

/// Runs clippy on the simulator with planted bugs enabled. The `cfg` flag is passed only to clippy, so
/// dependencies are not rebuilt. `--workspace` and a test target select the same features as the other run.
fn check_planted() -> anyhow::Result<()> {
    let clippy = ["clippy", "--workspace", "--bin", "gramme-sim", "--test", "seeds", "--locked", "--"];
    cargo(&[&clippy[..], &["-D", "warnings", "--cfg", "gramme_planted"]].concat())
}

/// The manifest of the separate fuzz workspace, whose lock file no other command checks.
const FUZZ_MANIFEST: &str = "fuzz/Cargo.toml";

fn check_locks() -> anyhow::Result<()> {
    read_workspace(&["--locked"])
}

/// Resolves the dependencies of the fuzz workspace. Without `--locked`, this updates its lock file.
fn read_workspace(more: &[&str]) -> anyhow::Result<()> {
    let metadata = ["metadata", "--format-version", "1", "--manifest-path", FUZZ_MANIFEST];
    output("cargo", &[&metadata[..], more].concat()).map(drop)
}

fn check_sources() -> anyhow::Result<()> {
    let mut errors = Vec::new();
    for path in rust_files()? {
        let text = fs::read_to_string(root().join(&path))?;
        for (first, second) in FORBIDDEN {
            let forbidden = format!("{first}{second}");
            if let Some(line) = text.lines().position(|line| line.contains(&forbidden)) {
                errors.push(format!("{}:{}: {forbidden}", path.display(), line + 1));
            }
        }
        if is_root(&path) && !text.contains("#![forbid(unsafe_code)]") {
            errors.push(format!("{}: does not forbid unsafe code", path.display()));
        }
        if is_root(&path) && !text.starts_with("//!") && !text.starts_with("#![doc") {
            errors.push(format!("{}: has no crate-level documentation", path.display()));
        }
    }
    // The project has no public address yet. These placeholders are split so that this file does not match.
    for placeholder in [concat!("gramme-", "db/"), concat!("gramme@", "example.org")] {
        if let Ok(files) = output("git", &["grep", "--files-with-matches", "--fixed-strings", placeholder]) {
            errors.extend(
                files.lines().map(|file| format!("{file}: contains the invented address {placeholder}")),
            );
        }
    }
    ensure!(root().join("Cargo.lock").is_file(), "Cargo.lock is missing");
    if errors.is_empty() { Ok(()) } else { bail!("source rule violations:\n  {}", errors.join("\n  ")) }
}

fn is_root(path: &Path) -> bool {
    let is_source = path.parent().is_some_and(|parent| parent.ends_with("src"));
    is_source && (path.ends_with("lib.rs") || path.ends_with("main.rs"))
}

fn rust_files() -> anyhow::Result<Vec<PathBuf>> {
    let listed = output("git", &["ls-files", "--cached", "--others", "--exclude-standard", "*.rs"])?;
    Ok(listed.lines().map(PathBuf::from).filter(|path| root().join(path).is_file()).collect())
}
