//! JSON request and response bodies of `/admin/backup`.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::index::{DefinitionBody, IndexInfo};
use crate::users::PutUserRequest;

/// The response to `GET /admin/backup/users`: the name of each user, and the request body that restores it.
pub type SavedUsers = BTreeMap<String, PutUserRequest>;

/// The body of `PUT /admin/backup/last`, which records a complete backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LastBackup {
    /// The Unix time at which the backup started, in milliseconds, by a node's clock.
    pub started_at_ms: u64,
    /// The location, if it is to be monitored separately. That needs cluster version 2.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
}

/// The body of `PUT /admin/backup/max-age`, which sets the age from which the last backup is overdue.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupMaxAge {
    pub seconds: NonZeroU64,
    /// The location to which the age applies, or `None` for all that have no age of their own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
}

/// The response to `GET /admin/backup/start`, which waits until the owners have all writes that were acknowledged before the
/// request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StartResponse {
    /// The time at which the node received the request, in Unix milliseconds.
    pub started_at_ms: u64,
    /// The IDs of the members that have not confirmed the delivery of those writes, although they are reachable.
    pub undelivered: Vec<String>,
    /// The IDs of the members that have not confirmed it, and are unreachable.
    pub unreachable: Vec<String>,
    /// The longest time for which one of them has been unreachable.
    pub unreachable_for_ms: u64,
    /// The secret with which a backup encrypts its indexes.
    pub index_key: [u8; 32],
}

/// The response to `GET /admin/backup/digests`: the non-empty Merkle leaves of a partition, in ascending order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DigestsResponse {
    pub leaves: Vec<Leaf>,
}

/// A Merkle leaf that has keys on at least one owner.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Leaf {
    /// The index of the leaf within its partition.
    pub index: u32,
    /// `None` if the owners disagree.
    pub digest: Option<LeafDigest>,
}

/// The number of keys in a Merkle leaf, and the wrapping sum of their digests.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LeafDigest {
    pub count: u64,
    pub sum: u128,
}

/// What a restore does with a key that has another value than in the backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Existing {
    /// Leave the key as it is
    #[default]
    Skip,
    /// Replace its value
    Replace,
    /// Add the value as a sibling. Skips keys in buckets without siblings
    KeepBoth,
}

impl Existing {
    /// Returns the value of the option `--existing` and of the query parameter `existing`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Skip => "skip",
            Self::Replace => "replace",
            Self::KeepBoth => "keep-both",
        }
    }
}

/// What a restore has done with a key, or would do in a dry run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The key had no value, and was written.
    Restored,
    Replaced,
    /// The backup's values were added as siblings.
    Merged,
    /// The key has another value, and was not written.
    Skipped,
    /// The key already has the backup's value.
    Unchanged,
    /// The backup's value has expired.
    Expired,
}

/// The response to a restore request (`POST /admin/backup/objects`).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RestoreResponse {
    /// The number of keys with each outcome.
    pub keys: BTreeMap<Outcome, u64>,
    pub rejected: Vec<RejectedKey>,
}

/// A key that could not be restored completely.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RejectedKey {
    pub key: String,
    pub reason: String,
}

/// The `PUT` request that restores the properties of one bucket or bucket type.
///
/// `GET /admin/backup/properties` returns a list of these requests. Backups store the same list, so the field names
/// are part of the backup format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedProperties {
    pub body: PropertiesBody,
    pub path: String,
}

/// The name and definition of a secondary index in a backup. The field names are part of the backup format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedIndex {
    pub bucket_type: String,
    /// The name of the bucket. It is percent-encoded if it is not UTF-8 or contains `%`.
    pub bucket: String,
    pub name: String,
    pub definition: DefinitionBody,
}

impl SavedIndex {
    /// Returns the decoded name of the bucket.
    #[must_use]
    pub fn bucket_bytes(&self) -> Vec<u8> {
        percent_decode_str(&self.bucket).collect()
    }
}

impl From<IndexInfo> for SavedIndex {
    fn from(IndexInfo { bucket_type, bucket, name, definition, .. }: IndexInfo) -> Self {
        Self { bucket_type, bucket, name, definition }
    }
}

/// The JSON body that carries the properties of a bucket or bucket type in an HTTP request or response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PropertiesBody<P = Map<String, Value>> {
    pub props: P,
}
