//! Creates the keys of a stage, and runs the slices of a case on one cluster.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Context;
use gramme_testkit::http::JSON;
use gramme_testkit::wait_for;

use super::NODES;
use super::clients::{Clients, Placement};
use super::definition::{Action, Traffic, Undo};
use super::fixture::{Dataset, Fixture, KeyRange};
use super::operation::Operation;
use super::schedule::{Case, Stage};
use crate::bench::servers::Cluster;

const LOAD_SCRIPTS: Action = Action::Redis("SCRIPT LOAD $limiter; SCRIPT LOAD $getter");
const RANK_INDEX: &[u8] = br#"{"fields": [{"name": "rank", "type": "number"}]}"#;

/// Creates all keys of `stage`, and loads those of its cached cases into the cache of every node.
pub(super) fn prepare(cluster: &Cluster, stage: &Stage) -> anyhow::Result<()> {
    for keys in used_keys(cluster, stage.cached.iter().chain(stage.uncached.iter().flatten())) {
        create(cluster, keys).with_context(|| format!("cannot create the keys {}", keys.dataset.group()))?;
    }
    for keys in used_keys(cluster, stage.cached.iter()) {
        for node in 0..NODES {
            run_on_each(cluster, keys, keys.dataset.fixture.read(), Placement::Node(node))?;
        }
    }
    Ok(())
}

/// Returns the keys of each dataset that `cases` use on `cluster`.
fn used_keys<'a>(cluster: &Cluster, cases: impl Iterator<Item = &'a Case>) -> Vec<KeyRange> {
    let mut counts: BTreeMap<Dataset, usize> = BTreeMap::new();
    for case in cases.filter(|case| can_run(cluster, case) && case.load.fixture.shape().has_keys()) {
        let count = counts.entry(case.keys.dataset).or_default();
        *count = (case.keys.start + case.keys.count).max(*count);
    }
    counts.into_iter().map(|(dataset, count)| KeyRange { dataset, start: 0, count }).collect()
}

/// Returns `true` if `cluster` has the interface that `case` uses.
pub(super) fn can_run(cluster: &Cluster, case: &Case) -> bool {
    case.traffic.action.is_redis() || cluster.gramme().is_some()
}

/// Writes `keys`, and the scripts or the index that their loads need.
fn create(cluster: &Cluster, keys: KeyRange) -> anyhow::Result<()> {
    // The large database replaces the small one.
    if keys.dataset.fixture == Fixture::Database {
        run_on_each(cluster, KeyRange { count: 1, ..keys }, Action::Redis("FLUSHDB"), Placement::Spread)?;
    }
    write(cluster, keys)?;
    match (keys.dataset.fixture, cluster.gramme()) {
        (Fixture::Counter, _) => {
            run_on_each(cluster, KeyRange { count: 1, ..keys }, LOAD_SCRIPTS, Placement::Spread)
        }
        (Fixture::Document, Some(dev)) => {
            let path = format!("{}/indexes/rank", keys.dataset.path());
            dev.http(0).send("PUT", &path, JSON, RANK_INDEX)?.assert_status(200)?;
            wait_for("the index is built", || (0..NODES).all(|node| dev.http(node).is_index_built(&path)))
        }
        _ => Ok(()),
    }
}

fn write(cluster: &Cluster, keys: KeyRange) -> anyhow::Result<()> {
    let Some(action) = keys.dataset.fixture.write() else { return Ok(()) };
    run_on_each(cluster, keys, action, Placement::Spread)
}

/// Runs `action` once for each of `keys`.
fn run_on_each(
    cluster: &Cluster,
    keys: KeyRange,
    action: Action,
    placement: Placement,
) -> anyhow::Result<()> {
    let mut clients = Clients::connect(cluster, Traffic::untimed(keys.dataset.fixture, action), placement)?;
    clients.run(Operation::new(keys, 0, 1), |sent| sent < keys.count).map(drop)
}

/// The requests of a slice that have completed.
pub(super) struct SentRequests {
    first: Operation,
    pub(super) latencies: Vec<Duration>,
}

/// The clients of one case on one cluster.
pub(super) struct Runner<'a> {
    case: Case,
    clients: Clients<'a>,
    /// The clients that restore the keys, if the load needs that.
    undo_clients: Option<Clients<'a>>,
    /// The number of keys that the restored slices have used.
    position: usize,
}

impl<'a> Runner<'a> {
    pub(super) fn connect(cluster: &'a Cluster, case: Case) -> anyhow::Result<Self> {
        let fixture = case.load.fixture;
        let undo = match case.load.undo {
            Undo::Nothing => None,
            Undo::Commands(template) => Some(Action::Redis(template)),
            Undo::Refill => fixture.write(),
        };
        let connect =
            |action| Clients::connect(cluster, Traffic::untimed(fixture, action), Placement::Spread);
        Ok(Self {
            case,
            clients: Clients::connect(cluster, case.traffic, case.placement)?,
            undo_clients: undo.map(connect).transpose()?,
            position: 0,
        })
    }

    /// Sends requests for `duration`, but at least one per client and at most the case's maximum.
    ///
    /// [`Self::restore`] must run before the next slice.
    pub(super) fn send(&mut self, duration: Duration) -> anyhow::Result<SentRequests> {
        let Case { load, keys, traffic: Traffic { clients, .. }, max_requests, .. } = self.case;
        let first = Operation::new(keys, self.position, load.width);
        let started_at = Instant::now();
        let should_send =
            |sent: usize| sent < max_requests && (sent < clients || started_at.elapsed() < duration);
        Ok(SentRequests { first, latencies: self.clients.run(first, should_send)? })
    }

    /// Undoes the effect of a slice, and advances to the next keys.
    pub(super) fn restore(&mut self, slice: &SentRequests) -> anyhow::Result<()> {
        let Case { load, keys, .. } = self.case;
        let requests = slice.latencies.len();
        let used_keys = requests * load.keys_per_request();
        let (first, count) = match load.undo {
            Undo::Nothing | Undo::Commands(_) => (slice.first, requests * load.traffic.depth),
            Undo::Refill if load.fixture == Fixture::Database => (Operation::new(keys, 0, 1), keys.count),
            Undo::Refill => (Operation::new(keys, self.position, 1), used_keys),
        };
        self.position += used_keys;
        let Some(clients) = &mut self.undo_clients else { return Ok(()) };
        clients.run(first, |sent| sent < count).map(drop).context("cannot restore the keys")
    }
}

/// Restores the keys of a case that has failed, so that later cases do not fail because of it.
pub(super) fn repair(cluster: &Cluster, case: &Case) -> anyhow::Result<()> {
    if case.load.undo == Undo::Nothing { Ok(()) } else { write(cluster, case.keys) }
}
