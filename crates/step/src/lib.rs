#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod config;
mod cx;
mod io;
mod journal;
mod meta;
mod number;
mod pace;
mod timers;
mod work;

pub use config::{Bounds, Config};
pub use cx::{Cx, Task, lane_for};
pub use io::{
    Change, Effect, Input, LoadFailed, Notice, Now, Page, Recovered, RecoveredPartition, Rows, Ticket,
};
pub use meta::{Kind, Meta, check_golden};
pub use number::{Instant, RequestId, Sequence};
pub use pace::{Background, Paced, adapt};
pub use timers::Timer;
pub use work::{
    Brought, Caller, Covered, Demand, Done, Entry, KeyScan, Level, News, Next, Operation, PAGE_ROWS,
    RangeScan, Reader, Ready, Scanner, SpanScan, View, Waiter, Writer, done,
};
