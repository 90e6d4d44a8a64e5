//! Compares two builds. The speed of a shared machine changes from second to second, so their loads take turns many times a second.
//!
//! This build's `gramme bench` loads both, since another version's may do different work under the same name. A build from before
//! a change of the native protocol must be loaded by its own.

use std::path::Path;
use std::process::Child;
use std::time::Duration;

use anyhow::ensure;
use rustix::process::Signal;

use super::common::{Measured, Rows, median};
use crate::cluster::dev::{Dev, memory_of, send};
use crate::run::markdown;

/// How long one load runs while the other is paused.
const TURN: Duration = Duration::from_millis(100);
/// When a node has done what its start leaves to do.
const SETTLED: Duration = Duration::from_secs(5);
/// What is compared, and its name in `gramme bench`.
const FIGURES: [(&str, &str); 2] = [("CPU µs/op", "server_cpu_us_per_operation"), ("p50 µs", "p50_us")];

pub(super) fn run(
    ours: &Path,
    theirs: &Path,
    own_load: bool,
    rounds: usize,
    wanted: &Rows,
) -> anyhow::Result<()> {
    ensure!(rounds > 0, "--rounds: at least one");
    let rows = wanted.rows()?;
    // Both clusters run all the time: an idle one takes almost nothing from the other.
    let clusters = [Dev::found(ours, 3)?, Dev::found(theirs, 3)?];
    let mut table = markdown(["row", "figure", "this build", "the other", "ratio", "least", "greatest"]);
    let mut add = |row: &str, figure: &str, pairs: Vec<[f64; 2]>| {
        let of = |part: fn([f64; 2]) -> f64| pairs.iter().copied().map(part);
        let ratios = of(|[ours, theirs]| ours / theirs);
        let (least, greatest) = (ratios.clone().fold(f64::MAX, f64::min), ratios.clone().fold(0.0, f64::max));
        let both =
            [of(|pair| pair[0]), of(|pair| pair[1])].map(|all| format!("{:.0}", median(all.collect())));
        let ratios = [median(ratios.collect()), least, greatest].map(|ratio| format!("{ratio:.2}"));
        table.add_row([row.to_owned(), figure.to_owned()].into_iter().chain(both).chain(ratios));
    };
    std::thread::sleep(SETTLED);
    let megabytes =
        |cluster: usize, node| anyhow::Ok(memory_of(clusters[cluster].node_pid(node))? as f64 / 1e6);
    let memory = (0..3).map(|node| Ok([megabytes(0, node)?, megabytes(1, node)?]));
    add("an idle node", "MB of memory", memory.collect::<anyhow::Result<_>>()?);
    for row in rows {
        let mut runs = Vec::new();
        for _ in 0..rounds {
            let other = row.begin(if own_load { theirs } else { ours }, &clusters[1], wanted.seconds)?;
            runs.push(take_turns([row.begin(ours, &clusters[0], wanted.seconds)?, other])?);
        }
        for (figure, name) in FIGURES {
            let pair =
                |[ours, theirs]: &[Measured; 2]| anyhow::Ok([ours.figure(name)?, theirs.figure(name)?]);
            add(&row.name(), figure, runs.iter().map(pair).collect::<Result<_, _>>()?);
        }
    }
    println!("{}", table.trim_fmt());
    Ok(())
}

fn take_turns(mut loads: [Child; 2]) -> anyhow::Result<[Measured; 2]> {
    let mut turn = 0;
    while loads.iter_mut().all(|load| matches!(load.try_wait(), Ok(None))) {
        send(loads[turn].id(), Signal::STOP)?;
        std::thread::sleep(TURN);
        send(loads[turn].id(), Signal::CONT)?;
        turn = 1 - turn;
    }
    let [ours, theirs] = loads.map(Measured::of);
    Ok([ours?, theirs?])
}
