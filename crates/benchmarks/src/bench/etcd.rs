//! An etcd cluster with default settings.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;
use gramme_testkit::http::HttpClient;
use gramme_testkit::ports::free_port;
use gramme_testkit::wait_for;
use tempfile::TempDir;
use xtask::run::ChildGuard;

use super::grpc::EtcdClient;

/// A running etcd cluster. Its processes are killed on drop.
pub(super) struct Etcd {
    program: PathBuf,
    /// The client address of each member.
    pub(super) addresses: Vec<String>,
    peer_urls: Vec<String>,
    /// The process of each member.
    pub(super) members: Vec<ChildGuard>,
    directory: TempDir,
}

impl Etcd {
    pub(super) fn start(program: &Path, members: usize) -> anyhow::Result<Self> {
        let addresses = |prefix: &str| -> anyhow::Result<Vec<String>> {
            (0..members).map(|_| Ok(format!("{prefix}127.0.0.1:{}", free_port()?))).collect()
        };
        let mut etcd = Self {
            program: program.to_owned(),
            addresses: addresses("")?,
            peer_urls: addresses("http://")?,
            members: Vec::new(),
            directory: tempfile::tempdir()?,
        };
        etcd.members = (0..members).map(|at| etcd.spawn(at)).collect::<anyhow::Result<_>>()?;
        etcd.wait_until_ready()?;
        Ok(etcd)
    }

    /// Starts the process of a member.
    pub(super) fn spawn(&self, at: usize) -> anyhow::Result<ChildGuard> {
        let all: Vec<String> =
            self.peer_urls.iter().enumerate().map(|(at, url)| format!("m{at}={url}")).collect();
        let client = format!("http://{}", self.addresses[at]);
        let peer = self.peer_urls[at].as_str();
        let child = Command::new(&self.program)
            .args([format!("--name=m{at}"), format!("--initial-cluster={}", all.join(","))])
            .args(["--listen-client-urls", client.as_str(), "--advertise-client-urls", client.as_str()])
            .args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer])
            .arg("--data-dir")
            .arg(self.directory.path().join(at.to_string()))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        Ok(ChildGuard(child?))
    }

    /// Waits until every member serves linearizable reads.
    pub(super) fn wait_until_ready(&self) -> anyhow::Result<()> {
        let is_ready = |address: &String| {
            EtcdClient::connect(address).and_then(|mut client| client.get("ready")).is_ok()
        };
        wait_for("etcd is ready", || self.addresses.iter().all(is_ready))
    }

    /// Returns the index of the leader.
    pub(super) fn leader(&self) -> anyhow::Result<usize> {
        let is_leader = |address: &String| {
            HttpClient::new(address).metric("etcd_server_is_leader").is_ok_and(|value| value > 0.0)
        };
        self.addresses.iter().position(is_leader).context("etcd has no leader")
    }
}
