//! Plans the commands that run as barriers, because they involve several keys or a whole database.

use gramme_api::Role;
use gramme_config::config::AUDIT_TARGET;
use gramme_redis_data::unsupported::unsupported;
use gramme_resp::Reply;
use gramme_runtime::access::Permission;

use crate::error::{Outcome, error, from_auth_error, syntax};
use crate::plan::{BarrierCommand, Plan, Query};
use crate::session::{Args, DATABASES};

pub(crate) fn rename(args: &mut Args<'_>) -> Outcome<Plan> {
    let (old, new) = (args.key()?, args.key()?);
    Ok(match old == new {
        true => Plan::read(
            old,
            Query::summary(|found| found.map(|_| Reply::OK).ok_or_else(|| error("no such key"))),
        ),
        false if old.is_strict() || new.is_strict() => {
            let reason = "a value cannot move atomically from or to a strict key; nothing was changed. Claim a string \
                          with GETDEL, or a name with SET NX";
            return Err(unsupported(&*args.session, "rename|strict-key", reason));
        }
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
