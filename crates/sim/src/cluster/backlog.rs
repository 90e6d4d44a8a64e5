//! The backlog phase, which checks what it costs to bring a replica up to date.
//!
//! On a new cluster with the default limits, some nodes miss large collections and large plain values, because of a network
//! partition or a full disk. Their links are so narrow that one copy takes longer than the timeouts. A full node must not be
//! sent what it rejects. After the healing, no link may carry more than [`MAX_COPIES`] times the missing bytes, although clients
//! keep reading and writing the same keys.

use bytes::Bytes;
use gramme_api::{ClientGet, ClientRequest, CoordinatorScope, LWW_TYPE, PropertiesPatch};
use gramme_object::gramme_vclock::Dot;
use gramme_object::{Command, Content, Key, Object, REDIS_TYPE, Score, WriteOp};
use gramme_quorum::{GetOptions, Quorum};
use gramme_step::{Input, Limits};
use gramme_wire::peer::DiskPressure;
use rand::RngExt;

use super::Cluster;
use super::data_types::{key_in, new_put};
use super::nemesis::DETECTION_DELAY_US;
use super::slowdown::congested_link;
use crate::crdt_model::Consistency;
use crate::event::Event;
use crate::fault::FaultSet;
use crate::history::RuntimeViolation;
use crate::link::LinkConfig;
use crate::random::{Rng, fork, log_uniform};
use crate::settings::Settings;

const SECOND_US: u64 = 1_000_000;
const BUCKET: &str = "backlog";
const MAX_COPIES: u64 = 3;
/// The number of sorted sets, and of plain values.
const KEYS: usize = 2;
/// The number of members that makes a base large enough to be overtaken by its patches.
const MEMBERS: usize = 2_000;
const VALUE_BYTES: usize = 70_000;
const QUORUM: Quorum = Quorum::Count(2);
const TIMEOUT_MS: u32 = 5_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outage {
    /// Two sites of two nodes are separated, and both write.
    Sites,
    /// The last node is isolated.
    Isolated,
    /// The last node is low on disk space.
    FullDisk,
}

struct BacklogCheck {
    cluster: Cluster,
    rng: Rng,
    outage: Outage,
    /// The first of the nodes behind the narrow links.
    first_remote: usize,
}

fn board(number: usize) -> Key {
    key_in(REDIS_TYPE, BUCKET, format!("board-{number}"))
}

fn value(writer: usize, number: usize) -> Key {
    key_in(LWW_TYPE, BUCKET, format!("value-{writer}-{number}"))
}

fn set_scores(members: impl Iterator<Item = usize>, score: i32) -> WriteOp {
    let scores = members.map(|member| (Bytes::from(format!("user{member:07}")), Score::from(score)));
    WriteOp::Commands(vec![Command::set_scores(scores.collect())])
}

impl Cluster {
    /// Runs the backlog phase for a quarter of all seeds, and adds its violations to this run.
    pub(super) fn assert_backlog_is_sent_once(&mut self) {
        let mut rng = fork(self.settings.seed, "backlog");
        if rng.random_range(0..4) > 0 && self.settings.only_phase.is_none() {
            return;
        }
        let outage =
            [Outage::Sites, Outage::Sites, Outage::Isolated, Outage::FullDisk][rng.random_range(0..4)];
        let nodes = if outage == Outage::Sites { 4 } else { rng.random_range(3..=4) };
        let settings = Settings {
            nodes,
            replicas: if outage == Outage::Sites { 4 } else { 3 },
            depth: 2,
            clients: 0,
            keys: 1,
            staged: Limits::DEFAULT.staged_batches,
            faults: FaultSet::default(),
            has_mixed_versions: false,
            ..self.settings
        };
        let cluster = Self { requests_may_fail: false, limits: Limits::DEFAULT, ..Self::new(settings) };
        let first_remote = if outage == Outage::Sites { 2 } else { nodes - 1 };
        let mut check = BacklogCheck { cluster, rng, outage, first_remote };
        if let Err(description) = check.run() {
            check.cluster.record_violation(RuntimeViolation::Unbounded(format!("{outage:?}: {description}")));
        }
        self.trace.update(check.cluster.trace.finalize().as_bytes());
        self.history.violations.append(&mut check.cluster.history.violations);
    }
}

impl BacklogCheck {
    fn run(&mut self) -> Result<(), String> {
        self.populate();
        let copy_us = log_uniform(&mut self.rng, 4 * SECOND_US..40 * SECOND_US);
        let bytes = (KEYS * (VALUE_BYTES + 40 * MEMBERS)) as u64;
        let link = congested_link(bytes * SECOND_US / copy_us, &mut self.rng);
        for (near, remote) in self.narrow_links() {
            let link = LinkConfig { buffer_bytes: LinkConfig::default().buffer_bytes, ..link };
            self.cluster.network.configure_links(near, remote, link);
        }
        self.run_clients(2 * SECOND_US);

        self.begin_outage();
        self.run_clients(DETECTION_DELAY_US.end + SECOND_US);
        self.take_row_bytes();
        self.write_backlog();
        let duration_us = log_uniform(&mut self.rng, 3 * SECOND_US..40 * SECOND_US);
        self.run_clients(duration_us);
        let rejected: u64 = self.take_row_bytes().into_iter().map(|(.., bytes)| bytes).sum();
        // Only a reply shows that the node has no space for a hint, so each shard may try one.
        let probes = if self.cluster.members() > self.cluster.settings.replicas.into() { bytes } else { 0 };
        if rejected > probes {
            return Err(format!("{rejected} bytes of large rows were sent during the outage"));
        }

        let missing: Vec<_> = (0..self.cluster.members()).map(|node| self.missing_versions(node)).collect();
        self.end_outage();
        // A link that is still saturated after this time has carried too much.
        self.run_clients((MAX_COPIES + 2) * copy_us + 10 * SECOND_US);
        for (from, to, carried) in self.take_row_bytes() {
            let needed: u64 = missing[to].iter().map(|(.., bytes)| bytes).sum();
            if carried > MAX_COPIES * needed {
                return Err(format!(
                    "the link from {from} to {to} carried {carried} bytes, for {needed} missing ones"
                ));
            }
        }
        self.cluster.run_until(self.cluster.now + 70 * SECOND_US);
        match (0..self.cluster.members()).find(|node| !self.missing_versions(*node).is_empty()) {
            Some(node) => Err(format!("node {node} still lacks {:?}", self.missing_versions(node))),
            None => Ok(()),
        }
    }

    fn populate(&mut self) {
        if self.outage == Outage::Sites {
            self.cluster.bootstrap_in_zones(&["north", "north", "south", "south"]);
            let coordinator = Some(CoordinatorScope::Zone);
            let patch = PropertiesPatch {
                r: Some(QUORUM),
                w: Some(QUORUM),
                coordinator,
                ..PropertiesPatch::default()
            };
            self.cluster.patch_buckets(&[(REDIS_TYPE, BUCKET), (LWW_TYPE, BUCKET)], &patch);
        } else {
            self.cluster.bootstrap();
        }
        for number in 0..KEYS {
            self.write(0, board(number), set_scores(0..MEMBERS, 0));
        }
        self.cluster.run_until(self.cluster.now + 2 * SECOND_US);
    }

    fn narrow_links(&self) -> Vec<(usize, usize)> {
        let remote = self.first_remote..self.cluster.members();
        (0..self.first_remote).flat_map(|near| remote.clone().map(move |remote| (near, remote))).collect()
    }

    /// Returns the nodes that have clients.
    fn writers(&self) -> Vec<usize> {
        if self.outage == Outage::Sites { vec![0, self.first_remote] } else { vec![0] }
    }

    fn begin_outage(&mut self) {
        if self.outage == Outage::FullDisk {
            return self.cluster.input(self.first_remote, Input::DiskPressure(DiskPressure::Low));
        }
        for (near, remote) in self.narrow_links() {
            self.cluster.network.block(near, remote);
            self.cluster.network.block(remote, near);
            let after = self.rng.random_range(DETECTION_DELAY_US);
            self.cluster.schedule(after, Event::DetectDisconnect { between: (near, remote) });
        }
    }

    fn end_outage(&mut self) {
        if self.outage == Outage::FullDisk {
            return self.cluster.input(self.first_remote, Input::DiskPressure(DiskPressure::Normal));
        }
        for (near, remote) in self.narrow_links() {
            self.cluster.network.unblock_all(near, remote);
            let after = self.rng.random_range(1_000..500_000);
            self.cluster.schedule(after, Event::Connect { between: (near, remote) });
        }
    }

    /// Writes new plain values, and so many members of each sorted set that it is folded.
    fn write_backlog(&mut self) {
        for writer in self.writers() {
            for number in 0..KEYS {
                self.write(
                    writer,
                    board(number),
                    set_scores(MEMBERS / 2..MEMBERS + MEMBERS / 10, writer as i32 + 1),
                );
                let content = Content::from_body("x".repeat(VALUE_BYTES).as_bytes());
                self.write(writer, value(writer, number), WriteOp::Put(content));
            }
        }
    }

    fn write(&mut self, node: usize, key: Key, change: WriteOp) {
        let mut put = new_put(key, change, Consistency::Sloppy, TIMEOUT_MS);
        put.options.w = QUORUM;
        put.read_options.r = QUORUM;
        self.cluster.send_and_ignore(node, ClientRequest::Put(Box::new(put)));
    }

    /// Reads `key` if `node` is an owner. Otherwise, the client itself could need the value from a remote node.
    fn read(&mut self, node: usize, key: Key) {
        if self.cluster.owners_of(&key).contains(&node) {
            let options = GetOptions { r: QUORUM, timeout_ms: TIMEOUT_MS, ..GetOptions::default() };
            self.cluster.send_and_ignore(node, ClientRequest::Get(ClientGet::new(key, options)));
        }
    }

    /// Lets each writer change one score and read one of its values, about twice per second.
    fn run_clients(&mut self, duration_us: u64) {
        let end = self.cluster.now + duration_us;
        while self.cluster.now < end {
            for writer in self.writers() {
                let number = self.rng.random_range(0..KEYS);
                let member = self.rng.random_range(0..20_usize);
                let change = set_scores(member..member + 1, self.rng.random());
                self.write(writer, board(number), change);
                self.read(writer, value(writer, number));
            }
            let pause_us = self.rng.random_range(0..SECOND_US);
            self.cluster.run_until(self.cluster.now + pause_us);
        }
    }

    /// Returns the bytes of large rows that each narrow link has accepted since the previous call, with its sender and receiver.
    fn take_row_bytes(&mut self) -> Vec<(usize, usize, u64)> {
        let directions =
            self.narrow_links().into_iter().flat_map(|(near, remote)| [(near, remote), (remote, near)]);
        directions
            .map(|(from, to)| (from, to, std::mem::take(&mut self.cluster.network.link(from, to).row_bytes)))
            .collect()
    }

    /// Returns the versions that `node` lacks as an owner, with their sizes.
    fn missing_versions(&mut self, node: usize) -> Vec<(Key, Dot, u64)> {
        let values =
            self.writers().into_iter().flat_map(|writer| (0..KEYS).map(move |number| value(writer, number)));
        let mut missing = Vec::new();
        for key in (0..KEYS).map(board).chain(values) {
            let owners = self.cluster.owners_of(&key);
            let stored = |owner: usize| {
                let row = self.cluster.nodes[owner].disk.objects().get(&key).cloned();
                row.and_then(|row| Object::decode(&row).ok()).unwrap_or_default()
            };
            let mut merged = Object::new();
            for &owner in owners.iter().filter(|_| owners.contains(&node)) {
                merged.merge(&stored(owner));
            }
            let own = stored(node);
            for (dot, sibling) in merged.siblings().iter().filter(|(dot, _)| !own.context().covers(*dot)) {
                let bytes = sibling.content.as_ref().map_or(0, |content| content.as_bytes().len());
                missing.push((key.clone(), *dot, bytes as u64));
            }
        }
        missing
    }
}
