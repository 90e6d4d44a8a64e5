//! Compiles the binary and packs it into the Python wheel `gramme-node`.
//!
//! maturin cannot pack a binary that something else has built, so it is the only compiler driver, and the other
//! artifacts take their binary from the wheel. It cross-compiles with cargo-zigbuild, which it contains, and
//! also writes the SBOM that the `licenses` module filters and extends.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde_json::json;

use super::files::{NOTICES, copy, names, template, unpack};
use super::{LICENSES, Release, Target};
use crate::run::{output, root, succeeds, target as target_dir, text};
use crate::tools::{self, Tool};

pub(super) const MATURIN: Tool =
    Tool::Python { program: "maturin", requirements: &["maturin==1.17.1", "ziglang==0.17.1"] };
pub(super) const WHEEL: Tool = Tool::Python { program: "wheel", requirements: &["wheel==0.48.0"] };

/// The paths of the files of an extracted wheel.
pub(super) struct Contents {
    pub(super) binary: PathBuf,
    pub(super) notices: PathBuf,
    pub(super) sbom: PathBuf,
}

/// The source of a target's standard library.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StandardLibrary {
    Installed,
    /// It is compiled from the `rust-src` component, which is an unstable feature of cargo.
    FromSource,
}

/// Installs the target's standard library with rustup, or falls back to compiling it.
pub(super) fn standard_library(target: Target) -> anyhow::Result<StandardLibrary> {
    let triple = target.triple();
    let rustlib = rustlib()?;
    if rustlib.join(triple).join("lib").is_dir() || succeeds("rustup", &["target", "add", triple]) {
        return Ok(StandardLibrary::Installed);
    }
    ensure!(
        rustlib.join("src/rust/library").is_dir(),
        "`rustup target add {triple}` failed; install that target or the toolchain's rust-src component"
    );
    println!("`rustup target add {triple}` failed, so the standard library is compiled from source");
    Ok(StandardLibrary::FromSource)
}

/// Returns the directory of the toolchain's standard libraries and their source.
fn rustlib() -> anyhow::Result<PathBuf> {
    Ok(Path::new(output("rustc", &["--print", "sysroot"])?.trim()).join("lib/rustlib"))
}

/// Builds the target's wheel.
pub(super) fn make(release: &Release, target: Target, library: StandardLibrary) -> anyhow::Result<()> {
    let project = release.work.join(format!("wheel-{}", target.triple()));
    // The links in the project's README are relative, so they would not work in the package index.
    copy(&template("wheel.md"), &project.join("README.md"))?;
    for name in LICENSES {
        copy(&release.docs().join(name), &project.join(name))?;
    }
    // A JSON string is also a TOML string.
    let urls = release.homepage.as_ref().map(|url| format!("Homepage = {}", json!(url)));
    let settings = fs::read_to_string(template("pyproject.toml"))?
        .replace("@URLS@", &urls.unwrap_or_default())
        .replace("@MANIFEST@", &json!(text(&root().join("crates/node/Cargo.toml"))?).to_string());
    fs::write(project.join("pyproject.toml"), settings)?;
    let mut maturin = MATURIN.command()?;
    maturin.current_dir(&project);
    maturin.args(["build", "--locked", "--profile", "dist", "--target", target.triple()]);
    maturin.arg("--target-dir").arg(root().join(target_dir())).arg("--out").arg(&release.artifacts);
    // Cargo looks for this file above its working directory, which may be behind a symbolic link.
    maturin.arg("--config").arg(root().join(".cargo/config.toml"));
    // Panic messages contain source paths, so they are remapped. Setting the flags here also overrides those of the
    // builder, such as `-C target-cpu=native`.
    let mut flags =
        Vec::from(source_directories()?.map(|(path, name)| format!("--remap-path-prefix={path}={name}")));
    if target.is_profiled() {
        // The default scheme writes `::warm_up` as `..warm_up`, and BOLT takes a symbol that contains `.warm` or `.cold`
        // for a fragment of another function.
        flags.push("-Csymbol-mangling-version=v0".to_owned());
    } else {
        maturin.arg("--strip");
    }
    maturin.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
    // Luau's assertions also contain source paths. Zig disables them in optimized builds, but Apple's compiler does not.
    maturin.env("CFLAGS", "-DNDEBUG").env("CXXFLAGS", "-DNDEBUG");
    if target.is_linux() || !target.is_native() {
        maturin.arg("--zig");
    }
    if target.is_linux() {
        // A static binary runs with either C library.
        maturin.args(["--compatibility", "manylinux_2_17", "musllinux_1_1"]);
    }
    if library == StandardLibrary::FromSource {
        maturin.env("RUSTC_BOOTSTRAP", "1").args(["-Z", "build-std"]);
    }
    if target.is_linux() {
        // By default, Zig links a static binary at a fixed address, which the kernel cannot randomize.
        maturin.args(["--", "-C", "link-arg=-pie"]);
        if library == StandardLibrary::FromSource {
            // The C runtime comes from Zig, because only an installed target has its own.
            maturin.args(["-C", "link-self-contained=no"]);
        }
        if target.is_profiled() {
            // BOLT needs symbols and relocations. Zig rejects `--emit-relocs`, but passes the name of the entry point to
            // LLD, which expands `@FILE`. The file contains the default entry point, followed by that option. It also
            // removes `DT_INIT` and `DT_FINI`, which BOLT would use to record the profile, but static musl ignores.
            let entry = format!("link-arg=-Wl,--entry=@{}", text(&template("linker-args"))?);
            maturin.args(["-C", "strip=none", "-C", &entry]);
        }
    }
    tools::run(&mut maturin)
}

/// Returns the directories with the sources of dependencies and of the standard library, each with the name that
/// replaces it in the binary.
fn source_directories() -> anyhow::Result<[(String, &'static str); 2]> {
    let cargo_home = std::env::var("CARGO_HOME").ok().filter(|path| !path.is_empty()).map(PathBuf::from);
    let cargo_home = cargo_home.or_else(|| Some(std::env::home_dir()?.join(".cargo")));
    let registry = cargo_home.context("cannot find Cargo's directory; set CARGO_HOME")?.join("registry/src");
    Ok([(text(&registry)?.to_owned(), "registry"), (text(&rustlib()?.join("src/rust"))?.to_owned(), "rust")])
}

/// Checks that a binary does not reveal where this machine keeps the sources of dependencies.
pub(super) fn check_source_paths(binary: &Path) -> anyhow::Result<()> {
    let bytes = fs::read(binary)?;
    let content = String::from_utf8_lossy(&bytes);
    for (path, _) in source_directories()? {
        ensure!(!content.contains(&path), "{} contains the path {path}", binary.display());
    }
    Ok(())
}

/// Replaces the binary and the SBOM in the target's wheel with the given files.
pub(super) fn replace_contents(
    release: &Release,
    target: Target,
    binary: &Path,
    sbom: &Path,
) -> anyhow::Result<()> {
    let wheel = find(&release.artifacts, target)?;
    let here = tempfile::tempdir()?;
    // Unlike Python's `zipfile`, this tool preserves file modes and updates the wheel's checksums.
    tools::run(WHEEL.command()?.arg("unpack").arg("--dest").arg(here.path()).arg(&wheel))?;
    let files = here.path().join(names(here.path())?.first().context("the wheel is empty")?);
    let contents = locate(&files)?;
    fs::copy(binary, contents.binary)?;
    fs::copy(sbom, contents.sbom)?;
    // The new file name may list the platform tags in another order.
    fs::remove_file(wheel)?;
    let mut pack = WHEEL.command()?;
    // 1980-01-01 is the earliest time that a ZIP file can store.
    pack.env("SOURCE_DATE_EPOCH", "315532800");
    tools::run(pack.arg("pack").arg("--dest-dir").arg(&release.artifacts).arg(files))
}

/// Returns the path of the target's wheel in the directory `artifacts`.
pub(super) fn find(artifacts: &Path, target: Target) -> anyhow::Result<PathBuf> {
    let name = names(artifacts)?.into_iter().find(|name| target.is_wheel(name));
    Ok(artifacts.join(name.with_context(|| format!("there is no wheel for {}", target.triple()))?))
}

/// Extracts the target's wheel from the directory `artifacts`.
pub(super) fn extract(artifacts: &Path, target: Target, into: &Path) -> anyhow::Result<Contents> {
    unpack(&find(artifacts, target)?, into)?;
    locate(into)
}

/// Returns the paths of the files of the wheel that was extracted to `files`.
fn locate(files: &Path) -> anyhow::Result<Contents> {
    // The directories are named after Python's form of the version.
    let directories = names(files)?;
    let directory = |suffix: &str| {
        let name = directories.iter().find(|name| name.ends_with(suffix));
        name.map(|name| files.join(name)).with_context(|| format!("the wheel has no {suffix} directory"))
    };
    let info = directory(".dist-info")?;
    Ok(Contents {
        binary: directory(".data")?.join("scripts/gramme"),
        notices: info.join("licenses").join(NOTICES),
        sbom: info.join("sboms/gramme-node.cyclonedx.json"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_with_a_source_directory_is_rejected() -> anyhow::Result<()> {
        let binary = tempfile::NamedTempFile::new()?;
        for (path, replacement) in source_directories()? {
            for (prefix, is_accepted) in [(path.as_str(), false), (replacement, true)] {
                fs::write(&binary, [b"\xff", prefix.as_bytes(), b"/lib.rs\0"].concat())?;
                assert_eq!(check_source_paths(binary.path()).is_ok(), is_accepted, "{prefix}");
            }
        }
        Ok(())
    }
}
