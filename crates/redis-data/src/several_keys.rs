//! Commands that move data between keys, or write several keys under one condition.
//!
//! If all keys of such a command are the same, it is an ordinary read or write.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_object::{Command, Content, Expiry, Key, MemberRange, Selector, ValueView};
use gramme_resp::Reply;

use crate::args::Args;
use crate::collections::pop_count;
use crate::derived::{Derived, Effect, Source};
use crate::error::{Outcome, error, syntax};
use crate::plan::{Entry, Fold, Plan, passthrough, popped_reply};
use crate::query::{Lookup, Query, projection, projection_of_selector};
use crate::set_algebra::key_count;
use crate::sorted::{with_scores, with_set};
use crate::strings::set_command;
use crate::unsupported::unsupported;

/// The plan of a command whose keys may or may not differ.
pub enum KeysPlan {
    One(Plan),
    Several(Derived),
}

fn no_such_key() -> Reply {
    error("no such key")
}

/// Returns the command that removes exactly the data in `entry`. A delete would also remove concurrent writes that are older.
fn removal(entry: &Entry) -> Command {
    match &entry.value {
        ValueView::String(_) => Command::GetDel,
        ValueView::Hash(hash) => Command::RemoveFields(hash.names().collect()),
        ValueView::Set(set) => Command::RemoveMembers(set.names().collect()),
        ValueView::SortedSet(set) => Command::RemoveScores(set.members().map(|(name, _)| name).collect()),
    }
}

fn move_value(entry: &Entry, reply: Reply) -> Effect {
    let replacement =
        Command::replace(entry.value.to_value(), entry.expires.map_or(Expiry::Never, Expiry::At));
    Effect { writes: vec![replacement, vec![removal(entry)]], reply }
}

pub(crate) fn rename(args: &mut Args<'_>) -> Outcome<KeysPlan> {
    let old = args.key()?;
    let new = args.key()?;
    if old == new {
        return Ok(KeysPlan::One(Plan::read(
            old,
            Query::summary(|found| found.map(|_| Reply::OK).ok_or_else(no_such_key)),
        )));
    }
    if old.is_strict() || new.is_strict() {
        let reason = "a value cannot move atomically from or to a strict key; nothing was changed. Claim a string with GETDEL, \
                      or a name with SET NX";
        return Err(unsupported(&*args.session, "rename|strict-key", reason));
    }
    let compute = |entries: &[Option<&Entry>]| Ok(move_value(entries[0].ok_or_else(no_such_key)?, Reply::OK));
    Ok(KeysPlan::Several(Derived::with_sources(vec![new, old.clone()], vec![Source::whole(old)], compute)))
}

pub(crate) fn renamenx(args: &mut Args<'_>) -> Outcome<KeysPlan> {
    let old = args.key()?;
    let new = args.key()?;
    if old == new {
        let query = Query::summary(|found| found.map(|_| Reply::Integer(0)).ok_or_else(no_such_key));
        return Ok(KeysPlan::One(Plan::read(old, query)));
    }
    let sources = vec![Source::whole(old.clone()), Source::summary(new.clone())];
    let derived = Derived::with_sources(vec![new, old], sources, |entries| {
        let entry = entries[0].ok_or_else(no_such_key)?;
        Ok(if entries[1].is_some() { Reply::Integer(0).into() } else { move_value(entry, Reply::Integer(1)) })
    });
    derived.require_locks(args, "second-key").map(KeysPlan::Several)
}

pub(crate) fn smove(args: &mut Args<'_>) -> Outcome<KeysPlan> {
    let source = args.key()?;
    let destination = args.key()?;
    let member = args.bytes()?;
    let query = Lookup::HasMember.query(member.clone());
    if source == destination {
        return Ok(KeysPlan::One(Plan::read(source, query)));
    }
    let sources =
        [&source, &destination].map(|key| Source { key: key.clone(), projection: projection([&query]) });
    let derived = Derived::with_sources(vec![destination, source], sources.into(), move |entries| {
        let has_member =
            |entry: Option<&Entry>| Lookup::HasMember.reply(entry.map(|entry| &entry.value), &member);
        let reply = has_member(entries[0])?;
        // As in Redis, the type of the destination matters only if the source exists.
        has_member(entries[0].and(entries[1]))?;
        let members = || [member.clone()].into();
        let writes = vec![vec![Command::AddMembers(members())], vec![Command::RemoveMembers(members())]];
        Ok(if reply == Reply::Integer(1) { Effect { writes, reply } } else { reply.into() })
    });
    derived.require_locks(args, "second-key").map(KeysPlan::Several)
}

pub(crate) fn zmpop(args: &mut Args<'_>) -> Outcome<KeysPlan> {
    let count = key_count(args)?;
    let keys = args.keys(count)?;
    let is_highest = match &*args.word().ok_or_else(syntax)?.lower {
        "min" => false,
        "max" => true,
        _ => return Err(syntax()),
    };
    let count = match args.word() {
        None => 1,
        Some(word) if word.lower == "count" && args.arguments.len() == 1 => {
            let count = pop_count(args).ok().filter(|count| *count > 0);
            count.ok_or_else(|| error("count should be greater than 0"))?
        }
        Some(_) => return Err(syntax()),
    };
    let name = |key: &Key| Bytes::copy_from_slice(key.key());
    if keys.iter().all(|key| *key == keys[0]) {
        let pop = Plan::write(keys[0].clone(), Command::PopScores { count, is_highest }, passthrough);
        return Ok(KeysPlan::One(Plan { fold: Fold::Popped(name(&keys[0])), ..pop }));
    }
    let range = MemberRange::Ranks { start: 0, stop: -1 };
    let selector = Selector::Range { range: range.clone(), is_reversed: is_highest, offset: 0, limit: count };
    let source =
        |key: &Key| Source { key: key.clone(), projection: projection_of_selector(selector.clone()) };
    let names: Vec<Bytes> = keys.iter().map(name).collect();
    let derived = Derived::with_sources(keys.clone(), keys.iter().map(source).collect(), move |entries| {
        let Some(first) = entries.iter().position(Option::is_some) else {
            return Ok(Reply::NullArray.into());
        };
        let members = with_set(entries[first], |set| set.select(&range, is_highest, 0, count as usize))?;
        let mut writes = vec![Vec::new(); first];
        writes.push(vec![Command::RemoveScores(members.iter().map(|(name, _)| name.clone()).collect())]);
        Ok(Effect { writes, reply: popped_reply(names[first].clone(), with_scores(members)) })
    });
    derived.require_locks(args, "second-key").map(KeysPlan::Several)
}

/// Parses `count` pairs of a key and a value, and keeps the last value of each key.
fn pairs(args: &mut Args<'_>, count: usize) -> Outcome<BTreeMap<Key, Content>> {
    let mut pairs = BTreeMap::new();
    for _ in 0..count {
        pairs.insert(args.key()?, Content::from_body(&args.bytes()?));
    }
    Ok(pairs)
}

/// Plans a command that sets all keys if each of them meets the condition `if_exists`, and otherwise none.
fn set_all(
    args: &Args<'_>,
    pairs: BTreeMap<Key, Content>,
    expiry: Option<Expiry>,
    if_exists: Option<bool>,
) -> Outcome<KeysPlan> {
    let set = move |content: &Content, if_exists| Command::Set {
        content: content.clone(),
        expiry,
        if_exists,
        return_previous: false,
    };
    if let (1, Some((key, content))) = (pairs.len(), pairs.first_key_value()) {
        return Ok(KeysPlan::One(Plan::write(key.clone(), set(content, if_exists), passthrough)));
    }
    let (keys, contents): (Vec<Key>, Vec<Content>) = pairs.into_iter().unzip();
    let sources = keys.iter().filter(|_| if_exists.is_some()).cloned().map(Source::summary).collect();
    let derived = Derived::with_sources(keys, sources, move |entries| {
        if entries.iter().any(|entry| Some(entry.is_some()) != if_exists) {
            return Ok(Reply::Integer(0).into());
        }
        Ok(Effect {
            writes: contents.iter().map(|content| vec![set(content, None)]).collect(),
            reply: Reply::Integer(1),
        })
    });
    derived.require_locks(args, "second-key").map(KeysPlan::Several)
}

pub(crate) fn msetnx(args: &mut Args<'_>) -> Outcome<KeysPlan> {
    args.check_pairs()?;
    let pairs = pairs(args, args.arguments.len() / 2)?;
    set_all(args, pairs, Some(Expiry::BucketDefault), Some(false))
}

pub(crate) fn msetex(args: &mut Args<'_>) -> Outcome<KeysPlan> {
    let count = key_count(args)?;
    let pairs = pairs(args, count)?;
    let Command::Set { expiry, if_exists, .. } = set_command(args, Content::from_body(b""))? else {
        return Err(syntax());
    };
    set_all(args, pairs, expiry, if_exists)
}
