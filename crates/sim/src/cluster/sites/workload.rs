//! The requests of the sites phase, and the checks of their results.
//!
//! Each request is sent once. It must succeed promptly, unless its node is exempt or it was in flight at a node that crashed. A read
//! must find the writes that were acknowledged at its own site before it began.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use gramme_api::{ClientGet, ClientListKeys, ClientRequest, KeysPage, LWW_TYPE, Response};
use gramme_object::{Command, Content, Key, REDIS_TYPE, Reply, WriteOp};
use gramme_quorum::{GetOptions, PutError, Quorum};
use gramme_step::ClientRequestId;
use rand::RngExt;

use super::{Check, Disturbance, SECOND_US, SiteFault, SitesCheck};
use crate::cluster::data_types::{content_of, key_in, new_put};
use crate::crdt_model::Consistency;
use crate::history::RuntimeViolation;
use crate::settings::{START_TIME_US, partitioner};

const BUCKET: &str = "sites";
const TIMEOUT_MS: u32 = 5_000;
const POLL_INTERVAL_US: u64 = 10_000;
const COUNTERS: usize = 4;
const MEAN_PAUSE_US: u64 = SECOND_US / 12;
/// The longest pause that a crash may cause, without the round trips to the witnesses.
const MAX_LATENCY_US: u64 = 3 * SECOND_US;
/// The time that is added to it if the witnesses fail too.
const WITNESS_TIMEOUT_US: u64 = 2 * SECOND_US;
/// The time before and after a crash in which a request may have been sent to the crashed node.
const IN_FLIGHT_US: u64 = 3 * SECOND_US;
/// The most by which the time of a healthy site may trail, without the round trips of its writes and its report.
const MAX_LAG_US: u64 = 3 * SECOND_US;
/// The same after one of its nodes has crashed.
const MAX_LAG_AFTER_CRASH_US: u64 = 2 * MAX_LAG_US;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Op {
    /// Increments a counter that all sites share.
    Increment(usize),
    ReadCounter(usize),
    /// Stores the new key with this number.
    Create(usize),
    ReadCreated(usize),
    List,
}

#[derive(Clone, Copy, Debug)]
struct SentRequest {
    op: Op,
    node: usize,
    at: u64,
    /// The increments of the counter that the site had acknowledged, or the number of its created keys.
    acknowledged: usize,
}

/// A key that was stored once.
#[derive(Clone, Copy, Debug)]
struct Created {
    number: usize,
    site: usize,
    acknowledged_at: u64,
}

#[derive(Debug)]
pub(super) struct Workload {
    pending: BTreeMap<ClientRequestId, SentRequest>,
    next_number: usize,
    /// The keys in the order of their acknowledgments.
    created: Vec<Created>,
    /// The acknowledged increments, by site and counter.
    increments: BTreeMap<(usize, usize), usize>,
    /// The increments of each counter whose outcome is unknown.
    unknown: [usize; COUNTERS],
    /// For each node, the periods in which its requests may fail.
    exemptions: Vec<Vec<Range<u64>>>,
    crashes: Vec<(usize, u64)>,
    /// The time at which the last isolation of a site began.
    pub(super) isolated_at: u64,
    stale_reads_until: u64,
    /// For each node, the number of created keys that the time which it reports has covered so far.
    covered: Vec<usize>,
}

fn counter(number: usize) -> Key {
    key_in(REDIS_TYPE, BUCKET, format!("counter-{number}"))
}

fn created_key(number: usize) -> Key {
    key_in(LWW_TYPE, BUCKET, format!("created-{number}"))
}

impl Op {
    fn request(self) -> ClientRequest {
        let get = |key| {
            ClientRequest::Get(ClientGet::new(
                key,
                GetOptions { timeout_ms: TIMEOUT_MS, ..GetOptions::default() },
            ))
        };
        let put =
            |key, change| ClientRequest::Put(Box::new(new_put(key, change, Consistency::Sloppy, TIMEOUT_MS)));
        match self {
            Self::Increment(number) => {
                put(counter(number), WriteOp::Commands(vec![Command::Increment { field: None, by: 1 }]))
            }
            Self::ReadCounter(number) => get(counter(number)),
            Self::Create(number) => put(created_key(number), WriteOp::Put(Content::from_body(b"value"))),
            Self::ReadCreated(number) => get(created_key(number)),
            Self::List => ClientRequest::ListKeys(ClientListKeys {
                bucket_type: LWW_TYPE.to_owned(),
                bucket: Some(Bytes::from_static(BUCKET.as_bytes())),
                after: None,
                limit: 50,
                timeout_ms: TIMEOUT_MS,
            }),
        }
    }
}

impl Workload {
    pub(super) fn new(nodes: usize) -> Self {
        Self {
            pending: BTreeMap::new(),
            next_number: 0,
            created: Vec::new(),
            increments: BTreeMap::new(),
            unknown: [0; COUNTERS],
            exemptions: vec![Vec::new(); nodes],
            crashes: Vec::new(),
            isolated_at: 0,
            stale_reads_until: 0,
            covered: vec![0; nodes],
        }
    }

    /// Lets the requests fail that are in flight at `node` at any time between `from` and `until`.
    pub(super) fn exempt(&mut self, node: usize, from: u64, until: u64) {
        self.exemptions[node].push(from..until);
    }

    /// Limits the unlimited exemption of `node`.
    pub(super) fn end_exemption(&mut self, node: usize, until: u64) {
        for period in self.exemptions[node].iter_mut().filter(|period| period.end == u64::MAX) {
            period.end = until;
        }
    }

    pub(super) fn record_crash(&mut self, node: usize, at: u64) {
        self.crashes.push((node, at));
    }

    pub(super) const fn allow_stale_reads_until(&mut self, until: u64) {
        self.stale_reads_until = until;
    }

    fn is_exempt(&self, node: usize, from: u64, until: u64) -> bool {
        self.exemptions[node].iter().any(|period| period.start <= until && from < period.end)
    }

    fn created_at(&self, site: usize) -> impl Iterator<Item = &Created> {
        self.created.iter().filter(move |created| created.site == site)
    }
}

/// Returns the value of a counter in the response to a read or an increment.
fn count_in(response: &Response) -> Option<usize> {
    match response {
        Response::Put(Ok(stored)) => match stored.replies.first() {
            Some(Ok(Reply::Number(count))) => usize::try_from(*count).ok(),
            _ => None,
        },
        Response::Get(Ok(found)) => content_of(&found.object).map_or(Some(0), |content| {
            let gramme_object::Value::String(text) = content.value() else { return None };
            std::str::from_utf8(&text.body()).ok()?.parse().ok()
        }),
        _ => None,
    }
}

/// Returns `true` if `page` has `key`, or ends before it.
fn accounts_for(page: &KeysPage, key: &Key) -> bool {
    let hash = partitioner().hash(key.partition_key());
    page.keys.contains(key) || page.next.as_ref().is_some_and(|next| next.hash <= hash)
}

impl SitesCheck {
    /// Sends requests to the sites with replicas, and checks their responses and the times that the nodes report.
    pub(super) fn run_clients(&mut self, duration_us: u64) -> Check {
        let end = self.cluster.now + duration_us;
        while self.cluster.now < end {
            self.send_random_request();
            let next_at = end.min(self.cluster.now + self.rng.random_range(1..2 * MEAN_PAUSE_US));
            while self.cluster.now < next_at {
                self.cluster.run_until(next_at.min(self.cluster.now + POLL_INTERVAL_US));
                self.check_responses()?;
            }
            self.check_reported_times()?;
        }
        Ok(())
    }

    fn serving_nodes(&self) -> Vec<usize> {
        let nodes = self.sites.iter().filter(|site| site.site.replicas > 0).flat_map(|site| &site.nodes);
        nodes.copied().filter(|node| self.cluster.nodes[*node].replica.is_some()).collect()
    }

    fn send_random_request(&mut self) {
        let nodes = self.serving_nodes();
        if nodes.is_empty() {
            return;
        }
        let node = nodes[self.rng.random_range(0..nodes.len())];
        let site = self.site_of(node);
        let number = self.rng.random_range(0..COUNTERS);
        let age = self.rng.random_range(0..3);
        let recent = self.workload.created.iter().rev().filter(|created| created.site == site).nth(age);
        let op = match (self.rng.random_range(0..16), recent) {
            (0..4, _) => Op::Increment(number),
            (4..7, _) => Op::ReadCounter(number),
            (7, _) => Op::List,
            (8..12, Some(recent)) => Op::ReadCreated(recent.number),
            _ => {
                self.workload.next_number += 1;
                Op::Create(self.workload.next_number)
            }
        };
        let acknowledged = match op {
            Op::List => self.workload.created_at(site).count(),
            _ => self.workload.increments.get(&(site, number)).copied().unwrap_or(0),
        };
        let request_id = self.cluster.send_request(node, op.request());
        self.workload
            .pending
            .insert(request_id, SentRequest { op, node, at: self.cluster.now, acknowledged });
    }

    fn check_responses(&mut self) -> Check {
        let has_ended =
            |id: &ClientRequestId, _: &mut SentRequest| !self.cluster.pending_requests.contains_key(id);
        let ended: Vec<_> = self.workload.pending.extract_if(.., has_ended).collect();
        for (request_id, request) in ended {
            let response = self.cluster.take_response(request_id);
            match response {
                Some(
                    ref response @ (Response::Put(Ok(_)) | Response::Get(Ok(_)) | Response::ListKeys(Ok(_))),
                ) => {
                    self.on_success(request, response)?;
                }
                failure => self.on_failure(request, failure.as_ref())?,
            }
        }
        Ok(())
    }

    fn on_success(&mut self, request: SentRequest, response: &Response) -> Check {
        let SentRequest { op, node, at, acknowledged } = request;
        let site = self.site_of(node);
        let now = self.cluster.now;
        let is_fresh = match (op, response) {
            (Op::Increment(number), _) => {
                *self.workload.increments.entry((site, number)).or_default() += 1;
                count_in(response) > Some(acknowledged)
            }
            (Op::Create(number), _) => {
                self.workload.created.push(Created { number, site, acknowledged_at: now });
                true
            }
            (Op::ReadCreated(_), Response::Get(Ok(found))) => content_of(&found.object).is_some(),
            (Op::List, Response::ListKeys(Ok(page))) => {
                let mut created = self.workload.created_at(site).take(acknowledged);
                created.all(|created| accounts_for(page, &created_key(created.number)))
            }
            _ => count_in(response) >= Some(acknowledged),
        };
        if !is_fresh && at >= self.workload.stale_reads_until {
            let finding =
                format!("{request:?} has missed a write of its own site, and found {:?}", count_in(response));
            return Err(RuntimeViolation::NotLinearizable(self.describe(&finding)));
        }
        let has_lost_witnesses = at.abs_diff(self.workload.isolated_at) < IN_FLIGHT_US;
        let max_latency_us =
            MAX_LATENCY_US + if has_lost_witnesses { WITNESS_TIMEOUT_US } else { 4 * self.latency_us };
        if now - at > max_latency_us && !self.workload.is_exempt(node, at, now) {
            return Err(RuntimeViolation::Unavailable(
                self.describe(&format!("{request:?} has only now succeeded")),
            ));
        }
        Ok(())
    }

    fn on_failure(&mut self, request: SentRequest, response: Option<&Response>) -> Check {
        let SentRequest { op, node, at, .. } = request;
        if let Op::Increment(number) = op {
            self.workload.unknown[number] += 1;
        }
        let is_at_crash = |(crashed, crashed_at): &(usize, u64)| {
            self.site_of(*crashed) == self.site_of(node) && at.abs_diff(*crashed_at) < IN_FLIGHT_US
        };
        let was_in_flight = matches!(response, Some(Response::Put(Err(PutError::OutcomeUnknown(_)))))
            && self.workload.crashes.iter().any(is_at_crash);
        match was_in_flight || self.workload.is_exempt(node, at, self.cluster.now) {
            true => Ok(()),
            false => Err(RuntimeViolation::Unavailable(
                self.describe(&format!("{request:?} ended with {response:?}")),
            )),
        }
    }

    /// Returns the time in the simulation until which the site of `node` claims to have the writes of all others.
    fn reported_time(&self, node: usize) -> u64 {
        let until_ms = self.cluster.nodes[node]
            .replica
            .as_ref()
            .map_or(0, |replica| replica.client_routes().received_until_ms);
        until_ms.saturating_mul(1_000).saturating_sub(START_TIME_US)
    }

    /// Checks that the site of one node has every key that was acknowledged before the time that the node reports.
    fn check_reported_times(&mut self) -> Check {
        let nodes = self.serving_nodes();
        let Some(&node) = nodes.get(self.rng.random_range(0..nodes.len().max(1))) else { return Ok(()) };
        let reported = self.reported_time(node);
        if reported > self.cluster.now {
            // The layout has no sites yet.
            return Ok(());
        }
        let site = self.site_of(node);
        let mut checked = self.workload.covered[node];
        while let Some(created) =
            self.workload.created.get(checked).filter(|created| created.acknowledged_at < reported)
        {
            let key = created_key(created.number);
            let has_key = |owner: &usize| self.cluster.nodes[*owner].disk.objects().contains_key(&key);
            if created.site != site && !self.sites[site].nodes.iter().any(has_key) {
                let finding =
                    format!("node {node} reports the time {reported}, but its site lacks {created:?}");
                return Err(RuntimeViolation::Protocol(self.describe(&finding)));
            }
            checked += 1;
        }
        self.workload.covered[node] = checked;
        Ok(())
    }

    fn check_lag(&self, nodes: Vec<usize>, max_lag_us: u64) -> Check {
        let lag_of = |node: usize| self.cluster.now.saturating_sub(self.reported_time(node));
        match nodes.into_iter().find(|node| lag_of(*node) > max_lag_us + 4 * self.latency_us) {
            Some(node) => {
                let finding = format!("the time of node {node} trails by {} ms", lag_of(node) / 1_000);
                Err(RuntimeViolation::NoProgress(self.describe(&finding)))
            }
            None => Ok(()),
        }
    }

    /// Runs the clients of a healthy cluster, in which the reported times must be recent.
    pub(super) fn run_healthy(&mut self, duration_us: u64) -> Check {
        self.run_clients(duration_us)?;
        self.check_lag(self.serving_nodes(), MAX_LAG_US)
    }

    /// Checks that the times still advance if the only disturbances are crashes at sites with several replicas.
    pub(super) fn check_lag_passes_crashes(&self) -> Check {
        let is_covered = |disturbance: &Disturbance| matches!(disturbance, Disturbance::Fault(SiteFault::Crash(node)) if self.sites[self.site_of(*node)].site.replicas != 1);
        if self.active.iter().all(is_covered) {
            self.check_lag(self.serving_nodes(), MAX_LAG_AFTER_CRASH_US)
        } else {
            Ok(())
        }
    }

    /// Checks that each counter has the increments of all sites.
    pub(super) fn check_totals(&mut self) -> Check {
        while !self.workload.pending.is_empty() {
            self.cluster.run_until(self.cluster.now + POLL_INTERVAL_US);
            self.check_responses()?;
        }
        for number in 0..COUNTERS {
            let options = GetOptions { r: Quorum::All, timeout_ms: TIMEOUT_MS, ..GetOptions::default() };
            let request_id =
                self.cluster.send_request(0, ClientRequest::Get(ClientGet::new(counter(number), options)));
            let found = self.cluster.wait_for(request_id).as_ref().and_then(count_in);
            let increments = self.workload.increments.iter().filter(|((_, other), _)| *other == number);
            let least: usize = increments.map(|(_, count)| count).sum();
            if !found.is_some_and(|found| (least..=least + self.workload.unknown[number]).contains(&found)) {
                let finding = format!("counter {number} is {found:?} after {least} acknowledged increments");
                return Err(RuntimeViolation::Diverged(self.describe(&finding)));
            }
        }
        Ok(())
    }
}
