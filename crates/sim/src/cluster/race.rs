//! The race, which checks that routed puts are atomic in normal operation.
//!
//! Clients at all nodes send conditional and read-modify-write commands to two keys. The commands on each key must
//! be [linearizable](crate::linearizability), even if messages, disks or scripts are slow or nodes are overloaded.
//! They must also be linearizable during a [`Disturbance`], and then no request may fail unless another fault is enabled.
//! The guarantee ends when a node suspects another for any other reason, so the history of such a race is not checked.
//!
//! The race runs on a new cluster with the run's settings, and with only those of its faults that delay or reject
//! work. It therefore does not depend on what the other faults have left behind.
//!
//! Other races have clients at only one site, and usually zone coordinators. The nodes of that site restart, so a distant node must
//! stand in for them. Each receives requests as soon as it runs, before it has connected to its peers. A site of two nodes
//! usually has quorums of two, which need not overlap, and its nodes can also crash between two operations.

use bytes::Bytes;
use gramme_api::{
    ClientGet, ClientPut, ClientRequest, CoordinatorScope, PlanChange, PlanCommand, PropertiesPatch, Response,
};
use gramme_gossip::MemberState;
use gramme_object::{
    Command, Content, DEFAULT_TYPE, ETag, Expiry, Key, MutationError, REDIS_TYPE, Reply, STRICT_TYPE,
    WriteOp, parse_integer,
};
use gramme_quorum::{GetOptions, PutError, Quorum, RetryClass};
use gramme_step::ClientRequestId;
use rand::RngExt;

use super::data_types::{content_of, key_in, new_put};
use super::nemesis::DETECTION_DELAY_US;
use super::{Cluster, HoldRule, id_of, node_of};
use crate::clients::TIMEOUT_MS;
use crate::crdt_model::Consistency;
use crate::fault::{Fault, FaultSet};
use crate::history::RuntimeViolation;
use crate::interpreter::{Routine, unpack_replies};
use crate::linearizability::{self, Model, Operation, Verdict};
use crate::link::LinkConfig;
use crate::random::{Rng, fork, log_uniform};
use crate::settings::{START_TIME_US, Settings};

/// The faults that affect individual messages, and that do not excuse a second coordinator.
const MESSAGE_FAULTS: [Fault; 3] = [Fault::Delay, Fault::Reorder, Fault::Busy];
/// The faults that affect one node for some time, and that do not excuse a second coordinator.
const NODE_FAULTS: [Fault; 4] = [Fault::SlowNode, Fault::SlowDisk, Fault::DiskStall, Fault::Overload];
const BUCKET: &str = "race";
const CLIENTS: usize = 8;
const MAX_OPERATIONS: i64 = 150;
/// The number of operations in a race that must outlast a restart.
const MAX_RESTART_OPERATIONS: i64 = 400;
/// The number of races at one site in each run. A handover takes milliseconds, so few of them have a put in it.
const SITE_RACES: usize = 4;
/// The longest restart in a race whose clients wait for the node, in microseconds. Its peers consider it failed meanwhile.
const LONG_DOWNTIME_US: u64 = 1_800_000;
/// The longest restart after a crash, in microseconds. It spans several round trips between the sites.
const CRASH_DOWNTIME_US: u64 = 400_000;
/// The number of unknown outcomes that ends a race. Each one can double the cost of the check.
const MAX_UNKNOWN_OUTCOMES: usize = 4;
/// The time after which no more operations start, in microseconds.
const MAX_DURATION_US: u64 = 4_000_000;
/// The time after which all operations must have ended, in microseconds.
const END_TIMEOUT_US: u64 = 15_000_000;
/// The number of partial orders after which the check of one key gives up.
const MAX_STATES: usize = 100_000;

/// The kind of a key. Each kind stores one number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    String,
    /// A hash with one field.
    Hash,
    /// A set, whose members are the bits of the number.
    Set,
    /// A value in a bucket of the default type, which is written with HTTP's preconditions.
    Plain,
}

/// An operation on a key's number. Unless noted, it responds with 1 if it changed the key and 0 otherwise.
#[derive(Clone, Copy, Debug)]
enum Op {
    /// Responds with the number.
    Get,
    /// Deletes the key, and responds with the number.
    GetDel,
    /// Responds with the new number.
    Increment,
    SetIfAbsent(i64),
    Delete,
    DeleteIf(i64),
    /// Replaces a number that the client has read, as `WATCH` does.
    Replace {
        read: Option<i64>,
        new: i64,
    },
    AddBit(i64),
    RemoveBit(i64),
}

/// The number in a key, or `None` if the key is absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct KeyState(Option<i64>);

impl Model for KeyState {
    type Input = Op;
    type Output = Option<i64>;

    fn step(&self, operation: &Operation<Op, Option<i64>>) -> Vec<Self> {
        let old = self.0;
        let number = self.0.unwrap_or(0);
        let set_if = |holds: bool, new: Option<i64>| if holds { (new, Some(1)) } else { (old, Some(0)) };
        let (new, output) = match operation.input {
            Op::Get => (old, old),
            Op::GetDel => (None, old),
            Op::Increment => (Some(number + 1), Some(number + 1)),
            Op::SetIfAbsent(new) => set_if(old.is_none(), Some(new)),
            Op::Delete => set_if(old.is_some(), None),
            Op::DeleteIf(expected) => set_if(old == Some(expected), None),
            Op::Replace { read, new } => set_if(old == read, Some(new)),
            Op::AddBit(bit) => set_if(number & bit == 0, Some(number | bit)),
            Op::RemoveBit(bit) => set_if(number & bit != 0, Some(number & !bit).filter(|rest| *rest != 0)),
        };
        let matches = operation.response.is_none_or(|(_, response)| response == output);
        Vec::from_iter(matches.then_some(Self(new)))
    }
}

/// What a client is doing.
#[derive(Clone, Copy, Debug)]
enum Activity {
    /// The client starts its next operation at the given time.
    Idle(u64),
    /// The client reads a key in order to replace its number.
    Reading {
        kind: Kind,
        request_id: ClientRequestId,
    },
    Writing {
        kind: Kind,
        request_id: ClientRequestId,
        op: Op,
        sent: u64,
    },
}

/// An event during a race that affects the coordinator of the string, and that does not excuse a second one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disturbance {
    None,
    /// The node is restarted as planned. It has no clients.
    Restart(usize),
    /// The link between the nodes is broken, and they have detected that.
    BrokenLink(usize, usize),
    /// A new layout gives the string another coordinator.
    Layout,
    /// This many nodes, starting with node 0, are the site of all clients. Each is restarted soon after the previous one.
    SiteRestart(usize),
}

/// The progress of [`Disturbance::SiteRestart`].
#[derive(Clone, Copy, Debug)]
enum SiteStage {
    /// The node takes no requests from the given time, and stops when it has answered the others.
    Closing {
        node: usize,
        from: u64,
    },
    Restarting {
        node: usize,
        run_id: u64,
    },
    Done,
}

/// The way in which the nodes of [`Disturbance::SiteRestart`] go down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SiteOutage {
    /// A planned restart, during which the clients use the other node of the site.
    Short,
    /// A planned restart, during which the clients pause so that their operations outlast it.
    Long,
    /// A crash while no operation is in progress, because a failover need not be atomic for those.
    Crash,
}

struct Race {
    rng: Rng,
    /// The bucket type of the string, which is `redis` or `strict`.
    string_type: &'static str,
    disturbance: Disturbance,
    site_stage: SiteStage,
    site_outage: SiteOutage,
    /// The read and write quorum of all puts, if they do not choose their own.
    quorum: Option<Quorum>,
    /// The first error that was not a failed condition.
    failure: Option<PutError>,
    /// The kind of the key that is used besides the string.
    other_kind: Kind,
    /// The number of operations that have started.
    started: i64,
    /// The number that the last successful `SetIfAbsent` stored in the string.
    lock_token: i64,
    unknown_outcomes: usize,
    history: Vec<(Kind, Operation<Op, Option<i64>>)>,
}

impl Race {
    fn new(mut rng: Rng) -> Self {
        Self {
            other_kind: [Kind::Hash, Kind::Set, Kind::Plain][rng.random_range(0..3)],
            rng,
            string_type: REDIS_TYPE,
            disturbance: Disturbance::None,
            site_stage: SiteStage::Done,
            site_outage: SiteOutage::Short,
            quorum: None,
            failure: None,
            started: 0,
            lock_token: 0,
            unknown_outcomes: 0,
            history: Vec::new(),
        }
    }

    fn key_of(&self, kind: Kind) -> Key {
        let bucket_type = match kind {
            Kind::String => self.string_type,
            Kind::Hash | Kind::Set => REDIS_TYPE,
            Kind::Plain => DEFAULT_TYPE,
        };
        key_in(bucket_type, BUCKET, format!("{kind:?}"))
    }

    /// Returns a number that no other operation writes.
    const fn new_number(&self) -> i64 {
        1_000 * self.started
    }

    /// Chooses the next operation on a key. Returns `None` if the client reads the key and then replaces it.
    fn next_op(&mut self, kind: Kind) -> Option<Op> {
        let bit: i64 = 1 << self.rng.random_range(0..3_u32);
        Some(match (kind, self.rng.random_range(0..12)) {
            (Kind::String | Kind::Plain, 0..2) | (Kind::Plain, 2..5) => return None,
            (Kind::String, 2..5) | (Kind::Plain, 5..9) => Op::SetIfAbsent(self.new_number()),
            (Kind::String, 5) => Op::Get,
            (Kind::String, 6) => Op::GetDel,
            (Kind::String, 7) => Op::DeleteIf(self.lock_token),
            (Kind::String, 8..11) | (Kind::Hash, 0..11) => Op::Increment,
            (Kind::Set, 0..6) => Op::AddBit(bit),
            (Kind::Set, 6..11) => Op::RemoveBit(bit),
            _ => Op::Delete,
        })
    }

    /// Returns the put that performs `op`, as a script in some cases.
    fn put(&mut self, kind: Kind, op: Op) -> ClientPut {
        let change = match (kind, op) {
            (Kind::Plain, Op::SetIfAbsent(new) | Op::Replace { new, .. }) => WriteOp::Put(content(new)),
            (Kind::Plain, _) => WriteOp::Delete,
            _ => WriteOp::Commands(vec![command(kind, op, self.rng.random_range(0..3) == 0)]),
        };
        // Puts with different quorums do not share a batch, so they can overlap at the coordinator.
        let consistency = match self.rng.random_range(0..8) {
            // The next coordinator could miss the write.
            0 if self.disturbance == Disturbance::None => Consistency::One,
            1 if self.quorum.is_none() => Consistency::Primary,
            _ => Consistency::Sloppy,
        };
        let timeout_ms = if self.rng.random() { TIMEOUT_MS } else { 3 * TIMEOUT_MS };
        let mut put = new_put(self.key_of(kind), change, consistency, timeout_ms);
        if let Some(quorum) = self.quorum {
            put.options.w = quorum;
            put.read_options.r = quorum;
        }
        match (kind, op) {
            (Kind::Plain, Op::SetIfAbsent(_)) => put.precondition.if_none_match = Some(vec![ETag::Any]),
            // Any context covers a key that was deleted and garbage-collected since the read.
            (Kind::Plain, Op::Delete) | (_, Op::Replace { read: Some(_), .. }) => {
                put.precondition.if_match = Some(vec![ETag::Any]);
            }
            _ => {}
        }
        put
    }

    /// Adds an operation to the history, unless it was rejected without revealing the key's number.
    fn record(&mut self, kind: Kind, input: Op, sent: u64, now: u64, response: &Response) {
        if let Response::Put(Err(error)) = response
            && !matches!(error, PutError::Rejected(_))
        {
            self.failure.get_or_insert_with(|| error.clone());
        }
        let output = match response {
            Response::Put(Ok(stored)) => Some(match unpack_replies(&stored.replies).first() {
                Some(Ok(Reply::Number(number))) => Some(*number),
                Some(Ok(Reply::String(text))) => text.as_deref().map(number_in),
                // No operation has this response, so the check fails.
                Some(_) => Some(-1),
                None => Some(1),
            }),
            Response::Put(Err(error)) if error.retry_class() == RetryClass::Indeterminate => None,
            // A replacement also fails if the key has a newer version with the same number.
            Response::Put(Err(PutError::Rejected(MutationError::PreconditionFailed(_))))
                if !matches!(input, Op::Replace { .. }) =>
            {
                Some(Some(0))
            }
            _ => return,
        };
        if let (Kind::String, Op::SetIfAbsent(token), Some(Some(1))) = (kind, input, output) {
            self.lock_token = token;
        }
        self.unknown_outcomes += usize::from(output.is_none());
        self.history.push((kind, Operation { input, sent, response: output.map(|output| (now, output)) }));
    }
}

fn content(number: i64) -> Content {
    Content::from_body(number.to_string().as_bytes())
}

fn number_in(text: &[u8]) -> i64 {
    parse_integer(text).unwrap_or(-1)
}

/// Returns the command that performs `op` on a CRDT key.
fn command(kind: Kind, op: Op, is_script: bool) -> Command {
    let field = (kind == Kind::Hash).then(|| Bytes::from_static(b"field"));
    let text = |number: i64| Bytes::from(number.to_string());
    let command = match op {
        Op::Increment if is_script => return Routine::Increment(field).to_command(),
        Op::DeleteIf(expected) => return Routine::DeleteIf(text(expected)).to_command(),
        // Unlike a plain read, this command is routed.
        Op::Get => Command::GetEx(Expiry::Never),
        Op::GetDel => Command::GetDel,
        Op::Increment => Command::Increment { field, by: 1 },
        Op::SetIfAbsent(new) => Command::Set {
            content: content(new),
            expiry: Some(Expiry::Never),
            if_exists: Some(false),
            return_previous: false,
        },
        Op::Delete => Command::Delete,
        Op::Replace { new, .. } => Command::set(content(new), Expiry::Never),
        Op::AddBit(bit) => Command::AddMembers([text(bit)].into()),
        Op::RemoveBit(bit) => Command::RemoveMembers([text(bit)].into()),
    };
    if is_script { Routine::Run(vec![command]).to_command() } else { command }
}

impl Cluster {
    /// Runs a race for half of all seeds, and adds its violations to this run.
    pub(super) fn assert_routed_puts_atomic(&mut self) {
        let mut rng = fork(self.settings.seed, "race");
        if rng.random() {
            return;
        }
        let faults = MESSAGE_FAULTS.into_iter().chain(NODE_FAULTS).filter(|fault| self.has(*fault)).collect();
        let mut settings = Settings { clients: 0, faults, has_mixed_versions: false, ..self.settings };
        let is_disturbed = settings.replicas >= 3 && rng.random_range(0..3) > 0;
        let requests_may_fail = !is_disturbed || rng.random();
        if !requests_may_fail {
            settings.faults = FaultSet::default();
            settings.staged = 1_000;
        }
        let mut cluster = Self { requests_may_fail, ..Self::new(settings) };
        cluster.bootstrap();
        let mut race = Race::new(rng);
        if self.settings.is_mostly_strict || race.rng.random_range(0..4) == 0 {
            race.string_type = STRICT_TYPE;
        }
        if is_disturbed {
            race.disturbance = cluster.prepare_disturbance(&race.key_of(Kind::String), &mut race.rng);
        }
        self.run_race(cluster, race);
    }

    /// Runs races at a site that restarts, and adds their violations to this run.
    pub(super) fn assert_routed_puts_atomic_per_site(&mut self) {
        for number in 0..SITE_RACES {
            self.run_site_race(fork(self.settings.seed, &format!("site race {number}")));
        }
    }

    fn run_site_race(&mut self, mut rng: Rng) {
        let zones: &[&str] = if rng.random() { &["a", "a", "b", "b"] } else { &["a", "b", "c"] };
        let settings = Settings {
            nodes: zones.len(),
            replicas: zones.len() as u8,
            clients: 0,
            staged: 1_000,
            faults: FaultSet::default(),
            has_mixed_versions: false,
            ..self.settings
        };
        let mut cluster = Self::new(settings);
        cluster.bootstrap_in_zones(zones);
        let scope =
            if rng.random_range(0..4) > 0 { CoordinatorScope::Zone } else { CoordinatorScope::Cluster };
        let site = zones.iter().filter(|zone| **zone == zones[0]).count();
        let has_site_quorums = site == 2 && scope == CoordinatorScope::Zone && rng.random_range(0..4) > 0;
        let quorum = has_site_quorums.then_some(Quorum::Count(2));
        let patch =
            PropertiesPatch { coordinator: Some(scope), r: quorum, w: quorum, ..PropertiesPatch::default() };
        cluster.patch_buckets(&[(REDIS_TYPE, BUCKET), (DEFAULT_TYPE, BUCKET)], &patch);
        let link = LinkConfig { latency_us: log_uniform(&mut rng, 2_000..40_000), ..LinkConfig::default() };
        for near in 0..site {
            for far in site..zones.len() {
                cluster.network.configure_links(near, far, link);
            }
        }
        let mut race = Race::new(rng);
        race.disturbance = Disturbance::SiteRestart(site);
        race.site_stage = SiteStage::Closing { node: 0, from: cluster.now + 10_000 };
        race.quorum = quorum;
        match race.rng.random_range(0..6) {
            0 | 5 if has_site_quorums => {
                race.site_outage = SiteOutage::Crash;
                cluster.max_downtime_us = CRASH_DOWNTIME_US;
            }
            0..3 => {}
            _ => {
                race.site_outage = SiteOutage::Long;
                cluster.max_downtime_us = LONG_DOWNTIME_US;
            }
        }
        self.run_race(cluster, race);
    }

    fn run_race(&mut self, mut cluster: Self, race: Race) {
        cluster.race(race);
        self.trace.update(cluster.trace.finalize().as_bytes());
        self.recovery.linearized += cluster.recovery.linearized;
        self.recovery.restart_races += cluster.recovery.restart_races;
        self.recovery.broken_link_races += cluster.recovery.broken_link_races;
        self.recovery.layout_races += cluster.recovery.layout_races;
        self.recovery.site_races += cluster.recovery.site_races;
        self.recovery.site_crash_races += cluster.recovery.site_crash_races;
        self.history.violations.append(&mut cluster.history.violations);
    }

    /// Returns the node that coordinates a key while all nodes are serving.
    fn coordinator_of(&mut self, key: &Key) -> usize {
        self.owners_of(key)[0]
    }

    /// Chooses a disturbance for the coordinator of `key`, which [`Self::disturb`] then begins.
    pub(super) fn prepare_disturbance(&mut self, key: &Key, rng: &mut Rng) -> Disturbance {
        let coordinator = self.coordinator_of(key);
        match rng.random_range(0..4) {
            0 => {
                let other = self.break_link(coordinator, 10 * END_TIMEOUT_US);
                self.run_until(self.now + DETECTION_DELAY_US.end + 1_000_000);
                Disturbance::BrokenLink(coordinator, other)
            }
            1 if self.members() > self.settings.replicas.into() => {
                self.move_reads_from(coordinator);
                Disturbance::Layout
            }
            _ => Disturbance::Restart(coordinator),
        }
    }

    pub(super) fn disturb(&mut self, disturbance: Disturbance) {
        match disturbance {
            Disturbance::Restart(node) => self.request_stop(node),
            Disturbance::Layout => _ = self.release(),
            Disturbance::None | Disturbance::BrokenLink(..) | Disturbance::SiteRestart(_) => {}
        }
    }

    /// Moves all partitions away from `node`, and holds back the decision that switches the first reads to new owners.
    fn move_reads_from(&mut self, node: usize) {
        for command in [PlanCommand::Stage(vec![PlanChange::Weight(id_of(node), 0)]), PlanCommand::Commit] {
            let request_id = self.send_request(0, ClientRequest::Plan(command));
            self.wait_for(request_id);
        }
        self.run_until(self.now + 20_000);
        let pairs = (0..self.members()).flat_map(|from| (0..self.members()).map(move |to| (from, to)));
        self.holds = pairs.map(|(from, to)| HoldRule { name: "Paxos", from, to }).collect();
        let deadline = self.now + END_TIMEOUT_US;
        while self.held.is_empty() && self.now < deadline && self.step() {}
    }

    /// Continues the restarts of the first `site` nodes.
    fn restart_site(&mut self, race: &mut Race, site: usize) {
        match race.site_stage {
            SiteStage::Closing { node, from } if from <= self.now => {
                let crashes = race.site_outage == SiteOutage::Crash;
                if self.pending_requests.values().any(|pending| crashes || pending.is_at(node)) {
                    return;
                }
                race.site_stage = SiteStage::Restarting { node, run_id: self.nodes[node].run_id };
                if crashes {
                    self.crash_and_disconnect(node);
                } else {
                    self.request_stop(node);
                }
            }
            SiteStage::Restarting { node, run_id }
                if self.nodes[node].run_id != run_id && self.nodes[node].replica.is_some() =>
            {
                let from = self.now + log_uniform(&mut race.rng, 1_000..256_000);
                race.site_stage = if node + 1 < site {
                    SiteStage::Closing { node: node + 1, from }
                } else {
                    SiteStage::Done
                };
            }
            _ => {}
        }
    }

    /// Returns `node`, or the one that takes its clients during the disturbance. Returns `None` if they must wait.
    fn entry_node(&self, race: &Race, node: usize) -> Option<usize> {
        let is_down = self.nodes[..self.members()].iter().any(|node| node.replica.is_none());
        if race.site_outage == SiteOutage::Long && is_down {
            return None;
        }
        let is_open = |node: &usize| match race.site_stage {
            SiteStage::Closing { node: closing, from } => {
                self.now < from || *node != closing && race.site_outage != SiteOutage::Crash
            }
            SiteStage::Restarting { node: restarting, .. } => *node != restarting,
            SiteStage::Done => true,
        };
        match race.disturbance {
            Disturbance::Restart(restarted) if restarted == node => Some((node + 1) % self.members()),
            Disturbance::SiteRestart(site) => (node..node + site).map(|node| node % site).find(is_open),
            _ => Some(node),
        }
    }

    fn race(&mut self, mut race: Race) {
        let start = self.now;
        let mut clients = [Activity::Idle(0); CLIENTS];
        let coordinator = self.coordinator_of(&race.key_of(Kind::String));
        let mut disturb_at = Some(start + 10_000);
        let is_restart = matches!(race.disturbance, Disturbance::Restart(_) | Disturbance::SiteRestart(_));
        let max_operations = if is_restart { MAX_RESTART_OPERATIONS } else { MAX_OPERATIONS };
        loop {
            if disturb_at.take_if(|at| *at <= self.now).is_some() {
                self.disturb(race.disturbance);
            }
            if let Disturbance::SiteRestart(site) = race.disturbance {
                self.restart_site(&mut race, site);
            }
            let is_over = race.started >= max_operations
                || race.unknown_outcomes >= MAX_UNKNOWN_OUTCOMES
                || self.now > start + MAX_DURATION_US;
            let mut next = self.now + MAX_DURATION_US;
            for (client, activity) in clients.iter_mut().enumerate() {
                *activity = match *activity {
                    Activity::Idle(at) if at <= self.now && !is_over => {
                        self.start_racing_op(&mut race, client)
                    }
                    other => self.poll_racing_op(&mut race, client, other),
                };
                if let Activity::Idle(at) = *activity
                    && !is_over
                {
                    next = next.min(at);
                }
            }
            if is_over && clients.iter().all(|activity| matches!(activity, Activity::Idle(_))) {
                break;
            }
            if self.now > start + END_TIMEOUT_US {
                return self.assert_all_responded();
            }
            self.run_until(self.queue.next_time().map_or(next, |at| at.min(next)));
        }
        self.check_race(&race, start, coordinator);
    }

    /// Checks a race that began at `start`, when `coordinator` coordinated its string.
    fn check_race(&mut self, race: &Race, start: u64, coordinator: usize) {
        if let Some(error) = race.failure.as_ref().filter(|_| !self.requests_may_fail) {
            let description = format!("a put failed during {:?}: {error}", race.disturbance);
            self.record_violation(RuntimeViolation::NoProgress(description));
        }
        if !(0..self.members()).all(|node| self.has_trusted_peers_since(node, start, race.disturbance)) {
            return;
        }
        self.assert_linearizable(race, Kind::String);
        self.assert_linearizable(race, race.other_kind);
        match race.disturbance {
            Disturbance::None => {}
            Disturbance::Restart(node) => {
                self.recovery.restart_races += u64::from(self.nodes[node].run_id > 2);
            }
            Disturbance::SiteRestart(_) => {
                let count = match race.site_outage {
                    SiteOutage::Short | SiteOutage::Long => &mut self.recovery.site_races,
                    SiteOutage::Crash => &mut self.recovery.site_crash_races,
                };
                *count += u64::from(matches!(race.site_stage, SiteStage::Done));
            }
            Disturbance::BrokenLink(..) => self.recovery.broken_link_races += 1,
            Disturbance::Layout => {
                self.recovery.layout_races +=
                    u64::from(self.coordinator_of(&race.key_of(Kind::String)) != coordinator);
            }
        }
    }

    fn start_racing_op(&mut self, race: &mut Race, client: usize) -> Activity {
        let Some(node) = self.entry_node(race, client % self.members()) else {
            return Activity::Idle(self.now + 1_000);
        };
        race.started += 1;
        let fault = NODE_FAULTS[race.rng.random_range(0..NODE_FAULTS.len())];
        if self.has(fault) && race.rng.random_range(0..32) == 0 {
            self.inject(fault);
        }
        let kind = if race.rng.random_range(0..3) == 0 { race.other_kind } else { Kind::String };
        if let Some(op) = race.next_op(kind) {
            return self.send_racing_put(race, client, kind, op, None);
        }
        let options = GetOptions { timeout_ms: TIMEOUT_MS, ..GetOptions::default() };
        let get = ClientRequest::Get(ClientGet::new(race.key_of(kind), options));
        Activity::Reading { kind, request_id: self.send_request(node, get) }
    }

    /// Sends a put to the client's own node as a Redis client does, or to any owner as a native client does.
    fn send_racing_put(
        &mut self,
        race: &mut Race,
        client: usize,
        kind: Kind,
        op: Op,
        covered_by: Option<Bytes>,
    ) -> Activity {
        let mut put = ClientPut { covered_by, ..race.put(kind, op) };
        let mut node = client % self.members();
        if race.rng.random_range(0..4) == 0 {
            let owners = self.owners_of(&put.key);
            node = owners[race.rng.random_range(0..owners.len())];
            put.put_id = Some((client as u64 + 1_000, self.new_request_id().0));
            put.options.start_by_ms =
                Some((START_TIME_US + self.now) / 1_000 + u64::from(put.options.timeout_ms));
        }
        let Some(node) = self.entry_node(race, node) else { return Activity::Idle(self.now + 1_000) };
        let request_id = self.send_request(node, ClientRequest::Put(Box::new(put)));
        Activity::Writing { kind, request_id, op, sent: self.now }
    }

    /// Handles the response that a client is waiting for, if it has arrived. Returns the client's next activity.
    fn poll_racing_op(&mut self, race: &mut Race, client: usize, activity: Activity) -> Activity {
        let (Activity::Reading { request_id, .. } | Activity::Writing { request_id, .. }) = activity else {
            return activity;
        };
        match (activity, self.responses.remove(&request_id)) {
            (_, None) => return activity,
            (Activity::Reading { kind, .. }, Some(Response::Get(Ok(found)))) => {
                let read = content_of(&found.object).map(|content| number_in(content.as_body()));
                // Other clients may have started since this one, and taken `new_number`.
                race.started += 1;
                let op = Op::Replace { read, new: race.new_number() };
                return self.send_racing_put(race, client, kind, op, Some(found.context));
            }
            (Activity::Writing { kind, op, sent, .. }, Some(response)) => {
                race.record(kind, op, sent, self.now, &response);
            }
            _ => {}
        }
        Activity::Idle(self.now + race.rng.random_range(1..5_000_u64))
    }

    /// Returns `true` if `node` has considered all members alive from `start` until now, unless `disturbance` affects them.
    pub(super) fn has_trusted_peers_since(
        &mut self,
        node: usize,
        start: u64,
        disturbance: Disturbance,
    ) -> bool {
        let is_affected = |peer: usize| match disturbance {
            Disturbance::None | Disturbance::Layout => false,
            Disturbance::Restart(restarted) => peer == restarted,
            Disturbance::SiteRestart(site) => peer < site,
            Disturbance::BrokenLink(a, b) => [(a, b), (b, a)].contains(&(node, peer)),
        };
        if is_affected(node) {
            // The node has restarted.
            return true;
        }
        let request_id = self.send_request(node, ClientRequest::Status);
        let Some(Response::Status(status)) = self.responses.remove(&request_id) else { return false };
        let duration = self.now - start;
        let mut peers = status.nodes.iter().filter(|peer| !is_affected(node_of(peer.id)));
        peers.all(|peer| peer.state == MemberState::Alive && peer.state_age_us >= duration)
    }

    fn assert_linearizable(&mut self, race: &Race, kind: Kind) {
        let of_key = race.history.iter().filter(|(other, _)| *other == kind);
        let history: Vec<_> = of_key.map(|(_, operation)| operation.clone()).collect();
        match linearizability::check(KeyState(None), &history, MAX_STATES) {
            Verdict::Linearizable => self.recovery.linearized += history.len() as u64,
            Verdict::Undecided => {}
            Verdict::NotLinearizable { operation } => {
                self.record_violation(RuntimeViolation::NotLinearizable(format!(
                    "no order of the routed puts on {} during {:?} explains {:?} in {history:?}",
                    race.key_of(kind),
                    race.disturbance,
                    history[operation]
                )));
            }
        }
    }
}
