//! Diagnostic commands, and the measurements behind `SLOWLOG` and `INFO commandstats`.
//!
//! The commands of a batch run concurrently and share gets and puts, so a command has no duration of its own.
//! Each command is charged an equal share of the batch's duration. A slow batch adds one entry to the slow
//! log, which names the command that ran longest.

use std::time::{Duration, Instant};

use bytes::Bytes;
use gramme_api::Role;
use gramme_config::config::AUDIT_TARGET;
use gramme_object::Key;
use gramme_resp::Reply;
use gramme_runtime::access::Permission;
use gramme_runtime::slow_log::{SlowEntry, SlowRequest};

use crate::command_stats::CallOutcome;
use crate::error::{Outcome, error, from_auth_error, syntax};
use crate::plan::{Plan, Query};
use crate::session::{Args, Session};
use crate::table::CommandSpec;

/// The number of entries that `SLOWLOG GET` returns by default.
const DEFAULT_SLOW_LOG_ENTRIES: i64 = 10;

/// The slowest get or put of a batch.
pub(crate) struct SlowestRequest {
    pub(crate) duration: Duration,
    /// The name of its first command.
    pub(crate) name: &'static str,
    pub(crate) key: Key,
    /// The size of the value that was read, or of the data that was written, in bytes.
    pub(crate) bytes: usize,
}

/// A call of a known command in the current batch.
struct Call {
    spec: &'static CommandSpec,
    outcome: CallOutcome,
}

/// The calls of a connection's current batch, in the order of their replies.
#[derive(Default)]
pub(crate) struct BatchTrace {
    calls: Vec<Call>,
}

impl BatchTrace {
    /// Records a command that has no reply of its own.
    pub(crate) fn succeeded(&mut self, spec: &'static CommandSpec) {
        self.calls.push(Call { spec, outcome: CallOutcome::Succeeded });
    }

    /// Records a reply, and the command that it answers, if any.
    pub(crate) fn replied(&mut self, session: &Session, spec: Option<&'static CommandSpec>, reply: &Reply) {
        let error = match reply {
            Reply::Error(text) => Some(text.as_bytes()),
            Reply::Encoded(bytes) => bytes.strip_prefix(b"-"),
            _ => None,
        };
        if let Some(text) = error {
            session.server.command_stats.record_error(text);
        }
        let outcome = if error.is_some() { CallOutcome::Failed } else { CallOutcome::Succeeded };
        self.calls.extend(spec.map(|spec| Call { spec, outcome }));
    }

    /// Adds the batch to the statistics, and to the slow log if it was slow. `barrier` is the name of its first barrier.
    pub(crate) fn finish(
        &mut self,
        session: &Session,
        started_at: Instant,
        slowest: Option<SlowestRequest>,
        barrier: Option<&'static str>,
    ) {
        let duration = started_at.elapsed();
        let shared = &session.server.handle.shared;
        let share = duration.as_nanos() as u64 / self.calls.len().max(1) as u64;
        for call in &self.calls {
            session.server.command_stats.record_call(call.spec.index(), call.outcome, share);
        }
        if let Some(last) = self.calls.last() {
            shared.slow_log.observe(duration, || {
                // A barrier runs after the steps, and takes the rest of the time.
                let slowest = slowest.filter(|slowest| barrier.is_none() || slowest.duration > duration / 2);
                let owner = slowest.as_ref().map(|slowest| slowest.name);
                SlowRequest {
                    finished_at: shared.clock.unix_time(),
                    interface: "redis",
                    database: session.bucket(),
                    command: owner.or(barrier).unwrap_or(last.spec.name()),
                    bytes: slowest.as_ref().map_or(0, |slowest| slowest.bytes),
                    key: slowest.map(|slowest| slowest.key),
                    client: session.peer.to_string(),
                    client_name: session.state.name.clone(),
                    owner: Some(session.client_id()),
                }
            });
        }
        self.calls.clear();
    }
}

/// Counts a call that did not run, unless its command is unknown.
pub(crate) fn record_rejected(session: &Session, spec: Option<&CommandSpec>) {
    if let Some(spec) = spec {
        session.server.command_stats.record_call(spec.index(), CallOutcome::Rejected, 0);
    }
}

pub(crate) fn slowlog(args: &mut Args<'_>) -> Outcome<Plan> {
    let word = args.word().ok_or_else(syntax)?;
    Ok(Plan::Done(match (&*word.lower, args.arguments.len()) {
        ("get", given @ (0 | 1)) => {
            let count = if given == 0 { Ok(DEFAULT_SLOW_LOG_ENTRIES) } else { args.integer() };
            let count = count.ok().filter(|count| *count >= -1);
            let count = count.ok_or_else(|| error("count should be greater than or equal to -1"))?;
            let entries = visible_entries(args.session).into_iter();
            Reply::Array(entries.take(usize::try_from(count).unwrap_or(usize::MAX)).map(describe).collect())
        }
        ("len", 0) => visible_entries(args.session).len().into(),
        ("reset", 0) => {
            let authorized = args.session.authorize(Permission::Cluster(Role::Admin));
            authorized.map_err(|denied| from_auth_error(args.session, "slowlog|reset", &denied))?;
            let user = args.session.user();
            let peer = args.session.peer.ip();
            tracing::info!(target: AUDIT_TARGET, user, %peer, "audit: slow log cleared");
            args.session.server.handle.shared.slow_log.clear();
            Reply::OK
        }
        _ => args.bad_subcommand(&word, &["get", "len", "reset"]),
    }))
}

fn visible_entries(session: &Session) -> Vec<SlowEntry> {
    session.server.handle.shared.slow_log.entries_for(session.state.user.as_deref())
}

/// Formats an entry as Redis does. The size takes the place of the arguments that follow the key.
fn describe(SlowEntry { id, duration, request }: SlowEntry) -> Reply {
    let is_redis = request.interface == "redis";
    let name = if is_redis {
        request.command.to_owned()
    } else {
        format!("{}-{}", request.interface, request.command)
    };
    let mut words = vec![Reply::bulk(name)];
    if let Some(key) = &request.key {
        let name = if is_redis { key.key().to_vec() } else { [key.bucket(), key.key()].join(&b'/') };
        words.extend([Reply::bulk(name), Reply::bulk(format!("... ({} bytes)", request.bytes))]);
    }
    Reply::Array(vec![
        Reply::Integer(id as i64),
        Reply::Integer(request.finished_at.as_secs() as i64),
        Reply::Integer(duration.as_micros() as i64),
        Reply::Array(words),
        Reply::bulk(request.client),
        Reply::bulk(request.client_name),
    ])
}

pub(crate) fn memory(args: &mut Args<'_>) -> Outcome<Plan> {
    let word = args.word().ok_or_else(syntax)?;
    if word.lower != "usage" || args.arguments.len() == 0 {
        return Err(args.bad_subcommand(&word, &["usage"]));
    }
    let key = args.key()?;
    // The size is exact, so there is nothing to sample.
    while let Some(option) = args.word() {
        if option.lower != "samples" || args.integer()? < 0 {
            return Err(syntax());
        }
    }
    let query = Query::size(key.key().len());
    Ok(Plan::read(key, query))
}

/// Replies as Redis does while its latency monitor is disabled. Exporters send these commands with every scrape.
pub(crate) fn latency(args: &mut Args<'_>) -> Outcome<Plan> {
    let word = args.word().ok_or_else(syntax)?;
    let names: Vec<Bytes> = args.rest();
    Ok(Plan::Done(match (&*word.lower, names.len()) {
        ("latest", 0) | ("history", 1) => Reply::Array(Vec::new()),
        ("histogram", _) => Reply::Map(Vec::new()),
        ("reset", _) => Reply::Integer(0),
        _ => args.bad_subcommand(&word, &["latest", "history", "histogram", "reset"]),
    }))
}
