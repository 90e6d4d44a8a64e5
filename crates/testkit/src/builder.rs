//! Creates a [`TestCluster`], either as `docs/production-guide.md` does or with `gramme dev`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs;
use std::io::{BufRead, BufReader};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, ensure};
use gramme_admin::ring_change::{Change, DEFAULT_WEIGHT};
use gramme_admin::status::NodeState;
use rustix::process::Signal;
use serde_json::json;

use crate::cluster::{Node, TestCluster};
use crate::endpoint::TrustedCa;
use crate::ports::{self, free_port};
use crate::programs::{gramme, text};
use crate::proxy::Proxy;
use crate::wait_for;

/// The options of a new [`TestCluster`].
#[derive(Clone)]
pub struct Builder {
    pub(crate) gramme: PathBuf,
    pub(crate) directory: Option<PathBuf>,
    nodes: usize,
    spare_nodes: usize,
    engine: Option<String>,
    /// Additional lines of each node's `gramme.toml`.
    pub(crate) settings: String,
    /// Additional environment variables of each node and command.
    pub(crate) environment: BTreeMap<String, String>,
    /// The command that runs each node whose CPU time is limited.
    pub(crate) launchers: BTreeMap<usize, [String; 3]>,
    zones: Vec<String>,
    layout: Option<String>,
    quic_ports: Vec<u16>,
    access: Access,
    network: Network,
}

#[derive(Clone, Copy, PartialEq)]
enum Access {
    TlsAndUsers,
    Plaintext,
}

#[derive(Clone, Copy, PartialEq)]
enum Network {
    Direct,
    Proxied,
}

impl Builder {
    pub(crate) fn new(nodes: usize) -> Self {
        Self {
            gramme: gramme().to_owned(),
            directory: None,
            nodes,
            spare_nodes: 0,
            engine: None,
            settings: String::new(),
            environment: BTreeMap::new(),
            launchers: BTreeMap::new(),
            zones: Vec::new(),
            layout: None,
            quic_ports: Vec::new(),
            access: Access::TlsAndUsers,
            network: Network::Direct,
        }
    }

    /// Runs this binary instead of the one under test.
    pub fn binary(self, gramme: &Path) -> Self {
        Self { gramme: gramme.to_owned(), ..self }
    }

    /// Keeps the nodes' directories `n1`, `n2`, … in `directory` instead of a temporary one.
    pub fn directory(self, directory: &Path) -> Self {
        Self { directory: Some(directory.to_owned()), ..self }
    }

    /// Uses this storage engine instead of the default.
    pub fn engine(self, engine: &str) -> Self {
        Self { engine: Some(engine.to_owned()), ..self }
    }

    /// Adds a setting to each node's configuration file. `value` must display as TOML.
    pub fn setting(self, name: &str, value: impl Display) -> Self {
        Self { settings: format!("{}{name} = {value}\n", self.settings), ..self }
    }

    /// Sets an environment variable for each node and command.
    pub fn variable(mut self, name: &str, value: &str) -> Self {
        self.environment.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Runs these nodes only on the cores with these numbers. Needs `taskset`.
    pub fn cores(mut self, nodes: Range<usize>, cores: &[usize]) -> Self {
        let list = cores.iter().map(usize::to_string).collect::<Vec<_>>().join(",");
        self.launchers.extend(nodes.map(|at| (at, ["taskset", "--cpu-list", &list].map(str::to_owned))));
        self
    }

    /// Gives this node only the CPU time that other processes leave.
    pub fn lowest_priority(mut self, at: usize) -> Self {
        self.launchers.insert(at, ["nice", "-n", "19"].map(str::to_owned));
        self
    }

    /// Assigns these zones to the nodes in turn. By default, each node has its own zone.
    pub fn zones(self, zones: &[&str]) -> Self {
        Self { zones: zones.iter().map(|zone| (*zone).to_owned()).collect(), ..self }
    }

    /// Assigns the partitions with `gramme plan apply` and a file of this content.
    pub fn layout(self, layout: String) -> Self {
        Self { layout: Some(layout), ..self }
    }

    /// Uses these QUIC ports instead of reserved ones.
    pub fn quic_ports(self, ports: &[u16]) -> Self {
        Self { quic_ports: ports.to_vec(), ..self }
    }

    /// Disables TLS on the client ports, and adds no user.
    pub fn plaintext(self) -> Self {
        Self { access: Access::Plaintext, ..self }
    }

    /// Routes all traffic between the nodes through a [`Proxy`].
    pub fn proxy(self) -> Self {
        Self { network: Network::Proxied, ..self }
    }

    /// Configures further nodes for [`TestCluster::join_node`], which the proxy must know from the start.
    pub fn spare_nodes(self, spare_nodes: usize) -> Self {
        Self { spare_nodes, ..self }
    }

    /// Builds the cluster as the production guide does, with up to three replicas, and waits until it is ready.
    pub fn start(self) -> anyhow::Result<TestCluster> {
        let mut cluster = self.create_nodes()?;
        cluster.admin(0, &["init", "--zone", &self.zone(0)])?;
        cluster.issue_client_certificate()?;
        if self.access == Access::TlsAndUsers {
            let ca = TrustedCa::read(&cluster.ca_file())?;
            for node in &mut cluster.nodes {
                node.set_credentials(Some(ca.clone()), None);
            }
        }
        cluster.restart(0)?;
        cluster.wait_until_ready()?;
        if self.nodes > 1 {
            let mut plan = cluster.join_from(1)?;
            if let Some(layout) = &self.layout {
                fs::write(cluster.layout_file(), layout)?;
                cluster.admin(0, &["plan", "apply", &text(&cluster.layout_file())])?;
            } else {
                plan.push(Change::SetReplicas { n: self.nodes.min(3) as u8 });
                cluster.http(0).change_layout(&plan)?;
            }
            cluster.wait_until_stable()?;
        }
        if self.access == Access::TlsAndUsers {
            cluster.set_secret(&cluster.admin(0, &["user", "add", "admin", "--role", "admin"])?);
        }
        cluster.wait_until_ready()?;
        Ok(cluster)
    }

    /// Writes the nodes' configuration files, and starts none of them.
    ///
    /// All nodes are seeds, because the addresses in existing directories may be out of date.
    pub fn configure(self) -> anyhow::Result<TestCluster> {
        let cluster = self.create_nodes()?;
        for at in 0..self.nodes {
            let others = (0..self.nodes).filter(|other| *other != at);
            let seeds = others.map(|other| cluster.quic_address(other)).collect::<Vec<_>>().join(" ");
            let settings = fs::read_to_string(cluster.config(at))?;
            fs::write(cluster.config(at), format!("{settings}seeds = \"{seeds}\"\n"))?;
        }
        Ok(cluster)
    }

    /// Starts `gramme dev` with additional arguments, and waits until it is ready. Its nodes have no TLS or users.
    ///
    /// A node count of 0 omits `--nodes`.
    pub fn start_dev(self, args: &[&str]) -> anyhow::Result<TestCluster> {
        ensure!(
            self.settings.is_empty() && self.zones.is_empty() && self.quic_ports.is_empty(),
            "gramme dev takes settings, zones and ports only as arguments"
        );
        let mut cluster = TestCluster::empty(self.clone())?;
        let mut child = cluster
            .command()
            .args(["dev", "--dir", &text(&cluster.directory)])
            .args((self.nodes > 0).then(|| format!("--nodes={}", self.nodes)))
            .args(self.engine.map(|engine| format!("--engine={engine}")))
            .args(args)
            .envs(ports::environment(self.nodes.max(3).try_into()?))
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start gramme dev")?;
        let out = child.stdout.take().context("stdout is not piped")?;
        let mut lines = BufReader::new(out).lines().map_while(Result::ok);
        ensure!(
            lines.any(|line| line == "ready"),
            "gramme dev exited before it was ready: {}",
            child.wait()?
        );
        // Keep draining the pipe so that `gramme dev` does not block on output.
        std::thread::spawn(move || lines.for_each(drop));
        cluster.dev = Some(child);
        // `ready` is printed before the file is written. A file left by an earlier run lists processes that have exited.
        wait_for("cluster.json is written", || cluster.refresh().is_ok() && !cluster.has_exited(0))?;
        if self.network == Network::Proxied {
            cluster.shutdown(Signal::TERM)?;
            cluster.insert_proxy()?;
            (0..cluster.nodes()).try_for_each(|at| cluster.restart(at))?;
            cluster.wait_until_ready()?;
        }
        Ok(cluster)
    }

    fn create_nodes(&self) -> anyhow::Result<TestCluster> {
        let mut cluster = TestCluster::empty(self.clone())?;
        for at in 0..self.nodes + self.spare_nodes {
            cluster.nodes.push(self.create_node(&cluster.directory, at)?);
        }
        if self.network == Network::Proxied {
            cluster.insert_proxy()?;
        }
        cluster.spare_nodes = cluster.nodes.split_off(self.nodes).into();
        Ok(cluster)
    }

    /// Writes the configuration file of the node at index `at`.
    fn create_node(&self, parent: &Path, at: usize) -> anyhow::Result<Node> {
        let name = node_name(at);
        let quic_port = self.quic_ports.get(at).copied().map_or_else(free_port, Ok)?;
        let [http, redis, quic] =
            [free_port()?, free_port()?, quic_port].map(|port| format!("127.0.0.1:{port}"));
        let tls = self.access == Access::TlsAndUsers;
        let engine =
            self.engine.as_ref().map(|engine| format!("engine = \"{engine}\"\n")).unwrap_or_default();
        let settings = format!(
            "name = \"{name}\"\nquic_addr = \"{quic}\"\nhttp_addr = \"{http}\"\nhttp_tls = {tls}\n\
             redis_addr = \"{redis}\"\nredis_tls = {tls}\n{engine}{}",
            self.settings
        );
        let directory = parent.join(name);
        fs::create_dir_all(&directory)?;
        fs::write(directory.join("gramme.toml"), settings)?;
        Ok(Node::new(directory, &http, &redis, quic))
    }

    fn zone(&self, at: usize) -> String {
        self.zones.iter().cycle().nth(at).cloned().unwrap_or_else(|| format!("zone{}", at + 1))
    }
}

fn node_name(at: usize) -> String {
    format!("n{}", at + 1)
}

impl TestCluster {
    /// Joins and starts another node, and returns the change that assigns partitions to it.
    pub fn join_node(&mut self) -> anyhow::Result<Change> {
        let at = self.nodes();
        let mut node = if let Some(spare) = self.spare_nodes.pop_front() {
            spare
        } else {
            ensure!(
                self.dev.is_none() && self.proxy.is_none(),
                "a dev or proxied cluster can only join spare nodes"
            );
            // After a removal, an existing node has the name of this index.
            let unused = (at..usize::MAX).find(|at| !self.directory.join(node_name(*at)).exists());
            self.options.create_node(&self.directory, unused.context("no name is left")?)?
        };
        node.set_credentials(self.redis(0).ca.clone(), self.redis(0).secret.as_deref());
        self.nodes.push(node);
        Ok(self.join_from(at)?.remove(0))
    }

    /// Returns the path of the file of [`Builder::layout`].
    pub fn layout_file(&self) -> PathBuf {
        self.directory.join("layout.toml")
    }

    /// Replaces the stopped nodes from index `first` on with empty ones that have the same settings, and joins and starts them.
    pub fn rejoin_from(&mut self, first: usize) -> anyhow::Result<()> {
        for at in first..self.nodes() {
            let settings = fs::read(self.config(at))?;
            let log = fs::read(self.log(at))?;
            fs::remove_dir_all(self.node_dir(at))?;
            fs::create_dir(self.node_dir(at))?;
            fs::write(self.config(at), settings)?;
            fs::write(self.log(at), log)?;
        }
        self.join_from(first).map(drop)
    }

    /// Joins and starts the nodes from index `first` on, and returns the changes that assign partitions to them.
    fn join_from(&mut self, first: usize) -> anyhow::Result<Vec<Change>> {
        let joining = first..self.nodes();
        let token = self.admin(0, &["token", "create", "--max-uses", &joining.len().to_string()])?;
        for at in joining.clone() {
            self.admin(at, &["join", &token])?;
            self.restart(at)?;
        }
        let add = |at: usize| {
            let id = self.node_id(at)?;
            // A node that replaces a lost one never sees all members.
            if self.http(0).status()?.nodes.iter().all(|node| node.state != NodeState::Down) {
                self.http(at).wait_until_ready()?;
            }
            self.http(0).wait_for_status("the first node sees the new node", |status| {
                status.unassigned_nodes.iter().any(|node| node.id == id && node.state == NodeState::Alive)
            })?;
            Ok(Change::Add {
                node: id,
                zone: self.options.zone(at),
                site: String::new(),
                weight: DEFAULT_WEIGHT,
            })
        };
        joining.map(add).collect()
    }

    /// Issues a certificate for the native client `test`, and writes the part of `cluster.json` that clients read.
    fn issue_client_certificate(&self) -> anyhow::Result<()> {
        self.admin(
            0,
            &["certificate", "issue-client", "test", "--role", "write", "--dir", &text(&self.directory)],
        )?;
        let [ca, cert, key] = ["ca.pem", "client.pem", "client.key"].map(|name| self.directory.join(name));
        let nodes: Vec<_> = (0..self.nodes()).map(|at| json!({ "quic": [self.quic_address(at)] })).collect();
        let described = json!({ "client": { "ca": ca, "cert": cert, "key": key }, "nodes": nodes });
        Ok(fs::write(self.cluster_json(), described.to_string())?)
    }

    /// Moves the stopped nodes to new QUIC ports, and starts a proxy on the old ones, which they still advertise.
    fn insert_proxy(&mut self) -> anyhow::Result<()> {
        let mut addresses = Vec::new();
        for at in 0..self.nodes() {
            let named = self.quic_address(at);
            let listens = format!("127.0.0.1:{}", free_port()?);
            let settings = fs::read_to_string(self.config(at))?;
            ensure!(settings.contains(named), "{named} is missing in gramme.toml");
            let moved = settings.replace(named, &listens);
            fs::write(self.config(at), format!("{moved}advertise_addr = \"{named}\"\n"))?;
            addresses.push((named.parse()?, listens.parse()?));
        }
        self.proxy = Some(Proxy::start(&addresses)?);
        Ok(())
    }
}
