//! Measures the CPU time of every Redis command, and of the operations of HTTP, the Rust client and the CLI.
//!
//! A *load* repeats one request on the keys of a *fixture*. A *case* is a load with a size, a cache state and a placement of
//! its clients. The servers take turns in *slices* of a case, because the speed of a shared machine varies.

mod check;
mod clients;
mod cpu;
mod definition;
mod fixture;
mod http;
mod loads;
mod measurement;
mod native;
mod operation;
mod report;
mod runner;
mod schedule;

use std::num::NonZeroUsize;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;

use self::definition::Load;
use self::measurement::Measurement;
use self::report::Report;
use self::schedule::{Case, Form, Schedule, Stage};
use super::common::{wait_for_quorum_reads, wait_until_idle_within};
use super::servers::{Cluster, Comparison};

const NODES: usize = 3;
/// The longest wait for the checkpoints and compactions that follow the creation of keys.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    comparison: Comparison,
    /// Run only the loads whose name contains one of these words or phrases, such as "zrank,pipeline,http get"
    #[arg(long, value_name = "WORDS", value_delimiter = ',')]
    only: Vec<String>,
    /// Measure only cached keys and one placement of the clients, in fewer and shorter slices
    #[arg(long)]
    short: bool,
    /// Measure nothing, but check that every supported command has a load, and that every load works
    #[arg(long, conflicts_with_all = ["short", "rounds"])]
    check: bool,
    /// Number of slices of each case, after one for warm-up (default: 3, or 1 with --short)
    #[arg(long)]
    rounds: Option<NonZeroUsize>,
}

pub(super) fn run(gramme: &Path, options: &Options) -> anyhow::Result<()> {
    let is_selected =
        |load: &&Load| options.only.is_empty() || options.only.iter().any(|words| load.has_in_name(words));
    let loads: Vec<&'static Load> = loads::all().filter(is_selected).collect();
    ensure!(!loads.is_empty(), "--only matches no load; examples of names are \"HGET\" and \"HTTP GET\"");
    let programs = options.comparison.programs(gramme);
    if options.check {
        return check::run(&programs[0].start(NODES)?, &loads);
    }
    let schedule = Schedule::new(if options.short { Form::Short } else { Form::Full }, options.rounds);
    let mut clusters = Vec::new();
    for program in programs {
        eprintln!("starting {}", program.name);
        // A rewrite would compete with the loads, and its CPU time would not be counted.
        clusters.push(program.without_log_rewrites().unwrap_or(program).start(NODES)?);
    }
    wait_for_quorum_reads();
    let mut measurements = Vec::new();
    for stage in schedule.stages(&loads) {
        measurements.extend(run_stage(&mut clusters, &stage, schedule)?);
    }
    let report = Report::new(&clusters, measurements);
    report.print();
    report.check()
}

fn run_stage(
    clusters: &mut [Cluster],
    stage: &Stage,
    schedule: Schedule,
) -> anyhow::Result<Vec<Measurement>> {
    for cluster in &*clusters {
        eprintln!("{}: creating keys", cluster.name);
        runner::prepare(cluster, stage)?;
    }
    let processes: Vec<u32> = clusters.iter().flat_map(Cluster::process_ids).collect();
    wait_until_idle_within(&processes, IDLE_TIMEOUT)?;
    let mut measurements = measure_all(clusters, &stage.cached, schedule)?;
    for (at, cases) in stage.uncached.iter().enumerate() {
        eprintln!("restart {} of {}", at + 1, stage.uncached.len());
        clusters.iter_mut().try_for_each(Cluster::restart_gramme)?;
        wait_for_quorum_reads();
        measurements.extend(measure_all(clusters, cases, schedule)?);
    }
    Ok(measurements)
}

fn measure_all(clusters: &[Cluster], cases: &[Case], schedule: Schedule) -> anyhow::Result<Vec<Measurement>> {
    let measure = |case: &Case| {
        eprintln!("{case}");
        Measurement::take(clusters, *case, schedule)
    };
    cases.iter().map(measure).collect()
}
