//! Measures the cost of building, maintaining and querying indexes.

use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use gramme_testkit::TestCluster;
use gramme_testkit::http::HttpClient;
use gramme_testkit::redis::{RawClient, concurrently};
use xtask::run::markdown;

use super::documents::{BY_EMAIL, BY_STATUS, Document, INDEXES, MAX_TOTAL, notes};
use super::query::percent_encode;
use super::{DATABASE, MIN_DOCUMENTS, NODES, Options, declare, index_path, key_path, load};
use crate::bench::common::{
    Sample, median, ratio, take_turns, total_cpu_time, wait_for_quorum_reads, wait_until_idle_within,
};
use crate::bench::dataset::{self, key};
use crate::bench::movement::running;
use crate::bench::servers::start_configured;

const CLIENTS: usize = 16;
const ROUNDS: usize = 7;
const LATENCY_ROUNDS: usize = 3;
/// The maximum wait for compactions before a measurement.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The Redis databases whose writes are compared, and the number of indexes of each.
const WRITTEN_DATABASES: [(usize, usize); 3] = [(1, 0), (2, 1), (3, 4)];
/// The distance between the key numbers of two clients.
const CLIENT_STRIDE: usize = 10_000_000;
const OVERWRITTEN_KEYS_PER_CLIENT: usize = 250;
/// The number of array elements that bring a document to just under 1 MiB.
const LARGE_DOCUMENT_LINES: usize = 20_500;
const LARGE_DOCUMENT_CLIENTS: usize = 2;
/// The number of documents that keep the status `pending`.
const STILL_PENDING: usize = 5;

pub(in crate::bench) fn run(gramme: &Path, &Options { documents }: &Options) -> anyhow::Result<()> {
    let few = (documents / 100).max(MIN_DOCUMENTS);
    let small = start_configured(gramme, NODES, None)?;
    declare(&small, DATABASE, &INDEXES)?;
    load(&small, 0..few, |number| with_status(number, "pending"))?;
    let large = start_configured(gramme, NODES, None)?;
    load(&large, 0..documents, |number| with_status(number, "pending"))?;
    measure_builds(&large)?;
    wait_for_quorum_reads();
    measure_queries([(&large, documents), (&small, few)])?;
    drop(small);
    measure_writes(&large)?;
    measure_vacated_term(&large, documents)?;
    // These writes come last, because they cause the most compactions.
    measure_large_writes(&large)
}

fn with_status(number: usize, status: &str) -> Document {
    Document { status: format!(r#""{status}""#), ..Document::new(number, 0) }
}

fn measure_builds(cluster: &TestCluster) -> anyhow::Result<()> {
    let processes = running(cluster);
    let mut builds = markdown(["build over existing data", "seconds", "CPU seconds, all nodes"]);
    for (name, indexes) in [("one index", &INDEXES[..1]), ("three more, declared together", &INDEXES[1..])] {
        wait_until_idle_within(&processes, IDLE_TIMEOUT)?;
        let cpu_before = total_cpu_time(&processes)?;
        let started_at = Instant::now();
        declare(cluster, DATABASE, indexes)?;
        let times = [started_at.elapsed(), total_cpu_time(&processes)? - cpu_before];
        let [seconds, cpu] = times.map(|time| format!("{:.1}", time.as_secs_f64()));
        builds.add_row([name.to_owned(), seconds, cpu]);
    }
    let mut sizes = markdown(["index", "rows per node", "MB per node, uncompressed"]);
    for index in &INDEXES {
        let nodes = cluster.http(0).index(&index_path(DATABASE, index))?.nodes;
        let rows = median(nodes.iter().map(|node| node.rows as f64).collect());
        let megabytes = median(nodes.iter().map(|node| node.bytes as f64 / 1e6).collect());
        sizes.add_row([index.name.to_owned(), format!("{rows:.0}"), format!("{megabytes:.1}")]);
    }
    println!("\n{}\n\n{}\n", builds.trim_fmt(), sizes.trim_fmt());
    wait_until_idle_within(&processes, IDLE_TIMEOUT)
}

/// A client that performs one operation per call.
type Client<'a> = Box<dyn FnMut() -> anyhow::Result<()> + Send + 'a>;

struct Workload<'a> {
    name: String,
    processes: Vec<u32>,
    clients: Vec<Client<'a>>,
}

/// Measures the workloads in turn, and prints a table. The first of every `group` workloads is the baseline of that group.
fn compare(title: &str, workloads: &mut [Workload<'_>], group: usize) -> anyhow::Result<()> {
    eprintln!("measuring: {title}");
    let mut measure = |rounds: usize, clients: usize| {
        take_turns(workloads, rounds, |workload| {
            let clients = clients.min(workload.clients.len());
            Sample::measure(&mut workload.clients[..clients], &workload.processes, |client| {
                client().map(|()| true)
            })
        })
    };
    let concurrent = measure(ROUNDS, CLIENTS)?;
    let single = measure(LATENCY_ROUNDS, 1)?;
    let mut table = markdown([title, "CPU µs, all nodes", "relative CPU", "median latency µs, one client"]);
    for (at, workload) in workloads.iter().enumerate() {
        table.add_row([
            workload.name.clone(),
            format!("{:.0}", median(concurrent[at].iter().map(|sample| sample.cpu_us).collect())),
            ratio(&concurrent[at], &concurrent[at - at % group], |sample| sample.cpu_us),
            format!("{:.0}", median(single[at].iter().map(|sample| sample.p50_us).collect())),
        ]);
    }
    println!("\n{}\n", table.trim_fmt());
    Ok(())
}

/// Returns the path of a random read, given the number of documents.
type RandomPath = fn(usize) -> String;

fn equality_path(documents: usize) -> String {
    let email = Document::new(rand::random_range(0..documents), 0).email;
    format!("{}/keys?eq={}", index_path(DATABASE, &BY_EMAIL), percent_encode(email.trim_matches('"')))
}

fn page_path(has_values: bool) -> String {
    let total = f64::from(rand::random_range(0..3 * MAX_TOTAL)) / 4.0;
    format!("{}/keys?eq=pending&gte={total}&limit=50&values={has_values}", index_path(DATABASE, &BY_STATUS))
}

fn measure_queries(clusters: [(&TestCluster, usize); 2]) -> anyhow::Result<()> {
    let reads: [(&str, Option<usize>, RandomPath); 4] = [
        ("get", None, |documents| key_path(rand::random_range(0..documents))),
        ("equality, one result (target: 5)", Some(1), equality_path),
        ("page of 50 (target: 75)", Some(50), |_| page_path(false)),
        ("page of 50 with values (target: 75)", Some(50), |_| page_path(true)),
    ];
    let mut workloads = Vec::new();
    for (cluster, documents) in clusters {
        for (name, expected, path) in reads {
            // Parsing every response would make this unoptimized client the bottleneck.
            if let Some(expected) = expected {
                let items = cluster.http(0).index_page(&path(documents))?.items.len();
                ensure!(items == expected, "{name}: the page has {items} items");
            }
            let client = |at: usize| -> Client<'static> {
                let node = cluster.http(at % NODES).with_keep_alive();
                Box::new(move || node.get(&path(documents))?.assert_status(200).map(drop))
            };
            let name = format!("{documents} documents: {name}");
            let clients = (0..CLIENTS).map(client).collect();
            workloads.push(Workload { name, processes: running(cluster), clients });
        }
    }
    compare("read over HTTP", &mut workloads, reads.len())
}

/// Returns a document, given the number of its key and the number of earlier writes of that key.
type Generator = dyn Fn(usize, u32) -> Document + Sync;

/// Returns a workload of `SET`, in which each client cycles through `keys` keys that its ID determines.
fn writes<'a>(
    cluster: &TestCluster,
    (database, indexes): (usize, usize),
    name: &str,
    client_ids: Range<usize>,
    keys: usize,
    document: &'a Generator,
) -> anyhow::Result<Workload<'a>> {
    let mut clients: Vec<Client<'a>> = Vec::new();
    for id in client_ids {
        let mut connection = RawClient::connect(cluster.redis(id % NODES))?;
        connection.expect(&format!("SELECT {database}"), "+OK")?;
        let mut count = 0_usize;
        clients.push(Box::new(move || {
            let number = id * CLIENT_STRIDE + count % keys;
            let body = document(number, (count / keys) as u32).to_json();
            count += 1;
            let reply = connection.call(&[b"SET".to_vec(), key(number).into_bytes(), body.into_bytes()])?;
            ensure!(!reply.is_error(), "SET failed: {reply}");
            Ok(())
        }));
    }
    Ok(Workload { name: format!("{name}, indexes: {indexes}"), processes: running(cluster), clients })
}

fn measure_writes(cluster: &TestCluster) -> anyhow::Result<()> {
    for (database, indexes) in WRITTEN_DATABASES {
        declare(cluster, database, &INDEXES[..indexes])?;
    }
    let kinds: [(&str, usize, &Generator); 3] = [
        ("insert", CLIENT_STRIDE, &Document::new),
        ("overwrite of the indexed fields", OVERWRITTEN_KEYS_PER_CLIENT, &Document::new),
        ("overwrite of another field", OVERWRITTEN_KEYS_PER_CLIENT, &with_new_notes),
    ];
    let mut workloads = Vec::new();
    for (kind, (name, keys, document)) in kinds.into_iter().enumerate() {
        for database in WRITTEN_DATABASES {
            let clients = kind * CLIENTS..(kind + 1) * CLIENTS;
            let mut workload = writes(cluster, database, name, clients, keys, document)?;
            // Overwrites need existing keys.
            concurrently(&mut workload.clients, |client| {
                (0..OVERWRITTEN_KEYS_PER_CLIENT).try_for_each(|_| client())
            })?;
            workloads.push(workload);
        }
    }
    compare("SET of 500 bytes", &mut workloads, WRITTEN_DATABASES.len())
}

fn with_new_notes(number: usize, version: u32) -> Document {
    Document { notes: notes(number + version as usize), ..Document::new(number, 0) }
}

fn measure_large_writes(cluster: &TestCluster) -> anyhow::Result<()> {
    // Many small members take longer to parse than one long string.
    let line = |number: usize| format!(r#"{{"sku":"{}","quantity":1}}"#, &dataset::value(number)[..27]);
    let lines = format!("[{}]", (0..LARGE_DOCUMENT_LINES).map(line).collect::<Vec<_>>().join(","));
    let document = move |number: usize, version: u32| Document {
        notes: lines.clone(),
        ..Document::new(number, version)
    };
    let mut workloads = Vec::new();
    for database in WRITTEN_DATABASES {
        workloads.push(writes(cluster, database, "overwrite", 0..LARGE_DOCUMENT_CLIENTS, 1, &document)?);
    }
    compare("SET of 1 MiB", &mut workloads, WRITTEN_DATABASES.len())
}

/// Measures a query that must skip the engine's tombstones of almost all rows of a term.
fn measure_vacated_term(cluster: &TestCluster, documents: usize) -> anyhow::Result<()> {
    let node = cluster.http(0).with_keep_alive();
    eprintln!("changing the status of all but {STILL_PENDING} documents");
    load(cluster, STILL_PENDING..documents, |number| with_status(number, "shipped"))?;
    let changed_at = Instant::now();
    let mut table =
        markdown(["status = pending, time since the writes", "first ms", "median ms", "most pages"]);
    for timeout in [None, Some(2 * IDLE_TIMEOUT)] {
        timeout.map_or(Ok(()), |timeout| wait_until_idle_within(&running(cluster), timeout))?;
        let name = format!("{} s", changed_at.elapsed().as_secs());
        let mut latencies = Vec::new();
        let mut pages = 0;
        for _ in 0..ROUNDS {
            let started_at = Instant::now();
            pages = query_pending(&node)?.max(pages);
            latencies.push(started_at.elapsed().as_secs_f64() * 1e3);
        }
        let first = format!("{:.1}", latencies[0]);
        table.add_row([name, first, format!("{:.1}", median(latencies)), pages.to_string()]);
    }
    println!("\n{}\n", table.trim_fmt());
    Ok(())
}

/// Reads all items with the status `pending`, and returns the number of pages.
fn query_pending(node: &HttpClient) -> anyhow::Result<usize> {
    // A slow query should be measured instead of failing at the default timeout.
    let path = format!("{}/keys?eq=pending&timeout=19000", index_path(DATABASE, &BY_STATUS));
    let mut page = node.index_page(&path)?;
    let mut pages = 1;
    let mut items = page.items.len();
    while let Some(next) = &page.next {
        page = node.index_page(&format!("{path}&after={next}"))?;
        pages += 1;
        items += page.items.len();
    }
    ensure!(items == STILL_PENDING, "{items} documents are pending instead of {STILL_PENDING}");
    Ok(pages)
}
