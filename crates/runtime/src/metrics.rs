//! The node's counters, gauges and latency histograms, exported for Prometheus and for `/stats`.

mod interface;
mod process;
mod rejections;
mod render;
mod requests;

pub use interface::{ConnectionCounts, Interface};
pub use process::resident_bytes;
pub use rejections::{Rejection, Rejections};
pub use render::{CONTENT_TYPE, render, to_json};
pub use requests::{Metrics, Operation};
