//! Tests a rolling upgrade and downgrade under client load.
//!
//! Nodes of both versions must interoperate, and a downgraded node must still have all its data.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use rustix::process::Signal;

use super::dev::DevCluster;
use super::programs::text;
use super::ring::Load;
use crate::run::{cargo, output, root};

const NODES: usize = 3;

/// Builds `gramme` from a tag or commit and returns the binary's path. It uses a separate target directory so
/// that the artifacts of the two versions do not mix.
pub(super) fn build_previous(revision: &str) -> anyhow::Result<PathBuf> {
    let directory = root().join("target/upgrade");
    let (source, target, known) =
        (directory.join("source"), directory.join("target"), directory.join("revision"));
    let commit = output("git", &["rev-parse", "--verify", &format!("{revision}^{{commit}}")])?;
    if std::fs::read_to_string(&known).ok().as_ref() != Some(&commit) {
        extract(&commit, &directory, &source)?;
        std::fs::write(known, &commit)?;
    }
    let (target_dir, manifest) = (text(&target), text(&source.join("Cargo.toml")));
    let build_args = ["--package", "gramme-node", "--bin", "gramme"];
    cargo(
        &[&["build", "--locked", "--target-dir", &target_dir, "--manifest-path", &manifest], &build_args[..]]
            .concat(),
    )?;
    Ok(target.join("debug/gramme"))
}

fn extract(commit: &str, directory: &Path, source: &Path) -> anyhow::Result<()> {
    if source.exists() {
        std::fs::remove_dir_all(source)?;
    }
    std::fs::create_dir_all(source)?;
    let archive = text(&directory.join("source.tar"));
    output("git", &["archive", "--output", &archive, commit.trim()])?;
    // Set the modification times to the current time, so that cargo does not reuse the build of another
    // version.
    output("tar", &["--touch", "-xf", &archive, "-C", &text(source)]).map(drop)
}

pub(super) fn run(previous: &Path, gramme: &Path) -> anyhow::Result<()> {
    println!("upgrading from {} to {}", version(previous)?, version(gramme)?);
    let mut dev = DevCluster::bootstrap(previous, NODES)?;
    dev.wait_until_ready()?;
    let load = Load::start(&dev)?;
    let upgraded = upgrade(&mut dev, &load, previous, gramme);
    let summary = load.stop();
    upgraded?;
    println!("{}", summary?);
    Ok(())
}

fn upgrade(dev: &mut DevCluster, load: &Load, previous: &Path, gramme: &Path) -> anyhow::Result<()> {
    replace(dev, load, 0, gramme).context("upgrading the first node")?;
    replace(dev, load, 0, previous).context("downgrading the first node")?;
    for (program, action) in [(gramme, "during the upgrade"), (previous, "during the downgrade")] {
        (0..NODES).try_for_each(|at| {
            replace(dev, load, at, program).with_context(|| format!("node {} of {NODES} {action}", at + 1))
        })?;
    }
    Ok(())
}

/// Restarts a node with a different binary on the same data, and waits until clients make progress again.
fn replace(dev: &mut DevCluster, load: &Load, at: usize, program: &Path) -> anyhow::Result<()> {
    load.remove_node(dev.node(at)["http"].as_str().unwrap_or_default());
    dev.stop(at, Signal::TERM)?;
    load.record_kill();
    dev.restart_as(at, program, &[])?;
    dev.wait_until_ready()?;
    load.set_nodes(dev);
    load.wait_for_progress()
}

fn version(gramme: &Path) -> anyhow::Result<String> {
    let output = Command::new(gramme).arg("--version").stdin(Stdio::null()).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
