//! `cargo xtask release --test`: installs and runs the finished artifacts.
//!
//! The cluster tests cover the behavior of the test build. These tests look for faults of the packaging and of
//! cross-compilation. A Linux binary for another CPU runs under QEMU's user-mode emulation. The steps that start
//! nodes are tests in `crates/node/tests/cluster`. A binary that BOLT has rewritten must also pass the cluster tests.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};

use super::files::{NOTICES, names, sha256, unpack};
use super::{CHECKSUMS, Target, checksums, image, wheel};
use crate::cluster::{self, path_parameter, run_on_demand, run_tests};
use crate::run::{output, text};
use crate::tools::{self, Tool};

const UVX: Tool = Tool::Python { program: "uvx", requirements: &["uv==0.13.15"] };
const LINTIAN: Tool = Tool::Debian { program: "lintian", package: "lintian" };

pub(super) fn run(artifacts: &Path, targets: &[Target]) -> anyhow::Result<()> {
    let recorded = fs::read_to_string(artifacts.join(CHECKSUMS)).with_context(|| {
        format!("{} has no release; run `cargo xtask release` first", artifacts.display())
    })?;
    ensure!(recorded == checksums(artifacts)?, "{CHECKSUMS} does not match the files");
    check_contents(artifacts, targets)?;
    for &target in targets {
        let triple = target.triple();
        let is_linux = target.is_linux() && cfg!(target_os = "linux");
        if !is_linux && !target.is_native() {
            println!("not running {triple}, because this machine has another operating system");
            continue;
        }
        test_archive(artifacts, target).with_context(|| format!("the archive of {triple} failed"))?;
        if target.is_native() {
            test_wheel(artifacts, target).with_context(|| format!("the wheel of {triple} failed"))?;
        }
        if is_linux {
            test_deb(artifacts, target).with_context(|| format!("the Debian package of {triple} failed"))?;
        }
        if is_linux && target.is_native() {
            let image = path_parameter("IMAGE", &artifacts.join(image::archive_name()))?;
            run_tests(&["containers::"], &[image]).context("the image failed")?;
        }
        if target.is_profiled() {
            test_cluster(artifacts, target)
                .with_context(|| format!("the cluster tests of {triple} failed"))?;
        }
        println!("passed: {triple}");
    }
    Ok(())
}

/// Checks that all artifacts of each target contain the same binary and the third-party notices, that the wheel
/// contains the target's SBOM, and that a Linux binary is position-independent.
pub(super) fn check_contents(artifacts: &Path, targets: &[Target]) -> anyhow::Result<()> {
    for &target in targets {
        let here = tempfile::tempdir()?;
        let at = |path: &str| here.path().join(path);
        let wheel = wheel::extract(artifacts, target, &at("wheel"))?;
        let sbom = target.sbom_name();
        ensure!(
            sha256(&wheel.sbom)? == sha256(&artifacts.join(&sbom))?,
            "the wheel's SBOM differs from {sbom}"
        );
        unpack(&artifacts.join(target.archive_name()), here.path())?;
        let archive = at(&target.stem());
        let mut copies = vec![("archive", archive.join("gramme"), archive.join(NOTICES))];
        if target.is_linux() {
            // This field of the ELF header is the file type, and 3 is `ET_DYN`.
            let is_pie = fs::read(&wheel.binary)?.get(16..18) == Some(&[3, 0]);
            ensure!(is_pie, "the binary of {} is not position-independent", target.triple());
            unpack(&artifacts.join(target.deb_name()), &at("Debian package"))?;
            image::extract(&artifacts.join(image::archive_name()), target, &at("image"))?;
            for name in ["Debian package", "image"] {
                let usr = at(name).join("usr");
                copies.push((name, usr.join("bin/gramme"), usr.join("share/doc/gramme").join(NOTICES)));
            }
        }
        let expected = (sha256(&wheel.binary)?, sha256(&wheel.notices)?);
        for (name, binary, notices) in copies {
            ensure!(
                (sha256(&binary)?, sha256(&notices)?) == expected,
                "the {name} and the wheel of {} contain different binaries or notices",
                target.triple()
            );
        }
    }
    Ok(())
}

/// Runs one node from the archive.
fn test_archive(artifacts: &Path, target: Target) -> anyhow::Result<()> {
    let here = tempfile::tempdir()?;
    unpack(&artifacts.join(target.archive_name()), here.path())?;
    let files = here.path().join(target.stem());
    for file in ["completions/gramme.bash", "man/gramme.1", "man/gramme-plan.1", "LICENSE-MIT"] {
        ensure!(files.join(file).metadata().is_ok_and(|file| file.len() > 500), "{file} is missing");
    }
    let mut parameters = vec![path_parameter("BINARY", &files.join("gramme"))?];
    if !target.is_native() {
        let qemu = if target == Target::LinuxAmd64 { "qemu-x86_64" } else { "qemu-aarch64" };
        Tool::Debian { program: qemu, package: "qemu-user" }.install()?;
        parameters.push(("EMULATOR", qemu.to_owned()));
    }
    run_on_demand("archive", &parameters)
}

/// Runs the cluster tests with the binary from the archive.
fn test_cluster(artifacts: &Path, target: Target) -> anyhow::Result<()> {
    let here = tempfile::tempdir()?;
    unpack(&artifacts.join(target.archive_name()), here.path())?;
    cluster::run_with_binary(here.path().join(target.stem()).join("gramme"))
}

fn test_wheel(artifacts: &Path, target: Target) -> anyhow::Result<()> {
    let wheel = path_parameter("WHEEL", &wheel::find(artifacts, target)?)?;
    run_on_demand("wheel", &[wheel, path_parameter("UVX", &UVX.install()?)?])
}

/// Returns a command that fails if lintian finds an error in a Debian package.
pub fn lintian(package: &Path) -> anyhow::Result<Command> {
    let mut command = LINTIAN.command()?;
    command.args(["--fail-on", "error"]).arg(package);
    Ok(command)
}

/// Checks the Debian package with lintian. If this machine can run it, also runs a cluster from its files.
fn test_deb(artifacts: &Path, target: Target) -> anyhow::Result<()> {
    let package = artifacts.join(target.deb_name());
    tools::run(&mut lintian(&package)?)?;
    let here = tempfile::tempdir()?;
    let control = here.path().join("control");
    output("dpkg-deb", &["--control", text(&package)?, text(&control)?])?;
    let scripts = names(&control)?;
    ensure!(scripts.iter().any(|name| name == "prerm"), "no script stops the service: {scripts:?}");
    let conffiles = fs::read_to_string(control.join("conffiles"))?;
    ensure!(conffiles.trim() == "/etc/gramme/gramme.toml", "unexpected conffiles: {conffiles}");
    if !target.is_native() {
        return Ok(());
    }
    unpack(&package, here.path())?;
    run_on_demand("packages", &[path_parameter("PACKAGE", here.path())?])
}
