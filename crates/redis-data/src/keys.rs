//! Redis commands that apply to keys of any data type, including expiry commands.

use gramme_object::{Command, Expiry, parse_integer};
use gramme_resp::Reply;

use crate::args::Args;
use crate::derived::{Derived, Effect, Source};
use crate::error::{Outcome, error, not_an_integer, syntax};
use crate::plan::{Action, Fold, Plan, passthrough};
use crate::query::Query;
use crate::unsupported::unsupported;

/// The unit and reference point of an expiry argument (`EX`, `PX`, `EXAT` or `PXAT`).
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct ExpiryUnit {
    millis: i64,
    /// Whether a Redis expiry argument is a Unix time rather than relative to the current time.
    is_absolute: bool,
}

impl ExpiryUnit {
    pub(crate) const EX: Self = Self { millis: 1_000, is_absolute: false };
    pub(crate) const PX: Self = Self { millis: 1, is_absolute: false };
    pub(crate) const EXAT: Self = Self { millis: 1_000, is_absolute: true };
    pub(crate) const PXAT: Self = Self { millis: 1, is_absolute: true };

    pub(crate) fn from_keyword(word: &str) -> Option<Self> {
        let all = [("ex", Self::EX), ("px", Self::PX), ("exat", Self::EXAT), ("pxat", Self::PXAT)];
        all.into_iter().find_map(|(name, unit)| (name == word).then_some(unit))
    }

    /// Returns the time that a Redis expiry argument is relative to, as Unix time in milliseconds.
    fn origin(self, now_ms: impl FnOnce() -> u64) -> i64 {
        if self.is_absolute { 0 } else { now_ms() as i64 }
    }
}

/// Parses an expiry argument in `unit`, which must be at least `min` milliseconds.
pub(crate) fn expiry(args: &mut Args<'_>, unit: ExpiryUnit, min: i64) -> Outcome<Expiry> {
    let amount = args.bytes()?;
    parse_expiry(args, &amount, unit, min)
}

/// Parses `amount`, an expiry in `unit`, which must be at least `min` milliseconds.
pub(crate) fn parse_expiry(args: &Args<'_>, amount: &[u8], unit: ExpiryUnit, min: i64) -> Outcome<Expiry> {
    let millis = parse_integer(amount).ok_or_else(not_an_integer)?.checked_mul(unit.millis);
    let origin = unit.origin(|| args.session.now_ms());
    let millis = millis.filter(|millis| *millis >= min && millis.checked_add(origin).is_some());
    let millis =
        millis.ok_or_else(|| error(format_args!("invalid expire time in '{}' command", args.name)))?;
    Ok(if unit.is_absolute { Expiry::At } else { Expiry::After }(millis.max(0) as u64))
}

pub(crate) fn del(args: &mut Args<'_>) -> Outcome<Plan> {
    args.each_key(Fold::Sum, |_| Ok(Action::Write(Command::Delete, passthrough)))
}

pub(crate) fn exists(args: &mut Args<'_>) -> Outcome<Plan> {
    args.each_key(Fold::Sum, |_| Ok(Action::Read(Query::summary(|found| Ok(found.is_some().into())))))
}

pub(crate) fn copy(args: &mut Args<'_>) -> Outcome<Derived> {
    let source = args.key()?;
    let destination = args.key()?;
    let mut may_replace = false;
    while let Some(word) = args.word() {
        match &*word.lower {
            "replace" => may_replace = true,
            "db" => {
                return Err(unsupported(&*args.session, "copy|db", "a command can access only one database"));
            }
            _ => return Err(syntax()),
        }
    }
    if source == destination {
        return Err(error("source and destination objects are the same"));
    }
    let mut sources = vec![Source::whole(source)];
    sources.extend((!may_replace).then(|| Source::summary(destination.clone())));
    let derived = Derived::with_sources(vec![destination], sources, |entries| {
        let ([Some(entry)] | [Some(entry), None]) = entries else { return Ok(Reply::Integer(0).into()) };
        let expiry = entry.expires.map_or(Expiry::BucketDefault, Expiry::At);
        Ok(Effect::new(Command::replace(entry.value.to_value(), expiry), Reply::Integer(1)))
    });
    if may_replace { Ok(derived) } else { derived.require_locks(args, "without-replace") }
}

pub(crate) fn expire(args: &mut Args<'_>, unit: ExpiryUnit) -> Outcome<Plan> {
    let key = args.key()?;
    let expiry = expiry(args, unit, i64::MIN);
    let mut given = [false; 4];
    while let Some(word) = args.word() {
        let known = ["nx", "xx", "gt", "lt"].iter().position(|known| *known == word.lower);
        given[known.ok_or_else(|| error(format_args!("Unsupported option {}", word.original)))?] = true;
    }
    let [nx, xx, gt, lt] = given;
    if nx && (xx || gt || lt) {
        return Err(error("NX and XX, GT or LT options at the same time are not compatible"));
    }
    if gt && lt {
        return Err(error("GT and LT options at the same time are not compatible"));
    }
    let if_expires = (nx || xx).then_some(xx);
    let if_later = (gt || lt).then_some(gt);
    Ok(Plan::write(key, Command::Expire { expiry: expiry?, if_expires, if_later }, passthrough))
}

pub(crate) fn persist(args: &mut Args<'_>) -> Outcome<Plan> {
    let persist = Command::Expire { expiry: Expiry::Never, if_expires: Some(true), if_later: None };
    Ok(Plan::write(args.key()?, persist, passthrough))
}

pub(crate) fn ttl(args: &mut Args<'_>, unit: ExpiryUnit) -> Outcome<Plan> {
    let clock = args.session.clock();
    let rounded =
        move |expires: u64| ((expires as i64 - unit.origin(&clock)).max(0) + unit.millis / 2) / unit.millis;
    let query = Query::summary(move |found| {
        Ok(Reply::Integer(found.map_or(-2, |found| found.expires().map_or(-1, &rounded))))
    });
    Ok(Plan::read(args.key()?, query))
}
