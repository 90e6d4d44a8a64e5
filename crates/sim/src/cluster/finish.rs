//! The first and last phases of a run: cluster bootstrap, the liveness check with one permanently faulty
//! node, the final reads, and the comparison of replicas.

use gramme_api::{
    BucketDurability, ClientGet, ClientRequest, LEAF_BITS, PlanChange, PlanCommand, PropertiesPatch, Response,
};
use gramme_gossip::MemberState;
use gramme_merkle::{Digest, Leaf};
use gramme_object::{Object, clock_bytes};
use gramme_quorum::{GetOptions, Quorum};
use gramme_replica::Replica;
use gramme_ring::Layout;
use gramme_step::{ClientRequestId, Input};
use gramme_wire::peer::DiskPressure;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::nemesis::{scope_of, set_properties};
use super::slowdown::Slowdown;
use super::{Cluster, clients, id_of};
use crate::clients::OpKind;
use crate::event::Event;
use crate::fault::Fault;
use crate::history::{BucketKind, ReadRecord, RuntimeViolation};
use crate::settings::partitioner;
use crate::strict_model::Op;

/// The time in which every client must complete its work while all nodes but one are healthy, in microseconds.
const PROGRESS_TIMEOUT_US: u64 = 60_000_000;
/// The time after which all requests must have completed, in microseconds.
const DRAIN_TIMEOUT_US: u64 = 20_000_000;
/// The time without coordination messages that shows that none will be sent again, in microseconds. It is several times the
/// longest interval at which a node repeats one.
const SETTLED_US: u64 = 5_000_000;
/// The time after which no healthy node may be degraded, in microseconds. The longest quiet period is 160 seconds.
const QUIET_TIMEOUT_US: u64 = 170_000_000;
/// The time in which all replicas must converge after all faults are healed, in microseconds.
///
/// This covers two maximum anti-entropy intervals, because one exchange may be lost.
pub(super) const CONVERGENCE_TIMEOUT_US: u64 = 150_000_000;
/// The distinctive node weight in a layout change that the simulator submits on an isolated node and then
/// discards, to detect whether it takes effect.
const ABORTED_PLAN_WEIGHT: u32 = 7_777;
/// The time in which force-removing a lost node must succeed, in microseconds.
const FORCE_REMOVE_TIMEOUT_US: u64 = 60_000_000;
/// The number of recorded final reads of each key. One more read runs first, to trigger read repair.
const FINAL_READ_PASSES: usize = 2;

impl Cluster {
    /// Starts all nodes and sets the bucket properties, before faults are injected.
    pub(crate) fn bootstrap(&mut self) {
        for node in 0..self.members() {
            self.start(node);
        }
        self.run_until(self.now + 500_000);
        self.admit_all();
        for (kind, durability) in [
            (BucketKind::OneOfN, BucketDurability::OneOfN),
            (BucketKind::Buffered, BucketDurability::Buffered),
        ] {
            let patch = PropertiesPatch { durability: Some(durability), ..PropertiesPatch::default() };
            // Retry, since the network may already lose messages.
            for _ in 0..20 {
                let request_id = self.send_request(0, set_properties(kind, patch.clone()));
                self.run_until(self.now + 1_500_000);
                if matches!(self.responses.remove(&request_id), Some(Response::SetProperties(Ok(())))) {
                    break;
                }
            }
        }
    }

    /// Checks that every simulated client can still read and write after all faults are healed, except a
    /// permanent one on at most one node.
    pub(super) fn assert_progress(&mut self) {
        self.end_faults((self.settings.replicas > 2).then_some(self.victim));
        self.history.permanent_fault_since = Some(self.now);
        if self.has(Fault::ClockJump) && self.nodes[self.victim].frozen.is_some() {
            // A paused node would timestamp its writes when it resumes, so the last-write-wins order could
            // not be checked.
            self.wake(self.victim);
        }
        // With one or two replicas a quorum needs all of them, so no fault is permanent.
        if self.settings.replicas > 2 {
            self.inject_permanent_fault();
        }
        self.start_strict_burst();
        if self.has(Fault::ClockJump) {
            // Wait until timestamps from clocks that ran ahead are in the past.
            self.run_until(self.now + 16_000_000);
            self.queue_lww_writes();
        }
        for client in 0..self.clients.len() {
            for op_kind in [OpKind::Read, OpKind::Write { blindly: false }, OpKind::Read] {
                let key = self.random.clients.random_range(0..self.keys.len());
                // The read comes first, since a key with too many siblings must be read before it is written.
                self.clients[client].required_ops.push_back((key, op_kind));
            }
            if self.clients[client].pending.is_none() {
                self.schedule(1_000, Event::Client(client));
            }
        }
        let deadline = self.now + PROGRESS_TIMEOUT_US;
        while self.clients.iter().any(|client| !client.required_ops.is_empty()) {
            if self.queue.next_time().is_none_or(|at| at > deadline) {
                let idle = self.clients.iter().filter(|client| !client.required_ops.is_empty());
                let idle: Vec<_> = idle.map(|client| (&client.required_ops, &client.last_error)).collect();
                let description = format!(
                    "all nodes except {} are healthy, but clients make no progress: {idle:?}",
                    self.victim
                );
                return self.record_violation(RuntimeViolation::NoProgress(description));
            }
            if !self.has_sole_owners() {
                self.step();
            } else {
                self.run_until(self.now + 1_000_000);
                self.accept_losses();
            }
        }
    }

    /// Accepts data loss on recovering nodes, as an operator would, if partitions have a single owner and so
    /// cannot recover from a peer.
    pub(super) fn accept_losses(&mut self) {
        if !self.has_sole_owners() {
            return;
        }
        for node in 0..self.members() {
            if self.is_recovering(node) {
                let request_id = self.send_request(node, ClientRequest::AcceptDataLoss);
                self.responses.remove(&request_id);
            }
        }
    }

    /// Queues writes without a causal context to all last-write-wins keys. A write with a context would
    /// supersede earlier values regardless of timestamps.
    fn queue_lww_writes(&mut self) {
        for key in (0..self.keys.len()).filter(|&key| self.history.keys[key].kind == BucketKind::Lww) {
            let client = key % self.clients.len();
            self.clients[client].required_ops.push_back((key, OpKind::Write { blindly: true }));
        }
    }

    /// Stops injecting faults and heals all current faults, except on the node `except`.
    pub(super) fn end_faults(&mut self, except: Option<usize>) {
        self.ops_left = 0;
        self.end_clone();
        // Otherwise, a node could restart in the middle of a later phase.
        let is_stopping = |node: &usize| self.nodes[*node].is_stopping;
        for node in (0..self.members()).filter(is_stopping).collect::<Vec<_>>() {
            self.exit_if_handed_over(node, self.nodes[node].run_id, 0);
        }
        self.queue.retain(|event| {
            !matches!(
                event,
                Event::InjectFault(_) | Event::Heal(_) | Event::Downgrade(_) | Event::ExpiringCounter(_)
            )
        });
        self.network.heal_all(except);
        self.end_slowdowns();
        for node in (0..self.members()).filter(|node| Some(*node) != except) {
            let disk = &mut self.nodes[node].disk;
            disk.fails_reads = false;
            disk.fails_next_write = false;
            disk.fails_next_sync = false;
            disk.delay_us = 0;
            self.nodes[node].clock_offset = 0;
            self.free_disk_space(node);
            if self.nodes[node].frozen.is_some() {
                self.wake(node);
            }
            self.start(node);
        }
        for a in 0..self.members() {
            for b in (0..a).filter(|b| except != Some(a) && except != Some(*b)) {
                if !self.network.is_connected(a, b) || !self.network.is_connected(b, a) {
                    self.schedule(10_000, Event::Connect { between: (a, b) });
                }
            }
        }
    }

    fn free_disk_space(&mut self, node: usize) {
        if self.has(Fault::DiskFull) {
            self.input(node, Input::DiskPressure(DiskPressure::Normal));
        }
    }

    /// Permanently injects one of the run's enabled faults into the node chosen for such faults (the victim).
    fn inject_permanent_fault(&mut self) {
        let permanent_faults = [
            Fault::Crash,
            Fault::Freeze,
            Fault::OneWayPartition,
            Fault::PartialPartition,
            Fault::SlowNode,
            Fault::SlowDisk,
            Fault::ReadError,
            Fault::DiskFull,
        ];
        let may =
            |fault: &Fault| self.has(*fault) && !(*fault == Fault::Freeze && self.has(Fault::ClockJump));
        let enabled: Vec<_> = permanent_faults.into_iter().chain(Fault::SLOWDOWNS).filter(may).collect();
        let Some(fault) = enabled.choose(&mut self.random.nemesis).copied() else { return };
        let node = self.victim;
        let others = (0..self.members()).filter(|other| *other != node).collect::<Vec<_>>();
        self.counts.record(fault);
        match fault {
            Fault::Crash => {
                self.queue.retain(|event| !matches!(event, Event::Start(started) if *started == node));
                self.kill(node);
            }
            Fault::Freeze if self.nodes[node].replica.is_some() => {
                self.nodes[node].frozen.get_or_insert_default();
                for other in others {
                    let after = self.random.nemesis.random_range(200_000..3_000_000);
                    self.schedule(after, Event::DetectDisconnect { between: (node, other) });
                }
            }
            Fault::OneWayPartition | Fault::PartialPartition => {
                for other in others {
                    self.network.block(node, other);
                    if fault == Fault::PartialPartition {
                        self.network.block(other, node);
                    }
                    let after = self.random.nemesis.random_range(200_000..3_000_000);
                    self.schedule(after, Event::DetectDisconnect { between: (node, other) });
                }
            }
            Fault::SlowNode => self.network.set_delay(node, 300_000),
            Fault::SlowDisk => self.nodes[node].disk.delay_us = 200_000,
            Fault::ReadError => self.nodes[node].disk.fails_reads = true,
            Fault::DiskFull if self.nodes[node].replica.is_some() => {
                self.input(node, Input::DiskPressure(DiskPressure::Low));
            }
            _ if Fault::SLOWDOWNS.contains(&fault) => {
                let slowdown = Slowdown::random(fault, &mut self.random.nemesis);
                self.slow_down(node, slowdown);
            }
            _ => {}
        }
    }

    /// Heals all simulated faults that can be healed, waits for in-flight requests, and runs the end-of-run
    /// checks, including replica convergence.
    pub(super) fn heal_all(&mut self) {
        for client in &mut self.clients {
            client.required_ops.clear();
        }
        // Allow only one data loss per run, because a write stored on two owners is legitimately lost with
        // both.
        let is_lossless = !self.settings.faults.iter().any(Fault::is_destructive);
        let loses_node = self.has(Fault::NodeLost)
            && is_lossless
            && self.settings.replicas > 2
            && self.live_nodes().len() > 3;
        if loses_node && !self.nodes[self.victim].is_removed {
            self.lose_permanently(self.victim);
        }
        // This comes first, because old nodes cannot decide any layout once a majority may have accepted an upgrade.
        self.upgrade_all_nodes();
        self.end_faults(None);
        if loses_node {
            self.force_remove(self.victim);
        }
        self.replace_disks();
        if self.has(Fault::RingChange) && self.live_nodes().len() > 2 {
            self.abort_isolated_plan();
            if self.random.ring.random_range(0..2) == 0 {
                self.inject_split_brain();
            }
        }
        self.run_until(self.now + DRAIN_TIMEOUT_US);
        self.assert_converged();
        self.finish_upgrade();
        self.assert_watchers_caught_up();
        self.assert_logged_out();
        self.assert_registers();
        self.assert_counts_compacted();
        self.assert_crdt_values();
        self.assert_group_complete();
        self.assert_index_exact();
        self.run_on_all_strict_keys(Op::GetDel);
    }

    /// Checks that a layout change that is submitted on an isolated node and then discarded does not take
    /// effect after the node reconnects.
    fn abort_isolated_plan(&mut self) {
        let live_nodes = self.live_nodes();
        let Some(&node) = live_nodes.choose(&mut self.random.ring) else { return };
        self.isolate(node);
        let change = PlanChange::Weight(id_of(node), ABORTED_PLAN_WEIGHT);
        self.send_and_ignore(node, ClientRequest::Plan(PlanCommand::Stage(vec![change])));
        self.send_and_ignore(node, ClientRequest::Plan(PlanCommand::Commit));
        self.run_until(self.now + 11_000_000);
        let request_id = self.send_request(node, ClientRequest::Plan(PlanCommand::Discard));
        let is_aborted = matches!(self.responses.remove(&request_id), Some(Response::Plan(Ok(_))));
        self.reconnect(node);
        self.run_until(self.now + 20_000_000);
        let has_aborted_weight =
            |layout: &Layout| layout.members().iter().any(|member| member.weight == ABORTED_PLAN_WEIGHT);
        if is_aborted && self.layouts.values().any(has_aborted_weight) {
            self.record_violation(RuntimeViolation::Protocol("an aborted plan took effect".to_owned()));
        }
    }

    /// Force-removes a permanently lost node, as an operator would. Sometimes tries a regular removal first.
    fn force_remove(&mut self, lost_node: usize) {
        let id = id_of(lost_node);
        let deadline = self.now + FORCE_REMOVE_TIMEOUT_US;
        let mut change = PlanChange::ForceRemove(id);
        if self.random.ring.random_range(0..3) == 0 {
            change = PlanChange::Remove(id);
        }
        while !self.layout.is_removed(id) {
            if self.now > deadline {
                let description = format!("cannot force-remove node {lost_node}: {:?}", self.layout.roster());
                return self.record_violation(RuntimeViolation::NoProgress(description));
            }
            let live_nodes = self.live_nodes();
            let Some(&node) = live_nodes.choose(&mut self.random.ring) else { return };
            if self.settings.has_mixed_versions {
                self.discard_plan(node);
            }
            for command in [PlanCommand::Stage(vec![change]), PlanCommand::Commit] {
                self.send_and_ignore(node, ClientRequest::Plan(command));
            }
            self.start_strict_burst();
            self.run_until(self.now + 2_000_000);
            self.refresh_layout();
            change = PlanChange::ForceRemove(id);
        }
    }

    /// Checks that hints are delivered and replicas converge without any reads.
    fn assert_converged(&mut self) {
        // After a node is lost, its partitions must first move to other nodes.
        let deadline =
            self.now + CONVERGENCE_TIMEOUT_US * (1 + u64::from(self.counts.get(Fault::NodeLost) > 0));
        self.refresh_layout();
        while self.find_unconverged().is_some() && self.now < deadline {
            self.run_until(self.now + 1_000_000);
            self.refresh_layout();
            // Corruption may be detected late.
            self.accept_losses();
        }
        if let Some(violation) = self.find_unconverged() {
            self.record_violation(violation);
        }
    }

    fn find_unconverged(&self) -> Option<RuntimeViolation> {
        let hints = |(node, target, hints)| {
            RuntimeViolation::NoProgress(format!("node {node} still has {hints} hints for node {target}"))
        };
        let unequal = || {
            Some(RuntimeViolation::Diverged(format!(
                "no convergence without reads: {}",
                self.find_divergent_key()
                    .or_else(|| self.find_divergent_group())
                    .or_else(|| self.find_divergent_strict_key())?
            )))
        };
        let recovering = || {
            let node = (0..self.members()).find(|node| self.is_recovering(*node))?;
            Some(RuntimeViolation::NoProgress(format!(
                "node {node} has its lost data back but is still recovering"
            )))
        };
        let expiring = || self.find_unpurged();
        self.find_incomplete_transfer()
            .or_else(|| self.find_undelivered_hints().map(hints))
            .or_else(unequal)
            .or_else(recovering)
            .or_else(expiring)
            .or_else(|| self.find_uncollected())
            .or_else(|| self.find_unconverged_index())
    }

    /// Finds an owner that still stores a value with an expiry. All such values have expired by the end of a
    /// run.
    fn find_unpurged(&self) -> Option<RuntimeViolation> {
        (0..self.members()).find_map(|node| {
            let mut objects = self.nodes[node].disk.objects().iter();
            let is_expiring = |key, stored| {
                Object::decode(stored).is_ok_and(|object| object.next_purge_at(key, 0).is_some())
            };
            let (key, _) = objects.find(|(key, stored)| is_expiring(key, stored))?;
            let number = self.keys.iter().position(|known| known.key == *key);
            Some(RuntimeViolation::Unbounded(format!(
                "node {node} has not purged an expired value of {key} (key {number:?})"
            )))
        })
    }

    /// Finds an owner that still stores a tombstone, an empty row, or a context longer than its versions and
    /// owners require.
    ///
    /// By now every owner has had time to see the versions that these cover.
    fn find_uncollected(&self) -> Option<RuntimeViolation> {
        // Partitions may have more than N owners if N was lowered after a node was lost.
        let owners =
            self.layout.partitions().map(|id| self.layout.all_owners(id).count()).max().unwrap_or_default();
        (0..self.members()).find_map(|node| {
            self.nodes[node].disk.objects().iter().find_map(|(key, stored)| {
                let object = Object::decode(stored).ok()?;
                let versions = object.versions();
                let is_long = object.context().len() > versions.len() + owners;
                let has_tombstone = versions.values().any(gramme_object::Sibling::is_tombstone);
                let number = self.keys.iter().position(|known| known.key == *key);
                let description =
                    format!("node {node} has not garbage-collected {key} (key {number:?}): {object:?}");
                let is_left = match key.is_crdt() {
                    // Concurrent CRDT states remain until the next write.
                    true => object.fully_expires_at().is_some() || is_long && versions.len() == 1,
                    false => versions.is_empty() || has_tombstone || is_long,
                };
                is_left.then_some(RuntimeViolation::Unbounded(description))
            })
        })
    }

    /// Finds a key for which two owners store different versions, and returns a description of the
    /// difference.
    fn find_divergent_key(&self) -> Option<String> {
        let dots = |node: usize, key: &gramme_object::Key| {
            let stored = self.nodes[node].disk.objects().get(key).cloned().unwrap_or_default();
            if stored.is_empty() {
                return Vec::new();
            }
            let object = Object::decode(&stored);
            object.map(|object| object.versions().dots().collect()).unwrap_or_default()
        };
        (0..self.keys.len()).find_map(|number| {
            let owners = self.owners(number).into_iter();
            let versions_by_node: Vec<_> =
                owners.map(|node| (node, dots(node, &self.keys[number].key))).collect();
            let is_equal = versions_by_node.windows(2).all(|pair| pair[0].1 == pair[1].1);
            (!is_equal).then(|| format!("the replicas of key {number} differ: {versions_by_node:?}"))
        })
    }

    /// Finds a node with undelivered hints. Returns the node, the target and the number of hints.
    fn find_undelivered_hints(&self) -> Option<(usize, usize, usize)> {
        let nodes = 0..self.members();
        let pairs = nodes.clone().flat_map(|target| nodes.clone().map(move |node| (node, target)));
        let hints =
            |(node, target): (usize, usize)| (node, target, self.nodes[node].disk.hint_count(id_of(target)));
        let is_live = |(node, _): &(usize, usize)| !self.nodes[*node].is_removed;
        pairs.filter(is_live).map(hints).find(|(.., hints)| *hints > 0)
    }

    /// Reads every key from all its replicas, several times and through different nodes.
    pub(super) fn read_all(&mut self) {
        // The first pass triggers read repair. All later passes must return the same values.
        for pass in 0..=FINAL_READ_PASSES {
            for number in 0..self.keys.len() {
                let live_nodes = self.live_nodes();
                let node = live_nodes[(number + pass) % live_nodes.len()];
                // After a force-remove, partitions may have more than N owners until the next plan.
                let all = (self.healthy_owners(number).len() as u8).min(self.layout.replication_factor());
                let key = self.keys[number].key.clone();
                let r = Quorum::Count(all);
                let options = GetOptions { r, sloppy: Some(false), ..GetOptions::default() };
                let request = ClientRequest::Get(ClientGet::new(key, options));
                let sent = self.now;
                let request_id = self.send_request(node, request);
                self.run_until(self.now + 500_000);
                if pass > 0 {
                    self.record_final_read(number, all, sent, request_id);
                }
            }
        }
        self.wait_until_none_degraded();
        // Long after the last deadline, no request may still be in flight.
        self.run_until(self.now + DRAIN_TIMEOUT_US);
        self.assert_coordination_settled();
        self.assert_data_loss_detected();
        self.compare_replicas();
        self.compare_trees();
        self.compare_metadata();
        self.compare_listings();
        self.assert_strict_keys();
        self.compare_index_rows();
        self.assert_all_responded();
        for node in 0..self.members() {
            self.assert_idle(node);
        }
    }

    /// Waits until the quiet periods of all degraded nodes have ended, because such a node then takes its keys back.
    fn wait_until_none_degraded(&mut self) {
        let deadline = self.now + QUIET_TIMEOUT_US;
        while let Some(node) =
            (0..self.members()).find(|node| self.stats(*node).is_some_and(|stats| stats.degraded > 0))
        {
            if self.now >= deadline {
                let description = format!("node {node} stays degraded without a fault");
                return self.record_violation(RuntimeViolation::Unbounded(description));
            }
            self.run_until(self.now + 1_000_000);
        }
    }

    /// Checks that the nodes of a healthy, idle cluster have stopped exchanging their states as coordinators.
    fn assert_coordination_settled(&mut self) {
        if self.now - self.last_coordination_at < SETTLED_US {
            let description = "idle nodes still send coordination messages".to_owned();
            self.record_violation(RuntimeViolation::Unbounded(description));
        }
    }

    /// Returns the owners of a key that are not recovering and whose replica of the key is not corrupt.
    fn healthy_owners(&self, number: usize) -> Vec<usize> {
        let is_healthy = |node: &usize| {
            let this = &self.nodes[*node];
            let stored = this.disk.objects().get(&self.keys[number].key);
            let is_recovering =
                this.replica.as_ref().is_none_or(|replica| replica.stats().partitions_recovering > 0);
            !is_recovering && stored.is_none_or(|stored| Object::decode(stored).is_ok())
        };
        self.owners(number).into_iter().filter(is_healthy).collect()
    }

    fn record_final_read(&mut self, key: usize, r: u8, sent: u64, request_id: ClientRequestId) {
        match self.responses.remove(&request_id) {
            Some(Response::Get(Ok(found))) => {
                let partition = self.initial_partition(self.keys[key].hash).prefix;
                clients::record_dots(partition, found.object.siblings(), &mut self.history);
                let values = clients::values(found.object.siblings());
                let client = usize::MAX;
                let by_fallbacks = found.owners == 0;
                let read = ReadRecord {
                    client,
                    key,
                    r,
                    by_fallbacks,
                    single_reply_at: None,
                    session: Vec::new(),
                    values,
                    sent,
                    responded: self.now,
                };
                self.history.final_reads.push(read);
            }
            other => {
                let description =
                    format!("cannot read key {key} with r={r} although all faults are healed: {other:?}");
                self.record_violation(RuntimeViolation::NoProgress(description));
            }
        }
    }

    fn compare_replicas(&mut self) {
        // A node that was paused may have committed a plan late.
        self.refresh_layout();
        for number in 0..self.keys.len() {
            let key = self.keys[number].key.clone();
            let partition = self.initial_partition(self.keys[number].hash).prefix;
            let mut versions_by_node = Vec::new();
            for node in self.healthy_owners(number) {
                let stored = self.nodes[node].disk.objects().get(&key).cloned().unwrap_or_default();
                let object = if stored.is_empty() { Ok(Object::new()) } else { Object::decode(&stored) };
                if let Ok(object) = &object {
                    clients::record_dots(partition, object.siblings(), &mut self.history);
                }
                let versions = object.map(|object| {
                    (object.versions().dots().collect::<Vec<_>>(), clients::values(object.siblings()))
                });
                versions_by_node.push((node, versions));
            }
            if versions_by_node.windows(2).any(|pair| pair[0].1 != pair[1].1) {
                self.record_violation(RuntimeViolation::Diverged(format!(
                    "the replicas of key {number} differ: {versions_by_node:?}"
                )));
            }
        }
    }

    /// Checks that the Merkle tree leaves on each simulated node's disk match leaves recomputed from its
    /// stored objects.
    fn compare_trees(&mut self) {
        for node in 0..self.members() {
            let mut built = std::collections::BTreeMap::<_, Leaf>::new();
            for (key, stored) in self.nodes[node].disk.objects() {
                let hash = partitioner().hash(key.partition_key());
                // Leaves are numbered relative to the partitions of the initial layout.
                let partition = self.initial_partition(hash);
                // Keys without versions are not in the tree.
                let object = Object::decode(stored).ok().filter(|object| !object.versions().is_empty());
                let Some(object) = object else { continue };
                let digest = Digest::new(key.as_bytes(), &clock_bytes(&object));
                let leaf = gramme_merkle::leaf_of(hash.0 << partition.depth, LEAF_BITS);
                built.entry((partition, leaf)).or_default().replace(None, Some(digest));
            }
            let rows = self.nodes[node].disk.recovered().partitions.iter();
            let leaves = rows.flat_map(|(id, row)| row.leaves.iter().map(|(leaf, sum)| ((*id, *leaf), *sum)));
            let leaves = leaves.filter(|(_, sum)| sum.count > 0);
            if !leaves.eq(built) {
                self.record_violation(RuntimeViolation::Diverged(format!(
                    "node {node}: the Merkle tree does not match the stored objects"
                )));
            }
        }
    }

    /// Checks that all nodes agree on bucket properties and membership, and see every member as alive.
    ///
    /// Also records the final properties, so that a checker can detect lost changes.
    fn compare_metadata(&mut self) {
        let mut properties = Vec::new();
        let mut members = Vec::new();
        let live_nodes = self.live_nodes();
        for &node in &live_nodes {
            let request_id = self.send_request(node, ClientRequest::Status);
            if let Some(Response::Status(status)) = self.responses.remove(&request_id) {
                properties.push(status.properties);
                members.push(status.members);
                let missed = status.nodes.iter().find(|node| node.state != MemberState::Alive);
                if let Some(missed) = missed {
                    self.record_violation(RuntimeViolation::NoProgress(format!(
                        "node {node} does not see this member as alive: {missed:?}"
                    )));
                }
            }
        }
        for (description, digests) in [("bucket properties", properties), ("members", members)] {
            if digests.windows(2).any(|pair| pair[0] != pair[1]) {
                self.record_violation(RuntimeViolation::Diverged(format!(
                    "the {description} differ: {digests:?}"
                )));
            }
        }
        for kind in BucketKind::ALL {
            let request_id = self.send_request(live_nodes[0], ClientRequest::Properties(scope_of(kind)));
            if let Some(Response::Properties(Ok(properties))) = self.responses.remove(&request_id) {
                self.history.properties.push((kind, Some(properties.max_siblings)));
            }
        }
    }

    /// Checks that a node whose disk was lost has detected the loss and entered recovery.
    fn assert_data_loss_detected(&mut self) {
        let victim = &self.nodes[self.victim];
        if self.members() > 1 && victim.disk.has_lost_keys() && !victim.was_recovering {
            let description = format!("node {} lost its disk but never entered recovery", self.victim);
            self.record_violation(RuntimeViolation::Protocol(description));
        }
    }

    fn assert_idle(&mut self, node: usize) {
        let left = self.nodes[node].replica.as_ref().map_or(0, Replica::requests_in_flight);
        if left > 0 {
            self.record_violation(RuntimeViolation::Unbounded(format!(
                "node {node}: {left} requests never completed"
            )));
        } else if let Some(replica) = &self.nodes[node].replica {
            replica.assert_idle();
        }
    }
}
