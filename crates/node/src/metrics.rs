//! Counters and latencies, as Prometheus reads them and as HTTP's `/stats` shows them.

mod process;
mod render;
mod requests;

pub(crate) use process::resident_bytes;
pub(crate) use render::{CONTENT_TYPE, figures, render};
pub(crate) use requests::{Metrics, Operation};
