//! Commands about strings and counters.

use bytes::Bytes;
use gramme_object::{Command, Content, Expiry, Value};
use gramme_resp::Reply;

use crate::args::Call;
use crate::error::{Outcome, error, syntax, wrong_type};
use crate::keys::{Unit, expiry};
use crate::plan::{Action, Entry, Fold, Plan, as_it_is, as_ok};

fn string(entry: Option<&Entry>) -> Outcome<Option<Bytes>> {
    match entry.map(|entry| &entry.value) {
        None => Ok(None),
        Some(Value::String(content)) => Ok(Some(content.body())),
        Some(_) => Err(wrong_type()),
    }
}

fn content(call: &mut Call<'_>) -> Outcome<Content> {
    Ok(Content::from_body(&call.bytes()?))
}

pub(crate) fn get(call: &mut Call<'_>) -> Outcome<Plan> {
    Ok(Plan::read(call.key()?, |entry| Ok(string(entry)?.into())))
}

pub(crate) fn mget(call: &mut Call<'_>) -> Outcome<Plan> {
    call.each_key(Fold::Array, |_| {
        Ok(Action::Read(Box::new(|entry| Ok(string(entry).unwrap_or(None).into()))))
    })
}

pub(crate) fn strlen(call: &mut Call<'_>) -> Outcome<Plan> {
    Ok(Plan::read(call.key()?, |entry| Ok(string(entry)?.unwrap_or_default().len().into())))
}

pub(crate) fn getrange(call: &mut Call<'_>) -> Outcome<Plan> {
    let (key, first, last) = (call.key()?, call.integer()?, call.integer()?);
    Ok(Plan::read(key, move |entry| {
        let bytes = string(entry)?.filter(|_| !(last < first && first < 0)).unwrap_or_default();
        let from_front = |at: i64| if at < 0 { (at + bytes.len() as i64).max(0) } else { at } as usize;
        let end = bytes.len().min(from_front(last) + 1);
        Ok(Reply::Bulk(bytes.slice(from_front(first).min(end)..end)))
    }))
}

pub(crate) fn set(call: &mut Call<'_>) -> Outcome<Plan> {
    let (key, content) = (call.key()?, content(call)?);
    let (mut until, mut if_exists, mut returns) = (Some(Expiry::AsBucket), None, false);
    while let Some(word) = call.word() {
        match (&*word.lower, Unit::of(&word.lower)) {
            ("nx", _) if if_exists != Some(true) => if_exists = Some(false),
            ("xx", _) if if_exists != Some(false) => if_exists = Some(true),
            ("get", _) => returns = true,
            ("keepttl", _) if until == Some(Expiry::AsBucket) => until = None,
            (_, Some(unit)) if until == Some(Expiry::AsBucket) => until = Some(expiry(call, unit, 1)?),
            _ => return Err(syntax()),
        }
    }
    Ok(Plan::write(key, Command::Set { content, expiry: until, if_exists, returns }, |reply| match as_it_is(
        reply,
    ) {
        Reply::Integer(0) => Reply::Null,
        Reply::Integer(_) => Reply::OK,
        other => other,
    }))
}

pub(crate) fn setex(call: &mut Call<'_>, unit: Unit) -> Outcome<Plan> {
    let (key, expiry) = (call.key()?, expiry(call, unit, 1)?);
    Ok(Plan::write(key, Command::set(content(call)?, expiry), as_ok))
}

/// `SETNX` and `GETSET`.
pub(crate) fn set_with(call: &mut Call<'_>, if_exists: Option<bool>, returns: bool) -> Outcome<Plan> {
    let (key, content) = (call.key()?, content(call)?);
    Ok(Plan::write(
        key,
        Command::Set { content, expiry: Some(Expiry::AsBucket), if_exists, returns },
        as_it_is,
    ))
}

pub(crate) fn mset(call: &mut Call<'_>) -> Outcome<Plan> {
    call.check_pairs()?;
    call.each_key(Fold::First, |call| {
        Ok(Action::Write(Command::set(content(call)?, Expiry::AsBucket), as_ok))
    })
}

pub(crate) fn getdel(call: &mut Call<'_>) -> Outcome<Plan> {
    Ok(Plan::write(call.key()?, Command::Take, as_it_is))
}

pub(crate) fn getex(call: &mut Call<'_>) -> Outcome<Plan> {
    if call.arguments.len() == 1 {
        return get(call);
    }
    let (key, word) = (call.key()?, call.word().ok_or_else(syntax)?);
    let until = match (Unit::of(&word.lower), call.arguments.len()) {
        (Some(unit), 1) => expiry(call, unit, 1)?,
        (None, 0) if word.lower == "persist" => Expiry::Never,
        _ => return Err(syntax()),
    };
    Ok(Plan::write(key, Command::Renew(until), as_it_is))
}

/// `INCR` and its family. `sign` is 1 or -1.
pub(crate) fn incr(call: &mut Call<'_>, sign: i64) -> Outcome<Plan> {
    let key = call.key()?;
    let amount = if call.arguments.len() == 0 { 1 } else { call.integer()? };
    let by = amount.checked_mul(sign).ok_or_else(|| error("decrement would overflow"))?;
    Ok(Plan::write(key, Command::Increment { field: None, by }, as_it_is))
}
