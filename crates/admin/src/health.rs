//! Evaluates the health checks that `gramme status` and the console display, and that `/metrics` exports.
//!
//! A cluster is healthy if any one node can be stopped or lose its disk without losing acknowledged writes.
//! Operators wait for this state before each step of a rolling restart, upgrade or disk replacement.
//!
//! The checks are derived from the same status response that API clients receive, so clients do not have to
//! interpret its metrics. The most urgent check comes first. Checks of severity `info` only describe what the
//! node is doing.

use std::collections::BTreeMap;
use std::time::Duration;

use gramme_config::removal::SPLIT_BRAIN_MESSAGE;
use gramme_config::time::format_duration;

use crate::health_check::{CheckCode, HealthCheck, Severity};
use crate::index::BuildState;
use crate::names::NodeNames;
use crate::status::{
    BackupStatus, Degradation, DiskPressure, ExcessiveQuorum, HintStatus, IndexBuilds, LargeCollection,
    LargeGroup, LocationStatus, MemberStatus, NodeState, PendingRepair, StatusResponse, UnassignedNode,
};

const RESCUE_MODE_MESSAGE: &str = "this node is running in rescue mode, only so that its data can be backed up. Run `gramme backup saved \
     --create --partial --config FILE` on this machine, stop the node, and run `gramme restore saved --all \
     --allow-incomplete --existing keep-both` against the cluster. This also restores values that were deleted or overwritten since the node was removed.";

/// The default replication factor. With a lower N, one failed node blocks requests that need a quorum.
pub(crate) const DEFAULT_N: u8 = 3;

/// How long before a certificate or secret expires the health checks start to warn.
const EXPIRY_WARNING_SECS: u64 = 30 * 86_400;
/// How long after a secret has expired the health checks warn. The warning ends because the user may have been temporary.
const EXPIRED_WARNING_SECS: u64 = 7 * 86_400;
/// The clock offset above which the `clock-offset` warning appears.
const CLOCK_OFFSET_WARNING_MS: u64 = 1_000;
/// The disk usage at which the `disk-filling-up` warning starts.
const DISK_WARNING_PERCENT: u8 = 85;
/// The garbage collection lag at which the `gc-falling-behind` warning starts.
const GC_LAG_WARNING_MS: u64 = 300_000;
/// The garbage collection lag from which members that are low on disk space are reported as its cause.
const GC_LAG_LOW_DISK_MS: u64 = 10_000;

fn large_group(group: &LargeGroup) -> HealthCheck {
    let LargeGroup { bucket, group: name, keys, bytes } = group;
    let megabytes = bytes / 1_000_000;
    HealthCheck::new(
        CheckCode::LargeKeyGroup,
        format!(
            "key group {bucket}/{name}/ has at least {keys} keys ({megabytes} MB). Adding nodes does \
             not spread a key group. Write new keys to smaller groups, such as {name}.YEAR-MONTH/."
        ),
    )
}

fn large_collections(collections: &[LargeCollection]) -> Option<HealthCheck> {
    let (LargeCollection { key, bytes, limit }, others) = collections.split_first()?;
    let name = key.as_ref().map_or("a collection".to_owned(), |key| format!("collection {key}"));
    let percent = bytes * 100 / limit.max(&1);
    let others = match others.len() {
        0 => String::new(),
        count => {
            format!(" At least {count} more exceed half of the limit; `gramme status --json` lists them.")
        }
    };
    let message = format!(
        "{name} has reached {percent}% of the size limit ({limit} bytes), beyond which additions fail. Remove \
         members or split the key. Nodes with less than 2 GiB of memory have a lower limit.{others}"
    );
    Some(HealthCheck::new(CheckCode::LargeCollection, message))
}

/// Runs the cluster health checks, setting `checks` and `healthy` from the other fields of `status`.
///
/// `is_stable` is the result of [`gramme_api::ClusterStatus::is_healthy`].
pub fn evaluate(status: &mut StatusResponse, is_stable: bool) {
    let mut checks = Vec::new();
    if let Some(conflict) = &status.identity_conflict {
        // A node that detects a split brain itself records it as an identity conflict with this message.
        let code =
            if conflict == SPLIT_BRAIN_MESSAGE { CheckCode::SplitBrain } else { CheckCode::IdentityConflict };
        checks.push(HealthCheck::new(code, conflict.clone()));
    } else if status.nodes.iter().any(|node| node.split_brain) {
        checks.push(HealthCheck::new(CheckCode::SplitBrain, SPLIT_BRAIN_MESSAGE.to_owned()));
    }
    if !status.quorum_available {
        let message = "some keys do not have a quorum of reachable, quorum-eligible owners.";
        checks.push(HealthCheck::new(CheckCode::QuorumUnavailable, message.to_owned()));
    }
    if status.redis_port_closed {
        let message = "this node cannot serve any Redis database, and has closed its Redis port so that clients use other \
             nodes. It opens the port again when it reaches enough members.";
        checks.push(HealthCheck::new(CheckCode::RedisPortClosed, message.to_owned()));
    }
    checks.extend(expired_certificates(status));
    checks.extend(down_nodes(status).map(|check| with_restart_advice(check, status)));
    checks.extend(ineligible_nodes(status));
    checks.extend(recovering_partitions(status));
    checks.extend(status.nodes.iter().flat_map(node_problems));
    checks.extend(excessive_quorum(status));
    checks.extend(low_replication(status));
    checks.extend(single_replica_partitions(status));
    checks.extend(too_few_replicas(status));
    let is_error = |check: &HealthCheck| check.severity == Severity::Error;
    if !is_stable && !checks.iter().any(is_error) {
        checks.insert(0, not_safe_to_stop(status));
    }
    checks.extend(status.nodes.iter().filter_map(|node| degraded_node(status, node)));
    checks.extend(broken_links(status));
    checks.extend(crate::site::sites_behind(&status.sites));
    checks.extend(expired_secret(status));
    checks.extend(expiring_soon(status));
    checks.extend(status.nodes.iter().filter_map(clock_offset));
    checks.extend(overdue_backup(status));
    checks.extend(lagging_gc(status));
    checks.extend(status.nodes.iter().filter_map(blocked_index_build));
    checks.extend(large_collections(&status.large_collections));
    checks.extend(status.large_groups.iter().map(large_group));
    checks.extend(duplicate_names(status));
    checks.extend(mixed_versions(status));
    checks.extend(pending_upgrade(status));
    checks.extend(transfers(status));
    checks.extend(status.nodes.iter().filter_map(receiving_data));
    checks.extend(status.nodes.iter().filter_map(running_index_build));
    checks.extend(unassigned_nodes(status));
    checks.extend(blocked_gc(status));
    checks.extend(throttled_background_work(status));
    checks.extend(scrub(status));
    checks.extend(status.nodes.iter().flat_map(peer_activity));
    if status.rescue_mode {
        // Following any other advice would turn this node into a second cluster.
        checks = vec![HealthCheck::new(CheckCode::RescueMode, RESCUE_MODE_MESSAGE.to_owned())];
    }
    let names = NodeNames::from_status(status);
    for check in &mut checks {
        check.message = names.replace_ids(&check.message);
    }
    status.healthy = !checks.iter().any(is_error);
    status.checks = checks;
}

/// Returns the IDs of the members that match `predicate`.
fn member_ids(status: &StatusResponse, predicate: impl Fn(&MemberStatus) -> bool) -> Vec<&str> {
    status.nodes.iter().filter(|node| predicate(node)).map(|node| node.id.as_str()).collect()
}

/// Returns warnings for certificates and secrets that expire within 30 days, and for disks that are filling
/// up.
fn expiring_soon(status: &StatusResponse) -> Vec<HealthCheck> {
    let mut checks = Vec::new();
    for node in &status.nodes {
        let name = &node.id;
        match node.certificate_expires_in_s {
            Some(remaining) if (1..EXPIRY_WARNING_SECS).contains(&remaining) => {
                checks.push(HealthCheck::new(
                    CheckCode::CertificateExpiring,
                    format!(
                        "the certificate of {name} expires in {}. The other nodes will then reject it. \
                         {RENEW_HINT}",
                        format_days(remaining)
                    ),
                ));
            }
            _ => {}
        }
        checks.extend(tls_certificate_expiry(node));
        let used = Some(node.disk_used_percent)
            .filter(|used| *used >= DISK_WARNING_PERCENT && node.disk_pressure == Some(DiskPressure::Normal));
        checks.extend(used.map(|used| {
            HealthCheck::new(
                CheckCode::DiskFillingUp,
                format!("the disk of {name} is {used}% full. Free disk space or add nodes."),
            )
        }));
    }
    if status.shared_secret {
        let message = "several users have the same secret, which is therefore rejected. Run `gramme user list` to find \
             them, and rotate the secret of each.";
        checks.push(HealthCheck::new(CheckCode::SharedSecret, message.to_owned()));
    }
    let secret = status.secret_expires_in_s.filter(|remaining| *remaining < EXPIRY_WARNING_SECS);
    checks.extend(secret.map(|remaining| {
        HealthCheck::new(
            CheckCode::SecretExpiring,
            format!(
                "a user's secret expires in {}. Run `gramme user list` to find the user.",
                format_days(remaining)
            ),
        )
    }));
    checks
}

fn expired_secret(status: &StatusResponse) -> Option<HealthCheck> {
    let elapsed = status.secret_expired_ago_s.filter(|elapsed| *elapsed < EXPIRED_WARNING_SECS)?;
    let message = format!(
        "a user's secret expired {} ago, so its requests are rejected. Run `gramme user list` to find the user. \
         Rotate the secret with a new `--ttl`, or run `gramme user remove NAME` if the user was temporary.",
        format_days(elapsed)
    );
    Some(HealthCheck::new(CheckCode::SecretExpired, message))
}

/// Reports that backups have stopped. A cluster that never had one is not expected to have any.
fn overdue_backup(status: &StatusResponse) -> Option<HealthCheck> {
    let locations = &status.backup_locations;
    let describe = |monitored: &LocationStatus| {
        describe_overdue_backup(Some(&monitored.location), monitored.last_backup, monitored.max_age_s)
    };
    let messages: Vec<_> = match locations.is_empty() {
        true => Vec::from_iter(describe_overdue_backup(None, status.last_backup?, status.backup_max_age_s)),
        false => locations.iter().filter_map(describe).collect(),
    };
    (!messages.is_empty()).then(|| HealthCheck::new(CheckCode::BackupOverdue, messages.join("\n")))
}

fn describe_overdue_backup(location: Option<&str>, backup: BackupStatus, max_age_s: u64) -> Option<String> {
    let to_location = location.map(|location| format!(" to {location}")).unwrap_or_default();
    let [set_max_age, forget] = match location {
        Some(_) => {
            ["`gramme last-backup LOCATION --max-age DURATION`", "`gramme last-backup LOCATION --forget`"]
        }
        None => ["`gramme last-backup --max-age DURATION`", "`gramme last-backup --forget`"],
    };
    match backup.age_s {
        Some(age_s) if age_s <= max_age_s => None,
        Some(age_s) => Some(format!(
            "the last complete backup{to_location} started {} ago, and the maximum age is {}. Check the job that runs \
             `gramme backup`. If it runs less often, run {set_max_age}. If you no longer take these backups, run {forget}.",
            format_duration(Duration::from_secs(age_s)),
            format_duration(Duration::from_secs(max_age_s))
        )),
        None => Some(format!(
            "the last complete backup{to_location} is dated in the future, so its age is unknown. Check the clocks of \
             the nodes, and take a backup."
        )),
    }
}

fn format_days(seconds: u64) -> String {
    format_duration(Duration::from_secs(if seconds < 86_400 { seconds } else { seconds - seconds % 86_400 }))
}

/// Reports a certificate in a member's `tls_cert_file` that has expired or expires within a week.
fn tls_certificate_expiry(node: &MemberStatus) -> Option<HealthCheck> {
    // Certificate managers commonly renew 30 days before the expiry, which must not cause a warning.
    const WARNING_SECS: u64 = 7 * 86_400;
    let (code, state) =
        match node.tls_certificate_expires_in_s.filter(|remaining| *remaining < WARNING_SECS)? {
            0 => (CheckCode::CertificateExpired, "has expired".to_owned()),
            remaining => (CheckCode::CertificateExpiring, format!("expires in {}", format_days(remaining))),
        };
    let name = &node.id;
    Some(HealthCheck::new(
        code,
        format!(
            "the certificate in `tls_cert_file` of {name} {state}. HTTP and Redis clients reject an expired \
             certificate. Replace the file with a new certificate from its issuer."
        ),
    ))
}

const RENEW_HINT: &str = "Run `gramme certificate renew --config FILE` on the node's machine (add `--token` if the CA key is on \
     another machine).";

fn has_expired(node: &MemberStatus) -> bool {
    node.certificate_expires_in_s == Some(0)
}

/// Reports members with expired certificates. These members are running, but their peers reject them.
fn expired_certificates(status: &StatusResponse) -> Option<HealthCheck> {
    let expired = member_ids(status, has_expired);
    (!expired.is_empty()).then(|| {
        HealthCheck::new(
            CheckCode::CertificateExpired,
            format!(
                "the certificate has expired on {}. Other nodes reject expired certificates. {RENEW_HINT}",
                expired.join(", ")
            ),
        )
    })
}

/// Reports unreachable members, or the loss of a voting majority, with the commands to recover.
fn down_nodes(status: &StatusResponse) -> Option<HealthCheck> {
    let all = status.nodes.len();
    // A member that is rejected only because its certificate has expired is not down.
    let is_down = |node: &MemberStatus| node.state == NodeState::Down && !has_expired(node);
    let down = member_ids(status, is_down);
    let voters = status.nodes.iter().filter(|node| !is_down(node) && !node.non_voting).count();
    if voters <= all / 2 {
        let lost: String = down.iter().map(|node| format!(" {node}")).collect();
        return Some(HealthCheck::new(
            CheckCode::NoMajority,
            format!(
                "only {voters} of {all} members can vote, so the layout cannot be changed.\nIf this is \
                 a network partition, wait. Both sides exchange their writes when \
                 they reconnect.\nIf nodes are stopped, start them (add `--seed HOST:PORT` if \
                 addresses changed).\nOnly if nodes or their disks are permanently lost, run `gramme \
                 plan unsafe-recover{lost}` to preview the data loss of a recovery."
            ),
        ));
    }
    let first = down.first()?;
    Some(HealthCheck::new(
        CheckCode::NodeDown,
        format!(
            "cannot reach {}.\nIf this is a network partition, wait. {first} catches up when it \
             reconnects.\nIf {first} is stopped, start it (add `--seed HOST:PORT` if addresses \
             changed).\nIf {first} is permanently lost, join a new node, and run `gramme plan replace \
             {first} NEW`, `gramme plan force-remove {first}` and `gramme plan commit --id ID`. To continue with \
             fewer nodes, omit the first command.",
            down.join(", ")
        ),
    ))
}

/// Extends a check about unreachable members if the responding node is unverified without them.
fn with_restart_advice(mut check: HealthCheck, status: &StatusResponse) -> HealthCheck {
    let is_ineligible = |node: &MemberStatus| node.id == status.node && node.quorum_eligible == Some(false);
    let has_down_member = status.nodes.iter().any(|node| node.state == NodeState::Down);
    if has_down_member && status.partitions_recovering == 0 && status.nodes.iter().any(is_ineligible) {
        check.message += "\nThis node's replicas are unverified until another owner or a node of its site responds. They \
             serve only buckets that need one replica. Updates of values from before the restart, such as INCR, also need \
             the setting `allow_provisional_updates` (docs/troubleshooting.md).";
    }
    check
}

/// Reports the pairs of members that both respond to this node, but do not reach each other.
fn broken_links(status: &StatusResponse) -> Option<HealthCheck> {
    const MAX_NAMED: usize = 6;
    let mut pairs = Vec::new();
    for (at, one) in status.nodes.iter().enumerate() {
        let is_cut_off = |other: &&MemberStatus| {
            one.unreachable.contains(&other.id) && other.unreachable.contains(&one.id)
        };
        pairs.extend(
            status.nodes[at + 1..]
                .iter()
                .filter(is_cut_off)
                .map(|other| format!("{} and {}", one.id, other.id)),
        );
    }
    if pairs.len() > MAX_NAMED {
        let others = pairs.split_off(MAX_NAMED).len();
        pairs.push(format!("{others} more"));
    }
    let message = format!(
        "these nodes are running, but do not reach each other: {}. Check the firewall and the routes between them.",
        pairs.join("; ")
    );
    (!pairs.is_empty()).then(|| HealthCheck::new(CheckCode::LinkDown, message))
}

/// Reports a member that is much slower than its peers.
fn degraded_node(status: &StatusResponse, node: &MemberStatus) -> Option<HealthCheck> {
    let (operations, suspects) = match node.degraded? {
        Degradation::DiskWrites => ("disk writes", "its disk"),
        Degradation::DiskReads => ("disk reads", "its disk"),
        Degradation::Network => ("network responses", "its network and its CPU load"),
    };
    let name = &node.id;
    let remedy = if has_spare_owner(status) {
        format!(
            "stop or replace {name}. Requests with a quorum of all {} replicas fail while it is stopped",
            status.n
        )
    } else {
        format!("replace {name}")
    };
    let message = format!(
        "the {operations} of {name} are, or recently were, much slower than those of its peers. Other nodes are \
         preferred until it has recovered. Check {suspects}. If the fault persists, {remedy}."
    );
    Some(HealthCheck::new(CheckCode::NodeDegraded, message))
}

/// Returns `true` if every key has a majority of healthy owners, because at most one member has a fault.
fn has_spare_owner(status: &StatusResponse) -> bool {
    let faulty = member_ids(status, |node| {
        node.degraded.is_some() || node.state != NodeState::Alive || node.quorum_eligible == Some(false)
    });
    status.n >= 3 && status.nodes.len() >= 3 && !status.under_replicated && faulty.len() <= 1
}

/// The reason for the check `not-safe-to-stop`, with node IDs in place of names.
pub enum StopBlocker {
    /// The only fault is that this member is degraded, so it may be stopped, but no other may.
    DegradedMember(String),
    /// A description of conditions that resolve without operator action.
    Pending(String),
}

fn not_safe_to_stop(status: &StatusResponse) -> HealthCheck {
    let message = match stop_blocker(status) {
        StopBlocker::DegradedMember(name) => {
            format!("do not stop a node other than {name}, which is degraded and may lack recent writes.")
        }
        StopBlocker::Pending(conditions) => {
            format!(
                "do not stop a node yet: {conditions}. Run `gramme status --wait` to wait until it is safe."
            )
        }
    };
    HealthCheck::new(CheckCode::NotSafeToStop, message)
}

/// Explains why a cluster with the check `not-safe-to-stop` is not healthy.
pub fn stop_blocker(status: &StatusResponse) -> StopBlocker {
    let moves = status.partitions_transferring > 0 || status.under_replicated;
    let reasons = [
        "no response from",
        "replicas are not quorum-eligible yet on",
        "writes are not yet acknowledged by",
        "handoff is pending on",
        "anti-entropy after an outage is pending on",
        "voting on layout changes is not yet possible on",
        "an index is still being built on",
    ];
    let degraded = member_ids(status, |node| node.degraded.is_some());
    let has_late_member = !degraded.is_empty() || status.nodes.iter().any(|node| node.unacknowledged_writes);
    let reason = |node: &MemberStatus| {
        let is = [
            node.state == NodeState::Suspect || !node.responded,
            node.quorum_eligible == Some(false),
            node.unacknowledged_writes,
            // All members have these while one of them is late, so naming them would point away from the cause.
            node.pending_handoff && !has_late_member,
            node.needs_anti_entropy && !has_late_member,
            node.non_voting,
            node.index_builds.as_ref().is_some_and(|builds| builds.in_use),
        ];
        is.iter().position(|is| *is)
    };
    let are_others_ready = status.nodes.iter().all(|node| node.degraded.is_some() || reason(node).is_none());
    if let [name] = degraded[..]
        && are_others_ready
        && has_spare_owner(status)
        && !moves
    {
        return StopBlocker::DegradedMember(name.to_owned());
    }
    let messages = reasons.iter().enumerate().filter_map(|(at, text)| {
        let node_ids = member_ids(status, |node| reason(node) == Some(at));
        (!node_ids.is_empty()).then(|| format!("{text} {}", node_ids.join(", ")))
    });
    let late =
        (!degraded.is_empty()).then(|| format!("recent writes may be missing on {}", degraded.join(", ")));
    let text: Vec<String> =
        messages.chain(late).chain(moves.then(|| "partitions are being transferred".to_owned())).collect();
    StopBlocker::Pending(text.join("; "))
}

/// Reports when several members are not quorum-eligible, because their recoveries may be waiting for each
/// other.
fn ineligible_nodes(status: &StatusResponse) -> Option<HealthCheck> {
    let ineligible = member_ids(status, |node| node.responded && node.is_alive_but_ineligible());
    (ineligible.len() > 1).then(|| {
        HealthCheck::new(
            CheckCode::NodesIneligible,
            format!(
                "replicas on {} are not quorum-eligible. If this lasts more than a minute, these nodes \
             have lost data and are waiting for each other. In that case, run `gramme accept-data-loss \
             --endpoint HOST:PORT` with the HTTP address of the node that has the most keys.",
                ineligible.join(", ")
            ),
        )
    })
}

/// Reports the responding node's partitions that may be missing acknowledged writes, and what their recovery
/// is waiting for.
fn recovering_partitions(status: &StatusResponse) -> Option<HealthCheck> {
    let partitions = Some(status.partitions_recovering).filter(|partitions| *partitions > 0)?;
    let lacks = format!(
        "{partitions} partitions on this node may be missing acknowledged writes and are not quorum-eligible"
    );
    if status.n == 1 {
        return Some(HealthCheck::new(
            CheckCode::PartitionsRecovering,
            format!(
                "{lacks}. No other node has replicas. Run `gramme accept-data-loss --endpoint \
                 HOST:PORT` to continue without the lost writes."
            ),
        ));
    }
    let waits_for = status.recovery_waiting_for.join(", ");
    let degraded = member_ids(status, |node| node.degraded.is_some() && !node.is_self).join(", ");
    let delay = if degraded.is_empty() {
        degraded
    } else {
        format!(" It also waits for degraded owners: {degraded}.")
    };
    Some(HealthCheck::new(
        CheckCode::PartitionsRecovering,
        match waits_for.is_empty() {
            true => {
                format!(
                    "{lacks}. Recovery finishes once they have synchronized with all other owners, \
                     which must be quorum-eligible.{delay}"
                )
            }
            false => format!(
                "{lacks}. Waiting for {waits_for} to confirm that all hints for these partitions have \
                 been delivered."
            ),
        },
    ))
}

/// Reports a pending repair, disk pressure, clock skew and unresponsiveness on one member.
fn node_problems(node: &MemberStatus) -> Vec<HealthCheck> {
    // A node with a full disk responds late to some requests, so suspect nodes are included.
    let accepts = match node.disk_pressure.filter(|_| node.state != NodeState::Down) {
        Some(DiskPressure::Low) => Some((CheckCode::DiskLow, "no writes that add data")),
        Some(DiskPressure::Full) => Some((CheckCode::DiskFull, "no writes")),
        _ => None,
    };
    let name = &node.id;
    let full = accepts.map(|(code, accepts)| {
        HealthCheck::new(code, format!("{name} is low on disk space and accepts {accepts}. New writes are under-replicated until you \
             free space."))
    });
    let skew = node.clock_skew_ms.map(|skew| {
        HealthCheck::new(
            CheckCode::ClockSkew,
            format!(
                "the clock of {name} is skewed by {}. The node does not coordinate last-write-wins \
                 puts until its clock is corrected.",
                format_millis(skew)
            ),
        )
    });
    let unresponsive = node.unresponsive.then(|| {
        HealthCheck::new(
            CheckCode::NodeUnresponsive,
            format!("{name} is running but does not respond to clients. Check its log and restart it."),
        )
    });
    let repair = node.pending_repair.map(|repair| {
        HealthCheck::new(
            CheckCode::RepairPending,
            format!("{name} {}", describe_repair(repair, node.repair_shortfall_bytes)),
        )
    });
    repair.into_iter().chain(full).chain(skew).chain(unresponsive).collect()
}

/// Reports a clock that is wrong, but not enough for its node to stop coordinating writes.
fn clock_offset(node: &MemberStatus) -> Option<HealthCheck> {
    let offset_ms = node.clock_offset_ms.filter(|offset| offset.unsigned_abs() > CLOCK_OFFSET_WARNING_MS)?;
    if node.clock_skew_ms.is_some() || node.state == NodeState::Down {
        return None;
    }
    let direction = if offset_ms > 0 { "ahead" } else { "behind" };
    let message = format!(
        "the clock of {} is {} {direction}, so an earlier write can win over a later one. Synchronize the \
         clock with NTP.",
        node.id,
        format_millis(offset_ms.unsigned_abs())
    );
    Some(HealthCheck::new(CheckCode::ClockOffset, message))
}

fn describe_repair(repair: PendingRepair, shortfall_bytes: u64) -> String {
    match repair {
        PendingRepair::Checking => "had a disk error, and is checking its files.".to_owned(),
        PendingRepair::Unreadable => "cannot read part of its store. It waits until the disk works again, or until all other \
             members have read their copies. If neither will happen, start it once with `--discard-unreadable`.".to_owned(),
        PendingRepair::NeedsSpace => {
            format!("has corrupt or unreadable files. Free {} MiB of disk space so that it can repair them.", shortfall_bytes.div_ceil(1 << 20))
        }
        PendingRepair::Failed => "could not repair its corrupt or unreadable files, and tries again within ten minutes. Check its log and its disk.".to_owned(),
        PendingRepair::NeedsRestart => "has corrupt files. It restarts to repair them when all other members are up and every key has a quorum.".to_owned(),
    }
}

/// Reports properties that no request can meet. Such requests count as invalid, so no other alert covers them.
fn excessive_quorum(status: &StatusResponse) -> Option<HealthCheck> {
    let ExcessiveQuorum { bucket_type, bucket } = status.excessive_quorum.as_ref()?;
    let bucket = bucket.as_ref().map(|bucket| format!(" {bucket}")).unwrap_or_default();
    let message = format!(
        "requests fail because a bucket's r, w, pr or pw exceeds N = {}. Run `gramme props --type \
         {bucket_type}{bucket}` to find the property, and append a setting such as `w=quorum` to lower it.",
        status.n
    );
    Some(HealthCheck::new(CheckCode::QuorumExceedsReplicas, message))
}

/// Reports that keys have fewer replicas than the operator has set, and will not get them without a plan.
fn too_few_replicas(status: &StatusResponse) -> Option<HealthCheck> {
    let StatusResponse { n, wanted_n, partitions_below_n, .. } = *status;
    let message = if n < wanted_n && !status.sites.is_empty() {
        format!(
            "N is {n} instead of {wanted_n}, because a site has too few members. Join new nodes, or lower its replicas in \
             the layout file, and run `gramme plan apply FILE`."
        )
    } else if n < wanted_n {
        let remedy = if status.nodes.len() >= usize::from(wanted_n) {
            format!(
                "Make sure that {wanted_n} members have a weight above 0, and run `gramme plan set-replicas {wanted_n}`"
            )
        } else if status.nodes.iter().any(|node| !node.zone.is_empty()) {
            "Join new nodes, and run `gramme plan add NODE --zone ZONE`".to_owned()
        } else {
            "Join new nodes, and run `gramme plan add NODE`".to_owned()
        };
        format!(
            "N is {n} instead of {wanted_n}, because the cluster has too few members. {remedy} and `gramme plan commit --id ID`. To \
             keep N at {n}, stage `gramme plan set-replicas {n}` instead."
        )
    } else if partitions_below_n > status.single_replica_partitions
        && status.partitions_transferring == 0
        && !status.under_replicated
    {
        format!(
            "{partitions_below_n} partitions have fewer than {n} replicas, because transfers were canceled. Run `gramme plan \
             set-replicas {n}` and `gramme plan commit --id ID`."
        )
    } else {
        return None;
    };
    Some(HealthCheck::new(CheckCode::TooFewReplicas, message))
}

/// Reports a replication factor that is too low to tolerate a node failure.
fn low_replication(status: &StatusResponse) -> Option<HealthCheck> {
    // With sites, one of two owners serves while the other is down.
    let has_sites = !status.sites.is_empty();
    let n = Some(status.n).filter(|n| *n == 1 || !has_sites && status.wanted_n.max(*n) < DEFAULT_N)?;
    let first =
        if status.nodes.len() >= usize::from(DEFAULT_N) { "" } else { " once the cluster has three nodes" };
    let more = if has_sites {
        "Add nodes, raise the replicas in the layout file, and run `gramme plan apply FILE`.".to_owned()
    } else if status.wanted_n < DEFAULT_N {
        format!("Run `gramme plan set-replicas {DEFAULT_N}`{first}.")
    } else {
        "Add nodes.".to_owned()
    };
    Some(match n {
        1 => HealthCheck::new(
            CheckCode::NoRedundancy,
            format!("each key has only one replica, so losing a node loses data. {more}"),
        ),
        _ => HealthCheck::new(
            CheckCode::LowReplicationFactor,
            format!("N = {n}, so some keys have no quorum of owners while a node is down. {more}"),
        ),
    })
}

/// Reports partitions that have only one replica although N is higher, because transfers were canceled.
fn single_replica_partitions(status: &StatusResponse) -> Option<HealthCheck> {
    let n = Some(status.n).filter(|n| *n > 1)?;
    let count = Some(status.single_replica_partitions)
        .filter(|count| *count > 0 && status.partitions_transferring == 0)?;
    Some(HealthCheck::new(
        CheckCode::SingleReplicaPartitions,
        format!(
            "{count} partitions have only one replica, although N = {n}. Run `gramme plan set-replicas \
             {}` and `gramme plan commit --id ID`.",
            status.wanted_n
        ),
    ))
}

/// Reports a name that several nodes share. Such nodes can only be addressed by ID or address.
fn duplicate_names(status: &StatusResponse) -> Option<HealthCheck> {
    let unassigned = status.unassigned_nodes.iter().map(|node| node.name.as_str());
    let mut names: Vec<&str> = status.nodes.iter().map(|node| node.name.as_str()).chain(unassigned).collect();
    names.sort_unstable();
    let twice = names.windows(2).find(|pair| pair[0] == pair[1] && !pair[0].is_empty())?;
    Some(HealthCheck::new(
        CheckCode::DuplicateNodeName,
        format!(
            "several nodes are named {}. Unless one replaces the other, give each a unique `name`.",
            twice[0]
        ),
    ))
}

/// Reports members that run different releases, as is normal during a rolling upgrade.
fn mixed_versions(status: &StatusResponse) -> Option<HealthCheck> {
    if !status.has_mixed_versions() {
        return None;
    }
    let mut groups: BTreeMap<(u8, &str), Vec<&str>> = BTreeMap::new();
    for node in &status.nodes {
        if let Some(supported) = node.supported_version {
            groups.entry((supported, node.version.as_str())).or_default().push(&node.id);
        }
    }
    let groups = groups.iter().map(|((supported, release), nodes)| {
        format!("{release} (supports {supported}) on {}", nodes.join(", "))
    });
    let unassigned =
        status.running_unassigned_nodes().map(|node| format!("{} on {} (unassigned)", node.version, node.id));
    Some(HealthCheck::new(
        CheckCode::MixedVersions,
        format!(
            "members run different releases: {}. The cluster version is {}. Install the same release on every node.",
            groups.chain(unassigned).collect::<Vec<_>>().join("; "),
            status.cluster_version
        ),
    ))
}

/// Reports that every member supports a higher version than the cluster version.
fn pending_upgrade(status: &StatusResponse) -> Option<HealthCheck> {
    let current = status.cluster_version;
    let target = status.pending_upgrade()?;
    let lacking = if current < 2 { ", at which Redis requests on several keys are not atomic" } else { "" };
    Some(HealthCheck::new(
        CheckCode::UpgradePending,
        format!(
            "all members support cluster version {target}, but the cluster is at version {current}{lacking}. To enable the \
             new features, run `gramme plan upgrade` and `gramme plan commit --id ID`. Afterwards, nodes cannot be downgraded."
        ),
    ))
}

/// Reports the rate and the remaining time of a member's recovery and inbound transfers.
fn receiving_data(node: &MemberStatus) -> Option<HealthCheck> {
    let message = format!("{} is receiving {}.", node.id, node.receiving.as_ref()?);
    Some(HealthCheck::new(CheckCode::ReceivingData, message))
}

fn describe_builds(node: &MemberStatus, IndexBuilds { count, percent, .. }: &IndexBuilds) -> String {
    format!("{} has built {percent}% of {count} {}", node.id, if *count == 1 { "index" } else { "indexes" })
}

/// Reports the progress of a member's index builds.
fn running_index_build(node: &MemberStatus) -> Option<HealthCheck> {
    let builds = node.index_builds.as_ref().filter(|builds| builds.state == BuildState::Building)?;
    let message = format!("{}. Run `gramme index list` for details.", describe_builds(node, builds));
    Some(HealthCheck::new(CheckCode::IndexBuilding, message))
}

/// Reports index builds that cannot finish without the operator.
fn blocked_index_build(node: &MemberStatus) -> Option<HealthCheck> {
    let builds = node.index_builds.as_ref()?;
    let reason = match builds.state {
        BuildState::Paused => "is low on disk space. Free space, or run `gramme index drop BUCKET NAME`",
        BuildState::Stalled => "cannot read some of its data. Check its log and its disk",
        BuildState::Ready | BuildState::Building | BuildState::Unknown => return None,
    };
    Some(HealthCheck::new(
        CheckCode::IndexBuildBlocked,
        format!("{}, but {reason}.", describe_builds(node, builds)),
    ))
}

/// Reports partition transfers that are in progress or paused.
fn transfers(status: &StatusResponse) -> Option<HealthCheck> {
    let moving = status.partitions_transferring;
    match (status.transfers_paused, moving) {
        (false, 0) => None,
        (false, _) => Some(HealthCheck::new(
            CheckCode::TransfersInProgress,
            format!(
                "{moving} partitions are being transferred to new owners. Run `gramme transfers --watch` \
                 to follow the progress."
            ),
        )),
        (true, _) => Some(HealthCheck::new(
            CheckCode::TransfersPaused,
            format!(
                "transfers are paused, and {moving} partitions are waiting. Run `gramme transfers \
                 --resume` to continue."
            ),
        )),
    }
}

/// Reports nodes that have joined but own no partitions yet.
fn unassigned_nodes(status: &StatusResponse) -> Vec<HealthCheck> {
    let check = |node: &UnassignedNode| {
        let name = &node.id;
        let predecessor = status.nodes.iter().find(|member| !member.responded && member.name == node.name);
        if let Some(MemberStatus { id: old, .. }) = predecessor.filter(|_| node.state == NodeState::Alive) {
            let message = format!(
                "{name} has joined under the name of the unreachable member {old}. If that member is permanently lost, run \
                 `gramme plan replace {old} {name}`, `gramme plan force-remove {old}` and `gramme plan commit --id ID`."
            );
            return HealthCheck::new(CheckCode::NodeUnassigned, message);
        }
        match node.state == NodeState::Alive {
            true => HealthCheck::new(
                CheckCode::NodeUnassigned,
                format!(
                    "{name} has joined but owns no partitions. Run `gramme plan add {name}`, or \
                     `gramme plan replace OLD {name}` if it replaces another node."
                ),
            ),
            false => HealthCheck::new(
                CheckCode::UnassignedNodeDown,
                format!("{name} has joined but is unreachable. Start it."),
            ),
        }
    };
    status.unassigned_nodes.iter().map(check).collect()
}

/// Reports garbage collection that is far behind its schedule although no member blocks it.
fn lagging_gc(status: &StatusResponse) -> Option<HealthCheck> {
    let text = || {
        format!(
            "garbage collection on this node is {} behind, and at least {} deleted or expired keys still use \
             disk space. After an outage, wait for anti-entropy to finish. Otherwise reduce the write rate or \
             add nodes.",
            format_millis(status.gc_lag_ms),
            status.gc_keys_pending
        )
    };
    (status.gc_lag_ms >= GC_LAG_WARNING_MS && blocked_gc(status).is_none())
        .then(|| HealthCheck::new(CheckCode::GcFallingBehind, text()))
}

/// Reports members that block tombstone GC because they are unreachable, degraded or low on disk space.
fn blocked_gc(status: &StatusResponse) -> Option<HealthCheck> {
    let waiting = Some(status.gc_keys_pending).filter(|waiting| *waiting > 0)?;
    let mut conditions = Vec::new();
    if !status.gc_blocked_by.is_empty() {
        conditions.push(format!("{} can be reached without delay", status.gc_blocked_by.join(", ")));
    }
    let low: Vec<&str> = status
        .nodes
        .iter()
        .filter(|node| matches!(node.disk_pressure, Some(DiskPressure::Low | DiskPressure::Full)))
        .map(|node| node.name.as_str())
        .collect();
    if !low.is_empty() && status.gc_lag_ms >= GC_LAG_LOW_DISK_MS {
        conditions.push(format!("disk space is freed on {}", low.join(", ")));
    }
    let text =
        || format!("tombstone GC for at least {waiting} keys is blocked until {}.", conditions.join(" and "));
    (!conditions.is_empty()).then(|| HealthCheck::new(CheckCode::GcBlocked, text()))
}

/// Reports background work that is throttled to less than half of its configured rate.
fn throttled_background_work(status: &StatusResponse) -> Option<HealthCheck> {
    let now = status.background.bytes_per_second >> 20;
    let max = status.background.max_bytes_per_second >> 20;
    let text = || {
        format!(
            "background work is throttled to {now} of {max} MiB/s to protect clients, because this node's \
             disk or CPU is busy."
        )
    };
    (now < max / 2).then(|| HealthCheck::new(CheckCode::BackgroundThrottled, text()))
}

fn format_millis(millis: u64) -> String {
    format_duration(Duration::from_millis(millis))
}

fn scrub(status: &StatusResponse) -> Option<HealthCheck> {
    let scrub = status.scrub.as_ref()?;
    let done = scrub.done;
    let total = scrub.total;
    let millis = scrub.elapsed_ms;
    let remaining =
        (total.saturating_sub(done) * millis).checked_div(done).map_or_else(|| "?".to_owned(), format_millis);
    Some(HealthCheck::new(
        CheckCode::ScrubInProgress,
        format!("scrubbed {done} of {total} partitions in {}, {remaining} remaining.", format_millis(millis)),
    ))
}

/// Reports the hinted handoff and anti-entropy work that the responding node is doing for a member.
fn peer_activity(node: &MemberStatus) -> Vec<HealthCheck> {
    let name = &node.id;
    let comparing = node.exchange.as_ref().filter(|exchange| exchange.leaves > 0).map(|exchange| {
        let partitions = exchange.partitions;
        let leaves = exchange.leaves;
        let keys = exchange.keys;
        HealthCheck::new(
            CheckCode::AntiEntropyInProgress,
            format!(
                "anti-entropy with {name}: {partitions} partitions and {leaves} Merkle leaves remaining, \
             {keys} keys repaired."
            ),
        )
    });
    hints(&node.hints, name).into_iter().chain(comparing).collect()
}

/// Reports the hints that the responding node stores for the member `name`, and the progress of their
/// delivery.
fn hints(hints: &HintStatus, name: &str) -> Option<HealthCheck> {
    let hint_count = Some(hints.count).filter(|hint_count| *hint_count > 0)?;
    let bytes = hints.bytes;
    let summary = format!("this node stores {hint_count} hints ({bytes} bytes) for {name}");
    Some(HealthCheck::new(
        CheckCode::HintsPending,
        match hints.delivered.zip(hints.elapsed_ms) {
            None => format!("{summary}. They will be delivered when that node is reachable."),
            Some((done, millis)) => {
                let rate = done * 1_000 / millis.max(1);
                let remaining = hint_count
                    .checked_div(rate)
                    .map_or_else(|| "?".to_owned(), |remaining| format_millis(remaining * 1_000));
                format!("{summary}: {done} delivered, {rate}/s, {remaining} remaining.")
            }
        },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A change to the status of a member.
    type Mutation = fn(&mut MemberStatus);

    /// Returns the status of a healthy cluster with members n1, n2 and n3.
    fn three_nodes() -> StatusResponse {
        let member = |number: u8| MemberStatus {
            id: format!("{number:016x}"),
            name: format!("n{number}"),
            responded: true,
            quorum_eligible: Some(true),
            disk_pressure: Some(DiskPressure::Normal),
            ..MemberStatus::default()
        };
        let nodes = (1..=3).map(member).collect();
        StatusResponse { quorum_available: true, n: 3, wanted_n: 3, nodes, ..StatusResponse::default() }
    }

    fn codes(status: &StatusResponse) -> Vec<CheckCode> {
        status.checks.iter().map(|check| check.code).collect()
    }

    #[test]
    fn advice_for_missing_replicas_keeps_wanted_n() {
        for (n, partitions_below_n, single_replica_partitions) in [(2, 0, 0), (3, 5, 0), (2, 5, 5)] {
            let mut status =
                StatusResponse { n, partitions_below_n, single_replica_partitions, ..three_nodes() };
            evaluate(&mut status, true);
            assert_eq!(codes(&status).last(), Some(&CheckCode::TooFewReplicas));
            assert!(
                status.checks.iter().all(|check| check.message.contains("set-replicas 3` and")),
                "{:?}",
                status.checks
            );
        }
    }

    #[test]
    fn receiving_member_is_shown_with_rate_and_remaining_time() {
        for (bytes_per_second, remaining_bytes, remaining_s, expected) in [
            (20_000_000, Some(2_500_000_000), Some(125), "20 MB/s; about 2500 MB and 2m 5s remaining."),
            (0, Some(50_000), None, "0 bytes/s; about 50 KB remaining."),
            (0, Some(0), None, "0 bytes/s; the remaining time is unknown."),
        ] {
            let mut status = three_nodes();
            status.nodes[1].receiving =
                Some(crate::status::ReceivingStatus { bytes_per_second, remaining_bytes, remaining_s });
            evaluate(&mut status, true);
            assert_eq!(codes(&status), [CheckCode::ReceivingData]);
            assert!(status.checks[0].message.ends_with(expected), "{:?}", status.checks);
        }
    }

    #[test]
    fn gc_backlog_is_attributed_to_unreachable_node_or_to_load() {
        for (gc_lag_ms, gc_blocked_by, expected) in [
            (GC_LAG_WARNING_MS - 1, vec![], vec![]),
            (GC_LAG_WARNING_MS, vec![], vec![CheckCode::GcFallingBehind]),
            (GC_LAG_WARNING_MS, vec!["n3".to_owned()], vec![CheckCode::GcBlocked]),
        ] {
            let mut status = StatusResponse { gc_keys_pending: 9, gc_lag_ms, gc_blocked_by, ..three_nodes() };
            evaluate(&mut status, true);
            assert_eq!(codes(&status), expected);
        }
    }

    #[test]
    fn gc_backlog_is_attributed_to_member_that_is_low_on_disk() {
        let mut status = StatusResponse { gc_keys_pending: 9, gc_lag_ms: GC_LAG_WARNING_MS, ..three_nodes() };
        status.nodes[2].disk_pressure = Some(DiskPressure::Low);
        evaluate(&mut status, true);
        assert_eq!(codes(&status), [CheckCode::DiskLow, CheckCode::GcBlocked]);
        let cause = format!("disk space is freed on {}", status.nodes[2].name);
        assert!(format!("{:?}", status.checks[1]).contains(&cause), "{status:?}");
    }

    #[test]
    fn old_or_future_backup_is_warning() {
        let overdue = vec![CheckCode::BackupOverdue];
        for (age_s, expected) in [(Some(60), vec![]), (Some(61), overdue.clone()), (None, overdue)] {
            let last_backup = Some(BackupStatus { started_at_ms: 1, age_s });
            let mut status = StatusResponse { last_backup, backup_max_age_s: 60, ..three_nodes() };
            evaluate(&mut status, true);
            assert_eq!((codes(&status), status.healthy), (expected, true));
        }
    }

    #[test]
    fn expired_secret_is_warning_for_limited_time() {
        for (elapsed, expected) in [(0, vec![CheckCode::SecretExpired]), (EXPIRED_WARNING_SECS, vec![])] {
            let mut status = StatusResponse { secret_expired_ago_s: Some(elapsed), ..three_nodes() };
            evaluate(&mut status, true);
            assert_eq!((codes(&status), status.healthy), (expected, true));
        }
    }

    #[test]
    fn degraded_member_is_named_and_may_be_stopped() {
        let mut status = three_nodes();
        status.nodes[0].needs_anti_entropy = true;
        status.nodes[2].responded = false;
        status.nodes[2].degraded = Some(Degradation::DiskReads);
        evaluate(&mut status, false);
        assert_eq!(codes(&status), [CheckCode::NotSafeToStop, CheckCode::NodeDegraded]);
        assert!(status.checks[0].message.starts_with("do not stop a node other than n3"), "{status:?}");
        assert!(status.checks[1].message.starts_with("the disk reads of n3"), "{status:?}");

        status.nodes[1].quorum_eligible = Some(false);
        evaluate(&mut status, false);
        assert!(
            status.checks[0].message.starts_with("do not stop a node yet"),
            "quorums need n3 now: {status:?}"
        );
    }

    #[test]
    fn stop_of_degraded_member_is_not_advised_if_quorums_need_it() {
        for (n, state, is_advised) in
            [(3, NodeState::Alive, true), (2, NodeState::Alive, false), (3, NodeState::Down, false)]
        {
            let mut status = StatusResponse { n, ..three_nodes() };
            status.nodes[1].state = state;
            status.nodes[2].degraded = Some(Degradation::DiskWrites);
            evaluate(&mut status, false);
            for advice in ["stop or replace n3", "quorum of all 3 replicas fail", "other than n3"] {
                let has_advice = status.checks.iter().any(|check| check.message.contains(advice));
                assert_eq!(has_advice, is_advised, "{status:?}");
            }
        }
    }

    #[test]
    fn stable_cluster_is_healthy_without_checks() {
        let mut status = three_nodes();
        evaluate(&mut status, true);
        assert!(status.healthy && status.checks.is_empty(), "{status:?}");
    }

    #[test]
    fn down_node_is_reported_first() {
        let mut status = three_nodes();
        status.nodes[2].state = NodeState::Down;
        status.transfers_paused = true;
        evaluate(&mut status, true);
        assert!(!status.healthy);
        assert_eq!(codes(&status), [CheckCode::NodeDown, CheckCode::TransfersPaused]);
        let text = &status.checks[0].message;
        assert!(
            text.starts_with("cannot reach n3.")
                && text.contains("`gramme plan replace n3 NEW`, `gramme plan force-remove n3`"),
            "{text}"
        );
    }

    #[test]
    fn unstable_cluster_names_suspect_or_silent_member() {
        let mutations: [Mutation; 2] =
            [|node| node.state = NodeState::Suspect, |node| node.responded = false];
        for mutate in mutations {
            let mut status = three_nodes();
            mutate(&mut status.nodes[0]);
            evaluate(&mut status, false);
            assert!(!status.healthy);
            assert_eq!(codes(&status), [CheckCode::NotSafeToStop]);
            let text = &status.checks[0].message;
            assert!(text.starts_with("do not stop a node yet: no response from n1"), "{text}");
        }
    }

    #[test]
    fn messages_use_ids_when_names_are_ambiguous() {
        let mut status = three_nodes();
        for node in &mut status.nodes {
            node.name = "x".to_owned();
        }
        for node in &mut status.nodes[1..] {
            node.state = NodeState::Down;
        }
        evaluate(&mut status, true);
        assert_eq!(codes(&status), [CheckCode::NoMajority, CheckCode::DuplicateNodeName]);
        let text = &status.checks[0].message;
        assert!(text.contains("plan unsafe-recover 0000000000000002 0000000000000003"), "{text}");
    }

    #[test]
    fn member_problem_sets_code_and_health() {
        let cases: [(Mutation, CheckCode, bool); 12] = [
            (|node| node.split_brain = true, CheckCode::SplitBrain, false),
            (|node| node.disk_pressure = Some(DiskPressure::Low), CheckCode::DiskLow, false),
            (|node| node.disk_pressure = Some(DiskPressure::Full), CheckCode::DiskFull, false),
            (|node| node.clock_skew_ms = Some(5_000), CheckCode::ClockSkew, false),
            (|node| node.clock_offset_ms = Some(-1_500), CheckCode::ClockOffset, true),
            (|node| node.pending_repair = Some(PendingRepair::Unreadable), CheckCode::RepairPending, false),
            (|node| node.unresponsive = true, CheckCode::NodeUnresponsive, false),
            (|node| node.certificate_expires_in_s = Some(0), CheckCode::CertificateExpired, false),
            (|node| node.certificate_expires_in_s = Some(60), CheckCode::CertificateExpiring, true),
            (|node| node.tls_certificate_expires_in_s = Some(0), CheckCode::CertificateExpired, false),
            (|node| node.tls_certificate_expires_in_s = Some(60), CheckCode::CertificateExpiring, true),
            (|node| node.disk_used_percent = 90, CheckCode::DiskFillingUp, true),
        ];
        for (mutate, code, is_healthy) in cases {
            let mut status = three_nodes();
            mutate(&mut status.nodes[0]);
            evaluate(&mut status, true);
            assert_eq!((codes(&status), status.healthy), (vec![code], is_healthy));
        }
    }

    #[test]
    fn identity_conflict_is_split_brain_only_with_split_brain_message() {
        for (message, code) in
            [(SPLIT_BRAIN_MESSAGE, CheckCode::SplitBrain), ("other", CheckCode::IdentityConflict)]
        {
            let mut status = StatusResponse { identity_conflict: Some(message.to_owned()), ..three_nodes() };
            evaluate(&mut status, true);
            assert_eq!(codes(&status), [code]);
        }
    }

    #[test]
    fn isolated_node_says_what_it_serves_after_restart() {
        for is_verified in [false, true] {
            let mut status = three_nodes();
            status.node.clone_from(&status.nodes[0].id);
            status.nodes[0].quorum_eligible = Some(is_verified);
            for node in &mut status.nodes[1..] {
                node.state = NodeState::Down;
            }
            evaluate(&mut status, false);
            assert_eq!(status.checks[0].message.contains("unverified"), !is_verified);
        }
    }

    #[test]
    fn members_are_not_ineligible_before_first_heartbeat() {
        for (eligible, expected) in [(None, vec![]), (Some(false), vec![CheckCode::NodesIneligible])] {
            let mut status = three_nodes();
            for node in &mut status.nodes {
                node.quorum_eligible = eligible;
            }
            evaluate(&mut status, true);
            assert_eq!(codes(&status), expected);
        }
    }

    #[test]
    fn cluster_stays_healthy_during_rolling_upgrade() {
        let cases = [
            (1, [Some(1); 3], None, "0.1.0"),
            (
                1,
                [Some(2), Some(1), Some(1)],
                Some("0.1.0 (supports 1) on n2, n3; 0.2.0 (supports 2) on n1."),
                "0.2.0 (supports 2)",
            ),
            (1, [Some(2), Some(2), None], None, "0.2.0 (supports 2)"),
            (
                1,
                [Some(2); 3],
                Some("are not atomic. To enable the new features, run `gramme plan upgrade`"),
                "0.2.0 (supports 2)",
            ),
            (2, [Some(2); 3], None, "0.2.0"),
        ];
        for (cluster_version, supported, message, column) in cases {
            let mut status = StatusResponse { cluster_version, ..three_nodes() };
            for (node, supported) in status.nodes.iter_mut().zip(supported) {
                node.supported_version = supported;
                node.version = supported.map(|minor| format!("0.{minor}.0")).unwrap_or_default();
            }
            evaluate(&mut status, true);
            assert!(status.healthy, "{status:?}");
            assert_eq!(status.checks.len(), usize::from(message.is_some()), "{status:?}");
            assert!(message.is_none_or(|part| status.checks[0].message.contains(part)), "{status:?}");
            assert_eq!(status.describe_version(&status.nodes[0]), column);
        }
    }
}
