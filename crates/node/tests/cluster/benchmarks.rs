//! Checks that `cargo xtask bench commands` covers every command in a node's reply to `COMMAND LIST`, and that its loads work.

use std::process::Command;

use anyhow::ensure;
use gramme_testkit::programs::{benchmarks, gramme};
use gramme_testkit::supervise;

#[test]
fn every_command_has_working_load() -> anyhow::Result<()> {
    supervise!();
    let status = Command::new(benchmarks())
        .args(["bench", "commands", "--check", "--binary"])
        .arg(gramme())
        .status()?;
    ensure!(status.success(), "`cargo xtask bench commands --check` failed: {status}");
    Ok(())
}
