//! Counters and latencies, as Prometheus reads them and as HTTP's `/stats` shows them.

mod interface;
mod process;
mod render;
mod requests;

pub use interface::{ConnectionCounts, Interface};
pub use process::resident_bytes;
pub use render::{CONTENT_TYPE, render, to_json};
pub use requests::{Metrics, Operation};
