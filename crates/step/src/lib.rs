#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod config;
mod step_context;
mod io;
mod commit_tracker;
mod meta;
mod ids;
mod throttle;
mod timers;
mod ops;

pub use config::{Bounds, Config};
pub use step_context::{Cx, Task, lane_for};
pub use io::{
    Change, Effect, Input, LoadFailed, Notice, Now, Page, Recovered, RecoveredPartition, Rows, Ticket,
};
pub use meta::{Kind, Meta, check_golden};
pub use ids::{Instant, RequestId, Sequence};
pub use throttle::{Background, Paced, adapt};
pub use timers::Timer;
pub use ops::{
    Brought, Caller, Covered, Demand, Done, Entry, KeyScan, Level, News, Next, Operation, PAGE_ROWS,
    RangeScan, Reader, Ready, Scanner, SpanScan, View, Waiter, Writer, done,
};
