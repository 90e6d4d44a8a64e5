//! Decides when a node gives up files that it cannot read, and when it deletes the files that a repair has kept.
//!
//! A read error may be temporary, and may affect all replicas at once. The node therefore retries the read. If it keeps
//! failing, the node asks every other node that owns partitions to read all of its files, and discards the unreadable
//! blocks only if all of them succeed. It asks as a client would, so that this also works while its store cannot be opened.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use futures_util::future::try_join_all;
use gramme_config::certificates;
use gramme_config::config::Config;
use gramme_config::ring_file::RingFile;
use gramme_ring::NodeId;
use gramme_storage::{
    Fault, Hooks, OpenError, OpenedStore, Options, RepairNeed, Store, UnreadableFile, quarantine_directories,
};
use gramme_transport::{
    Connection, ConnectionEvent, Credentials, Endpoint, FrameHeader, Kind, Priority, Protocol, Role,
};
use gramme_wire::ClientMessage;
use gramme_wire::client::{CheckDisk, CheckDiskReply};
use gramme_wire::peer::PendingRepair;
use tokio::sync::mpsc;

use super::disk::Disk;
use super::frames::try_reply;
use super::handle::Shared;
use super::reconnect::resolve;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a block must stay unreadable before the other owners are asked.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The shortest pause before the other owners are asked again.
const MIN_BACKOFF: Duration = Duration::from_secs(10);
/// The ratio of the pause after a check of all files to its duration.
const BACKOFF_FACTOR: u32 = 10;

/// What the monitor thread knows about the readability of the store's files.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DiskState {
    /// All files were readable after the store had counted this many errors.
    Readable { errors: u64 },
    /// The files must be checked, although the store may have counted no error.
    Suspect,
    /// A block is unreadable. Its repair needs `shortfall` more bytes of free space.
    Unreadable { shortfall: u64 },
    /// The other owners have read their copies, so the node may restart and discard the unreadable blocks of these files.
    MayDiscard(Vec<PathBuf>),
}

/// The state that the monitor thread shares with the workers.
pub(super) struct DiskMonitor {
    state: Mutex<DiskState>,
    /// The repair that the main worker last reported.
    pending_repair: Mutex<Option<PendingRepair>>,
    /// Held while all files are read for another node, so that one such check runs at a time.
    checking: Mutex<()>,
    /// The corruption that such a check has found, until the store has been told.
    corruption: Mutex<Option<String>>,
    /// The time by which each node will ask for another check if it is still waiting.
    askers: Mutex<BTreeMap<NodeId, Instant>>,
}

impl DiskMonitor {
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::new(DiskState::Readable { errors: 0 }),
            // Until its first report, the node must not vouch for its data.
            pending_repair: Mutex::new(Some(PendingRepair::Checking)),
            checking: Mutex::default(),
            corruption: Mutex::default(),
            askers: Mutex::default(),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, DiskState> {
        lock(&self.state)
    }

    pub(super) fn has_asked_recently(&self, node: NodeId) -> bool {
        lock(&self.askers).get(&node).is_some_and(|until| Instant::now() < *until)
    }

    /// Exchanges findings with the store, and returns what its repair is waiting for.
    pub(super) fn update(&self, disk: &Disk) -> Option<PendingRepair> {
        if let Some(reason) = lock(&self.corruption).take() {
            disk.report_corrupt_file(&reason);
        }
        // Whole MiB, because each change is an input of the state machine.
        let needs_space = |bytes: u64| PendingRepair::NeedsSpace(bytes.next_multiple_of(1 << 20));
        let repair = match *self.state() {
            DiskState::Readable { errors } if errors >= disk.stats().disk_errors => {
                disk.repair_need().map(|need| match need {
                    RepairNeed::Space(bytes) => needs_space(bytes),
                    RepairNeed::Backoff => PendingRepair::Failed,
                    RepairNeed::Reopen => PendingRepair::NeedsRestart,
                })
            }
            DiskState::Readable { .. } | DiskState::Suspect => Some(PendingRepair::Checking),
            DiskState::Unreadable { shortfall: 0 } | DiskState::MayDiscard(_) => {
                Some(PendingRepair::Unreadable)
            }
            DiskState::Unreadable { shortfall } => Some(needs_space(shortfall)),
        };
        *self.pending_repair() = repair;
        repair
    }

    fn pending_repair(&self) -> MutexGuard<'_, Option<PendingRepair>> {
        lock(&self.pending_repair)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Opens the store. While a file that this needs is unreadable, waits for the disk or for the other owners.
/// While a repair that it needs does not fit, waits for space.
pub(super) fn open_store(
    config: &Config,
    options: Options,
    hooks: impl Fn() -> Hooks,
) -> anyhow::Result<OpenedStore> {
    let (mut approved, mut owners) =
        (config.discard_unreadable.clone(), OtherOwners { ask_at: Instant::now() });
    loop {
        let is_approved = |file: &Path| approved.iter().any(|approved| file.starts_with(approved));
        if !approved.is_empty()
            && let Err(error) = UnreadableFile::discard_all(&config.data_dir, &options, is_approved)
        {
            tracing::error!(%error, "cannot discard the unreadable blocks; if this recurs, replace the disk");
        }
        approved.clear();
        let error = match Store::open(&config.data_dir, options, hooks()) {
            Err(error) if error.fault() == Fault::Device => error,
            Err(error @ OpenError::NoSpaceToRepair { .. }) => {
                tracing::error!("{error}");
                if !delete_quarantine(config, || owners.have_read_their_copies(config)) {
                    thread::sleep(MIN_BACKOFF);
                }
                continue;
            }
            opened => return Ok(opened?),
        };
        let Some(mut unreadable) = Unreadable::find(config) else { return Err(error.into()) };
        while unreadable.persists() && !unreadable.owners.have_read_their_copies(config) {}
        approved = unreadable.into_paths();
    }
}

/// Runs the monitor thread until the node stops.
pub(super) fn run(shared: &Shared) {
    let (config, monitor) = (&shared.config, &shared.disk_monitor);
    let is_running = || !shared.stopping.load(Ordering::Acquire);
    let (mut owners, mut check_at) = (OtherOwners { ask_at: Instant::now() }, Instant::now());
    while is_running() {
        thread::sleep(POLL_INTERVAL);
        delete_quarantine_if_needed(shared, &mut owners);
        let (errors, started_at) = (shared.stats().storage.disk_errors, Instant::now());
        if *monitor.state() == (DiskState::Readable { errors }) || started_at < check_at {
            continue;
        }
        let Some(mut unreadable) = Unreadable::find(config) else {
            *monitor.state() = DiskState::Readable { errors };
            check_at = started_at + started_at.elapsed() * BACKOFF_FACTOR;
            continue;
        };
        while is_running() && unreadable.persists() {
            let needed: u64 = unreadable.files.iter().map(UnreadableFile::repair_bytes).sum();
            let shortfall = needed.saturating_sub(shared.stats().storage.disk_free_bytes);
            *monitor.state() = DiskState::Unreadable { shortfall };
            delete_quarantine_if_needed(shared, &mut owners);
            if shortfall == 0 && unreadable.owners.have_read_their_copies(config) {
                *monitor.state() = DiskState::MayDiscard(unreadable.into_paths());
                return;
            }
        }
        *monitor.state() = DiskState::Suspect;
    }
}

/// Deletes the files that repairs have kept, if their space is needed and other nodes have their data.
fn delete_quarantine_if_needed(shared: &Shared, owners: &mut OtherOwners) {
    let is_repair_waiting =
        matches!(*shared.disk_monitor.pending_repair(), Some(PendingRepair::NeedsSpace(_)));
    let has_replicas = shared.peer_snapshot().layout.replication_factor() > 1;
    if has_replicas && (is_repair_waiting || shared.stats().storage.disk_full > 0) {
        delete_quarantine(&shared.config, || {
            shared.is_ready() || owners.have_read_their_copies(&shared.config)
        });
    }
}

/// Deletes the files that repairs have kept, if there are any and `is_safe` agrees. Returns `true` if it did.
fn delete_quarantine(config: &Config, is_safe: impl FnOnce() -> bool) -> bool {
    let directories = quarantine_directories(&config.data_dir);
    let is_deleted = !directories.is_empty()
        && is_safe()
        && directories.iter().try_for_each(std::fs::remove_dir_all).is_ok();
    if is_deleted {
        tracing::warn!(?directories, "deleted damaged files, because their disk space is needed");
    }
    is_deleted
}

/// Files that the disk cannot read.
struct Unreadable {
    files: Vec<UnreadableFile>,
    owners: OtherOwners,
}

impl Unreadable {
    fn find(config: &Config) -> Option<Self> {
        let files = UnreadableFile::find_all(&config.data_dir);
        let files =
            files.inspect_err(|error| tracing::warn!(%error, "cannot check the store's files")).ok()?;
        let first = files.first()?;
        tracing::error!(
            "{first}; nothing was discarded. Waiting until the disk works again, or until the other owners have read \
             their own copies. To give up the unreadable blocks instead, start the node once with --discard-unreadable"
        );
        Some(Self { files, owners: OtherOwners { ask_at: Instant::now() + GRACE_PERIOD } })
    }

    fn into_paths(self) -> Vec<PathBuf> {
        self.files.into_iter().map(|file| file.path).collect()
    }

    /// Pauses, and then returns `true` if a file is still unreadable.
    fn persists(&mut self) -> bool {
        thread::sleep(POLL_INTERVAL);
        while self.files.pop_if(|file| !file.persists()).is_some() {}
        !self.files.is_empty()
    }
}

struct OtherOwners {
    ask_at: Instant,
}

impl OtherOwners {
    /// Asks the other owners, unless it is too early for that. Blocks while they read their files.
    fn have_read_their_copies(&mut self, config: &Config) -> bool {
        let started_at = Instant::now();
        if started_at < self.ask_at {
            return false;
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let result =
            runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(check_other_owners(config)));
        self.ask_at = Instant::now() + MIN_BACKOFF.max(started_at.elapsed() * 2);
        result.inspect_err(|error| tracing::warn!("keeping the damaged files, because {error:#}")).is_ok()
    }
}

async fn check_other_owners(config: &Config) -> anyhow::Result<()> {
    let (ring, credentials) =
        (RingFile::read(&config.ring_file)?.ring, Arc::new(certificates::read(config)?));
    let (&Role::Node(local), layout) = (credentials.role(), &ring.layout) else {
        bail!("this is not a node")
    };
    let mut others = BTreeSet::new();
    for partition in layout.partitions() {
        ensure!(
            layout.read_owners(partition).any(|owner| owner != local),
            "no other node has partition {partition}"
        );
        // This includes the partitions of which this node has only hints, or rows that it has yet to hand off.
        others.extend(layout.read_owners(partition).filter(|owner| *owner != local));
    }
    let connect = |node| {
        let known =
            ring.addresses.iter().filter(move |(id, _)| *id == node).flat_map(|(_, addresses)| addresses);
        Owner::connect(node, known.chain(&config.seeds), &credentials)
    };
    // No node reads its whole disk for nothing while another one is down.
    let owners = try_join_all(others.into_iter().map(connect)).await?;
    try_join_all(owners.into_iter().map(Owner::check_disk)).await.map(drop)
}

/// A client connection to another node.
struct Owner {
    endpoint: Endpoint,
    connection: Connection,
    events: mpsc::Receiver<ConnectionEvent>,
}

impl Owner {
    async fn connect(
        node: NodeId,
        addresses: impl Iterator<Item = &String>,
        credentials: &Arc<Credentials>,
    ) -> anyhow::Result<Self> {
        for text in addresses {
            for address in resolve(text).await.unwrap_or_default() {
                let any: SocketAddr = if address.is_ipv4() {
                    (Ipv4Addr::UNSPECIFIED, 0).into()
                } else {
                    (Ipv6Addr::UNSPECIFIED, 0).into()
                };
                let (sender, events) = mpsc::channel(16);
                let endpoint = Endpoint::bind(any, Arc::clone(credentials), None, sender)?;
                if let Ok(connection) = endpoint.connect(address, Protocol::Client, Some(node)).await {
                    return Ok(Self { endpoint, connection, events });
                }
            }
        }
        bail!("node {node} is unreachable")
    }

    async fn check_disk(mut self) -> anyhow::Result<()> {
        let (node, request) = (self.connection.role_id(), ClientMessage::CheckDisk(CheckDisk {}));
        let header = FrameHeader { kind: Kind::Request, method: request.method(), id: 1, ttl: 0 };
        self.connection.send_with(Priority::Foreground, header, |out| request.encode(out))?;
        let frame = loop {
            match self.events.recv().await {
                Some(ConnectionEvent::Frames { mut frames, .. }) => break frames.pop(),
                Some(ConnectionEvent::Closed { .. }) | None => break None,
                Some(_) => {}
            }
        };
        self.endpoint.close().await;
        let frame = frame.with_context(|| format!("node {node} did not reply"))?;
        let reply = ClientMessage::decode(frame.method, frame.body, gramme_config::supported_version())?;
        ensure!(
            reply == ClientMessage::CheckDiskReply(CheckDiskReply { is_intact: true }),
            "node {node} has disk errors too, or is not quorum-eligible"
        );
        Ok(())
    }
}

/// Verifies all of this node's files for another node, and replies when that is done.
pub(super) fn check_for_peer(shared: &Arc<Shared>, connection: &Connection, id: u64) {
    let (shared, asker) = (Arc::clone(shared), connection.clone());
    let check = move || {
        let monitor = &shared.disk_monitor;
        let _turn = monitor.checking.lock();
        let is_sound = || {
            let stats = shared.stats().replica;
            stats.partitions_recovering + stats.partitions_unverified == 0
                && monitor.pending_repair().is_none()
        };
        let is_readable = || {
            let Err(error) = Store::check_files(&shared.config.data_dir, gramme_config::supported_version())
            else {
                return true;
            };
            if error.fault() == Fault::Corrupt {
                *lock(&monitor.corruption) = Some(error.to_string());
            } else if let state @ DiskState::Readable { .. } = &mut *monitor.state() {
                *state = DiskState::Suspect;
            }
            false
        };
        let started_at = Instant::now();
        let is_intact = !asker.is_closed() && is_sound() && is_readable() && is_sound();
        lock(&monitor.askers)
            .insert(asker.role_id(), Instant::now() + 3 * MIN_BACKOFF.max(2 * started_at.elapsed()));
        if try_reply(&asker, id, &ClientMessage::CheckDiskReply(CheckDiskReply { is_intact })).is_err() {
            asker.close("cannot reply");
        }
    };
    let is_node = matches!(connection.role(), Role::Node(_));
    if !is_node || thread::Builder::new().name("disk-check".to_owned()).spawn(check).is_err() {
        connection.close("cannot check the disk for this client");
    }
}
