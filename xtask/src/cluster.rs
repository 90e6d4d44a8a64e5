//! `cargo xtask cluster`: builds and runs the tests in `crates/node/tests/cluster`.
//!
//! A test that needs third-party programs or parameters is ignored by default. Other options and tasks each select the
//! ignored tests of one module, and pass their parameters in environment variables.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::str::FromStr;

use anyhow::{Context, ensure};
use clap::Args as ClapArgs;

use crate::run::{ALL_BUT_XTASK, CI_PROFILE, build, cargo, cargo_command, output, root, succeeds, text};
use crate::tools;

const CARGO_TEST: [&str; 3] = ["test", "--profile", CI_PROFILE];
/// The prefix of the environment variables of parameters. Variables that start with `GRAMME_` configure nodes.
const PARAMETER_PREFIX: &str = "CLUSTER_TEST_";

/// The name and the value of a parameter of the tests.
pub type Parameter = (&'static str, String);

#[derive(Debug, Default, ClapArgs)]
#[command(group = clap::ArgGroup::new("timed").args(["jepsen", "linearizability"]))]
#[command(group = clap::ArgGroup::new("with_redis").args(["differential", "migration"]))]
pub struct Args {
    /// Test optimized builds (the `dist` profile)
    #[arg(long)]
    release: bool,
    /// Test this `gramme` binary instead of building one
    #[arg(long, value_name = "PROGRAM")]
    binary: Option<PathBuf>,
    /// Run only tests whose name contains NAME
    #[arg(long, value_name = "NAME")]
    only: Option<String>,
    /// Print the names of the tests
    #[arg(long)]
    list: bool,
    /// Run only the Jepsen-style test, which records and checks a client history while nodes are killed,
    /// paused and isolated
    #[arg(long, conflicts_with = "only")]
    jepsen: bool,
    /// Run only the test that checks strict keys for linearizability under kills, pauses, network partitions,
    /// disk loss and rebalancing
    #[arg(long, conflicts_with_all = ["only", "recipes", "differential", "upgrade_from"])]
    linearizability: bool,
    /// Use plain keys instead of strict keys, and succeed only if a history is not linearizable
    #[arg(long, requires = "linearizability")]
    plain: bool,
    /// Duration of the run, in seconds. With --jepsen and an hour or more, no node is killed in the second half,
    /// and memory and disk usage must stop growing
    #[arg(long, requires = "timed", default_value_t = 60)]
    seconds: u64,
    /// Number of nodes
    #[arg(long, requires = "jepsen", default_value_t = 5)]
    nodes: usize,
    /// Storage engine of the nodes
    #[arg(long, requires = "jepsen", default_value = "fjall")]
    engine: String,
    /// Number of recorded client requests per second
    #[arg(long, requires = "jepsen", default_value_t = 200)]
    rate: u32,
    /// File to save the history to
    #[arg(long, requires = "jepsen")]
    history: Option<PathBuf>,
    /// Run only the recipes and the tests of third-party Redis libraries (needs `.ci/setup --all`, and Node.js 26 or
    /// micromamba; downloads packages from PyPI and npm)
    #[arg(long, conflicts_with_all = ["only", "jepsen"])]
    recipes: bool,
    /// Run only the differential test, which compares the replies to random commands and to a corpus of
    /// scripts with those of Redis or Valkey
    #[arg(long, conflicts_with_all = ["only", "jepsen", "recipes", "upgrade_from"])]
    differential: bool,
    /// Run only the migration of many keys from Redis or Valkey to Gramme and back
    #[arg(long, conflicts_with_all = ["only", "jepsen", "linearizability", "recipes", "upgrade_from"])]
    migration: bool,
    /// Run only the backup drill with S3 servers from conda-forge, and measure the size of backups (needs micromamba)
    #[arg(long, conflicts_with_all = ["only", "timed", "recipes", "with_redis", "upgrade_from"])]
    s3: bool,
    /// Redis or Valkey server to compare with (default: redis-server)
    #[arg(long, requires = "with_redis", value_name = "PROGRAM")]
    reference: Option<PathBuf>,
    /// Seed of the random commands (default: a random seed)
    #[arg(long, requires = "differential")]
    seed: Option<u64>,
    /// Number of keys that receive random commands in each version of the protocol (default: 300), or that
    /// are migrated (default: 1,000,000)
    #[arg(long, requires = "with_redis")]
    keys: Option<usize>,
    /// Run only a rolling upgrade from this `gramme` binary, tag or commit, under client load
    #[arg(long, value_name = "PROGRAM|REVISION", conflicts_with_all = ["only", "jepsen"])]
    upgrade_from: Option<String>,
}

impl Args {
    /// Returns the module whose on-demand tests the options select, and adds their parameters to `parameters`.
    fn on_demand(&self, parameters: &mut Vec<Parameter>) -> anyhow::Result<Option<&'static str>> {
        let seconds = ("SECONDS", self.seconds.to_string());
        let keys = |default| ("KEYS", self.keys.unwrap_or(default).to_string());
        Ok(Some(if self.recipes {
            "recipes"
        } else if self.s3 {
            "backup"
        } else if self.differential {
            parameters.extend([self.reference()?, keys(300)]);
            parameters.extend(self.seed.map(|seed| ("SEED", seed.to_string())));
            "redis::differential"
        } else if self.migration {
            parameters.extend([self.reference()?, keys(1_000_000)]);
            "redis::migration"
        } else if self.jepsen {
            parameters.extend([seconds, ("RATE", self.rate.to_string())]);
            parameters.extend([("NODES", self.nodes.to_string()), ("ENGINE", self.engine.clone())]);
            parameters.extend(self.history.as_ref().map(|path| path_parameter("HISTORY", path)).transpose()?);
            "jepsen"
        } else if self.linearizability {
            parameters.extend([seconds, ("PLAIN", self.plain.to_string())]);
            "linearizability"
        } else if let Some(revision) = &self.upgrade_from {
            parameters.push(path_parameter("PREVIOUS", &previous_binary(revision, false)?)?);
            "upgrade"
        } else {
            return Ok(None);
        }))
    }

    /// Returns the arguments that skip the tests which this machine or binary cannot run, and prints the reasons.
    fn unsupported_tests(&self) -> Vec<&'static str> {
        let mut skipped = Vec::new();
        if !succeeds("unshare", &["--map-root-user", "--mount", "mount", "-t", "tmpfs", "none", "/tmp"]) {
            skipped.extend(skip("small_disk::", "this machine does not allow mounting a tmpfs"));
        }
        if !succeeds("unshare", &["--map-root-user", "--root=/", "true"]) {
            skipped.extend(skip(
                "containers::",
                "this machine does not allow changing a process's root directory",
            ));
        }
        if self.release || self.binary.is_some() {
            skipped
                .extend(skip("rolling_upgrade_enables", "optimized builds lack the test-only next version"));
        }
        skipped
    }

    /// Returns the parameter that locates the Redis or Valkey server.
    fn reference(&self) -> anyhow::Result<Parameter> {
        let program = self.reference.clone().map_or_else(tools::redis_server, Ok)?;
        match text(&program)? {
            // The tests run in another directory.
            path if path.contains('/') => path_parameter("REFERENCE", &program),
            name => Ok(("REFERENCE", name.to_owned())),
        }
    }

    /// Builds the programs that the tests run, and returns the parameters that locate them.
    fn build_programs(&self) -> anyhow::Result<Vec<Parameter>> {
        let mut parameters = Vec::new();
        if let Some(binary) = &self.binary {
            let binary = binary.canonicalize()?;
            parameters.push(path_parameter("BINARY", &binary)?);
            if !output("ldd", &[text(&binary)?]).is_ok_and(|libraries| libraries.contains("=>")) {
                println!(
                    "nodes with disk faults run the test build, because a static binary ignores LD_PRELOAD"
                );
                let dynamic = build("gramme-node", &["--bin", "gramme"], false)?;
                parameters.push(path_parameter("DYNAMIC_BINARY", &dynamic)?);
            }
        } else if self.release {
            parameters.push(path_parameter("BINARY", &build("gramme-node", &["--bin", "gramme"], true)?)?);
        }
        build("gramme-client", &["--example", "files"], self.release)?;
        build("gramme-client", &["--example", "cart"], self.release)?;
        build("gramme-benchmarks", &["--bin", "gramme-benchmarks"], false)?;
        let sim = build("gramme-sim", &["--bin", "gramme-sim"], self.release)?;
        parameters.push(path_parameter("EXAMPLES", &sim.with_file_name("examples"))?);
        Ok(parameters)
    }
}

pub fn run(args: &Args) -> anyhow::Result<()> {
    let mut parameters = args.build_programs()?;
    let only = args.only.as_ref().map(|name| name.replace('-', "_"));
    let mut filter = Vec::from_iter(only.as_deref());
    let ignored = list(&["--ignored"])?;
    let mut names = list(&filter)?;
    names.retain(|name| !ignored.contains(name));
    ensure!(!names.is_empty(), "these tests run only on demand; see `cargo xtask cluster --help`");
    if args.list {
        println!("{}", names.join("\n"));
        return Ok(());
    }
    if let Some(module) = args.on_demand(&mut parameters)? {
        return run_on_demand(module, &parameters);
    }
    if only.is_some() {
        parameters.push(("LONG", true.to_string()));
    } else {
        filter.extend(args.unsupported_tests());
    }
    if succeeds("cargo", &["nextest", "--version"]) {
        tools::run(
            test_command(
                &["nextest", "run", "--profile", "cluster", "--cargo-profile", CI_PROFILE],
                &parameters,
            )
            .args(filter),
        )
    } else {
        tools::run(test_command(&CARGO_TEST, &parameters).args(filter).arg("--test-threads=3"))
    }
}

/// Runs the same tests as `cargo xtask cluster --binary`.
pub(crate) fn run_with_binary(binary: PathBuf) -> anyhow::Result<()> {
    run(&Args { binary: Some(binary), ..Args::default() })
}

/// Returns the arguments that skip the tests whose name contains `name`, so that they are not reported as passed.
fn skip(name: &'static str, reason: &str) -> [&'static str; 2] {
    println!("skipping the tests `{name}`, because {reason}");
    ["--skip", name]
}

/// Runs the ignored tests of `module`.
pub fn run_on_demand(module: &str, parameters: &[Parameter]) -> anyhow::Result<()> {
    let prefix = format!("{module}::");
    let mut filter = vec!["--ignored", &prefix];
    if module == "recipes" && std::env::var_os("JEDIS_CLASSPATH").is_none() {
        filter.extend(skip("::jedis", "JEDIS_CLASSPATH is not set"));
    }
    run_tests(&filter, parameters)
}

/// Runs the tests that the arguments in `filter` select, one at a time and with their output.
pub(crate) fn run_tests(filter: &[&str], parameters: &[Parameter]) -> anyhow::Result<()> {
    list(filter)?;
    let mut command = test_command(&CARGO_TEST, parameters);
    command.env("PATH", tools::path_with_nodejs()?);
    tools::run(command.args(["--nocapture", "--test-threads=1"]).args(filter))
}

/// Returns a parameter whose value is the absolute form of `path`.
pub fn path_parameter(name: &'static str, path: &Path) -> anyhow::Result<Parameter> {
    Ok((name, text(&std::path::absolute(path)?)?.to_owned()))
}

/// Returns a parameter that `cargo xtask` has passed to the calling test. Fails if it is missing or malformed.
pub fn parameter<T: FromStr>(name: &str) -> anyhow::Result<T> {
    let variable = format!("{PARAMETER_PREFIX}{name}");
    let value = std::env::var(&variable).ok().and_then(|value| value.parse().ok());
    value.with_context(|| format!("{variable} is missing or malformed; run this test with `cargo xtask`"))
}

/// Returns a cargo command that ends with `--`, so that further arguments go to the test runner.
fn test_command(runner: &[&str], parameters: &[Parameter]) -> std::process::Command {
    let mut command = cargo_command();
    // Selecting only one package would enable different features and recompile its dependencies.
    command.args(runner).args(ALL_BUT_XTASK).args(["--locked", "--test", "cluster", "--"]);
    command.envs(parameters.iter().map(|(name, value)| (format!("{PARAMETER_PREFIX}{name}"), value)));
    command
}

/// Builds the tests, and returns the names that `filter` selects. Unlike `cargo test`, fails if there are none.
fn list(filter: &[&str]) -> anyhow::Result<Vec<String>> {
    let listed =
        test_command(&CARGO_TEST, &[]).arg("--list").args(filter).stderr(Stdio::inherit()).output()?;
    ensure!(listed.status.success(), "cannot build the cluster tests");
    let listed = String::from_utf8(listed.stdout)?;
    let names: Vec<_> =
        listed.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect();
    ensure!(!names.is_empty(), "no test matches; `cargo xtask cluster --list` prints the names");
    Ok(names)
}

/// Returns the path of the binary to upgrade from. If `revision` is not a file, it is a tag or commit, which is
/// built in a separate target directory so that the artifacts of the two versions do not mix.
pub fn previous_binary(revision: &str, is_release: bool) -> anyhow::Result<PathBuf> {
    if Path::new(revision).is_file() {
        return Ok(std::path::absolute(revision)?);
    }
    let directory = root().join("target/upgrade");
    let source = directory.join("source");
    let target = directory.join("target");
    let known = directory.join("revision");
    let commit = output("git", &["rev-parse", "--verify", &format!("{revision}^{{commit}}")])?;
    if std::fs::read_to_string(&known).ok().as_ref() != Some(&commit) {
        extract(&commit, &directory, &source)?;
        std::fs::write(known, &commit)?;
    }
    let manifest = source.join("Cargo.toml");
    // The profile `dev` has the shortest build.
    let (profile, output_directory) = if is_release { ("release", "release") } else { ("dev", "debug") };
    let build_args = ["--profile", profile, "--package", "gramme-node", "--bin", "gramme"];
    cargo(
        &[
            &["build", "--locked", "--target-dir", text(&target)?, "--manifest-path", text(&manifest)?],
            &build_args[..],
        ]
        .concat(),
    )?;
    Ok(target.join(output_directory).join("gramme"))
}

fn extract(commit: &str, directory: &Path, source: &Path) -> anyhow::Result<()> {
    if source.exists() {
        std::fs::remove_dir_all(source)?;
    }
    std::fs::create_dir_all(source)?;
    let archive = directory.join("source.tar");
    output("git", &["archive", "--output", text(&archive)?, commit.trim()])?;
    // Set the modification times to the current time, so that cargo does not reuse the build of another
    // version.
    output("tar", &["--touch", "-xf", text(&archive)?, "-C", text(source)?]).map(drop)
}
