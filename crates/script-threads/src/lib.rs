#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod threads;

pub use threads::{Attempt, Budget, ScriptThreads};
