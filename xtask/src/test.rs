//! `cargo xtask test`: runs the tests of all crates, or of a selected crate or test.

use crate::run::{ALL_BUT_XTASK, CI_PROFILE, cargo, cargo_with, root, succeeds};

/// The variables that select the full sizes of `gramme_base::test_size!` and of property tests.
const FULL_SIZES: [(&str, &str); 2] = [("FULL_TESTS", "1"), ("PROPTEST_CASES", "256")];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Build and test only this crate, for example `replica`
    #[arg(short, long, value_name = "CRATE")]
    package: Option<String>,
    /// Run the tests at their full sizes with an optimized build, and include the slow ones, the examples and xtask
    #[arg(long)]
    full: bool,
    /// Run only tests whose name contains one of these strings
    names: Vec<String>,
    /// Skip tests whose name contains NAME
    #[arg(long, value_name = "NAME")]
    skip: Option<String>,
    /// Arguments for the test runner
    #[arg(last = true)]
    rest: Vec<String>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let package = args.package.as_deref().map(|name| name.trim_start_matches("gramme-"));
    let full_name =
        package.map(|name| if name == "xtask" { name.to_owned() } else { format!("gramme-{name}") });
    let scope = match &full_name {
        Some(name) => vec!["--package", name],
        None if args.full => ALL_BUT_XTASK.to_vec(),
        // The other packages enable further features of dependencies, which would have to be built again.
        None => Vec::new(),
    };
    let profile = if args.full { CI_PROFILE } else { "dev" };
    let environment: &[_] = if args.full { &FULL_SIZES } else { &[] };
    let is_selection = !args.names.is_empty() || !args.rest.is_empty();

    let mut command = if succeeds("cargo", &["nextest", "--version"]) {
        vec!["nextest", "run", "--no-fail-fast", "--locked", "--cargo-profile", profile]
    } else {
        vec!["test", "--tests", "--no-fail-fast", "--locked", "--profile", profile]
    };
    command.extend(&scope);
    command.extend(args.rest.iter().map(String::as_str));
    if !command.contains(&"--") {
        command.push("--");
    }
    command.extend(args.names.iter().map(String::as_str));
    if let Some(name) = &args.skip {
        command.extend(["--skip", name]);
    }
    if args.full {
        command.push("--include-ignored");
    }
    cargo_with(&command, environment)?;

    // The runners above skip doctests.
    let has_library = package.is_none_or(|name| root().join(format!("crates/{name}/src/lib.rs")).is_file());
    if !is_selection && has_library {
        cargo(&[&["test", "--doc", "--locked", "--profile", profile], &scope[..]].concat())?;
    }
    if !is_selection && args.full && package.is_none() {
        cargo(&["test", "--locked", "--package", "xtask"])?;
    }
    Ok(())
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
    cargo(&[&["test", "--profile", "soak", "--package", "gramme-storage"][..], &test].concat())
}
