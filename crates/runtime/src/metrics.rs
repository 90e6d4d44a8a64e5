//! The node's counters, gauges and latency histograms, exported for Prometheus and for `/stats`.

mod health;
mod paths;
mod process;
mod render;
mod requests;

pub use gramme_connections::{ConnectionCounts, Interface, Rejection, Rejections};
pub use health::Health;
pub(crate) use paths::PeerPaths;
pub use process::{peak_resident_bytes, resident_bytes, system_cpu_seconds, user_cpu_seconds};
pub use render::{Format, render, to_json};
pub(crate) use requests::Outcome;
pub use requests::{Metrics, Operation};
