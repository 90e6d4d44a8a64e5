//! Creates a cluster, and the files of its nodes: their identity, the ring with its secrets, and an empty store.
//!
//! Clusters are created only when an operator asks for it. A node that finds no cluster never creates one.

use std::fs;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, ensure};
use gramme_api::{LEAF_BITS, SigningKeys};
use gramme_ring::{Layout, Member, NodeId, PlanRequest, plan};
use gramme_storage::{EngineKind, Options, Store};
use gramme_transport::{CertificateAuthority, IssuedCertificate};
use gramme_wire::client::RingReply;

use crate::config::Config;
use crate::files::{create_private_dir, write_private};
use crate::ring_file::RingFile;
use crate::{certificates, removal};

/// The default number of partitions (Q).
pub const DEFAULT_PARTITIONS: u32 = 1 << 10;

/// A file that marks a data directory as the replacement of a lost one. It can stay after the data is restored.
pub const LOST_DISK_MARKER: &str = "lost-disk.txt";

/// A node to create on this machine.
pub struct NodeSpec {
    pub name: String,
    pub http: SocketAddr,
    pub redis: SocketAddr,
    pub quic: SocketAddr,
}

/// A node's certificate and key, and the cluster's authority, as PEM.
pub struct Identity<'a> {
    pub ca: &'a str,
    /// Empty if the node is not to let others join.
    pub ca_key: &'a str,
    pub certificate: &'a str,
    pub key: &'a str,
}

impl<'a> Identity<'a> {
    pub fn new(ca: &'a CertificateAuthority, issued: &'a IssuedCertificate) -> Self {
        Self { ca: ca.certificate(), ca_key: ca.key(), certificate: &issued.certificate, key: &issued.key }
    }
}

/// Creates a cluster in `directory`: one subdirectory per node, and the certificate of a client. Each plot has its zone.
pub fn bootstrap(
    directory: &Path,
    cluster: &str,
    specs: &[NodeSpec],
    zones: &[String],
    replicas: u8,
    engine: EngineKind,
) -> anyhow::Result<()> {
    let ca = CertificateAuthority::create(cluster)?;
    write_private(&directory.join("ca.pem"), ca.certificate().as_bytes())?;
    let client = ca.issue_client("dev")?;
    write_private(&directory.join("client.pem"), client.certificate.as_bytes())?;
    write_private(&directory.join("client.key"), client.key.as_bytes())?;
    let issued: Vec<IssuedCertificate> = specs
        .iter()
        .map(|spec| ca.issue_node(&certificates::hosts(&[spec.quic.to_string()])))
        .collect::<Result<_, _>>()?;
    let ids: Vec<NodeId> = issued.iter().filter_map(|issued| issued.node).collect();
    let members: Vec<Member> =
        ids.iter().zip(zones).map(|(&id, zone)| Member::new(id).with_zone(zone)).collect();
    let layout = initial_layout(&members, replicas, DEFAULT_PARTITIONS)?;
    let addresses = ids.iter().zip(specs).map(|(&id, spec)| (id, vec![spec.quic.to_string()])).collect();
    let file = initial_ring(cluster, addresses, layout);
    for (spec, issued) in specs.iter().zip(&issued) {
        create_node_dir(directory, spec, engine, |config| {
            write_node_files(config, &Identity::new(&ca, issued), &file)
        })?;
    }
    Ok(())
}

pub fn initial_layout(members: &[Member], replicas: u8, partitions: u32) -> anyhow::Result<Layout> {
    ensure!(partitions.is_power_of_two(), "the number of partitions must be a power of two");
    let depth = partitions.trailing_zeros() as u8;
    Ok(plan(&PlanRequest { members, replicas, depth, previous: None })?.layout)
}

/// The ring of a new cluster, with new random secrets.
pub fn initial_ring(cluster: &str, addresses: Vec<(NodeId, Vec<String>)>, layout: Layout) -> RingFile {
    let ring = RingReply { cluster: cluster.to_owned(), placement_key: rand::random(), addresses, layout };
    RingFile { ring, signing_keys: SigningKeys { current: (1, rand::random()), previous: None } }
}

/// Creates a node's directory and settings atomically. `fill` adds the files that the settings name.
pub fn create_node_dir<T>(
    parent: &Path,
    spec: &NodeSpec,
    engine: EngineKind,
    fill: impl FnOnce(&Config) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let (NodeSpec { name, http, redis, quic }, engine) = (spec, engine.name());
    let unfinished = parent.join(format!("new-{name}"));
    // Remove the remains of a failed attempt.
    let _ = fs::remove_dir_all(&unfinished);
    create_private_dir(&unfinished)?;
    let settings = format!(
        "# The settings of one Gramme node, explained in docs/configuration.md.\n\
         name = \"{name}\"\nhttp_addr = \"{http}\"\nredis_addr = \"{redis}\"\nquic_addr = \"{quic}\"\nengine = \"{engine}\"\n"
    );
    let file = unfinished.join("gramme.toml");
    write_private(&file, settings.as_bytes())?;
    let created = fill(&Config::load(&file, &[], |_| None)?)?;
    let path = parent.join(name);
    fs::rename(&unfinished, &path)
        .and_then(|()| gramme_log::raw::sync_parent(&path))
        .with_context(|| format!("cannot make {}", path.display()))?;
    Ok(created)
}

/// Refuses a node that already belongs to a cluster or has data.
pub fn ensure_uninitialized(config: &Config) -> anyhow::Result<()> {
    let reject = |message: String| Err(crate::exit::exit_error(crate::exit::REJECTED, message));
    for moved_to in removal::archive_files(config)? {
        eprintln!(
            "gramme: this node was removed from its cluster; moved its files to {}",
            moved_to.display()
        );
    }
    if config.ring_file.exists() {
        let cluster = RingFile::read(&config.ring_file)?.ring.cluster;
        return reject(format!(
            "this node already belongs to the cluster '{cluster}'; start it with `gramme node`. To take it out of that cluster, \
             stop it, and move {} and {} away",
            config.ring_file.display(),
            config.data_dir.display()
        ));
    }
    let directory = &config.data_dir;
    if has_store(directory) || has_unknown_files(directory)? {
        let path = directory.display();
        return reject(format!("{path} is not empty: move its files away, or set another data_dir"));
    }
    Ok(())
}

/// Whether there is a store in a directory.
pub fn has_store(directory: &Path) -> bool {
    directory.join("IDENTITY").exists()
}

/// Whether a directory without a store contains other files than locks and those of a new file system.
pub fn has_unknown_files(directory: &Path) -> anyhow::Result<bool> {
    if has_store(directory) {
        return Ok(false);
    }
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        entries => entries.with_context(|| format!("cannot read {}", directory.display()))?,
    };
    let is_ignored =
        |name: &std::ffi::OsStr| name == "LOCK" || name == "lost+found" || name == LOST_DISK_MARKER;
    Ok(entries.flatten().any(|entry| !is_ignored(&entry.file_name())))
}

/// Writes a node's files where its settings say, and creates an empty store.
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
    // The store comes last: a node without one refuses to start and explains what to do.
    Store::create(&config.data_dir, rand::random(), &Options::new(config.engine, LEAF_BITS))?;
    Ok(())
}

/// Waits for a [`write_node_files`] of another process that has written the ring file. Until its end there is no store, as after a lost disk.
pub fn wait_for_node_files(config: &Config) {
    // A key that cannot be read is reported later.
    let _ = fs::File::open(&config.key_file).and_then(|key| key.lock_shared());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_exists_after_waiting_for_concurrent_init() {
        let (directory, any) = (tempfile::tempdir().unwrap(), SocketAddr::from(([127, 0, 0, 1], 0)));
        let spec = NodeSpec { name: "n1".to_owned(), http: any, redis: any, quic: any };
        let ca = CertificateAuthority::create("test").unwrap();
        let issued = ca.issue_node(&[]).unwrap();
        let layout = initial_layout(&[Member::new(issued.node.unwrap())], 1, 2).unwrap();
        let (identity, ring) = (Identity::new(&ca, &issued), initial_ring("test", Vec::new(), layout));
        let race = |config: &Config| {
            std::thread::scope(|scope| {
                let init = scope.spawn(|| write_node_files(config, &identity, &ring));
                while !config.ring_file.exists() && !init.is_finished() {
                    std::thread::yield_now();
                }
                wait_for_node_files(config);
                Ok(has_store(&config.data_dir))
            })
        };
        assert!(create_node_dir(directory.path(), &spec, EngineKind::default(), race).unwrap());
    }
}
