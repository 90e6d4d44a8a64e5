//! Redis hash and set commands.

use std::collections::BTreeSet;

use std::sync::Arc;

use bytes::Bytes;
use gramme_object::{Collection, Command, CommandError, Float, Page, Selector, ValueView, parse_integer};
use gramme_resp::Reply;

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

/// Computes a reply from the hash that a read has returned. An absent key is an empty hash.
fn render_hash(entry: Option<&Entry>, render: impl Fn(&Collection) -> Reply) -> Outcome {
    match entry.map(|entry| &entry.value) {
        None => Ok(render(&Collection::default())),
        Some(ValueView::Hash(hash)) => Ok(render(hash)),
        Some(_) => Err(wrong_type()),
    }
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
    Ok(Plan::read(args.key()?, Query::whole(move |entry| render_hash(entry, render))))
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
    let render = |set: &Collection| Reply::Set(bulks(in_redis_order(set.names())));
    Ok(Plan::read(args.key()?, Query::whole(move |entry| render_set(entry, render))))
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
pub(crate) fn with_names(args: &mut Args<'_>, command: fn(Arc<[Bytes]>) -> Command) -> Outcome<Plan> {
    Ok(Plan::write(args.key()?, command(args.rest().into()), passthrough))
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

pub(crate) fn scan_reply(next_cursor: u64, items: Vec<Reply>) -> Reply {
    Reply::Array(vec![Reply::bulk(next_cursor.to_string()), Reply::Array(items)])
}

/// Returns a page of `collection`, the value in `entry`.
///
/// If each page needs the whole value, a scan takes only a few, so that its time is not quadratic.
fn scan_page(entry: Option<&Entry>, collection: &Collection, cursor: u64, count: usize) -> Page {
    const MAX_WHOLE_FETCHES: usize = 8;
    let is_costly = entry.is_some_and(|entry| entry.is_fetched_whole);
    let min_count = if is_costly { collection.len().div_ceil(MAX_WHOLE_FETCHES) } else { 0 };
    collection.page(cursor, count.max(min_count))
}

pub(crate) fn hscan(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let (cursor, ScanOptions { pattern, count, has_values, .. }) = args.scan()?;
    let render = move |Page { fields, next_cursor }| {
        let matches = pattern.matcher();
        let fields = fields.into_iter().filter(|(field, _)| matches(field));
        let items = fields.flat_map(|(field, value)| [Some(field), has_values.then_some(value)]).flatten();
        scan_reply(next_cursor, bulks(items))
    };
    let selector = Selector::Page { cursor, count: count as u64 };
    Ok(Plan::read(
        key,
        Query::selected(selector, move |entry| {
            render_hash(entry, |hash| render(scan_page(entry, hash, cursor, count)))
        }),
    ))
}

pub(crate) fn hrandfield(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let (count, has_values) = parse_sample(args, "withvalues")?;
    let seed = args.session.next_sample_seed();
    let render = move |hash: &Collection| {
        let mut names = hash.sample(count.unwrap_or(1), seed);
        let with_value = |name: Bytes| (Reply::BulkString(name.clone()), Reply::from(hash.get(&name)));
        match count {
            None => names.next().into(),
            Some(_) if has_values => Reply::Pairs(names.map(with_value).collect()),
            Some(_) => Reply::Array(bulks(names)),
        }
    };
    let selector = Selector::Sample { count: count.unwrap_or(1), seed };
    Ok(Plan::read(key, Query::selected(selector, move |entry| render_hash(entry, render))))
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
    Ok(Derived::update(key, move |entry| {
        for (name, _) in &fields {
            let exists = Lookup::HasField.reply(entry.map(|entry| &entry.value), name)?;
            if must_exist.is_some_and(|wanted| exists != Reply::from(wanted)) {
                return Ok(Reply::Integer(0).into());
            }
        }
        Ok(Effect::new(vec![Command::SetFields(fields.clone().into())], Reply::Integer(1)))
    }))
}

pub(crate) fn hgetdel(args: &mut Args<'_>) -> Outcome<Derived> {
    let key = args.key()?;
    parse_fields(args, 1)?;
    let names = args.rest();
    Ok(Derived::update(key, move |entry| {
        let hash = entry.map(|entry| &entry.value);
        let mut removed = BTreeSet::new();
        let values =
            names.iter().map(|name| Lookup::FieldValue.reply(hash.filter(|_| removed.insert(name)), name));
        let reply = Reply::Array(values.collect::<Outcome<_>>()?);
        Ok(Effect::new(vec![Command::RemoveFields(names.clone().into())], reply))
    }))
}

pub(crate) fn sscan(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let (cursor, ScanOptions { pattern, count, .. }) = args.scan()?;
    let render = move |Page { fields, next_cursor }| {
        let matches = pattern.matcher();
        let members = in_redis_order(fields.into_iter().map(|(member, _)| member));
        scan_reply(next_cursor, bulks(members.filter(|member| matches(member))))
    };
    let selector = Selector::Page { cursor, count: count as u64 };
    Ok(Plan::read(
        key,
        Query::selected(selector, move |entry| {
            render_set(entry, |set| render(scan_page(entry, set, cursor, count)))
        }),
    ))
}

pub(crate) fn srandmember(args: &mut Args<'_>) -> Outcome<Plan> {
    let (key, count) = match args.arguments.len() {
        1 => (args.key()?, None),
        2 => (args.key()?, Some(args.integer()?)),
        _ => return Err(syntax()),
    };
    check_sample_size(args, count)?;
    let seed = args.session.next_sample_seed();
    let render = move |set: &Collection| {
        let mut members = set.sample(count.unwrap_or(1), seed);
        if count.is_some() { Reply::Array(bulks(members)) } else { members.next().into() }
    };
    let selector = Selector::Sample { count: count.unwrap_or(1), seed };
    Ok(Plan::read(key, Query::selected(selector, move |entry| render_set(entry, render))))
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
