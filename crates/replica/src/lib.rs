#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod account;
mod antientropy;
mod config;
mod coordinator;
mod cx;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod handoff;
mod hello;
mod io;
mod journal;
mod lane;
mod local;
mod meta;
mod node;
mod number;
mod pace;
mod place;
mod properties;
mod replica;
mod request;
mod ring;
mod roots;
mod scrub;
mod seal;
mod serve;
mod shard;
mod start;
mod stats;
mod status;
mod timers;
mod whole;
mod work;

pub use account::{Account, Accounts, Role, hash_secret};
pub use config::{Bounds, Config};
pub use io::{
    Change, Effect, Input, LoadFailed, Notice, Now, Page, Recovered, RecoveredPartition, Rows, Ticket,
};
pub use number::{Instant, RequestId, Sequence};
pub use place::{LEAF_BITS, MOST_LANES, Mark, Place, Space, leaf_range, sixteenth};
pub use properties::{
    BucketDurability, DEFAULT_TYPE, LWW_TYPE, Properties, PropertiesChange, PropertiesError, PropertiesPatch,
    Scope, Setting, USERS,
};
pub use replica::{Replica, Turn};
pub use request::{
    Backlog, Blocked, ClientGet, ClientKeys, ClientPut, ClientRequest, Cursor, Excerpt, Exchange, Explained,
    Forfeits, Found, Held, Holder, Items, KeysPage, LeafSums, Loss, Machine, NodeStatus, PlanChange,
    PlanCommand, PlanError, PlanNode, PlanView, Response, Scrubbing, Status, Stored, TransferNode,
    TransfersView,
};
pub use seal::Secrets;
pub use start::StartError;
pub use stats::Stats;
pub use place::digest_of;

// Public signatures have types of these.
pub use bytes;
pub use gramme_admission;
pub use gramme_base;
pub use gramme_gossip;
pub use gramme_merkle;
pub use gramme_object;
pub use gramme_quorum;
pub use gramme_ring;
pub use gramme_vclock;
pub use gramme_wire;
