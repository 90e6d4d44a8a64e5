#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod index;
mod list;
mod serve;
mod shard_context;
mod space_filter;
mod store;

pub use index::{Build, Directory, ShardIndexes};
pub use serve::{
    MAX_ACTORS_PER_ROUND, MAX_PARTITIONS_PER_REQUEST, MAX_REPLY_BYTES, decode_incoming, digest, through,
};
pub use shard_context::{ShardContext, empty_header, repair_durability, request_header, to_replica_error};
pub use store::{
    BOOT, ChangeMarker, DATA_LOSS, DataLossState, HINTS, HintTotals, Ineligible, MAX_EPOCHS_PER_RUN,
    NewEpoch, OwnerReport, Partition, RecoveredState, RemainingRows, Role, ShardStore, StoreCounts,
    load_hint_totals, load_retired_actors,
};
