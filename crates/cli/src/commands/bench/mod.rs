//! `gramme bench`: sends requests to a running cluster and measures throughput, latency and CPU time.
//!
//! The default is a closed loop: each worker waits for a response before its next request, so the cluster is
//! never overloaded. With `--rate`, requests follow a fixed schedule, and latency is measured from the
//! scheduled time.

mod errors;
mod find_rate;
mod keys;
mod worker;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use gramme_client::{Client, Config};
use gramme_config::exit::{UNREACHABLE, USAGE, exit_error};
use gramme_object::limits;
use hdrhistogram::Histogram;
use serde::Serialize;
use serde_json::json;
use tokio::task::JoinSet;

use self::errors::ErrorCounts;
pub(crate) use self::find_rate::LatencySlo;
use self::find_rate::search_rate;
use self::worker::{LoadWorker, SharedConfig};
use crate::cli::{BenchArgs, Endpoint, Interface, Workload};
use crate::cluster_file::ClusterFile;
use crate::commands::get::write_stdout;
use crate::http_client::{HttpClient, HttpRequest};

use self::keys::Keys;

const MAX_LATENCY_US: u64 = 60_000_000;
/// The initial period that is not measured, while connections and caches warm up.
const WARM_UP: Duration = Duration::from_secs(1);
/// How late a scheduled benchmark request may be before it is skipped.
const MAX_SEND_DELAY: Duration = Duration::from_secs(1);
/// The TTL of the keys in a cluster that `gramme dev` has not started, in seconds.
const KEY_TTL_SECS: u32 = 86_400;

/// The cluster to measure.
struct Target {
    /// The HTTP address of each node, as `--endpoint` accepts it.
    nodes: Vec<String>,
    /// The `cluster.json` of a development cluster, which has the credentials for the native protocol.
    cluster_file: Option<PathBuf>,
}

impl Target {
    fn new(args: &BenchArgs) -> anyhow::Result<Self> {
        if args.cluster.is_some() || args.endpoint.is_empty() {
            let path = args.cluster.clone().map_or_else(ClusterFile::last_path, Ok)?;
            let nodes = ClusterFile::read(&path)?.nodes.into_iter().map(|node| node.http).collect();
            return Ok(Self { nodes, cluster_file: Some(path) });
        }
        if args.interface == Some(Interface::Native) {
            return Err(exit_error(USAGE, "--interface native needs --cluster instead of --endpoint"));
        }
        let client = http_client(args.endpoint.clone(), args.cacert.clone())?;
        // Without a CA, the workers would send the secret in plaintext.
        if client.uses_tls() && args.cacert.is_none() {
            return Err(exit_error(
                USAGE,
                "these nodes need TLS; pass the certificate of their CA with --cacert",
            ));
        }
        let status = client.status()?;
        crate::logging::print_stderr(&format!("measuring the cluster '{}'", status.cluster));
        let members = status.nodes.len();
        if client.node_count() < members {
            eprintln!(
                "warning: the CPU time is incomplete, because --endpoint does not list all {members} nodes"
            );
        }
        Ok(Self { nodes: args.endpoint.clone(), cluster_file: None })
    }
}

fn check_args(args: &BenchArgs) -> anyhow::Result<()> {
    ensure!(
        args.value_size <= limits::DEFAULT_MAX_VALUE_BYTES,
        "--value-size must be at most {} bytes",
        limits::DEFAULT_MAX_VALUE_BYTES
    );
    ensure!(args.keys >= u64::from(args.concurrency), "--keys must be at least --concurrency");
    // A new process does not have the contexts that are needed to replace the values of an earlier run.
    ensure!(
        args.workload != Workload::Put || args.prefix.is_none(),
        "--prefix requires --workload insert or get"
    );
    let is_plain = |prefix: &String| prefix.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    ensure!(args.prefix.iter().all(is_plain), "--prefix can contain only letters, digits and '-'");
    Ok(())
}

pub(crate) fn run(args: &BenchArgs) -> anyhow::Result<()> {
    let cluster = Target::new(args)?;
    check_args(args).map_err(|error| exit_error(USAGE, error.to_string()))?;
    if cfg!(debug_assertions) {
        eprintln!("warning: this is a debug build, which is several times slower than a `--release` build");
    }
    let bucket = format!("gramme-bench-{}", args.durability);
    set_properties(args, &cluster, &bucket)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let measure = |args: &BenchArgs| runtime.block_on(measure(args, &cluster, bucket.clone()));
    let Some(slo) = &args.find_rate else { return report(args, &measure(args)?) };
    let peak = measure(args)?;
    eprintln!("{}", format_summary(&peak)?);
    let mut best = None;
    let peak = peak.stats.latencies.len() as f64 / peak.seconds;
    let rate = search_rate(peak, |rate| {
        let measurement = measure(&BenchArgs { rate: Some(rate), ..args.clone() })?;
        eprintln!("at {rate}: {}", format_summary(&measurement)?);
        let RequestStats { latencies, errors, unsent, .. } = &measurement.stats;
        let latency = Duration::from_micros(latencies.value_at_quantile(slo.quantile));
        let meets_slo = latency < slo.limit && errors.total() == 0 && *unsent == 0;
        best = if meets_slo { Some(measurement) } else { best.take() };
        Ok(meets_slo)
    })?;
    if !args.json {
        write_stdout(format!("{slo} up to {rate} operations/s\n").as_bytes())?;
    }
    best.map_or(Ok(()), |best| report(args, &best))
}

struct Measurement {
    stats: RequestStats,
    seconds: f64,
    /// The total CPU time that all nodes used during the benchmark measurement.
    server_cpu: Duration,
}

/// The latencies and outcome counts of benchmark requests.
struct RequestStats {
    latencies: Histogram<u64>,
    /// The number of successful requests, indexed by the second in which they were scheduled.
    by_second: Vec<u64>,
    errors: ErrorCounts,
    /// The number of benchmark requests skipped because they were overdue (only with `--rate`).
    unsent: u64,
}

impl RequestStats {
    fn new() -> anyhow::Result<Self> {
        let latencies = Histogram::new_with_bounds(1, MAX_LATENCY_US, 3)?;
        Ok(Self { latencies, by_second: Vec::new(), errors: ErrorCounts::default(), unsent: 0 })
    }

    fn record(&mut self, second: usize, latency: Duration) {
        self.latencies.saturating_record(latency.as_micros() as u64);
        if self.by_second.len() <= second {
            self.by_second.resize(second + 1, 0);
        }
        self.by_second[second] += 1;
    }

    fn merge(&mut self, other: Self) -> anyhow::Result<()> {
        self.latencies.add(other.latencies)?;
        self.by_second.resize(self.by_second.len().max(other.by_second.len()), 0);
        for (all, more) in self.by_second.iter_mut().zip(other.by_second) {
            *all += more;
        }
        self.errors.merge(other.errors);
        self.unsent += other.unsent;
        Ok(())
    }
}

fn http_client(nodes: Vec<String>, cacert: Option<PathBuf>) -> anyhow::Result<HttpClient> {
    HttpClient::new(&Endpoint { nodes, cacert, ..Endpoint::default() }, Duration::from_secs(5))
}

fn set_properties(args: &BenchArgs, cluster: &Target, bucket: &str) -> anyhow::Result<()> {
    let client = http_client(cluster.nodes.clone(), args.cacert.clone())?;
    let ttl = if cluster.cluster_file.is_some() { 0 } else { KEY_TTL_SECS };
    let body = json!({ "props": { "durability": args.durability, "ttl": ttl } }).to_string().into_bytes();
    let path = format!("/buckets/{bucket}/props");
    let response = client.send(&HttpRequest { method: "PUT", path, headers: Vec::new(), body })?;
    if response.status == 204 { Ok(()) } else { Err(response.error()) }
}

async fn measure(args: &BenchArgs, cluster: &Target, bucket: String) -> anyhow::Result<Measurement> {
    let mut clients = Vec::new();
    while let Some(path) = &cluster.cluster_file
        && args.interface != Some(Interface::Http)
        && clients.len() < args.clients.into()
    {
        let connected = Client::connect(Config::from_cluster_json(path)?).await;
        clients.push(connected.map_err(|error| exit_error(UNREACHABLE, error.to_string()))?);
    }
    // A random prefix avoids collisions with the keys of earlier runs.
    let prefix = args.prefix.clone().unwrap_or_else(|| format!("{:016x}", rand::random::<u64>()));
    let prefix = Arc::from(prefix);
    let http_addresses = http_client(cluster.nodes.clone(), args.cacert.clone())?.addresses().to_vec();
    let tls = args
        .cacert
        .as_deref()
        .map(gramme_config::certificates::read_file)
        .transpose()?
        .map(String::into_bytes);
    let tls = tls.as_deref().map(gramme_transport::raw::TlsClient::from_pem).transpose()?;
    let common = SharedConfig { http_addresses, tls, clients, bucket, prefix, value_size: args.value_size };
    let mut workers = Vec::new();
    for number in 0..u64::from(args.concurrency) {
        workers.push(LoadWorker::connect(&common, number).await?);
    }
    // With `--prefix`, an earlier run has written the keys.
    if args.workload != Workload::Insert && args.prefix.is_none() {
        workers = prepare(args, workers).await?;
    }
    run_workers(args, cluster, workers).await
}

/// Writes every benchmark key once before measuring, so that gets find and puts replace a value.
async fn prepare(args: &BenchArgs, workers: Vec<LoadWorker>) -> anyhow::Result<Vec<LoadWorker>> {
    let mut writers = Vec::new();
    for (number, mut worker) in (0..).zip(workers) {
        let keys = Keys::for_worker(number, args);
        writers.push(tokio::spawn(async move {
            for key in keys.iter() {
                worker.put(key).await?;
            }
            anyhow::Ok(worker)
        }));
    }
    let mut workers = Vec::new();
    for writer in writers {
        workers.push(writer.await?.context("cannot write the initial keys")?);
    }
    Ok(workers)
}

async fn run_workers(
    args: &BenchArgs,
    cluster: &Target,
    workers: Vec<LoadWorker>,
) -> anyhow::Result<Measurement> {
    let idle = cluster_cpu_time(args, cluster).await?;
    let start = Instant::now() + if args.once { Duration::ZERO } else { WARM_UP };
    let end = (!args.once).then(|| start + args.duration);
    let mut tasks = JoinSet::new();
    for (number, worker) in (0..).zip(workers) {
        let schedule = args.rate.map(|rate| Schedule::for_worker(number, rate, args.concurrency, start));
        let order = Keys::for_worker(number, args).order(args);
        tasks.spawn(drive(worker, args.workload, order, start, end, schedule));
    }
    tokio::time::sleep_until(start.into()).await;
    let before = if args.once { idle } else { cluster_cpu_time(args, cluster).await? };
    let (results, seconds, after) = if let Some(end) = end {
        tokio::time::sleep_until(end.into()).await;
        let seconds = start.elapsed();
        let after = cluster_cpu_time(args, cluster).await?;
        (tasks.join_all().await, seconds, after)
    } else {
        let results = tasks.join_all().await;
        (results, start.elapsed(), cluster_cpu_time(args, cluster).await?)
    };
    let mut all = RequestStats::new()?;
    results.into_iter().try_for_each(|worker| all.merge(worker?))?;
    let server_cpu = after.saturating_sub(before);
    Ok(Measurement { stats: all, seconds: seconds.as_secs_f64(), server_cpu })
}

struct Schedule {
    next: Instant,
    period: Duration,
}

impl Schedule {
    /// Creates a worker's schedule, offset so that the requests of all workers are evenly spaced.
    fn for_worker(worker: u64, rate: u32, workers: u16, start: Instant) -> Self {
        let period = Duration::from_secs_f64(f64::from(workers) / f64::from(rate));
        let first = start.checked_sub(WARM_UP).unwrap_or(start);
        Self { next: first + period.mul_f64(worker as f64 / f64::from(workers)), period }
    }

    /// Waits until the benchmark worker's next scheduled request is due. Returns its scheduled time and the
    /// number of skipped requests.
    async fn wait(&mut self, end: Option<Instant>) -> (Instant, u64) {
        let late = Instant::now().saturating_duration_since(self.next + MAX_SEND_DELAY);
        let skipped = (late.as_secs_f64() / self.period.as_secs_f64()).ceil() as u64;
        let due = self.next + self.period.mul_f64(skipped as f64);
        self.next = due + self.period;
        // Do not wait for a request that is due after the end.
        if end.is_none_or(|end| due < end) {
            tokio::time::sleep_until(due.into()).await;
        }
        (due, skipped)
    }
}

/// Sends benchmark requests until the end of the measurement, or until the keys run out.
async fn drive(
    mut worker: LoadWorker,
    workload: Workload,
    order: impl Iterator<Item = u64> + Send,
    start: Instant,
    end: Option<Instant>,
    mut schedule: Option<Schedule>,
) -> anyhow::Result<RequestStats> {
    let mut all = RequestStats::new()?;
    for key in order {
        let (started_at, skipped) = match &mut schedule {
            Some(schedule) => schedule.wait(end).await,
            None => (Instant::now(), 0),
        };
        if started_at >= start {
            all.unsent += skipped;
        }
        if end.is_some_and(|end| started_at >= end) {
            break;
        }
        let result = match workload {
            Workload::Put => worker.put(key).await,
            Workload::Insert => worker.insert(key).await,
            Workload::Get => worker.get(key).await,
        };
        let Some(since) = started_at.checked_duration_since(start) else { continue };
        match result {
            Ok(()) => all.record(since.as_secs() as usize, started_at.elapsed()),
            Err(error) => all.errors.record(&error),
        }
    }
    Ok(all)
}

/// Returns the total CPU time that all nodes have used so far.
async fn cluster_cpu_time(args: &BenchArgs, cluster: &Target) -> anyhow::Result<Duration> {
    let addresses = cluster.nodes.clone();
    // These are blocking requests, which must not delay the workers.
    let cacert = args.cacert.clone();
    let query =
        move || addresses.iter().map(|http| node_cpu_secs(http, cacert.clone())).sum::<anyhow::Result<f64>>();
    let task = tokio::task::spawn_blocking(query);
    Ok(Duration::from_secs_f64(task.await??))
}

/// Reads the CPU time of one node, in seconds, from its `/metrics` endpoint.
fn node_cpu_secs(http: &str, cacert: Option<PathBuf>) -> anyhow::Result<f64> {
    let metrics = String::from_utf8(http_client(vec![http.to_owned()], cacert)?.admin("GET", "/metrics")?)?;
    let line = metrics.lines().find_map(|line| line.strip_prefix("process_cpu_seconds_total "));
    let seconds = line.with_context(|| format!("{http} does not report its CPU time"))?;
    Ok(seconds.trim().parse()?)
}

/// The throughput, latency percentiles in microseconds, and CPU cost of a benchmark run.
struct BenchSummary {
    per_second: f64,
    p50: u64,
    p99: u64,
    p999: u64,
    /// The CPU time per operation, summed over all nodes.
    cpu_us_per_op: f64,
}

fn summarize(measurement: &Measurement) -> anyhow::Result<BenchSummary> {
    let latencies = &measurement.stats.latencies;
    let operations = latencies.len();
    ensure!(operations > 0, "no operation succeeded; {}", measurement.stats.errors);
    let at = |quantile| latencies.value_at_quantile(quantile);
    let cpu_us_per_op = measurement.server_cpu.as_micros() as f64 / operations as f64;
    let per_second = operations as f64 / measurement.seconds;
    Ok(BenchSummary { per_second, p50: at(0.5), p99: at(0.99), p999: at(0.999), cpu_us_per_op })
}

fn format_summary(measurement: &Measurement) -> anyhow::Result<String> {
    let BenchSummary { per_second, p50, p99, p999, cpu_us_per_op } = summarize(measurement)?;
    let RequestStats { latencies, errors, unsent, .. } = &measurement.stats;
    Ok(format!(
        "{per_second:.0} operations/s; latency p50 {p50} µs, p99 {p99} µs, p99.9 {p999} µs; \
         {cpu_us_per_op:.0} µs of CPU time per operation over all nodes; {} operations, {errors}, \
         {unsent} not sent",
        latencies.len()
    ))
}

/// The output of `--json`.
#[derive(Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
struct JsonReport {
    operations_per_second: f64,
    mean_us: f64,
    p50_us: u64,
    p99_us: u64,
    p999_us: u64,
    server_cpu_us_per_operation: f64,
    operations: u64,
    errors: u64,
    errors_by_code: BTreeMap<String, u64>,
    unsent: u64,
    by_second: Vec<u64>,
}

fn report(args: &BenchArgs, measurement: &Measurement) -> anyhow::Result<()> {
    if !args.json {
        return write_stdout((format_summary(measurement)? + "\n").as_bytes());
    }
    let BenchSummary { per_second, p50, p99, p999, cpu_us_per_op } = summarize(measurement)?;
    let RequestStats { latencies, by_second, errors, unsent } = &measurement.stats;
    let report = JsonReport {
        operations_per_second: per_second,
        mean_us: latencies.mean(),
        p50_us: p50,
        p99_us: p99,
        p999_us: p999,
        server_cpu_us_per_operation: cpu_us_per_op,
        operations: latencies.len(),
        errors: errors.total(),
        errors_by_code: errors.by_code().clone(),
        unsent: *unsent,
        by_second: by_second.clone(),
    };
    write_stdout(format!("{}\n", json!(report)).as_bytes())
}

#[cfg(test)]
mod tests {
    #[test]
    fn json_snapshot_is_current() {
        crate::tests::assert_json_snapshot::<super::JsonReport>("bench");
    }
}
