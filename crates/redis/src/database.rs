//! Plans the commands that can run as barriers, because they involve several keys or a whole database.

use bytes::Bytes;
use gramme_api::Role;
use gramme_config::config::AUDIT_TARGET;
use gramme_object::{Program, Script};
use gramme_resp::Version;
use gramme_runtime::access::Permission;

use crate::error::{Outcome, from_auth_error, syntax};
use crate::plan::{BarrierCommand, Derived, Fold, Plan};
use crate::scripts::script_step;
use crate::session::{Args, DATABASES, Session};

/// The script that runs one command at its key's coordinator.
const RUN_ARGUMENTS: &[u8] = b"return redis.pcall(unpack(ARGV))";

/// Chooses where the command `words` runs. One that touches a single key is atomic, and is not a barrier.
pub(crate) fn plan_derived(session: &Session, derived: Derived, words: Vec<Bytes>) -> Plan {
    let is_in_script = session.script_time_ms.is_some();
    match derived.only_key().cloned() {
        Some(key) if derived.destinations.is_empty() => Plan::read(key, derived.into_query()),
        Some(key) if !is_in_script => {
            let source = Bytes::from_static(RUN_ARGUMENTS);
            let keys = vec![Bytes::copy_from_slice(key.key())];
            let script = Script {
                program: Program::Lua { source, keys, arguments: words },
                is_resp3: session.state.version == Version::Resp3,
                client: session.script_client(),
                can_lock: false,
            };
            Plan::Steps(vec![script_step(key, script, None)], Fold::First)
        }
        Some(_) | None => BarrierCommand::Derive(derived.into()).into(),
    }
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
    let session = &mut *args.session;
    let command = args.name;
    let buckets = if is_all { &DATABASES[..] } else { &DATABASES[session.state.database..][..1] };
    let allowed = buckets
        .iter()
        .try_for_each(|bucket| session.authorize(Permission::Bucket(Role::Write, Some(bucket.as_bytes()))));
    allowed.map_err(|auth_error| from_auth_error(session, command, &auth_error))?;
    let user = session.user();
    let peer = session.peer.ip();
    let database = session.bucket();
    tracing::info!(target: AUDIT_TARGET, user, %peer, command, database, "audit: deletion of all keys requested");
    Ok(BarrierCommand::Flush(buckets).into())
}
