//! Injects disk errors into nodes, with the `LD_PRELOAD` library in `disk.c`.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use tempfile::TempDir;
use xtask::run::{output, root};

use crate::TestCluster;
use crate::programs::{gramme, text};

/// The environment variable that names the control file of a [`Shim`].
pub const SWITCH_ENV: &str = "DISK_FAULT_SWITCH";

/// The compiled library, and its control file.
pub struct Shim {
    pub library: PathBuf,
    /// The control file. While it exists, the shim injects the fault named in it.
    pub switch: PathBuf,
    _temporary: TempDir,
}

impl Shim {
    /// Compiles the library.
    pub fn build() -> anyhow::Result<Self> {
        let temporary = tempfile::tempdir()?;
        let (library, switch) = (temporary.path().join("disk.so"), temporary.path().join("switch"));
        compile_library("crates/testkit/src/disk.c", &library)?;
        Ok(Self { library, switch, _temporary: temporary })
    }

    /// Starts a stopped node with the shim and further arguments.
    pub fn restart(&self, cluster: &mut TestCluster, at: usize, args: &[&str]) -> anyhow::Result<()> {
        let (library, switch) = (text(&self.library), text(&self.switch));
        cluster.restart_with_environment(
            at,
            gramme(),
            args,
            &[("LD_PRELOAD", &library), (SWITCH_ENV, &switch)],
        )
    }

    /// Injects one of the faults that `disk.c` lists.
    pub fn break_disk(&self, fault: &str) -> anyhow::Result<()> {
        Ok(fs::write(&self.switch, fault)?)
    }

    /// Makes some bytes of `file` unreadable.
    pub fn break_bytes(&self, file: &Path, bytes: Range<u64>) -> anyhow::Result<()> {
        let (name, inode) = (file.file_name().context("no file name")?.display(), fs::metadata(file)?.ino());
        self.break_disk(&format!("read {inode} {} {} /{name}", bytes.start, bytes.end))
    }

    /// Ends the fault.
    pub fn repair_disk(&self) {
        // The file may not exist.
        let _ = fs::remove_file(&self.switch);
    }
}

/// Compiles a C file, whose path starts at the repository's root, to a shared library.
pub fn compile_library(source: &str, library: &Path) -> anyhow::Result<()> {
    output("cc", &["-shared", "-fPIC", "-O1", "-o", &text(library), &text(&root().join(source)), "-ldl"])
        .map(drop)
}

/// Returns the largest file of the engine in the data directory `store`.
pub fn largest_table(store: &Path) -> anyhow::Result<PathBuf> {
    let mut tables = Vec::new();
    files_below(&store.join("engine/keyspaces"), &mut tables)?;
    tables
        .into_iter()
        .max_by_key(|table| fs::metadata(table).map_or(0, |table| table.len()))
        .context("no tables")
}

/// Appends the paths of all files below `directory` to `files`.
pub fn files_below(directory: &Path, files: &mut Vec<PathBuf>) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() { files_below(&path, files)? } else { files.push(path) }
    }
    Ok(())
}
