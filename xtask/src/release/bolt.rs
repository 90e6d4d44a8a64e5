//! Reorders the code of a linked binary by a profile, with LLVM's BOLT.
//!
//! A request runs through many functions, none of which dominates, so it is faster if their frequent paths are adjacent
//! in memory. The compiler's profile-guided optimization would need a second build with fat LTO. BOLT instead
//! instruments and rewrites the result of one build.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};

use super::training;
use crate::run::succeeds;
use crate::tools;

/// The optimizer. Version 19 fails on computed gotos, which Luau's interpreter uses.
const BOLT: &str = "/usr/lib/llvm-22/bin/llvm-bolt";
const MERGE_FDATA: &str = "/usr/lib/llvm-22/bin/merge-fdata";
const RUNTIME_LIBRARY: &str = "/usr/lib/llvm-22/lib/libbolt_rt_instr.a";
/// Excludes the handwritten assembly of ring and BLAKE3, which does not follow a compiler's conventions.
const SKIP_ASSEMBLY: &str = "--skip-funcs=ring_core.*,_aesni.*,_?blake3_.*,sha.*_block.*,.*nistz.*";

/// Fails unless the programs that [`optimize`] needs are installed.
pub(super) fn require_tools() -> anyhow::Result<()> {
    ensure!(
        succeeds(BOLT, &["--version"]) && Path::new(RUNTIME_LIBRARY).is_file(),
        "this task needs BOLT 22; install bolt-22 and libbolt-22-dev from Debian or https://apt.llvm.org"
    );
    training::REDIS_BENCHMARK.install().map(drop)
}

/// Replaces `binary`, which must have symbols and relocations, with an optimized and stripped one. The new directory
/// `work` keeps the original as `unoptimized`, for comparisons.
pub(super) fn optimize(binary: &Path, work: &Path) -> anyhow::Result<()> {
    fs::create_dir(work)?;
    let unoptimized = work.join("unoptimized");
    fs::rename(binary, &unoptimized)?;
    let bolt = |output: &Path| {
        let mut command = Command::new(BOLT);
        // Without `--relocs`, missing relocations would silently prevent the reordering of functions.
        command.arg(&unoptimized).args(["--relocs", SKIP_ASSEMBLY, "-o"]).arg(output);
        command
    };

    let instrumented = work.join("instrumented");
    let mut instrument = bolt(&instrumented);
    instrument.args(["--instrument", "--instrumentation-file-append-pid", "--instrumentation-file"]);
    tools::run(instrument.arg(work.join("profile")))?;
    let cluster = work.join("cluster");
    let pids = training::run(&instrumented, &unoptimized, &cluster)
        .with_context(|| format!("the training failed; see the logs in {}", cluster.display()))?;
    let merged = work.join("merged.fdata");
    let mut merge = Command::new(MERGE_FDATA);
    for pid in pids {
        // A process writes its profile when it exits normally.
        let profile = work.join(format!("profile.{pid}.fdata"));
        let is_written = profile.metadata().is_ok_and(|file| file.len() > 0);
        ensure!(is_written, "a node wrote no profile; see the logs in {}", cluster.display());
        merge.arg(profile);
    }
    tools::run(merge.arg("-o").arg(&merged))?;

    let mut rewrite = bolt(binary);
    rewrite.args(["--reorder-blocks=ext-tsp", "--reorder-functions=cdsort"]);
    // Do not add `--split-eh`. With it, a C++ exception can abort a position-independent binary.
    rewrite.args(["--split-functions", "--split-all-cold"]);
    // The original code stays in the file, so only the functions that ran are copied, and without padding.
    rewrite.args(["--lite", "--no-huge-pages"]);
    // GNU strip corrupts BOLT's output. LLVM's moves the program headers to where Linux before 5.18 does not find them.
    rewrite.arg("--remove-symtab");
    tools::run(rewrite.arg("--data").arg(&merged))
}
