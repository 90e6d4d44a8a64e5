#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod local;
mod serve;
mod shard;

pub use local::{Local, bare_header, failure, repair_level, reply_header, request_header};
pub use serve::close::ACTORS;
pub use serve::compare::{ANSWER, PARTITIONS, digest, through};
pub use shard::{
    BOOT, BORN_LATER, Changes, Found, Fresh, HINTS, LOST, Loss, Partition, Role, Said, Shard, Sums,
    Uncounted, recovered_closed, recovered_hints,
};
