//! The beginning and the end of a run: founding the cluster, progress with one node broken for ever, the last reads, and the
//! comparison of replicas.

use gramme_api::{
    BucketDurability, ClientGet, ClientRequest, LEAF_BITS, PlanChange, PlanCommand, PropertiesPatch, Response,
};
use gramme_gossip::Opinion;
use gramme_merkle::{Digest, Leaf};
use gramme_object::{Object, clock_bytes};
use gramme_quorum::{GetOptions, Threshold};
use gramme_replica::Replica;
use gramme_ring::Layout;
use gramme_step::{Input, Ticket};
use gramme_wire::peer::Room;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::nemesis::{scope_of, set_properties};
use super::{Cluster, clients, id_of};
use crate::clients::Wish;
use crate::event::Event;
use crate::fault::Fault;
use crate::history::{Broken, Kind, ReadRecord};
use crate::settings::keyspace;

/// The time in which every client must complete its work while all nodes but one are healthy, in microseconds.
const PROGRESS_WITHIN: u64 = 60_000_000;
/// The time after which no request may be under way any more.
const DRAIN: u64 = 20_000_000;
/// The time in which all replicas must become equal after everything was healed: two of the longest pauses between
/// exchanges, since one exchange may be lost.
pub(super) const HEALED_WITHIN: u64 = 150_000_000;
/// The weight of an aborted plan.
const UNWANTED: u32 = 7_777;
/// The time in which an operator gets rid of a dead node.
const FORGOTTEN_WITHIN: u64 = 60_000_000;
/// The number of last reads of each key, after a read that repairs.
const PASSES: usize = 2;

impl Cluster {
    /// Starts all nodes, and sets the properties of the buckets, before faults begin.
    pub(crate) fn found(&mut self) {
        (0..self.members()).for_each(|node| self.start(node));
        self.turn_until(self.now + 500_000);
        self.admit_all();
        for (kind, durability) in
            [(Kind::OneOfN, BucketDurability::OneOfN), (Kind::Buffered, BucketDurability::Buffered)]
        {
            let patch = PropertiesPatch { durability: Some(durability), ..PropertiesPatch::default() };
            // Retry, since the network may already lose messages.
            for _ in 0..20 {
                let ticket = self.ask_directly(0, set_properties(kind, patch));
                self.turn_until(self.now + 1_500_000);
                if matches!(self.answers.remove(&ticket), Some(Response::SetProperties(Ok(())))) {
                    break;
                }
            }
        }
    }

    /// Heals all nodes but the victim, which keeps a fault for ever, and demands that every client can read and write.
    pub(super) fn demand_progress(&mut self) {
        self.end_faults((self.settings.replicas > 2).then_some(self.victim));
        self.history.lasting_since = Some(self.now);
        if self.has(Fault::ClockJump) && self.nodes[self.victim].frozen.is_some() {
            // A paused node would stamp its writes when it wakes, and the order of last writers could not be judged.
            self.wake(self.victim);
        }
        // With one or two replicas a quorum needs all of them, so nothing stays broken.
        if self.settings.replicas > 2 {
            self.break_for_ever();
        }
        if self.has(Fault::ClockJump) {
            // Wait until timestamps from clocks that ran ahead are in the past.
            self.turn_until(self.now + 16_000_000);
            self.wish_for_last_writers();
        }
        for client in 0..self.clients.len() {
            for wish in [Wish::Read, Wish::Write { blindly: false }, Wish::Read] {
                let key = self.random.clients.random_range(0..self.keys.len());
                // The read comes first, since a key with too many siblings must be read before it is written.
                self.clients[client].goals.push_back((key, wish));
            }
            if self.clients[client].doing.is_none() {
                self.schedule(1_000, Event::Client(client));
            }
        }
        let until = self.now + PROGRESS_WITHIN;
        while self.clients.iter().any(|client| !client.goals.is_empty()) {
            if self.queue.next_time().is_none_or(|at| at > until) {
                let idle = self.clients.iter().filter(|client| !client.goals.is_empty());
                let idle: Vec<_> = idle.map(|client| (&client.goals, &client.last_error)).collect();
                let what =
                    format!("all nodes but {} are well, but clients get nothing done: {idle:?}", self.victim);
                return self.broken(Broken::NoProgress(what));
            }
            if !self.has_sole_owners() {
                self.turn();
            } else {
                self.turn_until(self.now + 1_000_000);
                self.accept_losses();
            }
        }
    }

    /// Accepts losses as an operator does, if partitions have only one owner, so that no other node can prove anything.
    fn accept_losses(&mut self) {
        if !self.has_sole_owners() {
            return;
        }
        for node in 0..self.members() {
            if self.is_amnesiac(node) {
                let ticket = self.ask_directly(node, ClientRequest::AcceptLoss);
                self.answers.remove(&ticket);
            }
        }
    }

    /// Writes last-write-wins keys without reading them first, since a write that has read another replaces it whatever the
    /// clocks say.
    fn wish_for_last_writers(&mut self) {
        for key in (0..self.keys.len()).filter(|&key| self.history.keys[key].kind == Kind::Lww) {
            let client = key % self.clients.len();
            self.clients[client].goals.push_back((key, Wish::Write { blindly: true }));
        }
    }

    /// Stops new faults, and heals all present ones, except on node `but`.
    fn end_faults(&mut self, but: Option<usize>) {
        self.left = 0;
        self.end_copy();
        self.queue.retain(|event| !matches!(event, Event::Strike(_) | Event::Heal(_)));
        self.network.heal_all(but);
        for node in (0..self.members()).filter(|node| Some(*node) != but) {
            let disk = &mut self.nodes[node].disk;
            (disk.fails_reads, disk.fails_next_write, disk.fails_next_sync, disk.slowness) =
                (false, false, false, 0);
            self.nodes[node].clock_offset = 0;
            self.make_room(node);
            if self.nodes[node].frozen.is_some() {
                self.wake(node);
            }
            self.start(node);
        }
        for a in 0..self.members() {
            for b in (0..a).filter(|b| but != Some(a) && but != Some(*b)) {
                if !self.network.is_connected(a, b) || !self.network.is_connected(b, a) {
                    self.schedule(10_000, Event::Connect { between: (a, b) });
                }
            }
        }
    }

    fn make_room(&mut self, node: usize) {
        if self.has(Fault::DiskFull) {
            self.input(node, Input::Room(Room::Enough));
        }
    }

    /// Breaks the victim for ever by one of the run's faults.
    fn break_for_ever(&mut self) {
        let lasting = [
            Fault::Crash,
            Fault::Freeze,
            Fault::OneWayCut,
            Fault::PartialCut,
            Fault::SlowNode,
            Fault::SlowDisk,
            Fault::ReadError,
            Fault::DiskFull,
        ];
        let may =
            |fault: &Fault| self.has(*fault) && !(*fault == Fault::Freeze && self.has(Fault::ClockJump));
        let enabled: Vec<_> = lasting.into_iter().filter(may).collect();
        let Some(fault) = enabled.choose(&mut self.random.nemesis).copied() else { return };
        let node = self.victim;
        let others = (0..self.members()).filter(|other| *other != node).collect::<Vec<_>>();
        self.counts.note(fault);
        match fault {
            Fault::Crash => {
                self.queue.retain(|event| !matches!(event, Event::Start(started) if *started == node));
                self.kill(node);
            }
            Fault::Freeze if self.nodes[node].replica.is_some() => {
                self.nodes[node].frozen.get_or_insert_default();
                for other in others {
                    let after = self.random.nemesis.random_range(200_000..3_000_000);
                    self.schedule(after, Event::Silence { between: (node, other) });
                }
            }
            Fault::OneWayCut | Fault::PartialCut => {
                for other in others {
                    self.network.cut(node, other);
                    if fault == Fault::PartialCut {
                        self.network.cut(other, node);
                    }
                    let after = self.random.nemesis.random_range(200_000..3_000_000);
                    self.schedule(after, Event::Silence { between: (node, other) });
                }
            }
            Fault::SlowNode => self.network.slow(node, 300_000),
            Fault::SlowDisk => self.nodes[node].disk.slowness = 200_000,
            Fault::ReadError => self.nodes[node].disk.fails_reads = true,
            Fault::DiskFull if self.nodes[node].replica.is_some() => {
                self.input(node, Input::Room(Room::Low));
            }
            _ => {}
        }
    }

    /// Heals everything that can be healed, and waits until requests under way have ended.
    pub(super) fn heal_all(&mut self) {
        self.clients.iter_mut().for_each(|client| client.goals.clear());
        // One loss at a time: whatever was at two owners may rightly be gone with both.
        let is_whole = !self.settings.faults.iter().any(Fault::is_destructive);
        let is_gone =
            self.has(Fault::Gone) && is_whole && self.settings.replicas > 2 && self.there().len() > 3;
        if is_gone && !self.nodes[self.victim].is_removed {
            self.lose_for_good(self.victim);
        }
        self.end_faults(None);
        if is_gone {
            self.go_on_without(self.victim);
        }
        self.replace_disks();
        if self.has(Fault::RingChange) && self.there().len() > 2 {
            self.change_a_mind();
            if self.random.ring.random_range(0..2) == 0 {
                self.part();
            }
        }
        self.turn_until(self.now + DRAIN);
        self.demand_healing();
        self.demand_logged_out();
        self.demand_sums();
        self.demand_group();
    }

    /// An operator commits a plan at a node that is cut off, and is told that nothing was changed, or makes sure of that. Then the
    /// node is back, and it must stay true.
    fn change_a_mind(&mut self) {
        let there = self.there();
        let Some(&node) = there.choose(&mut self.random.ring) else { return };
        self.cut_off(node);
        let change = PlanChange::Weight(id_of(node), UNWANTED);
        self.ask_nobody(node, ClientRequest::Plan(PlanCommand::Stage(vec![change])));
        self.ask_nobody(node, ClientRequest::Plan(PlanCommand::Commit));
        self.turn_until(self.now + 11_000_000);
        let ticket = self.ask_directly(node, ClientRequest::Plan(PlanCommand::Discard));
        let is_aborted = matches!(self.answers.remove(&ticket), Some(Response::Plan(Ok(_))));
        self.reconnect(node);
        self.turn_until(self.now + 20_000_000);
        let is_unwanted = |layout: &Layout| layout.members().iter().any(|member| member.weight == UNWANTED);
        if is_aborted && self.layouts.values().any(is_unwanted) {
            self.broken(Broken::Misbehaved("an aborted plan was carried out".to_owned()));
        }
    }

    /// What an operator does about a machine that never comes back. Sometimes he tries to remove it in the usual way first.
    fn go_on_without(&mut self, gone: usize) {
        let (id, until) = (id_of(gone), self.now + FORGOTTEN_WITHIN);
        let mut change = PlanChange::Forget(id);
        if self.random.ring.random_range(0..3) == 0 {
            change = PlanChange::Remove(id);
        }
        while !self.layout.is_removed(id) {
            if self.now > until {
                let what =
                    format!("the operator cannot go on without node {gone}: {:?}", self.layout.roster());
                return self.broken(Broken::NoProgress(what));
            }
            let there = self.there();
            let Some(&node) = there.choose(&mut self.random.ring) else { return };
            for command in [PlanCommand::Stage(vec![change]), PlanCommand::Commit] {
                self.ask_nobody(node, ClientRequest::Plan(command));
            }
            self.turn_until(self.now + 2_000_000);
            self.refresh_layout();
            change = PlanChange::Forget(id);
        }
    }

    /// Demands that hints are delivered and replicas become equal, without any reads.
    fn demand_healing(&mut self) {
        // After a machine is gone, others take its place first.
        let until = self.now + HEALED_WITHIN * (1 + u64::from(self.counts.of(Fault::Gone) > 0));
        self.refresh_layout();
        while self.unhealed().is_some() && self.now < until {
            self.turn_until(self.now + 1_000_000);
            self.refresh_layout();
            // Damage may be found late.
            self.accept_losses();
        }
        if let Some(broken) = self.unhealed() {
            self.broken(broken);
        }
    }

    fn unhealed(&self) -> Option<Broken> {
        let kept = |(node, target, kept)| {
            Broken::NoProgress(format!("node {node} still keeps {kept} hints for node {target}"))
        };
        let unequal = || {
            Some(Broken::Unequal(format!(
                "without any read: {}",
                self.unequal().or_else(|| self.unequal_group())?
            )))
        };
        let forgetful = || {
            let node = (0..self.members()).find(|node| self.is_amnesiac(*node))?;
            Some(Broken::NoProgress(format!("node {node} has its lost data back, but does not count")))
        };
        let expiring = || self.unpurged();
        self.unmoved()
            .or_else(|| self.kept().map(kept))
            .or_else(unequal)
            .or_else(forgetful)
            .or_else(expiring)
            .or_else(|| self.unforgotten())
    }

    /// Finds an owner that still has a value with an expiry, though all of them have expired by the end of a run.
    fn unpurged(&self) -> Option<Broken> {
        (0..self.members()).find_map(|node| {
            let mut objects = self.nodes[node].disk.objects().iter();
            let is_expiring =
                |key, stored| Object::decode(stored).is_ok_and(|object| object.next_due(key, 0).is_some());
            let (key, _) = objects.find(|(key, stored)| is_expiring(key, stored))?;
            let number = self.keys.iter().position(|known| known.key == *key);
            Some(Broken::Unbounded(format!("node {node} keeps an expired value of key {number:?}")))
        })
    }

    /// Finds an owner that still has a tombstone, an empty record, or a context longer than its versions and owners require,
    /// though every owner has had the time to see the versions that they cover.
    fn unforgotten(&self) -> Option<Broken> {
        // Partitions may have more owners than N, after N was lowered for a node that is gone.
        let owners =
            self.layout.partitions().map(|id| self.layout.holders(id).count()).max().unwrap_or_default();
        (0..self.members()).find_map(|node| {
            self.nodes[node].disk.objects().iter().find_map(|(key, stored)| {
                let object = Object::decode(stored).ok()?;
                let versions = object.versions();
                let is_long = object.context().len() > versions.len() + owners;
                let has_tombstone = versions.values().any(gramme_object::Sibling::is_tombstone);
                let number = self.keys.iter().position(|known| known.key == *key);
                let what = format!("node {node} has not cleaned up key {number:?}: {object:?}");
                let is_left = match key.has_data_types() {
                    // Concurrent tables stay until the next write.
                    true => object.end().is_some() || is_long && versions.len() == 1,
                    false => versions.is_empty() || has_tombstone || is_long,
                };
                is_left.then_some(Broken::Unbounded(what))
            })
        })
    }

    /// Finds a key of which two owners hold different versions.
    fn unequal(&self) -> Option<String> {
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
            let shown: Vec<_> = owners.map(|node| (node, dots(node, &self.keys[number].key))).collect();
            let is_equal = shown.windows(2).all(|pair| pair[0].1 == pair[1].1);
            (!is_equal).then(|| format!("the replicas of key {number} differ: {shown:?}"))
        })
    }

    /// Finds a node that still keeps hints for another, and their number.
    fn kept(&self) -> Option<(usize, usize, usize)> {
        let nodes = 0..self.members();
        let pairs = nodes.clone().flat_map(|target| nodes.clone().map(move |node| (node, target)));
        let kept = |(node, target): (usize, usize)| {
            (node, target, self.nodes[node].disk.hints_for(id_of(target)).len())
        };
        let is_there = |(node, _): &(usize, usize)| !self.nodes[*node].is_removed;
        pairs.filter(is_there).map(kept).find(|(.., kept)| *kept > 0)
    }

    /// Reads every key from all its replicas, several times and through different nodes.
    pub(super) fn read_all(&mut self) {
        // The first pass repairs. All later passes must show the same.
        for pass in 0..=PASSES {
            for number in 0..self.keys.len() {
                let there = self.there();
                let node = there[(number + pass) % there.len()];
                // After a node was forgotten, partitions may have more owners than N until the next plan.
                let all = (self.healthy_owners(number).len() as u8).min(self.layout.replicas());
                let key = self.keys[number].key.clone();
                let r = Threshold::Count(all);
                let options = GetOptions { r, sloppy: Some(false), ..GetOptions::default() };
                let request = ClientRequest::Get(ClientGet::new(key, options));
                let (sent, ticket) = (self.now, self.ask_directly(node, request));
                self.turn_until(self.now + 500_000);
                if pass > 0 {
                    self.take_last_read(number, all, sent, ticket);
                }
            }
        }
        // Long after the last deadline, no request may be under way.
        self.turn_until(self.now + DRAIN);
        self.demand_notice();
        self.compare_replicas();
        self.compare_trees();
        self.compare_tables();
        self.compare_listings();
        self.demand_answers();
        for node in 0..self.members() {
            self.demand_rest(node);
        }
    }

    /// The owners of a key that count: neither amnesiac, nor with a damaged copy of it.
    fn healthy_owners(&self, number: usize) -> Vec<usize> {
        let is_healthy = |node: &usize| {
            let this = &self.nodes[*node];
            let stored = this.disk.objects().get(&self.keys[number].key);
            let is_amnesiac =
                this.replica.as_ref().is_none_or(|replica| replica.stats().amnesiac_partitions > 0);
            !is_amnesiac && stored.is_none_or(|stored| Object::decode(stored).is_ok())
        };
        self.owners(number).into_iter().filter(is_healthy).collect()
    }

    fn take_last_read(&mut self, key: usize, r: u8, sent: u64, ticket: Ticket) {
        match self.answers.remove(&ticket) {
            Some(Response::Get(Ok(found))) => {
                let partition = self.founding_partition(self.keys[key].hash).prefix;
                clients::note_dots(partition, &found.object, &mut self.history);
                let values = clients::values(&found.object);
                let (client, by_fallbacks) = (usize::MAX, found.owners == 0);
                let read = ReadRecord {
                    client,
                    key,
                    r,
                    by_fallbacks,
                    session: Vec::new(),
                    values,
                    sent,
                    answered: self.now,
                };
                self.history.last.push(read);
            }
            other => {
                let what = format!("key {key} cannot be read at r={r}, though all is healed: {other:?}");
                self.broken(Broken::NoProgress(what));
            }
        }
    }

    fn compare_replicas(&mut self) {
        // A node that was paused may have committed a plan late.
        self.refresh_layout();
        for number in 0..self.keys.len() {
            let key = self.keys[number].key.clone();
            let partition = self.founding_partition(self.keys[number].hash).prefix;
            let mut shown = Vec::new();
            for node in self.healthy_owners(number) {
                let stored = self.nodes[node].disk.objects().get(&key).cloned().unwrap_or_default();
                let object = if stored.is_empty() { Ok(Object::new()) } else { Object::decode(&stored) };
                if let Ok(object) = &object {
                    clients::note_dots(partition, object, &mut self.history);
                }
                let versions = object
                    .map(|object| (object.versions().dots().collect::<Vec<_>>(), clients::values(&object)));
                shown.push((node, versions));
            }
            if shown.windows(2).any(|pair| pair[0].1 != pair[1].1) {
                self.broken(Broken::Unequal(format!("the replicas of key {number} differ: {shown:?}")));
            }
        }
    }

    /// Compares each node's hash trees with its objects.
    fn compare_trees(&mut self) {
        for node in 0..self.members() {
            let mut built = std::collections::BTreeMap::<_, Leaf>::new();
            for (key, stored) in self.nodes[node].disk.objects() {
                let hash = keyspace().hash(key.placed_by());
                // Leaves are named by the partitions of the founding.
                let partition = self.founding_partition(hash);
                // Keys without versions are not in the tree.
                let object = Object::decode(stored).ok().filter(|object| !object.versions().is_empty());
                let Some(object) = object else { continue };
                let digest = Digest::of(key.as_bytes(), &clock_bytes(&object));
                let leaf = gramme_merkle::leaf_of(hash.0 << partition.depth, LEAF_BITS);
                built.entry((partition, leaf)).or_default().replace(None, Some(digest));
            }
            let rows = self.nodes[node].disk.recovered().partitions.iter();
            let leaves = rows.flat_map(|(id, row)| row.leaves.iter().map(|(leaf, sum)| ((*id, *leaf), *sum)));
            let leaves = leaves.filter(|(_, sum)| sum.count > 0);
            if !leaves.eq(built) {
                self.broken(Broken::Unequal(format!(
                    "node {node}: its hash tree does not match its objects"
                )));
            }
        }
    }

    /// Checks that all nodes have the same bucket properties and the same knowledge of the members, and see all of them
    /// alive. Also records the final properties, so that a checker can find lost changes.
    fn compare_tables(&mut self) {
        let (mut properties, mut members) = (Vec::new(), Vec::new());
        let there = self.there();
        for &node in &there {
            let ticket = self.ask_directly(node, ClientRequest::Status);
            if let Some(Response::Status(status)) = self.answers.remove(&ticket) {
                properties.push(status.properties);
                members.push(status.members);
                let missed = status.nodes.iter().find(|node| node.state != Opinion::Alive);
                if let Some(missed) = missed {
                    self.broken(Broken::NoProgress(format!("node {node} does not see {missed:?}")));
                }
            }
        }
        for (what, digests) in [("bucket properties", properties), ("members", members)] {
            if digests.windows(2).any(|pair| pair[0] != pair[1]) {
                self.broken(Broken::Unequal(format!("the {what} differ: {digests:?}")));
            }
        }
        for kind in Kind::ALL {
            let ticket = self.ask_directly(there[0], ClientRequest::Properties(scope_of(kind)));
            if let Some(Response::Properties(Ok(properties))) = self.answers.remove(&ticket) {
                self.history.properties.push((kind, Some(properties.max_siblings)));
            }
        }
    }

    /// Checks that a node whose disk was lost has noticed it, and was amnesiac for a while.
    fn demand_notice(&mut self) {
        let victim = &self.nodes[self.victim];
        if self.members() > 1 && victim.has_lost_keys && !victim.was_amnesiac {
            let what = format!("node {} lost its disk, but never stopped counting", self.victim);
            self.broken(Broken::Misbehaved(what));
        }
    }

    fn demand_rest(&mut self, node: usize) {
        let left = self.nodes[node].replica.as_ref().map_or(0, Replica::requests_under_way);
        if left > 0 {
            self.broken(Broken::Unbounded(format!("node {node}: {left} requests never end")));
        }
    }
}
