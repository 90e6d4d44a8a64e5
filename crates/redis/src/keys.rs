//! Redis commands that apply to keys of any data type, including expiry commands.

use gramme_api::Role;
use gramme_config::config::AUDIT_TARGET;
use gramme_object::{Command, Expiry, parse_integer};
use gramme_resp::Reply;
use gramme_runtime::access::Permission;
use gramme_runtime::clock::ClusterClock;

use crate::args::Args;
use crate::error::{Outcome, error, from_auth_error, not_an_integer, syntax};
use crate::plan::{Action, BarrierCommand, Fold, Plan, passthrough};
use crate::session::DATABASES;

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
    /// Time stands still while a script runs.
    fn origin(self, clock: &ClusterClock, script_time_ms: Option<u64>) -> i64 {
        if self.is_absolute {
            0
        } else {
            script_time_ms.unwrap_or_else(|| clock.unix_time().as_millis() as u64) as i64
        }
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
    let origin = unit.origin(&args.session.server.handle.shared.clock, args.session.script_time_ms);
    let millis = millis.filter(|millis| *millis >= min && millis.checked_add(origin).is_some());
    let millis =
        millis.ok_or_else(|| error(format_args!("invalid expire time in '{}' command", args.name)))?;
    Ok(if unit.is_absolute { Expiry::At } else { Expiry::After }(millis.max(0) as u64))
}

pub(crate) fn del(args: &mut Args<'_>) -> Outcome<Plan> {
    args.each_key(Fold::Sum, |_| Ok(Action::Write(Command::Delete, passthrough)))
}

pub(crate) fn exists(args: &mut Args<'_>) -> Outcome<Plan> {
    args.each_key(Fold::Sum, |_| Ok(Action::Read(Box::new(|entry| Ok(entry.is_some().into())))))
}

pub(crate) fn expire(args: &mut Args<'_>, unit: ExpiryUnit) -> Outcome<Plan> {
    let (key, expiry, mut given) = (args.key()?, expiry(args, unit, i64::MIN), [false; 4]);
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
    let (if_expires, if_later) = ((nx || xx).then_some(xx), (gt || lt).then_some(gt));
    Ok(Plan::write(key, Command::Expire { expiry: expiry?, if_expires, if_later }, passthrough))
}

pub(crate) fn persist(args: &mut Args<'_>) -> Outcome<Plan> {
    let persist = Command::Expire { expiry: Expiry::Never, if_expires: Some(true), if_later: None };
    Ok(Plan::write(args.key()?, persist, passthrough))
}

pub(crate) fn ttl(args: &mut Args<'_>, unit: ExpiryUnit) -> Outcome<Plan> {
    let (clock, script_time_ms) =
        (args.session.server.handle.shared.clock.clone(), args.session.script_time_ms);
    let rounded = move |expires: u64| {
        ((expires as i64 - unit.origin(&clock, script_time_ms)).max(0) + unit.millis / 2) / unit.millis
    };
    Ok(Plan::read(args.key()?, move |entry| {
        Ok(Reply::Integer(entry.map_or(-2, |entry| entry.expires.map_or(-1, &rounded))))
    }))
}

pub(crate) fn rename(args: &mut Args<'_>) -> Outcome<Plan> {
    let (old, new) = (args.key()?, args.key()?);
    Ok(match old == new {
        true => Plan::read(old, |entry| entry.map(|_| Reply::OK).ok_or_else(|| error("no such key"))),
        false => BarrierCommand::Rename(old, new).into(),
    })
}

pub(crate) fn scan(args: &mut Args<'_>) -> Outcome<Plan> {
    let (cursor, options) = args.scan()?;
    Ok(BarrierCommand::Scan { bucket: args.session.bucket(), cursor, options }.into())
}

/// Handles `FLUSHALL` if `is_all` is set, and `FLUSHDB` otherwise.
pub(crate) fn flush(args: &mut Args<'_>, is_all: bool) -> Outcome<Plan> {
    if args.word().is_some_and(|word| !matches!(&*word.lower, "sync" | "async")) || args.arguments.len() > 0 {
        return Err(syntax());
    }
    let (session, command) = (&mut *args.session, args.name);
    let buckets = if is_all { &DATABASES[..] } else { &DATABASES[session.state.database..][..1] };
    let allowed = buckets
        .iter()
        .try_for_each(|bucket| session.authorize(Permission::Bucket(Role::Write, Some(bucket.as_bytes()))));
    allowed.map_err(|auth_error| from_auth_error(session, command, &auth_error))?;
    let (user, peer, database) = (session.user(), session.peer.ip(), session.bucket());
    tracing::info!(target: AUDIT_TARGET, user, %peer, command, database, "audit: deletion of all keys requested");
    Ok(BarrierCommand::Flush(buckets).into())
}
