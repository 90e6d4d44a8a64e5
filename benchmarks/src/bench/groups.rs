//! Measures the cost of a range query on a key group, compared with a get and a key listing, and the
//! anti-entropy traffic of a frequently written key group.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use gramme_testkit::TestCluster;
use gramme_testkit::http::HttpClient;
use xtask::run::{markdown, text};

use super::common::{median, thread_cpu_times};

const KEYS: u32 = 10_000;
const PATH: &str = "/types/grouped/buckets/orders/keys";
const WRITES_PER_SECOND: u32 = 200;
/// The number of writer threads. A single writer would fall behind on a busy machine.
const WRITERS: u32 = 8;

pub(super) fn run(gramme: &Path, seconds: u64) -> anyhow::Result<()> {
    // A key without a `/` forms its own key group.
    let [group, singles] = ["/", "-"].map(|separator| {
        let dev = TestCluster::dev(gramme, 3)?;
        import(&dev, (0..KEYS).map(|number| format!("ann{separator}{number:04}"))).map(|()| dev)
    });
    let (group, singles) = (group?, singles?);
    let rows: [(&str, &TestCluster, u32, Query); 3] = [
        ("one get", &group, 500, |number| format!("/ann%2F{number:04}")),
        ("range query of 50 keys, newest first", &group, 500, |number| {
            format!("?prefix=ann/&reverse=true&limit=50&after=ann/{number:04}")
        }),
        ("listing of 100 ungrouped keys by prefix, without values", &singles, 2, |number| {
            format!("?keys=true&prefix=ann-{:02}", number / 100)
        }),
    ];
    let mut samples = [const { (Vec::new(), Vec::new()) }; 3];
    for _ in 0..7 {
        for ((_, dev, count, query), (used, latencies)) in rows.iter().zip(&mut samples) {
            used.push(measure(dev, *count, *query, latencies)?);
        }
    }
    let mut table = markdown(["10,000 keys, over HTTP", "CPU µs, all nodes", "median latency, µs"]);
    for ((name, ..), (used, latencies)) in rows.iter().zip(samples) {
        table.add_row([
            (*name).to_owned(),
            format!("{:.0}", median(used)),
            format!("{:.0}", median(latencies)),
        ]);
    }
    println!("{}\n", table.trim_fmt());
    let started_at = Instant::now();
    let (group, singles) = std::thread::scope(|scope| {
        let group = scope.spawn(|| anti_entropy_bytes(&group, "%2F", seconds));
        let singles = anti_entropy_bytes(&singles, "-", seconds);
        anyhow::Ok((group.join().ok().context("a writer panicked")??, singles?))
    })?;
    let rate = f64::from(WRITES_PER_SECOND) * seconds as f64 / started_at.elapsed().as_secs_f64();
    println!(
        "at {rate:.0} writes/s for {seconds} s, anti-entropy read and sent {group} bytes for a key \
         group and {singles} bytes for ungrouped keys"
    );
    Ok(())
}

type Query = fn(u32) -> String;

/// Sends `count` sequential requests and returns the nodes' total CPU time per request, in microseconds.
fn measure(dev: &TestCluster, count: u32, query: Query, latencies: &mut Vec<f64>) -> anyhow::Result<f64> {
    let (http, nodes) = (dev.http(0), [0, 1, 2].map(|at| dev.node_pid(at)));
    let before: u64 = thread_cpu_times(&nodes)?.values().sum();
    for _ in 0..count {
        let (path, started_at) = (format!("{PATH}{}", query(rand::random_range(100..KEYS))), Instant::now());
        http.get(&path)?.assert_status(200)?;
        latencies.push(started_at.elapsed().as_secs_f64() * 1e6);
    }
    Ok(thread_cpu_times(&nodes)?.values().sum::<u64>().saturating_sub(before) as f64
        / 1_000.0
        / f64::from(count))
}

/// Overwrites keys through all nodes for `seconds`, and returns the bytes that anti-entropy compared and
/// transferred during that time.
fn anti_entropy_bytes(dev: &TestCluster, separator: &str, seconds: u64) -> anyhow::Result<u64> {
    let nodes = [0, 1, 2].map(|at| dev.http(at));
    let bytes = || -> anyhow::Result<u64> {
        let node_bytes = |http: &HttpClient| -> anyhow::Result<u64> {
            Ok(http.stat("anti_entropy_transferred_bytes_total")?
                + http.stat("anti_entropy_compared_bytes_total")?)
        };
        nodes.iter().map(node_bytes).sum()
    };
    let (before, started_at) = (bytes()?, Instant::now());
    let write = |writer: u32| {
        for count in (writer..WRITES_PER_SECOND * seconds as u32).step_by(WRITERS as usize) {
            std::thread::sleep(
                (Duration::from_secs(count.into()) / WRITES_PER_SECOND).saturating_sub(started_at.elapsed()),
            );
            let number = rand::random_range(0..KEYS / WRITERS) * WRITERS + writer;
            let path = format!("{PATH}/ann{separator}{number:04}");
            // A conditional write replaces the current value instead of creating a sibling.
            nodes[count as usize % nodes.len()]
                .put(&path, &[("if-match", "*")], &[b'x'; 100])?
                .assert_status(204)?;
        }
        anyhow::Ok(())
    };
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(move || write(writer))).collect();
        writers.into_iter().try_for_each(|writer| writer.join().ok().context("a writer panicked")?)
    })?;
    Ok(bytes()? - before)
}

/// Imports `keys` into the grouped bucket `orders`, each with a 100-byte value.
fn import(dev: &TestCluster, keys: impl Iterator<Item = String>) -> anyhow::Result<()> {
    let line = |key| serde_json::json!({ "type": "grouped", "bucket": "orders", "key": key, "value": format!("{key:100}") });
    let file = dev.state.path().join("lines");
    std::fs::write(&file, keys.map(|key| format!("{}\n", line(key))).collect::<String>())?;
    dev.run(&["import", text(&file)?]).map(drop)
}
