//! Runs one replica: feeds it inputs, and performs its effects. Each of its lanes has a thread.
//!
//! Everything that blocks runs elsewhere: the commit log, checkpoints, reads from disk and HTTP have their own threads. A lane's
//! thread collects all pending events, steps the lane through them, and then lets the links send the results. So one wake-up
//! serves many requests.

mod core;
mod dial;
mod disk;
mod frames;
mod handle;
mod lane;
mod links;
mod mail;
mod memory;
mod peers;
mod readers;
mod standstill;
mod start;
#[cfg(test)]
mod tests;
mod view;
mod watchdog;

pub use core::Ended;
pub use handle::{Handle, Holder, Shared};
pub use mail::deliver_mail;
pub use start::{Driver, start};
