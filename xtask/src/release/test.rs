//! `cargo xtask release --test`: installs and runs the finished artifacts.
//!
//! The cluster tests cover the behavior of the test build. These tests look for faults of the packaging and of
//! cross-compilation. A Linux binary for another CPU runs under QEMU's user-mode emulation.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, ensure};
use rustix::process::Signal;
use serde_json::Value;

use super::files::{NOTICES, VERSION, names, sha256, unpack};
use super::{CHECKSUMS, Target, checksums, image, wheel};
use crate::cluster::dev::{send, wait_for};
use crate::cluster::ports::free_port;
use crate::cluster::redis::raw::RawClient;
use crate::cluster::{containers, packages};
use crate::run::{ChildGuard, output, text};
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
        let (triple, is_linux) = (target.triple(), target.is_linux() && cfg!(target_os = "linux"));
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
            containers::test(&artifacts.join(image::archive_name())).context("the image failed")?;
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
///
/// This does not use `gramme dev`, because an emulated process can start its own binary only if QEMU is
/// registered with the kernel.
fn test_archive(artifacts: &Path, target: Target) -> anyhow::Result<()> {
    let here = tempfile::tempdir()?;
    unpack(&artifacts.join(target.archive_name()), here.path())?;
    let files = here.path().join(target.stem());
    for file in ["completions/gramme.bash", "man/gramme.1", "man/gramme-plan.1", "LICENSE-MIT"] {
        ensure!(files.join(file).metadata().is_ok_and(|file| file.len() > 500), "{file} is missing");
    }
    let mut program = vec![files.join("gramme")];
    if !target.is_native() {
        let qemu = if target == Target::LinuxAmd64 { "qemu-x86_64" } else { "qemu-aarch64" };
        program.insert(0, Tool::Debian { program: qemu, package: "qemu-user" }.install()?);
    }
    let gramme = |args: &[&str]| {
        let mut command = Command::new(&program[0]);
        command.args(&program[1..]).args(args).current_dir(here.path()).env_clear().stdin(Stdio::null());
        command
    };
    let version = String::from_utf8(gramme(&["--version"]).output()?.stdout)?;
    ensure!(
        version.starts_with(&format!("gramme {VERSION} (")),
        "'{version}' lacks this version or a commit"
    );
    let (http, quic, redis) = (free_port()?, free_port()?, format!("127.0.0.1:{}", free_port()?));
    let config = format!(
        "http_addr = \"127.0.0.1:{http}\"\nquic_addr = \"127.0.0.1:{quic}\"\nredis_addr = \"{redis}\"\n"
    );
    fs::write(here.path().join("gramme.toml"), config)?;
    tools::run(gramme(&["init"]).stdout(Stdio::null()))?;
    let log = here.path().join("log");
    let _node = ChildGuard(gramme(&["node"]).stderr(fs::File::create(&log)?).spawn()?);
    let check = || {
        let status = ["status", "--ready", "--config", "gramme.toml"];
        wait_for("the node is ready", || gramme(&status).output().is_ok_and(|done| done.status.success()))?;
        let mut client = RawClient::connect(&redis)?;
        client.expect("INCR visits", ":1|")?;
        // A Lua error is a C++ exception, so this fails if the binary was linked with the wrong unwinder.
        client.expect("EVAL error('expected') 0", "-")?;
        client.expect("EVAL return_SP_6*7 0", ":42|")
    };
    check().with_context(|| fs::read_to_string(&log).unwrap_or_default())
}

/// Installs the wheel with an empty cache and an empty `PATH`, starts `gramme dev`, and prints the time until
/// it answers a Redis command.
fn test_wheel(artifacts: &Path, target: Target) -> anyhow::Result<()> {
    let here = tempfile::tempdir()?;
    let (wheel, directory) = (wheel::find(artifacts, target)?, here.path().join("cluster"));
    let mut uvx = Command::new(UVX.install()?);
    uvx.env_clear().env("HOME", here.path()).env("PATH", here.path()).current_dir(here.path());
    uvx.arg("--offline").arg("--python").arg(tools::python()?).arg("--from").arg(wheel);
    uvx.args(["gramme", "dev", "--dir"]).arg(&directory).stdin(Stdio::null());
    let is_default_port_free = TcpListener::bind("127.0.0.1:6379").is_ok();
    let started_at = Instant::now();
    let mut dev = uvx.spawn()?;
    let check = || -> anyhow::Result<()> {
        let file = directory.join("cluster.json");
        wait_for("gramme dev is ready", || file.exists())?;
        let cluster: Value = serde_json::from_slice(&fs::read(&file)?)?;
        ensure!(cluster["nodes"].as_array().map(Vec::len) == Some(3), "expected three nodes: {cluster}");
        let redis = cluster["nodes"][0]["redis"].as_str().context("the first node has no Redis address")?;
        ensure!(
            !is_default_port_free || redis.ends_with(":6379"),
            "port 6379 is free, but Redis is on {redis}"
        );
        RawClient::connect(redis)?.expect("INCR visits", ":1|")?;
        println!("the wheel answered INCR {:.1?} after its installation started", started_at.elapsed());
        Ok(())
    };
    let result = check();
    // uvx could not forward SIGKILL to the cluster.
    send(dev.id(), Signal::TERM)?;
    dev.wait()?;
    result
}

/// Returns a command that fails if lintian finds an error in a Debian package.
pub(crate) fn lintian(package: &Path) -> anyhow::Result<Command> {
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
    let read = |path: &str| fs::read_to_string(here.path().join(path));
    let (unit, config) = (read("usr/lib/systemd/system/gramme.service")?, read("etc/gramme/gramme.toml")?);
    packages::test(&here.path().join("usr/bin/gramme"), &unit, &config)
}
