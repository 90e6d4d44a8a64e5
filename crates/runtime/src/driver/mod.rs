//! Runs one replica: feeds it inputs, and performs its effects. Each of its lanes has a thread.
//!
//! Everything that blocks runs elsewhere: the commit log, checkpoints, reads from disk and HTTP have their own threads. A lane's
//! thread collects all pending events, steps the lane through them, and then lets the links send the results. So one wake-up
//! serves many requests.

mod disk;
mod frames;
mod handle;
mod main_worker;
mod pause_detector;
mod peers;
mod readers;
mod reconnect;
mod request_queue;
mod ring_file_writer;
mod start;
#[cfg(test)]
mod tests;
mod watchdog;
mod worker;

pub use handle::{ClientId, Handle, Shared, StatsSnapshot};
pub use main_worker::ExitReason;
pub(crate) use request_queue::run_request_queue;
pub use start::{Driver, start};
