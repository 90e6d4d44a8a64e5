//! Whether all is well, and what to do if not: the sentences that `gramme status` and the console begin with.
//!
//! "All is well" has one meaning: the next node may now be taken away, with its disk, and nothing that was acknowledged is
//! lost. Whoever replaces all disks, restarts all nodes or rolls out a version waits for that before each.
//!
//! The remarks are made from the status that programs get, so that nobody has to guess what its figures mean. What is worst
//! comes first. A remark that is not bad only explains what the node is doing.

use std::time::Duration;

use gramme_config::removal::SPLIT_BRAIN_MESSAGE;
use gramme_config::time::format_duration;
use serde_json::{Value, json};

use crate::names::NodeNames;

/// The beginning and the end of a remark, for those who do not wait already.
pub const NOT_READY_PREFIX: &str = "do not take a node away yet: ";
pub const WAIT_HINT: &str = ". `gramme status --wait` ends when you may";

const RESCUE_MODE_MESSAGE: &str = "this node runs apart from its cluster, only so that its data can be saved: run `gramme backup saved \
    --partial --config FILE` here, stop the node, and run `gramme restore saved` in the cluster. That also brings back values \
    that were deleted or replaced since";

/// The usual N. With fewer, a dead node stops requests that need a quorum.
pub const DEFAULT_N: u64 = 3;

/// How many weeks before something ends that is told.
const EXPIRY_WARNING_SECS: u64 = 30 * 86_400;
/// From how many percent on a disk is said to fill up.
const DISK_WARNING_PERCENT: u64 = 85;

/// How much a remark matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Severity {
    /// It explains what the node is doing.
    Info,
    /// Nothing is wrong yet, but it will be, by itself.
    Warning,
    Error,
}

/// Something to know, with the command that helps.
struct HealthCheck {
    severity: Severity,
    text: String,
}

const fn error(text: String) -> HealthCheck {
    HealthCheck { severity: Severity::Error, text }
}

const fn warning(text: String) -> HealthCheck {
    HealthCheck { severity: Severity::Warning, text }
}

const fn info(text: String) -> HealthCheck {
    HealthCheck { severity: Severity::Info, text }
}

fn large_group(group: &Value) -> HealthCheck {
    let [bucket, name] = ["bucket", "group"].map(|part| group[part].as_str().unwrap_or_default());
    let (keys, megabytes) = (&group["keys"], group["bytes"].as_u64().unwrap_or(0) / 1_000_000);
    info(format!(
        "the group {bucket}/{name}/ has at least {keys} keys of {megabytes} MB, and more nodes cannot share it: write new keys to \
         smaller groups, such as {name}.YEAR-MONTH/"
    ))
}

/// Adds `well` and the `remarks` to a status. `is_whole` is [`gramme_api::Status::is_healthy`].
pub fn evaluate(status: &mut Value, is_stable: bool) {
    let mut checks: Vec<HealthCheck> =
        status["conflict"].as_str().map(|text| error(text.to_owned())).into_iter().collect();
    if checks.is_empty() && nodes(status).any(|node| node["rival"] == true) {
        checks.push(error(SPLIT_BRAIN_MESSAGE.to_owned()));
    }
    if status["quorums"] != true {
        checks.push(error("some keys have no quorum of owners that can be reached and count".to_owned()));
    }
    checks.extend(expired_certificates(status));
    checks.extend(down_nodes(status));
    checks.extend(ineligible_nodes(status));
    checks.extend(recovering_partitions(status));
    checks.extend(nodes(status).flat_map(node_problems));
    checks.extend(low_replication(status));
    checks.extend(single_replica_partitions(status));
    let is_error = |check: &HealthCheck| check.severity == Severity::Error;
    if !is_stable && !checks.iter().any(is_error) {
        checks.insert(0, error(not_ready_message(status)));
    }
    checks.extend(expiring_soon(status));
    checks.extend(status["large_groups"].as_array().into_iter().flatten().map(large_group));
    checks.extend(duplicate_names(status));
    checks.extend(moving(status));
    checks.extend(joined(status));
    checks.extend(blocked_gc(status));
    checks.extend(throttled_background_work(status));
    checks.extend(scrub(status));
    checks.extend(nodes(status).flat_map(peer_activity));
    if status["apart"] == true {
        // All other advice would make a second cluster of it.
        checks = vec![error(RESCUE_MODE_MESSAGE.to_owned())];
    }
    let is_healthy = !checks.iter().any(is_error);
    let names = NodeNames::from_status(status);
    let check = |HealthCheck { severity, text }| json!({ "bad": severity == Severity::Error, "soon": severity == Severity::Warning, "text": names.replace_ids(&text) });
    status["remarks"] = checks.into_iter().map(check).collect();
    status["well"] = is_healthy.into();
}

fn nodes(status: &Value) -> impl Iterator<Item = &Value> {
    status["nodes"].as_array().into_iter().flatten()
}

fn id(node: &Value) -> String {
    node["id"].as_str().unwrap_or_default().to_owned()
}

/// A list of ids.
fn ids(ids: &Value) -> Vec<String> {
    ids.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// What ends or fills up by itself in the next weeks.
fn expiring_soon(status: &Value) -> Vec<HealthCheck> {
    let mut checks = Vec::new();
    for node in nodes(status) {
        let name = id(node);
        match node["certificate_ends_in_s"].as_u64() {
            Some(remaining) if (1..EXPIRY_WARNING_SECS).contains(&remaining) => {
                checks.push(warning(format!(
                    "the certificate of {name} ends in {}, and then the others refuse it: {RENEW_HINT}",
                    format_days(remaining)
                )))
            }
            _ => {}
        }
        let used = node["disk_used_percent"]
            .as_u64()
            .filter(|used| *used >= DISK_WARNING_PERCENT && node["room"] == "enough");
        checks.extend(used.map(|used| {
            warning(format!("{used} % of the disk of {name} are full: make room, or let more nodes join"))
        }));
    }
    let secret = status["secret_ends_in_s"].as_u64().filter(|remaining| *remaining < EXPIRY_WARNING_SECS);
    checks.extend(secret.map(|remaining| {
        warning(format!(
            "the secret of a user ends in {}: `gramme user list` shows whose",
            format_days(remaining)
        ))
    }));
    checks
}

fn format_days(seconds: u64) -> String {
    format_duration(Duration::from_secs(if seconds < 86_400 { seconds } else { seconds - seconds % 86_400 }))
}

const RENEW_HINT: &str = "run `gramme certificate renew --config FILE` on its machine, with `--token` if the authority's key is on \
    another one";

fn has_expired(node: &Value) -> bool {
    node["certificate_ends_in_s"] == 0
}

/// Members whose certificates have ended. They run, but the others refuse them.
fn expired_certificates(status: &Value) -> Option<HealthCheck> {
    let expired = nodes(status).filter(|node| has_expired(node)).map(id);
    let expired: Vec<String> = expired.collect();
    (!expired.is_empty()).then(|| {
        error(format!(
            "the certificates of {} have ended, so the other nodes refuse them: {RENEW_HINT}",
            expired.join(", ")
        ))
    })
}

/// Members that do not answer, and the command that goes on without them if they are gone for good.
fn down_nodes(status: &Value) -> Option<HealthCheck> {
    let all = nodes(status).count();
    // Whoever is only refused is not gone.
    let is_down = |node: &Value| node["state"] == "down" && !has_expired(node);
    let down: Vec<String> = nodes(status).filter(|node| is_down(node)).map(id).collect();
    let voters = nodes(status).filter(|node| !is_down(node) && node["abstains"] != true).count();
    if voters <= all / 2 {
        let (lost, node_ids) = (if down.is_empty() { "" } else { " " }, down.join(" "));
        return Some(error(format!(
            "members and owners cannot be changed: only {voters} of {all} members can vote. If the others are only cut off, \
             wait: both sides go on, and get each other's writes when they meet. Start those that are off, with `--peer \
             HOST:PORT` if addresses have changed. Only if some are off for good, or have lost their disks, `gramme plan \
             force{lost}{node_ids}` shows what it would cost to continue"
        )));
    }
    let first = down.first()?;
    Some(error(format!(
        "no answer from {}: if it is only cut off, wait: it goes on, and gets what it has missed. Start what is off, with `--peer \
         HOST:PORT` if addresses have changed. To continue without a node that is gone for good: `gramme plan forget {first}`",
        down.join(", ")
    )))
}

/// Why the next node must not be taken away yet, though nobody has to do anything about it.
fn not_ready_message(status: &Value) -> String {
    let moves = status["moving"].as_u64().is_some_and(|moving| moving > 0) || status["lacks_owners"] == true;
    let reasons = [
        "waiting for an answer from",
        "copies do not count yet on",
        "others are to take over data of",
        "not compared with all others since one was away:",
        "no vote on changes yet from",
    ];
    let reason = |node: &Value| {
        let is = [
            node["state"] == "suspect" || node["reported"] == false,
            node["counts"] == false,
            node["keeps"] == true,
            node["behind"] == true,
            node["abstains"] == true,
        ];
        is.iter().position(|is| *is)
    };
    let messages = reasons.iter().enumerate().filter_map(|(at, text)| {
        let node_ids: Vec<String> = nodes(status).filter(|node| reason(node) == Some(at)).map(id).collect();
        (!node_ids.is_empty()).then(|| format!("{text} {}", node_ids.join(", ")))
    });
    let text: Vec<String> = messages.chain(moves.then(|| "partitions change owners".to_owned())).collect();
    format!("{NOT_READY_PREFIX}{}{WAIT_HINT}", text.join("; "))
}

/// Several nodes whose copies do not count may wait for each other.
fn ineligible_nodes(status: &Value) -> Option<HealthCheck> {
    let has_reported = |node: &&Value| node["state"] == "alive" && node["reported"] != false;
    let ineligible = nodes(status).filter(has_reported).filter(|node| node["counts"] == false);
    let ineligible: Vec<String> = ineligible.map(id).collect();
    (ineligible.len() > 1).then(|| {
        error(format!(
            "the copies of {} do not count. If that does not end in a minute, they have lost data, and wait for each other: let \
             the one of them with the most keys count again (`gramme accept-loss --node` and its HTTP address)",
            ineligible.join(", ")
        ))
    })
}

/// Why partitions of the asked node do not count towards quorums, and what they wait for.
fn recovering_partitions(status: &Value) -> Option<HealthCheck> {
    let partitions = status["amnesiac"].as_u64().filter(|partitions| *partitions > 0)?;
    let lacks = format!(
        "{partitions} partitions of this node may lack acknowledged writes, and do not count towards quorums"
    );
    if status["n"] == 1 {
        return Some(error(format!(
            "{lacks}. No other node has copies: `gramme accept-loss --node …` lets them count again, without the lost writes"
        )));
    }
    let waits_for = ids(&status["waits_for"]).join(", ");
    Some(error(match waits_for.is_empty() {
        true => {
            format!(
                "{lacks}: they count again once they were compared with every other owner, whose copies must count"
            )
        }
        false => format!(
            "{lacks}: waiting for {waits_for} to confirm that no hinted copies are left for them there"
        ),
    }))
}

/// What is wrong with a node that answers.
fn node_problems(node: &Value) -> Vec<HealthCheck> {
    let is_unresponsive = node["mute"] == true;
    // While a disk is full, its node answers some questions late.
    let accepts = match node["room"].as_str().filter(|_| node["state"] != "down") {
        Some("low") => Some("deletes"),
        Some("none") => Some("nothing"),
        _ => None,
    };
    let name = id(node);
    let full = accepts.map(|accepts| {
        error(format!("the disk of {name} is nearly full, so it takes {accepts}: its keys have fewer copies until it has room"))
    });
    let skew = node["clock_off_ms"].as_u64().map(|skew| {
        error(format!(
            "the clock of {name} is off by {}, so it does not coordinate last-write-wins puts",
            format_millis(skew)
        ))
    });
    let unresponsive = is_unresponsive.then(|| {
        error(format!("{name} does not answer its clients, though it runs: look at its log, and restart it"))
    });
    full.into_iter().chain(skew).chain(unresponsive).collect()
}

/// Fewer copies than a cluster needs that is to outlive a node.
fn low_replication(status: &Value) -> Option<HealthCheck> {
    let n = status["n"].as_u64().filter(|n| *n < DEFAULT_N)?;
    let first = if nodes(status).count() as u64 >= DEFAULT_N { "" } else { "once there are three nodes, " };
    let more = format!("{first}`gramme plan replicas {DEFAULT_N}` keeps more copies");
    Some(match n {
        1 => error(format!("each key has one copy, which is lost with its node: {more}")),
        _ => info(format!("N = {n}, so some keys lack a quorum of owners while a node is down: {more}")),
    })
}

/// Partitions with fewer copies than N says, as transfers were cancelled.
fn single_replica_partitions(status: &Value) -> Option<HealthCheck> {
    let n = status["n"].as_u64().filter(|n| *n > 1)?;
    let count = status["singles"].as_u64().filter(|count| *count > 0 && status["moving"] == 0)?;
    Some(error(format!(
        "{count} partitions have one copy, though N = {n}: `gramme plan replicas {n}` and `gramme plan commit` give them more"
    )))
}

/// Nodes that share a name can only be told apart by their ids.
fn duplicate_names(status: &Value) -> Option<HealthCheck> {
    let joined = status["joined"].as_array().into_iter().flatten();
    let mut names: Vec<&str> = nodes(status).chain(joined).filter_map(|node| node["name"].as_str()).collect();
    names.sort_unstable();
    let twice = names.windows(2).find(|pair| pair[0] == pair[1] && !pair[0].is_empty())?;
    Some(info(format!("several nodes are called {}: set another `name` in their settings", twice[0])))
}

/// Partitions on their way, and a pause that somebody may have forgotten.
fn moving(status: &Value) -> Option<HealthCheck> {
    let moving = status["moving"].as_u64().unwrap_or_default();
    match (status["held"] == true, moving) {
        (false, 0) => None,
        (false, _) => Some(info(format!(
            "{moving} partitions move to other owners: `gramme transfers --watch` shows them"
        ))),
        (true, _) => Some(info(format!(
            "copying to new owners is paused, and {moving} partitions wait for it: `gramme transfers --resume`"
        ))),
    }
}

/// Nodes that have joined but own no partitions yet.
fn joined(status: &Value) -> Vec<HealthCheck> {
    let joined = status["joined"].as_array().into_iter().flatten();
    let check = |node: &Value| {
        let name = id(node);
        info(match node["state"] == "alive" {
            true => format!("{name} has joined but owns no partitions: run `gramme plan add {name}`"),
            false => format!("{name} has joined but does not answer: start it"),
        })
    };
    joined.map(check).collect()
}

/// The nodes that tombstones wait for.
fn blocked_gc(status: &Value) -> Option<HealthCheck> {
    let waiting = status["reclaim_waiting"].as_u64().filter(|waiting| *waiting > 0)?;
    let blocked = ids(&status["reclaim_blocked_by"]).join(", ");
    let text = || {
        format!(
            "at least {waiting} keys keep a tombstone or replaced versions until {blocked} can be reached"
        )
    };
    (!blocked.is_empty()).then(|| info(text()))
}

/// Whether background work is slowed down.
fn throttled_background_work(status: &Value) -> Option<HealthCheck> {
    let mib = |name: &str| status["background"][name].as_u64().map(|bytes| bytes >> 20);
    let (now, max) = (mib("bytes_per_second")?, mib("at_most")?);
    let text = || {
        format!(
            "background work is slowed down to {now} of {max} MiB/s: this node's reads and writes are slow"
        )
    };
    (now < max / 2).then(|| info(text()))
}

fn format_millis(millis: u64) -> String {
    format_duration(Duration::from_millis(millis))
}

fn scrub(status: &Value) -> Option<HealthCheck> {
    let number = |name: &str| status["scrub"][name].as_u64();
    let (done, total, millis) = (number("done")?, number("total")?, number("for_ms")?);
    let remaining =
        (total.saturating_sub(done) * millis).checked_div(done).map_or_else(|| "?".to_owned(), format_millis);
    Some(info(format!(
        "scrub: {done} of {total} partitions read in {}, {remaining} left",
        format_millis(millis)
    )))
}

/// What the asked node does for another one.
fn peer_activity(node: &Value) -> Vec<HealthCheck> {
    let name = id(node);
    let exchange = &node["exchange"];
    let comparing = exchange["leaves"].as_u64().filter(|leaves| *leaves > 0).map(|leaves| {
        let (partitions, keys) = (&exchange["partitions"], &exchange["keys"]);
        info(format!(
            "comparing with {name}: {partitions} partitions and {leaves} leaves left, {keys} keys repaired"
        ))
    });
    hints(node, &name).into_iter().chain(comparing).collect()
}

/// The hinted copies that the asked node keeps for another node, and the progress of delivering them.
fn hints(node: &Value, name: &str) -> Option<HealthCheck> {
    let hints = &node["hints"];
    let number = |name: &str| hints[name].as_u64();
    let (hint_count, bytes) =
        (number("copies").filter(|hint_count| *hint_count > 0)?, number("bytes").unwrap_or_default());
    let summary = format!("{hint_count} copies ({bytes} bytes) kept here for {name}");
    Some(info(match number("handed_on").zip(number("for_ms")) {
        None => format!("{summary}, to be delivered when it is back"),
        Some((done, millis)) => {
            let rate = done * 1_000 / millis.max(1);
            let remaining = hint_count
                .checked_div(rate)
                .map_or_else(|| "?".to_owned(), |remaining| format_millis(remaining * 1_000));
            format!("{summary}; {done} delivered, {rate}/s, {remaining} left")
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: &str, name: &str, state: &str) -> Value {
        json!({ "id": id, "name": name, "state": state, "counts": state == "alive", "room": "enough" })
    }

    fn evaluated(nodes: &[Value]) -> Value {
        let mut status = json!({ "quorums": true, "n": 3, "nodes": nodes });
        evaluate(&mut status, true);
        status
    }

    #[test]
    fn down_node_is_reported_first() {
        let healthy =
            evaluated(&[node("000000000000000a", "n1", "alive"), node("000000000000000b", "n2", "alive")]);
        assert_eq!((&healthy["well"], &healthy["remarks"]), (&json!(true), &json!([])));
        let one = evaluated(&[
            node("000000000000000a", "n1", "alive"),
            node("000000000000000b", "n2", "alive"),
            node("000000000000000c", "n3", "down"),
        ]);
        assert_eq!(one["well"], false);
        let text = one["remarks"][0]["text"].as_str().unwrap_or_default();
        assert!(
            text.starts_with("no answer from n3:") && text.ends_with("`gramme plan forget n3`"),
            "{text}"
        );
        let mut later =
            json!({ "quorums": true, "n": 3, "nodes": [node("000000000000000a", "n1", "suspect")] });
        evaluate(&mut later, false);
        let text = later["remarks"][0]["text"].as_str().unwrap_or_default();
        assert!(
            later["well"] == false
                && text.starts_with("do not take a node away yet: waiting for an answer from n1"),
            "{text}"
        );
        let mut unreported = node("000000000000000a", "n1", "alive");
        unreported["reported"] = json!(false);
        let mut unsure = json!({ "quorums": true, "n": 3, "nodes": [unreported] });
        evaluate(&mut unsure, false);
        assert!(unsure.to_string().contains("waiting for an answer from n1"), "{unsure}");
        // Two nodes of one name are called by their ids.
        let two = evaluated(&[
            node("000000000000000a", "x", "alive"),
            node("000000000000000b", "x", "down"),
            node("000000000000000c", "x", "down"),
        ]);
        assert!(
            two["remarks"][0]["text"]
                .as_str()
                .is_some_and(|text| text.contains("plan force 000000000000000b 000000000000000c")),
            "{two}"
        );
    }
}
