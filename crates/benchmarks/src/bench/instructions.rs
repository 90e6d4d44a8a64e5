//! Counts the allocations and instructions of a put, a get, a pipeline and an `MGET`, and compares them with the
//! baseline in `docs/benchmarks.md`.
//!
//! Timings on a shared machine are too noisy to reveal a cost that grows by one percent per week. The
//! allocation and instruction counts of the state machines and the wire format are deterministic, so any
//! increase comes from a code change.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use xtask::run::{build, markdown, output, require_program, root};

/// The file that contains the baseline counts.
const BASELINE_FILE: &str = "docs/benchmarks.md";
/// The number of operations in the measured run. A run with zero operations is subtracted to exclude setup
/// costs.
const ITERATIONS: u64 = 200;

/// Allocation and instruction counts, keyed by their row name in the baseline table.
type Counts = BTreeMap<String, u64>;

pub(super) fn run(is_test_build: bool) -> anyhow::Result<()> {
    let path = build("gramme-replica", &["--example", "path"], !is_test_build)?;
    let mut counted = allocations(&path)?;
    if cfg!(target_os = "linux") {
        require_program("valgrind", "valgrind")?;
        counted.extend(instructions(&path, if is_test_build { " in a test build" } else { "" })?);
    } else {
        println!("skipping the instruction counts because they need valgrind on Linux");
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
            above.push(format!("{name}: {count}, baseline {baseline}"));
        }
        table.add_row([name.clone(), count.to_string()]);
    }
    println!("{}", table.trim_fmt());
    ensure!(
        above.is_empty(),
        "counts exceed the baseline in {BASELINE_FILE} by more than 10%:\n  {}",
        above.join("\n  ")
    );
    Ok(())
}

fn allocations(path: &Path) -> anyhow::Result<Counts> {
    let printed = output(&path.to_string_lossy(), &[])?;
    let parse_line = |line: &str| {
        let (operation, count) = line.split_once(' ').context("an output line has no count")?;
        Ok((format!("{operation}, allocations"), count.parse()?))
    };
    printed.lines().map(parse_line).collect()
}

fn instructions(path: &Path, build: &str) -> anyhow::Result<Counts> {
    let mut counts = Counts::new();
    let none = executed(path, "put", 0)?;
    for operation in ["put", "get", "pipeline", "MGET"] {
        let some = executed(path, operation, ITERATIONS)?;
        counts.insert(format!("{operation}, instructions{build}"), some.saturating_sub(none) / ITERATIONS);
    }
    Ok(counts)
}

/// Runs `operation` the given number of times under valgrind, and returns the instruction count of the whole
/// process.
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

/// Parses all Markdown table rows in `text` that consist of a name and a count.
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
        assert!(compare(&counted(1), &Counts::new()).is_err(), "a count without a baseline must fail");
    }
}
