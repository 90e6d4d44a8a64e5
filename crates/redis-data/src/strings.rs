//! Redis string and counter commands.

use bytes::Bytes;
use gramme_object::{Command, Content, Expiry};
use gramme_resp::Reply;

use crate::args::Args;
use crate::derived::{Derived, Effect};
use crate::error::{Outcome, error, syntax};
use crate::keys::{ExpiryUnit, expiry, parse_expiry};
use crate::plan::{Action, Entry, Fold, Plan, as_ok, passthrough};
use crate::query::{Query, Summary};
use crate::unsupported::unsupported;

/// Returns a key's string, `None` if the key is absent, or an error if it has another type.
pub(crate) fn string(found: Option<Summary<'_>>) -> Outcome<Option<Bytes>> {
    found.map(Summary::string).transpose()
}

/// Returns the [`string`] in a key's whole value.
pub(crate) fn string_of(entry: Option<&Entry>) -> Outcome<Option<Bytes>> {
    string(entry.map(Summary))
}

fn content(args: &mut Args<'_>) -> Outcome<Content> {
    Ok(Content::from_body(&args.bytes()?))
}

pub(crate) fn get(args: &mut Args<'_>) -> Outcome<Plan> {
    Ok(Plan::read(args.key()?, Query::summary(|found| Ok(string(found)?.into()))))
}

pub(crate) fn mget(args: &mut Args<'_>) -> Outcome<Plan> {
    args.each_key(Fold::Array, |_| {
        Ok(Action::Read(Query::summary(|found| Ok(string(found).unwrap_or(None).into()))))
    })
}

pub(crate) fn strlen(args: &mut Args<'_>) -> Outcome<Plan> {
    Ok(Plan::read(args.key()?, Query::summary(|found| Ok(string(found)?.unwrap_or_default().len().into()))))
}

pub(crate) fn getrange(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let first = args.integer()?;
    let last = args.integer()?;
    let query = Query::summary(move |found| {
        let bytes = string(found)?.filter(|_| !(last < first && first < 0)).unwrap_or_default();
        let from_front = |at: i64| if at < 0 { (at + bytes.len() as i64).max(0) } else { at } as usize;
        let end = bytes.len().min(from_front(last) + 1);
        Ok(Reply::BulkString(bytes.slice(from_front(first).min(end)..end)))
    });
    Ok(Plan::read(key, query))
}

pub(crate) fn set(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let content = content(args)?;
    Ok(Plan::write(key, set_command(args, content)?, |reply| match passthrough(reply) {
        Reply::Integer(0) => Reply::Null,
        Reply::Integer(_) => Reply::OK,
        other => other,
    }))
}

/// Parses the options of `SET` or `MSETEX`.
pub(crate) fn set_command(args: &mut Args<'_>, content: Content) -> Outcome<Command> {
    let mut if_exists = None;
    let mut expected = None;
    let mut return_previous = false;
    // As in Redis, an option may be repeated, and a syntax error takes precedence over an invalid time.
    let mut keeps_ttl = false;
    let mut ttl = None::<(ExpiryUnit, Bytes)>;
    while let Some(word) = args.word() {
        match (&*word.lower, ExpiryUnit::from_keyword(&word.lower)) {
            ("nx", _) if if_exists != Some(true) && expected.is_none() => if_exists = Some(false),
            ("xx", _) if if_exists != Some(false) && expected.is_none() => if_exists = Some(true),
            ("ifeq" | "get", _) if args.name != "set" => return Err(syntax()),
            ("ifeq", _) if if_exists.is_none() && expected.is_none() => expected = Some(args.bytes()?),
            ("get", _) => return_previous = true,
            ("keepttl", _) if ttl.is_none() => keeps_ttl = true,
            (_, Some(unit)) if !keeps_ttl && ttl.as_ref().is_none_or(|(earlier, _)| *earlier == unit) => {
                ttl = Some((unit, args.bytes()?));
            }
            ("ifne" | "ifdeq" | "ifdne", _) => {
                let name = format!("set|{}", word.lower);
                return Err(unsupported(args.session, &name, "use IFEQ or a script"));
            }
            _ => return Err(syntax()),
        }
    }
    let new_expiry = match ttl {
        Some((unit, amount)) => Some(parse_expiry(args, &amount, unit, 1)?),
        None => (!keeps_ttl).then_some(Expiry::BucketDefault),
    };
    Ok(match expected {
        Some(expected) => Command::SetIfEqual { expected, content, expiry: new_expiry, return_previous },
        None => Command::Set { content, expiry: new_expiry, if_exists, return_previous },
    })
}

pub(crate) fn setex(args: &mut Args<'_>, unit: ExpiryUnit) -> Outcome<Plan> {
    let key = args.key()?;
    let expiry = expiry(args, unit, 1)?;
    Ok(Plan::write(key, Command::set(content(args)?, expiry), as_ok))
}

/// Builds the execution plan of a Redis `SETNX` or `GETSET` command.
pub(crate) fn set_with(args: &mut Args<'_>, if_exists: Option<bool>, return_previous: bool) -> Outcome<Plan> {
    let key = args.key()?;
    let content = content(args)?;
    Ok(Plan::write(
        key,
        Command::Set { content, expiry: Some(Expiry::BucketDefault), if_exists, return_previous },
        passthrough,
    ))
}

pub(crate) fn mset(args: &mut Args<'_>) -> Outcome<Plan> {
    args.check_pairs()?;
    args.each_key(Fold::First, |args| {
        Ok(Action::Write(Command::set(content(args)?, Expiry::BucketDefault), as_ok))
    })
}

pub(crate) fn delex(args: &mut Args<'_>) -> Outcome<Derived> {
    let key = args.key()?;
    let word = args.word();
    let condition = match (word.as_ref().map(|word| &*word.lower), args.arguments.len()) {
        (None, _) => None,
        (Some(option @ ("ifeq" | "ifne")), 1) => Some((option == "ifeq", args.bytes()?)),
        (Some(option @ ("ifdeq" | "ifdne")), 1) => {
            return Err(unsupported(&*args.session, &format!("delex|{option}"), "use IFEQ or IFNE"));
        }
        _ => return Err(syntax()),
    };
    Ok(Derived::update(key, move |entry| {
        if let Some((wants_equal, value)) = &condition
            && string_of(entry)?.is_none_or(|string| (string == *value) != *wants_equal)
        {
            return Ok(Reply::Integer(0).into());
        }
        Ok(Effect::new(vec![Command::Delete], entry.is_some().into()))
    }))
}

pub(crate) fn getdel(args: &mut Args<'_>) -> Outcome<Plan> {
    Ok(Plan::write(args.key()?, Command::GetDel, passthrough))
}

pub(crate) fn getex(args: &mut Args<'_>) -> Outcome<Plan> {
    if args.arguments.len() == 1 {
        return get(args);
    }
    let key = args.key()?;
    let word = args.word().ok_or_else(syntax)?;
    let new_expiry = match (ExpiryUnit::from_keyword(&word.lower), args.arguments.len()) {
        (Some(unit), 1) => expiry(args, unit, 1)?,
        (None, 0) if word.lower == "persist" => Expiry::Never,
        _ => return Err(syntax()),
    };
    Ok(Plan::write(key, Command::GetEx(new_expiry), passthrough))
}

/// Builds the execution plan of a Redis `INCR`, `INCRBY`, `DECR` or `DECRBY` command. `sign` is 1 or -1.
pub(crate) fn incr(args: &mut Args<'_>, sign: i64) -> Outcome<Plan> {
    let key = args.key()?;
    let amount = if args.arguments.len() == 0 { 1 } else { args.integer()? };
    let by = amount.checked_mul(sign).ok_or_else(|| error("decrement would overflow"))?;
    Ok(Plan::write(key, Command::Increment { field: None, by }, passthrough))
}

pub(crate) fn incrbyfloat(args: &mut Args<'_>) -> Outcome<Plan> {
    Ok(Plan::write(args.key()?, Command::IncrementFloat { field: None, by: args.bytes()? }, passthrough))
}

/// Builds the execution plan of a command whose only argument after the key is a string.
pub(crate) fn with_string(args: &mut Args<'_>, command: fn(Bytes) -> Command) -> Outcome<Plan> {
    Ok(Plan::write(args.key()?, command(args.bytes()?), passthrough))
}

pub(crate) fn setrange(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let offset = u64::try_from(args.integer()?).map_err(|_| error("offset is out of range"))?;
    Ok(Plan::write(key, Command::SetRange { offset, bytes: args.bytes()? }, passthrough))
}
