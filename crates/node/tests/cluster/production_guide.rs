//! Runs the commands of `docs/production-guide.md` and `docs/multiple-data-centers.md` on one machine.
//!
//! A guide is written for several servers and a workstation, and each prompt names the machine that runs the
//! command. This module translates the guide into a page for the runner in [`super::operations`]. Each server
//! gets its own directories and free loopback ports, and the workstation uses the working directory. Package
//! installation, firewall rules and the Prometheus configuration are not in console blocks and do not run.

use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};
use gramme_admin::status::NodeState;
use gramme_testkit::ports::free_port;
use gramme_testkit::proxy::PathFaults;
use gramme_testkit::redis::RawClient;
use gramme_testkit::supervisor::log_directory;
use gramme_testkit::{TestCluster, supervise};
use xtask::run::{require_packages, root, succeeds, text};

use crate::operations::run_text_in;

/// The QUIC, HTTP and Redis ports in the guide.
const GUIDE_PORTS: [u16; 3] = [7098, 8098, 6379];
const START_SERVICE: [&str; 2] = ["sudo systemctl enable --now gramme", "sudo systemctl start gramme"];
const STOP_SERVICE: &str = "sudo systemctl stop gramme";

#[test]
fn production_guide_works() -> anyhow::Result<()> {
    supervise!();
    run_guide(&fs::read_to_string(root().join("docs/production-guide.md"))?, &["n1", "n2", "n3"])
}

#[test]
fn multiple_data_centers_page_works() -> anyhow::Result<()> {
    supervise!();
    let page = fs::read_to_string(root().join("docs/multiple-data-centers.md"))?;
    let (guide, examples) =
        page.split_once("## Operate during a network partition").context("the page has changed")?;
    run_guide(guide, &["n1", "n2", "n3", "n4"])?;
    super::operations::run_page_text(examples, Vec::new())
}

#[test]
fn isolated_site_takes_defaults_and_answers_index_queries() -> anyhow::Result<()> {
    supervise!();
    let layout = "replicas = 3\nmembers = { n1 = {}, n2 = {}, n3 = {} }\n";
    let mut cluster = TestCluster::builder(3).layout(layout.to_owned()).start()?;
    cluster.run(&["index", "create", "--type", "lww", "orders", "by-status", "--field", "status"])?;
    cluster.kill(2)?;
    cluster.wait_until_peer_down(0)?;
    let file = cluster.layout_file();
    fs::write(&file, format!("{layout}defaults = {{ r = 1 }}"))?;
    let apply = |option| cluster.run(&["plan", "apply", text(&file)?, option]);
    ensure!(apply("--dry-run")?.contains("set r=1 for the type grouped"));
    let unconfirmed = apply("--timeout=1s").expect_err("a member is down").to_string();
    ensure!(unconfirmed.contains("not all nodes may have its defaults"), "{unconfirmed}");
    ensure!(apply("--dry-run")?.contains("the cluster matches the file"));

    cluster.kill(1)?;
    let http = cluster.http(0);
    http.wait_until_peers_down(2)?;
    http.get("/types/lww/buckets/orders/indexes/by-status/keys?eq=open")?.assert_status(200)?;
    http.get("/types/lww/buckets/orders/keys?keys=true")?.assert_status(503).map(drop)
}

#[test]
fn isolated_site_of_three_nodes_serves_keys_without_one_node() -> anyhow::Result<()> {
    supervise!();
    const KEYS: usize = 20;
    let layout = r#"
        replicas = 4
        defaults = { r = 2, w = 2, coordinator = "zone" }
        [members]
        n1 = { zone = "north" }
        n2 = { zone = "north" }
        n3 = { zone = "north" }
        n4 = { zone = "south" }
        n5 = { zone = "south" }
        n6 = { zone = "south" }
    "#;
    let mut cluster = TestCluster::builder(6).layout(layout.to_owned()).proxy().start()?;
    cluster.run(&["props", "--type", "redis", "1", "pw=3"])?;
    cluster.run(&["status", "--wait"])?;
    let mut both_sites = RawClient::connect(cluster.redis(0))?;
    both_sites.expect("SELECT 1\nSET name a", "+OK|+OK|")?;
    let mut clients = [RawClient::connect(cluster.redis(0))?, RawClient::connect(cluster.redis(1))?];
    for key in 0..KEYS {
        clients[0].expect(&format!("INCR count:{key}"), ":1|")?;
    }

    cluster.separate(&[3, 4, 5], PathFaults { is_blocked: true, ..PathFaults::default() });
    cluster.kill(2)?;
    for at in 0..2 {
        cluster.http(at).wait_until_peers_down(4)?;
    }
    for key in 0..KEYS {
        clients[0].expect(&format!("INCR count:{key}\nSET name:{key} a"), ":2|+OK|")?;
        clients[1].expect(&format!("INCR count:{key}\nEXISTS name:{key}"), ":3|:1|")?;
    }
    both_sites.expect("SET name b", "-UNAVAILABLE too few replicas acknowledged in time: 3 required")?;
    ensure!(!cluster.http(0).status()?.quorum_available, "the status counts fallbacks as owners");
    cluster.http(0).get("/readyz")?.assert_status(200).map(drop)
}

#[test]
fn other_node_of_site_continues_counters_after_crash() -> anyhow::Result<()> {
    supervise!();
    const KEYS: usize = 20;
    let guide = fs::read_to_string(root().join("docs/multiple-data-centers.md"))?;
    let layout = code_blocks(&guide, "```toml\n").nth(1).context("the guide has no layout file")?;
    let mut cluster = TestCluster::builder(4).layout(layout.to_owned()).proxy().start()?;
    cluster.run(&["status", "--wait"])?;
    // Only the two nodes of the north store the increments.
    cluster.separate(&[2, 3], PathFaults { is_blocked: true, ..PathFaults::default() });
    cluster.http(0).wait_until_peers_down(2)?;
    let mut clients = [RawClient::connect(cluster.redis(0))?, RawClient::connect(cluster.redis(1))?];
    for key in 0..KEYS {
        clients[0].expect(&format!("INCR count:{key}"), ":1|")?;
        clients[1].expect(&format!("INCR count:{key}"), ":2|")?;
    }

    cluster.kill(0)?;
    cluster.http(1).wait_until_peers_down(3)?;
    cluster.proxy().heal();
    cluster.http(1).wait_for_status("only the crashed node is down", |status| {
        status.nodes.iter().all(|node| (node.state == NodeState::Alive) == (node.name != "n1"))
    })?;
    for key in 0..KEYS {
        clients[1].expect(&format!("INCR count:{key}"), ":3|")?;
    }
    Ok(())
}

fn run_guide(guide: &str, names: &[&'static str]) -> anyhow::Result<()> {
    super::operations::require_clients()?;
    let mut files = code_blocks(guide, "```toml\n");
    let config = files.next().context("the guide has no configuration file")?;
    let layout = files.next().context("the guide has no layout file")?;
    let work_dir = log_directory()?;
    let mut servers = Vec::new();
    for name in names {
        servers.push(Server::create(name, work_dir.path(), config)?);
    }
    fs::write(work_dir.path().join("n1/layout.toml"), layout)?;
    let mut program =
        code_blocks(guide, "```python\n").next().context("the guide has no program")?.to_owned();
    for Server { name, ports: [.., redis_port], .. } in &servers {
        program =
            program.replace(&format!("{name}.example.com\", 6379"), &format!("127.0.0.1\", {redis_port}"));
    }
    fs::write(work_dir.path().join("visit.py"), program)?;
    let python = python_with_redis()?;
    let mut page = vec!["```console".to_owned()];
    for line in code_blocks(guide, "```console\n").flat_map(str::lines) {
        page.extend(translate_line(&line.replace("python3", python), &servers)?);
    }
    run_text_in(work_dir.path(), &page.join("\n"))
}

/// Returns a Python interpreter that has redis-py. Only the system's own interpreter sees its packages.
fn python_with_redis() -> anyhow::Result<&'static str> {
    let find = || {
        ["python3", "/usr/bin/python3"].into_iter().find(|python| succeeds(python, &["-c", "import redis"]))
    };
    require_packages("redis-py", &["python3-redis"], || find().is_some())?;
    find().context("redis-py is not installed")
}

/// Returns the contents of the code blocks that start with `opening_fence`.
fn code_blocks<'a>(page: &'a str, opening_fence: &'a str) -> impl Iterator<Item = &'a str> {
    page.split(opening_fence).skip(1).filter_map(|rest| rest.split("```").next())
}

/// Translates a command into one local command for each machine that runs it. Expected output is unchanged.
fn translate_line(line: &str, servers: &[Server]) -> anyhow::Result<Vec<String>> {
    let Some((prompt, command)) = line.split_once("$ ") else { return Ok(vec![line.to_owned()]) };
    let command = servers.iter().fold(command.to_owned(), |command, server| server.localize(&command));
    if prompt == "admin" {
        return Ok(vec![format!("$ {}", command.replace("scp ", "cp "))]);
    }
    let commands: Vec<String> = servers
        .iter()
        .filter(|server| prompt == "nodes" || prompt.split(',').any(|name| name == server.name))
        .map(|server| server.local_command(&command))
        .collect();
    ensure!(!commands.is_empty(), "unknown prompt in the guide: {line}");
    Ok(commands)
}

/// A local substitute for one server of the guide.
struct Server {
    name: &'static str,
    home_dir: String,
    /// The replacement for `/var/lib/gramme` and `/etc/gramme`.
    state_dir: String,
    /// The replacements for [`GUIDE_PORTS`].
    ports: [u16; 3],
}

impl Server {
    /// Creates the server's directories, and its configuration file from `config`, which is written for n1.
    fn create(name: &'static str, work_dir: &Path, config: &str) -> anyhow::Result<Self> {
        let home_dir = format!("{}/{name}", text(work_dir)?);
        let state_dir = format!("{home_dir}/state");
        fs::create_dir_all(&state_dir)?;
        let server = Self { name, home_dir, state_dir, ports: [free_port()?, free_port()?, free_port()?] };
        let config = config.replace("n1", name).replace("0.0.0.0", &format!("{name}.example.com"));
        let packaged = include_str!("../../../../xtask/package/gramme.toml")
            .replace("/var/lib/gramme", &server.state_dir);
        fs::write(format!("{}/gramme.toml", server.state_dir), packaged + &server.localize(&config))?;
        Ok(server)
    }

    /// Replaces the server's addresses with loopback addresses, and its `scp` paths with local paths.
    fn localize(&self, original: &str) -> String {
        let host = format!("{}.example.com:", self.name);
        let mut localized = original.to_owned();
        for (guide_port, port) in GUIDE_PORTS.into_iter().zip(self.ports) {
            localized = localized.replace(&format!("{host}{guide_port}"), &format!("127.0.0.1:{port}"));
        }
        localized.replace(&host, &format!("{}/", self.home_dir))
    }

    /// Returns a prompt line that runs `command` in this server's directories, without `sudo` or systemd.
    fn local_command(&self, command: &str) -> String {
        let Self { home_dir, state_dir, .. } = self;
        if START_SERVICE.contains(&command) {
            let node = format!("gramme node --config {state_dir}/gramme.toml 2>> {home_dir}/node.log");
            return format!("$ sh -c 'echo $$ > {home_dir}/pid; exec {node}' &");
        }
        if command == STOP_SERVICE {
            let has_stopped = format!("grep -q 'all data is on disk' {home_dir}/node.log");
            return format!("$ kill $(cat {home_dir}/pid); until {has_stopped}; do sleep 0.1; done");
        }
        let command = command.replace("sudo -u gramme ", "").replace("/etc/gramme", state_dir);
        format!("$ cd {home_dir} && {command}")
    }
}
