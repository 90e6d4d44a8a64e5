//! The main worker, which runs shard 0 and manages process-wide state: peer connections, the ring file and
//! host status.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gramme_api::{HostStatus, NodeTooOld};
use gramme_base::debug_panic;
use gramme_config::config::AUDIT_TARGET;
use gramme_log::raw::disk_space;
use gramme_ring::NodeId;
use gramme_step::{Effect, Input};
use gramme_storage::raw::ReopenReason;
use gramme_transport::Role;
use gramme_transport::raw::{
    Connection, ConnectionEvent, ConnectionId, EXPIRED_REASON, Endpoint, Frame, Kind, Protocol,
    RETIRED_CA_REASON,
};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Degradation, DiskPressure, DuplicateIdentity, PendingRepair};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::disk::Disk;
use super::disk_monitor::DiskState;
use super::frames::REMOVED;
use super::handle::Shared;
use super::peers::{DUPLICATE_IDENTITY_REASON, IdentityConflict, PeerEvent, PeerSnapshot, Peers};
use super::readers::ReaderPool;
use super::reconnect::{ConnectionManager, Target};
use super::ring_file_writer::RingFileWriter;
use super::stop::StopStage;
use super::worker::{ControlEvent, Sources, Worker};
use crate::metrics::Interface;

/// The interval at which the main worker checks free disk space and publishes metrics.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(250);

/// The maximum time for which a stopping node waits for its requests, its peers and its native clients.
const HANDOVER_TIMEOUT: Duration = Duration::from_micros(gramme_replica::HANDOVER_TIMEOUT_US);
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The maximum time for which a node defers reopening a corrupt store while other nodes are down.
const MAX_REOPEN_DEFERRAL: Duration = Duration::from_secs(3_600);
/// The maximum time for which it does so while other nodes recover, which may be impossible without this repair. It is
/// shorter than `MAX_REOPEN_DEFERRAL`, so that the nodes that have waited still take turns.
const MAX_RECOVERY_WAIT: Duration = Duration::from_secs(2_700);
/// The extra delay per position in the member list before a node reopens its corrupt store, so that nodes do
/// not reopen simultaneously. There are `REOPEN_SLOTS` distinct delays.
const REOPEN_STAGGER: Duration = Duration::from_secs(3);
const REOPEN_SLOTS: usize = 16;

/// The timer that keeps two nodes from reopening their corrupt stores at the same time. While reopening is deferred, other
/// replicas serve the corrupt data's keys.
#[derive(Default)]
pub(super) struct ReopenTimer {
    needed_since: Option<Instant>,
    /// The start of this node's delay. It restarts after an outage, or all nodes that have waited would reopen together.
    possible_since: Option<Instant>,
}

impl ReopenTimer {
    fn update(&mut self, now: Instant, is_needed: bool, are_others_up: bool, are_others_eligible: bool) {
        self.needed_since = is_needed.then(|| self.needed_since.unwrap_or(now));
        let is_possible = are_others_up
            && self.needed_since.is_some_and(|since| are_others_eligible || now - since >= MAX_RECOVERY_WAIT);
        self.possible_since = is_possible.then(|| self.possible_since.unwrap_or(now));
    }

    fn is_due(&self, now: Instant, delay: Duration) -> bool {
        self.possible_since.is_some_and(|since| now - since >= delay)
            || self.needed_since.is_some_and(|since| now - since >= MAX_REOPEN_DEFERRAL)
    }
}

/// The worker thread that runs shard 0 and manages process-wide state, such as peer connections, the ring
/// file and host status.
pub(super) struct MainWorker {
    pub(super) worker: Worker,
    /// The path of the ring file, which stores the cluster layout and node addresses.
    pub(super) ring_path: PathBuf,
    /// The seed addresses, which are tried for every peer in addition to the peer's own addresses.
    pub(super) seeds: Vec<String>,
    pub(super) ring_file_writer: RingFileWriter,
    pub(super) readers: ReaderPool,
    pub(super) peers: Peers,
    /// The open connections of native clients.
    pub(super) clients: BTreeMap<ConnectionId, Connection>,
    /// The peers to stay connected to, with their addresses.
    pub(super) targets: BTreeMap<NodeId, watch::Sender<Target>>,
    /// The manager that dials the peers. `None` until the QUIC endpoint exists.
    pub(super) connection_manager: Option<ConnectionManager>,
    /// The socket address at which each peer was last reached, kept in case DNS resolution fails later.
    pub(super) last_reached: BTreeMap<NodeId, String>,
    /// The addresses of all nodes, as sent to clients.
    pub(super) addresses: Vec<(NodeId, Vec<String>)>,
    pub(super) fatal: Option<&'static str>,
    /// The reason that the storage engine must now be reopened for repair, set once reopening is no longer
    /// postponed for availability.
    pub(super) reopen_reason: Option<ExitReason>,
    pub(super) reopen_timer: ReopenTimer,
    /// The message to log if this node was removed from the cluster.
    pub(super) removed: Option<&'static str>,
    /// The error to exit with if the cluster has a version that this node does not support.
    pub(super) too_old: Option<NodeTooOld>,
    pub(super) disk_pressure: DiskPressure,
    pub(super) gc_urgency: NonZeroU64,
    pub(super) host_status: HostStatus,
    pub(super) spare_memory_bytes: u64,
    /// Whether some partitions were recovering at the last check, tracked so that only changes are logged.
    pub(super) is_recovering: bool,
    pub(super) degradation: Option<Degradation>,
    pub(super) has_clock_skew: bool,
    /// Whether some replicas were provisional at the last check.
    pub(super) is_provisional: bool,
    /// The stop signal for the other workers. Each drops its receiver once it no longer uses the store.
    pub(super) stop_workers: watch::Sender<bool>,
}

impl MainWorker {
    /// Handles the queued process-wide events, such as connection changes and fatal errors.
    pub(super) fn handle_control_events(&mut self) {
        while let Some(control_event) = self.worker.control_events.pop_front() {
            match control_event {
                ControlEvent::Connection(event) => self.on_connection_event(event),
                ControlEvent::Message { connection, id, message } => {
                    self.on_message(&connection, id, *message);
                }
                ControlEvent::Permit(permit) => drop(permit),
                ControlEvent::Effect(effect) => self.perform(*effect),
                ControlEvent::Fatal(cause) => self.fatal = Some(cause),
            }
        }
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Addresses { node, addresses } => self.update_addresses(node, addresses),
            Effect::Removed { .. } if self.worker.shared.is_rescue_mode => {}
            Effect::Removed { is_force_removed } => {
                self.removed = Some(gramme_config::removal::reason(is_force_removed));
            }
            Effect::TooOld(error) => self.too_old = Some(error),
            Effect::SplitBrain => self.report_split_brain(),
            _ => debug_panic!("a shard's effect reached the main worker"),
        }
    }

    /// Reports a split brain, which is a second cluster with the same identity.
    ///
    /// This cluster continues to run. Each conflict is logged once.
    fn report_split_brain(&self) {
        let message = gramme_config::removal::SPLIT_BRAIN_MESSAGE;
        if self.worker.shared.identity_conflict().as_deref() != Some(message) {
            tracing::error!("{message}");
        }
        self.worker.shared.record_identity_conflict(message.to_owned());
    }

    /// Updates the addresses at which a node is dialed and which are sent to clients.
    fn update_addresses(&mut self, node: NodeId, addresses: Vec<String>) {
        match self.addresses.iter_mut().find(|(id, _)| *id == node) {
            Some(known) if known.1 == addresses => {}
            Some(known) => {
                tracing::info!(peer = %node, ?addresses, "the node has new addresses");
                known.1 = addresses;
            }
            None => self.addresses.push((node, addresses)),
        }
        if node == self.worker.replica.id() || self.worker.peer_snapshot.layout.is_removed(node) {
            return;
        }
        if !self.targets.contains_key(&node) {
            let target = watch::Sender::new(Target::default());
            if let Some(manager) = &mut self.connection_manager {
                manager.keep_connected(node, &target);
            }
            self.targets.insert(node, target);
        }
        self.update_target(node);
    }

    /// Tells the task that dials `node` whether the node is connected, and where to find it.
    ///
    /// A connection and the news of its address can arrive in either order, so each updates the whole target.
    fn update_target(&self, node: NodeId) {
        let Some(target) = self.targets.get(&node) else { return };
        target.send_modify(|target| {
            target.is_connected = self.peers.connection(node).is_some();
            if !target.is_removed
                && let Some((_, own)) = self.addresses.iter().find(|(id, _)| *id == node)
            {
                let last_reached = self.last_reached.get(&node).filter(|address| !own.contains(address));
                target.addresses = last_reached.into_iter().chain(own).chain(&self.seeds).cloned().collect();
            }
        });
    }

    /// Reduces dialing of removed nodes to a minimum, and stops advertising them to clients.
    fn prune_removed_nodes(&mut self) {
        let layout = &self.worker.peer_snapshot.layout;
        for (node, target) in self.targets.iter().filter(|(node, _)| layout.is_removed(**node)) {
            // Skip the seeds. Another node responds there, although the removed node may only be behind a
            // network partition.
            let own = self.addresses.iter().find(|(known, _)| known == node);
            target.send_if_modified(|target| {
                target.addresses = own.map_or_else(|| target.addresses.clone(), |(_, own)| own.clone());
                target.has_left |= target.is_connected && !target.is_removed;
                !std::mem::replace(&mut target.is_removed, true)
            });
        }
        self.addresses.retain(|(node, _)| !layout.is_removed(*node));
    }

    /// Returns how long this node waits before reopening a corrupt store, based on its position in the member
    /// list so that nodes take turns.
    ///
    /// The delay differs between members, because one cause may corrupt several stores at the same time.
    fn reopen_delay(&self) -> Duration {
        let mut members = self.worker.peer_snapshot.layout.members().iter();
        let position = members.position(|member| member.id == self.worker.replica.id()).unwrap_or_default();
        REOPEN_STAGGER * (position % REOPEN_SLOTS) as u32
    }

    /// Returns the reason to reopen the store now, if there is one.
    fn due_reopening(&mut self, are_others_up: bool) -> Option<ExitReason> {
        if let DiskState::MayDiscard(files) = &*self.worker.shared.disk_monitor.state() {
            return Some(ExitReason::DiscardUnreadable(files.clone()));
        }
        if self.worker.disk.reopen_reason() == Some(ReopenReason::EngineFailed) {
            return Some(ExitReason::ReopenStore(ReopenReason::EngineFailed));
        }
        let is_repairable = self.host_status.pending_repair == Some(PendingRepair::NeedsRestart);
        let now = Instant::now();
        let delay = self.reopen_delay();
        let are_others_eligible = is_repairable && self.worker.replica.are_peers_eligible();
        self.reopen_timer.update(now, is_repairable, are_others_up, are_others_eligible);
        self.reopen_timer.is_due(now, delay).then_some(ExitReason::ReopenStore(ReopenReason::Corrupt))
    }

    /// Passes changes of the disk pressure, the host status and the spare memory to the state machine.
    fn report_host_changes(&mut self) {
        let disk_pressure = self.worker.disk.disk_pressure();
        if std::mem::replace(&mut self.disk_pressure, disk_pressure) != disk_pressure {
            match disk_pressure {
                DiskPressure::Normal => tracing::info!("the disk has enough free space again"),
                DiskPressure::Low => tracing::warn!(
                    "disk space is low; this node rejects writes that add data until space is freed"
                ),
                DiskPressure::Critical => tracing::warn!(
                    "the disk is nearly full; this node accepts only deletes until space is freed"
                ),
                DiskPressure::Full => {
                    tracing::error!("the disk is full; this node accepts no writes until space is freed");
                }
            }
            self.worker.push_global_input(Input::DiskPressure(disk_pressure));
        }
        let gc_urgency = self.worker.disk.gc_urgency();
        if std::mem::replace(&mut self.gc_urgency, gc_urgency) != gc_urgency {
            self.worker.push_global_input(Input::GcUrgency(gc_urgency));
        }
        let (free_bytes, size_bytes) = disk_space(&self.worker.shared.config.data_dir).unwrap_or_default();
        let free_percent = free_bytes.saturating_mul(100).checked_div(size_bytes);
        let host_status = HostStatus {
            is_unresponsive: self.worker.shared.is_unresponsive(),
            disk_used_percent: free_percent.map_or(0, |free| 100_u8.saturating_sub(free as u8)),
            // Rounded down to whole MiB, because each change is an input of the state machine.
            disk_free_bytes: free_bytes >> 20 << 20,
            pending_repair: self.worker.shared.disk_monitor.update(&self.worker.disk),
            traffic: self.worker.shared.history.traffic(),
        };
        if self.host_status != host_status {
            self.host_status = host_status.clone();
            self.worker.push_global_input(Input::HostStatus(host_status));
        }
        let bytes = self.worker.shared.disk_monitor.pace.exchange(self.worker.replica.max_background_rate());
        if bytes > 0 {
            self.worker.push_global_input(Input::FilesChecked { bytes });
        }
        let open = self.worker.shared.open_connections.snapshot();
        let spare_bytes = self
            .worker
            .shared
            .budget
            .spare_bytes(open[Interface::Http as usize] + open[Interface::Redis as usize]);
        if std::mem::replace(&mut self.spare_memory_bytes, spare_bytes) != spare_bytes {
            self.worker.push_global_input(Input::SpareMemory { bytes: spare_bytes });
        }
    }

    /// Asks the other nodes to take over this node's keys, and the native clients to use other nodes.
    fn start_handover(&mut self, endpoint: &Endpoint) {
        self.worker.shared.stopping.store(true, Ordering::Release);
        self.worker.push_global_input(Input::Stop);
        endpoint.set_max_clients(0);
        for client in self.clients.values() {
            send_go_away(client);
        }
    }

    /// Returns `true` if the handover that began at `stopped_at` has finished or timed out.
    fn may_exit(&self, stopped_at: Instant) -> bool {
        let is_late = stopped_at.elapsed() >= HANDOVER_TIMEOUT;
        if is_late {
            tracing::warn!("the handover timed out; requests that are still in progress may fail");
        }
        // The Redis interface has stopped before the driver, so nothing is published anymore.
        let has_published_all = self.worker.shared.pubsub.finish();
        is_late || has_published_all && self.clients.is_empty() && self.worker.replica.has_handed_over()
    }

    fn publish_client_routes(&mut self) {
        let routes = self.worker.replica.client_routes();
        if std::mem::replace(&mut self.degradation, routes.degradation) != routes.degradation {
            match routes.degradation {
                Some(cause) => tracing::warn!(
                    "this node is degraded: its {cause} are much slower than those of its peers; other nodes are preferred"
                ),
                None => tracing::info!("this node is no longer degraded"),
            }
        }
        self.worker.shared.pubsub.set_lossy(&routes.lossy_peers);
        self.worker.shared.set_client_routes(routes);
    }

    fn housekeeping(&mut self) {
        self.resolve_duplicate_connections();
        for (node, target) in &self.targets {
            debug_assert_eq!(target.borrow().is_connected, self.peers.connection(*node).is_some());
        }
        self.publish();
        self.prune_removed_nodes();
        let peers = &self.worker.peer_snapshot;
        let members = peers.layout.members().iter().map(|member| member.id);
        let others: Vec<_> = members.filter(|id| *id != self.worker.replica.id()).collect();
        self.worker.shared.pubsub.tick(&others);
        if let Some(manager) = &mut self.connection_manager {
            manager.renew_connections(peers);
        }
        let revoked = self.clients.values().filter(|client| peers.layout.is_removed(client.role_id()));
        for client in revoked {
            client.close(REMOVED);
        }
        if let Some(layout) = self.worker.replica.stored_layout() {
            self.ring_file_writer.update(
                &layout,
                &self.worker.shared.ring,
                self.addresses.clone(),
                &self.last_reached,
            );
        }
        self.report_host_changes();
        let totals = self.worker.replica.totals();
        self.worker.shared.disk_monitor.set_eligible(totals.recovering + totals.unverified == 0);
        let is_recovering = totals.recovering > 0;
        if std::mem::replace(&mut self.is_recovering, is_recovering) != is_recovering {
            match is_recovering {
                true => tracing::error!(
                    partitions = totals.recovering,
                    "this data directory may lack acknowledged writes: the disk was lost or is \
                     corrupt, or this is an old backup or a copy. These partitions accept writes, but \
                     do not count toward quorums yet"
                ),
                false => tracing::info!("all partitions count toward quorums again"),
            }
        }
        let now = self.worker.now();
        self.worker.shared.clock.set_correction_ms(self.worker.replica.clock_correction_ms(now));
        let skew_us = self.worker.replica.clock_skew_us(now);
        let is_skewed = skew_us > gramme_step::Now::MAX_SKEW_US;
        if std::mem::replace(&mut self.has_clock_skew, is_skewed) != is_skewed {
            let seconds = skew_us / 1_000_000;
            match is_skewed {
                true => tracing::error!(
                    seconds,
                    "this node's clock differs too much from the other nodes' clocks"
                ),
                false => tracing::info!("this node's clock agrees with the other nodes' clocks again"),
            }
        }
        let is_ready = self.worker.replica.is_ready();
        // The failure detector reports a stopping node only after its handover, which can outlast `REOPEN_STAGGER`.
        let are_others_up =
            self.worker.replica.are_peers_alive() && !self.worker.replica.has_peer_in_shutdown();
        if let Some(reason) = self.due_reopening(are_others_up && is_ready)
            && self.reopen_reason.replace(reason).is_none()
        {
            // Notify the peers before the HTTP and Redis ports are drained, so that they defer their own repairs.
            self.worker.push_global_input(Input::Stop);
            self.worker.shared.reopen_due.notify_one();
        }
        self.worker.disk.set_live_bytes(self.worker.replica.live_data());
        self.publish_client_routes();
        self.worker.shared.set_member_metadata(self.worker.replica.member_metadata());
        self.update_provisional(totals.unverified > 0 && self.worker.replica.has_provisional_replicas());
        let is_serving = totals.recovering == 0 && (totals.unverified == 0 || self.is_provisional);
        self.worker.shared.publish(
            self.worker.replica.stats(),
            self.worker.disk.stats(),
            is_ready && is_serving,
        );
    }

    fn update_provisional(&mut self, is_provisional: bool) {
        if is_provisional && !self.is_provisional {
            tracing::warn!(
                "replicas are provisional, because no other owner has responded since the start; \
                 they serve only quorums of one, and may be stale"
            );
        } else if !is_provisional && self.is_provisional {
            tracing::info!("replicas are no longer provisional");
        }
        self.is_provisional = is_provisional;
    }
}

/// Asks a native client to disconnect once it has its replies, or disconnects one that is not reading them.
fn send_go_away(client: &Connection) {
    if client.send(Frame::control(Kind::GoAway, 0)).is_err() {
        client.close("the node is shutting down");
    }
}

/// The reason that the node's driver exited without being asked to stop, or did not stop cleanly.
#[derive(Debug, thiserror::Error)]
pub enum ExitReason {
    #[error("the node cannot continue: {0}; restart it to recover from its disk")]
    Failed(String),
    /// The node's event loop exited because the storage engine is corrupt or has failed, and must be reopened
    /// to repair it.
    #[error("reopening the store: {0}")]
    ReopenStore(ReopenReason),
    /// The store must be reopened without its unreadable blocks.
    #[error("reopening the store: part of it stays unreadable, and the other owners have read their copies")]
    DiscardUnreadable(Vec<PathBuf>),
    /// The node learned of a cluster version that it does not support. Its store was closed cleanly.
    #[error("the node has stopped")]
    TooOld(#[source] NodeTooOld),
    /// The stop has exceeded its deadline. The data directory stays locked until the remaining work or the process ends.
    #[error(
        "the stop timed out while the node waited for {0}; check its disk. The next start recovers from the commit log"
    )]
    StopTimedOut(StopStage),
}

/// Runs the main worker until it has been stopped and has handed over, or cannot continue, and then stops the other workers.
/// Returns the store, unless it must not be closed.
pub(super) async fn run(
    mut main_worker: MainWorker,
    endpoint: Endpoint,
    mut sources: Sources,
    mut stop: oneshot::Receiver<()>,
) -> Result<UnusedStore, ExitReason> {
    let [mut housekeeping, mut handover_poll] =
        [HOUSEKEEPING_INTERVAL, HANDOVER_POLL_INTERVAL].map(crate::clock::interval);
    let mut stopped_at = None;
    loop {
        main_worker.handle_control_events();
        main_worker.worker.process();
        // A damaged store still commits writes, so the node hands over first. A failed engine may never finish a request.
        if main_worker.fatal.is_some()
            || matches!(main_worker.reopen_reason, Some(ExitReason::ReopenStore(ReopenReason::EngineFailed)))
            || main_worker.removed.is_some()
            || main_worker.too_old.is_some()
        {
            break;
        }
        if !main_worker.worker.control_events.is_empty() {
            continue;
        }
        tokio::select! {
            () = main_worker.worker.poll_sources(&mut sources) => {}
            _ = housekeeping.tick() => main_worker.housekeeping(),
            _ = &mut stop, if stopped_at.is_none() => {
                stopped_at = Some(Instant::now());
                main_worker.start_handover(&endpoint);
            }
            _ = handover_poll.tick(), if stopped_at.is_some() => {
                if stopped_at.is_some_and(|at| main_worker.may_exit(at)) {
                    break;
                }
            }
        }
    }
    main_worker.worker.shared.stopping.store(true, Ordering::Release);
    endpoint.close().await;
    main_worker.stop_workers.send_replace(true);
    main_worker.stop_workers.closed().await;
    release_store(main_worker)
}

/// Drops the main worker, and with it all requests in progress. Returns the store, or leaves it to the end of the process.
fn release_store(main_worker: MainWorker) -> Result<UnusedStore, ExitReason> {
    let MainWorker { worker, readers, reopen_reason, fatal, removed, too_old, ring_path, .. } = main_worker;
    let disk = worker.disk;
    let reads = worker.reads;
    // Corruption also causes commits to fail.
    let reopen_reason =
        reopen_reason.or_else(|| fatal.and_then(|_| disk.reopen_reason()).map(ExitReason::ReopenStore));
    if fatal.is_none() && matches!(reopen_reason, Some(ExitReason::DiscardUnreadable(_))) {
        // After a checkpoint, unreadable frames in the log are no loss.
        worker.shared.stop_progress.enter(StopStage::RepairCheckpoint);
        disk.checkpoint();
    }
    // A damaged engine may hang, so a node does not wait for it if the end of its process unlocks the directory.
    let must_close = worker.shared.config.is_embedded
        && fatal.is_none()
        && !matches!(reopen_reason, Some(ExitReason::ReopenStore(ReopenReason::EngineFailed)));
    match reopen_reason.or(fatal.map(|cause| ExitReason::Failed(cause.to_owned()))) {
        // Do not flush anything after a fatal error, because the next run recovers from the data on disk.
        // `forget` also prevents an engine from flushing on drop, which would panic if the disk fails.
        Some(cause) if !must_close => {
            std::mem::forget((disk, reads, readers));
            Err(cause)
        }
        cause => {
            if let Some(reason) = removed {
                tracing::warn!("{reason}");
                gramme_config::removal::record(&ring_path, reason);
            }
            let exit_reason = cause.or(too_old.map(ExitReason::TooOld));
            Ok(UnusedStore { disk, readers, shared: worker.shared, exit_reason })
        }
    }
}

/// The open store of a node whose workers have stopped.
pub(super) struct UnusedStore {
    disk: Disk,
    readers: ReaderPool,
    shared: Arc<Shared>,
    exit_reason: Option<ExitReason>,
}

impl UnusedStore {
    /// Closes the store, and returns the reason that the driver exited.
    ///
    /// The last checkpoint can block the thread for many seconds, so the thread must no longer have client connections.
    pub(super) fn close(self) -> Result<(), ExitReason> {
        self.shared.stop_progress.enter(StopStage::Reads);
        self.readers.stop();
        // The search writes to the directory, so it must not outlast the lock.
        self.shared.disk_monitor.join_search();
        self.shared.eraser.join();
        self.shared.stop_progress.enter(StopStage::Checkpoint);
        self.disk.close();
        self.exit_reason.map_or(Ok(()), Err)
    }
}

/// Management of the peer connections on behalf of all workers.
impl MainWorker {
    pub(super) fn on_connection_event(&mut self, event: ConnectionEvent) {
        match event {
            ConnectionEvent::Established(connection) if connection.protocol() == Protocol::Client => {
                self.worker.shared.open_connections.record_open(Interface::Native);
                if self.worker.shared.stopping.load(Ordering::Acquire) {
                    send_go_away(&connection);
                }
                self.clients.insert(connection.id(), connection);
            }
            ConnectionEvent::Established(connection) => self.on_up(connection),
            ConnectionEvent::Suspect(connection) => {
                if let Some(node) = self.current_peer(&connection) {
                    tracing::warn!(peer = %node, "not responding; other nodes are preferred");
                    self.worker.push_global_input(Input::PeerSuspect(node));
                }
            }
            // From now on, requests to this peer fail immediately.
            ConnectionEvent::Unresponsive(connection) => self.on_down(&connection, "no response", false),
            ConnectionEvent::Recovered(connection) => match self.current_peer(&connection) {
                Some(node) => self.worker.push_global_input(Input::PeerUp(node)),
                None => self.on_up(connection),
            },
            ConnectionEvent::Closed { connection, reason, closed_locally } => {
                if connection.protocol() == Protocol::Client {
                    self.worker.shared.open_connections.record_close(Interface::Native);
                    self.clients.remove(&connection.id());
                }
                if closed_locally && [REMOVED, EXPIRED_REASON, RETIRED_CA_REASON].contains(&&*reason) {
                    let role = connection.role();
                    let peer = connection.remote_address();
                    tracing::warn!(target: AUDIT_TARGET, ?role, %peer, "audit: closed a connection: {reason}");
                }
                self.on_down(&connection, &reason, closed_locally);
            }
            // The receiving worker has already handled the frames.
            ConnectionEvent::Frames { .. } => {}
        }
    }

    fn on_up(&mut self, connection: Connection) {
        if let (Protocol::Node, Role::Node(node)) = (connection.protocol(), connection.role().clone()) {
            let peer_event = self.peers.up(node, connection);
            self.publish();
            match peer_event {
                // A heartbeat on both connections lets both ends identify the process behind the new one. If
                // the active connection is silent, the node may have restarted, and must not be reported as
                // up until the new connection replaces it.
                None if self.peers.is_responsive(node) => self.worker.push_global_input(Input::PeerUp(node)),
                peer_event => self.on_peer_change(peer_event),
            }
        }
    }

    fn on_down(&mut self, connection: &Connection, reason: &str, by_us: bool) {
        if let Role::Node(node) = *connection.role() {
            if !by_us && reason.contains(DUPLICATE_IDENTITY_REASON) {
                self.worker
                    .shared
                    .record_identity_conflict(format!("{node} reports: {DUPLICATE_IDENTITY_REASON}"));
                tracing::error!(peer = %node, "a peer rejected this process: {DUPLICATE_IDENTITY_REASON}");
            } else if self.peers.is_active(node, connection.id()) {
                tracing::warn!(peer = %node, %reason, "disconnected");
            }
            let peer_event = self.peers.down(node, connection.id());
            self.on_peer_change(peer_event);
        }
    }

    /// Handles a peer message that identifies the sending process, or that arrived before this node accepted
    /// its connection.
    fn on_message(&mut self, connection: &Connection, id: u64, message: PeerMessage) {
        let Role::Node(node) = *connection.role() else { return };
        if let PeerMessage::Heartbeat(heartbeat) = &message {
            let peer_event = self.peers.record_process(node, connection, heartbeat.process);
            let is_rejected = peer_event.is_some();
            self.on_peer_change(peer_event);
            if is_rejected {
                return;
            }
            self.publish();
        }
        // Any other connection may belong to a duplicate of the node.
        if !self.worker.peer_snapshot.is_accepted(node, connection.id()) {
            return;
        }
        if let PeerMessage::DuplicateIdentity(_) = message
            && !self.worker.peer_snapshot.layout.is_removed(node)
        {
            let description = "another process with this node's identity is running, and was rejected";
            tracing::error!(peer = %node, description);
            return self.worker.shared.record_identity_conflict(format!("{node} reports: {description}"));
        }
        self.worker.route_peer_message(node, id, message);
    }

    /// Publishes the current connections, layout and addresses to all workers.
    pub(super) fn publish(&mut self) {
        let layout = self.worker.replica.layout();
        let nodes = self.peers.connections();
        let connected = nodes.keys().copied().chain([self.worker.replica.id()]);
        let unassigned_nodes = connected.filter(|node| !layout.is_member(*node)).count();
        let snapshot = PeerSnapshot { layout, nodes, unassigned_nodes, addresses: self.addresses.clone() };
        self.worker.peer_snapshot = Arc::new(snapshot);
        self.worker.shared.set_peer_snapshot(Arc::clone(&self.worker.peer_snapshot));
    }

    fn on_peer_change(&mut self, peer_event: Option<PeerEvent>) {
        if peer_event.is_some() {
            self.publish();
        }
        match peer_event {
            None => {}
            Some(PeerEvent::Up(node)) => {
                tracing::info!(peer = %node, "connected");
                self.on_connected(node);
            }
            Some(PeerEvent::Replaced(node)) => {
                tracing::info!(peer = %node, "reconnected");
                self.on_replaced(node);
            }
            Some(PeerEvent::Down(node)) => {
                self.update_target(node);
                self.worker.push_global_input(Input::PeerDown(node));
            }
            Some(PeerEvent::IdentityConflict(conflict)) => self.on_identity_conflict(&conflict),
        }
    }

    fn on_connected(&mut self, node: NodeId) {
        if let Some(connection) = self.peers.connection(node) {
            self.last_reached.insert(node, connection.remote_address().to_string());
        }
        self.update_target(node);
        self.worker.push_global_input(Input::PeerUp(node));
    }

    /// Handles a new connection or process that has taken the place of the previous one.
    fn on_replaced(&mut self, node: NodeId) {
        self.worker.push_global_input(Input::PeerDown(node));
        self.on_connected(node);
    }

    fn on_identity_conflict(&mut self, IdentityConflict { node, rejected, is_replaced }: &IdentityConflict) {
        let description =
            "two processes are running with this node's identity; the one that started later is rejected";
        tracing::error!(peer = %node, description);
        self.worker.shared.record_identity_conflict(format!("{node}: {description}"));
        if *is_replaced {
            self.on_replaced(*node);
        }
        let duplicate_identity = PeerMessage::DuplicateIdentity(DuplicateIdentity { process: *rejected });
        self.worker.send(*node, 0, 0, &duplicate_identity);
    }

    /// Resolves conflicts between connections that claim the same node identity.
    fn resolve_duplicate_connections(&mut self) {
        for peer_event in self.peers.resolve_duplicates() {
            self.on_peer_change(Some(peer_event));
        }
    }

    /// Returns the peer's node ID if `connection` is the active connection to that peer.
    fn current_peer(&self, connection: &Connection) -> Option<NodeId> {
        let Role::Node(node) = *connection.role() else { return None };
        self.peers.is_active(node, connection.id()).then_some(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reopen_delay_restarts_when_other_node_returns() {
        let mut timer = ReopenTimer::default();
        let start = Instant::now();
        let mut is_due = |seconds: u64, are_others_up: bool| {
            let now = start + Duration::from_secs(seconds);
            timer.update(now, true, are_others_up, true);
            timer.is_due(now, REOPEN_STAGGER)
        };
        assert!(!is_due(0, true));
        assert!(!is_due(10, false));
        assert!(!is_due(60, true), "the nodes that have waited must still take turns");
        assert!(is_due(63, true));
        assert!(is_due(MAX_REOPEN_DEFERRAL.as_secs(), false));
    }

    #[test]
    fn reopening_waits_for_recovery_of_other_node_but_not_forever() {
        let mut timer = ReopenTimer::default();
        let start = Instant::now();
        let mut is_due = |seconds: u64, are_others_eligible: bool| {
            let now = start + Duration::from_secs(seconds);
            timer.update(now, true, true, are_others_eligible);
            timer.is_due(now, REOPEN_STAGGER)
        };
        assert!(!is_due(0, false));
        assert!(!is_due(60, false));
        assert!(!is_due(70, true));
        assert!(is_due(73, true));
        assert!(!is_due(80, false));
        let limit = MAX_RECOVERY_WAIT.as_secs();
        assert!(!is_due(limit, false), "the nodes that have waited must still take turns");
        assert!(is_due(limit + 3, false));
    }
}
