//! Whether all is well, and what to do if not: the sentences that `gramme status` and the console begin with.
//!
//! "All is well" has one meaning: the next node may now be taken away, with its disk, and nothing that was acknowledged is
//! lost. Whoever replaces all disks, restarts all nodes or rolls out a version waits for that before each.
//!
//! The remarks are made from the status that programs get, so that nobody has to guess what its figures mean. What is worst
//! comes first. A remark that is not bad only explains what the node is doing.

use std::time::Duration;

use gramme_config::removal::TWO_HISTORIES;
use gramme_config::time::spoken;
use serde_json::{Value, json};

use crate::names::Names;

/// The beginning and the end of a remark, for those who do not wait already.
pub const NOT_YET: &str = "do not take a node away yet: ";
pub const WAIT: &str = ". `gramme status --wait` ends when you may";

const APART: &str = "this node runs apart from its cluster, only so that its data can be saved: run `gramme backup saved \
    --partial --config FILE` here, stop the node, and run `gramme restore saved` in the cluster. That also brings back values \
    that were deleted or replaced since";

/// The usual N. With fewer, a dead node stops requests that need a quorum.
pub const USUAL_N: u64 = 3;

/// How many weeks before something ends that is told.
const SOON: u64 = 30 * 86_400;
/// From how many percent on a disk is said to fill up.
const FULL: u64 = 85;

/// How much a remark matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Weight {
    /// It explains what the node is doing.
    Note,
    /// Nothing is wrong yet, but it will be, by itself.
    Soon,
    Bad,
}

/// Something to know, with the command that helps.
struct Remark {
    weight: Weight,
    text: String,
}

const fn bad(text: String) -> Remark {
    Remark { weight: Weight::Bad, text }
}

const fn soon(text: String) -> Remark {
    Remark { weight: Weight::Soon, text }
}

const fn note(text: String) -> Remark {
    Remark { weight: Weight::Note, text }
}

fn large_group(group: &Value) -> Remark {
    let [bucket, name] = ["bucket", "group"].map(|part| group[part].as_str().unwrap_or_default());
    let (keys, megabytes) = (&group["keys"], group["bytes"].as_u64().unwrap_or(0) / 1_000_000);
    note(format!(
        "the group {bucket}/{name}/ has at least {keys} keys of {megabytes} MB, and more nodes cannot share it: write new keys to \
         smaller groups, such as {name}.YEAR-MONTH/"
    ))
}

/// Adds `well` and the `remarks` to a status. `is_whole` is [`gramme_api::Status::is_well`].
pub fn judge(status: &mut Value, is_whole: bool) {
    let mut remarks: Vec<Remark> =
        status["conflict"].as_str().map(|text| bad(text.to_owned())).into_iter().collect();
    if remarks.is_empty() && nodes(status).any(|node| node["rival"] == true) {
        remarks.push(bad(TWO_HISTORIES.to_owned()));
    }
    if status["quorums"] != true {
        remarks.push(bad("some keys have no quorum of owners that can be reached and count".to_owned()));
    }
    remarks.extend(expired(status));
    remarks.extend(absent(status));
    remarks.extend(uncounted(status));
    remarks.extend(amnesia(status));
    remarks.extend(nodes(status).flat_map(troubles));
    remarks.extend(few_copies(status));
    remarks.extend(singles(status));
    let is_bad = |remark: &Remark| remark.weight == Weight::Bad;
    if !is_whole && !remarks.iter().any(is_bad) {
        remarks.insert(0, bad(unsettled(status)));
    }
    remarks.extend(ends(status));
    remarks.extend(status["large_groups"].as_array().into_iter().flatten().map(large_group));
    remarks.extend(namesakes(status));
    remarks.extend(moving(status));
    remarks.extend(joined(status));
    remarks.extend(reclaim(status));
    remarks.extend(background(status));
    remarks.extend(scrub(status));
    remarks.extend(nodes(status).flat_map(work));
    if status["apart"] == true {
        // All other advice would make a second cluster of it.
        remarks = vec![bad(APART.to_owned())];
    }
    let is_well = !remarks.iter().any(is_bad);
    let names = Names::of(status);
    let remark = |Remark { weight, text }| json!({ "bad": weight == Weight::Bad, "soon": weight == Weight::Soon, "text": names.tell(&text) });
    status["remarks"] = remarks.into_iter().map(remark).collect();
    status["well"] = is_well.into();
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
fn ends(status: &Value) -> Vec<Remark> {
    let mut remarks = Vec::new();
    for node in nodes(status) {
        let name = id(node);
        match node["certificate_ends_in_s"].as_u64() {
            Some(left) if (1..SOON).contains(&left) => remarks.push(soon(format!(
                "the certificate of {name} ends in {}, and then the others refuse it: {RENEW}",
                days(left)
            ))),
            _ => {}
        }
        let used =
            node["disk_used_percent"].as_u64().filter(|used| *used >= FULL && node["room"] == "enough");
        remarks.extend(used.map(|used| {
            soon(format!("{used} % of the disk of {name} are full: make room, or let more nodes join"))
        }));
    }
    let secret = status["secret_ends_in_s"].as_u64().filter(|left| *left < SOON);
    remarks.extend(secret.map(|left| {
        soon(format!("the secret of a user ends in {}: `gramme user list` shows whose", days(left)))
    }));
    remarks
}

fn days(seconds: u64) -> String {
    spoken(Duration::from_secs(if seconds < 86_400 { seconds } else { seconds - seconds % 86_400 }))
}

const RENEW: &str = "run `gramme certificate renew --config FILE` on its machine, with `--token` if the authority's key is on \
    another one";

fn has_expired(node: &Value) -> bool {
    node["certificate_ends_in_s"] == 0
}

/// Members whose certificates have ended. They run, but the others refuse them.
fn expired(status: &Value) -> Option<Remark> {
    let expired = nodes(status).filter(|node| has_expired(node)).map(id);
    let expired: Vec<String> = expired.collect();
    (!expired.is_empty()).then(|| {
        bad(format!(
            "the certificates of {} have ended, so the other nodes refuse them: {RENEW}",
            expired.join(", ")
        ))
    })
}

/// Members that do not answer, and the command that goes on without them if they are gone for good.
fn absent(status: &Value) -> Option<Remark> {
    let all = nodes(status).count();
    // Whoever is only refused is not gone.
    let is_down = |node: &Value| node["state"] == "down" && !has_expired(node);
    let down: Vec<String> = nodes(status).filter(|node| is_down(node)).map(id).collect();
    let voters = nodes(status).filter(|node| !is_down(node) && node["abstains"] != true).count();
    if voters <= all / 2 {
        let (lost, who) = (if down.is_empty() { "" } else { " " }, down.join(" "));
        return Some(bad(format!(
            "members and owners cannot be changed: only {voters} of {all} members can vote. If the others are only cut off, \
             wait: both sides go on, and get each other's writes when they meet. Start those that are off, with `--peer \
             HOST:PORT` if addresses have changed. Only if some are off for good, or have lost their disks, `gramme plan \
             force{lost}{who}` shows what it would cost to continue"
        )));
    }
    let first = down.first()?;
    Some(bad(format!(
        "no answer from {}: if it is only cut off, wait: it goes on, and gets what it has missed. Start what is off, with `--peer \
         HOST:PORT` if addresses have changed. To continue without a node that is gone for good: `gramme plan forget {first}`",
        down.join(", ")
    )))
}

/// Why the next node must not be taken away yet, though nobody has to do anything about it.
fn unsettled(status: &Value) -> String {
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
    let told = reasons.iter().enumerate().filter_map(|(at, why)| {
        let who: Vec<String> = nodes(status).filter(|node| reason(node) == Some(at)).map(id).collect();
        (!who.is_empty()).then(|| format!("{why} {}", who.join(", ")))
    });
    let why: Vec<String> = told.chain(moves.then(|| "partitions change owners".to_owned())).collect();
    format!("{NOT_YET}{}{WAIT}", why.join("; "))
}

/// Several nodes whose copies do not count may wait for each other.
fn uncounted(status: &Value) -> Option<Remark> {
    let has_reported = |node: &&Value| node["state"] == "alive" && node["reported"] != false;
    let uncounted = nodes(status).filter(has_reported).filter(|node| node["counts"] == false);
    let uncounted: Vec<String> = uncounted.map(id).collect();
    (uncounted.len() > 1).then(|| {
        bad(format!(
            "the copies of {} do not count. If that does not end in a minute, they have lost data, and wait for each other: let \
             the one of them with the most keys count again (`gramme accept-loss --node` and its HTTP address)",
            uncounted.join(", ")
        ))
    })
}

/// Why partitions of the asked node do not count towards quorums, and what they wait for.
fn amnesia(status: &Value) -> Option<Remark> {
    let partitions = status["amnesiac"].as_u64().filter(|partitions| *partitions > 0)?;
    let lacks = format!(
        "{partitions} partitions of this node may lack acknowledged writes, and do not count towards quorums"
    );
    if status["n"] == 1 {
        return Some(bad(format!(
            "{lacks}. No other node has copies: `gramme accept-loss --node …` lets them count again, without the lost writes"
        )));
    }
    let waits_for = ids(&status["waits_for"]).join(", ");
    Some(bad(match waits_for.is_empty() {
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
fn troubles(node: &Value) -> Vec<Remark> {
    let is_mute = node["mute"] == true;
    // While a disk is full, its node answers some questions late.
    let takes = match node["room"].as_str().filter(|_| node["state"] != "down") {
        Some("low") => Some("deletes"),
        Some("none") => Some("nothing"),
        _ => None,
    };
    let name = id(node);
    let full = takes.map(|takes| {
        bad(format!("the disk of {name} is nearly full, so it takes {takes}: its keys have fewer copies until it has room"))
    });
    let off = node["clock_off_ms"].as_u64().map(|off| {
        bad(format!(
            "the clock of {name} is off by {}, so it does not coordinate last-write-wins puts",
            time(off)
        ))
    });
    let mute = is_mute.then(|| {
        bad(format!("{name} does not answer its clients, though it runs: look at its log, and restart it"))
    });
    full.into_iter().chain(off).chain(mute).collect()
}

/// Fewer copies than a cluster needs that is to outlive a node.
fn few_copies(status: &Value) -> Option<Remark> {
    let n = status["n"].as_u64().filter(|n| *n < USUAL_N)?;
    let first = if nodes(status).count() as u64 >= USUAL_N { "" } else { "once there are three nodes, " };
    let more = format!("{first}`gramme plan replicas {USUAL_N}` keeps more copies");
    Some(match n {
        1 => bad(format!("each key has one copy, which is lost with its node: {more}")),
        _ => note(format!("N = {n}, so some keys lack a quorum of owners while a node is down: {more}")),
    })
}

/// Partitions with fewer copies than N says, as transfers were cancelled.
fn singles(status: &Value) -> Option<Remark> {
    let n = status["n"].as_u64().filter(|n| *n > 1)?;
    let singles = status["singles"].as_u64().filter(|singles| *singles > 0 && status["moving"] == 0)?;
    Some(bad(format!(
        "{singles} partitions have one copy, though N = {n}: `gramme plan replicas {n}` and `gramme plan commit` give them more"
    )))
}

/// Nodes that share a name can only be told apart by their ids.
fn namesakes(status: &Value) -> Option<Remark> {
    let joined = status["joined"].as_array().into_iter().flatten();
    let mut names: Vec<&str> = nodes(status).chain(joined).filter_map(|node| node["name"].as_str()).collect();
    names.sort_unstable();
    let twice = names.windows(2).find(|pair| pair[0] == pair[1] && !pair[0].is_empty())?;
    Some(note(format!("several nodes are called {}: set another `name` in their settings", twice[0])))
}

/// Partitions on their way, and a pause that somebody may have forgotten.
fn moving(status: &Value) -> Option<Remark> {
    let moving = status["moving"].as_u64().unwrap_or_default();
    match (status["held"] == true, moving) {
        (false, 0) => None,
        (false, _) => Some(note(format!(
            "{moving} partitions move to other owners: `gramme transfers --watch` shows them"
        ))),
        (true, _) => Some(note(format!(
            "copying to new owners is paused, and {moving} partitions wait for it: `gramme transfers --resume`"
        ))),
    }
}

/// Nodes that have joined but own no partitions yet.
fn joined(status: &Value) -> Vec<Remark> {
    let joined = status["joined"].as_array().into_iter().flatten();
    let remark = |node: &Value| {
        let name = id(node);
        note(match node["state"] == "alive" {
            true => format!("{name} has joined but owns no partitions: run `gramme plan add {name}`"),
            false => format!("{name} has joined but does not answer: start it"),
        })
    };
    joined.map(remark).collect()
}

/// The nodes that tombstones wait for.
fn reclaim(status: &Value) -> Option<Remark> {
    let waiting = status["reclaim_waiting"].as_u64().filter(|waiting| *waiting > 0)?;
    let blocked = ids(&status["reclaim_blocked_by"]).join(", ");
    let text = || {
        format!(
            "at least {waiting} keys keep a tombstone or replaced versions until {blocked} can be reached"
        )
    };
    (!blocked.is_empty()).then(|| note(text()))
}

/// Whether background work is slowed down.
fn background(status: &Value) -> Option<Remark> {
    let mib = |name: &str| status["background"][name].as_u64().map(|bytes| bytes >> 20);
    let (now, most) = (mib("bytes_per_second")?, mib("at_most")?);
    let text = || {
        format!(
            "background work is slowed down to {now} of {most} MiB/s: this node's reads and writes are slow"
        )
    };
    (now < most / 2).then(|| note(text()))
}

fn time(millis: u64) -> String {
    spoken(Duration::from_millis(millis))
}

fn scrub(status: &Value) -> Option<Remark> {
    let number = |name: &str| status["scrub"][name].as_u64();
    let (done, total, millis) = (number("done")?, number("total")?, number("for_ms")?);
    let left = (total.saturating_sub(done) * millis).checked_div(done).map_or_else(|| "?".to_owned(), time);
    Some(note(format!("scrub: {done} of {total} partitions read in {}, {left} left", time(millis))))
}

/// What the asked node does for another one.
fn work(node: &Value) -> Vec<Remark> {
    let name = id(node);
    let exchange = &node["exchange"];
    let comparing = exchange["leaves"].as_u64().filter(|leaves| *leaves > 0).map(|leaves| {
        let (partitions, keys) = (&exchange["partitions"], &exchange["keys"]);
        note(format!(
            "comparing with {name}: {partitions} partitions and {leaves} leaves left, {keys} keys repaired"
        ))
    });
    hints(node, &name).into_iter().chain(comparing).collect()
}

/// The hinted copies that the asked node keeps for another node, and the progress of delivering them.
fn hints(node: &Value, name: &str) -> Option<Remark> {
    let hints = &node["hints"];
    let number = |name: &str| hints[name].as_u64();
    let (copies, bytes) =
        (number("copies").filter(|copies| *copies > 0)?, number("bytes").unwrap_or_default());
    let kept = format!("{copies} copies ({bytes} bytes) kept here for {name}");
    Some(note(match number("handed_on").zip(number("for_ms")) {
        None => format!("{kept}, to be delivered when it is back"),
        Some((done, millis)) => {
            let rate = done * 1_000 / millis.max(1);
            let left = copies.checked_div(rate).map_or_else(|| "?".to_owned(), |left| time(left * 1_000));
            format!("{kept}; {done} delivered, {rate}/s, {left} left")
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: &str, name: &str, state: &str) -> Value {
        json!({ "id": id, "name": name, "state": state, "counts": state == "alive", "room": "enough" })
    }

    fn judged(nodes: &[Value]) -> Value {
        let mut status = json!({ "quorums": true, "n": 3, "nodes": nodes });
        judge(&mut status, true);
        status
    }

    #[test]
    fn a_dead_node_is_the_first_thing_to_know() {
        let well =
            judged(&[node("000000000000000a", "n1", "alive"), node("000000000000000b", "n2", "alive")]);
        assert_eq!((&well["well"], &well["remarks"]), (&json!(true), &json!([])));
        let one = judged(&[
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
        judge(&mut later, false);
        let text = later["remarks"][0]["text"].as_str().unwrap_or_default();
        assert!(
            later["well"] == false
                && text.starts_with("do not take a node away yet: waiting for an answer from n1"),
            "{text}"
        );
        let mut unreported = node("000000000000000a", "n1", "alive");
        unreported["reported"] = json!(false);
        let mut unsure = json!({ "quorums": true, "n": 3, "nodes": [unreported] });
        judge(&mut unsure, false);
        assert!(unsure.to_string().contains("waiting for an answer from n1"), "{unsure}");
        // Two nodes of one name are called by their ids.
        let two = judged(&[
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
