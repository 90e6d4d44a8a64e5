//! Runs the console examples of a documentation page in order, and compares their output with the page.
//!
//! In the expected output, a line `…` matches any number of lines, and `…` within a line matches any text. A
//! command that ends with `&` runs in the background until the end of the page. `--id ID` names the plan that was
//! shown last.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};
use gramme_testkit::ports::{environment, free_port};
use gramme_testkit::programs::gramme;
use gramme_testkit::supervisor::log_directory;
use gramme_testkit::{TestCluster, plan_id, supervise};
use xtask::run::root;

const BOOTSTRAP_COMMAND: &str = "gramme dev --nodes";

#[test]
fn add_and_remove_nodes_page_works() -> anyhow::Result<()> {
    supervise!();
    run_page("docs/add-and-remove-nodes.md")
}

#[test]
fn dev_remove_keeps_the_directory_until_the_process_exits() -> anyhow::Result<()> {
    supervise!();
    let dev = TestCluster::builder(0).start_dev(&["--nodes", "4"])?;
    // This thread stands in for a node that was started by hand, and writes its last file long after it has closed its ports.
    let directory = dev.node_dir(3);
    std::fs::remove_file(directory.join("data/LOCK"))?;
    let lock = std::fs::File::create(directory.join("data/LOCK"))?;
    lock.lock()?;
    let pid = dev.node_pid(3);
    let exit = std::thread::spawn(move || -> anyhow::Result<()> {
        let _lock = lock;
        gramme_testkit::wait_for_transfers("the node exits", || gramme_testkit::processes::has_exited(pid))?;
        std::thread::sleep(std::time::Duration::from_secs(2));
        std::fs::write(directory.join("last"), "").context("the directory was removed too early")
    });
    DocTestRunner::new(dev.state.path())
        .run_excerpt("```console\n$ gramme dev remove n4\n…\nn4 … was removed")?;
    exit.join().expect("waiting does not panic")
}

#[test]
fn backup_and_restore_page_works() -> anyhow::Result<()> {
    supervise!();
    super::backup::require_programs()?;
    let text = std::fs::read_to_string(root().join("docs/backup-and-restore.md"))?;
    // `cargo xtask cluster --s3` tests object storage.
    run_page_text(&text.replace("s3://", ""), Vec::new())
}

#[test]
fn disaster_recovery_page_works() -> anyhow::Result<()> {
    supervise!();
    run_page("docs/disaster-recovery.md")
}

#[test]
fn crdts_page_works() -> anyhow::Result<()> {
    supervise!();
    run_page("docs/crdts.md")
}

#[test]
fn key_groups_page_works() -> anyhow::Result<()> {
    supervise!();
    run_page("docs/key-groups.md")
}

#[test]
fn indexes_page_works() -> anyhow::Result<()> {
    supervise!();
    run_page("docs/indexes.md")
}

#[test]
fn quick_start_page_works() -> anyhow::Result<()> {
    supervise!();
    run_page("docs/quick-start.md")
}

/// Runs the README's quick start, with the prebuilt binary in place of the one that `cargo dev` builds.
#[test]
fn readme_works() -> anyhow::Result<()> {
    supervise!();
    let text = std::fs::read_to_string(root().join("README.md"))?;
    run_page_text(&text.replace("$ cargo dev ", "$ gramme dev "), Vec::new())
}

fn run_page(page: &str) -> anyhow::Result<()> {
    run_page_text(&std::fs::read_to_string(root().join(page))?, Vec::new())
}

/// Starts the `gramme dev` cluster that a page describes, and runs the page's commands with the `exported`
/// environment variables.
///
/// Ports in the page that count up from 6379 and 8098 are replaced with the nodes' Redis and HTTP ports.
/// Ports that count up from 5001 are replaced with free ports.
pub(super) fn run_page_text(text: &str, mut exported: Vec<(String, String)>) -> anyhow::Result<()> {
    require_clients()?;
    let bootstrap_step = steps(text).into_iter().find(|step| step.command.starts_with(BOOTSTRAP_COMMAND));
    let words: Vec<_> =
        bootstrap_step.context("the page does not start a cluster")?.command.split(' ').collect();
    let topology = words.windows(2).filter(|option| ["--nodes", "--sites", "--zones"].contains(&option[0]));
    let dev = TestCluster::builder(0).start_dev(&topology.flatten().copied().collect::<Vec<_>>())?;
    exported.extend(environment(2).map(|(name, ports)| (name.to_owned(), ports)));
    let mut ports = BTreeMap::new();
    for at in 0..dev.nodes() {
        for (first, address) in [(6379, dev.redis(at).address.as_str()), (8098, dev.address(at))] {
            ports.insert((first + at).to_string(), address.rsplit(':').next().unwrap_or_default().to_owned());
        }
        ports.insert((5001 + at).to_string(), free_port()?.to_string());
    }
    let pieces = text
        .as_bytes()
        .chunk_by(|one, other| one.is_ascii_digit() == other.is_ascii_digit())
        .map(String::from_utf8_lossy);
    let text: String =
        pieces.map(|piece| ports.get(&*piece).cloned().unwrap_or_else(|| piece.into_owned())).collect();
    std::os::unix::fs::symlink(root().join("examples"), dev.state.path().join("examples"))?;
    let directory = dev.cluster_json().parent().context("cluster.json has no parent directory")?.to_owned();
    std::os::unix::fs::symlink(directory, dev.state.path().join("demo"))?;
    // The cluster is already running, so skip the command that starts it.
    let commands: Vec<_> =
        steps(&text).into_iter().filter(|step| !step.command.starts_with(BOOTSTRAP_COMMAND)).collect();
    DocTestRunner { work_dir: dev.state.path(), exported, background: Vec::new() }.run_steps(&commands)
}

/// Runs the console blocks of `text` unchanged in `work_dir`.
pub(super) fn run_text_in(work_dir: &Path, text: &str) -> anyhow::Result<()> {
    DocTestRunner::new(work_dir).run_steps(&steps(text))
}

#[test]
fn security_page_works() -> anyhow::Result<()> {
    supervise!();
    run_bootstrap_page("docs/security.md")
}

/// Checks for the clients that the documented commands use.
pub(super) fn require_clients() -> anyhow::Result<()> {
    xtask::run::require_program("curl", "curl")?;
    xtask::run::require_program("redis-cli", "redis-tools")
}

/// Runs a page whose commands bootstrap their own cluster, with its ports replaced by free ones.
fn run_bootstrap_page(page: &str) -> anyhow::Result<()> {
    require_clients()?;
    let mut text = std::fs::read_to_string(root().join(page))?;
    for node in 1..=3 {
        for port in ["809", "709", "639"] {
            text = text.replace(&format!(":{port}{node}"), &format!(":{}", free_port()?));
        }
    }
    let work_dir = log_directory()?;
    DocTestRunner::new(work_dir.path()).run_steps(&steps(&text))
}

/// A shell session that runs the commands of a documentation page and checks their output.
pub(super) struct DocTestRunner<'a> {
    /// The working directory of the commands, which is also their `XDG_STATE_HOME`.
    work_dir: &'a Path,
    /// The environment variables set with `export`.
    pub(super) exported: Vec<(String, String)>,
    background: Vec<Child>,
}

impl Drop for DocTestRunner<'_> {
    fn drop(&mut self) {
        for child in &mut self.background {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

struct Step<'a> {
    command: &'a str,
    expected: Vec<&'a str>,
}

fn steps(text: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step<'_>> = Vec::new();
    let mut is_inside = false;
    for line in text.lines().map(str::trim_end) {
        if line.starts_with("```") {
            is_inside = line == "```console";
        } else if let Some(command) = line.strip_prefix("$ ").filter(|_| is_inside) {
            steps.push(Step { command, expected: Vec::new() });
        } else if let Some(step) = steps.last_mut().filter(|_| is_inside) {
            step.expected.push(line);
        }
    }
    steps
}

impl<'a> DocTestRunner<'a> {
    pub(super) const fn new(work_dir: &'a Path) -> Self {
        Self { work_dir, exported: Vec::new(), background: Vec::new() }
    }

    fn run_steps(&mut self, commands: &[Step<'_>]) -> anyhow::Result<()> {
        ensure!(commands.len() > 5, "the page has too few commands in console blocks");
        self.check_steps(commands)
    }

    /// Runs the console blocks of a part of a page.
    pub(super) fn run_excerpt(&mut self, text: &str) -> anyhow::Result<()> {
        let commands = steps(text);
        ensure!(!commands.is_empty(), "the excerpt has no commands: {text}");
        self.check_steps(&commands)
    }

    fn check_steps(&mut self, commands: &[Step<'_>]) -> anyhow::Result<()> {
        let mut id_option = String::new();
        for Step { command, expected } in commands {
            let Outcome { printed, is_success } = self.execute(&command.replace("--id ID", &id_option))?;
            // Any error message would match this output.
            ensure!(is_success || expected[..] != ["…"], "$ {command}\n{printed}\nhas failed");
            if let Ok(id) = plan_id(&printed) {
                id_option = format!("--id {id}");
            }
            let lines: Vec<&str> = printed.lines().map(str::trim_end).collect();
            ensure!(
                matches(expected, &lines),
                "$ {command}\n{printed}\ndoes not match the documented output:\n{expected:#?}"
            );
        }
        Ok(())
    }

    /// Runs a command and returns its output.
    pub(super) fn run_command(&mut self, command: &str) -> anyhow::Result<String> {
        Ok(self.execute(command)?.printed)
    }

    fn execute(&mut self, command: &str) -> anyhow::Result<Outcome> {
        let directory = gramme().parent().context("the gramme binary has no parent directory")?;
        let path = std::env::var("PATH").unwrap_or_default();
        let shell = |command: &str| {
            let mut shell = Command::new("sh");
            shell.args(["-c", command]).current_dir(self.work_dir).stdin(Stdio::null());
            shell.env("PATH", format!("{}:{path}", directory.display())).env("XDG_STATE_HOME", self.work_dir);
            shell.envs(self.exported.iter().cloned());
            shell
        };
        if let Some((name, value)) = command.strip_prefix("export ").and_then(|rest| rest.split_once('=')) {
            let printed = shell(&format!("printf %s {value}")).output()?;
            self.exported.push((name.to_owned(), String::from_utf8(printed.stdout)?));
            return Ok(Outcome { printed: String::new(), is_success: printed.status.success() });
        }
        if let Some(command) = command.strip_suffix('&') {
            self.background.push(shell(&format!("exec {command}")).spawn()?);
            return Ok(Outcome { printed: String::new(), is_success: true });
        }
        // If the test times out, its output ends with the command that did not finish.
        println!("$ {command}");
        let output = shell(&format!("exec 2>&1; {command}")).output()?;
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        Ok(Outcome { printed, is_success: output.status.success() })
    }
}

struct Outcome {
    printed: String,
    is_success: bool,
}

fn matches(expected: &[&str], lines: &[&str]) -> bool {
    match expected.split_first() {
        None => lines.is_empty(),
        Some((&"…", rest)) => (0..=lines.len()).any(|skipped| matches(rest, &lines[skipped..])),
        Some((first, rest)) => {
            lines.first().is_some_and(|line| is_like(first, line)) && matches(rest, &lines[1..])
        }
    }
}

/// Returns `true` if `line` matches the pattern `expected`, in which `…` matches any text.
fn is_like(expected: &str, line: &str) -> bool {
    match expected.split_once('…') {
        None => expected == line,
        Some((before, after)) => line.strip_prefix(before).is_some_and(|rest| {
            rest.char_indices().map(|(at, _)| at).chain([rest.len()]).any(|at| is_like(after, &rest[at..]))
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ellipsis_matches_any_text() {
        assert!(matches(&["a …", "…", "z"], &["a 1", "x", "y", "z"]));
        assert!(matches(&["a", "…"], &["a"]));
        assert!(!matches(&["a"], &["a", "b"]));
        assert!(!matches(&["…", "b"], &["a"]));
        assert!(is_like("… moves, … left", "3 moves, 2 left") && !is_like("a…b", "a1c"));
    }
}
