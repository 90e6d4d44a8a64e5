//! The nemesis, which injects faults at random and heals them later.

use std::collections::VecDeque;

use gramme_api::{ClientRequest, PropertiesChange, PropertiesPatch, Scope};
use gramme_replica::{PROVISIONAL_DELAY_US, Replica};
use gramme_step::Input;
use gramme_wire::peer::DiskPressure;
use rand::RngExt;
use rand::seq::SliceRandom;

use super::{Cluster, clients};
use crate::event::{Event, Heal};
use crate::fault::Fault;
use crate::history::{BucketKind, ChangeRecord, DataLoss, KeyRecord};

/// The time that nodes take to detect a network partition, in microseconds.
pub(super) const DETECTION_DELAY_US: std::ops::Range<u64> = 200_000..3_000_000;
/// The interval at which a stopping process checks whether it has handed over, in microseconds.
const HANDOVER_POLL_US: u64 = 1_000;
/// The largest clock offset that any node may have, in microseconds.
const SMALL_OFFSET_US: i64 = 2_000_000;

impl Cluster {
    /// Runs the workload while injecting faults, until all client operations have started, and the crash loop and
    /// the writes to registers have ended.
    pub(super) fn inject_faults(&mut self) {
        self.start_expiring_counters();
        self.ops_left = self.settings.operations;
        for client in 0..self.clients.len() {
            let after = self.random.clients.random_range(0..10_000);
            self.schedule(after, Event::Client(client));
        }
        for fault in self.settings.faults.iter() {
            self.schedule_fault(fault);
        }
        while self.has_work_left() && self.step() {}
    }

    fn has_work_left(&self) -> bool {
        self.ops_left > 0
            || self.crash_loop.is_some_and(|state| !state.is_over)
            || self.registers.iter().any(|register| !register.is_over)
    }

    /// Schedules the next injection of `fault`. Does nothing for faults that are not injected at discrete
    /// times.
    pub(super) fn schedule_fault(&mut self, fault: Fault) {
        let range = match fault {
            Fault::Crash | Fault::ClockJump | Fault::Disconnect => 50_000..1_500_000,
            Fault::PowerLoss | Fault::OneWayPartition | Fault::PartialPartition => 100_000..3_000_000,
            Fault::SlowNode | Fault::SlowDisk | Fault::Freeze | Fault::ReadError => 100_000..2_000_000,
            Fault::WriteError | Fault::SyncError | Fault::DiskFull | Fault::DiskStall | Fault::Swizzle => {
                200_000..4_000_000
            }
            Fault::ClusterPowerLoss => 100_000..3_000_000,
            Fault::LongOutage | Fault::PlannedRestart | Fault::BrokenLink => 200_000..5_000_000,
            Fault::BitFlip | Fault::PropertyChange | Fault::Overload => 100_000..2_000_000,
            Fault::RingChange => 300_000..6_000_000,
            // Injected once per run.
            Fault::DiskLost | Fault::RolledBack | Fault::Cloned | Fault::CrashLoop => 100_000..1_500_000,
            _ if Fault::SLOWDOWNS.contains(&fault) => 200_000..6_000_000,
            _ => return,
        };
        let after = self.random.nemesis.random_range(range);
        // Faults that occur only once, or only have an effect if they occur often, have the same frequency in
        // all runs.
        let is_frequent = fault.is_destructive() || matches!(fault, Fault::RingChange | Fault::CrashLoop);
        let interval_factor = if is_frequent { 1 } else { self.settings.fault_interval_factor };
        self.schedule(after * interval_factor, Event::InjectFault(fault));
    }

    pub(super) fn inject(&mut self, fault: Fault) {
        let node = self.random.nemesis.random_range(0..self.members());
        let duration = self.random.nemesis.random_range(20_000..3_000_000);
        let is_running = self.nodes[node].replica.is_some();
        match fault {
            Fault::Crash if is_running => self.crash(node, fault, 3_000_000),
            Fault::LongOutage if is_running => self.crash(node, fault, 30_000_000),
            Fault::PlannedRestart if is_running => self.request_stop(node),
            Fault::BrokenLink if self.members() > 1 => _ = self.break_link(node, 4 * duration),
            Fault::CrashLoop => return self.start_crash_loop(),
            Fault::PowerLoss if is_running => self.lose_power(node, Fault::PowerLoss),
            Fault::ClusterPowerLoss => {
                self.counts.record(fault);
                for node in 0..self.members() {
                    self.lose_power(node, fault);
                }
            }
            Fault::Disconnect if self.members() > 1 => self.disconnect(node),
            Fault::OneWayPartition if self.members() > 1 => self.partition_one_way(node, duration),
            Fault::PartialPartition => self.partition_random_pairs(duration),
            Fault::Swizzle => self.swizzle(),
            Fault::SlowNode => {
                self.counts.record(fault);
                let micros = self.random.nemesis.random_range(1_000..100_000);
                self.network.set_delay(node, micros);
                self.schedule(duration, Event::Heal(Heal::SlowNode(node)));
            }
            Fault::SlowDisk => {
                self.counts.record(fault);
                self.nodes[node].disk.delay_us = self.random.nemesis.random_range(1_000..60_000);
                self.schedule(duration, Event::Heal(Heal::SlowDisk(node)));
            }
            Fault::DiskStall => {
                self.counts.record(fault);
                self.nodes[node].disk.delay_us = duration;
                self.schedule(duration, Event::Heal(Heal::SlowDisk(node)));
            }
            Fault::Freeze if is_running && self.nodes[node].frozen.is_none() => self.freeze(node, duration),
            Fault::ReadError => {
                self.nodes[node].disk.fails_reads = true;
                self.schedule(duration / 4, Event::Heal(Heal::ReadErrors(node)));
            }
            Fault::WriteError => self.nodes[node].disk.fails_next_write = true,
            Fault::SyncError => self.nodes[node].disk.fails_next_sync = true,
            Fault::DiskFull if is_running => {
                self.counts.record(fault);
                let disk_pressure = match duration % 3 {
                    0 => DiskPressure::Full,
                    1 => DiskPressure::Critical,
                    _ => DiskPressure::Low,
                };
                self.input(node, Input::DiskPressure(disk_pressure));
                self.schedule(duration, Event::Heal(Heal::DiskFull(node)));
            }
            Fault::ClockJump => self.jump_clock(node, duration),
            Fault::BitFlip => self.flip_bits(),
            Fault::DiskLost => return self.lose_disk(),
            Fault::RolledBack => {
                self.nodes[self.victim].disk.take_snapshot();
                return self.schedule(duration, Event::Heal(Heal::RollBack(self.victim)));
            }
            Fault::Cloned => return self.clone_directory(duration),
            Fault::Overload if is_running => self.flood(node),
            Fault::PropertyChange => self.change_properties(node),
            Fault::RingChange if is_running => self.change_ring(node),
            _ if Fault::SLOWDOWNS.contains(&fault) => self.inject_slowdown(fault, node),
            _ => {}
        }
        self.maybe_start_register(fault, node);
        self.schedule_fault(fault);
    }

    pub(super) fn heal(&mut self, heal: Heal) {
        match heal {
            Heal::NetworkPartition(directions) => {
                for (from, to) in directions {
                    self.network.heal(from, to);
                    self.schedule(10_000, Event::Connect { between: (from, to) });
                }
            }
            Heal::SlowNode(node) => self.network.set_delay(node, 0),
            Heal::SlowDisk(node) => self.nodes[node].disk.delay_us = 0,
            Heal::Slowdowns => self.end_slowdowns(),
            Heal::Wake(node) => self.wake(node),
            Heal::ReadErrors(node) => self.nodes[node].disk.fails_reads = false,
            Heal::DiskFull(node) => self.input(node, Input::DiskPressure(DiskPressure::Normal)),
            Heal::Clock(node) => self.nodes[node].clock_offset = 0,
            Heal::RollBack(node) => self.roll_back(node),
            Heal::Clone => self.end_clone(),
        }
    }

    fn crash(&mut self, node: usize, fault: Fault, max_delay: u64) {
        self.counts.record(fault);
        self.kill(node);
        self.start_later(node, max_delay);
        if fault == Fault::Crash
            && self.clients_paused_until == 0
            && self.random.nemesis.random_range(0..16) == 0
        {
            self.isolate_during_restart(node);
        }
    }

    /// Isolates a stopped node for long enough that its replicas become provisional after it has started.
    fn isolate_during_restart(&mut self, node: usize) {
        let others = (0..self.members()).filter(|other| *other != node);
        let directions = others.flat_map(|other| [(node, other), (other, node)]).collect();
        self.block_directions(directions, PROVISIONAL_DELAY_US + 3_000_000);
        self.clients_paused_until = self.now + PROVISIONAL_DELAY_US + 500_000;
    }

    /// Crashes a node, drops its messages in flight, and lets its peers notice at once. It is then started again.
    pub(super) fn crash_and_disconnect(&mut self, node: usize) {
        self.kill(node);
        self.queue.retain(|event| !matches!(event, Event::Arrive(packet) if packet.from == node));
        for other in (0..self.members()).filter(|other| *other != node) {
            self.schedule(0, Event::DetectDisconnect { between: (node, other) });
        }
        self.start_later(node, self.max_downtime_us);
    }

    /// Asks a node's process to hand over its keys and exit. It is then started again.
    pub(super) fn request_stop(&mut self, node: usize) {
        self.counts.record(Fault::PlannedRestart);
        self.nodes[node].is_stopping = true;
        self.input(node, Input::Stop);
        let run_id = self.nodes[node].run_id;
        let deadline = self.now + gramme_replica::HANDOVER_TIMEOUT_US;
        self.schedule(HANDOVER_POLL_US, Event::Exit { node, run_id, deadline });
    }

    pub(super) fn exit_if_handed_over(&mut self, node: usize, run_id: u64, deadline: u64) {
        let Some(replica) = self.nodes[node].replica.as_ref().filter(|_| self.is_alive(node, run_id)) else {
            return;
        };
        if self.now < deadline && (self.nodes[node].frozen.is_some() || !replica.has_handed_over()) {
            return self.schedule(HANDOVER_POLL_US, Event::Exit { node, run_id, deadline });
        }
        self.shut_down(node);
        for other in (0..self.members()).filter(|other| *other != node) {
            // The process closes its connections, but the notice can be lost.
            if self.random.nemesis.random_range(0..8) > 0 {
                let after = self.random.nemesis.random_range(50..500);
                self.schedule(after, Event::DetectDisconnect { between: (node, other) });
            }
        }
        self.start_later(node, self.max_downtime_us);
    }

    /// Blocks both directions between `node` and another one for `duration` microseconds. Returns the other node.
    pub(super) fn break_link(&mut self, node: usize, duration: u64) -> usize {
        self.counts.record(Fault::BrokenLink);
        let other = (node + self.random.nemesis.random_range(1..self.members())) % self.members();
        self.block_directions(vec![(node, other), (other, node)], duration);
        other
    }

    pub(super) fn start_later(&mut self, node: usize, max_delay: u64) {
        let after = self.random.nemesis.random_range(1_000..max_delay);
        self.schedule(after, Event::Start(node));
    }

    fn lose_power(&mut self, node: usize, fault: Fault) {
        if fault == Fault::PowerLoss {
            self.counts.record(fault);
        }
        self.cut_power(node);
        self.start_later(node, 1_500_000);
    }

    /// Stops a node as a power failure would, and records that its unsynced data may be lost.
    pub(super) fn cut_power(&mut self, node: usize) {
        let lost = self.nodes[node].disk.lose_power(&mut self.random.disk);
        self.batches_lost += lost as u64;
        self.stop(node);
        self.history.data_losses.push(DataLoss {
            node,
            since: self.now,
            at: self.now,
            key: None,
            synced: false,
            repaired_at: None,
        });
    }

    /// Drops a connection on one side only, as after a premature timeout. The peer notices when the next
    /// connection is made.
    fn disconnect(&mut self, from: usize) {
        let to = (from + self.random.nemesis.random_range(1..self.members())) % self.members();
        if self.network.set_connected(from, to, false) {
            self.counts.record(Fault::Disconnect);
            self.input(from, Input::PeerDown(super::id_of(to)));
            let after = self.random.nemesis.random_range(1_000..500_000);
            self.schedule(after, Event::Connect { between: (from, to) });
        }
    }

    fn partition_one_way(&mut self, from: usize, duration: u64) {
        let to = (from + self.random.nemesis.random_range(1..self.members())) % self.members();
        self.counts.record(Fault::OneWayPartition);
        self.block_directions(vec![(from, to)], duration);
    }

    pub(super) fn partition_random_pairs(&mut self, duration: u64) {
        self.counts.record(Fault::PartialPartition);
        let count = self.members();
        let pairs = (0..count).flat_map(|a| (0..a).map(move |b| (a, b)));
        let mut directions = Vec::new();
        for (a, b) in pairs {
            if self.random.nemesis.random_range(0..3) == 0 {
                directions.extend([(a, b), (b, a)]);
            }
        }
        self.block_directions(directions, duration);
    }

    /// Injects a network fault that isolates a random set of nodes at once and reconnects each after its own
    /// random delay.
    fn swizzle(&mut self) {
        self.counts.record(Fault::Swizzle);
        let mut nodes: Vec<usize> = (0..self.members()).collect();
        nodes.shuffle(&mut self.random.nemesis);
        nodes.truncate(self.random.nemesis.random_range(1..=nodes.len()));
        for node in nodes {
            let others = (0..self.members()).filter(|other| *other != node);
            let directions = others.flat_map(|other| [(node, other), (other, node)]).collect();
            let duration = self.random.nemesis.random_range(100_000..2_000_000);
            self.block_directions(directions, duration);
        }
    }

    fn block_directions(&mut self, directions: Vec<(usize, usize)>, duration: u64) {
        for &(from, to) in &directions {
            self.network.block(from, to);
            let after = self.random.nemesis.random_range(DETECTION_DELAY_US);
            self.schedule(after, Event::DetectDisconnect { between: (from, to) });
        }
        self.schedule(duration, Event::Heal(Heal::NetworkPartition(directions)));
    }

    /// Pauses a node's process for `duration` microseconds.
    ///
    /// Messages wait for the process however long that takes, as they do in a socket's buffer, and their time to
    /// live starts when it resumes.
    pub(crate) fn freeze(&mut self, node: usize, duration: u64) {
        self.counts.record(Fault::Freeze);
        self.nodes[node].frozen = Some(VecDeque::new());
        for other in (0..self.members()).filter(|other| *other != node) {
            let suspect = 300_000;
            let detection_delay = self.random.nemesis.random_range(DETECTION_DELAY_US);
            let run_id = self.nodes[other].run_id;
            let input = Box::new(Input::PeerSuspect(super::id_of(node)));
            self.schedule(suspect, Event::Local { node: other, run_id, shard: 0, input });
            self.schedule(detection_delay, Event::DetectDisconnect { between: (node, other) });
            self.schedule(duration + 10_000, Event::Connect { between: (node, other) });
        }
        self.schedule(duration, Event::Heal(Heal::Wake(node)));
    }

    fn flip_bits(&mut self) {
        let node = self.victim;
        if let Some(build) =
            self.nodes[node].replica.as_ref().and_then(|replica| replica.index_builds().pop())
        {
            self.nodes[node].disk.maybe_lose_index_row(build.number, &mut self.random.disk);
        }
        let Some(key) = self.nodes[node].disk.flip_bit(&mut self.random.disk) else { return };
        self.counts.record(Fault::BitFlip);
        let key = self.keys.iter().position(|named| named.key == key);
        self.history.data_losses.push(DataLoss {
            node,
            since: self.now,
            at: self.now,
            key,
            synced: true,
            repaired_at: None,
        });
    }

    fn lose_disk(&mut self) {
        self.counts.record(Fault::DiskLost);
        let is_owned = |key: &KeyRecord| key.owners.contains(&self.victim);
        match self.history.keys.iter().any(is_owned) {
            true => self.nodes[self.victim].disk.lose_keys(),
            false => self.nodes[self.victim].disk.lose(),
        }
        self.replace_data(self.victim);
    }

    fn roll_back(&mut self, node: usize) {
        self.counts.record(Fault::RolledBack);
        self.nodes[node].disk.roll_back();
        // In half of the cases, the node commits new batches before any peer connects.
        self.nodes[node].starts_alone = self.random.nemesis.random_range(0..2) == 0;
        self.replace_data(node);
        if self.nodes[node].starts_alone && self.random.nemesis.random_range(0..2) == 0 {
            self.isolate_during_restart(node);
        }
    }

    /// Stops a simulated node whose disk was wiped or rolled back, records the data loss, and schedules a
    /// restart.
    fn replace_data(&mut self, node: usize) {
        self.lose_data(node);
        self.strict.on_rollback();
        self.start_later(node, 500_000);
    }

    /// Stops a node permanently and destroys its disk.
    pub(super) fn lose_permanently(&mut self, node: usize) {
        self.counts.record(Fault::NodeLost);
        self.lose_data(node);
        self.nodes[node].disk.lose();
        self.nodes[node].is_removed = true;
    }

    fn lose_data(&mut self, node: usize) {
        self.stop(node);
        self.history.data_losses.push(DataLoss {
            node,
            since: self.now,
            at: self.now,
            key: None,
            synced: true,
            repaired_at: None,
        });
    }

    /// Changes a node's clock, usually slightly, but sometimes so much that its peers stop trusting it.
    ///
    /// Only the victim gets large offsets, and only if the remaining nodes form a majority. With two wrong
    /// clocks, the nodes could not determine the correct time.
    fn jump_clock(&mut self, node: usize, duration: u64) {
        self.counts.record(Fault::ClockJump);
        let is_alone = node == self.victim && self.members() > 2;
        let rng = &mut self.random.nemesis;
        self.nodes[node].clock_offset = match rng.random_range(0..8) {
            0 | 1 if is_alone => rng.random_range(-3_600_000_000..3_600_000_000),
            2..5 if is_alone => rng.random_range(11_000_000..90_000_000),
            _ => rng.random_range(-SMALL_OFFSET_US..SMALL_OFFSET_US),
        };
        self.schedule(duration, Event::Heal(Heal::Clock(node)));
        self.limit_trusted_clock(node);
    }

    /// Corrects a large clock offset of a node that has no peer with which to detect it.
    pub(super) fn limit_trusted_clock(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        let is_alone =
            |replica: &Replica| replica.has_provisional_replicas() || replica.layout().members().len() == 1;
        if this.clock_offset.abs() > SMALL_OFFSET_US && this.replica.as_ref().is_some_and(is_alone) {
            this.clock_offset = 0;
        }
    }

    /// Changes the properties of some buckets concurrently, through one or more nodes. Acknowledged changes
    /// must persist.
    fn change_properties(&mut self, node: usize) {
        self.counts.record(Fault::PropertyChange);
        for _ in 0..self.random.nemesis.random_range(1..4) {
            let kind = BucketKind::ALL[self.random.nemesis.random_range(0..BucketKind::ALL.len())];
            let other = self.random.nemesis.random_range(0..self.members());
            let node = if self.random.nemesis.random_range(0..2) == 0 { node } else { other };
            if self.nodes[node].replica.is_none() {
                continue;
            }
            // Each value is used only once, so it identifies its change.
            let value = 5 + self.history.changes.len() as u32;
            let change = self.history.changes.len();
            self.history.changes.push(ChangeRecord { kind, value, sent: self.now, result: None });
            let patch = PropertiesPatch { max_siblings: Some(value), ..PropertiesPatch::default() };
            self.send_property_change(node, set_properties(kind, patch), change);
        }
    }
}

pub(super) fn scope_of(kind: BucketKind) -> Scope {
    let (bucket_type, bucket) = clients::bucket_of(kind);
    let bucket = Some(bytes::Bytes::from_static(bucket.as_bytes()));
    Scope { bucket_type: bucket_type.to_owned(), bucket }
}

pub(super) fn set_properties(kind: BucketKind, patch: PropertiesPatch) -> ClientRequest {
    let scope = scope_of(kind);
    let change = PropertiesChange::Set(patch);
    ClientRequest::SetProperties { scope, change, timeout_ms: clients::TIMEOUT_MS }
}
