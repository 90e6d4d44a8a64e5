//! The response body of `/admin/explain`, and its text form for `gramme explain` and the console.

use std::time::{Duration, UNIX_EPOCH};

use comfy_table::{Table, presets};
use gramme_object::limits::MAX_EXPIRY_MS;
use serde::{Deserialize, Serialize};

use crate::names::NodeNames;
use crate::status::NodeState;

/// The versions of a key on each node of its preference list.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExplainResponse {
    #[serde(rename = "type")]
    pub bucket_type: String,
    pub bucket: String,
    pub key: String,
    pub partition: String,
    /// The partition epoch.
    pub epoch: u64,
    /// The owner that runs the key's conditional and read-modify-write requests, or `None` if any owner may.
    pub coordinator: Option<String>,
    pub preference_list: Vec<ReplicaVersions>,
    /// Whether all owners have the same versions, or `None` if an owner did not respond.
    pub in_sync: Option<bool>,
    /// The owners that tombstone GC is waiting for, or `None` if there is nothing to collect.
    pub gc_blocked_by: Option<Vec<BlockingOwner>>,
}

/// The versions of a key on one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReplicaVersions {
    pub node: String,
    /// The replica index of an owner, or `None` for a fallback.
    pub replica_index: Option<u8>,
    pub state: NodeState,
    /// The versions of the key that this node stores, or `None` if they could not be read.
    pub versions: Option<Vec<VersionInfo>>,
    /// The reason why the replica does not count toward quorums.
    pub ineligible_reason: Option<String>,
    /// The reason why the key's versions could not be read from this node.
    pub error: Option<String>,
}

/// The metadata of one version of a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VersionInfo {
    pub dot: String,
    /// The time of the write, as Unix time in milliseconds.
    pub written_ms: u64,
    pub write_id: String,
    pub deleted: bool,
    /// The expiry, as Unix time in milliseconds.
    pub expires_ms: Option<u64>,
    /// The size of the value, or `None` if it was deleted or has expired.
    pub bytes: Option<usize>,
    /// Whether the version holds changes to a collection's other versions, with which it does not conflict.
    #[serde(default)]
    pub patch: bool,
    /// The position of a strict key's version in the order of its versions. The highest rank wins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rank: Option<String>,
    /// The fencing token of a strict key's version: the rank of the write that produced its value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// An owner that blocks tombstone GC for a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BlockingOwner {
    pub node: String,
    /// Whether an owner that blocks tombstone GC is known to be missing versions of the key. If `false`, the
    /// owner has not reported.
    pub missing_versions: bool,
}

/// Formats the versions of a key on each replica as text, with node names in place of IDs.
pub fn render(result: &ExplainResponse, names: &NodeNames) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(["node", "role", "state", "versions"]);
    for replica in &result.preference_list {
        table.add_row([
            names.replace_ids(&replica.node),
            describe_role(result, replica),
            replica.state.to_string(),
            describe_replica(replica, names),
        ]);
    }
    format!(
        "partition {}, epoch {}\n{}\n\n{}\n{}",
        result.partition,
        result.epoch,
        table.trim_fmt(),
        consistency_summary(result),
        names.replace_ids(&gc_summary(result))
    )
}

/// Describes whether a node is an owner of the key, its coordinator or a fallback.
pub fn describe_role(result: &ExplainResponse, replica: &ReplicaVersions) -> String {
    match replica.replica_index {
        Some(index) if result.coordinator.as_ref() == Some(&replica.node) => {
            format!("owner {index}, coordinator")
        }
        Some(index) => format!("owner {index}"),
        None => "fallback".to_owned(),
    }
}

/// Describes the versions that a node stores, or why they are unknown.
pub fn describe_replica(replica: &ReplicaVersions, names: &NodeNames) -> String {
    let mut contents = describe_contents(replica);
    if let Some(reason) = &replica.ineligible_reason {
        contents += &format!(" (not quorum-eligible: {reason})");
    }
    names.replace_ids(&contents) + &describe_rank(replica).unwrap_or_default()
}

/// Describes which owners block the garbage collection of superseded versions.
pub fn gc_summary(result: &ExplainResponse) -> String {
    let Some(blocked) = &result.gc_blocked_by else { return String::new() };
    if blocked.is_empty() {
        return "All owners have seen the latest versions. Superseded versions will be garbage-collected \
             shortly (in a last-write-wins bucket, once all members are up).\n"
            .to_owned();
    }
    let owner = |blocked: &BlockingOwner| {
        let node = &blocked.node;
        let reason = if blocked.missing_versions { "is missing versions" } else { "has not reported" };
        format!("{node} {reason}")
    };
    let owners = blocked.iter().map(owner).collect::<Vec<_>>().join("; ");
    format!(
        "Superseded versions are garbage-collected once all owners have seen the latest versions: {owners}.\n"
    )
}

/// Returns the lines that show the rank and the fencing token of a strict key, or `None` for other keys.
fn describe_rank(replica: &ReplicaVersions) -> Option<String> {
    let version = replica.versions.as_ref()?.first()?;
    Some(format!("\nrank  {}\ntoken {}", version.rank.as_ref()?, version.token.as_ref()?))
}

fn describe_contents(replica: &ReplicaVersions) -> String {
    if let Some(reason) = &replica.error {
        return format!("unknown: {reason}");
    }
    let versions = replica.versions.as_deref().unwrap_or_default();
    let is_owner = replica.replica_index.is_some();
    if versions.is_empty() {
        return "nothing".to_owned();
    }
    let version = |version: &VersionInfo| {
        let dot = &version.dot;
        match (version.bytes, version.expires_ms) {
            (Some(bytes), None) => format!("{dot} ({bytes} bytes)"),
            (Some(bytes), Some(at)) => format!("{dot} ({bytes} bytes, expires {})", format_rfc3339(at)),
            (None, Some(at)) if Duration::from_millis(at) <= UNIX_EPOCH.elapsed().unwrap_or_default() => {
                format!("{dot} (expired {})", format_rfc3339(at))
            }
            (None, _) => format!("{dot} (deleted)"),
        }
    };
    let mut text = versions.iter().filter(|info| !info.patch).map(version).collect::<Vec<_>>().join(", ");
    if !is_owner {
        text += ", stored as a hint";
    }
    for patch in versions.iter().filter(|info| info.patch) {
        text += &format!("\n+ patch {}", version(patch));
    }
    text
}

fn format_rfc3339(millis: u64) -> humantime::Rfc3339Timestamp {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(millis.min(MAX_EXPIRY_MS)))
}

/// Describes whether the replicas of the key agree, and how they will be repaired if not.
pub fn consistency_summary(result: &ExplainResponse) -> &'static str {
    let has_hints = |replica: &ReplicaVersions| {
        replica.replica_index.is_none()
            && replica.versions.as_ref().is_some_and(|versions| !versions.is_empty())
    };
    match result.in_sync {
        _ if result.preference_list.iter().any(has_hints) => {
            "Fallbacks hold hints, and deliver them when the owners are reachable again."
        }
        Some(true) => "All owners have the same versions.",
        Some(false) => {
            "The owners have different versions. Read repair fixes this on the next read that reaches \
             all of them, or else the next anti-entropy exchange does."
        }
        None => "Not all owners responded.",
    }
}
