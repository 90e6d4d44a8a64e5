#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod collection;
pub mod explain;
pub mod health;
pub mod local_admin;
pub mod names;
pub mod plan;
pub mod ring_change;
pub mod rows;
pub mod sanitize;
