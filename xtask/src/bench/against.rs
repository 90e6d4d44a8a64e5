//! Compares two builds by alternating runs. The speed of a shared machine changes, but the ratio of successive runs hardly
//! does.
//!
//! This build's `gramme bench` loads both, since another version's may do different work under the same name. A build from before
//! a change of the native protocol must be loaded by its own.

use std::path::Path;

use anyhow::ensure;

use super::measured::Rows;
use crate::cluster::dev::Dev;
use crate::run::markdown;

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
    let mut table = markdown(["row", "CPU µs/op", "the other's", "ratio", "least", "greatest"]);
    for row in rows {
        let mut costs = [Vec::new(), Vec::new()];
        for round in 0..rounds {
            for turn in [round % 2, 1 - round % 2] {
                let load = if own_load && turn == 1 { theirs } else { ours };
                costs[turn].push(row.measure(load, &clusters[turn], wanted.seconds)?.cpu()?);
            }
        }
        let mut ratios: Vec<f64> =
            costs[0].iter().zip(&costs[1]).map(|(ours, theirs)| ours / theirs).collect();
        let [ours, theirs] = costs.map(|mut costs| median(&mut costs));
        let ratio = median(&mut ratios);
        // The ratios are sorted here.
        let (least, greatest) = (ratios[0], ratios[rounds - 1]);
        let cells = [ratio, least, greatest].map(|ratio| format!("{ratio:.2}"));
        let costs = [ours, theirs].map(|cost| format!("{cost:.0}"));
        table.add_row([vec![row.name()], costs.to_vec(), cells.to_vec()].concat());
    }
    println!("{}", table.trim_fmt());
    Ok(())
}

/// Sorts the values and returns the median.
fn median(figures: &mut [f64]) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}
