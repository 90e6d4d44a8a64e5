//! The simulated properties of the machines: their clocks, their network, and a replacement disk.

use std::convert::Infallible;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use gramme_testkit::disk_faults::compile_library;
use gramme_testkit::programs::text;
use xtask::run::output;

/// The environment variable that names the state of the library in `host.c`.
const STATE_ENV: &str = "ENDURANCE_HOST";
/// The environment variable that also moves a process's monotonic clock. The test itself measures durations with that clock.
pub(super) const MONOTONIC_ENV: &str = "ENDURANCE_HOST_MONOTONIC";

pub(super) struct Host {
    /// The library that this process and all its children load.
    pub(super) library: PathBuf,
    state: File,
    days: u16,
}

impl Host {
    /// Returns the host if this process was started by [`Self::enter`].
    pub(super) fn current() -> anyhow::Result<Option<Self>> {
        let Some(state) = std::env::var_os(STATE_ENV).map(PathBuf::from) else { return Ok(None) };
        let library = state.with_extension("so");
        Ok(Some(Self { library, state: File::options().write(true).open(state)?, days: 0 }))
    }

    /// Runs this program again with `args`, as root and with the library. It gets its own mount namespace, so that its
    /// mounts end with it.
    pub(super) fn enter(directory: &Path, args: &[String]) -> anyhow::Result<Infallible> {
        let library = directory.join("host.so");
        let state = directory.join("host");
        compile_library("crates/benchmarks/src/endurance/host.c", &library)?;
        fs::write(&state, [0; 6])?;
        let error = Command::new(if rustix::process::geteuid().is_root() { "env" } else { "sudo" })
            .args(["unshare", "--mount", "env"])
            .args([format!("LD_PRELOAD={}", text(&library)), format!("{STATE_ENV}={}", text(&state))])
            .arg(std::env::current_exe()?)
            .args(args)
            .exec();
        Err(error).context("cannot become root, which mounting a disk requires")
    }

    /// Moves all clocks forward.
    pub(super) fn advance_clocks(&mut self, days: u16) -> anyhow::Result<()> {
        self.days += days;
        Ok(self.state.write_all_at(&self.days.to_ne_bytes(), 0)?)
    }

    /// Drops `percent` of the datagrams to and from a UDP port.
    pub(super) fn drop_datagrams(&self, port: u16, percent: u16) -> anyhow::Result<()> {
        Ok(self.state.write_all_at(&[port.to_ne_bytes(), percent.to_ne_bytes()].concat(), 2)?)
    }

    /// Stops dropping datagrams.
    pub(super) fn repair_network(&self) -> anyhow::Result<()> {
        self.drop_datagrams(0, 0)
    }
}

/// Mounts an empty ext4 file system of `bytes` bytes on the directory `at`.
pub(super) fn mount_disk(at: &Path, bytes: u64) -> anyhow::Result<()> {
    let image = at.with_extension("img");
    File::create(&image)?.set_len(bytes)?;
    // The nodes run as root, so reserved blocks would be available to them although they are not reported as free.
    output("mkfs.ext4", &["-q", "-m", "0", &text(&image)])?;
    fs::create_dir_all(at)?;
    // Without direct I/O, every block would be cached twice, and each sync would wait for all other writes to the image.
    let device = output("losetup", &["--find", "--show", "--direct-io=on", &text(&image)])?;
    let mounted = output("mount", &[device.trim(), &text(at)]);
    // A mounted device is detached when it is unmounted.
    output("losetup", &["--detach", device.trim()])?;
    mounted.map(drop)
}

/// Allocates all free space of a file system to the new file `filler`.
pub(super) fn fill_disk(filler: &Path) -> anyhow::Result<()> {
    let file = File::create(filler)?;
    let space = rustix::fs::fstatvfs(&file)?;
    // A failed call keeps what it has allocated.
    match rustix::fs::fallocate(
        &file,
        rustix::fs::FallocateFlags::empty(),
        0,
        space.f_blocks * space.f_frsize,
    ) {
        Err(rustix::io::Errno::NOSPC) => Ok(()),
        other => anyhow::bail!("the disk did not fill up: {other:?}"),
    }
}
