#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod user;
mod hashed_key;
mod properties;
mod request;
mod signing;
mod stats;

pub use user::{Account, Accounts, Role, hash_secret};
pub use hashed_key::{
    LEAF_BITS, MOST_LANES, Mark, Place, Space, digest_of, is_within, lane_of, leaf_bits, leaf_range, made_in,
    sixteenth,
};
pub use properties::{
    BucketDurability, DEFAULT_TYPE, LWW_TYPE, Properties, PropertiesChange, PropertiesError, PropertiesPatch,
    Scope, Setting, USERS,
};
pub use request::{
    Backlog, Blocked, ClientGet, ClientKeys, ClientPut, ClientRequest, Cursor, Excerpt, Exchange, Explained,
    Forfeits, Found, Held, Holder, Items, KeysPage, LeafSums, Loss, MOST, Machine, NodeStatus, PlanChange,
    PlanCommand, PlanError, PlanNode, PlanView, Response, Scrubbing, Status, Stored, TransferNode,
    TransfersView,
};
pub use signing::Secrets;
pub use stats::Stats;
