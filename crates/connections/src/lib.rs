#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod client_id;
mod client_socket;
mod interface;
pub mod offload;
mod pause_detector;
pub mod registry;
mod rejections;
pub mod reservation;
mod slow_clients;
pub mod sockets;
pub mod turns;

pub use client_id::ClientId;
pub use interface::{ConnectionCounts, Interface};
pub use pause_detector::{PauseDetector, PauseSignal};
pub use rejections::{Rejection, Rejections};
