//! Tests the Debian package by unpacking it and running three nodes with the command in its systemd unit.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use super::dev::wait_for;
use super::ports::free_port;
use super::programs::Programs;
use crate::package::deb;
use crate::run::{ChildGuard, output, succeeds, text};

pub(crate) fn run(programs: &Programs) -> anyhow::Result<()> {
    if !succeeds("dpkg-deb", &["--version"]) {
        println!("skipping the package test because dpkg-deb is not installed");
        return Ok(());
    }
    let here = tempfile::tempdir()?;
    let package = deb::make(&programs.gramme, here.path())?;
    let installed = here.path().join("installed");
    output("dpkg-deb", &["--extract", text(&package)?, text(&installed)?])?;
    for file in ["bash-completion/completions/gramme", "man/man1/gramme.1", "man/man1/gramme-plan.1"] {
        ensure!(installed.join("usr/share").join(file).metadata()?.len() > 500, "{file}");
    }
    let gramme = text(&installed.join("usr/bin/gramme"))?.to_owned();
    let unit = fs::read_to_string(installed.join("usr/lib/systemd/system/gramme.service"))?;
    let start = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart="))
        .context("the systemd unit has no ExecStart")?;
    let mut nodes = Vec::new();
    let mut first: Option<(String, String)> = None;
    for number in 1..=3 {
        let state = here.path().join(format!("n{number}"));
        fs::create_dir(&state)?;
        let (state, http) = (text(&state)?.to_owned(), format!("127.0.0.1:{}", free_port()?));
        let config = format!("{state}/gramme.toml");
        let quic = free_port()?;
        fs::write(
            &config,
            format!("name = \"n{number}\"\nhttp_addr = \"{http}\"\nquic_addr = \"127.0.0.1:{quic}\"\n"),
        )?;
        match &first {
            None => output(&gramme, &["init", "--config", &config])?,
            Some((_, of_first)) => {
                let token = output(&gramme, &["token", "create", "--config", of_first])?;
                output(&gramme, &["join", token.trim(), "--config", &config])?
            }
        };
        let start = start.replace("/usr/bin/gramme", &gramme).replace("/var/lib/gramme", &state);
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
    }
    let (address, _) = first.context("no node was started")?;
    let plan = |args: &[&str]| output(&gramme, &[&["plan"], args, &["--endpoint", &address]].concat());
    plan(&["add", "n2"])?;
    plan(&["add", "n3"])?;
    plan(&["set-replicas", "3"])?;
    plan(&["commit"])?;
    output(&gramme, &["transfers", "--watch", "--endpoint", &address])?;
    output(&gramme, &["put", "fruit/apple", "red", "--w", "all", "--endpoint", &address]).map(drop)
}
