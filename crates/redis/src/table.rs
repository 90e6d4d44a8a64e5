//! The table of supported Redis commands, with the arity, required permission and planning function of each.

use Access::{Authenticated, NoScript, Public, Read, Write};
use bytes::Bytes;
use gramme_api::Role;
use gramme_object::Command;
use gramme_pubsub::SubscriptionKind::{Channel, Pattern, ShardChannel};
use gramme_resp::Reply;
use gramme_runtime::access::Permission;

use crate::args::Args;
use crate::collections::{self, bulks, query_hash, query_set, with_names};
use crate::error::{Outcome, arity, error, from_auth_error, syntax};
use crate::keys::{self, ExpiryUnit};
use crate::plan::{BarrierCommand, Plan, as_ok, passthrough};
use crate::pubsub;
use crate::scripts::commands as scripts;
use crate::session::Session;
use crate::set_algebra::{self, SetOperation};
use crate::sorted::{self, RangeBy};
use crate::unsupported::unknown_command;
use crate::{diagnostics, handshake, info, plan, strings, transaction};

/// The name, arity and required access of a Redis command, and the function that builds its execution plan.
///
/// As in Redis, the arity includes the name, and a negative arity is a minimum.
pub(crate) struct CommandSpec(&'static str, i8, Access, fn(&mut Args<'_>) -> Outcome<Plan>);

#[derive(Clone, Copy)]
enum Access {
    Public,
    Authenticated,
    Read(KeySpec),
    Write(KeySpec),
    /// As `Read`, but scripts cannot call the command.
    NoScript(KeySpec),
}

/// Whether a script can call a command.
pub(crate) enum InScript {
    Allowed,
    Forbidden,
    /// The command accesses all keys, but a script may access only one.
    AllKeys,
}

/// The argument positions of a command's first and last key, and the step between keys. -1 is the last
/// argument.
type KeySpec = [i8; 3];
const NONE: KeySpec = [0, 0, 0];
const ONE: KeySpec = [1, 1, 1];
const ALL: KeySpec = [1, -1, 1];

/// The supported Redis commands. Lookup is linear, so the most frequent commands come first.
#[rustfmt::skip]
static COMMANDS: &[CommandSpec] = &[
    CommandSpec("get", 2, Read(ONE), strings::get),
    CommandSpec("set", -3, Write(ONE), strings::set),
    CommandSpec("setex", 4, Write(ONE), |args| strings::setex(args, ExpiryUnit::EX)),
    CommandSpec("psetex", 4, Write(ONE), |args| strings::setex(args, ExpiryUnit::PX)),
    CommandSpec("incr", 2, Write(ONE), |args| strings::incr(args, 1)),
    CommandSpec("incrby", 3, Write(ONE), |args| strings::incr(args, 1)),
    CommandSpec("decr", 2, Write(ONE), |args| strings::incr(args, -1)),
    CommandSpec("decrby", 3, Write(ONE), |args| strings::incr(args, -1)),
    CommandSpec("mget", -2, Read(ALL), strings::mget),
    CommandSpec("mset", -3, Write([1, -1, 2]), strings::mset),
    CommandSpec("setnx", 3, Write(ONE), |args| strings::set_with(args, Some(false), false)),
    CommandSpec("getset", 3, Write(ONE), |args| strings::set_with(args, None, true)),
    CommandSpec("getdel", 2, Write(ONE), strings::getdel),
    CommandSpec("getex", -2, Write(ONE), strings::getex),
    CommandSpec("delifeq", 3, Write(ONE), |args| strings::with_string(args, Command::DeleteIfEqual)),
    CommandSpec("append", 3, Write(ONE), |args| strings::with_string(args, Command::Append)),
    CommandSpec("setrange", 4, Write(ONE), strings::setrange),
    CommandSpec("incrbyfloat", 3, Write(ONE), strings::incrbyfloat),
    CommandSpec("strlen", 2, Read(ONE), strings::strlen),
    CommandSpec("getrange", 4, Read(ONE), strings::getrange),
    CommandSpec("substr", 4, Read(ONE), strings::getrange),

    CommandSpec("del", -2, Write(ALL), keys::del),
    CommandSpec("unlink", -2, Write(ALL), keys::del),
    CommandSpec("exists", -2, Read(ALL), keys::exists),
    CommandSpec("touch", -2, Read(ALL), keys::exists),
    CommandSpec("type", 2, Read(ONE), |args| Ok(Plan::read(args.key()?, plan::type_reply))),
    CommandSpec("expire", -3, Write(ONE), |args| keys::expire(args, ExpiryUnit::EX)),
    CommandSpec("pexpire", -3, Write(ONE), |args| keys::expire(args, ExpiryUnit::PX)),
    CommandSpec("expireat", -3, Write(ONE), |args| keys::expire(args, ExpiryUnit::EXAT)),
    CommandSpec("pexpireat", -3, Write(ONE), |args| keys::expire(args, ExpiryUnit::PXAT)),
    CommandSpec("persist", 2, Write(ONE), keys::persist),
    CommandSpec("ttl", 2, Read(ONE), |args| keys::ttl(args, ExpiryUnit::EX)),
    CommandSpec("pttl", 2, Read(ONE), |args| keys::ttl(args, ExpiryUnit::PX)),
    CommandSpec("expiretime", 2, Read(ONE), |args| keys::ttl(args, ExpiryUnit::EXAT)),
    CommandSpec("pexpiretime", 2, Read(ONE), |args| keys::ttl(args, ExpiryUnit::PXAT)),
    CommandSpec("rename", 3, Write([1, 2, 1]), keys::rename),
    CommandSpec("scan", -2, Read(NONE), keys::scan),
    CommandSpec("keys", 2, Read(NONE), |args| Ok(BarrierCommand::Keys(args.session.bucket(), args.pattern()?).into())),
    CommandSpec("dbsize", 1, Read(NONE), |args| Ok(BarrierCommand::DbSize(args.session.bucket()).into())),
    CommandSpec("flushdb", -1, Write(NONE), |args| keys::flush(args, false)),
    CommandSpec("flushall", -1, Write(NONE), |args| keys::flush(args, true)),

    CommandSpec("hset", -4, Write(ONE), |args| collections::hset(args, passthrough)),
    CommandSpec("hmset", -4, Write(ONE), |args| collections::hset(args, as_ok)),
    CommandSpec("hsetnx", 4, Write(ONE), collections::hsetnx),
    CommandSpec("hincrby", 4, Write(ONE), collections::hincrby),
    CommandSpec("hincrbyfloat", 4, Write(ONE), collections::hincrbyfloat),
    CommandSpec("hdel", -3, Write(ONE), |args| with_names(args, Command::RemoveFields)),
    CommandSpec("hget", 3, Read(ONE), |args| query_hash(args, |hash, named| hash.get(&named[0]).into())),
    CommandSpec("hmget", -3, Read(ONE), |args| query_hash(args, collections::hmget)),
    CommandSpec("hgetall", 2, Read(ONE), |args| query_hash(args, collections::hgetall)),
    CommandSpec("hexists", 3, Read(ONE), |args| query_hash(args, |hash, named| hash.contains(&named[0]).into())),
    CommandSpec("hstrlen", 3, Read(ONE), |args| query_hash(args, |hash, named| hash.get(&named[0]).map_or(0, |value| value.len()).into())),
    CommandSpec("hlen", 2, Read(ONE), |args| query_hash(args, |hash, _| hash.len().into())),
    CommandSpec("hkeys", 2, Read(ONE), |args| query_hash(args, |hash, _| Reply::Array(bulks(hash.names())))),
    CommandSpec("hvals", 2, Read(ONE), |args| query_hash(args, |hash, _| Reply::Array(bulks(hash.fields().map(|(_, value)| value))))),
    CommandSpec("hscan", -3, Read(ONE), collections::hscan),

    CommandSpec("sadd", -3, Write(ONE), |args| with_names(args, Command::AddMembers)),
    CommandSpec("srem", -3, Write(ONE), |args| with_names(args, Command::RemoveMembers)),
    CommandSpec("spop", -2, Write(ONE), collections::spop),
    CommandSpec("smembers", 2, Read(ONE), |args| query_set(args, collections::smembers)),
    CommandSpec("sismember", 3, Read(ONE), |args| query_set(args, |set, named| set.contains(&named[0]).into())),
    CommandSpec("smismember", -3, Read(ONE), |args| query_set(args, collections::smismember)),
    CommandSpec("scard", 2, Read(ONE), |args| query_set(args, |set, _| set.len().into())),
    CommandSpec("sscan", -3, Read(ONE), collections::sscan),
    CommandSpec("srandmember", -2, Read(ONE), collections::srandmember),
    CommandSpec("sinter", -2, Read(ALL), |args| set_algebra::combine(args, SetOperation::Intersection)),
    CommandSpec("sunion", -2, Read(ALL), |args| set_algebra::combine(args, SetOperation::Union)),
    CommandSpec("sdiff", -2, Read(ALL), |args| set_algebra::combine(args, SetOperation::Difference)),
    CommandSpec("sintercard", -3, Read([2, 2, 1]), set_algebra::sintercard),

    CommandSpec("zadd", -4, Write(ONE), |args| sorted::zadd(args, false)),
    CommandSpec("zincrby", 4, Write(ONE), |args| sorted::zadd(args, true)),
    CommandSpec("zrem", -3, Write(ONE), |args| with_names(args, Command::RemoveScores)),
    CommandSpec("zremrangebyrank", 4, Write(ONE), |args| sorted::zremrange(args, RangeBy::Rank)),
    CommandSpec("zremrangebyscore", 4, Write(ONE), |args| sorted::zremrange(args, RangeBy::Score)),
    CommandSpec("zremrangebylex", 4, Write(ONE), |args| sorted::zremrange(args, RangeBy::Name)),
    CommandSpec("zpopmin", -2, Write(ONE), |args| sorted::zpop(args, false)),
    CommandSpec("zpopmax", -2, Write(ONE), |args| sorted::zpop(args, true)),
    CommandSpec("zscore", 3, Read(ONE), |args| sorted::query(args, |set, named| sorted::score_reply(set.score(&named[0])))),
    CommandSpec("zmscore", -3, Read(ONE), |args| sorted::query(args, sorted::zmscore)),
    CommandSpec("zcard", 2, Read(ONE), |args| sorted::query(args, |set, _| set.len().into())),
    CommandSpec("zcount", 4, Read(ONE), |args| sorted::zcount(args, RangeBy::Score)),
    CommandSpec("zlexcount", 4, Read(ONE), |args| sorted::zcount(args, RangeBy::Name)),
    CommandSpec("zrank", -3, Read(ONE), |args| sorted::zrank(args, false)),
    CommandSpec("zrevrank", -3, Read(ONE), |args| sorted::zrank(args, true)),
    CommandSpec("zrange", -4, Read(ONE), |args| sorted::zrange(args, None)),
    CommandSpec("zrevrange", -4, Read(ONE), |args| sorted::zrange(args, Some((RangeBy::Rank, true)))),
    CommandSpec("zrangebyscore", -4, Read(ONE), |args| sorted::zrange(args, Some((RangeBy::Score, false)))),
    CommandSpec("zrevrangebyscore", -4, Read(ONE), |args| sorted::zrange(args, Some((RangeBy::Score, true)))),
    CommandSpec("zrangebylex", -4, Read(ONE), |args| sorted::zrange(args, Some((RangeBy::Name, false)))),
    CommandSpec("zrevrangebylex", -4, Read(ONE), |args| sorted::zrange(args, Some((RangeBy::Name, true)))),
    CommandSpec("zscan", -3, Read(ONE), sorted::zscan),
    CommandSpec("zrandmember", -2, Read(ONE), sorted::zrandmember),

    CommandSpec("evalsha", -3, NoScript(NONE), scripts::evalsha),
    CommandSpec("eval", -3, NoScript(NONE), scripts::eval),
    CommandSpec("evalsha_ro", -3, NoScript(NONE), scripts::evalsha),
    CommandSpec("eval_ro", -3, NoScript(NONE), scripts::eval),
    CommandSpec("script", -2, NoScript(NONE), scripts::script),

    CommandSpec("publish", 3, Write(NONE), |args| pubsub::publish(args, false)),
    CommandSpec("spublish", 3, Write(NONE), |args| pubsub::publish(args, true)),
    CommandSpec("subscribe", -2, Authenticated, |args| pubsub::subscribe(args, Channel)),
    CommandSpec("psubscribe", -2, Authenticated, |args| pubsub::subscribe(args, Pattern)),
    CommandSpec("ssubscribe", -2, Authenticated, |args| pubsub::subscribe(args, ShardChannel)),
    CommandSpec("unsubscribe", -1, Authenticated, |args| pubsub::unsubscribe(args, Channel)),
    CommandSpec("punsubscribe", -1, Authenticated, |args| pubsub::unsubscribe(args, Pattern)),
    CommandSpec("sunsubscribe", -1, Authenticated, |args| pubsub::unsubscribe(args, ShardChannel)),
    CommandSpec("pubsub", -2, Authenticated, pubsub::pubsub),

    CommandSpec("multi", 1, Authenticated, transaction::multi),
    CommandSpec("exec", 1, Authenticated, |_| Err(error("EXEC without MULTI"))),
    CommandSpec("discard", 1, Authenticated, transaction::discard),
    CommandSpec("watch", -2, NoScript(ALL), transaction::watch),
    CommandSpec("unwatch", 1, Authenticated, transaction::unwatch),
    CommandSpec("hello", -1, Public, handshake::hello),
    CommandSpec("auth", -2, Public, handshake::auth),
    CommandSpec("quit", -1, Public, handshake::quit),
    CommandSpec("reset", 1, Public, handshake::reset),
    CommandSpec("ping", -1, Authenticated, handshake::ping),
    CommandSpec("echo", 2, Authenticated, |args| Ok(Reply::BulkString(args.bytes()?).into())),
    CommandSpec("select", 2, Authenticated, handshake::select),
    CommandSpec("client", -2, Authenticated, handshake::client),
    CommandSpec("info", -1, Authenticated, info::info),
    CommandSpec("config", -2, Authenticated, info::config),
    CommandSpec("slowlog", -2, Authenticated, diagnostics::slowlog),
    CommandSpec("latency", -2, Authenticated, diagnostics::latency),
    CommandSpec("memory", -2, NoScript([2, 2, 1]), diagnostics::memory),
    CommandSpec("time", 1, Authenticated, info::time),
    CommandSpec("role", 1, Authenticated, info::role),
    CommandSpec("sentinel", -2, Authenticated, crate::sentinel::sentinel),
    CommandSpec("command", -1, Authenticated, command),
];

impl CommandSpec {
    pub(crate) fn all() -> &'static [Self] {
        COMMANDS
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
            // The sandbox rejects the plan with a more specific error.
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
        let spec = Self::lookup(words, || unknown_command(session, words))?;
        let bucket = Some(session.bucket().as_bytes());
        let permission = match spec.2 {
            Public => return Ok(spec),
            Authenticated => Permission::Cluster(Role::Read),
            // `EXEC` authorizes the command again, for the database in which it runs.
            _ if session.state.multi.as_ref().is_some_and(|multi| multi.has_selected) => {
                Permission::Cluster(Role::Read)
            }
            Read(_) | NoScript(_) => Permission::Bucket(Role::Read, bucket),
            Write(_) => Permission::Bucket(Role::Write, bucket),
        };
        session
            .authorize(permission)
            .map(|()| spec)
            .map_err(|auth_error| from_auth_error(session, spec.0, &auth_error))
    }

    pub(crate) const fn name(&self) -> &'static str {
        self.0
    }

    pub(crate) fn plan(&self, session: &mut Session, words: Vec<Bytes>) -> Plan {
        let mut arguments = words.into_iter();
        arguments.next();
        (self.3)(&mut Args { session, name: self.0, arguments }).unwrap_or_else(Plan::Done)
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
        let mut fields = vec![
            Reply::bulk(self.0),
            Reply::Integer(self.1.into()),
            Reply::Set(vec![Reply::SimpleString(flag)]),
        ];
        fields.extend(keys.map(|position| Reply::Integer(position.into())));
        fields.resize(10, Reply::Set(Vec::new()));
        Reply::Array(fields)
    }
}

fn command(args: &mut Args<'_>) -> Outcome<Plan> {
    let (word, words) = (args.word(), args.rest());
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
            match spec.flag_and_keys().1 {
                NONE if spec.0.starts_with("eval") => {
                    let keys = scripts::split_keys(&words[2..]).map_or(&[][..], |(keys, _)| keys);
                    Reply::Array(bulks(keys.iter().cloned()))
                }
                _ if spec.0 == "sintercard" => {
                    let keys = scripts::split_keys(&words[1..]).map_or(&[][..], |(keys, _)| keys);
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
