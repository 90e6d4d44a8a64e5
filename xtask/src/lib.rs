//! The parts of `cargo xtask` that the cluster tests and the benchmarks also use.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "command-line tool")]

pub mod cluster;
pub mod frozen;
pub mod release;
pub mod run;
pub mod tools;
