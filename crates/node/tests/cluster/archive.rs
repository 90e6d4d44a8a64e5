//! Runs the binary of a release archive for `cargo xtask release --test`.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use gramme_testkit::ports::free_port;
use gramme_testkit::redis::RawClient;
use gramme_testkit::{supervise, wait_for};
use xtask::cluster::parameter;
use xtask::run::ChildGuard;
use xtask::tools;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// This does not use `gramme dev`, because an emulated process can start its own binary only if QEMU is
/// registered with the kernel.
#[test]
#[ignore = "run by `cargo xtask release --test`"]
fn binary_serves_commands_and_scripts() -> anyhow::Result<()> {
    supervise!();
    let here = tempfile::tempdir()?;
    let program: Vec<String> = parameter("EMULATOR").into_iter().chain([parameter("BINARY")?]).collect();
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
    let http = free_port()?;
    let quic = free_port()?;
    let redis = format!("127.0.0.1:{}", free_port()?);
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
