//! The driver, which runs a replica's state machine by feeding it inputs and performing its effects.
//!
//! Each shard of the replica has a worker thread. The thread also serves connections of peers and clients.
//! Blocking work runs elsewhere: the commit log, checkpoints and disk reads have their own threads. A worker
//! collects all pending events, steps its shard through them, and then lets the connections send the results.
//! One wakeup therefore serves many requests.

mod admission;
mod batch;
mod check_pace;
mod disk;
mod disk_monitor;
mod erase;
mod frames;
mod handle;
mod locks;
mod main_worker;
mod peers;
mod read_queue;
mod readers;
mod reconnect;
mod request_queue;
mod ring_file_writer;
mod scripts;
mod slow_requests;
mod start;
mod stop;
#[cfg(test)]
mod tests;
mod watchdog;
mod worker;

pub use batch::Batch;
pub use gramme_connections::ClientId;
pub use handle::{Handle, Shared, StatsSnapshot};
pub use locks::HeldLocks;
pub use main_worker::ExitReason;
pub use scripts::{ScriptCompletion, ScriptRunner};
pub use start::{Driver, start};
pub use stop::StopStage;
