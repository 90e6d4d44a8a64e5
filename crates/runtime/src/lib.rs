#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod about;
pub mod access;
pub mod door;
pub mod driver;
pub mod history;
pub mod interfaces;
pub mod memory;
pub mod metrics;
pub mod predecessor;
pub mod requests;
