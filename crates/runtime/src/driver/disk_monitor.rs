//! Decides when a node discards unreadable files, and when it deletes the files that a repair has kept.
//!
//! A read error may be temporary, and may affect all replicas at once. The node therefore retries the read. If it keeps
//! failing, the node requests a disk check from every other node that owns partitions, and discards the unreadable blocks
//! only if all checks succeed. It connects as a client, so that this also works while its store cannot be opened.
//! In the same way, a node that cannot open its store reports the reason to the other members.
//!
//! A disk check reads the whole store on all healthy replicas at once, so no request can avoid it. It is therefore throttled.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use futures_util::future::{join_all, try_join_all};
use gramme_config::certificates;
use gramme_config::config::Config;
use gramme_config::ring_file::RingFile;
use gramme_ring::NodeId;
use gramme_storage::raw::{
    Fault, OpenError, OpenedStore, Options, REPAIR_BACKOFF, RepairNeed, Store, UnreadableFile,
    quarantine_directories, space_shortfall,
};
use gramme_transport::raw::{Connection, ConnectionEvent, Endpoint, FrameHeader, Kind, Priority, Protocol};
use gramme_transport::{Credentials, Role};
use gramme_wire::ClientMessage;
use gramme_wire::client::{CheckDisk, CheckDiskReply, ReportRepair, RingReply};
use gramme_wire::peer::{DiskPressure, PendingRepair};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};

use super::check_pace::CheckPace;
use super::disk::{self, Disk};
use super::frames::try_reply;
use super::handle::Shared;
use super::reconnect::resolve;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a block must stay unreadable before disk checks are requested from the other owners.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The shortest pause between two rounds of such requests.
const MIN_BACKOFF: Duration = Duration::from_secs(10);
/// The longest such pause. It can be much shorter than a round, because the other owners throttle their checks.
const MAX_ROUND_BACKOFF: Duration = Duration::from_secs(600);
/// How long the result of a successful round stays valid.
const APPROVAL_LIFETIME: Duration = Duration::from_secs(600);
/// The ratio of the pause after a check of this node's files to its duration.
const BACKOFF_FACTOR: u32 = 10;
/// The longest backoff. A check can take arbitrarily long if the disk or the process stalls.
const MAX_BACKOFF: Duration = Duration::from_secs(6 * 3_600);
/// The pause between the reports of a node that cannot open its store.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How long such a report stays valid.
const REPORT_LIFETIME: Duration = Duration::from_secs(60);
/// The timeout of a request that another node answers at once, including the attempts to connect.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The readability of the store's files, as observed by the monitor thread.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DiskState {
    /// All files were readable after the store had counted this many errors.
    Readable { errors: u64 },
    /// The files must be checked, although the store may have counted no error.
    Suspect,
    /// A block is unreadable.
    Unreadable(PendingRepair),
    /// The other owners have read their copies, so the node may restart and discard the unreadable blocks of these files.
    MayDiscard(Vec<PathBuf>),
}

/// The state that the monitor thread shares with the workers.
pub(super) struct DiskMonitor {
    state: Mutex<DiskState>,
    /// The repair that this node last reported.
    pending_repair: Mutex<Option<PendingRepair>>,
    /// Held while all files are read for another node, so that one such check runs at a time.
    checking: Mutex<()>,
    /// The corruption that such a check has found, until it is reported to the store.
    corruption: Mutex<Option<String>>,
    /// The number of errors that the store has counted.
    errors: AtomicU64,
    /// Whether the store rejects some writes for lack of space.
    is_space_low: AtomicBool,
    /// Whether all of this node's replicas count toward quorums.
    is_eligible: AtomicBool,
    pub(super) pace: CheckPace,
    /// Whether the store is corrupt, and could be reopened for its repair.
    is_repairable: AtomicBool,
    /// Whether the search for corrupt tables has ended. It runs before the store is reopened, while the node still serves.
    has_searched: AtomicBool,
    /// The thread of that search, once it has started.
    search: Mutex<Option<thread::JoinHandle<()>>>,
    /// The time at which unreadable blocks could not be discarded, unless lack of space explains that.
    discard_failed_at: Mutex<Option<Instant>>,
    /// The last report of each node that could not open its store, and the time of its arrival.
    reports: Mutex<BTreeMap<NodeId, (PendingRepair, Instant)>>,
}

impl DiskMonitor {
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::new(DiskState::Readable { errors: 0 }),
            // Until its first report, the node must not vouch for its data.
            pending_repair: Mutex::new(Some(PendingRepair::Checking)),
            checking: Mutex::default(),
            corruption: Mutex::default(),
            errors: AtomicU64::new(0),
            is_space_low: AtomicBool::new(false),
            is_eligible: AtomicBool::new(false),
            pace: CheckPace::new(),
            is_repairable: AtomicBool::new(false),
            has_searched: AtomicBool::new(false),
            search: Mutex::default(),
            discard_failed_at: Mutex::default(),
            reports: Mutex::default(),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock()
    }

    pub(super) fn set_eligible(&self, is_eligible: bool) {
        self.is_eligible.store(is_eligible, Ordering::Release);
    }

    /// Waits until the search for corrupt tables has ended. Once the node is stopping, that takes at most one read and its pause.
    pub(super) fn join_search(&self) {
        // The panic hook has already reported a panic of the thread.
        let _ = self.search.lock().take().map(thread::JoinHandle::join);
    }

    /// Records another node's report, and closes its connection to confirm that.
    pub(super) fn on_report(&self, connection: &Connection, repair: PendingRepair) {
        if let Role::Node(node) = connection.role() {
            self.reports.lock().insert(*node, (repair, Instant::now()));
        }
        connection.close("a report has no reply");
    }

    pub(super) fn reported_repair(&self, node: NodeId) -> Option<PendingRepair> {
        self.reports
            .lock()
            .get(&node)
            .filter(|(_, at)| at.elapsed() < REPORT_LIFETIME)
            .map(|(repair, _)| *repair)
    }

    /// Returns what the repair of `files` is waiting for. `Unreadable` means that it needs only approval.
    fn need_of(&self, config: &Config, files: &[UnreadableFile]) -> PendingRepair {
        let shortfall =
            space_shortfall(&config.data_dir, files.iter().map(UnreadableFile::repair_bytes).sum());
        let mut failed_at = self.discard_failed_at.lock();
        failed_at.take_if(|at| shortfall > 0 || at.elapsed() >= REPAIR_BACKOFF);
        match (shortfall, *failed_at) {
            (0, None) => PendingRepair::Unreadable,
            (0, Some(_)) => PendingRepair::Failed,
            (bytes, _) => needs_space(bytes),
        }
    }

    /// Exchanges findings with the store, and returns what its repair is waiting for.
    pub(super) fn update(&self, disk: &Disk) -> Option<PendingRepair> {
        if let Some(reason) = self.corruption.lock().take() {
            disk.report_corrupt_file(&reason);
        }
        self.errors.store(disk.errors(), Ordering::Release);
        self.is_space_low.store(disk.disk_pressure() != DiskPressure::Normal, Ordering::Release);
        let repair = match *self.state() {
            DiskState::Readable { errors } if errors >= disk.errors() => {
                disk.repair_need().map(|need| match need {
                    RepairNeed::Space(bytes) => needs_space(bytes),
                    RepairNeed::Backoff => PendingRepair::Failed,
                    RepairNeed::Reopen if self.has_searched.load(Ordering::Acquire) => {
                        PendingRepair::NeedsRestart
                    }
                    RepairNeed::Reopen => {
                        self.is_repairable.store(true, Ordering::Release);
                        PendingRepair::Checking
                    }
                })
            }
            DiskState::Readable { .. } | DiskState::Suspect => Some(PendingRepair::Checking),
            DiskState::Unreadable(need) => Some(need),
            DiskState::MayDiscard(_) => Some(PendingRepair::Unreadable),
        };
        *self.pending_repair() = repair;
        repair
    }

    fn pending_repair(&self) -> MutexGuard<'_, Option<PendingRepair>> {
        self.pending_repair.lock()
    }
}

/// Rounds up to whole MiB, because each change is an input of the state machine.
const fn needs_space(bytes: u64) -> PendingRepair {
    PendingRepair::NeedsSpace(bytes.next_multiple_of(1 << 20))
}

/// Opens the store. While a file that this needs is unreadable, waits for the disk or for the other owners.
/// While a repair that it needs does not fit, waits for space.
pub(super) fn open_store(shared: &Arc<Shared>, options: Options) -> anyhow::Result<OpenedStore> {
    let config = &shared.config;
    let monitor = &shared.disk_monitor;
    let mut owners = OtherOwners::Idle { ask_at: Instant::now() };
    let mut reporter = Reporter::default();
    let mut approved = config.discard_unreadable.clone();
    let mut is_commanded = approved.contains(&config.data_dir);
    loop {
        let is_approved = |file: &Path| approved.iter().any(|approved| file.starts_with(approved));
        if !approved.is_empty()
            && let Err(error) = UnreadableFile::discard_all(&config.data_dir, &options, is_approved)
        {
            tracing::error!(%error, "cannot discard the unreadable blocks; if this recurs, replace the disk");
            *monitor.discard_failed_at.lock() = Some(Instant::now());
        } else {
            // The operator's command does not extend to later errors.
            is_commanded = false;
        }
        approved.clear();
        let error = match Store::open(&config.data_dir, options, disk::hooks(Arc::clone(&shared.commits))) {
            Err(error) if error.fault() == Fault::Device => error,
            Err(OpenError::NoSpaceToRepair { bytes, .. }) => {
                wait_for_space(shared, bytes, &mut owners, &mut reporter);
                continue;
            }
            opened => return Ok(opened?),
        };
        let Some(mut unreadable) = Unreadable::find(config) else { return Err(error.into()) };
        while unreadable.persists() {
            let need = monitor.need_of(config, &unreadable.files);
            reporter.report(shared, need);
            if let PendingRepair::NeedsSpace(_) = need {
                delete_quarantine(config, || owners.have_read_their_copies(config));
            } else if need == PendingRepair::Unreadable
                && (is_commanded || unreadable.owners.have_read_their_copies(config))
            {
                break;
            }
        }
        approved = unreadable.into_paths();
    }
}

/// Waits until `bytes` are free. Pauses at least once, because the next attempt reads all tables again.
fn wait_for_space(shared: &Arc<Shared>, bytes: u64, owners: &mut OtherOwners, reporter: &mut Reporter) {
    let config = &shared.config;
    let shortfall = || space_shortfall(&shared.config.data_dir, bytes);
    loop {
        reporter.report(shared, needs_space(shortfall().max(1)));
        delete_quarantine(config, || owners.have_read_their_copies(config));
        thread::sleep(REPORT_INTERVAL);
        if shortfall() == 0 {
            return;
        }
    }
}

/// Reports to the log and the other members why the store cannot be opened, until it is dropped.
#[derive(Default)]
struct Reporter {
    /// Ends the reporting thread when it is dropped.
    stop: Option<std::sync::mpsc::Sender<()>>,
}

impl Reporter {
    fn report(&mut self, shared: &Arc<Shared>, need: PendingRepair) {
        *shared.disk_monitor.pending_repair() = Some(need);
        if self.stop.is_some() {
            return;
        }
        let (stop, stopped) = std::sync::mpsc::channel();
        let shared = Arc::clone(shared);
        let report = move || {
            while let Some(repair) = { *shared.disk_monitor.pending_repair() } {
                if let PendingRepair::NeedsSpace(bytes) = repair {
                    tracing::error!(
                        "cannot open the store without a repair; free {} MiB of disk space",
                        bytes >> 20
                    );
                }
                // The next report reaches the members that have missed this one.
                let _ = block_on(report_to_members(&shared.config, repair));
                if stopped.recv_timeout(REPORT_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        };
        self.stop = thread::Builder::new().name("repair-report".to_owned()).spawn(report).ok().map(|_| stop);
    }
}

/// Runs the monitor thread until the node stops.
pub(super) fn run(shared: &Arc<Shared>) {
    let config = &shared.config;
    let monitor = &shared.disk_monitor;
    let is_running = || !shared.stopping.load(Ordering::Acquire);
    let mut owners = OtherOwners::Idle { ask_at: Instant::now() };
    let mut check_at = Instant::now();
    while is_running() {
        thread::sleep(POLL_INTERVAL);
        delete_quarantine_if_needed(shared, &mut owners);
        if monitor.is_repairable.load(Ordering::Acquire) {
            start_search(shared);
        }
        let errors = monitor.errors.load(Ordering::Acquire);
        let started_at = Instant::now();
        if *monitor.state() == (DiskState::Readable { errors }) || started_at < check_at {
            continue;
        }
        let Some(mut unreadable) = Unreadable::find(config) else {
            *monitor.state() = DiskState::Readable { errors };
            check_at = started_at + MAX_BACKOFF.min(started_at.elapsed() * BACKOFF_FACTOR);
            continue;
        };
        while is_running() && unreadable.persists() {
            let need = monitor.need_of(config, &unreadable.files);
            *monitor.state() = DiskState::Unreadable(need);
            delete_quarantine_if_needed(shared, &mut owners);
            if need == PendingRepair::Unreadable && unreadable.owners.have_read_their_copies(config) {
                *monitor.state() = DiskState::MayDiscard(unreadable.into_paths());
                return;
            }
        }
        *monitor.state() = DiskState::Suspect;
    }
}

/// Starts the search for corrupt tables, unless it has started before or the node is stopping.
fn start_search(shared: &Arc<Shared>) {
    // Holding the lock keeps a search from starting after `join_search`.
    let mut search = shared.disk_monitor.search.lock();
    if search.is_none() && !shared.stopping.load(Ordering::Acquire) {
        // The search is throttled, and must not delay the other checks. A failure to start it is retried.
        let shared = Arc::clone(shared);
        *search =
            thread::Builder::new().name("table-search".to_owned()).spawn(move || search_tables(&shared)).ok();
    }
}

/// Locates the corrupt tables for the next repair, unless the node stops first.
fn search_tables(shared: &Shared) {
    let result = Store::locate_corruption(
        &shared.config.data_dir,
        gramme_config::supported_version(),
        shared.disk_monitor.pace.reader(|| shared.stopping.load(Ordering::Acquire)),
    );
    if shared.stopping.load(Ordering::Acquire) {
        return;
    }
    if let Err(error) = result {
        tracing::warn!(%error, "cannot locate the corrupt tables; the repair will read all tables");
    }
    shared.disk_monitor.has_searched.store(true, Ordering::Release);
}

/// Deletes the files that repairs have kept, if their space is needed and other nodes have their data.
fn delete_quarantine_if_needed(shared: &Shared, owners: &mut OtherOwners) {
    let is_repair_waiting =
        matches!(*shared.disk_monitor.pending_repair(), Some(PendingRepair::NeedsSpace(_)));
    let has_replicas = shared.peer_snapshot().layout.replication_factor() > 1;
    if has_replicas && (is_repair_waiting || shared.disk_monitor.is_space_low.load(Ordering::Acquire)) {
        delete_quarantine(&shared.config, || {
            shared.is_ready() || owners.have_read_their_copies(&shared.config)
        });
    }
}

/// Deletes the files that repairs have kept, if there are any and `is_safe` agrees.
fn delete_quarantine(config: &Config, is_safe: impl FnOnce() -> bool) {
    let directories = quarantine_directories(&config.data_dir);
    if !directories.is_empty()
        && is_safe()
        && directories.iter().try_for_each(std::fs::remove_dir_all).is_ok()
    {
        tracing::warn!(?directories, "deleted damaged files, because their disk space is needed");
    }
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
        Some(Self { files, owners: OtherOwners::Idle { ask_at: Instant::now() + GRACE_PERIOD } })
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

/// The disk checks that this node requests. Dropping this stops them.
enum OtherOwners {
    Idle {
        ask_at: Instant,
    },
    /// A thread waits for the replies, and sends the time at which all checks had succeeded.
    Checking {
        started_at: Instant,
        result: oneshot::Receiver<anyhow::Result<Instant>>,
    },
}

impl OtherOwners {
    /// Requests disk checks from the other owners, except during the backoff, and returns `true` once if all have succeeded.
    ///
    /// The checks can take hours. This does not block, so that the caller notices if it no longer needs them.
    fn have_read_their_copies(&mut self, config: &Config) -> bool {
        match self {
            Self::Idle { ask_at } => {
                if Instant::now() >= *ask_at {
                    *self =
                        Self::Checking { started_at: Instant::now(), result: start_checks(config.clone()) };
                }
                false
            }
            Self::Checking { started_at, result } => {
                let result = match result.try_recv() {
                    Ok(result) => result,
                    Err(TryRecvError::Empty) => return false,
                    Err(TryRecvError::Closed) => Err(anyhow!("no thread could request the disk checks")),
                };
                let backoff = (started_at.elapsed() * 2).clamp(MIN_BACKOFF, MAX_ROUND_BACKOFF);
                *self = Self::Idle { ask_at: Instant::now() + backoff };
                result
                    .inspect_err(|error| tracing::warn!("keeping the damaged files, because {error:#}"))
                    .is_ok_and(|approved_at| approved_at.elapsed() < APPROVAL_LIFETIME)
            }
        }
    }
}

/// Runs [`check_other_owners`] on its own thread, until it ends or the receiver is dropped.
fn start_checks(config: Config) -> oneshot::Receiver<anyhow::Result<Instant>> {
    let (mut sender, receiver) = oneshot::channel();
    let request = move || {
        let result = block_on(async {
            tokio::select! {
                result = check_other_owners(&config) => result,
                // The other owners stop when their connections time out.
                () = sender.closed() => bail!("the checks are no longer needed"),
            }
        });
        let _ = sender.send(result.map(|()| Instant::now()));
    };
    // A failure drops the sender, which the receiver reports.
    let _ = thread::Builder::new().name("disk-check-request".to_owned()).spawn(request);
    receiver
}

pub(super) fn block_on<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(future)
}

/// Sends a request to another node on a new connection, and blocks until it replies or [`CALL_TIMEOUT`] has passed.
pub(super) fn call_node(
    config: &Config,
    node: NodeId,
    request: &ClientMessage,
) -> anyhow::Result<ClientMessage> {
    let peers = Peers::read(config)?;
    let call = async { peers.connect(node).await?.call(request).await };
    block_on(async {
        tokio::time::timeout(CALL_TIMEOUT, call)
            .await
            .with_context(|| format!("node {node} did not reply"))?
    })
}

async fn report_to_members(config: &Config, repair: PendingRepair) -> anyhow::Result<()> {
    let peers = Peers::read(config)?;
    let report = ClientMessage::ReportRepair(ReportRepair { repair });
    let others = peers.ring.layout.members().iter().filter(|member| member.id != peers.local);
    join_all(others.map(|member| async { peers.connect(member.id).await?.call(&report).await })).await;
    Ok(())
}

async fn check_other_owners(config: &Config) -> anyhow::Result<()> {
    let peers = Peers::read(config)?;
    let local = peers.local;
    let layout = &peers.ring.layout;
    let mut others = BTreeSet::new();
    for partition in layout.partitions() {
        ensure!(
            layout.read_owners(partition).any(|owner| owner != local),
            "no other node has partition {partition}"
        );
        // This includes the partitions of which this node has only hints, or rows that it has yet to hand off.
        others.extend(layout.read_owners(partition).filter(|owner| *owner != local));
    }
    // Connect to all owners first: a disk check is expensive, and useless while another owner is down.
    let mut owners = try_join_all(others.into_iter().map(|node| peers.connect(node))).await?;
    let result = try_join_all(owners.iter_mut().map(Peer::check_disk)).await;
    // After one failure, this stops the other checks.
    join_all(owners.iter().map(|owner| owner.endpoint.close())).await;
    result.map(drop)
}

/// The cluster state that is available without the store.
struct Peers<'a> {
    local: NodeId,
    ring: RingReply,
    seeds: &'a [String],
    credentials: Arc<Credentials>,
}

impl<'a> Peers<'a> {
    fn read(config: &'a Config) -> anyhow::Result<Self> {
        let ring = RingFile::read(&config.ring_file)?.ring;
        let credentials = Arc::new(certificates::read(config)?);
        let Role::Node(local) = *credentials.role() else { bail!("this is not a node") };
        Ok(Self { local, ring, seeds: &config.seeds, credentials })
    }

    async fn connect(&self, node: NodeId) -> anyhow::Result<Peer> {
        let known =
            self.ring.addresses.iter().filter(|(id, _)| *id == node).flat_map(|(_, addresses)| addresses);
        for text in known.chain(self.seeds) {
            for address in resolve(text).await.unwrap_or_default() {
                let any: SocketAddr = if address.is_ipv4() {
                    (Ipv4Addr::UNSPECIFIED, 0).into()
                } else {
                    (Ipv6Addr::UNSPECIFIED, 0).into()
                };
                let (sender, events) = mpsc::channel(16);
                let endpoint = Endpoint::bind(any, Arc::clone(&self.credentials), None, sender)?;
                if let Ok(connection) = endpoint.connect(address, Protocol::Client, Some(node)).await {
                    return Ok(Peer { endpoint, connection, events });
                }
            }
        }
        bail!("node {node} is unreachable")
    }
}

/// A client connection to another node.
struct Peer {
    endpoint: Endpoint,
    connection: Connection,
    events: mpsc::Receiver<ConnectionEvent>,
}

impl Peer {
    /// Sends a request, and waits until the node replies or closes the connection.
    async fn call(&mut self, request: &ClientMessage) -> anyhow::Result<ClientMessage> {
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
        let frame = frame.with_context(|| format!("node {} did not reply", self.connection.role_id()))?;
        Ok(ClientMessage::decode(frame.method, frame.body, gramme_config::supported_version())?)
    }

    async fn check_disk(&mut self) -> anyhow::Result<()> {
        let node = self.connection.role_id();
        let reply = self.call(&ClientMessage::CheckDisk(CheckDisk {})).await?;
        ensure!(
            reply == ClientMessage::CheckDiskReply(CheckDiskReply { is_intact: true }),
            "node {node} has disk errors too, or is not quorum-eligible"
        );
        Ok(())
    }
}

/// Verifies all of this node's files for another node, and replies when that is done. Stops if that node disconnects.
pub(super) fn check_for_peer(shared: &Arc<Shared>, connection: &Connection, id: u64) {
    let shared = Arc::clone(shared);
    let asker = connection.clone();
    let check = move || {
        let monitor = &shared.disk_monitor;
        let _turn = monitor.checking.lock();
        let is_sound = || monitor.is_eligible.load(Ordering::Acquire) && monitor.pending_repair().is_none();
        let is_readable = || {
            let node = asker.role_id();
            tracing::info!(%node, "verifying all files, because another node cannot read its copy");
            let on_read = monitor.pace.reader(|| asker.is_closed());
            let Err(error) =
                Store::check_files(&shared.config.data_dir, gramme_config::supported_version(), on_read)
            else {
                return true;
            };
            if error.fault() == Fault::Corrupt {
                *monitor.corruption.lock() = Some(error.to_string());
            } else if error.fault() != Fault::Device && asker.is_closed() {
                tracing::info!(%node, "stopped verifying the files, because the other node no longer waits");
            } else if let state @ DiskState::Readable { .. } = &mut *monitor.state() {
                *state = DiskState::Suspect;
            }
            false
        };
        let is_intact = !asker.is_closed() && is_sound() && is_readable() && is_sound();
        if try_reply(&asker, id, &ClientMessage::CheckDiskReply(CheckDiskReply { is_intact })).is_err() {
            asker.close("cannot reply");
        }
    };
    if thread::Builder::new().name("disk-check".to_owned()).spawn(check).is_err() {
        connection.close("cannot check the disk");
    }
}
