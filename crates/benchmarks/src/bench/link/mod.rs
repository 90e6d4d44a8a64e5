//! Measures the bytes that each kind of write puts on the link between two sites, beside Valkey's replication stream.

mod loads;

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use gramme_testkit::proxy::{Link, LinkConditions};
use gramme_testkit::redis::{RawClient, concurrently};
use gramme_testkit::{TestCluster, wait_up_to};
use rustix::process::Signal;
use xtask::run::{markdown, text};

use self::loads::{DELETES, KEYS, LOADS, Load};
use super::common::{total_cpu_time, wait_until_idle};
use super::servers::{RedisServers, WORKER_THREADS};

const LAYOUT: &str = r#"
    sites = { north = { replicas = 2 }, south = { replicas = 2 } }
    members = { n1 = { site = "north" }, n2 = { site = "north" }, n3 = { site = "south" }, n4 = { site = "south" } }
"#;
/// Half of the round trip.
const LATENCY: Duration = Duration::from_millis(40);
const WRITES_PER_SECOND: u32 = 1_000;
const DELETES_PER_SECOND: u32 = 10;
const CLIENTS: usize = 16;
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);
/// The interval at which the other site is read until it has a write.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Debug, clap::Args)]
pub(super) struct Options {
    /// Also measure the replication stream of this `valkey-server`
    #[arg(long, value_name = "PROGRAM")]
    valkey: Option<PathBuf>,
    /// Duration of each load
    #[arg(long, default_value = "20")]
    seconds: NonZeroU32,
    /// Measure only the commands whose name contains this text, and neither the delay nor the background traffic
    #[arg(long)]
    only: Option<String>,
}

/// The totals of one load, until the other site has all of its writes.
struct Traffic {
    commands: u32,
    bytes: u64,
    cpu_time: Duration,
}

pub(super) fn run(gramme: &Path, options: &Options) -> anyhow::Result<()> {
    let duration = Duration::from_secs(options.seconds.get().into());
    let is_selected = |load: &&Load| options.only.as_ref().is_none_or(|only| load.name.contains(only));
    let loads: Vec<_> = LOADS.iter().filter(is_selected).collect();
    ensure!(!loads.is_empty(), "--only matches no command; an example of a name is \"{}\"", LOADS[0].name);
    let mut table = markdown(["command", "Gramme bytes", "Valkey bytes", "commands/s", "Gramme CPU µs"]);
    for load in loads {
        eprintln!("{}", load.name);
        let Traffic { commands, bytes, cpu_time } =
            Sites::start(gramme)?.measure(load, WRITES_PER_SECOND, duration)?;
        let valkey =
            options.valkey.as_deref().map(|valkey| stream_bytes(valkey, load, duration)).transpose()?;
        table.add_row([
            load.name.to_owned(),
            (bytes / u64::from(commands)).to_string(),
            valkey.map(|bytes| bytes.to_string()).unwrap_or_default(),
            (commands / options.seconds).to_string(),
            (cpu_time / commands).as_micros().to_string(),
        ]);
    }
    println!("{}", table.trim_fmt());
    if options.only.is_none() {
        let delay = Sites::start(gramme)?.delay_p99(duration)?;
        println!("\nA write is visible at the other site within {} ms at p99.", delay.as_millis());
        let Traffic { commands, bytes, .. } =
            Sites::start(gramme)?.measure(&DELETES, DELETES_PER_SECOND, 3 * duration)?;
        let rate = bytes * u64::from(DELETES_PER_SECOND) / u64::from(commands) / 1_000;
        println!("With {DELETES_PER_SECOND} deletes per second, the link carries {rate} kB/s.");
    }
    Ok(())
}

/// Two sites of two nodes, of which the north has the clients.
struct Sites {
    cluster: TestCluster,
    links: [Link; 2],
}

impl Sites {
    fn start(gramme: &Path) -> anyhow::Result<Self> {
        let builder = TestCluster::builder(4).binary(gramme).plaintext().proxy().layout(LAYOUT.to_owned());
        let mut cluster = builder.setting("worker_threads", WORKER_THREADS.get().unwrap_or(&1)).start()?;
        let conditions = LinkConditions { latency: LATENCY, loss: 0, bytes_per_second: None };
        let links =
            [(0..2, 2..4), (2..4, 0..2)].map(|(from, to)| cluster.proxy().add_link(from, to, conditions));
        // The earlier connections have adapted to the round trip and the packet size of the loopback interface.
        for at in 2..4 {
            cluster.stop(at, Signal::TERM)?;
            cluster.restart(at)?;
        }
        cluster.admin(0, &["status", "--wait"])?;
        Ok(Self { cluster, links })
    }

    fn north(&self) -> [&str; 2] {
        [0, 1].map(|at| self.cluster.redis(at).address.as_str())
    }

    fn measure(&self, load: &Load, rate: u32, duration: Duration) -> anyhow::Result<Traffic> {
        let processes: Vec<_> = (0..self.cluster.nodes()).map(|at| self.cluster.node_pid(at)).collect();
        let carried = || self.links.iter().map(Link::carried_bytes).sum::<u64>();
        populate(&self.north(), load)?;
        self.catch_up()?;
        wait_until_idle(&processes)?;
        let (bytes_before, cpu_time_before) = (carried(), total_cpu_time(&processes)?);
        let commands = send(&self.north(), load, rate, duration)?;
        self.catch_up()?;
        Ok(Traffic {
            commands,
            bytes: carried() - bytes_before,
            cpu_time: total_cpu_time(&processes)? - cpu_time_before,
        })
    }

    /// Waits until the south reports that it has all writes so far.
    fn catch_up(&self) -> anyhow::Result<()> {
        let started_at = Instant::now();
        wait_up_to(CATCH_UP_TIMEOUT, "the other site catches up", || {
            let waited = started_at.elapsed().as_secs_f64();
            self.cluster
                .http(2)
                .metric("gramme_site_lag_seconds{site=\"north\"}")
                .is_ok_and(|lag| lag < waited)
        })
    }

    /// Returns the 99th percentile of the time from a write's reply until the other site returns it, under the first load.
    fn delay_p99(&self, duration: Duration) -> anyhow::Result<Duration> {
        let mut writer = RawClient::connect(self.north()[0])?;
        let mut reader = RawClient::connect(self.cluster.redis(2))?;
        let is_running = AtomicBool::new(true);
        std::thread::scope(|scope| {
            let load = scope.spawn(|| {
                let sent = send(&self.north(), &LOADS[0], WRITES_PER_SECOND, duration);
                is_running.store(false, Ordering::Relaxed);
                sent
            });
            let mut delays = Vec::new();
            while is_running.load(Ordering::Relaxed) {
                let key = format!("probe:{}", delays.len());
                writer.expect(&format!("SET {key} 1"), "+OK|")?;
                let written_at = Instant::now();
                while reader.query(&format!("EXISTS {key}"))? != ":1|" {
                    ensure!(written_at.elapsed() < CATCH_UP_TIMEOUT, "{key} has not reached the other site");
                    sleep(POLL_INTERVAL);
                }
                delays.push(written_at.elapsed());
            }
            load.join().map_err(|_| anyhow!("the load has panicked"))??;
            delays.sort_unstable();
            delays.get(delays.len() * 99 / 100).copied().context("the load has ended before the first write")
        })
    }
}

/// Returns the bytes per command in the replication stream of a new primary. They do not include packet headers.
fn stream_bytes(valkey: &Path, load: &Load, duration: Duration) -> anyhow::Result<u64> {
    let servers = RedisServers::start(text(valkey)?, 1, true)?;
    let servers = servers.with_context(|| format!("cannot run {}", valkey.display()))?;
    let offset = || -> anyhow::Result<u64> {
        let info = RawClient::connect(&servers.address)?.strings("INFO replication")?.concat();
        let offset = info.lines().find_map(|line| line.strip_prefix("master_repl_offset:"));
        Ok(offset.context("INFO has no replication offset")?.parse()?)
    };
    populate(&[&servers.address], load)?;
    let before = offset()?;
    let commands = send(&[&servers.address], load, WRITES_PER_SECOND, duration)?;
    Ok((offset()? - before) / u64::from(commands))
}

fn connect(addresses: &[&str]) -> anyhow::Result<Vec<RawClient>> {
    addresses.iter().cycle().take(CLIENTS).map(|address| RawClient::connect(*address)).collect()
}

fn populate(addresses: &[&str], load: &Load) -> anyhow::Result<()> {
    let Some(create) = load.create else { return Ok(()) };
    concurrently(connect(addresses)?.iter_mut().enumerate(), |(first, client)| {
        (first..KEYS).step_by(CLIENTS).try_for_each(|key| create(key).run(client))
    })
    .map(drop)
}

/// Sends commands at random times, as independent users would, but at most `rate` per second on average. Returns their number.
fn send(addresses: &[&str], load: &Load, rate: u32, duration: Duration) -> anyhow::Result<u32> {
    let started_at = Instant::now();
    let counts = concurrently(&mut connect(addresses)?, |client| {
        let mut due = Duration::ZERO;
        let mut count = 0;
        loop {
            due += Duration::from_secs_f64(
                -(1.0 - rand::random::<f64>()).ln() * CLIENTS as f64 / f64::from(rate),
            );
            if due.max(started_at.elapsed()) >= duration {
                return Ok(count);
            }
            sleep(due.saturating_sub(started_at.elapsed()));
            (load.command)(rand::random_range(0..KEYS)).run(client)?;
            count += 1;
        }
    })?;
    Ok(counts.into_iter().sum::<u32>().max(1))
}
