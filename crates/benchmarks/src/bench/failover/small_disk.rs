//! Moves a node's store to a small file system of its own, which the benchmark can then fill.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::Context;
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use xtask::run::{output, text};

const MOUNT_OPTIONS: &str = "size=1024m,mode=700";
/// The space that stays free. The node rejects writes that add data, but can still write its own metadata.
const FREE_BYTES: u64 = 20 << 20;
const FILLER: &str = "filler";

/// A tmpfs in the benchmark's mount namespace. It is unmounted on drop.
pub(super) struct SmallDisk {
    store: PathBuf,
}

impl SmallDisk {
    /// Mounts the file system on the store of a stopped node, and copies the store's files to it.
    pub(super) fn mount(store: &Path) -> anyhow::Result<Self> {
        let original = store.with_extension("original");
        fs::rename(store, &original)?;
        fs::create_dir(store)?;
        output("mount", &["-t", "tmpfs", "-o", MOUNT_OPTIONS, "none", text(store)?])?;
        let disk = Self { store: store.to_owned() };
        output("cp", &["-a", text(&original.join("."))?, text(store)?])?;
        fs::remove_dir_all(original)?;
        Ok(disk)
    }

    /// Takes nearly all free space, as another process would. Another call takes the space that the node has freed since.
    pub(super) fn fill(&self) -> anyhow::Result<()> {
        let file = File::options().create(true).append(true).open(self.store.join(FILLER))?;
        let space = fstatvfs(&file)?;
        let bytes = (space.f_bavail * space.f_frsize).saturating_sub(FREE_BYTES);
        if bytes > 0 {
            fallocate(&file, FallocateFlags::empty(), file.metadata()?.len(), bytes)
                .context("cannot fill the disk")?;
        }
        Ok(())
    }

    /// Frees the space that [`Self::fill`] has taken.
    pub(super) fn free(&self) -> anyhow::Result<()> {
        Ok(fs::remove_file(self.store.join(FILLER))?)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The node may still be running. After a failure, the mount ends with the namespace.
        let _ = text(&self.store).and_then(|store| output("umount", &["--lazy", store]));
    }
}
