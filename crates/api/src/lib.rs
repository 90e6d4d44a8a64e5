#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod hashed_key;
mod job;
mod last_backup;
mod pattern_change;
mod properties;
mod request;
mod signing;
mod stats;
mod strict_keys;
mod user;
mod version;

pub use hashed_key::{
    HashedKey, LEAF_BITS, MAX_SHARDS, Namespace, ScanBound, digest_of, is_within, leaf_bits, leaf_range,
    origin_partition, ring_slice, shard_of,
};
pub use job::Job;
pub use last_backup::{
    BACKUP_MAX_AGE, DEFAULT_BACKUP_MAX_AGE_SECS, LAST_BACKUP, LocationBackup, MAX_BACKUP_LOCATIONS,
    backup_age_secs,
};
pub use pattern_change::{PATTERN_CHANGE, PatternChange};
pub use properties::{
    BACKGROUND, BucketDurability, BucketProperties, CommandOrdering, CoordinatorScope, DEFAULT_TYPE,
    LWW_TYPE, MAX_BACKGROUND_MIB_PER_SEC, PropertiesChange, PropertiesError, PropertiesPatch, PropertyValue,
    Scope, USERS,
};
pub use request::{
    BackgroundStatus, ClientGet, ClientListKeys, ClientLock, ClientPut, ClientRequest, ClientUnlock,
    ClientWatch, ClusterStatus, ClusterTime, Cursor, DataLossReport, ExchangeProgress, ExplainResult,
    ExportPage, ExportSources, GcBlocker, GetResult, GuaranteeChange, GuaranteeEffect, HintBacklog,
    HostStatus, INDEXES, IndexItem, IndexResult, IndexStatus, KeysPage, LeafDigests, LockGrant, LockPurpose,
    MAX_PLAN_CHANGES, MAX_WAIT_MS, NodeStatus, PlanChange, PlanCommand, PlanError, PlanNode, PlanView,
    PutResult, RangeResult, RecoveringPartition, ReplicaContent, ReplicaInfo, Response, ScrubProgress,
    SiteError, SiteStatus, SiteSummary, Snapshot, TransferNode, TransfersView, Validity,
};
pub use signing::SigningKeys;
pub use stats::Stats;
pub use strict_keys::{KeyPatterns, REDIS_DATABASES, STRICT_KEYS, StrictKeys};
pub use user::{Access, INTERNAL_BUCKET_PREFIX, Login, Role, Secret, User, Users, hash_secret};
pub use version::NodeTooOld;
