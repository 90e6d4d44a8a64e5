//! Makes small changes to the code, one at a time, to see whether the tests or the simulator notice.
//!
//! Planted bugs are those that we thought of. cargo-mutants finds others: an inverted operator, a function that returns
//! nothing, a condition that is always true. By itself it only runs a crate's unit tests, but most of our promises are
//! checked by the simulator. So we take its list, apply each change to a copy of the workspace, and run the crate's tests,
//! then some hundred seeds.
//!
//! A change that survives points to a missing check, a missing fault, or useless code.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::Args as ClapArgs;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde_json::Value;

use crate::run::{markdown, output, root, succeeds};

/// The parts of the code that are changed: a name, the package whose tests are run, and the files.
const COMPONENTS: [(&str, &str, &str); 12] = [
    ("vclock", "gramme-vclock", "crates/vclock/src/**"),
    ("quorum", "gramme-quorum", "crates/quorum/src/**"),
    ("object", "gramme-object", "crates/object/src/**"),
    ("shard", "gramme-replica", "crates/replica/src/shard/**"),
    ("coordinator", "gramme-replica", "crates/replica/src/coordinator/**"),
    ("healing", "gramme-replica", "crates/replica/src/{antientropy/**,handoff.rs}"),
    ("gossip", "gramme-gossip", "crates/gossip/src/**"),
    ("paxos", "gramme-paxos", "crates/paxos/src/**"),
    ("transfer", "gramme-ring", "crates/ring/src/transfer/**"),
    ("router", "gramme-router", "crates/router/src/**"),
    ("log", "gramme-log", "crates/log/src/**"),
    ("open", "gramme-storage", "crates/storage/src/open.rs"),
];
/// The copy of the workspace. Its target directory is kept between runs.
const WORKSPACE_DIR: &str = "target/mutants";
/// After this time the tests or the simulator count as failed.
const CARGO_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, ClapArgs)]
pub(crate) struct Args {
    /// Only this part: vclock, quorum, object, shard, coordinator, healing, gossip, paxos, transfer,
    /// router, log or open
    #[arg(long = "crate", value_name = "NAME")]
    room: Option<String>,
    /// Number of changes for each part, drawn at random
    #[arg(long)]
    sample: Option<usize>,
    /// Seed for drawing the changes
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of simulator seeds for changes that the tests do not notice
    #[arg(long, default_value_t = 300)]
    seeds: u64,
}

/// The result of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MutantOutcome {
    /// It does not compile.
    Unviable,
    Tests,
    Simulator,
    Missed,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    ensure!(
        succeeds("cargo", &["mutants", "--version"]),
        "cargo-mutants is not installed: cargo install cargo-mutants --locked"
    );
    let known = |name: &String| COMPONENTS.iter().any(|(component, ..)| component == name);
    if let Some(name) = args.room.as_ref().filter(|name| !known(name)) {
        bail!(
            "no part is called {name}; there are {}",
            COMPONENTS.map(|(component, ..)| component).join(", ")
        );
    }
    let copy = Workspace::copy()?;
    let mut table = markdown(["part", "changes", "by tests", "by the simulator", "survived", "share caught"]);
    for (component, package, files) in COMPONENTS {
        if args.room.as_ref().is_none_or(|name| name == component) {
            let outcomes = test_component(&copy, args, component, package, files)?;
            table.add_row(row(component, &outcomes));
        }
    }
    println!("{}", table.trim_fmt());
    Ok(())
}

fn test_component(
    copy: &Workspace,
    args: &Args,
    component: &str,
    package: &str,
    files: &str,
) -> anyhow::Result<Vec<MutantOutcome>> {
    let mut mutants = list_mutants(files)?;
    if let Some(sample) = args.sample {
        mutants.shuffle(&mut StdRng::seed_from_u64(args.seed));
        mutants.truncate(sample);
    }
    // Otherwise a failure without any change would count as a change that was noticed.
    ensure!(
        copy.run_checks(package, args.seeds)? == MutantOutcome::Missed,
        "{package} or the simulator already fails without a change: run cargo xtask test and cargo xtask sim"
    );
    let mut outcomes = Vec::new();
    for mutant in &mutants {
        let name = mutant["name"].as_str().context("a change has no name")?;
        let outcome =
            copy.test_mutant(package, mutant["diff"].as_str().context("a change has no diff")?, args.seeds)?;
        println!("{component}: {name}: {outcome:?}");
        outcomes.push(outcome);
    }
    Ok(outcomes)
}

fn row(component: &str, outcomes: &[MutantOutcome]) -> [String; 6] {
    let count = |wanted| outcomes.iter().filter(|&&outcome| outcome == wanted).count();
    let (tests, simulator, survived) =
        (count(MutantOutcome::Tests), count(MutantOutcome::Simulator), count(MutantOutcome::Missed));
    let all = tests + simulator + survived;
    let share =
        (100 * (tests + simulator)).checked_div(all).map_or_else(String::new, |share| format!("{share} %"));
    let [all, tests, simulator, survived] = [all, tests, simulator, survived].map(|count| count.to_string());
    [component.to_owned(), all, tests, simulator, survived, share]
}

/// The changes that cargo-mutants suggests.
fn list_mutants(files: &str) -> anyhow::Result<Vec<Value>> {
    // Leave out code that only the fuzzers call.
    let list =
        ["mutants", "--workspace", "--list", "--json", "--diff", "--file", files, "--exclude", "**/fuzz.rs"];
    let listed: Value = serde_json::from_str(&output("cargo", &list)?)?;
    let mutants = listed.as_array().cloned().unwrap_or_default();
    ensure!(!mutants.is_empty(), "cargo-mutants suggests no changes in {files}");
    Ok(mutants)
}

/// A copy of the workspace to which changes are applied.
struct Workspace {
    tree: PathBuf,
    target: PathBuf,
}

impl Workspace {
    fn copy() -> anyhow::Result<Self> {
        let (tree, target) =
            (root().join(WORKSPACE_DIR).join("tree"), root().join(WORKSPACE_DIR).join("target"));
        if tree.exists() {
            std::fs::remove_dir_all(&tree)?;
        }
        for file in output("git", &["ls-files"])?.lines() {
            let to = tree.join(file);
            std::fs::create_dir_all(to.parent().unwrap_or(&tree))?;
            std::fs::copy(root().join(file), to).with_context(|| format!("cannot copy {file}"))?;
        }
        Ok(Self { tree, target })
    }

    /// Applies a change, runs the tests and then the simulator, and reverts the change.
    fn test_mutant(&self, package: &str, diff: &str, seeds: u64) -> anyhow::Result<MutantOutcome> {
        let patch = self.tree.join("mutant.diff");
        std::fs::write(&patch, diff)?;
        self.patch(&patch, &[])?;
        let outcome = self.run_checks(package, seeds);
        self.patch(&patch, &["--reverse"])?;
        outcome
    }

    fn run_checks(&self, package: &str, seeds: u64) -> anyhow::Result<MutantOutcome> {
        if !self.cargo(&["test", "--locked", "--no-run", "--package", package])? {
            return Ok(MutantOutcome::Unviable);
        }
        if !self.cargo(&["test", "--locked", "--package", package])? {
            return Ok(MutantOutcome::Tests);
        }
        let seeds = seeds.to_string();
        let simulate = ["run", "--locked", "--package", "gramme-sim", "--", "--no-shrink", "--seeds", &seeds];
        Ok(if self.cargo(&simulate)? { MutantOutcome::Missed } else { MutantOutcome::Simulator })
    }

    fn patch(&self, patch: &Path, more: &[&str]) -> anyhow::Result<()> {
        let mut command = Command::new("patch");
        command.args(["--strip=0", "--silent", "--input"]).arg(patch).args(more).current_dir(&self.tree);
        let status = command.status().context("cannot start patch")?;
        ensure!(status.success(), "a change cannot be applied or reverted");
        Ok(())
    }

    /// Whether cargo succeeds in time.
    fn cargo(&self, arguments: &[&str]) -> anyhow::Result<bool> {
        let mut command = Command::new("cargo");
        command.args(arguments).current_dir(&self.tree).env("CARGO_TARGET_DIR", &self.target);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = command.process_group(0).spawn().context("cannot start cargo")?;
        Ok(wait(child)?.is_some_and(|status| status.success()))
    }
}

/// Waits for a process. Returns `None` if it took too long and was killed.
fn wait(mut child: Child) -> anyhow::Result<Option<ExitStatus>> {
    let end = Instant::now() + CARGO_TIMEOUT;
    while Instant::now() < end {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    // Also kill the processes that cargo has started.
    rustix::process::kill_process_group(
        rustix::process::Pid::from_child(&child),
        rustix::process::Signal::KILL,
    )?;
    child.wait()?;
    Ok(None)
}
