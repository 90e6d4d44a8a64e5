//! Creates a cluster, and the files of its nodes: their identity, the ring with its secrets, and an empty store.
//!
//! Clusters are created only when an operator asks for it. A node that finds no cluster never creates one.

use crate::files::make_private;
use std::fs;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, ensure};
use gramme_api::{LEAF_BITS, Secrets};
use gramme_ring::{Layout, Member, NodeId, PlanRequest, plan};
use gramme_storage::{EngineKind, Options, Store};
use gramme_transport::{Authority, Issued};
use gramme_wire::client::RingReply;

use crate::config::Config;
use crate::files::write_private;
use crate::ring_file::RingFile;
use crate::{certificates, removal};

/// The default number of partitions (Q).
pub const PARTITIONS: u32 = 1 << 10;

/// A file that marks a data directory as the replacement of a lost one. It can stay after the data is restored.
pub const LOST: &str = "lost-disk.txt";

/// A node to create on this machine.
pub struct Plot {
    pub name: String,
    pub http: SocketAddr,
    pub redis: SocketAddr,
    pub quic: SocketAddr,
}

/// A node's certificate and key, and the cluster's authority, as PEM.
pub struct Identity<'a> {
    pub authority: &'a str,
    /// Empty if the node is not to let others join.
    pub authority_key: &'a str,
    pub certificate: &'a str,
    pub key: &'a str,
}

impl<'a> Identity<'a> {
    pub fn new(authority: &'a Authority, issued: &'a Issued) -> Self {
        Self {
            authority: authority.certificate(),
            authority_key: authority.key(),
            certificate: &issued.certificate,
            key: &issued.key,
        }
    }
}

/// Creates a cluster in `directory`: one subdirectory per node, and the certificate of a client. Each plot has its zone.
pub fn found(
    directory: &Path,
    cluster: &str,
    plots: &[Plot],
    zones: &[String],
    replicas: u8,
    engine: EngineKind,
) -> anyhow::Result<()> {
    let authority = Authority::found(cluster)?;
    write_private(&directory.join("ca.pem"), authority.certificate().as_bytes())?;
    let client = authority.issue_client("dev")?;
    write_private(&directory.join("client.pem"), client.certificate.as_bytes())?;
    write_private(&directory.join("client.key"), client.key.as_bytes())?;
    let issued: Vec<Issued> = plots
        .iter()
        .map(|plot| authority.issue_node(&certificates::hosts(&[plot.quic.to_string()])))
        .collect::<Result<_, _>>()?;
    let ids: Vec<NodeId> = issued.iter().filter_map(|issued| issued.node).collect();
    let members: Vec<Member> =
        ids.iter().zip(zones).map(|(&id, zone)| Member::new(id).in_zone(zone)).collect();
    let layout = first_layout(&members, replicas, PARTITIONS)?;
    let addresses = ids.iter().zip(plots).map(|(&id, plot)| (id, vec![plot.quic.to_string()])).collect();
    let file = first_ring(cluster, addresses, layout);
    for (plot, issued) in plots.iter().zip(&issued) {
        make_node(directory, plot, engine, |config| {
            settle(config, &Identity::new(&authority, issued), &file)
        })?;
    }
    Ok(())
}

pub fn first_layout(members: &[Member], replicas: u8, partitions: u32) -> anyhow::Result<Layout> {
    ensure!(partitions.is_power_of_two(), "the number of partitions must be a power of two");
    let depth = partitions.trailing_zeros() as u8;
    Ok(plan(&PlanRequest { members, replicas, depth, previous: None })?.layout)
}

/// The ring of a new cluster, with new random secrets.
pub fn first_ring(cluster: &str, addresses: Vec<(NodeId, Vec<String>)>, layout: Layout) -> RingFile {
    let ring = RingReply { cluster: cluster.to_owned(), placement_key: rand::random(), addresses, layout };
    RingFile { ring, secrets: Secrets { current: (1, rand::random()), previous: None } }
}

/// Creates a node's directory and settings atomically. `fill` adds the files that the settings name.
pub fn make_node<T>(
    parent: &Path,
    plot: &Plot,
    engine: EngineKind,
    fill: impl FnOnce(&Config) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let (Plot { name, http, redis, quic }, engine) = (plot, engine.name());
    let unfinished = parent.join(format!("new-{name}"));
    // Remove the remains of a failed attempt.
    let _ = fs::remove_dir_all(&unfinished);
    make_private(&unfinished)?;
    let settings = format!(
        "# The settings of one Gramme node, explained in docs/configuration.md.\n\
         name = \"{name}\"\nhttp = \"{http}\"\nredis = \"{redis}\"\nquic = \"{quic}\"\nengine = \"{engine}\"\n"
    );
    let file = unfinished.join("gramme.toml");
    write_private(&file, settings.as_bytes())?;
    let made = fill(&Config::load(&file, &[], |_| None)?)?;
    let path = parent.join(name);
    fs::rename(&unfinished, &path)
        .and_then(|()| gramme_log::raw::sync_parent(&path))
        .with_context(|| format!("cannot make {}", path.display()))?;
    Ok(made)
}

/// Refuses a node that already belongs to a cluster or has data.
pub fn refuse_settled(config: &Config) -> anyhow::Result<()> {
    let refuse = |what: String| Err(crate::exit::failure(crate::exit::REFUSED, what));
    for kept in removal::set_aside(config)? {
        eprintln!("gramme: this node was removed from its cluster; moved its files to {}", kept.display());
    }
    if config.ring.exists() {
        let cluster = RingFile::read(&config.ring)?.ring.cluster;
        return refuse(format!(
            "this node already belongs to the cluster '{cluster}'; start it with `gramme node`. To take it out of that cluster, \
             stop it, and move {} and {} away",
            config.ring.display(),
            config.data_dir.display()
        ));
    }
    let directory = &config.data_dir;
    if has_store(directory) || holds_something(directory)? {
        let path = directory.display();
        return refuse(format!("{path} is not empty: move its files away, or set another data_dir"));
    }
    Ok(())
}

/// Whether there is a store in a directory.
pub fn has_store(directory: &Path) -> bool {
    directory.join("IDENTITY").exists()
}

/// Whether a directory without a store contains other files than locks and those of a new file system.
pub fn holds_something(directory: &Path) -> anyhow::Result<bool> {
    if has_store(directory) {
        return Ok(false);
    }
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        entries => entries.with_context(|| format!("cannot read {}", directory.display()))?,
    };
    let is_nothing = |name: &std::ffi::OsStr| name == "LOCK" || name == "lost+found" || name == LOST;
    Ok(entries.flatten().any(|entry| !is_nothing(&entry.file_name())))
}

/// Writes a node's files where its settings say, and creates an empty store.
pub fn settle(config: &Config, identity: &Identity<'_>, ring: &RingFile) -> anyhow::Result<()> {
    let texts = [
        (&config.ca, identity.authority),
        (&config.ca_key, identity.authority_key),
        (&config.cert, identity.certificate),
        (&config.key, identity.key),
    ];
    for (path, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
        write_private(path, text.as_bytes())?;
    }
    // See `wait_until_settled`.
    let key = fs::File::options().write(true).open(&config.key)?;
    key.lock().with_context(|| format!("cannot lock {}", config.key.display()))?;
    ring.write(&config.ring)?;
    // The store comes last: a node without one refuses to start and explains what to do.
    Store::create(&config.data_dir, rand::random(), &Options::new(config.engine, LEAF_BITS))?;
    Ok(())
}

/// Waits for a [`settle`] of another process that has written the ring file. Until its end there is no store, as after a lost disk.
pub fn wait_until_settled(config: &Config) {
    // A key that cannot be read is reported later.
    let _ = fs::File::open(&config.key).and_then(|key| key.lock_shared());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_has_seen_the_ring_file_and_waited_finds_the_store() {
        let (directory, any) = (tempfile::tempdir().unwrap(), SocketAddr::from(([127, 0, 0, 1], 0)));
        let plot = Plot { name: "n1".to_owned(), http: any, redis: any, quic: any };
        let authority = Authority::found("test").unwrap();
        let issued = authority.issue_node(&[]).unwrap();
        let layout = first_layout(&[Member::new(issued.node.unwrap())], 1, 2).unwrap();
        let (identity, ring) = (Identity::new(&authority, &issued), first_ring("test", Vec::new(), layout));
        let race = |config: &Config| {
            std::thread::scope(|scope| {
                let init = scope.spawn(|| settle(config, &identity, &ring));
                while !config.ring.exists() && !init.is_finished() {
                    std::thread::yield_now();
                }
                wait_until_settled(config);
                Ok(has_store(&config.data_dir))
            })
        };
        assert!(make_node(directory.path(), &plot, EngineKind::default(), race).unwrap());
    }
}
