//! Prints the measurements, worst first, and names the loads that exceed a limit.

use std::collections::BTreeSet;

use anyhow::ensure;
use xtask::run::markdown;

use super::definition::Scope;
use super::fixture::Size;
use super::measurement::{Measurement, Outcome};
use super::schedule::{Cache, Case};
use crate::bench::servers::Cluster;

/// The limit for the CPU time of a load on a part of a large value, relative to that on a small value.
const MAX_GROWTH: f64 = 3.0;
/// The limit for the CPU time of a load, relative to Valkey's.
const MAX_VALKEY_RATIO: f64 = 20.0;
/// The number of rows in the table for a server by which the main table is not sorted.
const WORST_ROWS: usize = 30;

/// A case and one of its ratios.
#[derive(Clone, Copy)]
struct Rating<'a> {
    measurement: &'a Measurement,
    ratio: f64,
}

/// The CPU time of a case at both sizes.
struct Growth<'a> {
    large: Rating<'a>,
    small_us: f64,
    large_us: f64,
}

/// The results of a run. Servers are identified by their index, and the first is this build.
pub(super) struct Report {
    servers: Vec<&'static str>,
    valkey: Option<usize>,
    /// The measurements, in descending order of this build's CPU time.
    measurements: Vec<Measurement>,
}

impl Report {
    pub(super) fn new(clusters: &[Cluster], mut measurements: Vec<Measurement>) -> Self {
        let cost = |measurement: &Measurement| cpu_us(measurement, 0).unwrap_or(0.0);
        measurements.sort_by(|one, other| cost(other).total_cmp(&cost(one)));
        Self {
            servers: clusters.iter().map(|cluster| cluster.name).collect(),
            valkey: clusters.iter().position(Cluster::is_valkey),
            measurements,
        }
    }

    /// Prints the longest tables first, so that the summary remains on the screen.
    pub(super) fn print(&self) {
        let references = 1..self.servers.len();
        let leading = self.valkey.unwrap_or(1);
        let mut all: Vec<&Measurement> = self.measurements.iter().collect();
        if references.contains(&leading) {
            let ratio = |measurement: &Measurement| measurement.ratio(leading).unwrap_or(0.0);
            all.sort_by(|one, other| ratio(other).total_cmp(&ratio(one)));
        }
        self.print_cases("All cases", &all);
        let growths = self.growths();
        print_growths(&growths);
        for server in references.clone().filter(|server| *server != leading) {
            let worst: Vec<_> =
                self.ratings(server).iter().take(WORST_ROWS).map(|rating| rating.measurement).collect();
            self.print_cases(&format!("Highest ratios to {}", self.servers[server]), &worst);
        }
        let large: Vec<Rating<'_>> = growths.iter().map(|growth| growth.large).collect();
        // Most uncached loads exceed a limit for the same reason, and would hide the others.
        for cache in [Cache::Cold, Cache::Warm] {
            let large = with_cache(&large, cache);
            print_excesses(cache, "their cost at the small size", MAX_GROWTH, &large);
            if let Some(valkey) = self.valkey {
                let ratings = with_cache(&self.ratings(valkey), cache);
                print_excesses(cache, "Valkey's cost", MAX_VALKEY_RATIO, &ratings);
            }
            for server in references.clone() {
                self.print_mean(server, cache);
            }
        }
        self.print_failures();
    }

    /// Fails if a load has failed on this build.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let failed = self
            .measurements
            .iter()
            .filter(|measurement| matches!(measurement.outcomes[0], Outcome::Failed(_)));
        let names: BTreeSet<String> = failed.map(|measurement| measurement.case.load.name()).collect();
        ensure!(names.is_empty(), "these loads failed: {}", Vec::from_iter(names).join(", "));
        Ok(())
    }

    /// Returns the ratios of this build to `server`, in descending order.
    fn ratings(&self, server: usize) -> Vec<Rating<'_>> {
        let all = self.measurements.iter();
        let mut ratings: Vec<Rating<'_>> = all
            .filter_map(|measurement| Some(Rating { measurement, ratio: measurement.ratio(server)? }))
            .collect();
        ratings.sort_by(|one, other| other.ratio.total_cmp(&one.ratio));
        ratings
    }

    /// Returns the growth of each case on a part of a value, in descending order.
    fn growths(&self) -> Vec<Growth<'_>> {
        let parts = |size: Size| {
            self.measurements.iter().filter(move |measurement| {
                measurement.case.load.scope == Scope::Part && measurement.case.keys.dataset.size == size
            })
        };
        let mut growths = Vec::new();
        for large in parts(Size::Large) {
            if let Some(small) =
                parts(Size::Small).find(|small| differ_only_in_size(&small.case, &large.case))
                && let (Some(small_us), Some(large_us)) = (cpu_us(small, 0), cpu_us(large, 0))
            {
                growths.push(Growth {
                    large: Rating { measurement: large, ratio: large_us / small_us },
                    small_us,
                    large_us,
                });
            }
        }
        growths.sort_by(|one, other| other.large.ratio.total_cmp(&one.large.ratio));
        growths
    }

    fn print_cases(&self, title: &str, measurements: &[&Measurement]) {
        let mut header = ["load", "size", "keys and clients", "p50 µs", "CPU µs"].map(str::to_owned).to_vec();
        for name in &self.servers[1..] {
            header.extend([format!("CPU µs, {name}"), format!("Gramme / {name}")]);
        }
        let mut table = markdown([]);
        table.set_header(header);
        for measurement in measurements {
            let case = &measurement.case;
            let mut row = vec![
                case.load.name(),
                case.keys.dataset.to_string(),
                case.conditions(),
                cell(measurement.median(0, |slice| slice.p50_us), 0),
                cell(cpu_us(measurement, 0), 1),
            ];
            for server in 1..self.servers.len() {
                row.extend([cell(cpu_us(measurement, server), 1), cell(measurement.ratio(server), 2)]);
            }
            table.add_row(row);
        }
        println!("## {title}\n\n{}\n", table.trim_fmt());
    }

    fn print_mean(&self, server: usize, cache: Cache) {
        let ratings = with_cache(&self.ratings(server), cache);
        if ratings.is_empty() {
            return;
        }
        let logarithms: f64 = ratings.iter().map(|rating| rating.ratio.ln()).sum();
        let mean = (logarithms / ratings.len() as f64).exp();
        println!(
            "Gramme / {}: geometric mean {mean:.2} of {} {cache} cases\n",
            self.servers[server],
            ratings.len()
        );
    }

    /// Prints one error for each server and load that has failed.
    fn print_failures(&self) {
        for (server, name) in self.servers.iter().enumerate() {
            let mut printed = BTreeSet::new();
            for Measurement { case, outcomes } in &self.measurements {
                if let Outcome::Failed(error) = &outcomes[server]
                    && printed.insert(case.load.name())
                {
                    println!("{name}: {case} failed: {error:#}");
                }
            }
        }
    }
}

fn cpu_us(measurement: &Measurement, server: usize) -> Option<f64> {
    measurement.median(server, |slice| slice.cpu_us)
}

fn with_cache<'a>(ratings: &[Rating<'a>], cache: Cache) -> Vec<Rating<'a>> {
    ratings.iter().copied().filter(|rating| rating.measurement.case.cache == cache).collect()
}

fn cell(value: Option<f64>, decimals: usize) -> String {
    value.map_or_else(|| "-".to_owned(), |value| format!("{value:.decimals$}"))
}

fn differ_only_in_size(one: &Case, other: &Case) -> bool {
    std::ptr::eq(one.load, other.load) && one.cache == other.cache && one.placement == other.placement
}

fn print_growths(growths: &[Growth<'_>]) {
    let mut table = markdown([
        "load",
        "large size",
        "keys and clients",
        "CPU µs, small",
        "CPU µs, large",
        "large / small",
    ]);
    for Growth { large: Rating { measurement, ratio }, small_us, large_us } in growths {
        let case = &measurement.case;
        table.add_row([
            case.load.name(),
            case.keys.dataset.to_string(),
            case.conditions(),
            format!("{small_us:.1}"),
            format!("{large_us:.1}"),
            format!("{ratio:.2}"),
        ]);
    }
    println!("## Loads on a part of a value\n\n{}\n", table.trim_fmt());
}

/// Prints the worst case of each load whose ratio exceeds `limit`. `ratings` must be in descending order.
fn print_excesses(cache: Cache, baseline: &str, limit: f64, ratings: &[Rating<'_>]) {
    if ratings.is_empty() {
        return;
    }
    println!("## Loads on {cache} keys above {limit} times {baseline}\n");
    let mut printed = BTreeSet::new();
    for Rating { measurement, ratio } in ratings {
        if *ratio > limit && printed.insert(measurement.case.load.name()) {
            println!("- {ratio:.1}: {}", measurement.case);
        }
    }
    println!("{}", if printed.is_empty() { "None.\n" } else { "" });
}
