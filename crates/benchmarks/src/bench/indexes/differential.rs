//! Compares the results of index queries with those of SQLite, also while nodes fail and documents change.
//!
//! Writers change only the keys with odd numbers, so queries can be checked on the even ones meanwhile. SQLite receives
//! the changes when the writers pause.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use gramme_testkit::http::{HttpClient, JSON};
use gramme_testkit::redis::concurrently;
use gramme_testkit::{TestCluster, WAIT_TIMEOUT, wait_for};
use rustix::process::Signal;

use super::documents::{BY_EMAIL, BY_SCORE, Document, INDEXES, Index};
use super::query::{Keys, Query};
use super::sqlite::Sqlite;
use super::{DATABASE, NODES, Options, declare, key_path, load, wait_until_built};
use crate::bench::movement::{FAILING, fail, wait_until_healthy};
use crate::bench::servers::start_configured;

const READERS: usize = 3;
const QUERIES_PER_READER: usize = 100;
const WRITERS: usize = 2;
const DELETE_SHARE: f64 = 0.2;
/// The number of writes that each phase waits for before its event, during an outage, and after the event.
const WRITES_PER_STEP: usize = 1_000;
/// The node that is stopped for a comparison. It has had no fault, so queries then need the node that had one.
const STOPPED: usize = 0;
/// The time for which a page is retried after its first failure.
const QUERY_RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The last version of each changed document, or `None` if it was deleted.
type Changes = BTreeMap<usize, Option<u32>>;
type Event = fn(&mut TestCluster, &Session<'_>) -> anyhow::Result<()>;

pub(in crate::bench) fn run(gramme: &Path, &Options { documents }: &Options) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let sqlite = Sqlite::create()?;
    let announce = |step: &str| println!("{:.0?}: {step}", started_at.elapsed());
    announce("loading SQLite");
    sqlite.apply((0..documents).map(|number| (number, Some(Document::irregular(number, 0)))))?;
    announce("loading Gramme");
    let mut cluster = start_configured(gramme, NODES, None)?;
    let (before, after) = INDEXES.split_at(2);
    declare(&cluster, DATABASE, before)?;
    load(&cluster, 0..documents, |number| Document::irregular(number, 0))?;
    declare(&cluster, DATABASE, after)?;
    announce("comparing");
    compare(&mut cluster, &sqlite, documents, Some(&BY_SCORE))?;
    // A complete scan reads every key, which takes too long to repeat after each phase.
    let phases: [(&str, Event, Option<&'static Index>); 3] = [
        ("killing and restarting a node", restart_node, None),
        ("wiping a node", wipe_node, None),
        ("adding a node", add_node, Some(&BY_EMAIL)),
    ];
    for (name, event, scanned) in phases {
        announce(name);
        let changes = Session::new(&cluster, &sqlite, documents).run_during(&mut cluster, event)?;
        let documents_of = |(number, version): (usize, Option<u32>)| {
            (number, version.map(|version| Document::irregular(number, version)))
        };
        sqlite.apply(changes.into_iter().map(documents_of))?;
        announce("comparing");
        compare(&mut cluster, &sqlite, documents, scanned)?;
    }
    announce("all results equal those of SQLite");
    Ok(())
}

fn restart_node(cluster: &mut TestCluster, session: &Session<'_>) -> anyhow::Result<()> {
    fail(cluster)?;
    session.wait_for_writes()?;
    cluster.restart(FAILING)
}

fn wipe_node(cluster: &mut TestCluster, session: &Session<'_>) -> anyhow::Result<()> {
    fail(cluster)?;
    session.wait_for_writes()?;
    std::fs::remove_dir_all(cluster.node_dir(FAILING).join("data"))?;
    cluster.restart_with(FAILING, &["--lost-disk"])
}

fn add_node(cluster: &mut TestCluster, _: &Session<'_>) -> anyhow::Result<()> {
    let change = cluster.join_node()?;
    cluster.http(0).change_layout(&[change])
}

fn wait_until_recovered(cluster: &TestCluster) -> anyhow::Result<()> {
    wait_until_healthy(cluster)?;
    wait_until_built(cluster, DATABASE, &INDEXES)
}

/// Compares random queries and a complete scan of `scanned`, and then random queries with one node stopped.
fn compare(
    cluster: &mut TestCluster,
    sqlite: &Sqlite,
    documents: usize,
    scanned: Option<&'static Index>,
) -> anyhow::Result<()> {
    wait_until_recovered(cluster)?;
    Session::new(cluster, sqlite, documents).check_all_keys(scanned)?;
    cluster.stop(STOPPED, Signal::TERM)?;
    Session::new(cluster, sqlite, documents).check_all_keys(None).context("with one node stopped")?;
    cluster.restart(STOPPED)?;
    wait_until_recovered(cluster)
}

/// Clients of the nodes that were running at one time, and counts of their work.
struct Session<'a> {
    nodes: Vec<HttpClient>,
    sqlite: &'a Sqlite,
    documents: usize,
    queries: AtomicUsize,
    items: AtomicUsize,
    writes: AtomicUsize,
    retries: AtomicUsize,
    is_done: AtomicBool,
}

impl<'a> Session<'a> {
    fn new(cluster: &TestCluster, sqlite: &'a Sqlite, documents: usize) -> Self {
        let running = (0..cluster.nodes()).filter(|at| !cluster.has_exited(*at));
        let nodes = running.map(|at| cluster.http(at).with_keep_alive()).collect();
        let [queries, items, writes, retries] = [0; 4].map(AtomicUsize::new);
        Self { nodes, sqlite, documents, queries, items, writes, retries, is_done: AtomicBool::new(false) }
    }

    fn check_all_keys(&self, scanned: Option<&'static Index>) -> anyhow::Result<()> {
        concurrently([None; READERS].into_iter().chain(scanned.map(Some)), |scanned| match scanned {
            Some(index) => self.check(&Query::complete_scan(index)),
            None => (0..QUERIES_PER_READER).try_for_each(|_| self.check_random(Keys::All)),
        })?;
        self.report();
        Ok(())
    }

    /// Writes and queries from before `event` until the cluster has recovered from it.
    fn run_during(&self, cluster: &mut TestCluster, event: Event) -> anyhow::Result<Changes> {
        std::thread::scope(|scope| {
            let writers = scope.spawn(|| concurrently(0..WRITERS, |writer| self.write_until_done(writer)));
            let reader = scope.spawn(|| {
                while !self.is_done.load(Ordering::Relaxed) {
                    self.check_random(Keys::Even)?;
                }
                anyhow::Ok(())
            });
            let result = self
                .wait_for_writes()
                .and_then(|()| event(cluster, self))
                .and_then(|()| wait_until_recovered(cluster))
                .and_then(|()| self.wait_for_writes());
            self.is_done.store(true, Ordering::Relaxed);
            reader.join().map_err(|_| anyhow!("the reader panicked"))??;
            let changes = writers.join().map_err(|_| anyhow!("a writer panicked"))??;
            result?;
            self.report();
            anyhow::Ok(changes.into_iter().flatten().collect())
        })
    }

    fn wait_for_writes(&self) -> anyhow::Result<()> {
        let target = self.writes.load(Ordering::Relaxed) + WRITES_PER_STEP;
        wait_for("the writers make progress", || self.writes.load(Ordering::Relaxed) >= target)
    }

    /// Updates and deletes the odd keys that belong to `writer`.
    fn write_until_done(&self, writer: usize) -> anyhow::Result<Changes> {
        // A failed attempt may be stored on one node only, and could survive a later delete. Its key therefore keeps the
        // value of that attempt until the replicas have converged at the end of the phase.
        let mut changes = Changes::new();
        let mut retried = BTreeSet::new();
        while !self.is_done.load(Ordering::Relaxed) {
            let number = 2 * (rand::random_range(0..self.documents / (2 * WRITERS)) * WRITERS + writer) + 1;
            let version = match retried.contains(&number) {
                true => changes[&number],
                false => (!rand::random_bool(DELETE_SHARE)).then(rand::random::<u32>),
            };
            // A query need not see a write that a fallback has acknowledged.
            let path = format!("{}?sloppy=false", key_path(number));
            let method = if version.is_some() { "PUT" } else { "DELETE" };
            let body =
                version.map(|version| Document::irregular(number, version).to_json()).unwrap_or_default();
            self.retry(WAIT_TIMEOUT, |node| {
                let response = node.send(method, &path, JSON, body.as_bytes());
                response.and_then(|response| response.assert_status(204)).inspect_err(|_| {
                    retried.insert(number);
                })
            })?;
            changes.insert(number, version);
            self.writes.fetch_add(1, Ordering::Relaxed);
        }
        Ok(changes)
    }

    fn check_random(&self, keys: Keys) -> anyhow::Result<()> {
        let mut query = Query::random(self.documents, keys);
        if rand::random_bool(0.5)
            && let Some(last) = self.sqlite.select(&query.to_sql())?.pop()
        {
            query.end_at(&last);
        }
        self.check(&query)
    }

    fn check(&self, query: &Query) -> anyhow::Result<()> {
        let path = query.to_path();
        let sql = query.to_sql();
        let expected = self.sqlite.select(&sql)?;
        // Asking for one more item than expected shows that the results end.
        let actual = self.fetch(query, query.max_items.unwrap_or(expected.len() + 1))?;
        if let Some(at) = (0..=expected.len()).find(|at| actual.get(*at) != expected.get(*at)) {
            bail!(
                "item {at} is {:?} in Gramme, but {:?} in SQLite\nGET {path}\n{sql}",
                actual.get(at),
                expected.get(at)
            );
        }
        self.queries.fetch_add(1, Ordering::Relaxed);
        self.items.fetch_add(expected.len(), Ordering::Relaxed);
        Ok(())
    }

    /// Returns up to `count` items in the format of [`Sqlite::select`].
    fn fetch(&self, query: &Query, count: usize) -> anyhow::Result<Vec<String>> {
        let mut items = Vec::new();
        let mut after = String::new();
        while items.len() < count {
            let path = format!("{}&limit={}{after}", query.to_path(), query.page_size());
            let page = self.retry(QUERY_RETRY_TIMEOUT, |node| node.index_page(&path));
            let page = page.with_context(|| format!("GET {path}"))?;
            for item in page.items.iter().filter(|item| query.is_compared(&item.key)) {
                let term: Vec<String> = item.term.iter().map(ToString::to_string).collect();
                items.push(format!("{}|{}", term.join("|"), item.key));
            }
            let Some(next) = page.next.map(|next| format!("&after={next}")) else { break };
            ensure!(next != after, "the cursor did not advance\nGET {path}");
            after = next;
        }
        items.truncate(count);
        Ok(items)
    }

    /// Sends a request to random nodes until it succeeds. Fails if `timeout` has passed since its first failure.
    fn retry<T>(
        &self,
        timeout: Duration,
        mut request: impl FnMut(&HttpClient) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut failed_at = None;
        loop {
            let result = request(&self.nodes[rand::random_range(0..self.nodes.len())]);
            if result.is_ok() || failed_at.get_or_insert_with(Instant::now).elapsed() > timeout {
                return result;
            }
            self.retries.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(RETRY_DELAY);
        }
    }

    fn report(&self) {
        let [queries, items, writes, retries] = [&self.queries, &self.items, &self.writes, &self.retries]
            .map(|count| count.load(Ordering::Relaxed));
        let nodes = self.nodes.len();
        println!("  {nodes} nodes: {queries} queries with {items} items, {writes} writes, {retries} retries");
    }
}
