//! Histories of one key with data types, written as lines of Redis commands (`histories/`), and played on a simulated cluster.
//!
//! Random runs judge only what holds whatever each node had heard. Most rules of the data types say what happens if one has *not*
//! heard of another. These lines arrange just that.

use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, ClientRequest, Response};
use gramme_object::{Change, Command, Content, Expiry, Key, Object, REDIS_TYPE, Value};
use gramme_quorum::{GetOptions, PutOptions, Threshold};

use crate::scenario::Scenario;

const LINES: &str = concat!(include_str!("../histories/cuts.txt"), include_str!("../histories/rules.txt"));
const SECOND: u64 = 1_000_000;

/// Plays all histories, and describes the first that goes wrong.
#[must_use]
pub fn wrong_history() -> Option<String> {
    let mut lines = LINES.lines().filter(|line| !line.starts_with('#'));
    lines.find_map(|line| play(line).err().map(|wrong| format!("{line}: {wrong}")))
}

/// Node 0 is A. Node 1 is B, and has node 2 on its side.
fn play(line: &str) -> Result<(), String> {
    let (mut nodes, mut before) = (Scenario::new(3), "first");
    let key = Key::new(REDIS_TYPE, "0", "k").map_err(|error| error.to_string())?;
    for (side, step) in line.split(" | ").filter_map(|step| step.split_once(": ")) {
        let phase = if matches!(side, "A" | "B") { "cut" } else { side };
        if std::mem::replace(&mut before, phase) != phase {
            arrange(&mut nodes, phase, &key);
        }
        let (node, copies) = (usize::from(matches!(side, "B" | "other")), if side == "A" { 1 } else { 2 });
        let words: Vec<&str> = step.split(' ').collect();
        match words[..] {
            ["wait", seconds] => nodes.wait(number(seconds) * SECOND),
            ["slow", seconds] => nodes.cluster.set_clock(node, -((number(seconds) * SECOND) as i64)),
            [read, _, how @ ("=" | ">"), ..] => {
                let wanted = if how == ">" { "some".to_owned() } else { words[3..].join(" ") };
                let shown =
                    [0, 1, 2].map(|node| get(&mut nodes, node, &key, 1).map(|found| answer(read, &found)));
                if shown.iter().any(|shown| shown.as_ref() != Some(&wanted)) {
                    return Err(format!("{step}, but the nodes answer {shown:?}"));
                }
            }
            _ => {
                let change = Change::Commands(vec![command(&words).ok_or("an unknown command")?]);
                let options = PutOptions { w: Threshold::Count(copies), ..PutOptions::default() };
                let put =
                    ClientPut { change, options, reading: at(copies), ..ClientPut::new(key.clone(), None) };
                let ticket = nodes.cluster.ask_directly(node, ClientRequest::Put(Box::new(put)));
                nodes.stored(ticket).ok_or_else(|| format!("{step} fails"))?;
            }
        }
        nodes.wait(SECOND / 5);
    }
    Ok(())
}

/// Sets up the network for the steps of a side.
fn arrange(nodes: &mut Scenario, side: &str, key: &Key) {
    let stop_exchanges = |nodes: &mut Scenario, from| (0..3).for_each(|to| nodes.hold("Roots", from, to));
    match side {
        "cut" => return nodes.cluster.cut_off(0),
        "first" | "other" => return,
        "soon" => (0..3).for_each(|from| stop_exchanges(nodes, from)),
        "forgetful" => (1..3).for_each(|from| stop_exchanges(nodes, from)),
        _ => drop(nodes.release()),
    }
    nodes.cluster.reconnect(0);
    nodes.wait(SECOND / 2);
    if side != "soon" {
        // It repairs.
        get(nodes, 0, key, 3);
        nodes.wait(SECOND / 5);
    }
    if side == "forgetful" {
        let until = nodes.cluster.now() + 300 * SECOND;
        while nodes.stats(0).is_some_and(|stats| stats.reclaimed == 0) && nodes.cluster.now() < until {
            nodes.cluster.turn();
        }
        stop_exchanges(nodes, 0);
    }
}

fn at(r: u8) -> GetOptions {
    GetOptions { r: Threshold::Count(r), ..GetOptions::default() }
}

fn get(nodes: &mut Scenario, node: usize, key: &Key, r: u8) -> Option<Object> {
    let ticket = nodes.cluster.ask_directly(node, ClientRequest::Get(ClientGet::new(key.clone(), at(r))));
    if let Response::Get(Ok(found)) = nodes.answer(ticket)? { Some(found.object) } else { None }
}

fn number(word: &str) -> u64 {
    word.parse().unwrap_or_else(|_| unreachable!("{word} is a number"))
}

fn command(words: &[&str]) -> Option<Command> {
    let bytes = |word: &str| Bytes::from(word.to_owned());
    let after = |seconds| Expiry::After(1_000 * number(seconds));
    Some(match *words {
        [name @ ("SET" | "GETSET"), _, value, ref options @ ..] => Command::Set {
            content: Content::from_body(value.as_bytes()),
            expiry: Some(options.last().copied().map_or(Expiry::Never, after)),
            if_exists: options.contains(&"NX").then_some(false),
            returns: name == "GETSET",
        },
        ["DEL", _] => Command::Delete,
        ["GETDEL", _] => Command::Take,
        ["INCR", _] => Command::Increment { field: None, by: 1 },
        ["EXPIRE", _, seconds] => Command::expire(after(seconds)),
        ["PERSIST", _] => Command::expire(Expiry::Never),
        ["HSET", _, field, value] => Command::SetFields(vec![(bytes(field), bytes(value))]),
        ["HDEL", _, field] => Command::RemoveFields(vec![bytes(field)]),
        ["SADD", _, member] => Command::Add(vec![bytes(member)]),
        ["SREM", _, member] => Command::Remove(vec![bytes(member)]),
        _ => return None,
    })
}

/// What a Redis client is answered, as words.
fn answer(read: &str, found: &Object) -> String {
    let shown = found
        .versions()
        .values()
        .find_map(|sibling| Some((sibling.content.as_ref()?.value(), sibling.expires)));
    let words = match (read, shown) {
        ("EXISTS", shown) => return u8::from(shown.is_some()).to_string(),
        ("TTL", Some((_, expires))) => return expires.map_or("-1", |_| "some").to_owned(),
        ("GET", Some((Value::String(content), _))) => vec![content.body()],
        ("HGETALL", Some((Value::Hash(fields), _))) => fields.into_iter().flat_map(<[_; 2]>::from).collect(),
        ("SMEMBERS", Some((Value::Set(members), _))) => members.into_iter().collect(),
        (_, other) => return format!("{other:?}"),
    };
    String::from_utf8_lossy(&words.join(&b' ')).into_owned()
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_history_ends_as_it_says() {
        assert_eq!(super::wrong_history(), None);
    }
}
