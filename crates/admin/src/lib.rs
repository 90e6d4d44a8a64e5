#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod backup;
pub mod collection;
pub mod erase;
pub mod error;
pub mod explain;
pub mod health;
pub mod health_check;
pub mod index;
pub mod local_admin;
pub mod names;
pub mod plan;
pub mod recovery;
pub mod ring;
pub mod ring_change;
pub mod rows;
pub mod sanitize;
pub mod site;
pub mod status;
pub mod users;
