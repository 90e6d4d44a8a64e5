//! The response to `GET /admin/status`.
//!
//! Operators use this response to decide whether a node can be stopped, so a missing field must not be read as a default.
//! Serde accepts a missing `Option` field unless it has a `deserialize_with` attribute. Every optional field that can make the
//! cluster unhealthy therefore has that attribute: its value can be `null`, but the field must be present.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use gramme_config::time::format_duration;
use gramme_object::limits::MAX_EXPIRY_MS;
use serde::{Deserialize, Serialize};

use crate::health_check::HealthCheck;
use crate::plan::format_size;
use crate::site::SiteStatus;

/// The state of the cluster, as seen by the node that responds.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Default))]
pub struct StatusResponse {
    /// Whether any one node can be stopped or lose its disk without losing acknowledged writes.
    pub healthy: bool,
    /// The findings of the cluster health checks, most urgent first.
    pub checks: Vec<HealthCheck>,
    pub cluster: String,
    /// An ID that distinguishes clusters with the same name.
    pub cluster_id: String,
    /// The ID of the responding node.
    pub node: String,
    pub n: u8,
    /// The N that the operator has set. It exceeds `n` while lost members have not been replaced.
    pub wanted_n: u8,
    /// The number of partitions with fewer than `n` owners.
    pub partitions_below_n: usize,
    pub r: String,
    pub w: String,
    pub layout_version: u64,
    /// The version that selects the formats that nodes send and store. `gramme plan upgrade` raises it.
    pub cluster_version: u8,
    /// A digest that is equal on nodes that have the same bucket properties.
    pub properties_digest: String,
    /// A digest that is equal on nodes that have the same members and addresses.
    pub membership_digest: String,
    /// Whether the responding node can serve all keys. `/readyz` requires less.
    pub ready: bool,
    /// Whether every key has a quorum of reachable, quorum-eligible owners.
    pub quorum_available: bool,
    /// A bucket or bucket type that has a quorum above N, if any.
    pub excessive_quorum: Option<ExcessiveQuorum>,
    /// Whether some partitions have fewer than N owners because their replacement owners are not ready yet.
    pub under_replicated: bool,
    pub single_replica_partitions: usize,
    pub rescue_mode: bool,
    /// Whether the responding node has closed its Redis port, because it cannot serve any database.
    pub redis_port_closed: bool,
    /// A description of the conflict, if two processes or two clusters have used the same identity.
    #[serde(deserialize_with = "Option::deserialize")]
    pub identity_conflict: Option<String>,
    pub partitions: u32,
    pub partitions_transferring: usize,
    pub transfers_paused: bool,
    /// The number of leaves in the Merkle tree of each partition.
    pub leaves_per_partition: u32,
    /// The number of partitions on the responding node that may be missing acknowledged writes.
    pub partitions_recovering: u64,
    /// The nodes that must confirm that they hold no hints before recovery can finish.
    pub recovery_waiting_for: Vec<String>,
    /// A lower bound on the number of keys that are waiting for tombstone GC.
    pub gc_keys_pending: u64,
    /// The time by which garbage collection on the responding node is behind its schedule.
    pub gc_lag_ms: u64,
    /// The unreachable nodes that tombstone GC is waiting for.
    pub gc_blocked_by: Vec<String>,
    pub background: BackgroundRate,
    pub scrub: Option<ScrubStatus>,
    /// The last complete backup, or `None` if there was none or it was forgotten.
    pub last_backup: Option<BackupStatus>,
    /// The age from which the last backup is overdue, in seconds.
    pub backup_max_age_s: u64,
    /// The last complete backup of each location that is monitored separately.
    #[serde(default)]
    pub backup_locations: Vec<LocationStatus>,
    /// The time until the earliest expiry of any user's secret, in seconds.
    pub secret_expires_in_s: Option<u64>,
    /// The time since the latest expiry of any user's secret, in seconds.
    pub secret_expired_ago_s: Option<u64>,
    /// Whether several users have the same secret.
    pub shared_secret: bool,
    pub large_groups: Vec<LargeGroup>,
    /// The largest collections that approach the size limit, largest first.
    pub large_collections: Vec<LargeCollection>,
    /// The sites, sorted by name. Empty if the layout has none.
    #[serde(default)]
    pub sites: Vec<SiteStatus>,
    /// The members, sorted by name.
    pub nodes: Vec<MemberStatus>,
    pub unassigned_nodes: Vec<UnassignedNode>,
    /// The names of the nodes that were removed. A new node can have the same name.
    pub removed_names: BTreeSet<String>,
}

impl StatusResponse {
    /// Returns the reachable nodes that own no partitions and whose release is known.
    pub(crate) fn running_unassigned_nodes(&self) -> impl Iterator<Item = &UnassignedNode> {
        self.unassigned_nodes.iter().filter(|node| node.state == NodeState::Alive && !node.version.is_empty())
    }

    /// Returns `true` if members differ in their release or their supported version, or if a reachable node that
    /// owns no partitions runs another release. Unknown values are ignored.
    pub fn has_mixed_versions(&self) -> bool {
        let members = self.nodes.iter().map(|node| &node.version).filter(|release| !release.is_empty());
        let releases: BTreeSet<_> =
            members.chain(self.running_unassigned_nodes().map(|node| &node.version)).collect();
        let supported: BTreeSet<_> = self.nodes.iter().filter_map(|node| node.supported_version).collect();
        releases.len() > 1 || supported.len() > 1
    }

    /// Returns the version to which the cluster can be upgraded, if every member supports a higher one.
    pub fn pending_upgrade(&self) -> Option<u8> {
        // An unknown version sorts first.
        let lowest = self.nodes.iter().map(|node| node.supported_version).min().flatten();
        lowest.filter(|lowest| *lowest > self.cluster_version)
    }

    /// Describes the last complete backup in one line, and that of each monitored location in another.
    pub fn describe_last_backups(&self) -> Vec<String> {
        let latest = self.last_backup.map_or_else(|| "none".to_owned(), |backup| backup.to_string());
        let locations =
            self.backup_locations.iter().map(|LocationStatus { location, last_backup, max_age_s }| {
                let max_age = format_duration(Duration::from_secs(*max_age_s));
                format!("last complete backup to {location}: {last_backup}, maximum age {max_age}")
            });
        [format!("last complete backup: {latest}")].into_iter().chain(locations).collect()
    }

    /// Formats a member's release, followed by its supported version while an upgrade is in progress.
    pub fn describe_version(&self, node: &MemberStatus) -> String {
        match node.supported_version {
            Some(supported) if self.has_mixed_versions() || supported != self.cluster_version => {
                format!("{} (supports {supported})", node.version)
            }
            _ => node.version.clone(),
        }
    }
}

/// The status of a member. For an unreachable member, the values are from its last heartbeat.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Default))]
pub struct MemberStatus {
    pub id: String,
    pub name: String,
    pub http: String,
    /// The URL of the member's Redis port, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redis: Option<String>,
    /// The release that the member runs. Empty if it is unknown.
    pub version: String,
    /// The highest cluster version that the member supports, or `None` before its first heartbeat.
    pub supported_version: Option<u8>,
    /// The member's failure domain. Empty if it has none.
    pub zone: String,
    /// The member's site. Empty if the layout has none.
    #[serde(default)]
    pub site: String,
    /// Whether this member is the responding node.
    pub is_self: bool,
    pub state: NodeState,
    /// The time since the member's failure detector state last changed.
    pub state_age_ms: u64,
    /// The time since the last heartbeat, or `None` if the member is alive.
    pub last_seen_ago_ms: Option<u64>,
    /// The number of keys that the member stores, or `None` before its first heartbeat.
    pub keys: Option<u64>,
    /// The size of the member's stored objects in bytes, or `None` before its first heartbeat.
    pub bytes: Option<u64>,
    pub partitions: u32,
    /// The fraction of the keys whose conditional and read-modify-write requests the member coordinates, from 0 to 1.
    pub coordinator_share: f64,
    /// How low the member is on disk space, or `None` before its first heartbeat.
    #[serde(deserialize_with = "Option::deserialize")]
    pub disk_pressure: Option<DiskPressure>,
    pub disk_used_percent: u8,
    /// The free space on the member's disk in bytes, or `None` if the member did not respond.
    pub disk_free_bytes: Option<u64>,
    /// Whether all replicas on the member count toward quorums, or `None` before the first heartbeat.
    #[serde(deserialize_with = "Option::deserialize")]
    pub quorum_eligible: Option<bool>,
    /// Whether the member sent a current report for this status request.
    pub responded: bool,
    /// Whether the member stores data that it must still hand off to other nodes.
    pub pending_handoff: bool,
    /// Whether the member must run anti-entropy exchanges because a node was unreachable.
    pub needs_anti_entropy: bool,
    /// The IDs of the members that this one has not reached for ten seconds.
    #[serde(default)]
    pub unreachable: Vec<String>,
    /// Whether the member has detected a split brain.
    pub split_brain: bool,
    /// Whether the member is running but does not respond to clients.
    pub unresponsive: bool,
    /// The reason that the member is much slower than its peers, or `None` if it is not.
    #[serde(deserialize_with = "Option::deserialize")]
    pub degraded: Option<Degradation>,
    /// Whether the member is late in acknowledging writes that began before this status request.
    pub unacknowledged_writes: bool,
    /// What the repair of the member's store is waiting for, or `None` if it needs no repair.
    #[serde(deserialize_with = "Option::deserialize")]
    pub pending_repair: Option<PendingRepair>,
    /// The disk space that must be freed before the repair can start.
    pub repair_shortfall_bytes: u64,
    /// Whether the member cannot vote on layout changes because it lost its Paxos state.
    pub non_voting: bool,
    /// The offset of the member's clock from the median in milliseconds, or `None` if it has not been measured. It is
    /// positive if the clock is ahead, and excludes any part that network delay could explain.
    pub clock_offset_ms: Option<i64>,
    /// The member's clock skew in milliseconds, or `None` if it is within the limit.
    #[serde(deserialize_with = "Option::deserialize")]
    pub clock_skew_ms: Option<u64>,
    /// The time until the certificate expires: 0 if it has expired, and `None` if the expiry is unknown.
    #[serde(deserialize_with = "Option::deserialize")]
    pub certificate_expires_in_s: Option<u64>,
    /// The time until the certificate in `tls_cert_file` expires: 0 if it has expired, and `None` if clients
    /// receive the member's own certificate.
    #[serde(deserialize_with = "Option::deserialize")]
    pub tls_certificate_expires_in_s: Option<u64>,
    /// The age of the responding node's oldest write that the member may lack, or `None` if it is unknown.
    pub replication_lag_ms: Option<u64>,
    pub hints: HintStatus,
    pub exchange: Option<ExchangeStatus>,
    /// The progress of the member's recovery and inbound transfers, if it has any and has reported.
    pub receiving: Option<ReceivingStatus>,
    /// The secondary indexes that the member is building, if it has any and has reported.
    #[serde(deserialize_with = "Option::deserialize")]
    pub index_builds: Option<IndexBuilds>,
}

impl MemberStatus {
    /// Formats [`coordinator_share`](Self::coordinator_share) as a percentage.
    #[must_use]
    pub fn coordinator_percent(&self) -> String {
        format!("{:.1}%", 100.0 * self.coordinator_share)
    }

    /// Formats [`replication_lag_ms`](Self::replication_lag_ms) in whole seconds. Empty for the responding node.
    #[must_use]
    pub fn describe_lag(&self) -> String {
        match self.replication_lag_ms {
            _ if self.is_self => String::new(),
            Some(lag_ms) => format_duration(Duration::from_millis(lag_ms)),
            None => "?".to_owned(),
        }
    }

    /// Returns `true` if the member is alive and reports that some of its replicas do not count toward quorums.
    pub fn is_alive_but_ineligible(&self) -> bool {
        self.state == NodeState::Alive && self.quorum_eligible == Some(false)
    }
}

/// A node that has joined the cluster but is not part of the layout yet.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UnassignedNode {
    pub id: String,
    pub name: String,
    pub http: String,
    /// The URL of the node's Redis port, if it has one.
    pub redis: Option<String>,
    pub version: String,
    pub state: NodeState,
    pub certificate_expires_in_s: Option<u64>,
}

/// The state of a node according to the failure detector of the responding node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(Default))]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    #[cfg_attr(test, default)]
    Alive,
    Suspect,
    Down,
}

impl fmt::Display for NodeState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

/// The level of disk pressure, which determines the writes that a node accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskPressure {
    /// The disk pressure level at which a node has enough free space and accepts all writes.
    Normal,
    /// The disk pressure level at which a node is low on space and rejects writes that add data.
    Low,
    /// The disk pressure level at which a node is out of space and accepts no writes.
    Full,
}

/// The reason that a node is much slower than its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Degradation {
    DiskWrites,
    DiskReads,
    /// Its messages are late, because of packet loss, congestion or pauses of its process.
    Network,
}

/// What the repair of a node's store is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PendingRepair {
    /// The disk has returned an error, and the node is reading all of its files.
    Checking,
    /// A block is unreadable. The node waits for the disk, or for the other owners to read their copies.
    Unreadable,
    /// The repair needs more free disk space.
    NeedsSpace,
    /// The node restarts to repair its store when all other members are up.
    NeedsRestart,
    /// An attempt has failed because of a disk error. The node tries again later.
    Failed,
}

/// The current and the configured rate limit for background work.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BackgroundRate {
    pub bytes_per_second: u64,
    pub max_bytes_per_second: u64,
    /// The part of `bytes_per_second` that each busy job has, by its name.
    #[serde(default)]
    pub shares: BTreeMap<String, u64>,
}

/// The progress of a node that is recovering, or to which partitions are being transferred.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReceivingStatus {
    /// The rate at which the missing data has shrunk in the last ten seconds.
    pub bytes_per_second: u64,
    /// An estimate of the missing data, or `None` if no other node has reported its size.
    pub remaining_bytes: Option<u64>,
    /// An estimate of the remaining time, or `None` if the node makes no measurable progress or is paused.
    pub remaining_s: Option<u64>,
}

impl fmt::Display for ReceivingStatus {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/s; ", format_size(self.bytes_per_second))?;
        let size = self.remaining_bytes.filter(|bytes| *bytes > 0).map(format_size);
        match (size, self.remaining_s.map(Duration::from_secs).map(format_duration)) {
            (Some(size), Some(time)) => write!(formatter, "about {size} and {time} remaining"),
            (Some(size), None) => write!(formatter, "about {size} remaining"),
            (None, _) => write!(formatter, "the remaining time is unknown"),
        }
    }
}

/// The unfinished index builds of one member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IndexBuilds {
    pub count: usize,
    /// The progress of the build that is furthest behind.
    pub percent: u8,
    pub state: crate::index::BuildState,
    /// Whether other members already answer queries on one of these indexes, which fail if such a member stops.
    pub in_use: bool,
}

/// The last complete backup of the cluster.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct BackupStatus {
    /// The Unix time at which the backup started, in milliseconds.
    pub started_at_ms: u64,
    /// The time since the backup started, or `None` if a wrong clock has dated it in the future.
    pub age_s: Option<u64>,
}

impl fmt::Display for BackupStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(age_s) = self.age_s else { return f.write_str("dated in the future") };
        let time = UNIX_EPOCH + Duration::from_millis(self.started_at_ms.min(MAX_EXPIRY_MS));
        let age = format_duration(Duration::from_secs(age_s));
        write!(f, "{} ({age} ago)", humantime::format_rfc3339_seconds(time))
    }
}

/// A backup location that is monitored separately.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LocationStatus {
    pub location: String,
    pub last_backup: BackupStatus,
    /// The age from which the last backup is overdue, in seconds.
    pub max_age_s: u64,
}

/// The progress of a running scrub, in partitions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScrubStatus {
    pub done: u64,
    pub total: u64,
    pub elapsed_ms: u64,
}

/// A key group that exceeds the recommended size. `keys` and `bytes` are lower bounds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LargeGroup {
    pub bucket: String,
    pub group: String,
    pub keys: u64,
    pub bytes: u64,
}

/// A bucket or bucket type whose properties require more replicas than N.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExcessiveQuorum {
    pub bucket_type: String,
    /// `None` for the type itself, or if the requesting user may not read the bucket.
    pub bucket: Option<String>,
}

/// A hash, set or sorted set that has at least half of the maximum size.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LargeCollection {
    /// The key as `BUCKET/KEY`, or `None` if the requesting user may not read the bucket.
    pub key: Option<String>,
    /// The size in bytes, accurate to an eighth of `limit`.
    pub bytes: u64,
    /// The size beyond which additions are rejected, in bytes.
    pub limit: u64,
}

/// The hints that the responding node stores for a member.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct HintStatus {
    pub count: u64,
    pub bytes: u64,
    /// The number of hints that the running handoff has delivered, or `None` if no handoff is running.
    pub delivered: Option<u64>,
    /// The duration of the running hinted handoff to the member, or `None` if no handoff is running.
    pub elapsed_ms: Option<u64>,
}

/// The progress of a running anti-entropy exchange between the responding node and a member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExchangeStatus {
    /// The number of partitions left to compare in this anti-entropy exchange.
    pub partitions: u64,
    /// The number of Merkle leaves left to compare.
    pub leaves: u64,
    /// The number of keys that this anti-entropy exchange has repaired so far.
    pub keys: u64,
    pub elapsed_ms: u64,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn status_json() -> Value {
        json!(StatusResponse { nodes: vec![MemberStatus::default()], ..StatusResponse::default() })
    }

    /// Returns the fields of the object at `pointer` that can be omitted without a deserialization error.
    fn optional_fields(pointer: &str) -> Vec<String> {
        let status = status_json();
        let fields = status.pointer(pointer).and_then(Value::as_object).expect("an object").keys();
        let is_optional = |field: &&String| {
            let mut status = status.clone();
            status.pointer_mut(pointer).and_then(Value::as_object_mut).expect("an object").remove(*field);
            serde_json::from_value::<StatusResponse>(status).is_ok()
        };
        fields.filter(is_optional).cloned().collect()
    }

    #[test]
    fn deserialization_fails_without_safety_fields() {
        assert_eq!(
            optional_fields(""),
            [
                "backup_locations",
                "excessive_quorum",
                "last_backup",
                "scrub",
                "secret_expired_ago_s",
                "secret_expires_in_s",
                "sites"
            ]
        );
        assert_eq!(
            optional_fields("/nodes/0"),
            [
                "bytes",
                "clock_offset_ms",
                "disk_free_bytes",
                "exchange",
                "keys",
                "last_seen_ago_ms",
                "receiving",
                "replication_lag_ms",
                "site",
                "supported_version",
                "unreachable"
            ]
        );
    }

    #[test]
    fn deserialization_ignores_unknown_fields() {
        let mut status = status_json();
        status["new_field"] = json!(1);
        status["nodes"][0]["new_field"] = json!(1);
        assert!(serde_json::from_value::<StatusResponse>(status).is_ok());
    }
}
