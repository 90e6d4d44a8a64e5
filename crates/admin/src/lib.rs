#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod collection;
pub mod explain;
pub mod names;
pub mod local_admin;
pub mod plan;
pub mod ring_change;
pub mod rows;
pub mod sanitize;
pub mod health;
