//! `gramme dev add`, `remove`, `kill` and `start`: manage the nodes of a running `gramme dev` cluster.
//!
//! These commands take the same steps as an operator: create a join token, join, start a process and commit a
//! plan. The main `gramme dev` process starts the nodes when it finds request files in its directory.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_admin::ring::{RingResponse, TransfersResponse};
use gramme_admin::ring_change::Change;
use gramme_config::bootstrap::{NodeSpec, create_node_dir};
use gramme_config::config::Config;
use gramme_config::exit::{REJECTED, USAGE, exit_error};
use gramme_config::joining::client::join;
use gramme_config::joining::token::JoinToken;
use gramme_config::ports;
use gramme_ring::NodeId;
use rustix::fs::FlockOperation;

use super::cluster::{COMMIT_TIMEOUT, DevCluster, NodeList, POLL_INTERVAL, START_TIMEOUT, wait_for};
use super::directory::{KILL_EXTENSION, REQUEST_EXTENSION, lock, node_directories};
use super::topology::is_valid_zone;
use crate::cli::DevNode;
use crate::cluster_file::ClusterFile;
use crate::commands::get::write_stdout;
use crate::commands::join::make_token;
use crate::commands::plan;
use crate::http_client::{HttpClient, HttpRequest, parse_json, record_change};
use crate::names;

/// The maximum number of attempts to commit a layout change that conflicts with concurrent ones.
const MAX_COMMIT_ATTEMPTS: u32 = 100;

pub(crate) fn add(directory: Option<&Path>, zone: &str, site: &str, weight: u32) -> anyhow::Result<()> {
    // Add one node at a time, so that each gets a unique name and unique ports.
    let (dev, guard) = DevCluster::lock(directory)?;
    dev.check_not_partitioned()?;
    let client = dev.client_for_other_node("")?;
    let new_site = change_of_sites(&client, site)?;
    check_can_add(&dev, if site.is_empty() { zone } else { site })?;
    check_no_staged_plan(&client)?;
    let (node, spec) = join_new(&dev)?;
    record_change();
    let id = node.to_string();
    dev.launch(&dev.directory.join(&spec.name), &id)?;
    drop(guard);
    write_stdout(
        format!("started {} with ID {id}, HTTP at {}, Redis at {}\n", spec.name, spec.http, spec.redis)
            .as_bytes(),
    )?;
    dev.wait_until_seen(&id, NodeList::Unassigned)?;
    change(
        &client,
        &Change::Add { node: id, zone: zone.to_owned(), site: site.to_owned(), weight },
        new_site.as_ref(),
    )?;
    wait_until_stable(&client)?;
    write_stdout(format!("{} has received its partitions\n", spec.name).as_bytes())
}

/// Returns the change that gives a new `site` one replica. Fails unless `site` is empty exactly if the cluster has no sites.
fn change_of_sites(client: &HttpClient, site: &str) -> anyhow::Result<Option<Change>> {
    let RingResponse { mut sites, .. } = client.get_json("/admin/ring")?;
    match (sites.is_empty(), site.is_empty()) {
        (true, false) => Err(exit_error(USAGE, "the cluster has no sites; omit --site")),
        (false, true) => {
            let names = Vec::from_iter(sites.keys());
            Err(exit_error(USAGE, format!("specify a --site: one of {names:?}, or a new name")))
        }
        (false, false) if !sites.contains_key(site) => {
            sites.insert(site.to_owned(), 1);
            Ok(Some(Change::SetSites { replicas: sites }))
        }
        _ => Ok(None),
    }
}

/// Checks that no unmanaged member is down and the zone is valid before `dev add` joins a node.
fn check_can_add(dev: &DevCluster, zone: &str) -> anyhow::Result<()> {
    let members = dev.zones()?;
    let alive = dev
        .cluster
        .nodes
        .iter()
        .find_map(|node| dev.alive_according_to(node, NodeList::Members))
        .unwrap_or_default();
    if let Some(id) = members.keys().find(|id| dev.find(id).is_err() && !alive.contains(id)) {
        let message = format!(
            "member {id} is down and has no directory here; if it is permanently lost, run `gramme \
             plan force-remove {id}` first"
        );
        return Err(exit_error(REJECTED, message));
    }
    let zones: BTreeSet<_> = members.into_values().collect();
    match is_valid_zone(zone) || zones.contains(zone) {
        true => Ok(()),
        false => Err(exit_error(
            USAGE,
            format!(
                "specify a --zone: one of {zones:?}, or a new name (no spaces, and not a node name such as n1)"
            ),
        )),
    }
}

/// Creates the directory of a new node and joins it to the cluster.
fn join_new(dev: &DevCluster) -> anyhow::Result<(NodeId, NodeSpec)> {
    let host =
        dev.cluster.nodes.iter().find(|node| dev.is_responding(node)).context("no node is reachable")?;
    let host = Config::load(&host.dir.join("gramme.toml"), &[], |_| None)?;
    let token = JoinToken::from_text(&make_token(&host, START_TIMEOUT, 1, false)?)?;
    let number = |path: PathBuf| path.file_name()?.to_str()?.strip_prefix('n')?.parse::<u32>().ok();
    let listed = dev.cluster.nodes.iter().map(|node| node.dir.clone());
    let next = listed.chain(node_directories(&dev.directory)?).filter_map(number).max().unwrap_or(0) + 1;
    let addresses =
        dev.cluster.nodes.iter().flat_map(|node| node.quic.iter().chain(&node.redis).chain([&node.http]));
    let taken: Vec<u16> = addresses.filter_map(|address| address.rsplit_once(':')?.1.parse().ok()).collect();
    let ports = ports::pick(host.http_addr.ip(), 3, &taken)?;
    let spec = NodeSpec {
        name: format!("n{next}"),
        http: SocketAddr::new(host.http_addr.ip(), ports[0]),
        quic: SocketAddr::new(host.quic_addr.ip(), ports[1]),
        redis: SocketAddr::new(host.http_addr.ip(), ports[2]),
    };
    let node = create_node_dir(&dev.directory, &spec, host.engine.unwrap_or_default(), |config| {
        join(config, &token)
    })?;
    Ok((node, spec))
}

pub(crate) fn remove(DevNode { node: name, dir }: &DevNode) -> anyhow::Result<()> {
    let dev = DevCluster::open(dir.as_deref())?;
    let node = dev.find(name)?;
    dev.check_not_partitioned()?;
    let client = dev.client_for_other_node(&node.id)?;
    if is_applied(&client, &Change::Remove { node: node.id.clone() })? {
        eprintln!("gramme: {name} has already left the cluster or is leaving");
    } else {
        check_no_staged_plan(&client)?;
        change(&client, &Change::Remove { node: node.id.clone() }, None)?;
    }
    wait_until_stable(&client)?;
    wait_for("the node to stop serving", START_TIMEOUT, || (!dev.is_responding(node)).then_some(()))?;
    // The wait also ends if the node is down, in which case it is still a member.
    let ring: RingResponse = client.get_json("/admin/ring")?;
    if ring.members.iter().any(|member| member.id == node.id) {
        let message = format!(
            "{name} is unreachable and still has data to transfer; run `gramme dev start {name}`, or \
             `gramme plan force-remove {}` to continue without it",
            node.id
        );
        return Err(exit_error(REJECTED, message));
    }
    // The recorded process ID is wrong if the node was started by hand, but any process of the node locks its store.
    let store = Config::load(&node.dir.join("gramme.toml"), &[], |_| None)?.data_dir;
    let try_lock = || lock(&store.join("LOCK"), FlockOperation::NonBlockingLockExclusive).ok();
    let _lock = store.exists().then(|| wait_for("the node to exit", START_TIMEOUT, try_lock)).transpose()?;
    fs::remove_dir_all(&node.dir).with_context(|| format!("cannot remove {}", node.dir.display()))?;
    fs::write(node.dir.with_extension(REQUEST_EXTENSION), "")?;
    wait_for("`gramme dev` to detect the removal", START_TIMEOUT, || {
        let cluster = ClusterFile::read(&dev.path).ok()?;
        cluster.nodes.iter().all(|entry| entry.id != node.id).then_some(())
    })?;
    write_stdout(format!("{name} has transferred its partitions and was removed\n").as_bytes())
}

pub(crate) fn kill(DevNode { node: name, dir }: &DevNode) -> anyhow::Result<()> {
    let dev = DevCluster::open(dir.as_deref())?;
    let node = dev.find(name)?;
    let _ = fs::remove_file(node.dir.with_extension(REQUEST_EXTENSION));
    if !dev.is_responding(node) {
        return Err(exit_error(REJECTED, format!("{name} is not running")));
    }
    let request = node.dir.with_extension(KILL_EXTENSION);
    fs::write(&request, "").with_context(|| format!("cannot create {}", request.display()))?;
    wait_for("the node to exit", START_TIMEOUT, || (!request.exists()).then_some(()))?;
    if dev.is_responding(node) {
        let message =
            format!("{name} was not started by `gramme dev`, and keeps running; stop its process yourself");
        return Err(exit_error(REJECTED, message));
    }
    record_change();
    write_stdout(format!("{name} has stopped; restart it with `gramme dev start {name}`\n").as_bytes())
}

pub(crate) fn start(DevNode { node: name, dir }: &DevNode) -> anyhow::Result<()> {
    let dev = DevCluster::open(dir.as_deref())?;
    let node = dev.find(name)?;
    if dev.is_responding(node) {
        return Err(exit_error(REJECTED, format!("{name} is already running")));
    }
    let config = Config::load(&node.dir.join("gramme.toml"), &[], |_| None)?;
    gramme_config::removal::check(&config.ring_file)?;
    gramme_config::certificates::node_id(&config)?;
    dev.launch(&node.dir, &node.id)?;
    record_change();
    dev.wait_until_seen(&node.id, NodeList::Members)?;
    let caveat = match (dev.wait_until_verified(), dev.network_partition.sides.is_empty()) {
        (true, _) => "",
        (false, true) => "; reads of some keys may fail until you start another node",
        (false, false) => "; some requests fail until it can reach another node (run `gramme dev heal`)",
    };
    write_stdout(format!("{name} is running again{caveat}\n").as_bytes())
}

/// Fails if other layout changes remain staged after a wait, since they would be committed too.
fn check_no_staged_plan(client: &HttpClient) -> anyhow::Result<()> {
    let is_free = || client.admin("GET", "/admin/plan").is_err().then_some(());
    wait_for("the staged plan", COMMIT_TIMEOUT, is_free).map_err(|_| {
        exit_error(
            REJECTED,
            "a plan is already staged; run `gramme plan commit --id ID` or `gramme plan abort` first",
        )
    })
}

/// Stages a cluster layout change, shows its effect, and commits it.
fn change(client: &HttpClient, change: &Change, of_sites: Option<&Change>) -> anyhow::Result<()> {
    for attempt in 1.. {
        let view = plan::stage(client, of_sites.into_iter().chain([change]).cloned().collect())?;
        let response = client.send(&HttpRequest::json("/admin/plan/commit", Vec::new()))?;
        let is_done = response.status == 200 || is_applied(client, change)?;
        // Another change was committed first, or the outcome is unknown. Stage the change again.
        if !is_done && plan::can_retry_commit(&response) && attempt < MAX_COMMIT_ATTEMPTS {
            eprintln!("gramme: {}; retrying", response.error());
            client.admin("DELETE", "/admin/plan").ok();
            std::thread::sleep(POLL_INTERVAL);
            continue;
        }
        ensure!(is_done, response.error());
        let names = names::fetch(client)?;
        write_stdout(gramme_admin::plan::render(&parse_json(&view)?, &names).as_bytes())?;
        return write_stdout(b"committed\n");
    }
    Ok(())
}

/// Returns `true` if an added node is now a member, or a removed node is leaving or gone.
fn is_applied(client: &HttpClient, change: &Change) -> anyhow::Result<bool> {
    let ring: RingResponse = client.get_json("/admin/ring")?;
    let mut members = ring.members.iter();
    Ok(match change {
        Change::Add { node, .. } => members.any(|member| member.id == *node),
        Change::Remove { node } => !members.any(|member| member.id == *node && !member.leaving),
        _ => false,
    })
}

/// Waits until all partition transfers have finished, printing the progress when it changes.
fn wait_until_stable(client: &HttpClient) -> anyhow::Result<()> {
    let mut output = String::new();
    loop {
        let view: TransfersResponse = client.get_json("/admin/transfers")?;
        if plan::is_stable(&view) {
            return Ok(());
        }
        let line = plan::summary(&view);
        if line != output {
            write_stdout(line.as_bytes())?;
            output = line;
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}
