//! Bootstraps a cluster and creates each node's files: its identity, the ring file and an empty store.
//!
//! A cluster is created only by an explicit operator command. A node that finds no cluster never bootstraps
//! one.

use std::fs;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use gramme_api::{Access, LEAF_BITS, Role, SigningKeys};
use gramme_ring::{Layout, Member, NodeId, PlanRequest, Site, plan};
use gramme_storage::raw::{EngineKind, Options, Store};
use gramme_transport::{CertificateAuthority, IssuedCertificate};
use gramme_wire::client::RingReply;

use crate::config::Config;
use crate::files::{create_private_dir, write_private};
use crate::ring_file::RingFile;
use crate::{certificates, removal, supported_version};

/// The default number of partitions (Q in the Dynamo paper).
pub const DEFAULT_PARTITIONS: u32 = 1 << 10;

/// The number of replicas (N in the Dynamo paper) that a new cluster has once it has enough members.
pub const DEFAULT_REPLICAS: u8 = 3;

/// The file that marks a data directory as the replacement for a lost one. It can remain after recovery.
pub const LOST_DISK_MARKER: &str = "lost-disk.txt";

/// The validity period of a local cluster's client certificate.
const DEV_CLIENT_LIFETIME: Duration = Duration::from_secs(365 * 86_400);

/// The name and listen addresses of a node to create on this machine.
pub struct NodeSpec {
    pub name: String,
    pub http: SocketAddr,
    pub redis: SocketAddr,
    pub quic: SocketAddr,
}

/// A node's certificate and private key and the cluster's CA, in PEM format.
pub struct Identity<'a> {
    pub ca: &'a str,
    /// The CA's private key, or an empty string if the node must not admit other nodes.
    pub ca_key: &'a str,
    pub certificate: &'a str,
    pub key: &'a str,
}

impl<'a> Identity<'a> {
    /// Creates the identity of a node that has a certificate issued by `ca` and a copy of the CA key.
    pub fn new(ca: &'a CertificateAuthority, issued: &'a IssuedCertificate) -> Self {
        Self { ca: ca.certificate(), ca_key: ca.key(), certificate: &issued.certificate, key: &issued.key }
    }
}

/// The placement of the nodes of a new local cluster, with one name for each node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Placement {
    /// Zones, which may be empty, and the wanted N.
    Zones { zones: Vec<String>, replicas: u8 },
    /// Sites. Each has as many replicas as nodes, up to the default N.
    Sites(Vec<String>),
}

impl Placement {
    /// Returns the placement of `nodes` nodes without zones or sites.
    #[must_use]
    pub fn plain(nodes: usize) -> Self {
        Self::Zones { zones: vec![String::new(); nodes], replicas: DEFAULT_REPLICAS }
    }

    /// Returns the zone or site of each node.
    #[must_use]
    pub fn names(&self) -> &[String] {
        let (Self::Zones { zones: names, .. } | Self::Sites(names)) = self;
        names
    }

    fn layout(&self, ids: &[NodeId]) -> anyhow::Result<Layout> {
        let nodes = ids.iter().copied().map(Member::new).zip(self.names());
        if let Self::Zones { replicas, .. } = *self {
            let members: Vec<_> = nodes.map(|(member, zone)| member.with_zone(zone)).collect();
            return initial_layout(&members, replicas, DEFAULT_PARTITIONS);
        }
        ensure!(self.names().iter().all(|site| !site.is_empty()), "each site needs a name");
        let members: Vec<_> = nodes.map(|(member, site)| member.with_site(site)).collect();
        let replicas =
            |name| self.names().iter().filter(|other| *other == name).take(DEFAULT_REPLICAS.into()).count();
        let names: std::collections::BTreeSet<_> = self.names().iter().collect();
        let sites: Vec<_> = names.into_iter().map(|name| Site::new(name, replicas(name) as u8)).collect();
        let request = PlanRequest::new(&members, 0, DEFAULT_PARTITIONS.ilog2() as u8).with_sites(&sites);
        Ok(plan(&request)?.layout.with_cluster_version(supported_version()))
    }
}

/// Creates a local cluster in `directory`, with one subdirectory per node and a client certificate that may write all
/// buckets.
pub fn bootstrap(
    directory: &Path,
    cluster: &str,
    specs: &[NodeSpec],
    placement: &Placement,
    engine: EngineKind,
) -> anyhow::Result<()> {
    let ca = CertificateAuthority::create(cluster)?;
    write_private(&directory.join("ca.pem"), ca.certificate().as_bytes())?;
    let access = Access::all_buckets(Role::Write).to_attribute();
    let client = ca.issue_client_with("dev", DEV_CLIENT_LIFETIME, &access)?;
    write_private(&directory.join("client.pem"), client.certificate.as_bytes())?;
    write_private(&directory.join("client.key"), client.key.as_bytes())?;
    let issued: Vec<IssuedCertificate> = specs
        .iter()
        .map(|spec| ca.issue_node(&certificates::hosts([spec.quic.ip().to_string()])))
        .collect::<Result<_, _>>()?;
    let ids: Vec<NodeId> = issued.iter().filter_map(|issued| issued.node).collect();
    let layout = placement.layout(&ids)?;
    let addresses = ids.iter().zip(specs).map(|(&id, spec)| (id, vec![spec.quic.to_string()])).collect();
    let file = initial_ring(cluster, addresses, layout);
    for (spec, issued) in specs.iter().zip(&issued) {
        create_node_dir(directory, spec, engine, |config| {
            write_node_files(config, &Identity::new(&ca, issued), &file)
        })?;
    }
    Ok(())
}

/// Computes the first layout of a new cluster, at the version that this process supports.
///
/// If there are fewer `members` than `replicas`, N is their number, and rises as members are added.
///
/// Fails unless `partitions` is a power of two.
pub fn initial_layout(members: &[Member], replicas: u8, partitions: u32) -> anyhow::Result<Layout> {
    ensure!(partitions.is_power_of_two(), "the number of partitions must be a power of two");
    let depth = partitions.trailing_zeros() as u8;
    let available = members.len().min(replicas.into()) as u8;
    let layout = plan(&PlanRequest::new(members, available, depth))?.layout;
    Ok(layout.with_wanted_replication_factor(replicas).with_cluster_version(supported_version()))
}

/// Creates the ring file contents for a new cluster, with random placement and signing keys.
pub fn initial_ring(cluster: &str, addresses: Vec<(NodeId, Vec<String>)>, layout: Layout) -> RingFile {
    let ring = RingReply { cluster: cluster.to_owned(), placement_key: rand::random(), addresses, layout };
    RingFile { ring, signing_keys: SigningKeys { current: (1, rand::random()), previous: None } }
}

/// Atomically creates a node's directory and configuration file. `fill` writes the node's other files.
///
/// The node is meant for development: on any address, it serves clients without TLS or a user.
pub fn create_node_dir<T>(
    parent: &Path,
    spec: &NodeSpec,
    engine: EngineKind,
    fill: impl FnOnce(&Config) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let NodeSpec { name, http, redis, quic } = spec;
    let engine = engine.name();
    let unfinished = parent.join(format!("new-{name}"));
    // Remove the remains of a failed attempt.
    let _ = fs::remove_dir_all(&unfinished);
    create_private_dir(&unfinished)?;
    let mut settings = format!(
        "# The settings of one Gramme node, explained in docs/configuration.md.\n\
         name = \"{name}\"\nhttp_addr = \"{http}\"\nredis_addr = \"{redis}\"\nquic_addr = \"{quic}\"\nengine = \"{engine}\"\n"
    );
    if !http.ip().is_loopback() {
        settings.push_str("insecure_http = true\ninsecure_redis = true\n");
    }
    let file = unfinished.join("gramme.toml");
    write_private(&file, settings.as_bytes())?;
    let created = fill(&Config::load(&file, &[], |_| None)?)?;
    let path = parent.join(name);
    fs::rename(&unfinished, &path)
        .and_then(|()| gramme_log::raw::sync_parent(&path))
        .with_context(|| format!("cannot create {}", path.display()))?;
    Ok(created)
}

/// Fails if the node already belongs to a cluster, has data, or has files of a newer version.
///
/// If the node was removed from its cluster, archives its old files first.
pub fn ensure_uninitialized(config: &Config) -> anyhow::Result<()> {
    let reject = |message: String| Err(crate::exit::exit_error(crate::exit::REJECTED, message));
    crate::ring_file::check_supported(config)?;
    for moved_to in removal::archive_files(config)? {
        eprintln!(
            "gramme: this node was removed from its cluster; moved its old files to {}",
            moved_to.display()
        );
    }
    if config.ring_file.exists() {
        let cluster = RingFile::read(&config.ring_file)?.ring.cluster;
        return reject(format!(
            "this node already belongs to cluster '{cluster}'; start it with `gramme node`. To use it \
             for another cluster, stop it and move {} and {} elsewhere",
            config.ring_file.display(),
            config.data_dir.display()
        ));
    }
    let directory = &config.data_dir;
    if Store::exists(directory) || has_unknown_files(directory)? {
        let path = directory.display();
        return reject(format!("{path} is not empty; move its files elsewhere, or set a different data_dir"));
    }
    Ok(())
}

/// Returns `true` if `directory` has no store but contains files other than the lock, the lost-disk marker
/// and `lost+found`.
pub fn has_unknown_files(directory: &Path) -> anyhow::Result<bool> {
    if Store::exists(directory) {
        return Ok(false);
    }
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        entries => entries.with_context(|| format!("cannot read {}", directory.display()))?,
    };
    let is_ignored =
        |name: &std::ffi::OsStr| name == "LOCK" || name == "lost+found" || name == LOST_DISK_MARKER;
    Ok(entries.into_iter().any(|entry| !entry.is_ok_and(|entry| is_ignored(&entry.file_name()))))
}

/// Restricts an empty data directory to its owner. The root of a new file system is accessible to all users.
pub fn make_empty_directory_private(directory: &Path) -> anyhow::Result<()> {
    if !Store::exists(directory) && !has_unknown_files(directory)? {
        // The store reports a missing permission, with the mode that it needs.
        let _ = fs::set_permissions(directory, fs::Permissions::from_mode(0o700));
    }
    Ok(())
}

/// Returns the options with which this process creates or opens a node's store.
pub fn storage_options(config: &Config) -> Options {
    Options { supported_version: crate::supported_version(), ..Options::new(config.engine, LEAF_BITS) }
}

/// Writes a node's certificates, keys and ring file to the configured paths, and creates an empty store.
pub fn write_node_files(config: &Config, identity: &Identity<'_>, ring: &RingFile) -> anyhow::Result<()> {
    let texts = [
        (&config.ca_file, identity.ca),
        (&config.ca_key_file, identity.ca_key),
        (&config.cert_file, identity.certificate),
        (&config.key_file, identity.key),
    ];
    for (path, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
        write_private(path, text.as_bytes())?;
    }
    // See `wait_for_node_files`.
    let key = fs::File::options().write(true).open(&config.key_file)?;
    key.lock().with_context(|| format!("cannot lock {}", config.key_file.display()))?;
    ring.write(&config.ring_file)?;
    // Create the store last: a node without a store fails to start and explains how to recover.
    make_empty_directory_private(&config.data_dir)?;
    Store::create(&config.data_dir, rand::random(), &storage_options(config))?;
    Ok(())
}

/// Blocks until another process that is writing this node's ring file and empty store has finished.
///
/// After that call has written the ring file and before it has created the store, the node looks as if it had
/// lost its disk.
pub fn wait_for_node_files(config: &Config) {
    // A key that cannot be read is reported later.
    let _ = fs::File::open(&config.key_file).and_then(|key| key.lock_shared());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_exists_after_waiting_for_concurrent_init() {
        let directory = tempfile::tempdir().unwrap();
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let spec = NodeSpec { name: "n1".to_owned(), http: any, redis: any, quic: any };
        let ca = CertificateAuthority::create("test").unwrap();
        let issued = ca.issue_node(&[]).unwrap();
        let layout = initial_layout(&[Member::new(issued.node.unwrap())], 1, 2).unwrap();
        let identity = Identity::new(&ca, &issued);
        let ring = initial_ring("test", Vec::new(), layout);
        let race = |config: &Config| {
            std::thread::scope(|scope| {
                let init = scope.spawn(|| write_node_files(config, &identity, &ring));
                while !config.ring_file.exists() && !init.is_finished() {
                    std::thread::yield_now();
                }
                wait_for_node_files(config);
                Ok(Store::exists(&config.data_dir))
            })
        };
        assert!(create_node_dir(directory.path(), &spec, EngineKind::default(), race).unwrap());
    }
}
