//! Counts the allocations and instructions of a put and a get, and compares them with `docs/benchmarks.md`.
//!
//! Times on a shared machine vary, so they never show a cost that grows by one per cent a week. Allocations and instructions
//! of the state machines and the wire format are the same in every run, so an increase is always caused by a change of the
//! code.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};

use crate::run::{build, markdown, output, root, succeeds};

/// The file with the recorded counts.
const BASELINE_FILE: &str = "docs/benchmarks.md";
/// Operations by which the two runs differ whose instructions are compared.
const ITERATIONS: u64 = 1_000;

/// Counts by their names in the table.
type Counts = BTreeMap<String, u64>;

pub(super) fn run(is_test_build: bool) -> anyhow::Result<()> {
    let path = build("gramme-replica", &["--example", "path"], !is_test_build)?;
    let mut counted = allocations(&path)?;
    if succeeds("valgrind", &["--version"]) {
        counted.extend(instructions(&path, if is_test_build { " in a test build" } else { "" })?);
    } else {
        println!("valgrind is not installed: instructions are not counted");
    }
    let text = std::fs::read_to_string(root().join(BASELINE_FILE)).context(BASELINE_FILE)?;
    compare(&counted, &parse_baseline(&text))
}

fn compare(counted: &Counts, baseline: &Counts) -> anyhow::Result<()> {
    let mut table = markdown(["per operation", "count"]);
    let mut above = Vec::new();
    for (name, &count) in counted {
        let baseline = *baseline
            .get(name)
            .with_context(|| format!("{BASELINE_FILE} has no row \"| {name} | COUNT |\""))?;
        if count * 10 > baseline * 11 {
            above.push(format!("{name}: {count} instead of {baseline}"));
        }
        table.add_row([name.clone(), count.to_string()]);
    }
    println!("{}", table.trim_fmt());
    ensure!(above.is_empty(), "more than a tenth above {BASELINE_FILE}:\n  {}", above.join("\n  "));
    Ok(())
}

fn allocations(path: &Path) -> anyhow::Result<Counts> {
    let printed = output(&path.to_string_lossy(), &[])?;
    let parse_line = |line: &str| {
        let (operation, count) = line.split_once(' ').context("a line without a count")?;
        Ok((format!("{operation}, allocations"), count.parse()?))
    };
    printed.lines().map(parse_line).collect()
}

fn instructions(path: &Path, build: &str) -> anyhow::Result<Counts> {
    let mut counts = Counts::new();
    for operation in ["put", "get"] {
        let (none, some) = (executed(path, operation, 0)?, executed(path, operation, ITERATIONS)?);
        counts.insert(format!("{operation}, instructions{build}"), some.saturating_sub(none) / ITERATIONS);
    }
    Ok(counts)
}

/// The instructions of a whole run of the program.
fn executed(path: &Path, operation: &str, times: u64) -> anyhow::Result<u64> {
    let mut command = Command::new("valgrind");
    command.args(["--tool=callgrind", "--callgrind-out-file=/dev/null"]).arg(path);
    let output = command.args([operation, &times.to_string()]).output().context("cannot start valgrind")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "valgrind failed: {stderr}");
    let collected = stderr.lines().find_map(|line| line.split_once("Collected : "));
    let (_, count) = collected.context("valgrind did not print its instruction count")?;
    Ok(count.trim().parse()?)
}

/// The rows of a table that have a name and a count.
fn parse_baseline(text: &str) -> Counts {
    let row = |line: &str| {
        let (name, count) = line.strip_prefix("| ")?.strip_suffix(" |")?.split_once(" | ")?;
        Some((name.trim().to_owned(), count.trim().parse().ok()?))
    };
    text.lines().filter_map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_may_exceed_baseline_by_ten_percent() {
        let baseline = parse_baseline("| per operation | count |\n|---|---|\n| put, allocations | 100   |\n");
        let counted = |count| Counts::from([("put, allocations".to_owned(), count)]);
        assert!(compare(&counted(110), &baseline).is_ok());
        assert!(compare(&counted(111), &baseline).is_err());
        assert!(compare(&counted(1), &Counts::new()).is_err(), "a count that is not recorded");
    }
}
