//! Measures the CPU time per operation of the Redis interface and the native client, of Redis, and of Valkey
//! if it is installed.

use std::path::Path;

use gramme_testkit::TestCluster;
use redis::Client;
use xtask::run::{markdown, output, require_program, text};

use super::common::{BenchResult, median, thread_cpu_times};
use super::servers::RedisServers;

const OPERATIONS: u32 = 64_000;
const KEYS: &str = "10000";
const TESTS: [&str; 3] = ["set", "get", "incr"];

pub(super) fn run(gramme: &Path, rounds: usize) -> anyhow::Result<()> {
    require_program("redis-benchmark", "redis-tools")?;
    let dev = TestCluster::dev(gramme, 3)?;
    let (nodes, address) =
        ((0..3).map(|at| dev.node_pid(at)).collect::<Vec<_>>(), format!("redis://{}", dev.redis(0)));
    let native = |test: &str, in_flight| {
        let workload = if test == "get" { "get" } else { "put" };
        BenchResult::run(
            gramme,
            &dev,
            &["--workload", workload, "--concurrency", in_flight, "--keys", KEYS, "--duration", "2s"],
        )?
        .cpu()
    };
    let mut rows: Vec<(&str, Row<'_>)> = vec![
        ("Gramme, native client, 800 in flight (a put for INCR)", Box::new(|test| native(test, "800"))),
        ("Gramme, `-P 16 -c 50`, 10,000 keys", Box::new(|test| benchmark(&nodes, &address, test, KEYS))),
        ("Gramme, `-P 16 -c 50`, one key", Box::new(|test| benchmark(&nodes, &address, test, "1"))),
    ];
    if let Some(redis) = RedisServers::start(text(&xtask::tools::redis_server()?)?, 1, "everysec")? {
        let url = format!("redis://{}", redis.address);
        let row = move |test: &str| benchmark(&redis.processes(), &url, test, KEYS);
        rows.push((
            "Redis and a replica, waiting for neither disk nor replica, `-P 16 -c 50`",
            Box::new(row),
        ));
    }
    if let Some(valkey) = RedisServers::start("valkey-server", 2, "always")? {
        rows.push(("Gramme, native client, 64 in flight", Box::new(|test| native(test, "64"))));
        rows.push((
            "Valkey and two replicas, waiting for two disks, 64 in flight",
            Box::new(move |test| measure_durable(&valkey, test)),
        ));
    }
    let mut samples = vec![[const { Vec::new() }; 3]; rows.len()];
    for at in (0..rounds).flat_map(|_| 0..TESTS.len()) {
        for ((_, measure), samples) in rows.iter().zip(&mut samples) {
            samples[at].push(measure(TESTS[at])?);
        }
    }
    let mut table = markdown(["CPU µs/op, all server processes", "SET", "GET", "INCR"]);
    for ((name, _), samples) in rows.iter().zip(samples) {
        table.add_row(
            [(*name).to_owned()].into_iter().chain(samples.map(|all| format!("{:.1}", median(all)))),
        );
    }
    println!("{}", table.trim_fmt());
    Ok(())
}

type Row<'a> = Box<dyn Fn(&str) -> anyhow::Result<f64> + 'a>;

/// Runs `load` and returns the CPU time that `processes` used per operation, in microseconds.
fn cost(
    processes: &[u32],
    operations: u32,
    load: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<f64> {
    let before: u64 = thread_cpu_times(processes)?.values().sum();
    load()?;
    Ok(thread_cpu_times(processes)?.values().sum::<u64>().saturating_sub(before) as f64
        / 1_000.0
        / f64::from(operations))
}

fn benchmark(processes: &[u32], address: &str, test: &str, keys: &str) -> anyhow::Result<f64> {
    let args = [
        "-u",
        address,
        "-t",
        test,
        "-r",
        keys,
        "-n",
        &OPERATIONS.to_string(),
        "-P",
        "16",
        "-c",
        "50",
        "-d",
        "100",
    ];
    cost(processes, OPERATIONS, || output("redis-benchmark", &args).map(drop))
}

/// Returns the CPU time per operation in microseconds, when each write waits for an fsync on the primary
/// and one replica.
fn measure_durable(servers: &RedisServers, test: &str) -> anyhow::Result<f64> {
    let client = || -> anyhow::Result<()> {
        let mut connection = Client::open(format!("redis://{}", servers.address))?.get_connection()?;
        for _ in 0..OPERATIONS / 64 {
            let (mut pipeline, key) = (redis::pipe(), rand::random_range(0..10_000));
            match test {
                "get" => pipeline.get(key),
                "set" => pipeline.set(key, "x".repeat(100)).cmd("WAITAOF").arg(&[1, 1, 0]),
                _ => pipeline.incr(-1 - key, 1).cmd("WAITAOF").arg(&[1, 1, 0]),
            };
            pipeline.exec(&mut connection)?;
        }
        Ok(())
    };
    cost(&servers.processes(), OPERATIONS, || {
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..64).map(|_| scope.spawn(client)).collect();
            clients
                .into_iter()
                .try_for_each(|client| client.join().map_err(|_| anyhow::anyhow!("a client panicked"))?)
        })
    })
}
