//! Upgrades a cluster node by node, while clients write and read. Nodes of both versions must understand each other, and a
//! node that goes back to the old version must find all its data.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use rustix::process::Signal;

use super::dev::DevCluster;
use super::programs::text;
use super::ring::Load;
use crate::run::{cargo, output, root};

const NODES: usize = 3;

/// Builds `gramme` from a tag or commit in a separate directory, since builds of both versions in one directory would mix.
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
    // Set the files' times to now, so that cargo does not reuse the build of another version.
    output("tar", &["--touch", "-xf", &archive, "-C", &text(source)]).map(drop)
}

pub(super) fn run(previous: &Path, gramme: &Path) -> anyhow::Result<()> {
    println!("from {} to {}", version(previous)?, version(gramme)?);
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
    replace(dev, load, 0, gramme).context("the first node is upgraded")?;
    replace(dev, load, 0, previous).context("it goes back")?;
    for (program, action) in [(gramme, "is upgraded"), (previous, "goes back")] {
        (0..NODES).try_for_each(|at| {
            replace(dev, load, at, program).with_context(|| format!("node {} of {NODES} {action}", at + 1))
        })?;
    }
    Ok(())
}

/// Stops a node, starts another program on its data, and waits until clients have been served for a while.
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
