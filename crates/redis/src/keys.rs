//! Commands about keys of any data type, and about their deadlines.

use gramme_api::Role;
use gramme_config::config::AUDIT;
use gramme_config::time::since_1970;
use gramme_object::{Command, Expiry};
use gramme_resp::Reply;
use gramme_runtime::access::Need;

use crate::args::Call;
use crate::error::{Outcome, error, of_denied, syntax};
use crate::plan::{Action, Alone, Fold, Plan, as_it_is};
use crate::session::DATABASES;

/// How a command spells a deadline.
#[derive(Clone, Copy)]
pub(crate) struct Unit {
    millis: i64,
    /// Whether it counts from 1970, and not from now.
    is_instant: bool,
}

impl Unit {
    pub(crate) const EX: Self = Self { millis: 1_000, is_instant: false };
    pub(crate) const PX: Self = Self { millis: 1, is_instant: false };
    pub(crate) const EXAT: Self = Self { millis: 1_000, is_instant: true };
    pub(crate) const PXAT: Self = Self { millis: 1, is_instant: true };

    pub(crate) fn of(word: &str) -> Option<Self> {
        let all = [("ex", Self::EX), ("px", Self::PX), ("exat", Self::EXAT), ("pxat", Self::PXAT)];
        all.into_iter().find_map(|(name, unit)| (name == word).then_some(unit))
    }

    /// From when it counts, in milliseconds since 1970.
    fn origin(self) -> i64 {
        if self.is_instant { 0 } else { since_1970().as_millis() as i64 }
    }
}

/// Takes a deadline whose number is at least `least`.
pub(crate) fn expiry(call: &mut Call<'_>, unit: Unit, least: i64) -> Outcome<Expiry> {
    let millis = call.integer()?.checked_mul(unit.millis);
    let millis = millis.filter(|millis| *millis >= least && millis.checked_add(unit.origin()).is_some());
    let millis =
        millis.ok_or_else(|| error(format_args!("invalid expire time in '{}' command", call.name)))?;
    Ok(if unit.is_instant { Expiry::At } else { Expiry::After }(millis.max(0) as u64))
}

pub(crate) fn del(call: &mut Call<'_>) -> Outcome<Plan> {
    call.each_key(Fold::Sum, |_| Ok(Action::Write(Command::Delete, as_it_is)))
}

pub(crate) fn exists(call: &mut Call<'_>) -> Outcome<Plan> {
    call.each_key(Fold::Sum, |_| Ok(Action::Read(Box::new(|entry| Ok(entry.is_some().into())))))
}

pub(crate) fn expire(call: &mut Call<'_>, unit: Unit) -> Outcome<Plan> {
    let (key, expiry, mut given) = (call.key()?, expiry(call, unit, i64::MIN), [false; 4]);
    while let Some(word) = call.word() {
        let known = ["nx", "xx", "gt", "lt"].iter().position(|known| *known == word.lower);
        given[known.ok_or_else(|| error(format_args!("Unsupported option {}", word.typed)))?] = true;
    }
    let [nx, xx, gt, lt] = given;
    if nx && (xx || gt || lt) {
        return Err(error("NX and XX, GT or LT options at the same time are not compatible"));
    }
    if gt && lt {
        return Err(error("GT and LT options at the same time are not compatible"));
    }
    let (if_expires, if_later) = ((nx || xx).then_some(xx), (gt || lt).then_some(gt));
    Ok(Plan::write(key, Command::Expire { expiry: expiry?, if_expires, if_later }, as_it_is))
}

pub(crate) fn persist(call: &mut Call<'_>) -> Outcome<Plan> {
    let persist = Command::Expire { expiry: Expiry::Never, if_expires: Some(true), if_later: None };
    Ok(Plan::write(call.key()?, persist, as_it_is))
}

pub(crate) fn ttl(call: &mut Call<'_>, unit: Unit) -> Outcome<Plan> {
    let rounded =
        move |expires: u64| ((expires as i64 - unit.origin()).max(0) + unit.millis / 2) / unit.millis;
    Ok(Plan::read(call.key()?, move |entry| {
        Ok(Reply::Integer(entry.map_or(-2, |entry| entry.expires.map_or(-1, rounded))))
    }))
}

pub(crate) fn scan(call: &mut Call<'_>) -> Outcome<Plan> {
    let (cursor, options) = call.scan()?;
    Ok(Alone::Scan { bucket: call.session.bucket(), cursor, options }.into())
}

/// `FLUSHDB`, or `FLUSHALL` if `is_all`.
pub(crate) fn flush(call: &mut Call<'_>, is_all: bool) -> Outcome<Plan> {
    if call.word().is_some_and(|word| !matches!(&*word.lower, "sync" | "async")) || call.arguments.len() > 0 {
        return Err(syntax());
    }
    let (session, command) = (&mut *call.session, call.name);
    let buckets = if is_all { &DATABASES[..] } else { &DATABASES[session.chosen.database..][..1] };
    let allowed = buckets
        .iter()
        .try_for_each(|bucket| session.allow(Need::Bucket(Role::Write, Some(bucket.as_bytes()))));
    allowed.map_err(|denied| of_denied(session, command, &denied))?;
    let (user, peer, database) = (session.user(), session.peer.ip(), session.bucket());
    tracing::info!(target: AUDIT, user, %peer, command, database, "audit: all keys are to be deleted");
    Ok(Alone::Flush(buckets).into())
}
