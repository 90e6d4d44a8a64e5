//! Runs scripts and transactions, and the commands that they call.
//!
//! A command inside a script is planned by the same function as a client's command. Its steps then run against
//! the private copy of the key, so every single-key command works without further code. A script on several keys passes
//! its plans to the connection instead (see `remote`).
//!
//! As in Redis, a script keeps its earlier writes after an error. A script that Redis would have completed
//! must not be applied in part, however. An undeclared second key, an unsupported command or a lack of memory therefore
//! *aborts* the script, which `pcall` cannot prevent, and undoes its writes. So does an unknown command, if the
//! client's node runs a later release. An abort in a transaction undoes all its commands.
//!
//! Native clients can send scripts too, so nothing here relies on checks by the node that received one.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use gramme_base::{ClusterVersion, Codec};
use gramme_config::config::AUDIT_TARGET;
use gramme_lua::{Abort, Host, Interpreter, Invocation, Limits, LogLevel};
use gramme_object::{Command, CrdtWrite, Key, MutationError, Program, Script, ScriptClient, ValueView};
use gramme_pubsub::Message;
use gramme_quorum::PutError;
use gramme_redis_data::Caller;
use gramme_redis_data::unsupported::{is_unsupported, known_unsupported, unsupported};
use gramme_resp::{Reply, Version};
use gramme_runtime::driver::{ScriptCompletion, ScriptRunner};
use gramme_runtime::requests::RequestError;
use gramme_step::ScriptJob;

use super::commands::{self, Eval};
use super::excerpt::{Coverage, PinnedInputs};
use super::jobs::{self, Attempt};
use super::messages::encode_result;
use super::remote::{Call, RemoteKeys};
use super::{ReadOnly, max_job_bytes};
use crate::error::{Outcome, coded, error, escape_truncated, from_request_error, needs_upgrade, too_large};
use crate::info::time_reply;
use crate::plan::{Action, BarrierCommand, Derived, Effect, Entry, Plan, Query, Step, as_ok};
use crate::pubsub::PubSubCommand;
use crate::scripts::threads::Budget;
use crate::server::Server;
use crate::session::{DATABASES, KeyTypes, Session};
use crate::table::{CommandSpec, InScript};

/// The number of characters after which a script's log message is cut off.
const MAX_LOG_CHARS: usize = 1_024;
/// An upper bound on the ratio between the sizes of a hash's reply in memory and its stored value.
const REPLY_EXPANSION: usize = 5;
/// The number of `TIME` commands that return the planned or pinned time. A script may wait for time to pass.
const FIXED_TIME_CALLS: u8 = 16;
/// The commands that Redis does not allow in scripts, and that are not in the command table.
const FORBIDDEN_COMMANDS: &str = "acl bgrewriteaof bgsave debug failover fcall fcall_ro function latency module \
    monitor psync replconf replicaof save shutdown slaveof sync wait";

impl ScriptRunner for Server {
    fn submit(self: Arc<Self>, job: ScriptJob, completion: ScriptCompletion) {
        let ScriptJob { key, ttl_us, mutation, cluster_version, write, .. } = job;
        let client = jobs::client_of(mutation.commands());
        let work = move |attempt: &mut Attempt<'_>| {
            let mut sandbox = Sandbox::new(attempt, key.bucket(), Some(key.clone()), None);
            sandbox.cluster_version = sandbox.cluster_version.max(cluster_version);
            let interpreter = &mut *attempt.interpreter;
            write
                .clone()
                .run_all(&mutation, |script, copy| sandbox.run(interpreter, script, Data::Copy(copy)))
        };
        let deadline = Instant::now() + Duration::from_micros(ttl_us);
        jobs::submit(&self, client, deadline, work, move |result| {
            completion.send(result.map_err(PutError::Rejected));
        });
    }
}

/// Checks that a script compiles.
pub(super) fn compile(attempt: &mut Attempt<'_>, source: &[u8]) -> Outcome<()> {
    match started(attempt.interpreter) {
        Ok(interpreter) => interpreter.check(source),
        Err(abort) => Err(internal_error(&abort)),
    }
}

fn started(interpreter: &mut Option<Interpreter>) -> Result<&mut Interpreter, Abort> {
    let running = interpreter.take().map_or_else(Interpreter::new, Ok)?;
    Ok(interpreter.insert(running))
}

fn internal_error(abort: &Abort) -> Reply {
    coded("REJECTED", format_args!("the Lua interpreter failed: {abort:?}; nothing was changed"))
}

/// The state of a key on which a script runs.
pub(super) enum Data<'a> {
    /// The coordinator's private copy.
    Copy(&'a mut CrdtWrite),
    /// The result of a get, and the reason that the script may not write.
    Snapshot(Option<&'a Entry>, ReadOnly),
    /// Several locked keys, at their coordinators.
    Remote(&'a RemoteKeys),
}

impl Data<'_> {
    /// Returns the data for a script that stops at its first key.
    pub(super) fn without_key(read_only: Option<ReadOnly>) -> Self {
        // A script that may write has nothing to write to, as in a read-only bucket.
        Self::Snapshot(None, read_only.unwrap_or(ReadOnly::Bucket))
    }
}

/// The state that the scripts of one job share.
pub(super) struct Sandbox {
    /// The session for which commands are planned.
    session: Session,
    budget: Budget,
    /// Whether the job runs on a fast thread.
    is_quick: bool,
    /// The job's database, or `None` if its key is in another bucket.
    database: Option<usize>,
    /// The only key that the scripts may access.
    key: Option<Key>,
    /// The first key that a script tried to access, if it is not `key`.
    pub(super) wanted_key: Option<Key>,
    /// Whether the running Lua script has accessed no key, and has not been replayed.
    may_replay: bool,
    /// The keys that the running script has declared, if it can run again with locks on them.
    lockable_names: Vec<Bytes>,
    /// Whether the running script has reached one of those as its second key.
    needs_locks: bool,
    /// Whether the last script was aborted.
    pub(super) is_aborted: bool,
    /// The memory that a script may allocate, in bytes.
    heap_bytes: usize,
    /// Whether the script runs only to find its key, and therefore logs nothing.
    pub(super) is_probe: bool,
    pub(super) coverage: Coverage,
    /// The time and the seed, if the job must be repeatable.
    pub(super) pinned: Option<PinnedInputs>,
    /// The highest version that a command may need.
    cluster_version: ClusterVersion,
    /// The origin of the current script.
    client: ScriptClient,
    written_bytes: usize,
    pub(super) reply_bytes: usize,
    /// The encoded messages that the current Lua script has published.
    messages: Vec<u8>,
}

impl Sandbox {
    /// Creates the sandbox for one attempt of a job. `peer` is the client's address, if it is known.
    pub(super) fn new(attempt: &Attempt<'_>, bucket: &[u8], key: Option<Key>, peer: Option<IpAddr>) -> Self {
        let key_types =
            key.as_ref().map_or_else(|| KeyTypes::current(attempt.server), KeyTypes::for_script_on);
        Self {
            session: Session { key_types, ..Session::for_script(attempt.server, peer) },
            budget: attempt.budget.clone(),
            is_quick: attempt.is_quick(),
            database: DATABASES.iter().position(|name| name.as_bytes() == bucket),
            key,
            wanted_key: None,
            may_replay: false,
            lockable_names: Vec::new(),
            needs_locks: false,
            is_aborted: false,
            heap_bytes: attempt.server.handle.shared.budget.script_heap as usize,
            is_probe: false,
            coverage: Coverage::Whole,
            pinned: None,
            cluster_version: attempt.server.handle.shared.cluster_version(),
            client: ScriptClient::default(),
            written_bytes: 0,
            reply_bytes: 0,
            messages: Vec::new(),
        }
    }

    /// Runs a script, and returns its encoded replies. After an error, the whole job must be discarded.
    pub(super) fn run(
        &mut self,
        interpreter: &mut Option<Interpreter>,
        script: &Script,
        data: Data<'_>,
    ) -> Result<Vec<Bytes>, MutationError> {
        self.session.state.version = if script.is_resp3 { Version::Resp3 } else { Version::Resp2 };
        self.session.script_time_ms = match &data {
            Data::Copy(copy) => Some(copy.now_ms()),
            Data::Snapshot(..) | Data::Remote(_) => {
                Some(self.session.server.handle.shared.clock.unix_time().as_millis() as u64)
            }
        };
        if let Data::Remote(_) = data {
            // More of these scripts run at a time.
            self.heap_bytes /= 2;
        }
        self.client = script.client;
        self.budget.start_script();
        let mut host = ScriptHost {
            sandbox: self,
            data,
            entry: None,
            undo: None,
            may_write: true,
            planned_time_calls: 0,
            pinned_time_calls: 0,
        };
        match &script.program {
            Program::Lua { source, keys, arguments } => {
                host.sandbox.lockable_names = if script.can_lock { keys.clone() } else { Vec::new() };
                let reply = host.run_lua(interpreter, source, keys, arguments, false);
                host.sandbox.lockable_names.clear();
                if std::mem::take(&mut host.sandbox.needs_locks) {
                    host.sandbox.messages.clear();
                    return Ok(Vec::new());
                }
                Ok(vec![host.sandbox.finish(reply)?])
            }
            Program::Transaction { commands, version } => {
                // The client's node has checked the version, and may have learned of an upgrade before this one.
                host.sandbox.cluster_version = host.sandbox.cluster_version.max(version.0);
                host.run_transaction(interpreter, commands)
            }
        }
    }

    /// Seeds the samples of the next Lua script or command of a transaction, and returns the seed of `math.random`.
    ///
    /// The seeds do not depend on the number of earlier samples, which can differ between runs.
    fn reseed(&mut self) -> Option<i32> {
        let pinned = self.pinned.as_mut()?;
        let seed = pinned.seed;
        pinned.seed = seed.wrapping_mul(0x2c1b_3c6d).rotate_left(15);
        self.session.sample_seed = Some((seed as u64) << 32);
        Some(seed)
    }

    fn max_value_bytes(&self) -> usize {
        self.session.server.handle.shared.max_value_bytes
    }

    /// Encodes the result of a Lua script or of one command of a transaction, and enforces the job's limits.
    fn finish(&mut self, result: Result<Reply, Abort>) -> Result<Bytes, MutationError> {
        let limit = max_job_bytes(&self.session.server);
        let replies_too_large = MutationError::RepliesTooLarge { limit: limit as u64 };
        if self.written_bytes > limit {
            let limit = self.session.server.handle.shared.budget.max_collection_bytes() as u64;
            return Err(MutationError::TooLarge { limit });
        }
        self.is_aborted = result.is_err();
        let messages = result.is_ok().then_some(std::mem::take(&mut self.messages));
        let reply = match result {
            Ok(reply) | Err(Abort::Host(reply)) => reply,
            Err(Abort::Timeout) => return Err(self.budget.timeout()),
            Err(Abort::ReplyTooLarge) => return Err(replies_too_large),
            Err(Abort::Memory) => self.too_large(&format!(
                "the script needs more than {} bytes of memory; nothing was changed",
                self.heap_bytes
            )),
            Err(abort @ Abort::Internal(_)) => internal_error(&abort),
        };
        // A reply can refer to the same bytes many times, so its encoding may be much larger than the value.
        if reply.size() > REPLY_EXPANSION * limit {
            return Err(replies_too_large);
        }
        let encoded = encode_result(messages.unwrap_or_default(), &reply, self.session.state.version);
        self.reply_bytes += encoded.len();
        if self.reply_bytes > limit { Err(replies_too_large) } else { Ok(encoded) }
    }

    fn too_large(&self, text: &str) -> Reply {
        too_large(&self.session.server, &self.session.peer.ip(), text)
    }

    fn may_log(&self) -> bool {
        !self.is_probe
            && !self.coverage.has_missed()
            && self.session.server.scripts.log_limit.try_take(self.client.user, 1, Instant::now())
    }

    /// Aborts the script unless `key` is the job's key.
    fn check_key(&mut self, key: &Key) -> Result<(), Abort> {
        let may_replay = std::mem::take(&mut self.may_replay);
        if self.key.as_ref() == Some(key) {
            return Ok(());
        }
        if self.key.is_some() && !may_replay {
            self.needs_locks = self.lockable_names.iter().any(|name| name == key.key());
            return Err(if self.needs_locks { Abort::Host(Reply::Null) } else { self.second_key() });
        }
        self.wanted_key = Some(key.clone());
        // The script runs again, so the client never sees the reply.
        Err(Abort::Host(Reply::Null))
    }

    fn second_key(&self) -> Abort {
        let reason = match self.cluster_version {
            ClusterVersion::FIRST => {
                "a script can access only one key until `gramme plan upgrade`; nothing was changed"
            }
            _ => {
                "a script on several keys must declare all of them in KEYS, and none can be strict; nothing was changed"
            }
        };
        Abort::Host(unsupported(&self.session, "eval|second-key", reason))
    }

    /// Handles a command that is not in the command table.
    fn unknown_command(&self, name: &[u8]) -> Result<Reply, Abort> {
        let name = escape_truncated(name).to_string().to_ascii_lowercase();
        if FORBIDDEN_COMMANDS.split(' ').any(|forbidden| forbidden == name) {
            return Ok(not_allowed());
        }
        if self.client.supported_version > gramme_config::supported_version() {
            let reason = format_args!(
                "the script calls '{name}', which the release of the key's coordinator does not know; nothing was changed"
            );
            return Err(Abort::Host(coded("REJECTED", reason)));
        }
        Ok(known_unsupported(&self.session, &name).unwrap_or_else(|| {
            self.session.count_unsupported(&name, false);
            error("Unknown Redis command called from script")
        }))
    }

    /// Returns the error for a write by a script that may not write.
    fn deny(&self, reason: ReadOnly, command: &str) -> Reply {
        match reason {
            ReadOnly::Script => error("Write commands are not allowed from read-only scripts."),
            ReadOnly::Bucket => from_request_error(&RequestError::Put(PutError::ReadOnly)),
            ReadOnly::User => {
                if self.may_log() {
                    let peer = self.session.peer.ip();
                    tracing::warn!(target: AUDIT_TARGET, %peer, command, "audit: denied: a script's user may only read");
                }
                coded("NOPERM", format_args!("this user has no permissions to run the '{command}' command"))
            }
        }
    }
}

fn not_allowed() -> Reply {
    error("This Redis command is not allowed from script")
}

/// Runs the commands of one script or transaction.
struct ScriptHost<'a, 'b> {
    sandbox: &'a mut Sandbox,
    data: Data<'b>,
    /// The value of the private copy, if it has been read since the last write.
    entry: Option<Entry>,
    /// The private copy before the first write of the running Lua script.
    undo: Option<CrdtWrite>,
    /// Whether the flags of the running Lua script, and the command that started it, allow writes.
    may_write: bool,
    /// The number of further `TIME` commands that return the planned time.
    planned_time_calls: u8,
    /// The number of further `TIME` commands that do not advance the pinned time.
    pinned_time_calls: u8,
}

impl ScriptHost<'_, '_> {
    /// Runs a Lua script, and undoes its writes if it is aborted.
    fn run_lua(
        &mut self,
        interpreter: &mut Option<Interpreter>,
        source: &[u8],
        keys: &[Bytes],
        arguments: &[Bytes],
        is_read_only: bool,
    ) -> Result<Reply, Abort> {
        if self.is_out_of_time() {
            return Err(Abort::Timeout);
        }
        let flags = gramme_lua::flags(source).map_err(Abort::Host)?;
        let interpreter = started(interpreter)?;
        self.undo = None;
        self.may_write = !is_read_only && !flags.no_writes;
        let reply_bytes = max_job_bytes(&self.sandbox.session.server);
        let limits =
            Limits { memory_bytes: self.sandbox.heap_bytes, reply_bytes, is_quick: self.sandbox.is_quick };
        let version = self.sandbox.session.state.version;
        let seed = self.sandbox.reseed();
        self.pinned_time_calls = FIXED_TIME_CALLS;
        let invocation = Invocation { source, keys, arguments, version, limits, seed };
        let result = self.run_or_replay(interpreter, invocation);
        self.may_write = true;
        if matches!(result, Err(Abort::Timeout)) {
            self.sandbox.budget.record_stopped(source);
        }
        if let (Err(_), Some(undo), Data::Copy(copy)) = (&result, self.undo.take(), &mut self.data) {
            **copy = undo;
            self.entry = None;
        }
        result
    }

    /// Runs a Lua script with the planned time and random numbers if it is looking for its key, or has missed it without them.
    fn run_or_replay(
        &mut self,
        interpreter: &mut Interpreter,
        invocation: Invocation<'_>,
    ) -> Result<Reply, Abort> {
        if self.sandbox.key.is_some() {
            self.sandbox.may_replay = true;
            let result = interpreter.run(invocation, self);
            self.sandbox.may_replay = false;
            if self.sandbox.wanted_key.take().is_none() {
                return result;
            }
            self.sandbox.messages.clear();
        }
        if let Data::Remote(_) = self.data {
            return interpreter.run(invocation, self);
        }
        let seed = Some(planned_seed(self.sandbox.client, &invocation));
        self.planned_time_calls = FIXED_TIME_CALLS;
        let result = interpreter.run(Invocation { seed, ..invocation }, self);
        self.planned_time_calls = 0;
        result
    }

    /// Runs the commands of a transaction, and undoes all their writes if one is aborted. Returns the replies that
    /// [`Program::Transaction`] describes.
    fn run_transaction(
        &mut self,
        interpreter: &mut Option<Interpreter>,
        commands: &[Vec<Bytes>],
    ) -> Result<Vec<Bytes>, MutationError> {
        let before = match &self.data {
            Data::Copy(copy) => Some(CrdtWrite::clone(copy)),
            Data::Snapshot(..) | Data::Remote(_) => None,
        };
        let mut replies = Vec::with_capacity(commands.len());
        for words in commands {
            let result = self.run_queued(interpreter, words);
            let is_aborted = result.is_err();
            let reply = self.sandbox.finish(result)?;
            if is_aborted {
                if let (Some(before), Data::Copy(copy)) = (before, &mut self.data) {
                    **copy = before;
                }
                return Ok(vec![Bytes::new(), reply]);
            }
            replies.push(reply);
        }
        Ok(replies)
    }

    /// Runs one command of a transaction.
    ///
    /// The client's node sends only commands that it could plan. If this node cannot, it runs another release, and the
    /// command must not fail by itself.
    fn run_queued(&mut self, interpreter: &mut Option<Interpreter>, words: &[Bytes]) -> Result<Reply, Abort> {
        if self.is_out_of_time() {
            return Err(Abort::Timeout);
        }
        self.sandbox.reseed();
        match commands::parse_queued(words) {
            None => match self.plan(words.to_vec())? {
                (_, Plan::Done(invalid @ Reply::Error(_))) => Err(Abort::Host(invalid)),
                (name, plan) => self.run_plan(name, plan),
            },
            Some(Err(invalid)) => Err(Abort::Host(invalid)),
            Some(Ok(Eval { source, keys, arguments, is_read_only })) => {
                self.sandbox.budget.start_script();
                self.run_lua(interpreter, &source, &keys, &arguments, is_read_only)
            }
        }
    }

    /// Checks a command and builds its execution plan.
    fn plan(&mut self, words: Vec<Bytes>) -> Result<(&'static str, Plan), Abort> {
        let sandbox = &mut *self.sandbox;
        let done = |reply: Reply| Ok(("", Plan::Done(reply)));
        let Some(database) = sandbox.database else {
            let reason = "scripts run only in the buckets 0 to 15 of the types redis and strict";
            return Err(Abort::Host(unsupported(&sandbox.session, "eval|bucket", reason)));
        };
        let name = words.first().map_or(&[][..], |name| &name[..]);
        let Some(spec) = CommandSpec::by_name(name) else { return done(sandbox.unknown_command(name)?) };
        if !spec.accepts(words.len()) {
            return done(error("Wrong number of args calling Redis command from script"));
        }
        match spec.in_script() {
            InScript::Allowed => {}
            InScript::Forbidden => return done(not_allowed()),
            InScript::AllKeys => return Err(sandbox.second_key()),
        }
        let max_bytes = sandbox.max_value_bytes();
        if words.iter().any(|word| word.len() > max_bytes) {
            let text =
                format!("a value must have at most {max_bytes} bytes (max_value_bytes); nothing was changed");
            return Err(Abort::Host(sandbox.too_large(&text)));
        }
        sandbox.session.state.database = database;
        let plan = spec.plan(&mut sandbox.session, words);
        // The check of the put could not see the commands that a Lua script calls.
        let required = spec.required_version(&plan);
        if required > sandbox.cluster_version {
            return Err(Abort::Host(needs_upgrade(required)));
        }
        if sandbox.session.state.database == database {
            Ok((spec.name(), plan))
        } else {
            Err(sandbox.second_key())
        }
    }

    fn run_plan(&mut self, name: &str, plan: Plan) -> Result<Reply, Abort> {
        match plan {
            Plan::Steps(steps, fold) if let Data::Remote(remote) = self.data => {
                self.check_remote(remote, steps.iter().map(|step| &step.key))?;
                let commands = steps.iter().filter_map(|step: &Step| step.action.command());
                let written_bytes = commands.map(Command::size).reduce(|sum, bytes| sum + bytes);
                self.run_remote(remote, name, written_bytes, Call::Steps(steps, fold))
            }
            Plan::Done(reply) if is_unsupported(&reply) => Err(Abort::Host(reply)),
            Plan::Done(reply) => Ok(reply),
            Plan::Steps(steps, fold) => {
                steps.iter().try_for_each(|step| self.sandbox.check_key(&step.key))?;
                let replies: Result<Vec<Reply>, Abort> =
                    steps.into_iter().map(|step| self.run_action(name, step.action)).collect();
                Ok(fold.apply(replies?))
            }
            Plan::Barrier(barrier) => match &*barrier {
                BarrierCommand::Derive(derived) if let Data::Remote(remote) = self.data => {
                    self.check_remote(remote, derived.keys())?;
                    self.run_remote(
                        remote,
                        name,
                        derived.destinations.first().map(|_| 0),
                        Call::Derive(Arc::clone(derived)),
                    )
                }
                BarrierCommand::Derive(derived) if matches!(self.sandbox.coverage, Coverage::Whole) => {
                    self.run_derived(name, derived)
                }
                BarrierCommand::Derive(_) => {
                    self.sandbox.coverage = Coverage::NeedsWhole;
                    Err(Abort::Host(Reply::Null))
                }
                _ => Err(self.sandbox.second_key()),
            },
            Plan::PubSub(command) => match *command {
                PubSubCommand::Publish(message) => self.publish(name, &message),
                _ => Ok(not_allowed()),
            },
        }
    }

    /// Aborts the script unless it has locked all `keys`.
    fn check_remote<'k>(
        &self,
        remote: &RemoteKeys,
        mut keys: impl Iterator<Item = &'k Key>,
    ) -> Result<(), Abort> {
        if keys.all(|key| remote.contains(key)) { Ok(()) } else { Err(self.sandbox.second_key()) }
    }

    /// Runs a command on locked keys. `written_bytes` is the size of its writes, or `None` if it only reads.
    fn run_remote(
        &mut self,
        remote: &RemoteKeys,
        name: &str,
        written_bytes: Option<usize>,
        call: Call,
    ) -> Result<Reply, Abort> {
        if let Some(bytes) = written_bytes {
            if let Some(reason) = remote.read_only.or((!self.may_write).then_some(ReadOnly::Script)) {
                return Ok(self.sandbox.deny(reason, name));
            }
            self.sandbox.written_bytes += bytes;
        }
        if self.sandbox.written_bytes > max_job_bytes(&self.sandbox.session.server) {
            return Err(Abort::Memory);
        }
        if self.is_out_of_time() { Err(Abort::Timeout) } else { remote.call(call) }
    }

    /// Adds a message to the script's result.
    fn publish(&mut self, name: &str, message: &Message) -> Result<Reply, Abort> {
        let sandbox = &mut *self.sandbox;
        match self.data {
            _ if !self.may_write => return Ok(sandbox.deny(ReadOnly::Script, name)),
            Data::Snapshot(_, reason @ (ReadOnly::Script | ReadOnly::User)) => {
                return Ok(sandbox.deny(reason, name));
            }
            Data::Remote(RemoteKeys { read_only: Some(reason), .. }) => {
                return Ok(sandbox.deny(*reason, name));
            }
            Data::Snapshot(_, ReadOnly::Bucket) | Data::Copy(_) | Data::Remote(_) => {}
        }
        message.encode_to(&mut sandbox.messages);
        if sandbox.reply_bytes + sandbox.messages.len() > max_job_bytes(&sandbox.session.server) {
            return Err(Abort::ReplyTooLarge);
        }
        // Nobody has received the message yet.
        Ok(Reply::Integer(0))
    }

    fn run_read(&mut self, query: Query) -> Result<Reply, Abort> {
        let is_covered = self.sandbox.coverage.covers(&query);
        let reply = if is_covered { query.run(self.value()) } else { query.run(None) };
        self.sandbox.coverage.record(query, is_covered);
        // The script runs again, so the client never sees the reply.
        if matches!(self.sandbox.coverage, Coverage::NeedsWhole) {
            Err(Abort::Host(Reply::Null))
        } else {
            Ok(reply)
        }
    }

    fn run_action(&mut self, name: &str, action: Action) -> Result<Reply, Abort> {
        // A command can name its key any number of times.
        if self.is_out_of_time() {
            return Err(Abort::Timeout);
        }
        let (command, render) = match action {
            Action::Read(query) => return self.run_read(query),
            Action::Write(command, render) => (command, render),
        };
        let copy = match &mut self.data {
            _ if !self.may_write => return Ok(self.sandbox.deny(ReadOnly::Script, name)),
            Data::Snapshot(_, reason) => return Ok(self.sandbox.deny(*reason, name)),
            Data::Copy(copy) => &mut **copy,
            Data::Remote(_) => unreachable!("the connection runs the steps on locked keys"),
        };
        // A string replaces the previous value, so it needs no additional memory.
        if !matches!(command, Command::Set { .. }) {
            self.sandbox.written_bytes += command.size();
        }
        if self.sandbox.written_bytes > max_job_bytes(&self.sandbox.session.server) {
            return Err(Abort::Memory);
        }
        if self.undo.is_none() {
            self.undo = Some(copy.clone());
        }
        self.entry = None;
        Ok(render(copy.run(&command)))
    }

    fn run_derived(&mut self, name: &str, derived: &Derived) -> Result<Reply, Abort> {
        derived.keys().try_for_each(|key| self.sandbox.check_key(key))?;
        let effect = derived.run_on_one(self.value());
        let Effect { writes, reply } = effect.unwrap_or_else(Effect::from);
        for command in writes.into_iter().flatten() {
            if let failed @ Reply::Error(_) = self.run_action(name, Action::Write(command, as_ok))? {
                return Ok(failed);
            }
        }
        Ok(reply)
    }

    fn value(&mut self) -> Option<&Entry> {
        match &mut self.data {
            Data::Snapshot(entry, _) => *entry,
            Data::Remote(_) => unreachable!("the connection runs the steps on locked keys"),
            Data::Copy(copy) => {
                if self.entry.is_none() {
                    self.entry = copy.read().map(to_entry);
                }
                self.entry.as_ref()
            }
        }
    }
}

/// Returns a seed that is the same on all nodes. It includes the call, because the scripts of a block share their time.
fn planned_seed(client: ScriptClient, call: &Invocation<'_>) -> i32 {
    let bytes = call.source.iter().chain(call.keys.iter().chain(call.arguments).flatten());
    let parts = [client.planned_at_us, client.connection].into_iter().chain(bytes.copied().map(u64::from));
    parts.fold(0_u64, |hash, part| (hash ^ part).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32)) as i32
}

fn to_entry((value, expires): (ValueView, Option<u64>)) -> Entry {
    Entry { value, expires, bytes: 0, is_fetched_whole: false }
}

impl Host for ScriptHost<'_, '_> {
    fn call(&mut self, words: Vec<Bytes>) -> Result<Reply, Abort> {
        let (name, plan) = self.plan(words)?;
        if name == "time" && self.planned_time_calls > 0 {
            self.planned_time_calls -= 1;
            return Ok(time_reply(Duration::from_micros(self.sandbox.client.planned_at_us)));
        }
        if name == "time"
            && let Some(pinned) = &mut self.sandbox.pinned
        {
            match self.pinned_time_calls.checked_sub(1) {
                Some(calls) => self.pinned_time_calls = calls,
                // Later scripts must not see an earlier time.
                None => pinned.time = self.sandbox.session.server.handle.shared.clock.unix_time(),
            }
            return Ok(time_reply(pinned.time));
        }
        self.run_plan(name, plan)
    }

    fn is_out_of_time(&mut self) -> bool {
        self.sandbox.budget.is_exhausted()
    }

    fn log(&mut self, level: LogLevel, message: &str) {
        if !self.sandbox.may_log() {
            return;
        }
        // Logging the text with `Debug` escapes line breaks, so that a script cannot forge log entries.
        let text: String = message.chars().take(MAX_LOG_CHARS).collect();
        match level {
            LogLevel::Debug | LogLevel::Verbose => tracing::debug!(?text, "a script logged a message"),
            LogLevel::Notice => tracing::info!(?text, "a script logged a message"),
            LogLevel::Warning => tracing::warn!(?text, "a script logged a message"),
        }
    }
}
