//! File helpers shared by the artifact builders.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;

use crate::run::{output, require_program, root, text};

pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The name of the file with the licenses of all third-party code in the binary.
pub(super) const NOTICES: &str = "THIRD-PARTY-NOTICES.txt";
/// The name of GNU tar, whose options for reproducible archives the tar of macOS lacks.
const TAR: &str = if cfg!(target_os = "macos") { "gtar" } else { "tar" };

/// Returns the path of a file in `xtask/package`.
pub(super) fn template(name: &str) -> PathBuf {
    root().join("xtask/package").join(name)
}

/// Writes a file with the given mode, creating its parent directories.
pub(super) fn put(at: &Path, content: &[u8], mode: u32) -> anyhow::Result<()> {
    fs::create_dir_all(at.parent().context("the path has no parent directory")?)?;
    fs::write(at, content)?;
    Ok(fs::set_permissions(at, fs::Permissions::from_mode(mode))?)
}

/// Copies a file or directory to the new path `to`, creating its parent directories.
pub(super) fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(to.parent().context("the path has no parent directory")?)?;
    output("cp", &["-R", text(from)?, text(to)?]).map(drop)
}

/// Creates an empty directory, deleting the output of a previous run, and returns its path.
pub(super) fn empty_dir(path: PathBuf) -> anyhow::Result<PathBuf> {
    match fs::remove_dir_all(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
        _ => fs::create_dir_all(&path)?,
    }
    Ok(path)
}

/// Returns the names of the entries of a directory, in order.
pub(super) fn names(directory: &Path) -> anyhow::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))? {
        names.push(entry?.file_name().display().to_string());
    }
    names.sort();
    Ok(names)
}

/// Returns the SHA-256 digest of a file in hexadecimal.
pub(super) fn sha256(path: &Path) -> anyhow::Result<String> {
    let printed = match cfg!(target_os = "macos") {
        true => output("shasum", &["-a", "256", text(path)?])?,
        false => output("sha256sum", &[text(path)?])?,
    };
    Ok(printed.split(' ').next().context("no digest was printed")?.to_owned())
}

/// Writes a tar archive of entries of `directory`. The same files always produce the same archive.
///
/// `args` holds `--create` or `--append`, other options and the entries. Unless the options say otherwise, the
/// entries belong to root and everyone can read them.
pub(super) fn pack(archive: &Path, directory: &Path, args: &[&str]) -> anyhow::Result<()> {
    let fixed =
        ["--sort=name", "--numeric-owner", "--owner=0", "--group=0", "--mode=u=rwX,go=rX", "--mtime=@0"];
    let paths = ["--file", text(archive)?, "--directory", text(directory)?];
    output(TAR, &[&fixed[..], &paths[..], args].concat()).map(drop)
}

/// Extracts a wheel, a Debian package or a tar archive into a directory.
pub(super) fn unpack(archive: &Path, into: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(into)?;
    let file = text(archive)?;
    let into = text(into)?;
    let extracted = match archive.extension().and_then(|extension| extension.to_str()) {
        Some("whl") => {
            require_program("python3", "python3")?;
            output("python3", &["-m", "zipfile", "--extract", file, into])
        }
        Some("deb") => output("dpkg-deb", &["--extract", file, into]),
        _ => output(
            TAR,
            &["--extract", "--no-same-owner", "--preserve-permissions", "--file", file, "-C", into],
        ),
    };
    extracted.map(drop)
}
