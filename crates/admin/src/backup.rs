//! JSON request and response bodies of `/admin/backup`.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::users::PutUserRequest;

/// The response to `GET /admin/backup/users`: the name of each user, and the request body that restores it.
pub type SavedUsers = BTreeMap<String, PutUserRequest>;

/// The body of `PUT /admin/backup/last`, which records a complete backup.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LastBackup {
    /// The Unix time at which the backup started, in milliseconds, by a node's clock.
    pub started_at_ms: u64,
}

/// The body of `PUT /admin/backup/max-age`, which sets the age from which the last backup is overdue.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupMaxAge {
    pub seconds: NonZeroU64,
}

/// The response to `GET /admin/backup/digests`: the digests of a partition's non-empty Merkle leaves.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DigestsResponse {
    /// The index and digest of each non-empty Merkle leaf. The digest is `None` if the owners disagree.
    pub leaves: Vec<(u32, Option<String>)>,
}

/// The response to a restore request (`POST /admin/backup/objects`): the numbers of values written and
/// skipped, and the rejected keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoreResponse {
    /// The number of values that the restore request wrote.
    pub written: u64,
    /// The number of values that a restore skipped because they already existed or were superseded.
    pub skipped: u64,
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
/// `GET /admin/backup/properties` returns a list of these requests. Backup manifests store the same list, so the field names
/// are part of the backup format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedProperties {
    pub body: PropertiesBody,
    pub path: String,
}

/// The JSON body that carries the properties of a bucket or bucket type in an HTTP request or response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PropertiesBody<P = Map<String, Value>> {
    pub props: P,
}
