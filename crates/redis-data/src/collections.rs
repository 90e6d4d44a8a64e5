//! Redis hash and set commands.

use std::collections::BTreeSet;

use bytes::Bytes;
use gramme_object::{Collection, Command, CommandError, Float, Key, ValueView, parse_integer};
use gramme_resp::Reply;
use rand::RngExt;

use crate::args::Args;
use crate::derived::{Derived, Effect};
use crate::error::{Outcome, error, not_a_float, syntax, too_large, wrong_type};
use crate::keys::ExpiryUnit;
use crate::plan::{Entry, Plan, Render, ScanOptions, passthrough};
use crate::query::{Lookup, Query};
use crate::unsupported::unsupported;

/// The maximum number of members that a command such as `SRANDMEMBER` returns for a negative count, which allows repetition.
const MAX_RANDOM_MEMBERS: i64 = 1 << 16;
/// The maximum size of a set of integers that Redis keeps in numeric order (`set-max-intset-entries`).
const MAX_INTSET_MEMBERS: usize = 512;

fn read_hash(key: Key, render: impl Fn(&Collection) -> Reply + Send + 'static) -> Plan {
    let query = Query::whole(move |entry| match entry.map(|entry| &entry.value) {
        None => Ok(render(&Collection::default())),
        Some(ValueView::Hash(hash)) => Ok(render(hash)),
        Some(_) => Err(wrong_type()),
    });
    Plan::read(key, query)
}

fn read_set(key: Key, render: impl Fn(&Collection) -> Reply + Send + 'static) -> Plan {
    Plan::read(key, Query::whole(move |entry| render_set(entry, &render)))
}

/// Computes a reply from the set that a read has returned. An absent key is an empty set.
pub(crate) fn render_set(entry: Option<&Entry>, render: impl Fn(&Collection) -> Reply) -> Outcome {
    match entry.map(|entry| &entry.value) {
        None => Ok(render(&Collection::default())),
        Some(ValueView::Set(set)) => Ok(render(set)),
        Some(_) => Err(wrong_type()),
    }
}

/// Builds the execution plan of a Redis command whose reply `render` computes from a whole hash.
pub(crate) fn query_hash(args: &mut Args<'_>, render: fn(&Collection) -> Reply) -> Outcome<Plan> {
    Ok(read_hash(args.key()?, render))
}

/// Converts each element to a bulk string.
pub fn bulks(all: impl Iterator<Item = Bytes>) -> Vec<Reply> {
    all.map(Reply::BulkString).collect()
}

pub(crate) fn hgetall(hash: &Collection) -> Reply {
    Reply::Map(
        hash.fields().map(|(field, value)| (Reply::BulkString(field), Reply::BulkString(value))).collect(),
    )
}

pub(crate) fn smembers(args: &mut Args<'_>) -> Outcome<Plan> {
    Ok(read_set(args.key()?, |set| Reply::Set(bulks(in_redis_order(set.names())))))
}

/// Sorts all members of a small set of integers numerically, as Redis does. Keeps the order of other sets.
pub(crate) fn in_redis_order(members: impl Iterator<Item = Bytes>) -> std::vec::IntoIter<Bytes> {
    let mut members: Vec<Bytes> = members.collect();
    if members.len() <= MAX_INTSET_MEMBERS && members.iter().all(|member| parse_integer(member).is_some()) {
        members.sort_by_cached_key(|member| parse_integer(member));
    }
    members.into_iter()
}

/// Builds the execution plan of a Redis write command whose arguments after the key are hash fields or set
/// members.
pub(crate) fn with_names(args: &mut Args<'_>, command: fn(Vec<Bytes>) -> Command) -> Outcome<Plan> {
    Ok(Plan::write(args.key()?, command(args.rest()), passthrough))
}

pub(crate) fn hset(args: &mut Args<'_>, render: Render) -> Outcome<Plan> {
    let key = args.key()?;
    args.check_pairs()?;
    let fields = std::iter::from_fn(|| args.arguments.next().zip(args.arguments.next()));
    Ok(Plan::write(key, Command::SetFields(fields.collect()), render))
}

pub(crate) fn hsetnx(args: &mut Args<'_>) -> Outcome<Plan> {
    Ok(Plan::write(args.key()?, Command::SetFieldIfAbsent(args.bytes()?, args.bytes()?), passthrough))
}

pub(crate) fn hincrby(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let field = Some(args.bytes()?);
    let by = args.integer()?;
    Ok(Plan::write(key, Command::Increment { field, by }, |reply| match reply {
        Err(CommandError::NotAnInteger) => error("hash value is not an integer"),
        reply => passthrough(reply),
    }))
}

pub(crate) fn hincrbyfloat(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let field = Some(args.bytes()?);
    let by = args.bytes()?;
    if !Float::parse(&by).ok_or_else(not_a_float)?.is_finite() {
        return Err(error("value is NaN or Infinity"));
    }
    Ok(Plan::write(key, Command::IncrementFloat { field, by }, |reply| match reply {
        Err(CommandError::NotAFloat) => error("hash value is not a float"),
        reply => passthrough(reply),
    }))
}

/// Parses the number of members that a command removes.
pub(crate) fn pop_count(args: &mut Args<'_>) -> Outcome<u64> {
    let count = args.integer().ok().and_then(|count| u64::try_from(count).ok());
    count.ok_or_else(|| error("value is out of range, must be positive"))
}

pub(crate) fn spop(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let seed = rand::random();
    let (count, render): (u64, Render) = match args.arguments.len() {
        0 => (1, |reply| match passthrough(reply) {
            Reply::Array(mut members) => members.pop().unwrap_or(Reply::Null),
            other => other,
        }),
        1 => (pop_count(args)?, |reply| match passthrough(reply) {
            Reply::Array(members) => Reply::Set(members),
            other => other,
        }),
        _ => return Err(syntax()),
    };
    Ok(Plan::write(key, Command::PopMembers { count, seed }, render))
}

/// Builds a scan reply with cursor 0. A hash or set is always read completely, so the first page is also the
/// last.
pub(crate) fn only_page(items: Vec<Reply>) -> Reply {
    Reply::Array(vec![Reply::bulk("0"), Reply::Array(items)])
}

pub(crate) fn hscan(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let ScanOptions { pattern, has_values, .. } = args.scan()?.1;
    Ok(read_hash(key, move |hash| {
        let matches = pattern.matcher();
        let fields = hash.fields().filter(|(field, _)| matches(field));
        only_page(bulks(
            fields.flat_map(|(field, value)| [Some(field), has_values.then_some(value)]).flatten(),
        ))
    }))
}

pub(crate) fn hrandfield(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let (count, has_values) = parse_sample(args, "withvalues")?;
    Ok(read_hash(key, move |hash| {
        let mut names =
            sample(hash.len(), count.unwrap_or(1)).into_iter().filter_map(|index| hash.name_at(index));
        let with_value = |name: Bytes| (Reply::BulkString(name.clone()), Reply::from(hash.get(&name)));
        match count {
            None => names.next().into(),
            Some(_) if has_values => Reply::Pairs(names.map(with_value).collect()),
            Some(_) => Reply::Array(bulks(names)),
        }
    }))
}

/// Parses `FIELDS` and the number of fields that follow, each of which has `width` arguments.
fn parse_fields(args: &mut Args<'_>, width: usize) -> Outcome<()> {
    match args.word() {
        Some(word) if word.lower == "fields" => {}
        Some(word) if args.name != "hgetdel" && ExpiryUnit::from_keyword(&word.lower).is_some() => {
            let name = format!("{}|{}", args.name, word.lower);
            return Err(unsupported(&*args.session, &name, "only a whole key can expire"));
        }
        _ => return Err(error("Mandatory argument FIELDS is missing or not at the right position")),
    }
    let count = args.integer().ok().and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
    let count = count.ok_or_else(|| error("Number of fields must be a positive integer"))?;
    if count.checked_mul(width) != Some(args.arguments.len()) {
        return Err(error("The `numfields` parameter must match the number of arguments"));
    }
    Ok(())
}

pub(crate) fn hgetex(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    // No field has an expiry to remove.
    args.option("persist");
    parse_fields(args, 1)?;
    Ok(Plan::read(key, Lookup::FieldValue.query_many(args.rest())))
}

pub(crate) fn hsetex(args: &mut Args<'_>) -> Outcome<Derived> {
    let key = args.key()?;
    // `KEEPTTL` has no effect, and can precede or follow the condition.
    args.option("keepttl");
    let must_exist = if args.option("fnx") { Some(false) } else { args.option("fxx").then_some(true) };
    args.option("keepttl");
    parse_fields(args, 2)?;
    let fields: Vec<(Bytes, Bytes)> =
        std::iter::from_fn(|| args.arguments.next().zip(args.arguments.next())).collect();
    let names: Vec<Bytes> = fields.iter().map(|(name, _)| name.clone()).collect();
    Ok(Derived::update(key, names, move |entry| {
        for (name, _) in &fields {
            let exists = Lookup::HasField.reply(entry.map(|entry| &entry.value), name)?;
            if must_exist.is_some_and(|wanted| exists != Reply::from(wanted)) {
                return Ok(Reply::Integer(0).into());
            }
        }
        Ok(Effect { commands: vec![Command::SetFields(fields.clone())], reply: Reply::Integer(1) })
    }))
}

pub(crate) fn hgetdel(args: &mut Args<'_>) -> Outcome<Derived> {
    let key = args.key()?;
    parse_fields(args, 1)?;
    let names = args.rest();
    Ok(Derived::update(key, names.clone(), move |entry| {
        let hash = entry.map(|entry| &entry.value);
        let mut removed = BTreeSet::new();
        let values =
            names.iter().map(|name| Lookup::FieldValue.reply(hash.filter(|_| removed.insert(name)), name));
        let reply = Reply::Array(values.collect::<Outcome<_>>()?);
        Ok(Effect { commands: vec![Command::RemoveFields(names.clone())], reply })
    }))
}

/// Plans `SMOVE` within one set, which changes nothing.
pub(crate) fn smove(args: &mut Args<'_>) -> Outcome<Plan> {
    let keys = args.keys(2)?;
    Ok(Plan::read(args.only_key(keys)?, Lookup::HasMember.query(args.bytes()?)))
}

pub(crate) fn sscan(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let pattern = args.scan()?.1.pattern;
    Ok(read_set(key, move |set| {
        let matches = pattern.matcher();
        only_page(bulks(in_redis_order(set.names()).filter(|member| matches(member))))
    }))
}

pub(crate) fn srandmember(args: &mut Args<'_>) -> Outcome<Plan> {
    let (key, count) = match args.arguments.len() {
        1 => (args.key()?, None),
        2 => (args.key()?, Some(args.integer()?)),
        _ => return Err(syntax()),
    };
    check_sample_size(args, count)?;
    Ok(read_set(key, move |set| {
        let mut members =
            sample(set.len(), count.unwrap_or(1)).into_iter().filter_map(|index| set.name_at(index));
        if count.is_some() { Reply::Array(bulks(members)) } else { members.next().into() }
    }))
}

/// Parses the count of `HRANDFIELD` or `ZRANDMEMBER`, and whether `option` follows it.
pub(crate) fn parse_sample(args: &mut Args<'_>, option: &str) -> Outcome<(Option<i64>, bool)> {
    let count = if args.arguments.len() > 0 { Some(args.integer()?) } else { None };
    let has_option = match args.word() {
        Some(word) if word.lower != option || args.arguments.len() > 0 => return Err(syntax()),
        word => word.is_some(),
    };
    // Redis requires that the number of names and values fits in 64 bits.
    if has_option && count.is_some_and(|count| count.saturating_abs() > i64::MAX / 2) {
        return Err(error("value is out of range"));
    }
    check_sample_size(args, count)?;
    Ok((count, has_option))
}

/// Checks that a request for random members does not ask for too many repetitions.
fn check_sample_size(args: &Args<'_>, count: Option<i64>) -> Outcome<()> {
    if count.is_some_and(|count| count < -MAX_RANDOM_MEMBERS) {
        let text = format!("value is out of range: at most {MAX_RANDOM_MEMBERS} members can be returned");
        return Err(too_large(args.session, text));
    }
    Ok(())
}

/// Chooses up to `count` distinct indexes below `len`. A negative count allows repetition.
pub(crate) fn sample(len: usize, count: i64) -> Vec<usize> {
    let rng = &mut rand::rng();
    match count {
        _ if len == 0 => Vec::new(),
        ..0 => (count..0).map(|_| rng.random_range(0..len)).collect(),
        _ => rand::seq::index::sample(rng, len, len.min(count as usize)).into_vec(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_sets_of_integers_are_in_numeric_order() {
        let ordered = |members: [&'static str; 3]| {
            in_redis_order(members.into_iter().map(Bytes::from)).collect::<Vec<_>>()
        };
        assert_eq!(ordered(["-1", "10", "9"]), ["-1", "9", "10"]);
        assert_eq!(ordered(["01", "10", "9"]), ["01", "10", "9"]);
        let large = || (0..=MAX_INTSET_MEMBERS).rev().map(|number| Bytes::from(number.to_string()));
        assert!(in_redis_order(large()).eq(large()));
    }
}
