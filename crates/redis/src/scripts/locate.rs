//! Finds the key of a Lua script, which is the first one that it accesses, whichever keys it declares.
//!
//! The key must be known when the script is planned, because it determines the script's order in a pipeline and its
//! transaction in a block. Most scripts show in their source that they use only `KEYS[1]`. Any other is *probed*: it runs
//! on this node until it accesses a key. It has seen no data by then, so it takes the same path when it runs again,
//! unless that path depends on the time or on random numbers.
//!
//! A probe therefore gets both from `ScriptClient::planned_at_us`. If the real run first accesses another key, it is
//! *replayed* with those of the probe. Only then does a script see the time of the client's node, because a rate limiter
//! with a fixed key needs one clock for all its runs.

use bytes::Bytes;
use gramme_object::{Key, MutationError, Program, Script};
use gramme_redis_data::Caller;
use gramme_runtime::requests::RequestError;

use super::commands::ScriptCommand;
use super::jobs::{self, Attempt};
use super::sandbox::{Data, Sandbox};
use super::{ReadOnly, script_step};
use crate::error::{Outcome, from_request_error};
use crate::memory::RequestMemory;
use crate::plan::{BarrierCommand, Fold, Plan};
use crate::session::Session;

/// Converts the plan of an `EVAL` to a step on its key. Returns other plans unchanged, including those of scripts without a
/// key or with several.
///
/// A script that accesses no key still runs on `KEYS[1]`, so that it does not divide its block.
pub(crate) async fn locate(memory: &mut RequestMemory<'_>, plan: Plan, is_in_block: bool) -> Outcome<Plan> {
    let Plan::Barrier(barrier) = plan else { return Ok(plan) };
    let (mut script, bucket, read_only) = match *barrier {
        BarrierCommand::Script(ScriptCommand::Eval { script, bucket, read_only })
            if is_in_block || !script.can_lock =>
        {
            (script, bucket, read_only)
        }
        other => return Ok(other.into()),
    };
    let (declared, is_known) = match &script.program {
        Program::Lua { source, keys, .. } if !keys.is_empty() => {
            (Some(keys[0].clone()), gramme_lua::uses_only_first_key(source))
        }
        // As a barrier, the script finds its key by itself.
        Program::Lua { .. } | Program::Transaction { .. } => (None, !is_in_block),
    };
    let mut accessed = None;
    if !is_known {
        // The client is not the cause of the delay.
        memory.reservation.end_transfer();
        accessed = Box::pin(probe(memory.session, script.clone(), read_only)).await?;
    }
    // A block locks the declared keys of its scripts in advance, which does not help one that uses another key instead.
    if script.can_lock && accessed.as_ref().is_none_or(|name| declares(&script, name)) {
        return Ok(ScriptCommand::Eval { script, bucket, read_only }.into());
    }
    script.can_lock = false;
    // A script gets the error for an invalid name only if it uses that name.
    let key = accessed
        .or(declared)
        .and_then(|name| Key::new(memory.session.locate(&name).ok()?.0, bucket, name).ok());
    Ok(match key {
        Some(key) => Plan::Steps(vec![script_step(key, script, read_only)], Fold::First),
        None => ScriptCommand::Eval { script, bucket, read_only }.into(),
    })
}

fn declares(script: &Script, name: &Bytes) -> bool {
    matches!(&script.program, Program::Lua { keys, .. } if keys.contains(name))
}

/// Returns the name of the first key that a script accesses, if any.
async fn probe(session: &Session, script: Script, read_only: Option<ReadOnly>) -> Outcome<Option<Bytes>> {
    let bucket = session.bucket();
    let peer = session.peer.ip();
    let client = script.client;
    let work = move |attempt: &mut Attempt<'_>| -> Result<Option<Bytes>, MutationError> {
        let mut sandbox = Sandbox::new(attempt, bucket.as_bytes(), None, Some(peer));
        sandbox.is_probe = true;
        sandbox.run(attempt.interpreter, &script, Data::without_key(read_only))?;
        Ok(sandbox.wanted_key.map(|key| Bytes::copy_from_slice(key.key())))
    };
    let found = jobs::run(&session.server, client, work).await;
    found.map_err(|failed| from_request_error(&RequestError::Put(failed)))
}
