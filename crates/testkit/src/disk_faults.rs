//! Injects disk errors and delays into nodes, with the `LD_PRELOAD` library in `disk.c`.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use tempfile::TempDir;
use xtask::cluster::parameter;
use xtask::run::{output, root};

use crate::TestCluster;
use crate::programs::text;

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
        let library = temporary.path().join("disk.so");
        let switch = temporary.path().join("switch");
        compile_library("crates/testkit/src/disk.c", &library)?;
        Ok(Self { library, switch, _temporary: temporary })
    }

    /// Starts a stopped node with the shim and further arguments.
    pub fn restart(&self, cluster: &mut TestCluster, at: usize, args: &[&str]) -> anyhow::Result<()> {
        let library = text(&self.library);
        let switch = text(&self.switch);
        // A static binary cannot load the library, so `cargo xtask cluster` provides a substitute.
        let program: PathBuf = parameter("DYNAMIC_BINARY").unwrap_or_else(|_| cluster.options.gramme.clone());
        cluster.restart_with_environment(
            at,
            &program,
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
        let name = file.file_name().context("no file name")?.display();
        let inode = fs::metadata(file)?.ino();
        self.break_disk(&format!("read {inode} {} {} /{name}", bytes.start, bytes.end))
    }

    /// Delays each sync and each read in the data directories of all nodes that have the shim, until
    /// [`Self::repair_disk`]. [`Duration::MAX`] makes the calls hang.
    pub fn delay(&self, sync: Duration, read: Duration) -> anyhow::Result<()> {
        self.delay_files("/data/", sync, read)
    }

    /// Delays each sync and each read in the files whose path contains `part`, which must have no spaces.
    pub fn delay_files(&self, part: &str, sync: Duration, read: Duration) -> anyhow::Result<()> {
        for call in ["sync", "read"] {
            // The file exists only if an earlier fault has delayed such a call.
            let _ = fs::remove_file(self.switch.with_extension(call));
        }
        let [sync, read] = [sync, read].map(|delay| u64::try_from(delay.as_micros()).unwrap_or(u64::MAX));
        self.break_disk(&format!("delay {sync} {read} {part}"))
    }

    /// Returns `true` if the latest delay has affected a sync.
    pub fn has_delayed_sync(&self) -> bool {
        self.switch.with_extension("sync").exists()
    }

    /// Returns `true` if the latest delay has affected a read. A node does not read the rows that it has in memory.
    pub fn has_delayed_read(&self) -> bool {
        self.switch.with_extension("read").exists()
    }

    /// Ends the fault, and releases the calls that are waiting.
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
    files_below(&store.join("engine/tables"), &mut tables)?;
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
