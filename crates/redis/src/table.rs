//! The table of supported Redis commands, with the arity, required permission and planning function of each.
//!
//! The rows of the data commands are in [`gramme_redis_data::table`].

use std::sync::LazyLock;

use Access::{Authenticated, NoScript, Public, Read, Write};
use bytes::Bytes;
use gramme_api::Role;
use gramme_base::{ClusterVersion, Codec};
use gramme_object::Command;
use gramme_pubsub::SubscriptionKind::{Channel, Pattern, ShardChannel};
use gramme_redis_data::args::Args as DataArgs;
use gramme_redis_data::bulks;
use gramme_redis_data::plan::{Plan as DataPlan, passthrough};
use gramme_redis_data::several_keys::KeysPlan;
use gramme_redis_data::table::{self as data, ALL, Access, KeySpec, NONE, ONE};
use gramme_redis_data::unsupported::unknown_command;
use gramme_resp::Reply;
use gramme_runtime::access::Permission;

use crate::error::{Outcome, arity, error, from_auth_error, syntax};
use crate::plan::{BarrierCommand, Derived, Plan};
use crate::pubsub;
use crate::scripts::commands as scripts;
use crate::session::{Args, Session};
use crate::{cluster, database, diagnostics, handshake, info, transaction, watch};

/// The name, arity and required access of a Redis command, the function that builds its execution plan, and the cluster
/// version from which all nodes know it.
///
/// As in Redis, the arity includes the name, and a negative arity is a minimum.
pub(crate) struct CommandSpec(&'static str, i8, Access, Planner, ClusterVersion);

enum Planner {
    Data(fn(&mut DataArgs<'_>) -> Outcome<DataPlan>),
    Derived(fn(&mut DataArgs<'_>) -> Outcome<Derived>),
    Keys(fn(&mut DataArgs<'_>) -> Outcome<KeysPlan>),
    Session(fn(&mut Args<'_>) -> Outcome<Plan>),
}

/// The fields of a [`CommandSpec`] for a command that uses the whole session.
struct Row(&'static str, i8, Access, fn(&mut Args<'_>) -> Outcome<Plan>);

/// A command that a release after the first has added.
struct LaterRow {
    since: ClusterVersion,
    row: Row,
}

/// Whether a script can call a command.
pub(crate) enum InScript {
    Allowed,
    Forbidden,
    /// The command accesses all keys, but a script may access only those that it declares.
    AllKeys,
}

/// The supported Redis commands. Lookup is linear, so the most frequent commands come first.
static COMMANDS: LazyLock<Vec<CommandSpec>> = LazyLock::new(|| {
    let data = |row: &data::CommandSpec| {
        CommandSpec(row.0, row.1, row.2, Planner::Data(row.3), ClusterVersion::FIRST)
    };
    let derived = |row: &data::CommandSpec<Derived>| {
        CommandSpec(row.0, row.1, row.2, Planner::Derived(row.3), ClusterVersion::FIRST)
    };
    let keys = |row: &data::CommandSpec<KeysPlan>| {
        CommandSpec(row.0, row.1, row.2, Planner::Keys(row.3), ClusterVersion::FIRST)
    };
    let with_version = |row: &Row, since| CommandSpec(row.0, row.1, row.2, Planner::Session(row.3), since);
    let session = |row: &Row| with_version(row, ClusterVersion::FIRST);
    let later = LATER_COMMANDS.iter().filter(|later| later.since <= gramme_config::supported_version());
    (data::KEY_COMMANDS.iter().map(data))
        .chain(DATABASE_COMMANDS.iter().map(session))
        .chain(data::COLLECTION_COMMANDS.iter().map(data))
        .chain(SESSION_COMMANDS.iter().map(session))
        .chain(data::SEVERAL_KEYS_COMMANDS.iter().map(keys))
        .chain(data::DERIVED_COMMANDS.iter().map(derived))
        .chain(later.map(|later| with_version(&later.row, later.since)))
        .collect()
});

static LATER_COMMANDS: &[LaterRow] = &[LaterRow {
    since: ClusterVersion::TEST_NEXT,
    row: Row("testnext", 2, Write(ONE), |args| {
        Ok(DataPlan::write(args.key()?, Command::TestNext, passthrough).into())
    }),
}];

#[rustfmt::skip]
static DATABASE_COMMANDS: &[Row] = &[
    Row("scan", -2, Read(NONE), database::scan),
    Row("keys", 2, Read(NONE), |args| Ok(BarrierCommand::Keys(args.session.bucket(), args.pattern()?).into())),
    Row("dbsize", 1, Read(NONE), |args| Ok(BarrierCommand::DbSize(args.session.bucket()).into())),
    Row("flushdb", -1, Write(NONE), |args| database::flush(args, false)),
    Row("flushall", -1, Write(NONE), |args| database::flush(args, true)),
];

#[rustfmt::skip]
static SESSION_COMMANDS: &[Row] = &[
    Row("evalsha", -3, NoScript(NONE), scripts::evalsha),
    Row("eval", -3, NoScript(NONE), scripts::eval),
    Row("evalsha_ro", -3, NoScript(NONE), scripts::evalsha),
    Row("eval_ro", -3, NoScript(NONE), scripts::eval),
    Row("script", -2, NoScript(NONE), scripts::script),

    Row("publish", 3, Write(NONE), |args| pubsub::publish(args, false)),
    Row("spublish", 3, Write(NONE), |args| pubsub::publish(args, true)),
    Row("subscribe", -2, Authenticated, |args| pubsub::subscribe(args, Channel)),
    Row("psubscribe", -2, Authenticated, |args| pubsub::subscribe(args, Pattern)),
    Row("ssubscribe", -2, Authenticated, |args| pubsub::subscribe(args, ShardChannel)),
    Row("unsubscribe", -1, Authenticated, |args| pubsub::unsubscribe(args, Channel)),
    Row("punsubscribe", -1, Authenticated, |args| pubsub::unsubscribe(args, Pattern)),
    Row("sunsubscribe", -1, Authenticated, |args| pubsub::unsubscribe(args, ShardChannel)),
    Row("pubsub", -2, Authenticated, pubsub::pubsub),

    Row("multi", 1, Authenticated, transaction::multi),
    Row("exec", 1, Authenticated, |_| Err(error("EXEC without MULTI"))),
    Row("discard", 1, Authenticated, transaction::discard),
    Row("watch", -2, NoScript(ALL), watch::watch),
    Row("unwatch", 1, Authenticated, watch::unwatch),
    Row("hello", -1, Public, handshake::hello),
    Row("auth", -2, Public, handshake::auth),
    Row("quit", -1, Public, handshake::quit),
    Row("reset", 1, Public, handshake::reset),
    Row("ping", -1, Authenticated, handshake::ping),
    Row("echo", 2, Authenticated, |args| Ok(Reply::BulkString(args.bytes()?).into())),
    Row("select", 2, Authenticated, handshake::select),
    Row("client", -2, Authenticated, handshake::client),
    Row("info", -1, Authenticated, info::info),
    Row("config", -2, Authenticated, info::config),
    Row("slowlog", -2, Authenticated, diagnostics::slowlog),
    Row("latency", -2, Authenticated, diagnostics::latency),
    Row("memory", -2, Read([2, 2, 1]), diagnostics::memory),
    Row("time", 1, Authenticated, info::time),
    Row("role", 1, Authenticated, info::role),
    Row("sentinel", -2, Authenticated, crate::sentinel::sentinel),
    Row("cluster", -2, Authenticated, cluster::cluster),
    Row("readonly", 1, Authenticated, cluster::accept),
    Row("readwrite", 1, Authenticated, cluster::accept),
    Row("asking", 1, Authenticated, cluster::accept),
    Row("command", -1, Authenticated, command),
];

impl CommandSpec {
    pub(crate) fn all() -> &'static [Self] {
        &COMMANDS
    }

    /// Returns the index of the command in [`all`](Self::all).
    pub(crate) fn index(&self) -> usize {
        (std::ptr::from_ref(self).addr() - COMMANDS.as_ptr().addr()) / size_of::<Self>()
    }

    pub(crate) fn by_name(name: &[u8]) -> Option<&'static Self> {
        COMMANDS.iter().find(|spec| spec.0.as_bytes().eq_ignore_ascii_case(name))
    }

    /// Looks up the command of a request, and checks its arity. `unknown` returns the error for a command that
    /// is not in the table.
    fn lookup(words: &[Bytes], unknown: impl FnOnce() -> Reply) -> Outcome<&'static Self> {
        let spec = Self::by_name(&words[0]).ok_or_else(unknown)?;
        if spec.accepts(words.len()) { Ok(spec) } else { Err(arity(spec.0)) }
    }

    /// Returns `true` if the command's arity allows a request of `words` words.
    pub(crate) fn accepts(&self, words: usize) -> bool {
        let min_words = usize::from(self.1.unsigned_abs());
        words == min_words || self.1 < 0 && words > min_words
    }

    pub(crate) fn in_script(&self) -> InScript {
        match self.2 {
            Write(NONE) if self.0.ends_with("publish") => InScript::Allowed,
            Read(NONE) | Write(NONE) => InScript::AllKeys,
            Read(_) | Write(_) => InScript::Allowed,
            Authenticated if matches!(self.0, "ping" | "echo" | "time" | "select") => InScript::Allowed,
            Public | Authenticated | NoScript(_) => InScript::Forbidden,
        }
    }

    /// Returns `true` if the command runs or manages scripts.
    pub(crate) const fn uses_scripts(&self) -> bool {
        matches!(self.2, NoScript(NONE))
    }

    /// Looks up the command of a request, and checks its arity and the session's permission to run it.
    pub(crate) fn lookup_authorized(session: &mut Session, words: &[Bytes]) -> Outcome<&'static Self> {
        if words.len() > 1 && words[0].eq_ignore_ascii_case(b"exec") {
            return Err(transaction::reject_exec(session));
        }
        let spec = Self::lookup(words, || unknown_command(session, words))?;
        let bucket = Some(session.bucket().as_bytes());
        let permission = match spec.2 {
            Public => return Ok(spec),
            Authenticated => Permission::Cluster(Role::Read),
            // `EXEC` authorizes the command again, for the database in which it runs.
            _ if session.state.multi.as_ref().is_some_and(|multi| multi.database.is_some()) => {
                Permission::Cluster(Role::Read)
            }
            Read(_) | NoScript(_) => Permission::Bucket(Role::Read, bucket),
            Write(_) => Permission::Bucket(Role::Write, bucket),
        };
        session
            .authorize_command(permission)
            .map(|()| spec)
            .map_err(|auth_error| from_auth_error(session, spec.0, &auth_error))
    }

    pub(crate) const fn name(&self) -> &'static str {
        self.0
    }

    pub(crate) fn plan(&self, session: &mut Session, words: Vec<Bytes>) -> Plan {
        let mut arguments = words.into_iter();
        arguments.next();
        let planned = match self.3 {
            Planner::Data(plan) => plan(&mut DataArgs { session, name: self.0, arguments }).map(Plan::from),
            Planner::Derived(plan) => {
                let words = [&[Bytes::from_static(self.0.as_bytes())][..], arguments.as_slice()].concat();
                let derived = plan(&mut DataArgs { session: &mut *session, name: self.0, arguments });
                derived.map(|derived| database::plan_derived(session, derived, words))
            }
            Planner::Keys(plan) => {
                plan(&mut DataArgs { session, name: self.0, arguments }).map(|plan| match plan {
                    KeysPlan::One(plan) => plan.into(),
                    KeysPlan::Several(derived) => BarrierCommand::Derive(derived.into()).into(),
                })
            }
            Planner::Session(plan) => plan(&mut Args { session, name: self.0, arguments }),
        };
        planned.unwrap_or_else(Plan::Done)
    }

    /// Returns the cluster version from which all nodes can plan this command as `plan`, and run its writes.
    pub(crate) fn required_version(&self, plan: &Plan) -> ClusterVersion {
        let writes = plan.steps().iter().filter_map(|step| step.action.command());
        writes.map(Codec::required_version).fold(self.4, Ord::max)
    }

    const fn flag_and_keys(&self) -> (&'static str, KeySpec) {
        match self.2 {
            Public => ("no_auth", NONE),
            Authenticated => ("fast", NONE),
            Read(keys) => ("readonly", keys),
            Write(keys) => ("write", keys),
            NoScript(keys) => ("noscript", keys),
        }
    }

    fn describe(&self) -> Reply {
        let (flag, keys) = self.flag_and_keys();
        // Clients in cluster mode use these flags to find the argument by which they choose a node.
        let routing = if self.0.starts_with("eval") || data::key_count_position(self.0).is_some() {
            Some("movablekeys")
        } else {
            (self.0.ends_with("publish") || self.0 == "pubsub" || pubsub::changes_subscriptions(self.0))
                .then_some("pubsub")
        };
        let flags = std::iter::once(flag).chain(routing).map(Reply::SimpleString).collect();
        let mut fields = vec![Reply::bulk(self.0), Reply::Integer(self.1.into()), Reply::Set(flags)];
        fields.extend(keys.map(|position| Reply::Integer(position.into())));
        fields.resize(10, Reply::Set(Vec::new()));
        Reply::Array(fields)
    }
}

fn command(args: &mut Args<'_>) -> Outcome<Plan> {
    let word = args.word();
    let words = args.rest();
    Ok(Plan::Done(match (word.as_ref().map_or("info", |word| &word.lower), words.len()) {
        ("info", 0) => Reply::Array(COMMANDS.iter().map(CommandSpec::describe).collect()),
        ("info", ..1_000) => Reply::Array(
            words
                .iter()
                .map(|name| CommandSpec::by_name(name).map_or(Reply::Null, CommandSpec::describe))
                .collect(),
        ),
        ("count", 0) => COMMANDS.len().into(),
        ("list", 0) => Reply::Array(COMMANDS.iter().map(|spec| Reply::bulk(spec.0)).collect()),
        ("docs", _) => Reply::Map(Vec::new()),
        ("getkeys", 1..) => {
            let spec = CommandSpec::lookup(&words, || error("Invalid command specified"))?;
            if let Some(position) = data::key_count_position(spec.0) {
                let keys = scripts::split_keys(&words[position..]).map_or(&[][..], |(keys, _)| keys);
                return Ok(Reply::Array(bulks(words[1..position].iter().chain(keys).cloned())).into());
            }
            match spec.flag_and_keys().1 {
                NONE if spec.0.starts_with("eval") => {
                    let keys = scripts::split_keys(&words[2..]).map_or(&[][..], |(keys, _)| keys);
                    Reply::Array(bulks(keys.iter().cloned()))
                }
                NONE => error("The command has no key arguments"),
                [first, last, step] => {
                    let end = usize::try_from(last).map_or(words.len(), |last| last + 1);
                    let keys = words.iter().take(end).skip(first as usize);
                    Reply::Array(bulks(keys.step_by(step as usize).cloned()))
                }
            }
        }
        _ => args.bad_subcommand(&word.ok_or_else(syntax)?, &["info", "count", "list", "docs", "getkeys"]),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_cannot_call_commands_that_affect_connection_or_node() {
        let in_script = |name: &str| CommandSpec::by_name(name.as_bytes()).map(CommandSpec::in_script);
        for name in "auth hello reset quit client config info multi exec watch unwatch eval script".split(' ')
        {
            assert!(matches!(in_script(name), Some(InScript::Forbidden)), "{name}");
        }
        for name in ["flushall", "flushdb", "keys", "scan", "dbsize"] {
            assert!(matches!(in_script(name), Some(InScript::AllKeys)), "{name}");
        }
        for name in ["get", "del", "mset", "pttl", "time"] {
            assert!(matches!(in_script(name), Some(InScript::Allowed)), "{name}");
        }
    }
}
