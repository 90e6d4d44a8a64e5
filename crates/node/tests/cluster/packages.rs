//! Tests the service of the Debian package by running three nodes with its systemd unit's command and its
//! configuration file. `cargo xtask release --test` repeats the test with the files of the finished package.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use gramme_testkit::ports::free_port;
use gramme_testkit::programs::gramme;
use gramme_testkit::{plan_id, supervise, wait_for};
use xtask::cluster::parameter;
use xtask::run::{ChildGuard, output, root, succeeds, text};

#[test]
fn man_pages_are_generated() -> anyhow::Result<()> {
    supervise!();
    let man = tempfile::tempdir()?;
    output(text(gramme())?, &["man", text(man.path())?])?;
    for page in ["gramme.1", "gramme-plan.1"] {
        ensure!(man.path().join(page).metadata()?.len() > 500, "the man page {page} is too short");
    }
    Ok(())
}

#[test]
fn service_forms_a_cluster() -> anyhow::Result<()> {
    supervise!();
    let read = |name: &str| fs::read_to_string(root().join("xtask/package").join(name));
    test(gramme(), &read("gramme.service")?, &read("gramme.toml")?)
}

#[test]
#[ignore = "run by `cargo xtask release --test`"]
fn packaged_service_forms_a_cluster() -> anyhow::Result<()> {
    supervise!();
    let package: PathBuf = parameter("PACKAGE")?;
    let read = |path: &str| fs::read_to_string(package.join(path));
    let unit = read("usr/lib/systemd/system/gramme.service")?;
    let config = read("etc/gramme/gramme.toml")?;
    test(&package.join("usr/bin/gramme"), &unit, &config)
}

/// Runs a cluster of the binary `gramme`, given the contents of the unit and the configuration file.
fn test(gramme: &Path, unit: &str, packaged_config: &str) -> anyhow::Result<()> {
    let here = tempfile::tempdir()?;
    let gramme = text(gramme)?.to_owned();
    let condition = unit
        .lines()
        .find_map(|line| line.strip_prefix("ConditionPathExists="))
        .context("the systemd unit has no ConditionPathExists")?;
    let start = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart="))
        .context("the systemd unit has no ExecStart")?;
    let mut nodes = Vec::new();
    let mut first: Option<(String, String)> = None;
    for number in 1..=3 {
        let [state, etc] = ["state", "etc"].map(|name| here.path().join(format!("n{number}-{name}")));
        fs::create_dir(&state)?;
        fs::create_dir(&etc)?;
        let state = text(&state)?;
        let etc = text(&etc)?;
        let localize = |paths: &str| paths.replace("/var/lib/gramme", state).replace("/etc/gramme", etc);
        let config = format!("{etc}/gramme.toml");
        let http = format!("127.0.0.1:{}", free_port()?);
        let quic = free_port()?;
        let own = format!("name = \"n{number}\"\nhttp_addr = \"{http}\"\nquic_addr = \"127.0.0.1:{quic}\"\n");
        fs::write(&config, localize(packaged_config) + &own)?;
        match &first {
            None => output(&gramme, &["init", "--config", &config])?,
            Some((_, of_first)) => {
                let token = output(&gramme, &["token", "create", "--config", of_first])?;
                output(&gramme, &["join", token.trim(), "--config", &config])?
            }
        };
        ensure!(Path::new(&localize(condition)).exists(), "systemd would not start the node");
        let start = localize(start).replace("/usr/bin/gramme", &gramme);
        let mut words = start.split(' ');
        let mut command = Command::new(words.next().context("ExecStart is empty")?);
        // A service runs without a terminal or a user's environment.
        command
            .args(words)
            .env_clear()
            .stdin(Stdio::null())
            .stderr(fs::File::create(format!("{state}/log"))?);
        nodes.push(ChildGuard(command.spawn()?));
        first.get_or_insert((http.clone(), config));
        wait_for("the node is ready", || succeeds(&gramme, &["status", "--ready", "--endpoint", &http]))?;
        ensure!(fs::read_dir(etc)?.count() == 1, "the node wrote to /etc/gramme, which is read-only for it");
    }
    let (address, _) = first.context("no node was started")?;
    let plan = |args: &[&str]| output(&gramme, &[&["plan"], args, &["--endpoint", &address]].concat());
    plan(&["add", "n2"])?;
    let staged = plan(&["add", "n3"])?;
    plan(&["commit", "--id", plan_id(&staged)?])?;
    output(&gramme, &["transfers", "--watch", "--endpoint", &address])?;
    output(&gramme, &["put", "fruit/apple", "red", "--w", "3", "--endpoint", &address]).map(drop)
}
