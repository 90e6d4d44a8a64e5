//! Commands about hashes and sets.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_object::{Command, CommandError, Key, Value};
use gramme_resp::Reply;
use rand::seq::IndexedRandom;

use crate::args::Call;
use crate::error::{Outcome, error, syntax, wrong_type};
use crate::plan::{Plan, Render, as_it_is};

/// The most members that `SRANDMEMBER` draws with repetition.
const DRAWN: i64 = 1 << 16;

type Hash = BTreeMap<Bytes, Bytes>;
type Set = BTreeSet<Bytes>;

fn read_hash(key: Key, show: impl FnOnce(&Hash) -> Reply + Send + 'static) -> Plan {
    Plan::read(key, |entry| match entry.map(|entry| &entry.value) {
        None => Ok(show(&Hash::new())),
        Some(Value::Hash(hash)) => Ok(show(hash)),
        Some(_) => Err(wrong_type()),
    })
}

fn read_set(key: Key, show: impl FnOnce(&Set) -> Reply + Send + 'static) -> Plan {
    Plan::read(key, |entry| match entry.map(|entry| &entry.value) {
        None => Ok(show(&Set::new())),
        Some(Value::Set(set)) => Ok(show(set)),
        Some(_) => Err(wrong_type()),
    })
}

/// A reply that follows from a hash and the remaining arguments.
pub(crate) fn of_hash(call: &mut Call<'_>, show: fn(&Hash, &[Bytes]) -> Reply) -> Outcome<Plan> {
    let (key, fields) = (call.key()?, call.rest());
    Ok(read_hash(key, move |hash| show(hash, &fields)))
}

/// The same for a set.
pub(crate) fn of_set(call: &mut Call<'_>, show: fn(&Set, &[Bytes]) -> Reply) -> Outcome<Plan> {
    let (key, members) = (call.key()?, call.rest());
    Ok(read_set(key, move |set| show(set, &members)))
}

pub(crate) fn bulks<'a>(all: impl IntoIterator<Item = &'a Bytes>) -> Vec<Reply> {
    all.into_iter().cloned().map(Reply::Bulk).collect()
}

pub(crate) fn hmget(hash: &Hash, fields: &[Bytes]) -> Reply {
    Reply::Array(fields.iter().map(|field| hash.get(field).cloned().into()).collect())
}

pub(crate) fn hgetall(hash: &Hash, _: &[Bytes]) -> Reply {
    Reply::Map(bulks(hash.keys()).into_iter().zip(bulks(hash.values())).collect())
}

pub(crate) fn smismember(set: &Set, members: &[Bytes]) -> Reply {
    Reply::Array(members.iter().map(|member| set.contains(member).into()).collect())
}

/// A command on the fields or members that the remaining arguments name.
pub(crate) fn with_names(call: &mut Call<'_>, command: fn(Vec<Bytes>) -> Command) -> Outcome<Plan> {
    Ok(Plan::write(call.key()?, command(call.rest()), as_it_is))
}

pub(crate) fn hset(call: &mut Call<'_>, render: Render) -> Outcome<Plan> {
    let key = call.key()?;
    call.check_pairs()?;
    let fields = std::iter::from_fn(|| call.arguments.next().zip(call.arguments.next()));
    Ok(Plan::write(key, Command::SetFields(fields.collect()), render))
}

pub(crate) fn hsetnx(call: &mut Call<'_>) -> Outcome<Plan> {
    Ok(Plan::write(call.key()?, Command::SetNewField(call.bytes()?, call.bytes()?), as_it_is))
}

pub(crate) fn hincrby(call: &mut Call<'_>) -> Outcome<Plan> {
    let (key, field, by) = (call.key()?, Some(call.bytes()?), call.integer()?);
    Ok(Plan::write(key, Command::Increment { field, by }, |reply| match reply {
        Err(CommandError::NotAnInteger) => error("hash value is not an integer"),
        reply => as_it_is(reply),
    }))
}

/// A key is read as a whole, so the first page of a scan is the last.
fn only_page(items: Vec<Reply>) -> Reply {
    Reply::Array(vec![Reply::bulk("0"), Reply::Array(items)])
}

pub(crate) fn hscan(call: &mut Call<'_>) -> Outcome<Plan> {
    let (key, pattern) = (call.key()?, call.scan()?.1.pattern);
    Ok(read_hash(key, move |hash| {
        only_page(bulks(hash.iter().filter(|(field, _)| pattern.matches(field)).flat_map(<[_; 2]>::from)))
    }))
}

pub(crate) fn sscan(call: &mut Call<'_>) -> Outcome<Plan> {
    let (key, pattern) = (call.key()?, call.scan()?.1.pattern);
    Ok(read_set(key, move |set| only_page(bulks(set.iter().filter(|member| pattern.matches(member))))))
}

pub(crate) fn srandmember(call: &mut Call<'_>) -> Outcome<Plan> {
    let (key, count) = match call.arguments.len() {
        1 => (call.key()?, None),
        2 => (call.key()?, Some(call.integer()?)),
        _ => return Err(syntax()),
    };
    if count.is_some_and(|count| count < -DRAWN) {
        return Err(error(format_args!("value is out of range: at most {DRAWN} members are drawn")));
    }
    Ok(read_set(key, move |set| {
        let (members, rng) = (bulks(set), &mut rand::rng());
        match count {
            None => members.choose(rng).cloned().unwrap_or(Reply::Null),
            Some(count @ 0..) => Reply::Array(members.sample(rng, count as usize).cloned().collect()),
            Some(count) => Reply::Array((count..0).filter_map(|_| members.choose(rng).cloned()).collect()),
        }
    }))
}
