//! Measures one case on all servers.

use std::time::Duration;

use anyhow::Context;

use super::cpu::CpuMeter;
use super::runner::{Runner, can_run, repair};
use super::schedule::{Case, Schedule};
use crate::bench::common::{median, take_turns};
use crate::bench::servers::Cluster;

/// The cost of a request in one slice.
#[derive(Clone, Copy)]
pub(super) struct Slice {
    /// The CPU time of all server processes.
    pub(super) cpu_us: f64,
    pub(super) p50_us: f64,
}

/// The result of a case on one server.
pub(super) enum Outcome {
    /// One slice for each round.
    Measured(Vec<Slice>),
    Failed(anyhow::Error),
    /// The server lacks the interface.
    Skipped,
}

/// The results of a case. Servers are identified by their index, and the first is this build.
pub(super) struct Measurement {
    pub(super) case: Case,
    pub(super) outcomes: Vec<Outcome>,
}

impl Measurement {
    /// Runs `case`. The failure of a request is an outcome, because other builds and servers lack some commands.
    pub(super) fn take(clusters: &[Cluster], case: Case, schedule: Schedule) -> anyhow::Result<Self> {
        let mut contenders = Vec::new();
        for (cluster, meter) in clusters.iter().zip(CpuMeter::calibrate(clusters)?) {
            contenders.push(match can_run(cluster, &case).then(|| Runner::connect(cluster, case)) {
                Some(Ok(runner)) => Contender::Running(Box::new(runner), meter),
                Some(Err(error)) => Contender::Stopped(Outcome::Failed(error)),
                None => Contender::Stopped(Outcome::Skipped),
            });
        }
        let slices =
            take_turns(
                &mut contenders,
                schedule.rounds,
                |contender| Ok(contender.take_turn(schedule.slice)),
            )?;
        let mut outcomes = Vec::new();
        for ((cluster, contender), slices) in clusters.iter().zip(contenders).zip(slices) {
            let outcome = match contender {
                Contender::Running(..) => Outcome::Measured(slices.into_iter().flatten().collect()),
                Contender::Stopped(outcome) => outcome,
            };
            if let Outcome::Failed(error) = &outcome {
                eprintln!("{}: {case} failed: {error:#}", cluster.name);
                repair(cluster, &case).with_context(|| format!("cannot restore the keys of {case}"))?;
            }
            outcomes.push(outcome);
        }
        Ok(Self { case, outcomes })
    }

    fn slices(&self, server: usize) -> Option<&[Slice]> {
        match &self.outcomes[server] {
            Outcome::Measured(slices) => Some(slices.as_slice()),
            Outcome::Failed(_) | Outcome::Skipped => None,
        }
    }

    /// Returns the median of `metric` over the rounds, or `None` if the server was not measured.
    pub(super) fn median(&self, server: usize, metric: fn(&Slice) -> f64) -> Option<f64> {
        Some(median(self.slices(server)?.iter().map(metric).collect()))
    }

    /// Returns the median ratio of this build's CPU time to that of `server` in the same round.
    pub(super) fn ratio(&self, server: usize) -> Option<f64> {
        let rounds = self.slices(0)?.iter().zip(self.slices(server)?);
        Some(median(rounds.map(|(own, other)| own.cpu_us / other.cpu_us).collect()))
    }
}

/// One server during a case.
enum Contender<'a> {
    Running(Box<Runner<'a>>, CpuMeter<'a>),
    Stopped(Outcome),
}

impl Contender<'_> {
    /// Runs one slice. Returns `None` if the server has stopped, or stops now because of an error.
    fn take_turn(&mut self, duration: Duration) -> Option<Slice> {
        let Self::Running(runner, meter) = self else { return None };
        match run_slice(runner, meter, duration) {
            Ok(slice) => Some(slice),
            Err(error) => {
                *self = Self::Stopped(Outcome::Failed(error));
                None
            }
        }
    }
}

fn run_slice(runner: &mut Runner<'_>, meter: &CpuMeter<'_>, duration: Duration) -> anyhow::Result<Slice> {
    let (sent, cpu_time) = meter.measure(|| runner.send(duration))?;
    runner.restore(&sent)?;
    let micros = |time: &Duration| time.as_secs_f64() * 1e6;
    Ok(Slice {
        cpu_us: micros(&cpu_time) / sent.latencies.len() as f64,
        p50_us: median(sent.latencies.iter().map(micros).collect()),
    })
}
