//! Reproduces figure 8 of the Dynamo paper.
//!
//! Each line has the metadata size, then the measured and the published efficiency of each strategy.
#![allow(clippy::print_stdout, reason = "command-line program")]

#[path = "../tests/paper/mod.rs"]
#[allow(missing_docs, reason = "shared with a test")]
mod paper;

fn main() {
    for (at, metadata) in paper::METADATA.into_iter().enumerate() {
        let strategy = |number: usize| {
            format!("{:.3} {:.2}", paper::measured_efficiency(number, metadata), paper::PAPER[number - 1][at])
        };
        println!("{metadata} {} {} {}", strategy(1), strategy(2), strategy(3));
    }
}
