//! `cargo xtask test`: runs the tests of all crates, or of a selected crate or test.

use crate::run::{ALL_BUT_XTASK, cargo, root, succeeds};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Build and test only this crate, for example `replica`
    #[arg(short, long, value_name = "CRATE")]
    package: Option<String>,
    /// Run only tests whose name contains one of these strings
    names: Vec<String>,
    /// Skip tests whose name contains NAME
    #[arg(long, value_name = "NAME", conflicts_with = "rest")]
    skip: Option<String>,
    /// Arguments for the test runner
    #[arg(last = true)]
    rest: Vec<String>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let package = args.package.as_deref().map(|name| name.trim_start_matches("gramme-"));
    let full_name =
        package.map(|name| if name == "xtask" { name.to_owned() } else { format!("gramme-{name}") });
    let scope = full_name.as_ref().map_or_else(|| ALL_BUT_XTASK.to_vec(), |name| vec!["--package", name]);
    let named: Vec<_> = args.names.iter().chain(&args.rest).map(String::as_str).collect();
    let skipped = args.skip.as_deref().map_or_else(Vec::new, |name| vec!["--", "--skip", name]);
    if package.is_none() {
        println!("Building and running the tests of all crates, which takes many minutes.");
        println!("To test one crate, run for example `cargo xtask test -p ring`.");
    }
    let has_nextest = succeeds("cargo", &["nextest", "--version"]);
    let runner: &[_] = if has_nextest { &["nextest", "run"] } else { &["test", "--all-targets"] };
    let run = |scope: &[&str]| cargo(&[runner, scope, &["--locked"], &named, &skipped].concat());
    // These run first, so that the output does not end with an empty summary if `names` selects none of them.
    if package.is_none() {
        run(&["--package", "xtask", "--no-tests=pass"][..if has_nextest { 3 } else { 2 }])?;
    }
    run(&scope)?;
    // The runners above skip doctests. Run them separately, unless tests were selected by name.
    let has_library = package.is_none_or(|name| root().join(format!("crates/{name}/src/lib.rs")).is_file());
    if named.is_empty() && has_library {
        cargo(&[&["test", "--doc", "--locked"], &scope[..]].concat())
    } else {
        Ok(())
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct SweepArgs {
    #[arg(long, default_value = "fjall", value_parser = ["fjall", "sled"])]
    engine: String,
}

/// Runs the storage crate's fault sweep at every fault point, instead of a sample.
pub(crate) fn sweep(args: &SweepArgs) -> anyhow::Result<()> {
    let engine = format!("env.GRAMME_FULL_SWEEP='{}'", args.engine);
    let test = ["--locked", "--config", &engine, "--test", "sweep", "--", "--nocapture", "store_survives"];
    cargo(&[&["test"], &ALL_BUT_XTASK[..], &test].concat())
}
