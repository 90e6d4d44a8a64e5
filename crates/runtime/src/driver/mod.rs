//! Runs one replica: feeds it inputs, and performs its effects. Each of its lanes has a thread.
//!
//! Everything that blocks runs elsewhere: the commit log, checkpoints, reads from disk and HTTP have their own threads. A lane's
//! thread collects all pending events, steps the lane through them, and then lets the links send the results. So one wake-up
//! serves many requests.

mod main_worker;
mod reconnect;
mod disk;
mod frames;
mod handle;
mod worker;
mod connections;
mod request_queue;
mod ring_file_writer;
mod peers;
mod readers;
mod pause_detector;
mod start;
#[cfg(test)]
mod tests;
mod peer_snapshot;
mod watchdog;

pub use main_worker::Ended;
pub use handle::{Handle, Holder, Shared};
pub use request_queue::deliver_mail;
pub use start::{Driver, start};
