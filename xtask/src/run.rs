//! Starting other programs.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, ensure};
use comfy_table::{Table, presets};

/// Among the other packages, xtask and its libraries would get other features than they have now, and be compiled again.
pub(crate) const ALL_BUT_XTASK: [&str; 3] = ["--workspace", "--exclude", "xtask"];

/// The root of the workspace.
pub(crate) fn root() -> PathBuf {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest.parent().unwrap_or(manifest).to_owned()
}

/// Where cargo builds.
pub(crate) fn target() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}

/// A path as an argument.
pub(crate) fn text(path: &Path) -> anyhow::Result<&str> {
    path.to_str().context("a path in UTF-8")
}

/// A process that ends with this value.
pub(crate) struct ChildGuard(pub(crate) Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Cargo in the root, without the variables that describe this program's own package. The build script of `ring` watches those,
/// so every task would compile it again, and all crates above it.
pub(crate) fn cargo_command() -> Command {
    let mut command = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned()));
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in names.filter(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
        command.env_remove(name);
    }
    command.current_dir(root());
    command
}

/// Runs cargo in the root, and fails if it does.
pub(crate) fn cargo(args: &[&str]) -> anyhow::Result<()> {
    cargo_with(args, &[])
}

/// Runs cargo with additional environment variables.
pub(crate) fn cargo_with(args: &[&str], environment: &[(&str, &str)]) -> anyhow::Result<()> {
    println!("$ cargo {}", args.join(" "));
    let mut command = cargo_command();
    command.args(args).envs(environment.iter().copied());
    let status = command.status().context("cannot start cargo")?;
    ensure!(status.success(), "cargo {} failed", args.first().unwrap_or(&""));
    Ok(())
}

/// Whether a program can be started and succeeds. Its output is not shown.
pub(crate) fn succeeds(program: &str, args: &[&str]) -> bool {
    let mut command = Command::new(program);
    command.args(args).current_dir(root()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// Runs a program and returns its standard output.
pub(crate) fn output(program: &str, args: &[&str]) -> anyhow::Result<String> {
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

/// The builds that this process has made.
static BUILT: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Builds a binary and returns its path. An optimized build uses the `dist` profile, as the packages do.
pub(crate) fn build(package: &str, selector: &[&str], is_optimized: bool) -> anyhow::Result<PathBuf> {
    build_as(package, selector, if is_optimized { "dist" } else { "dev" })
}

/// Builds a binary with a profile of `Cargo.toml`.
pub(crate) fn build_as(package: &str, selector: &[&str], profile: &str) -> anyhow::Result<PathBuf> {
    let mut args = vec!["build", "--locked"];
    if profile != "dev" {
        args.extend(["--profile", profile, "--package", package]);
        args.extend(selector);
    } else {
        // Build everything, as the tests do. A single package has other features, so its dependencies would be compiled
        // again.
        args.extend(ALL_BUT_XTASK.into_iter().chain(["--bins", "--examples"]));
    }
    // The programs of a test often come from one build.
    let mut built = BUILT.lock().unwrap_or_else(PoisonError::into_inner);
    let command = args.join(" ");
    if !built.contains(&command) {
        cargo(&args)?;
        built.push(command);
    }
    let profile = target().join(if profile == "dev" { "debug" } else { profile });
    Ok(match selector {
        ["--example", name] => profile.join("examples").join(name),
        ["--bin", name] => profile.join(name),
        _ => profile,
    })
}

/// An empty Markdown table.
pub(crate) fn markdown<const N: usize>(header: [&str; N]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::ASCII_MARKDOWN).set_header(header);
    table
}

/// Installs the Debian package that provides `program`, unless `program --version` already succeeds.
pub(crate) fn require_program(program: &str, package: &str) -> anyhow::Result<()> {
    let is_present = || succeeds(program, &["--version"]);
    let install = || succeeds("apt-get", &["update"]) && succeeds("apt-get", &["install", "--yes", package]);
    ensure!(
        is_present() || (install() && is_present()),
        "this test needs {program}; install {package} and run it again"
    );
    Ok(())
}
