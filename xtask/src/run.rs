//! Helpers for running cargo and other subprocesses.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, ensure};
use comfy_table::{Table, presets};

/// The cargo arguments that select every workspace package except xtask.
///
/// Building xtask together with the other packages would change the features of its dependencies and
/// recompile them.
pub const ALL_BUT_XTASK: [&str; 3] = ["--workspace", "--exclude", "xtask"];

/// The profile of `.ci/profile.toml`, which optimizes the crates in which long tests spend their time.
pub const CI_PROFILE: &str = "ci";

/// Returns the root directory of the workspace.
pub fn root() -> PathBuf {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest.parent().unwrap_or(manifest).to_owned()
}

/// Returns cargo's target directory.
pub fn target() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}

/// Converts a path to a string for use as a command-line argument. Fails if the path is not UTF-8.
pub fn text(path: &Path) -> anyhow::Result<&str> {
    path.to_str().context("the path is not valid UTF-8")
}

/// A child process that is killed on drop.
pub struct ChildGuard(pub Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns a cargo command that runs in the workspace root.
pub fn cargo_command() -> Command {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let mut command = without_package_variables(Command::new(cargo));
    command.current_dir(root());
    command
}

/// Removes the environment variables that describe the xtask package from a command that runs cargo.
///
/// The build script of the `ring` dependency watches those variables. If they were inherited, every task
/// would recompile it and all its dependents.
pub fn without_package_variables(mut command: Command) -> Command {
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in names.filter(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
        command.env_remove(name);
    }
    command
}

/// Runs cargo in the workspace root. Fails if cargo exits with an error.
pub fn cargo(args: &[&str]) -> anyhow::Result<()> {
    cargo_with(args, &[])
}

/// Runs cargo with additional environment variables.
pub fn cargo_with(args: &[&str], environment: &[(&str, &str)]) -> anyhow::Result<()> {
    println!("$ cargo {}", args.join(" "));
    let mut command = cargo_command();
    command.args(args).envs(environment.iter().copied());
    let status = command.status().context("cannot start cargo")?;
    ensure!(status.success(), "cargo {} failed", args.first().unwrap_or(&""));
    Ok(())
}

/// Returns `true` if a program starts and exits successfully. Its output is discarded.
pub fn succeeds(program: &str, args: &[&str]) -> bool {
    let mut command = Command::new(program);
    command.args(args).current_dir(root()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// Runs a program and returns its standard output.
pub fn output(program: &str, args: &[&str]) -> anyhow::Result<String> {
    let output = Command::new(program).args(args).current_dir(root()).output();
    let output = output.with_context(|| format!("cannot start {program}"))?;
    ensure!(
        output.status.success(),
        "{program} {} failed: {}",
        args.join(" "),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// The cargo build commands that this process has already run.
static BUILT: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Builds a binary and returns its path. An optimized build uses the `dist` profile, as the packages do.
pub fn build(package: &str, selector: &[&str], is_optimized: bool) -> anyhow::Result<PathBuf> {
    build_as(package, selector, if is_optimized { "dist" } else { CI_PROFILE })
}

/// Builds a binary with the given cargo profile and returns its path.
pub fn build_as(package: &str, selector: &[&str], profile: &str) -> anyhow::Result<PathBuf> {
    let mut args = vec!["build", "--locked", "--profile", profile];
    if profile != CI_PROFILE {
        args.extend(["--package", package]);
        args.extend(selector);
    } else {
        // Build the whole workspace, as the tests do. Building a single package would enable different
        // features and recompile its dependencies.
        args.extend(ALL_BUT_XTASK.into_iter().chain(["--bins", "--examples"]));
    }
    // One build often produces several of the binaries that a test needs.
    let mut built = BUILT.lock().unwrap_or_else(PoisonError::into_inner);
    let command = args.join(" ");
    if !built.contains(&command) {
        cargo(&args)?;
        built.push(command);
    }
    let profile = target().join(profile);
    Ok(match selector {
        ["--example", name] => profile.join("examples").join(name),
        ["--bin", name] => profile.join(name),
        _ => profile,
    })
}

/// Returns an empty Markdown table with the given header.
pub fn markdown<const N: usize>(header: [&str; N]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN).set_header(header);
    table
}

/// Fails unless `program --version` succeeds, and names the Debian package that provides the program.
pub fn require_program(program: &str, package: &str) -> anyhow::Result<()> {
    require_packages(program, &[package], || succeeds(program, &["--version"]))
}

/// Fails unless `is_present` returns `true`, and names the Debian packages that provide `what`.
pub fn require_packages(
    what: &str,
    packages: &[&str],
    is_present: impl FnOnce() -> bool,
) -> anyhow::Result<()> {
    ensure!(
        is_present(),
        "this task needs {what}; install {}, or run `.ci/setup --all` to install the packages of all tasks",
        packages.join(" ")
    );
    Ok(())
}
