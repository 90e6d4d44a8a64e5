#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod float;
mod score;

pub use float::Float;
pub use score::{Score, ScoreCondition, ScoreSum};
