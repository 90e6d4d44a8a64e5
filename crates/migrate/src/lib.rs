#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod batch;
mod connection;
mod key;
mod migration;
mod server;
mod socket;

pub use migration::{Migration, Summary};
pub use server::{Address, Server};
