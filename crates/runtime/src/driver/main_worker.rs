//! Lane 0, and what exists once for each process: the links to other nodes, the ring file, and the state of the machine.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use gramme_api::Machine;
use gramme_ring::NodeId;
use gramme_step::{Effect, Input};
use gramme_storage::Ailment;
use gramme_transport::Endpoint;
use gramme_wire::peer::Room;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::reconnect::{Dialling, Target};
use super::worker::{Lane, News, Sources};
use super::ring_file_writer::Memory;
use super::peers::Peers;
use super::readers::Readers;

/// How often to check the disk's free space and publish metrics.
const HOUSEKEEPING: Duration = Duration::from_millis(250);

/// How long a node puts off to mend its store while others are away.
const DEFERRED: Duration = Duration::from_secs(3_600);
/// The time between the turns of two members, and how many turns there are.
const TURN: Duration = Duration::from_secs(3);
const TURNS: usize = 16;

/// Lane 0, and the state of the process.
pub(super) struct Core {
    pub(super) lane: Lane,
    /// The ring file.
    pub(super) ring_path: PathBuf,
    /// Where to look for all other nodes, beside their own addresses.
    pub(super) seeds: Vec<String>,
    pub(super) memory: Memory,
    pub(super) readers: Readers,
    pub(super) peers: Peers,
    /// The peers to stay connected to, with their addresses.
    pub(super) targets: BTreeMap<NodeId, watch::Sender<Target>>,
    /// Dials the peers. Set once there is an endpoint.
    pub(super) dialling: Option<Dialling>,
    /// Where each peer was reached last. Names may not resolve when they are needed.
    pub(super) reached: BTreeMap<NodeId, String>,
    /// The addresses of all nodes, as clients receive them.
    pub(super) addresses: Vec<(NodeId, Vec<String>)>,
    pub(super) fatal: Option<&'static str>,
    /// Why the node must begin anew, if its store must be mended, and since when it must.
    pub(super) ailment: Option<Ailment>,
    pub(super) ailing_since: Option<Instant>,
    /// Set if this node was removed from the cluster: the message to log.
    pub(super) removed: Option<&'static str>,
    pub(super) room: Room,
    pub(super) machine: Machine,
    /// Whether these problems have been logged.
    pub(super) is_amnesiac: bool,
    pub(super) is_clock_off: bool,
    pub(super) crew: Crew,
}

/// The threads of the other lanes.
#[derive(Default)]
pub(super) struct Crew {
    pub(super) stop: watch::Sender<bool>,
    pub(super) threads: Vec<JoinHandle<()>>,
}

impl Crew {
    /// Ends all threads, and waits for that.
    fn end(self) {
        self.stop.send_replace(true);
        for thread in self.threads {
            // A lane that panicked has said so.
            let _ = thread.join();
        }
    }
}

impl Core {
    /// Handles what concerns the whole process.
    pub(super) fn take_news(&mut self) {
        while let Some(news) = self.lane.news.pop_front() {
            match news {
                News::Link(event) => self.on_link(event),
                News::Message { link, id, message } => self.on_message(&link, id, *message),
                News::Held(held) => drop(held),
                News::Effect(effect) => self.perform(effect),
                News::Fatal(why) => self.fatal = Some(why),
            }
        }
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Addresses { node, addresses } => self.note_addresses(node, addresses),
            Effect::Removed { .. } if self.lane.shared.is_apart => {}
            Effect::Removed { is_given_up } => {
                self.removed = Some(gramme_config::removal::reason(is_given_up))
            }
            Effect::ForeignLayout => self.note_foreign(),
            _ => debug_assert!(false, "an effect of a lane"),
        }
    }

    /// Reports a second cluster with the same identity. This cluster continues as before. The log gets one line per
    /// conflict.
    pub(super) fn note_foreign(&self) {
        let what = gramme_config::removal::TWO_HISTORIES;
        if self.lane.shared.conflict().as_deref() != Some(what) {
            tracing::error!("{what}");
        }
        self.lane.shared.note_conflict(what.to_owned());
    }

    /// Updates a node's addresses, for dialling it and for clients.
    pub(super) fn note_addresses(&mut self, node: NodeId, addresses: Vec<String>) {
        match self.addresses.iter_mut().find(|(id, _)| *id == node) {
            Some(known) if known.1 == addresses => {}
            Some(known) => {
                tracing::info!(peer = %node, ?addresses, "the node has new addresses");
                known.1.clone_from(&addresses);
            }
            None => self.addresses.push((node, addresses.clone())),
        }
        if node == self.lane.replica.id() || self.lane.view.layout.is_removed(node) {
            return;
        }
        if !self.targets.contains_key(&node) {
            let target = watch::Sender::new(Target::default());
            self.dialling.iter_mut().for_each(|dialling| dialling.keep_connected(node, &target));
            self.targets.insert(node, target);
        }
        if let Some(target) = self.targets.get(&node) {
            let reached = self.reached.get(&node).filter(|reached| !addresses.contains(reached)).cloned();
            let addresses = reached.into_iter().chain(addresses).chain(self.seeds.clone()).collect();
            target.send_modify(|target| target.addresses = addresses);
        }
    }

    /// Nodes that were removed from the cluster are hardly dialled any more, and not named to clients.
    pub(super) fn forget_removed(&mut self) {
        let layout = &self.lane.view.layout;
        for (node, target) in self.targets.iter().filter(|(node, _)| layout.is_removed(**node)) {
            // Not at the seeds: somebody else answers there, though the node may only be cut off.
            let own = self.addresses.iter().find(|(known, _)| known == node);
            target.send_if_modified(|target| {
                target.addresses = own.map_or_else(|| target.addresses.clone(), |(_, own)| own.clone());
                !std::mem::replace(&mut target.is_removed, true)
            });
        }
        self.addresses.retain(|(node, _)| !layout.is_removed(*node));
    }

    /// How long to wait after damage was found. Each member waits for another time, as one cause may damage several at once.
    fn turn_to_mend(&self) -> Duration {
        let mut members = self.lane.view.layout.members().iter();
        let position = members.position(|member| member.id == self.lane.replica.id()).unwrap_or_default();
        TURN * (position % TURNS) as u32
    }

    pub(super) fn housekeeping(&mut self) {
        self.decide_peers();
        self.publish();
        self.forget_removed();
        if let Some(layout) = self.lane.replica.stored_layout() {
            self.memory.keep(&layout, &self.lane.shared.ring, self.addresses.clone(), &self.reached);
        }
        let room = self.lane.disk.room();
        if std::mem::replace(&mut self.room, room) != room {
            match room {
                Room::Enough => tracing::info!("there is enough room on the disk again"),
                Room::Low => tracing::warn!(
                    "the disk is nearly full: this node only takes deletes until there is room"
                ),
                Room::None => {
                    tracing::error!("the disk is full: this node takes no writes until there is room");
                }
            }
            self.lane.input(Input::Room(room));
        }
        let machine = Machine { is_mute: self.lane.shared.is_mute(), disk_used: self.lane.disk.used() };
        if std::mem::replace(&mut self.machine, machine) != machine {
            self.lane.input(Input::Machine(machine));
        }
        let stats = self.lane.replica.stats();
        let is_amnesiac = stats.amnesiac_partitions > 0;
        if std::mem::replace(&mut self.is_amnesiac, is_amnesiac) != is_amnesiac {
            match is_amnesiac {
                true => tracing::error!(
                    partitions = stats.amnesiac_partitions,
                    "this data directory may lack acknowledged writes: the disk was lost or is damaged, or this is an old \
                     backup or a copy. These partitions accept writes, but do not count towards quorums yet"
                ),
                false => tracing::info!("all partitions count towards quorums again"),
            }
        }
        let is_off = stats.clock_off_microseconds > 0;
        if std::mem::replace(&mut self.is_clock_off, is_off) != is_off {
            let seconds = stats.clock_off_microseconds / 1_000_000;
            match is_off {
                true => tracing::error!(
                    seconds,
                    "this node's clock differs too much from the other nodes' clocks"
                ),
                false => tracing::info!("this node's clock agrees with the other nodes' clocks again"),
            }
        }
        // Not two nodes at once: until the others are back, requests that need what is damaged go to them.
        let (is_ready, ailment) = (self.lane.replica.is_ready(), self.lane.disk.ailment());
        let are_others_up = stats.members_down + stats.members_suspect == 0 && is_ready;
        let has_waited = self.ailing_since.is_some_and(|since| since.elapsed() > DEFERRED);
        let is_our_turn = self.ailing_since.is_some_and(|since| since.elapsed() >= self.turn_to_mend());
        let may_begin =
            |ailment: &Ailment| *ailment == Ailment::Stuck || are_others_up && is_our_turn || has_waited;
        self.ailing_since = ailment.as_ref().map(|_| self.ailing_since.unwrap_or_else(Instant::now));
        self.ailment = ailment.filter(may_begin);
        self.lane.disk.note_stored(&stats);
        let counts = stats.amnesiac_partitions + stats.unproven_partitions == 0;
        self.lane.shared.publish(stats, self.lane.disk.stats(), is_ready && counts);
    }
}

/// Why a driver has ended by itself.
#[derive(Debug, thiserror::Error)]
pub enum Ended {
    #[error("the node cannot continue: {0}; restart it to recover from its disk")]
    Failed(String),
    /// A new start mends the store.
    #[error("the node must begin anew: {0}")]
    Ailing(Ailment),
}

/// Runs lane 0 until it is stopped or cannot continue, then ends the other lanes and closes the store.
pub(super) async fn run(
    mut core: Core,
    endpoint: Endpoint,
    mut sources: Sources,
    mut stop: oneshot::Receiver<()>,
) -> Result<(), Ended> {
    let mut housekeeping = tokio::time::interval(HOUSEKEEPING);
    loop {
        core.take_news();
        core.lane.work();
        if core.fatal.is_some() || core.ailment.is_some() || core.removed.is_some() {
            break;
        }
        if !core.lane.news.is_empty() {
            continue;
        }
        tokio::select! {
            () = core.lane.gather(&mut sources) => {}
            _ = housekeeping.tick() => core.housekeeping(),
            _ = &mut stop => break,
        }
    }
    core.lane.shared.stopping.store(true, Ordering::Release);
    endpoint.close().await;
    let Core { lane, readers, crew, ailment, fatal, removed, ring_path, .. } = core;
    crew.end();
    let (disk, reads) = (lane.disk, lane.reads);
    // Damage also makes commits fail.
    let ailment = ailment.or_else(|| fatal.and_then(|_| disk.ailment())).map(Ended::Ailing);
    match ailment.or(fatal.map(|why| Ended::Failed(why.to_owned()))) {
        // Do not flush anything after a fatal error: the next start recovers from what is on disk. `forget` also prevents an
        // engine from flushing on drop, which would panic if the disk fails.
        Some(why) => {
            std::mem::forget((disk, reads, readers));
            Err(why)
        }
        None => {
            if let Some(reason) = removed {
                tracing::warn!("{reason}");
                gramme_config::removal::note(&ring_path, reason);
            }
            drop(reads);
            readers.stop();
            disk.close();
            Ok(())
        }
    }
}
