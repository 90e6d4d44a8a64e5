//! File helpers shared by the package builders.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::Context;

use crate::run::{succeeds, text};

pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Writes a file with the given mode, creating its parent directories.
pub(super) fn put(at: &Path, content: &[u8], mode: u32) -> anyhow::Result<()> {
    fs::create_dir_all(at.parent().context("the path has no parent directory")?)?;
    fs::write(at, content)?;
    Ok(fs::set_permissions(at, fs::Permissions::from_mode(mode))?)
}

/// Copies the `gramme` binary and strips its symbols.
pub(super) fn put_program(gramme: &Path, at: &Path) -> anyhow::Result<()> {
    put(at, &fs::read(gramme)?, 0o755)?;
    // If `strip` fails, the binary is larger but still works.
    succeeds("strip", &[text(at)?]);
    Ok(())
}

/// Returns this machine's CPU architecture, as named in Debian packages and container images.
pub(super) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}
