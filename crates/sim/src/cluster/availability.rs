//! The availability phase, which checks that a slow node or link costs no more than a dead one.
//!
//! The other phases let clients retry, so they pass even if a fault fails a large share of the requests. This phase
//! runs a new cluster through *episodes*, each with one constant [`Condition`]. Requests are sent once, at a rate that
//! does not depend on the responses. After a grace period, a request is *required* to succeed promptly if its node is
//! healthy and reaches enough healthy replicas.
//!
//! The phase ends at its first violation. It does not depend on the run's faults or number of operations.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_api::{
    ClientGet, ClientListKeys, ClientRequest, CoordinatorScope, LWW_TYPE, PropertiesChange, PropertiesPatch,
    Response, Scope,
};
use gramme_index::{Definition, Field, FieldType, IndexName, Query};
use gramme_object::{Command, Content, DEFAULT_TYPE, Key, REDIS_TYPE, Reply, STRICT_TYPE, WriteOp};
use gramme_quorum::{GetOptions, PutError, Quorum};
use gramme_ring::{Member, PlanRequest, plan};
use gramme_step::{ClientRequestId, Limits};
use rand::RngExt;

use super::data_types::{key_in, new_put};
use super::nemesis::DETECTION_DELAY_US;
use super::slowdown::{Slowdown, congested_link};
use super::{Cluster, id_of, node_of};
use crate::crdt_model::Consistency;
use crate::event::Event;
use crate::fault::{Fault, FaultSet};
use crate::history::RuntimeViolation;
use crate::link::LinkConfig;
use crate::random::{Rng, fork, log_uniform};
use crate::settings::Settings;

const SECOND_US: u64 = 1_000_000;
/// The time from the start of an episode until requests must succeed, in microseconds.
const GRACE_PERIOD_US: u64 = 8 * SECOND_US;
/// The maximum latency of a required request if all nodes are close to each other, in microseconds.
const MAX_LATENCY_US: u64 = SECOND_US;
/// The number of round trips to a distant node that a required request may take in addition.
const MAX_ROUND_TRIPS: u64 = 8;
/// The same number for an index query. A simulated disk skips only a few deleted rows in each of its 20 rounds.
const MAX_INDEX_ROUND_TRIPS: u64 = 20 + MAX_ROUND_TRIPS;
const TIMEOUT_MS: u32 = 5_000;
const OPERATIONS_PER_SECOND: u64 = 8;
const MAX_DEGRADATIONS_PER_EPISODE: u64 = 3;
/// The time for which a node stays degraded after its first fault, in microseconds. Each relapse doubles it.
const FIRST_QUIET_PERIOD_US: u64 = 10 * SECOND_US;
const MAX_QUIET_PERIOD_US: u64 = 160 * SECOND_US;
const BUCKET: &str = "availability";
const KEYS_PER_KIND: u32 = 12;
/// The size of the plain puts that saturate a congested link, in bytes.
const LARGE_VALUE_BYTES: usize = 48_000;
/// R and W, which are a majority with one site and the local owners with two.
const QUORUM: Quorum = Quorum::Count(2);
/// The zone of each node in a cluster with two sites.
const ZONES: [&str; 4] = ["north", "north", "south", "south"];
/// The pairs of nodes that are at different sites.
const SITE_LINKS: [(usize, usize); 4] = [(0, 2), (0, 3), (1, 2), (1, 3)];

/// The state of the nodes and links during an episode.
#[derive(Clone, Copy, Debug)]
enum Condition {
    Healthy,
    SlowNode { node: usize, slowdown: Slowdown },
    Killed { node: usize },
    DistantNode { node: usize, latency_us: u64 },
    AllSlow(Slowdown),
    CongestedSites(LinkConfig),
    SeparatedSites,
}

impl Condition {
    /// Chooses a condition for a cluster with one site.
    fn random(nodes: usize, rng: &mut Rng) -> Self {
        let node = rng.random_range(0..nodes);
        let fault = match rng.random_range(0..12) {
            0 => return Self::Killed { node },
            1 => return Self::DistantNode { node, latency_us: log_uniform(rng, 10_000..160_000) },
            2 => return Self::AllSlow(Slowdown::random(Fault::SlowSyncs, rng)),
            3 => return Self::AllSlow(Slowdown::random(Fault::SlowReads, rng)),
            4..6 => Fault::SlowSyncs,
            6..8 => Fault::SlowReads,
            8..10 => Fault::HungReads,
            _ => Fault::PacketLoss,
        };
        Self::SlowNode { node, slowdown: Slowdown::random(fault, rng) }
    }

    /// Returns `true` if `op` must succeed at the node `at`.
    const fn requires(self, op: Op, at: usize) -> bool {
        match self {
            Self::Healthy | Self::DistantNode { .. } => true,
            Self::SlowNode { node, .. } | Self::Killed { node } => node != at,
            Self::AllSlow(_) => false,
            Self::CongestedSites(_) | Self::SeparatedSites => {
                matches!(op, Op::Get | Op::Put | Op::Increment | Op::SetField)
            }
        }
    }

    const fn max_latency_us(self, op: Op) -> u64 {
        let round_trips = if matches!(op, Op::IndexQuery) { MAX_INDEX_ROUND_TRIPS } else { MAX_ROUND_TRIPS };
        match self {
            Self::DistantNode { latency_us, .. } => MAX_LATENCY_US + round_trips * 2 * latency_us,
            _ => MAX_LATENCY_US,
        }
    }

    const fn loses_packets(self) -> bool {
        matches!(self, Self::SlowNode { slowdown: Slowdown::PacketLoss { .. }, .. })
    }

    const fn affects_only_disks(self) -> bool {
        matches!(self, Self::Healthy | Self::SlowNode { .. } | Self::AllSlow(_)) && !self.loses_packets()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Op {
    Get,
    Put,
    Increment,
    SetField,
    StrictGet,
    StrictIncrement,
    List,
    IndexQuery,
}

impl Op {
    fn random(is_mostly_strict: bool, rng: &mut Rng) -> Self {
        match rng.random_range(0..if is_mostly_strict { 28 } else { 16 }) {
            0..2 => Self::Get,
            2..6 => Self::Put,
            6..9 => Self::Increment,
            9..11 => Self::SetField,
            11 => Self::List,
            12 => Self::IndexQuery,
            13 | 16..20 => Self::StrictGet,
            _ => Self::StrictIncrement,
        }
    }

    fn key(self, number: u32) -> Key {
        match self {
            Self::Get | Self::Put | Self::List => key_in(LWW_TYPE, BUCKET, format!("value-{number}")),
            Self::Increment => key_in(REDIS_TYPE, BUCKET, format!("counter-{number}")),
            Self::SetField | Self::IndexQuery => key_in(REDIS_TYPE, BUCKET, format!("hash-{number}")),
            Self::StrictGet | Self::StrictIncrement => {
                key_in(STRICT_TYPE, BUCKET, format!("strict-{number}"))
            }
        }
    }

    /// Returns the request for this operation. A listing or an index query covers the whole bucket of `key`.
    fn request(self, key: Key, condition: Condition, now: u64) -> ClientRequest {
        let quorum = if key.is_strict() { Quorum::Majority } else { QUORUM };
        let change = match self {
            Self::Get | Self::StrictGet => {
                let options = GetOptions { r: quorum, timeout_ms: TIMEOUT_MS, ..GetOptions::default() };
                return ClientRequest::Get(ClientGet::new(key, options));
            }
            Self::List => {
                return ClientRequest::ListKeys(ClientListKeys {
                    bucket_type: LWW_TYPE.to_owned(),
                    bucket: Some(Bytes::from_static(BUCKET.as_bytes())),
                    after: None,
                    limit: 4,
                    timeout_ms: TIMEOUT_MS,
                });
            }
            Self::IndexQuery => {
                let query = Query { limit: 2, timeout_ms: TIMEOUT_MS, ..Query::new(index_name()) };
                return ClientRequest::IndexQuery(Box::new(query));
            }
            Self::Put => {
                let bytes =
                    if matches!(condition, Condition::CongestedSites(_)) { LARGE_VALUE_BYTES } else { 100 };
                WriteOp::Put(Content::from_body("x".repeat(bytes).as_bytes()))
            }
            Self::Increment | Self::StrictIncrement => {
                WriteOp::Commands(vec![Command::Increment { field: None, by: 1 }])
            }
            Self::SetField => {
                let field = (Bytes::from_static(b"time"), Bytes::from(now.to_string()));
                WriteOp::Commands(vec![Command::SetFields([field].into())])
            }
        };
        let mut put = new_put(key, change, Consistency::Sloppy, TIMEOUT_MS);
        put.options.w = quorum;
        put.read_options.r = quorum;
        ClientRequest::Put(Box::new(put))
    }
}

fn index_name() -> IndexName {
    IndexName::new(REDIS_TYPE, BUCKET, "index").unwrap_or_else(|_| unreachable!("a valid name"))
}

/// Returns the error in the response to an [`Op`], if it failed.
fn error_of(response: &Response) -> Option<String> {
    match response {
        Response::Put(Err(error)) => Some(format!("{error:?}")),
        Response::Get(Err(error)) | Response::ListKeys(Err(error)) | Response::IndexQuery(Err(error)) => {
            Some(format!("{error:?}"))
        }
        _ => None,
    }
}

struct SentRequest {
    op: Op,
    key: Key,
    node: usize,
    at: u64,
    is_required: bool,
}

struct Episode {
    condition: Condition,
    started_at: u64,
    /// Each node's count of degradations at the start.
    degradations: Vec<u64>,
    /// The number of required requests that have ended.
    required: u64,
    /// The number of required requests that failed or were late.
    missed: u64,
}

impl Episode {
    fn new(condition: Condition, cluster: &Cluster) -> Self {
        let count = |node| cluster.stats(node).map_or(0, |stats| stats.degradations);
        let degradations = (0..cluster.members()).map(count).collect();
        Self { condition, started_at: cluster.now, degradations, required: 0, missed: 0 }
    }

    /// Returns the number of required requests that may fail or be late.
    ///
    /// Moderate packet loss can cause its first long silence at any time, and nothing can protect the requests that
    /// are then in flight.
    const fn tolerated_misses(&self) -> u64 {
        if self.condition.loses_packets() { 2 + self.required / 50 } else { 0 }
    }
}

struct AvailabilityCheck {
    cluster: Cluster,
    rng: Rng,
    episode: Episode,
    /// The conditions of the earlier episodes.
    past: Vec<Condition>,
    pending: BTreeMap<ClientRequestId, SentRequest>,
    /// The replies to the increments of each key.
    counts: BTreeMap<Key, BTreeSet<i64>>,
}

impl Cluster {
    /// Starts a new cluster whose nodes are in `zones`, by index.
    pub(super) fn bootstrap_in_zones(&mut self, zones: &[&str]) {
        let member = |node: usize| Member::new(id_of(node)).with_zone(zones[node]);
        let members: Vec<_> = (0..zones.len()).map(member).collect();
        let Settings { replicas, depth, .. } = self.settings;
        self.layout = match plan(&PlanRequest::new(&members, replicas, depth)) {
            Ok(planned) => planned.layout.with_cluster_version(super::versions::OLD),
            Err(error) => unreachable!("there are N nodes: {error}"),
        };
        self.initial_layout = self.layout.clone();
        self.bootstrap();
    }

    /// Runs the availability phase, and adds its violations to this run.
    pub(super) fn assert_available(&mut self) {
        let mut rng = fork(self.settings.seed, "availability");
        let has_two_sites = rng.random_range(0..5) == 0;
        let settings = Settings {
            nodes: if has_two_sites { ZONES.len() } else { rng.random_range(3..=5) },
            replicas: if has_two_sites { 4 } else { 3 },
            depth: rng.random_range(2..4),
            clients: 0,
            keys: 1,
            staged: Limits::DEFAULT.staged_batches,
            // Most reads must reach the disk.
            cached: if rng.random() { 0 } else { 4_000 },
            hints: Limits::DEFAULT.hint_bytes,
            large_value_bytes: Limits::DEFAULT.large_value_bytes,
            gc_interval_ms: Limits::DEFAULT.gc_interval_ms,
            faults: FaultSet::default(),
            has_mixed_versions: false,
            ..self.settings
        };
        // Each episode has only its own fault, so the threads that run large writes must not fail at random.
        let cluster = Self { requests_may_fail: false, ..Self::new(settings) };
        let mut check = AvailabilityCheck {
            episode: Episode::new(Condition::Healthy, &cluster),
            cluster,
            rng,
            past: Vec::new(),
            pending: BTreeMap::new(),
            counts: BTreeMap::new(),
        };
        if has_two_sites {
            check.run_two_sites();
        } else {
            check.run_one_site();
        }
        self.trace.update(check.cluster.trace.finalize().as_bytes());
        self.recovery.prompt_requests += check.cluster.recovery.prompt_requests;
        self.history.violations.append(&mut check.cluster.history.violations);
    }
}

impl AvailabilityCheck {
    fn run_one_site(&mut self) {
        self.cluster.bootstrap();
        self.populate();
        for _ in 0..2 {
            let condition = Condition::random(self.cluster.members(), &mut self.rng);
            self.run_episode(condition);
            self.run_episode(Condition::Healthy);
        }
    }

    fn run_two_sites(&mut self) {
        self.cluster.bootstrap_in_zones(&ZONES);
        for bucket_type in [DEFAULT_TYPE, LWW_TYPE, REDIS_TYPE] {
            let patch = PropertiesPatch {
                r: Some(QUORUM),
                w: Some(QUORUM),
                coordinator: Some(CoordinatorScope::Zone),
                ..PropertiesPatch::default()
            };
            let scope = Scope { bucket_type: bucket_type.to_owned(), bucket: None };
            self.configure(scope, PropertiesChange::Set(patch));
        }
        let link = congested_link(log_uniform(&mut self.rng, 4_000..16_000), &mut self.rng);
        self.populate();
        for condition in [Condition::CongestedSites(link), Condition::SeparatedSites, Condition::Healthy] {
            self.run_episode(condition);
        }
    }

    fn configure(&mut self, scope: Scope, change: PropertiesChange) {
        let request = ClientRequest::SetProperties { scope, change, timeout_ms: TIMEOUT_MS };
        let request_id = self.cluster.send_request(0, request);
        let response = self.cluster.wait_for(request_id);
        if !matches!(response, Some(Response::SetProperties(Ok(())))) {
            self.fail(&format!("node 0 cannot change bucket properties: {response:?}"));
        }
    }

    /// Creates the index and some keys.
    fn populate(&mut self) {
        let fields = vec![Field { name: "time".to_owned(), field_type: FieldType::Number }];
        let change = PropertiesChange::CreateIndex(Definition { fields, ..Definition::default() });
        self.configure(Scope::index(&index_name()), change);
        self.cluster.run_until(self.cluster.now + SECOND_US);
        self.run_load(3);
    }

    fn run_episode(&mut self, condition: Condition) {
        self.apply(condition);
        self.past.push(self.episode.condition);
        self.episode = Episode::new(condition, &self.cluster);
        if matches!(condition, Condition::Healthy) {
            self.run_load(GRACE_PERIOD_US / SECOND_US + 3);
            while !self.has_failed() && !self.degraded_nodes().is_empty() {
                self.run_load(1);
            }
        } else {
            let range = if self.rng.random_range(0..24) == 0 { 60..240 } else { 15..30 };
            let seconds = log_uniform(&mut self.rng, range);
            self.run_load(seconds);
        }
        // The next condition must not affect a required request.
        let deadline = self.cluster.now + u64::from(TIMEOUT_MS) * 1_000 + SECOND_US;
        while !self.has_failed() && self.pending.values().any(|request| request.is_required) {
            if self.cluster.now > deadline {
                return self.cluster.assert_all_responded();
            }
            self.run_until(self.cluster.now + 10_000);
        }
    }

    /// Replaces the current episode's condition with `condition`.
    fn apply(&mut self, condition: Condition) {
        let cluster = &mut self.cluster;
        match condition {
            Condition::Healthy => cluster.end_faults(None),
            Condition::SlowNode { node, slowdown } => cluster.slow_down(node, slowdown),
            Condition::Killed { node } => cluster.kill(node),
            Condition::DistantNode { node, latency_us } => {
                cluster.slow_down(node, Slowdown::Links(LinkConfig { latency_us, ..LinkConfig::default() }));
            }
            Condition::AllSlow(slowdown) => {
                for node in 0..cluster.members() {
                    cluster.slow_down(node, slowdown);
                }
            }
            Condition::CongestedSites(config) => {
                for (a, b) in SITE_LINKS {
                    cluster.network.configure_links(a, b, config);
                }
            }
            Condition::SeparatedSites => {
                for (a, b) in SITE_LINKS {
                    cluster.block_between(a, b);
                    let after = self.rng.random_range(DETECTION_DELAY_US);
                    cluster.schedule(after, Event::DetectDisconnect { between: (a, b) });
                }
            }
        }
    }

    fn run_load(&mut self, seconds: u64) {
        for _ in 0..seconds {
            if self.has_failed() {
                return;
            }
            for _ in 0..OPERATIONS_PER_SECOND {
                let op = Op::random(self.cluster.settings.is_mostly_strict, &mut self.rng);
                let key = op.key(self.rng.random_range(0..KEYS_PER_KIND));
                if op == Op::Increment {
                    // Only concurrent increments reveal a second coordinator.
                    self.send(op, key.clone());
                }
                self.send(op, key);
                self.run_until(self.cluster.now + SECOND_US / OPERATIONS_PER_SECOND);
            }
            let node = self.rng.random_range(0..self.cluster.members());
            self.cluster.send_request(node, ClientRequest::Status);
            for node in 0..self.cluster.members() {
                self.check_degradation(node);
            }
        }
    }

    /// Sends a request to a random node, which may be the faulty one.
    fn send(&mut self, op: Op, key: Key) {
        let node = self.rng.random_range(0..self.cluster.members());
        let at = self.cluster.now;
        let Episode { condition, started_at, .. } = self.episode;
        let is_required =
            !self.past.is_empty() && at >= started_at + GRACE_PERIOD_US && condition.requires(op, node);
        let request_id = self.cluster.send_request(node, op.request(key.clone(), condition, at));
        self.pending.insert(request_id, SentRequest { op, key, node, at, is_required });
    }

    /// Runs the cluster, and checks each response at the time of its arrival.
    fn run_until(&mut self, deadline: u64) {
        loop {
            while let Some((request_id, response)) = self.cluster.responses.pop_first() {
                if let Some(request) = self.pending.remove(&request_id) {
                    self.check_response(&request, &response);
                } else if let Response::Status(status) = &response
                    && let Some(peer) = status.nodes.iter().find(|peer| peer.clock_skew_us.is_some())
                {
                    self.fail(&format!(
                        "node {} reports clock skew at node {}",
                        node_of(status.node),
                        node_of(peer.id)
                    ));
                }
            }
            if self.cluster.queue.next_time().is_none_or(|at| at > deadline) {
                return self.cluster.run_until(deadline);
            }
            self.cluster.step();
        }
    }

    fn check_response(&mut self, request: &SentRequest, response: &Response) {
        let SentRequest { op, key, node, .. } = request;
        let latency_us = self.cluster.now - request.at;
        let describe = |outcome: &str| {
            format!("{op:?} of {key} at node {node} ended after {} ms: {outcome}", latency_us / 1_000)
        };
        if matches!(response, Response::Put(Err(PutError::ClockSkew))) {
            self.fail(&describe("refused for clock skew, although all clocks are right"));
        }
        if let (Op::Increment | Op::StrictIncrement, Response::Put(Ok(stored))) = (op, response)
            && let Some(Ok(Reply::Number(count))) = stored.replies.first()
            && !self.counts.entry(key.clone()).or_default().insert(*count)
            && (key.is_strict() || self.are_commands_atomic())
        {
            self.fail(&describe(&format!("the reply {count} was repeated")));
        }
        if !request.is_required {
            return;
        }
        self.episode.required += 1;
        let error = error_of(response);
        if error.is_none() && latency_us <= self.episode.condition.max_latency_us(*op) {
            self.cluster.recovery.prompt_requests += 1;
            return;
        }
        self.episode.missed += 1;
        if self.episode.missed > self.episode.tolerated_misses() {
            self.fail(&describe(error.as_deref().unwrap_or("succeeded too late")));
        }
    }

    /// Returns the conditions of all episodes so far.
    fn conditions(&self) -> impl Iterator<Item = Condition> {
        self.past.iter().copied().chain([self.episode.condition])
    }

    fn are_commands_atomic(&self) -> bool {
        let has_one_site = self.cluster.layout.members().iter().all(|member| member.zone.is_empty());
        has_one_site && self.conditions().all(Condition::affects_only_disks)
    }

    fn degraded_nodes(&self) -> Vec<usize> {
        let is_degraded = |node: &usize| self.cluster.stats(*node).is_some_and(|stats| stats.degraded > 0);
        (0..self.cluster.members()).filter(is_degraded).collect()
    }

    fn check_degradation(&mut self, node: usize) {
        let Some(stats) = self.cluster.stats(node).filter(|stats| stats.degradations > 0) else { return };
        let was_slow = self
            .conditions()
            .any(|condition| matches!(condition, Condition::SlowNode { node: slow, .. } if slow == node));
        // With few partitions, equally slow disks have unequal loads, and only some of them fall behind.
        if !was_slow && !self.cluster.was_overloaded_by_reads(node) {
            self.fail(&format!("node {node} became degraded without a fault of its own"));
        }
        let count = stats.degradations.saturating_sub(self.episode.degradations[node]);
        if count > MAX_DEGRADATIONS_PER_EPISODE {
            self.fail(&format!("node {node} became degraded {count} times"));
        }
        let relapses = stats.degradations - 1;
        let quiet_period_us = (FIRST_QUIET_PERIOD_US << relapses.min(16)).min(MAX_QUIET_PERIOD_US);
        if matches!(self.episode.condition, Condition::Healthy)
            && stats.degraded > 0
            && self.cluster.now > self.episode.started_at + GRACE_PERIOD_US + quiet_period_us
        {
            self.fail(&format!("node {node} is still degraded, after {relapses} relapses"));
        }
    }

    fn has_failed(&self) -> bool {
        !self.cluster.history.violations.is_empty()
    }

    fn fail(&mut self, problem: &str) {
        let degraded = self.degraded_nodes();
        let description = format!(
            "{} ms into episode {}, {:?}: {problem} ({} nodes, degraded {degraded:?}, earlier episodes {:?})",
            (self.cluster.now - self.episode.started_at) / 1_000,
            self.past.len(),
            self.episode.condition,
            self.cluster.members(),
            self.past
        );
        self.cluster.record_violation(RuntimeViolation::Unavailable(description));
    }
}
