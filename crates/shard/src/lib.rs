#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod shard_context;
mod serve;
mod store;

pub use shard_context::{Local, bare_header, failure, repair_level, reply_header, request_header};
pub use serve::retire::ACTORS;
pub use serve::compare::{ANSWER, PARTITIONS, digest, through};
pub use store::{
    BOOT, BORN_LATER, Changes, Found, Fresh, HINTS, LOST, Loss, Partition, Role, Said, Shard, Sums,
    Uncounted, recovered_closed, recovered_hints,
};
