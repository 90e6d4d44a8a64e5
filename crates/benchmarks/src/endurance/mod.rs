//! `cargo xtask endurance`: runs the deployment of the production guide under a constant load, through the documented
//! operations, single failures and a year of clock time.
//!
//! The load is open: each operation is due at a time that does not depend on earlier replies, and its latency counts from
//! then. Its rate is a third of the capacity, which the test measures first. The events take up to three quarters of the run.
//! The rest has none, and shows whether the nodes' use of resources levels off. At the end, every key is read.
//!
//! [`sites`] has the events of a run with two sites.

mod application;
mod connections;
mod events;
mod host;
mod record;
mod report;
mod sites;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use clap::ValueEnum;
use gramme_testkit::TestCluster;
use gramme_testkit::disk_faults::{SWITCH_ENV, Shim};
use gramme_testkit::programs::text;
use gramme_testkit::redis::concurrently;
use parking_lot::Mutex;
use xtask::cluster::previous_binary;
use xtask::run::{cargo, target};

use self::application::{Application, Client, PROFILE_BYTES, Subscriber, Watcher};
use self::connections::Failure;
use self::events::{Event, Operator, STEP_TIMEOUT};
use self::host::{Host, MONOTONIC_ENV};
use self::record::{Backlog, NO_EVENT, Recorder, SAMPLE_INTERVAL, Tolerance};
use self::sites::{SiteEvent, Sites};
use crate::bench::common::wait_until_idle_within;

/// The name of the binary with which two sites begin.
const PREVIOUS_BINARY: &str = "gramme-previous";
const CLIENTS: usize = 32;
/// The number of subscribers, of watchers, and with two sites, of the clients that use locks.
const LISTENERS: usize = 3;
const MEMORY_MIB: u64 = 512;
/// The time for which the clients run without pauses, first to warm up and then to measure the capacity. With the default
/// size of the data, the collection of the load's garbage starts after a minute, and reaches its full rate within this time.
const CALIBRATION_TIME: Duration = Duration::from_secs(90);
/// The minimum time between events.
const MIN_PAUSE: Duration = Duration::from_secs(15);
/// The time after an event in which the requests that it has affected can still fail.
const AFTERMATH: Duration = Duration::from_secs(7);
/// The pause of a subscriber or watcher after a failure.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Duration of the load. It is longer if the events need more than three quarters of this time
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..10_000))]
    minutes: u64,
    /// Size of the data on each node, in MB
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(100..1_000_000))]
    megabytes: u64,
    /// Number of sites. With 2, the events are failures of the link between them and of a whole site
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2), conflicts_with = "only")]
    sites: u8,
    /// Run only these events, in this order
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Event>,
    /// With two sites, run only these events after the upgrade
    #[arg(long, value_enum, value_delimiter = ',', requires = "sites")]
    site_events: Vec<SiteEvent>,
    /// With two sites, the commit or binary that runs first, and is upgraded under load
    #[arg(long, default_value = "79679427", value_name = "COMMIT|BINARY")]
    upgrade_from: String,
    /// Run this dynamically linked `gramme` binary instead of building one
    #[arg(long)]
    binary: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let (Some(host), Some(binary)) = (Host::current()?, &args.binary) else { return prepare(args) };
    let directory = host.library.parent().context("the library has no directory")?.to_owned();
    let application =
        Application::new(args.megabytes as usize * 1_000_000 / PROFILE_BYTES / CLIENTS, args.sites);
    let recorder = Recorder::default();
    let shim = Shim::build()?;
    let first_binary =
        if application.has_two_sites() { directory.join(PREVIOUS_BINARY) } else { binary.clone() };
    let cluster = start_cluster(&first_binary, args.sites, &directory, &host, &shim)?;
    let disk_bytes = 2_500_000 * args.megabytes + (1 << 30);
    let application = &application;
    let recorder = &recorder;
    let secret = String::new();
    let mut operator = Operator { cluster, application, recorder, host, shim, directory, secret, disk_bytes };
    operator.secret = operator.gramme("user add app --role write")?;
    operator.gramme("props --type redis 0 strict_keys=lock:*")?;
    operator.gramme("index create orders by-status --field customer --field status")?;
    operator.deploy();

    println!("writing {} MB to each node in {}", args.megabytes, operator.directory.display());
    let mut clients: Vec<_> = (0..CLIENTS).map(|id| Client::new(application, id)).collect();
    concurrently(&mut clients, |client| Ok(client.fill()?)).context("cannot write the initial data")?;
    // At the rate of the load, it would take hours to create so much garbage that the nodes must free some.
    if !application.has_two_sites() {
        println!("overwriting the data");
        concurrently(&mut clients, |client| Ok(client.overwrite()?))
            .context("cannot overwrite the initial data")?;
    }
    operator.wait_until_healthy()?;
    // Compactions continue for minutes after the initial data was written, and would halve the measured capacity.
    let nodes: Vec<u32> = (0..operator.cluster.nodes()).map(|at| operator.cluster.node_pid(at)).collect();
    wait_until_idle_within(&nodes, STEP_TIMEOUT)?;
    let links = application.has_two_sites().then(|| sites::connect(&operator.cluster));
    // With two sites, a longer overload could leave a backlog on the link for the first event.
    if !application.has_two_sites() {
        let rate = measure_capacity(&mut clients).context("cannot warm up")?;
        println!("{rate:.0} operations per second during the warm-up");
    }
    let capacity = measure_capacity(&mut clients).context("cannot measure the capacity")?;
    // The backlog of that overload is not part of the run. The nodes may close idle connections meanwhile.
    wait_until_idle_within(&nodes, CALIBRATION_TIME)?;
    operator.deploy();
    let rate = capacity / 3.0;
    let version = xtask::run::output(&text(binary), &["--version"])?.trim().to_owned();
    let title = format!(
        "{version}, {} MB per node, {rate:.0} operations per second, of a capacity of {capacity:.0}.",
        args.megabytes
    );
    println!("{title}");

    let directory = operator.directory.clone();
    let clients: Vec<_> = clients.into_iter().map(Mutex::new).collect();
    under_load(application, recorder, &directory, &clients, rate, || match links {
        Some(links) => {
            Sites { operator: &mut operator, clients: &clients, links, binary, expected_waits: Vec::new() }
                .run(&args.site_events, Duration::from_secs(60 * args.minutes))
        }
        None => run_events(args, &mut operator),
    });
    let report = || -> anyhow::Result<bool> {
        let record = recorder.lock();
        let problems = report::problems(&record, MEMORY_MIB << 20);
        let list: String = problems.iter().map(|problem| format!("\nFAILED: {problem}\n")).collect();
        let mut sections = vec![title.clone(), report::table(&record)];
        sections.extend(application.has_two_sites().then(|| report::replication(&record)));
        sections.push(report::resources(&record));
        let summary = format!("{}\n{list}", sections.join("\n\n"));
        println!("{summary}");
        fs::write(directory.join("endurance.md"), summary)?;
        Ok(problems.is_empty())
    };
    // The final read takes minutes, and may be interrupted.
    report()?;
    let chart = report::chart(&recorder.lock(), &directory.join("endurance.svg"));
    if application.has_two_sites() {
        sites::catch_up(&operator.cluster)?;
    }
    println!("reading all keys");
    if let Err(error) = concurrently(&clients, |client| Ok(client.lock().verify()?)) {
        recorder.fail(error.context("the final read has failed"));
    }
    ensure!(report()?, "the run has the problems above; the nodes' logs are in {}", directory.display());
    chart?;
    println!("the endurance test passed");
    Ok(())
}

/// Rejects an order of events that would fail only after the data has been written.
fn check_order(events: &[Event]) -> anyhow::Result<()> {
    let name = |event: Event| event.to_possible_value().map(|value| value.get_name().to_owned());
    for (at, event) in events.iter().enumerate() {
        if let Some(needed) = event.prerequisite().filter(|needed| !events[..at].contains(needed))
            && let (Some(needed), Some(event)) = (name(needed), name(*event))
        {
            bail!("--only must list {needed} before {event}");
        }
    }
    Ok(())
}

/// Builds the binary, empties the directory, and runs the test in the environment of a [`Host`].
fn prepare(args: &Args) -> anyhow::Result<()> {
    check_order(&args.only)?;
    let directory = target().join("endurance");
    if directory.exists() {
        fs::remove_dir_all(&directory)
            .with_context(|| format!("cannot empty {}; remove it as root", text(&directory)))?;
    }
    fs::create_dir_all(&directory)?;
    let mut arguments: Vec<String> = std::env::args().skip(1).collect();
    if args.binary.is_none() {
        // These assertions enable the test-only next version. The crate is not on the path of a request.
        let config = "profile.dist.package.gramme-config.debug-assertions=true";
        cargo(&[
            "build",
            "--locked",
            "--profile",
            "dist",
            "--config",
            config,
            "--package",
            "gramme-node",
            "--bin",
            "gramme",
        ])?;
        // Another build may replace the file during the run.
        fs::copy(target().join("dist/gramme"), directory.join("gramme"))?;
        arguments.extend(["--binary".to_owned(), text(&directory.join("gramme"))]);
    }
    if args.sites == 2 {
        fs::copy(previous_binary(&args.upgrade_from, true)?, directory.join(PREVIOUS_BINARY))?;
    }
    match Host::enter(&directory, &arguments)? {}
}

fn start_cluster(
    binary: &Path,
    sites: u8,
    directory: &Path,
    host: &Host,
    shim: &Shim,
) -> anyhow::Result<TestCluster> {
    let threads = (std::thread::available_parallelism()?.get() / 3).max(1);
    let builder = match sites {
        // The library for disk faults adds several system calls to each read, and only these events need it.
        1 => TestCluster::builder(3)
            .zones(&["a", "b", "c"])
            .variable("LD_PRELOAD", &format!("{} {}", text(&host.library), text(&shim.library)))
            .variable(SWITCH_ENV, &text(&shim.switch))
            .variable(MONOTONIC_ENV, "1"),
        _ => sites::builder()?,
    };
    builder
        .binary(binary)
        .directory(directory)
        .setting("max_memory_mib", MEMORY_MIB)
        .setting("worker_threads", threads)
        .start()
}

/// Returns the number of operations per second that the clients complete without pauses.
fn measure_capacity(clients: &mut [Client<'_>]) -> anyhow::Result<f64> {
    let started_at = Instant::now();
    let count = AtomicU64::new(0);
    concurrently(clients, |client| {
        while started_at.elapsed() < CALIBRATION_TIME {
            match client.step() {
                Ok(()) => drop(count.fetch_add(1, Ordering::Relaxed)),
                Err(failure @ Failure::Wrong(_)) => return Err(failure.into()),
                Err(failure) => println!("{failure}"),
            }
        }
        Ok(())
    })?;
    Ok(count.into_inner() as f64 / started_at.elapsed().as_secs_f64())
}

/// Runs `body` while the clients run `rate` operations per second, and the nodes are sampled. Records its error.
fn under_load(
    application: &Application,
    recorder: &Recorder,
    directory: &Path,
    clients: &[Mutex<Client<'_>>],
    rate: f64,
    body: impl FnOnce() -> anyhow::Result<()>,
) {
    let stop = AtomicBool::new(false);
    let is_running = || !stop.load(Ordering::Relaxed);
    // Returns nothing while the site of the client `number` is down.
    let at_site = |number: usize, step: &mut dyn FnMut() -> Result<(), Failure>| {
        let is_up = || application.sites[application.site_of(number)].is_running.load(Ordering::SeqCst);
        is_up().then(|| step().map_err(|failure| if is_up() { failure } else { failure.remote() }))
    };
    let of_subscriber =
        |failure: Failure| if application.has_two_sites() { failure.of_subscriber() } else { failure };
    let listen = |number: usize, step: &mut dyn FnMut() -> Result<(), Failure>| {
        while is_running() {
            match at_site(number, step) {
                Some(Ok(())) => continue,
                // Nothing is published after the end.
                Some(failed) if is_running() => recorder.record(None, &failed),
                Some(_) | None => {}
            }
            sleep(RECONNECT_DELAY);
        }
    };
    recorder.begin(NO_EVENT, Tolerance::Nothing);
    std::thread::scope(|scope| {
        for (number, client) in clients.iter().enumerate() {
            scope.spawn(move || {
                let mut due = Instant::now();
                let mut backlog = Backlog::default();
                while is_running() {
                    // The intervals of a Poisson process.
                    due +=
                        Duration::from_secs_f64(-(1.0 - rand::random::<f64>()).ln() * CLIENTS as f64 / rate);
                    sleep(due.saturating_duration_since(Instant::now()));
                    // An event locks the client to pause it.
                    if let Some(result) =
                        client.try_lock().and_then(|mut client| at_site(number, &mut || client.step()))
                    {
                        recorder.record(Some(due.elapsed()), &result);
                    }
                    recorder.record_backlog(backlog.update(due, Instant::now()));
                }
            });
        }
        for number in 0..LISTENERS {
            let mut subscriber = Subscriber::new(application, number);
            let mut watcher = Watcher::new(application, number);
            scope.spawn(move || listen(number, &mut || subscriber.step().map_err(of_subscriber)));
            scope.spawn(move || listen(number, &mut || watcher.step()));
            if application.has_two_sites() {
                let mut client = Client::new(application, CLIENTS + number);
                scope.spawn(move || {
                    listen(CLIENTS + number, &mut || {
                        sleep(RECONNECT_DELAY);
                        client.step_locks().map_err(Failure::remote)
                    });
                });
            }
        }
        scope.spawn(|| {
            let mut due = Instant::now();
            while is_running() {
                due += SAMPLE_INTERVAL;
                sleep(due.saturating_duration_since(Instant::now()));
                recorder.sample(directory);
            }
        });
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(body));
        stop.store(true, Ordering::Relaxed);
        if let Err(error) = result.unwrap_or_else(|_| Err(anyhow!("an event has panicked"))) {
            recorder.fail(error);
        }
    });
}

fn run_events(args: &Args, operator: &mut Operator<'_>) -> anyhow::Result<()> {
    let events = if args.only.is_empty() { Event::value_variants() } else { &args.only };
    let duration = Duration::from_secs(60 * args.minutes);
    let recorder = operator.recorder;
    let until = |time: Duration| time.saturating_sub(recorder.lock().elapsed());
    for (number, event) in (0..).zip(events) {
        sleep(until(duration * 3 / 4 * number / events.len() as u32).max(MIN_PAUSE));
        let (name, tolerance) = event.describe();
        recorder.begin(name, tolerance);
        if let Err(error) = operator.run(*event) {
            recorder.fail(error.context(format!("the event \"{name}\" has failed")));
            operator.recover().context("the cluster is not healthy, so the remaining events did not run")?;
        }
        sleep(AFTERMATH);
        recorder.begin(NO_EVENT, Tolerance::Nothing);
    }
    sleep(until(duration).max(duration / 4));
    operator.wait_until_healthy()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_requires_earlier_prerequisite() {
        let error = check_order(&[Event::FullDisk, Event::LostDisk]).expect_err("the order is wrong");
        assert_eq!(error.to_string(), "--only must list lost-disk before full-disk");
        check_order(Event::value_variants()).expect("the default order is valid");
    }
}
