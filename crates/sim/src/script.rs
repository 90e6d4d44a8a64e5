//! Runs scripted histories of one CRDT key on a simulated cluster. Each history is a line of Redis commands
//! in `histories/`.
//!
//! Random runs check only the properties that hold regardless of which writes each node has received. Most
//! CRDT rules define the result when a node has *not* received another node's write. The scripts set up
//! exactly those cases.

use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, ClientRequest, CoordinatorScope, Response};
use gramme_object::{
    Command, Content, Expiry, Key, MemberRange, REDIS_TYPE, Score, ScoreBound, ScoreCondition, Value,
    VisibleObject, WriteOp,
};
use gramme_quorum::{GetOptions, PutOptions, Quorum};

use crate::scenario::Scenario;

const LINES: &str =
    concat!(include_str!("../histories/network-partitions.txt"), include_str!("../histories/rules.txt"));
const BUCKET: &str = "0";
const SECOND: u64 = 1_000_000;

/// Runs all scripted tests of Redis commands on CRDT keys against simulated clusters. Returns a description
/// of the first failure, if any.
#[must_use]
pub fn check_scripted_histories() -> Option<String> {
    let mut lines = LINES.lines().filter(|line| !line.starts_with('#'));
    lines.find_map(|line| play(line).err().map(|error| format!("{line}: {error}")))
}

/// Runs one scripted test history, given as a line of text, on a simulated cluster. Node 0 is side A. Node 1
/// is side B, together with node 2.
fn play(line: &str) -> Result<(), String> {
    let mut nodes = Scenario::new(3);
    let mut before = "first";
    // Each step names the node that coordinates it.
    nodes.cluster.set_coordinator(&[(REDIS_TYPE, BUCKET)], CoordinatorScope::Any);
    let key = Key::new(REDIS_TYPE, BUCKET, "k").map_err(|error| error.to_string())?;
    for (side, step) in line.split(" | ").filter_map(|step| step.split_once(": ")) {
        let phase = if matches!(side, "A" | "B") { "cut" } else { side };
        if std::mem::replace(&mut before, phase) != phase {
            set_up_network(&mut nodes, phase, &key);
        }
        let node = usize::from(matches!(side, "B" | "other" | "stale"));
        let quorum = if matches!(side, "A" | "forgetful" | "stale") { 1 } else { 2 };
        let words: Vec<&str> = step.split(' ').collect();
        match words[..] {
            ["wait", seconds] => nodes.wait(number(seconds) * SECOND),
            ["slow", seconds] => nodes.cluster.set_clock(node, -((number(seconds) * SECOND) as i64)),
            ["ttl", seconds] => {
                if !nodes.cluster.set_bucket_ttl(BUCKET, number(seconds) as u32) {
                    return Err(format!("{step} failed"));
                }
            }
            ["restart"] => restart(&mut nodes, node),
            [read, _, how @ ("=" | ">"), ref reply @ ..]
            | [read @ "ZRANGE", _, "0", "-1", "WITHSCORES", how @ "=", ref reply @ ..] => {
                let expected = if how == ">" { "some".to_owned() } else { reply.join(" ") };
                let visible = [0, 1, 2]
                    .map(|node| get(&mut nodes, node, &key, 1).map(|found| format_reply(read, &found)));
                if visible.iter().any(|visible| visible.as_ref() != Some(&expected)) {
                    return Err(format!("expected {step}, but the nodes returned {visible:?}"));
                }
            }
            _ => {
                let change = WriteOp::Commands(vec![command(&words).ok_or("unknown command")?]);
                let options = PutOptions { w: Quorum::Count(quorum), ..PutOptions::default() };
                let put = ClientPut {
                    change,
                    options,
                    read_options: get_options(quorum),
                    ..ClientPut::new(key.clone(), None)
                };
                let request_id = nodes.cluster.send_request(node, ClientRequest::Put(Box::new(put)));
                nodes.wait_for_put(request_id).ok_or_else(|| format!("{step} failed"))?;
                if side == "crash" {
                    restart(&mut nodes, node);
                }
            }
        }
        nodes.wait(SECOND / 5);
    }
    Ok(())
}

/// Crashes a node and starts it with a healthy disk, then waits until it has heard from its peers.
fn restart(nodes: &mut Scenario, node: usize) {
    nodes.crash(node);
    nodes.cluster.set_disk_delay(node, 0);
    nodes.start(node);
    nodes.wait(2 * SECOND);
}

/// Partitions or heals the simulated network, and controls replica repair, as the next phase of a scripted
/// CRDT test requires.
fn set_up_network(nodes: &mut Scenario, side: &str, key: &Key) {
    let stop_exchanges = |nodes: &mut Scenario, from| {
        for to in 0..3 {
            nodes.hold("Roots", from, to);
        }
    };
    match side {
        "cut" => return nodes.cluster.isolate(0),
        "first" | "other" | "stale" => return,
        "crash" => {
            // The other two owners acknowledge the write long before this disk has stored it.
            nodes.cluster.set_disk_delay(0, SECOND / 5);
            for from in 0..3 {
                stop_exchanges(nodes, from);
            }
            return;
        }
        "soon" => {
            for from in 0..3 {
                stop_exchanges(nodes, from);
            }
        }
        "forgetful" => {
            for from in 1..3 {
                stop_exchanges(nodes, from);
            }
        }
        _ => drop(nodes.release()),
    }
    nodes.cluster.reconnect(0);
    nodes.wait(SECOND / 2);
    if side != "soon" {
        // Trigger read repair.
        get(nodes, 0, key, 3);
        nodes.wait(SECOND / 5);
    }
    if side == "forgetful" {
        let deadline = nodes.cluster.now() + 300 * SECOND;
        while nodes.stats(0).is_some_and(|stats| stats.gc_keys_collected == 0)
            && nodes.cluster.now() < deadline
        {
            nodes.cluster.step();
        }
        stop_exchanges(nodes, 0);
        // A read of the other replicas would let the next write supersede the collected versions.
        for to in 1..3 {
            nodes.hold("Read", 0, to);
        }
    }
}

fn get_options(r: u8) -> GetOptions {
    GetOptions { r: Quorum::Count(r), ..GetOptions::default() }
}

fn get(nodes: &mut Scenario, node: usize, key: &Key, r: u8) -> Option<VisibleObject> {
    let request_id =
        nodes.cluster.send_request(node, ClientRequest::Get(ClientGet::new(key.clone(), get_options(r))));
    if let Response::Get(Ok(found)) = nodes.wait_for_response(request_id)? {
        Some(found.object)
    } else {
        None
    }
}

fn number(word: &str) -> u64 {
    word.parse().unwrap_or_else(|_| unreachable!("{word} is not a number"))
}

fn command(words: &[&str]) -> Option<Command> {
    let bytes = |word: &str| Bytes::from(word.to_owned());
    let after = |seconds| Expiry::After(1_000 * number(seconds));
    let score = |word: &str| Score::from(number(word) as i32);
    Some(match *words {
        [name @ ("SET" | "GETSET"), _, value, ref options @ ..] => Command::Set {
            content: Content::from_body(value.as_bytes()),
            expiry: Some(options.last().copied().map_or(Expiry::Never, after)),
            if_exists: options.contains(&"NX").then_some(false),
            return_previous: name == "GETSET",
        },
        ["DEL", _] => Command::Delete,
        ["GETDEL", _] => Command::GetDel,
        ["INCR", _] => Command::Increment { field: None, by: 1 },
        ["HINCRBY", _, field, by] => Command::Increment { field: Some(bytes(field)), by: number(by) as i64 },
        ["EXPIRE", _, seconds] => Command::expire(after(seconds)),
        ["PERSIST", _] => Command::expire(Expiry::Never),
        ["HSET", _, field, value] => Command::SetFields([(bytes(field), bytes(value))].into()),
        ["HDEL", _, field] => Command::RemoveFields([bytes(field)].into()),
        ["SADD", _, member] => Command::AddMembers([bytes(member)].into()),
        ["fill", members] => {
            Command::AddMembers((0..number(members)).map(|at| bytes(&at.to_string())).collect())
        }
        ["SREM", _, member] => Command::RemoveMembers([bytes(member)].into()),
        ["ZADD", _, order, "INCR", by, member] => Command::IncrementScore {
            member: bytes(member),
            by: score(by),
            condition: ScoreCondition { if_exists: None, if_greater: Some(order == "GT") },
        },
        ["ZADD", _, ref options @ .., value, member] => Command::SetScores {
            members: [(bytes(member), score(value))].into(),
            condition: ScoreCondition {
                if_exists: None,
                if_greater: options.first().map(|option| *option == "GT"),
            },
            count_changed: false,
        },
        ["ZINCRBY", _, by, member] => Command::increment_score(bytes(member), score(by)),
        ["ZREM", _, member] => Command::RemoveScores([bytes(member)].into()),
        ["ZREMRANGEBYSCORE", _, min, max] => Command::RemoveScoreRange(MemberRange::Scores {
            min: ScoreBound::Included(score(min)),
            max: ScoreBound::Included(score(max)),
        }),
        _ => return None,
    })
}

/// Formats the reply that a Redis client would receive for the command `read`, as space-separated words.
fn format_reply(read: &str, found: &VisibleObject) -> String {
    let visible =
        found.siblings().find_map(|sibling| Some((sibling.content?.value(), sibling.expires_at_ms)));
    let words = match (read, visible) {
        ("EXISTS", visible) => return u8::from(visible.is_some()).to_string(),
        ("TTL", Some((_, expires))) => return expires.map_or("-1", |_| "some").to_owned(),
        ("GET", Some((Value::String(content), _))) => vec![content.body()],
        ("HGETALL", Some((Value::Hash(fields), _))) => fields.into_iter().flat_map(<[_; 2]>::from).collect(),
        ("SMEMBERS", Some((Value::Set(members), _))) => members.into_iter().collect(),
        ("SCARD", Some((Value::Set(members), _))) => return members.len().to_string(),
        ("ZRANGE", Some((Value::SortedSet(scores), _))) => {
            let mut members: Vec<_> = scores.into_iter().collect();
            members.sort_by_key(|(_, score)| *score);
            members
                .into_iter()
                .flat_map(|(member, score)| [member, Bytes::from(score.get().to_string())])
                .collect()
        }
        (_, other) => return format!("{other:?}"),
    };
    String::from_utf8_lossy(&words.join(&b' ')).into_owned()
}

#[cfg(test)]
mod tests {
    #[test]
    fn scripted_histories_have_expected_results() {
        assert_eq!(super::check_scripted_histories(), None);
    }
}
