//! Whether all is well, and what to do if not: the sentences that `gramme status` and the console begin with.
//!
//! "All is well" has one meaning: the next node may now be taken away, with its disk, and nothing that was acknowledged is
//! lost. Whoever replaces all disks, restarts all nodes or rolls out a version waits for that before each.
//!
//! The checks are made from the status that programs get, so that nobody has to guess what its figures mean. What is worst
//! comes first. A check of severity `info` only explains what the node is doing.

use std::time::Duration;

use gramme_config::removal::SPLIT_BRAIN_MESSAGE;
use gramme_config::time::format_duration;

use crate::health_check::{CheckCode, HealthCheck, Severity};
use crate::names::NodeNames;
use crate::status::{
    DiskPressure, HintStatus, LargeGroup, MemberStatus, NodeState, StatusResponse, UnassignedNode,
};

/// The beginning and the end of the `not-safe-to-stop` message, for those who do not wait already.
pub const NOT_READY_PREFIX: &str = "do not take a node away yet: ";
pub const WAIT_HINT: &str = ". `gramme status --wait` ends when you may";

const RESCUE_MODE_MESSAGE: &str = "this node runs apart from its cluster, only so that its data can be saved: run `gramme backup saved \
    --partial --config FILE` here, stop the node, and run `gramme restore saved` in the cluster. That also brings back values \
    that were deleted or replaced since";

/// The usual N. With fewer, a dead node stops requests that need a quorum.
pub(crate) const DEFAULT_N: u8 = 3;

/// How many weeks before something ends that is told.
const EXPIRY_WARNING_SECS: u64 = 30 * 86_400;
/// From how many percent on a disk is said to fill up.
const DISK_WARNING_PERCENT: u8 = 85;

fn large_group(group: &LargeGroup) -> HealthCheck {
    let LargeGroup { bucket, group: name, keys, bytes } = group;
    let megabytes = bytes / 1_000_000;
    HealthCheck::new(
        CheckCode::LargeKeyGroup,
        format!(
            "the group {bucket}/{name}/ has at least {keys} keys of {megabytes} MB, and more nodes cannot share it: write new keys to \
             smaller groups, such as {name}.YEAR-MONTH/"
        ),
    )
}

/// Sets `checks` and `healthy` from the other fields of `status`.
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
        let message = "some keys have no quorum of owners that can be reached and count";
        checks.push(HealthCheck::new(CheckCode::QuorumUnavailable, message.to_owned()));
    }
    checks.extend(expired_certificates(status));
    checks.extend(down_nodes(status));
    checks.extend(ineligible_nodes(status));
    checks.extend(recovering_partitions(status));
    checks.extend(status.nodes.iter().flat_map(node_problems));
    checks.extend(low_replication(status));
    checks.extend(single_replica_partitions(status));
    let is_error = |check: &HealthCheck| check.severity == Severity::Error;
    if !is_stable && !checks.iter().any(is_error) {
        checks.insert(0, HealthCheck::new(CheckCode::NotSafeToStop, not_ready_message(status)));
    }
    checks.extend(expiring_soon(status));
    checks.extend(status.large_groups.iter().map(large_group));
    checks.extend(duplicate_names(status));
    checks.extend(transfers(status));
    checks.extend(unassigned_nodes(status));
    checks.extend(blocked_gc(status));
    checks.extend(throttled_background_work(status));
    checks.extend(scrub(status));
    checks.extend(status.nodes.iter().flat_map(peer_activity));
    if status.rescue_mode {
        // All other advice would make a second cluster of it.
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

/// What ends or fills up by itself in the next weeks.
fn expiring_soon(status: &StatusResponse) -> Vec<HealthCheck> {
    let mut checks = Vec::new();
    for node in &status.nodes {
        let name = &node.id;
        match node.certificate_expires_in_s {
            Some(remaining) if (1..EXPIRY_WARNING_SECS).contains(&remaining) => {
                checks.push(HealthCheck::new(
                    CheckCode::CertificateExpiring,
                    format!(
                        "the certificate of {name} ends in {}, and then the others refuse it: {RENEW_HINT}",
                        format_days(remaining)
                    ),
                ));
            }
            _ => {}
        }
        let used = Some(node.disk_used_percent)
            .filter(|used| *used >= DISK_WARNING_PERCENT && node.disk_pressure == Some(DiskPressure::Normal));
        checks.extend(used.map(|used| {
            HealthCheck::new(
                CheckCode::DiskFillingUp,
                format!("{used} % of the disk of {name} are full: make room, or let more nodes join"),
            )
        }));
    }
    let secret = status.secret_expires_in_s.filter(|remaining| *remaining < EXPIRY_WARNING_SECS);
    checks.extend(secret.map(|remaining| {
        HealthCheck::new(
            CheckCode::SecretExpiring,
            format!(
                "the secret of a user ends in {}: `gramme user list` shows whose",
                format_days(remaining)
            ),
        )
    }));
    checks
}

fn format_days(seconds: u64) -> String {
    format_duration(Duration::from_secs(if seconds < 86_400 { seconds } else { seconds - seconds % 86_400 }))
}

const RENEW_HINT: &str = "run `gramme certificate renew --config FILE` on its machine, with `--token` if the authority's key is on \
    another one";

fn has_expired(node: &MemberStatus) -> bool {
    node.certificate_expires_in_s == Some(0)
}

/// Members whose certificates have ended. They run, but the others refuse them.
fn expired_certificates(status: &StatusResponse) -> Option<HealthCheck> {
    let expired = member_ids(status, has_expired);
    (!expired.is_empty()).then(|| {
        HealthCheck::new(
            CheckCode::CertificateExpired,
            format!(
                "the certificates of {} have ended, so the other nodes refuse them: {RENEW_HINT}",
                expired.join(", ")
            ),
        )
    })
}

/// Members that do not answer, and the command that goes on without them if they are gone for good.
fn down_nodes(status: &StatusResponse) -> Option<HealthCheck> {
    let all = status.nodes.len();
    // Whoever is only refused is not gone.
    let is_down = |node: &MemberStatus| node.state == NodeState::Down && !has_expired(node);
    let down = member_ids(status, is_down);
    let voters = status.nodes.iter().filter(|node| !is_down(node) && !node.non_voting).count();
    if voters <= all / 2 {
        let (lost, node_ids) = (if down.is_empty() { "" } else { " " }, down.join(" "));
        return Some(HealthCheck::new(
            CheckCode::NoMajority,
            format!(
                "members and owners cannot be changed: only {voters} of {all} members can vote. If the others are only cut off, \
                 wait: both sides go on, and get each other's writes when they meet. Start those that are off, with `--seed \
                 HOST:PORT` if addresses have changed. Only if some are off for good, or have lost their disks, `gramme plan \
                 unsafe-recover{lost}{node_ids}` shows what it would cost to continue"
            ),
        ));
    }
    let first = down.first()?;
    Some(HealthCheck::new(
        CheckCode::NodeDown,
        format!(
            "no answer from {}: if it is only cut off, wait: it goes on, and gets what it has missed. Start what is off, with `--seed \
             HOST:PORT` if addresses have changed. To continue without a node that is gone for good: `gramme plan force-remove {first}`",
            down.join(", ")
        ),
    ))
}

/// Why the next node must not be taken away yet, though nobody has to do anything about it.
fn not_ready_message(status: &StatusResponse) -> String {
    let moves = status.partitions_transferring > 0 || status.under_replicated;
    let reasons = [
        "waiting for an answer from",
        "copies do not count yet on",
        "others are to take over data of",
        "not compared with all others since one was away:",
        "no vote on changes yet from",
    ];
    let reason = |node: &MemberStatus| {
        let is = [
            node.state == NodeState::Suspect || !node.responded,
            node.quorum_eligible == Some(false),
            node.pending_handoff,
            node.needs_anti_entropy,
            node.non_voting,
        ];
        is.iter().position(|is| *is)
    };
    let messages = reasons.iter().enumerate().filter_map(|(at, text)| {
        let node_ids = member_ids(status, |node| reason(node) == Some(at));
        (!node_ids.is_empty()).then(|| format!("{text} {}", node_ids.join(", ")))
    });
    let text: Vec<String> = messages.chain(moves.then(|| "partitions change owners".to_owned())).collect();
    format!("{NOT_READY_PREFIX}{}{WAIT_HINT}", text.join("; "))
}

/// Several nodes whose copies do not count may wait for each other.
fn ineligible_nodes(status: &StatusResponse) -> Option<HealthCheck> {
    let ineligible = member_ids(status, |node| node.responded && node.is_alive_but_ineligible());
    (ineligible.len() > 1).then(|| {
        HealthCheck::new(CheckCode::NodesIneligible, format!(
            "the copies of {} do not count. If that does not end in a minute, they have lost data, and wait for each other: let \
             the one of them with the most keys count again (`gramme accept-data-loss --endpoint` and its HTTP address)",
            ineligible.join(", ")
        ))
    })
}

/// Why partitions of the asked node do not count towards quorums, and what they wait for.
fn recovering_partitions(status: &StatusResponse) -> Option<HealthCheck> {
    let partitions = Some(status.partitions_recovering).filter(|partitions| *partitions > 0)?;
    let lacks = format!(
        "{partitions} partitions of this node may lack acknowledged writes, and do not count towards quorums"
    );
    if status.n == 1 {
        return Some(HealthCheck::new(
            CheckCode::PartitionsRecovering,
            format!(
                "{lacks}. No other node has copies: `gramme accept-data-loss --endpoint …` lets them count again, without the lost writes"
            ),
        ));
    }
    let waits_for = status.recovery_waiting_for.join(", ");
    Some(HealthCheck::new(
        CheckCode::PartitionsRecovering,
        match waits_for.is_empty() {
            true => {
                format!(
                    "{lacks}: they count again once they were compared with every other owner, whose copies must count"
                )
            }
            false => format!(
                "{lacks}: waiting for {waits_for} to confirm that no hinted copies are left for them there"
            ),
        },
    ))
}

/// What is wrong with a node that answers.
fn node_problems(node: &MemberStatus) -> Vec<HealthCheck> {
    // While a disk is full, its node answers some questions late.
    let accepts = match node.disk_pressure.filter(|_| node.state != NodeState::Down) {
        Some(DiskPressure::Low) => Some((CheckCode::DiskLow, "deletes")),
        Some(DiskPressure::Full) => Some((CheckCode::DiskFull, "nothing")),
        _ => None,
    };
    let name = &node.id;
    let full = accepts.map(|(code, accepts)| {
        HealthCheck::new(code, format!("the disk of {name} is nearly full, so it takes {accepts}: its keys have fewer copies until it has room"))
    });
    let skew = node.clock_skew_ms.map(|skew| {
        HealthCheck::new(
            CheckCode::ClockSkew,
            format!(
                "the clock of {name} is off by {}, so it does not coordinate last-write-wins puts",
                format_millis(skew)
            ),
        )
    });
    let unresponsive = node.unresponsive.then(|| {
        HealthCheck::new(
            CheckCode::NodeUnresponsive,
            format!("{name} does not answer its clients, though it runs: look at its log, and restart it"),
        )
    });
    full.into_iter().chain(skew).chain(unresponsive).collect()
}

/// Fewer copies than a cluster needs that is to outlive a node.
fn low_replication(status: &StatusResponse) -> Option<HealthCheck> {
    let n = Some(status.n).filter(|n| *n < DEFAULT_N)?;
    let first =
        if status.nodes.len() >= usize::from(DEFAULT_N) { "" } else { "once there are three nodes, " };
    let more = format!("{first}`gramme plan set-replicas {DEFAULT_N}` keeps more copies");
    Some(match n {
        1 => HealthCheck::new(
            CheckCode::NoRedundancy,
            format!("each key has one copy, which is lost with its node: {more}"),
        ),
        _ => HealthCheck::new(
            CheckCode::LowReplicationFactor,
            format!("N = {n}, so some keys lack a quorum of owners while a node is down: {more}"),
        ),
    })
}

/// Partitions with fewer copies than N says, as transfers were cancelled.
fn single_replica_partitions(status: &StatusResponse) -> Option<HealthCheck> {
    let n = Some(status.n).filter(|n| *n > 1)?;
    let count = Some(status.single_replica_partitions)
        .filter(|count| *count > 0 && status.partitions_transferring == 0)?;
    Some(HealthCheck::new(
        CheckCode::SingleReplicaPartitions,
        format!(
            "{count} partitions have one copy, though N = {n}: `gramme plan set-replicas {n}` and `gramme plan commit` give them more"
        ),
    ))
}

/// Nodes that share a name can only be told apart by their ids.
fn duplicate_names(status: &StatusResponse) -> Option<HealthCheck> {
    let unassigned = status.unassigned_nodes.iter().map(|node| node.name.as_str());
    let mut names: Vec<&str> = status.nodes.iter().map(|node| node.name.as_str()).chain(unassigned).collect();
    names.sort_unstable();
    let twice = names.windows(2).find(|pair| pair[0] == pair[1] && !pair[0].is_empty())?;
    Some(HealthCheck::new(
        CheckCode::DuplicateNodeName,
        format!("several nodes are called {}: set another `name` in their settings", twice[0]),
    ))
}

/// Partitions on their way, and a pause that somebody may have forgotten.
fn transfers(status: &StatusResponse) -> Option<HealthCheck> {
    let moving = status.partitions_transferring;
    match (status.transfers_paused, moving) {
        (false, 0) => None,
        (false, _) => Some(HealthCheck::new(
            CheckCode::TransfersInProgress,
            format!("{moving} partitions move to other owners: `gramme transfers --watch` shows them"),
        )),
        (true, _) => Some(HealthCheck::new(
            CheckCode::TransfersPaused,
            format!(
                "copying to new owners is paused, and {moving} partitions wait for it: `gramme transfers --resume`"
            ),
        )),
    }
}

/// Nodes that have joined but own no partitions yet.
fn unassigned_nodes(status: &StatusResponse) -> Vec<HealthCheck> {
    let check = |node: &UnassignedNode| {
        let name = &node.id;
        match node.state == NodeState::Alive {
            true => HealthCheck::new(
                CheckCode::NodeUnassigned,
                format!("{name} has joined but owns no partitions: run `gramme plan add {name}`"),
            ),
            false => HealthCheck::new(
                CheckCode::UnassignedNodeDown,
                format!("{name} has joined but does not answer: start it"),
            ),
        }
    };
    status.unassigned_nodes.iter().map(check).collect()
}

/// The nodes that tombstones wait for.
fn blocked_gc(status: &StatusResponse) -> Option<HealthCheck> {
    let waiting = Some(status.gc_keys_pending).filter(|waiting| *waiting > 0)?;
    let blocked = status.gc_blocked_by.join(", ");
    let text = || {
        format!(
            "at least {waiting} keys keep a tombstone or replaced versions until {blocked} can be reached"
        )
    };
    (!blocked.is_empty()).then(|| HealthCheck::new(CheckCode::GcBlocked, text()))
}

/// Whether background work is slowed down.
fn throttled_background_work(status: &StatusResponse) -> Option<HealthCheck> {
    let (now, max) = (status.background.bytes_per_second >> 20, status.background.max_bytes_per_second >> 20);
    let text = || {
        format!(
            "background work is slowed down to {now} of {max} MiB/s: this node's reads and writes are slow"
        )
    };
    (now < max / 2).then(|| HealthCheck::new(CheckCode::BackgroundThrottled, text()))
}

fn format_millis(millis: u64) -> String {
    format_duration(Duration::from_millis(millis))
}

fn scrub(status: &StatusResponse) -> Option<HealthCheck> {
    let scrub = status.scrub.as_ref()?;
    let (done, total, millis) = (scrub.done, scrub.total, scrub.elapsed_ms);
    let remaining =
        (total.saturating_sub(done) * millis).checked_div(done).map_or_else(|| "?".to_owned(), format_millis);
    Some(HealthCheck::new(
        CheckCode::ScrubInProgress,
        format!("scrub: {done} of {total} partitions read in {}, {remaining} left", format_millis(millis)),
    ))
}

/// What the asked node does for another one.
fn peer_activity(node: &MemberStatus) -> Vec<HealthCheck> {
    let name = &node.id;
    let comparing = node.exchange.as_ref().filter(|exchange| exchange.leaves > 0).map(|exchange| {
        let (partitions, leaves, keys) = (exchange.partitions, exchange.leaves, exchange.keys);
        HealthCheck::new(CheckCode::AntiEntropyInProgress, format!(
            "comparing with {name}: {partitions} partitions and {leaves} leaves left, {keys} keys repaired"
        ))
    });
    hints(&node.hints, name).into_iter().chain(comparing).collect()
}

/// The hinted copies that the asked node keeps for another node, and the progress of delivering them.
fn hints(hints: &HintStatus, name: &str) -> Option<HealthCheck> {
    let (hint_count, bytes) = (Some(hints.count).filter(|hint_count| *hint_count > 0)?, hints.bytes);
    let summary = format!("{hint_count} copies ({bytes} bytes) kept here for {name}");
    Some(HealthCheck::new(
        CheckCode::HintsPending,
        match hints.delivered.zip(hints.elapsed_ms) {
            None => format!("{summary}, to be delivered when it is back"),
            Some((done, millis)) => {
                let rate = done * 1_000 / millis.max(1);
                let remaining = hint_count
                    .checked_div(rate)
                    .map_or_else(|| "?".to_owned(), |remaining| format_millis(remaining * 1_000));
                format!("{summary}; {done} delivered, {rate}/s, {remaining} left")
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
        StatusResponse { quorum_available: true, n: 3, nodes, ..StatusResponse::default() }
    }

    fn codes(status: &StatusResponse) -> Vec<CheckCode> {
        status.checks.iter().map(|check| check.code).collect()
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
            text.starts_with("no answer from n3:") && text.ends_with("`gramme plan force-remove n3`"),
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
            assert!(text.starts_with("do not take a node away yet: waiting for an answer from n1"), "{text}");
        }
    }

    #[test]
    fn messages_use_ids_when_names_are_ambiguous() {
        let mut status = three_nodes();
        status.nodes.iter_mut().for_each(|node| node.name = "x".to_owned());
        status.nodes[1..].iter_mut().for_each(|node| node.state = NodeState::Down);
        evaluate(&mut status, true);
        assert_eq!(codes(&status), [CheckCode::NoMajority, CheckCode::DuplicateNodeName]);
        let text = &status.checks[0].message;
        assert!(text.contains("plan unsafe-recover 0000000000000002 0000000000000003"), "{text}");
    }

    #[test]
    fn member_problem_sets_code_and_health() {
        let cases: [(Mutation, CheckCode, bool); 8] = [
            (|node| node.split_brain = true, CheckCode::SplitBrain, false),
            (|node| node.disk_pressure = Some(DiskPressure::Low), CheckCode::DiskLow, false),
            (|node| node.disk_pressure = Some(DiskPressure::Full), CheckCode::DiskFull, false),
            (|node| node.clock_skew_ms = Some(5_000), CheckCode::ClockSkew, false),
            (|node| node.unresponsive = true, CheckCode::NodeUnresponsive, false),
            (|node| node.certificate_expires_in_s = Some(0), CheckCode::CertificateExpired, false),
            (|node| node.certificate_expires_in_s = Some(60), CheckCode::CertificateExpiring, true),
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
    fn members_are_not_ineligible_before_first_heartbeat() {
        for (eligible, expected) in [(None, vec![]), (Some(false), vec![CheckCode::NodesIneligible])] {
            let mut status = three_nodes();
            status.nodes.iter_mut().for_each(|node| node.quorum_eligible = eligible);
            evaluate(&mut status, true);
            assert_eq!(codes(&status), expected);
        }
    }
}
