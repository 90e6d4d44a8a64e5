//! `cargo xtask fuzz`: fuzzes every decoder with libFuzzer, using the flags of `cargo fuzz` on the installed
//! toolchain.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use clap::Args as ClapArgs;

use crate::run::{cargo_command, output, root};

/// The fuzz targets, each with the crate that contains its corpus.
const TARGETS: [(&str, &str); 11] = [
    ("resp", "resp"),
    ("lua", "lua"),
    ("vclock", "vclock"),
    ("object", "object"),
    ("index", "index"),
    ("wire", "wire"),
    ("replica", "replica"),
    ("transport", "transport"),
    ("storage", "storage"),
    ("http", "http"),
    ("config", "config"),
];

/// The compiler flags that enable coverage instrumentation for libFuzzer.
///
/// `max-loads-per-memcmp=0` keeps short comparisons visible. Without it, libFuzzer never finds magic numbers.
const FLAGS: &str = "-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares -Cllvm-args=-sanitizer-coverage-stack-depth \
    -Cllvm-args=-simplifycfg-branch-fold-threshold=0 -Cllvm-args=-max-loads-per-memcmp=0 -Ccodegen-units=1 \
    --cfg fuzzing";

#[derive(Debug, ClapArgs)]
pub(crate) struct Args {
    /// Duration of each target's run, in seconds
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Run only this target
    #[arg(long)]
    only: Option<String>,
    /// Add interesting inputs to the corpora that the tests replay
    #[arg(long)]
    keep: bool,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let version = output("rustc", &["-vV"])?;
    let host = version
        .lines()
        .find_map(|line| line.strip_prefix("host: "))
        .context("rustc -vV printed no host triple")?;
    let target = root().join("target/fuzz");
    build(host, &target)?;
    let crashes = root().join("target/crashes");
    std::fs::create_dir_all(&crashes)?;
    for (name, package) in TARGETS {
        if args.only.as_ref().is_some_and(|only| only != name) {
            continue;
        }
        let program = target.join(host).join("release").join(name);
        let saved_corpus = root().join("crates").join(package).join("tests/corpus").join(name);
        let new_corpus = root().join("target/corpus").join(name);
        std::fs::create_dir_all(&new_corpus)?;
        fuzz(&program, &new_corpus, &saved_corpus, &crashes.join(format!("{name}-")), args.seconds)?;
        if args.keep {
            let mut merge = Command::new(&program);
            merge.args(["-merge=1", "-max_len=512"]).args([&saved_corpus, &new_corpus]).stderr(Stdio::null());
            ensure!(merge.status()?.success(), "{name}: cannot merge the corpora");
        }
    }
    Ok(())
}

fn build(host: &str, target: &Path) -> anyhow::Result<()> {
    let mut command = cargo_command();
    command.args(["build", "--release", "--locked", "--manifest-path", "fuzz/Cargo.toml", "--target", host]);
    command.arg("--target-dir").arg(target).current_dir(root());
    let flags: Vec<_> = FLAGS.split_whitespace().collect();
    command.env("RUSTFLAGS", flags.join(" ")).env_remove("CARGO_ENCODED_RUSTFLAGS");
    ensure!(command.status().context("cannot start cargo")?.success(), "cannot build the fuzz targets");
    Ok(())
}

fn fuzz(
    program: &Path,
    new_corpus: &Path,
    saved_corpus: &Path,
    crashes: &Path,
    seconds: u64,
) -> anyhow::Result<()> {
    let run_output = Command::new(program)
        .arg(format!("-max_total_time={seconds}"))
        .args(["-timeout=10", "-rss_limit_mb=2048", "-max_len=4096", "-print_final_stats=1"])
        .arg(format!("-artifact_prefix={}", crashes.display()))
        .args([new_corpus, saved_corpus])
        .output()
        .with_context(|| format!("cannot start {}", program.display()))?;
    let stderr = String::from_utf8_lossy(&run_output.stderr);
    let runs = stderr.lines().find_map(|line| line.strip_prefix("stat::number_of_executed_units:"));
    println!("{}: {} runs", program.display(), runs.unwrap_or("?").trim());
    ensure!(run_output.status.success(), "{stderr}\nreplay: {} FILE", program.display());
    // Without the coverage flags libFuzzer would run, but find nothing.
    ensure!(stderr.contains("inline 8-bit counters"), "built without coverage: {stderr}");
    Ok(())
}
