//! All commands: how many words each has, who may send it, and the function that plans it.

use Access::{Anybody, Read, User, Write};
use bytes::Bytes;
use gramme_api::Role;
use gramme_object::Command;
use gramme_resp::Reply;
use gramme_runtime::access::Need;

use crate::args::Call;
use crate::collections::{self, bulks, of_hash, of_set, with_names};
use crate::error::{Outcome, arity, error, of_denied, syntax};
use crate::keys::{self, Unit};
use crate::plan::{Alone, Plan, as_it_is, as_ok};
use crate::unsupported::refuse;
use crate::session::Session;
use crate::{handshake, info, plan, strings};

/// A command's name; its number of words, negative for "at least"; who may send it; its planner.
pub(crate) struct Row(&'static str, i8, Access, fn(&mut Call<'_>) -> Outcome<Plan>);

#[derive(Clone, Copy)]
enum Access {
    Anybody,
    User,
    Read(Keys),
    Write(Keys),
}

/// The positions of the first and the last key among the words, and the step between keys. -1 is the last word.
type Keys = [i8; 3];
const NONE: Keys = [0, 0, 0];
const ONE: Keys = [1, 1, 1];
const ALL: Keys = [1, -1, 1];

/// Searched from the top, where the frequent ones are.
#[rustfmt::skip]
const TABLE: &[Row] = &[
    Row("get", 2, Read(ONE), strings::get),
    Row("set", -3, Write(ONE), strings::set),
    Row("setex", 4, Write(ONE), |call| strings::setex(call, Unit::EX)),
    Row("psetex", 4, Write(ONE), |call| strings::setex(call, Unit::PX)),
    Row("incr", 2, Write(ONE), |call| strings::incr(call, 1)),
    Row("incrby", 3, Write(ONE), |call| strings::incr(call, 1)),
    Row("decr", 2, Write(ONE), |call| strings::incr(call, -1)),
    Row("decrby", 3, Write(ONE), |call| strings::incr(call, -1)),
    Row("mget", -2, Read(ALL), strings::mget),
    Row("mset", -3, Write([1, -1, 2]), strings::mset),
    Row("setnx", 3, Write(ONE), |call| strings::set_with(call, Some(false), false)),
    Row("getset", 3, Write(ONE), |call| strings::set_with(call, None, true)),
    Row("getdel", 2, Write(ONE), strings::getdel),
    Row("getex", -2, Write(ONE), strings::getex),
    Row("strlen", 2, Read(ONE), strings::strlen),
    Row("getrange", 4, Read(ONE), strings::getrange),
    Row("substr", 4, Read(ONE), strings::getrange),

    Row("del", -2, Write(ALL), keys::del),
    Row("unlink", -2, Write(ALL), keys::del),
    Row("exists", -2, Read(ALL), keys::exists),
    Row("touch", -2, Read(ALL), keys::exists),
    Row("type", 2, Read(ONE), |call| Ok(Plan::read(call.key()?, plan::kind))),
    Row("expire", -3, Write(ONE), |call| keys::expire(call, Unit::EX)),
    Row("pexpire", -3, Write(ONE), |call| keys::expire(call, Unit::PX)),
    Row("expireat", -3, Write(ONE), |call| keys::expire(call, Unit::EXAT)),
    Row("pexpireat", -3, Write(ONE), |call| keys::expire(call, Unit::PXAT)),
    Row("persist", 2, Write(ONE), keys::persist),
    Row("ttl", 2, Read(ONE), |call| keys::ttl(call, Unit::EX)),
    Row("pttl", 2, Read(ONE), |call| keys::ttl(call, Unit::PX)),
    Row("expiretime", 2, Read(ONE), |call| keys::ttl(call, Unit::EXAT)),
    Row("pexpiretime", 2, Read(ONE), |call| keys::ttl(call, Unit::PXAT)),
    Row("rename", 3, Write([1, 2, 1]), |call| Ok(Alone::Rename(call.key()?, call.key()?).into())),
    Row("scan", -2, Read(NONE), keys::scan),
    Row("keys", 2, Read(NONE), |call| Ok(Alone::Keys(call.session.bucket(), call.pattern()?).into())),
    Row("dbsize", 1, Read(NONE), |call| Ok(Alone::Size(call.session.bucket()).into())),
    Row("flushdb", -1, Write(NONE), |call| keys::flush(call, false)),
    Row("flushall", -1, Write(NONE), |call| keys::flush(call, true)),

    Row("hset", -4, Write(ONE), |call| collections::hset(call, as_it_is)),
    Row("hmset", -4, Write(ONE), |call| collections::hset(call, as_ok)),
    Row("hsetnx", 4, Write(ONE), collections::hsetnx),
    Row("hincrby", 4, Write(ONE), collections::hincrby),
    Row("hdel", -3, Write(ONE), |call| with_names(call, Command::RemoveFields)),
    Row("hget", 3, Read(ONE), |call| of_hash(call, |hash, named| hash.get(&named[0]).cloned().into())),
    Row("hmget", -3, Read(ONE), |call| of_hash(call, collections::hmget)),
    Row("hgetall", 2, Read(ONE), |call| of_hash(call, collections::hgetall)),
    Row("hexists", 3, Read(ONE), |call| of_hash(call, |hash, named| hash.contains_key(&named[0]).into())),
    Row("hstrlen", 3, Read(ONE), |call| of_hash(call, |hash, named| hash.get(&named[0]).map_or(0, Bytes::len).into())),
    Row("hlen", 2, Read(ONE), |call| of_hash(call, |hash, _| hash.len().into())),
    Row("hkeys", 2, Read(ONE), |call| of_hash(call, |hash, _| Reply::Array(bulks(hash.keys())))),
    Row("hvals", 2, Read(ONE), |call| of_hash(call, |hash, _| Reply::Array(bulks(hash.values())))),
    Row("hscan", -3, Read(ONE), collections::hscan),

    Row("sadd", -3, Write(ONE), |call| with_names(call, Command::Add)),
    Row("srem", -3, Write(ONE), |call| with_names(call, Command::Remove)),
    Row("smembers", 2, Read(ONE), |call| of_set(call, |set, _| Reply::Set(bulks(set)))),
    Row("sismember", 3, Read(ONE), |call| of_set(call, |set, named| set.contains(&named[0]).into())),
    Row("smismember", -3, Read(ONE), |call| of_set(call, collections::smismember)),
    Row("scard", 2, Read(ONE), |call| of_set(call, |set, _| set.len().into())),
    Row("sscan", -3, Read(ONE), collections::sscan),
    Row("srandmember", -2, Read(ONE), collections::srandmember),

    Row("multi", 1, User, handshake::multi),
    Row("exec", 1, User, |_| Err(error("EXEC without MULTI"))),
    Row("discard", 1, User, handshake::discard),
    Row("watch", -2, User, handshake::watch),
    Row("unwatch", 1, User, |_| Ok(Reply::OK.into())),
    Row("hello", -1, Anybody, handshake::hello),
    Row("auth", -2, Anybody, handshake::auth),
    Row("quit", -1, Anybody, handshake::quit),
    Row("reset", 1, Anybody, handshake::reset),
    Row("ping", -1, User, handshake::ping),
    Row("echo", 2, User, |call| Ok(Reply::Bulk(call.bytes()?).into())),
    Row("select", 2, User, handshake::select),
    Row("client", -2, User, handshake::client),
    Row("subscribe", -2, User, |call| handshake::subscribe(call, true)),
    Row("unsubscribe", -1, User, |call| handshake::subscribe(call, false)),
    Row("info", -1, User, info::info),
    Row("config", -2, User, info::config),
    Row("time", 1, User, info::time),
    Row("role", 1, User, info::role),
    Row("command", -1, User, command),
];

impl Row {
    fn named(name: &[u8]) -> Option<&'static Self> {
        TABLE.iter().find(|row| row.0.as_bytes().eq_ignore_ascii_case(name))
    }

    /// The command of a request that has the right number of words.
    fn of(words: &[Bytes]) -> Outcome<&'static Self> {
        let row = Self::named(&words[0]).ok_or_else(|| refuse(words))?;
        let least = usize::from(row.1.unsigned_abs());
        if words.len() == least || row.1 < 0 && words.len() > least { Ok(row) } else { Err(arity(row.0)) }
    }

    /// The same if the session's user may send it.
    pub(crate) fn admit(session: &mut Session, words: &[Bytes]) -> Outcome<&'static Self> {
        let (row, bucket) = (Self::of(words)?, Some(session.bucket().as_bytes()));
        let need = match row.2 {
            Anybody => return Ok(row),
            User => Need::Cluster(Role::Read),
            // `EXEC` admits it again, in its own database.
            _ if session.chosen.multi.as_ref().is_some_and(|multi| multi.has_selected) => {
                Need::Cluster(Role::Read)
            }
            Read(_) => Need::Bucket(Role::Read, bucket),
            Write(_) => Need::Bucket(Role::Write, bucket),
        };
        session.allow(need).map(|()| row).map_err(|denied| of_denied(session, row.0, &denied))
    }

    pub(crate) const fn name(&self) -> &'static str {
        self.0
    }

    pub(crate) fn plan(&self, session: &mut Session, words: Vec<Bytes>) -> Plan {
        let mut arguments = words.into_iter();
        arguments.next();
        (self.3)(&mut Call { session, name: self.0, arguments }).unwrap_or_else(Plan::Done)
    }

    const fn flag_and_keys(&self) -> (&'static str, Keys) {
        match self.2 {
            Anybody => ("no_auth", NONE),
            User => ("fast", NONE),
            Read(keys) => ("readonly", keys),
            Write(keys) => ("write", keys),
        }
    }

    fn describe(&self) -> Reply {
        let (flag, keys) = self.flag_and_keys();
        let mut fields =
            vec![Reply::bulk(self.0), Reply::Integer(self.1.into()), Reply::Set(vec![Reply::Status(flag)])];
        fields.extend(keys.map(|position| Reply::Integer(position.into())));
        fields.resize(10, Reply::Set(Vec::new()));
        Reply::Array(fields)
    }
}

fn command(call: &mut Call<'_>) -> Outcome<Plan> {
    let (word, words) = (call.word(), call.rest());
    Ok(Plan::Done(match (word.as_ref().map_or("info", |word| &word.lower), words.len()) {
        ("info", 0) => Reply::Array(TABLE.iter().map(Row::describe).collect()),
        ("info", ..1_000) => Reply::Array(
            words.iter().map(|name| Row::named(name).map_or(Reply::Null, Row::describe)).collect(),
        ),
        ("count", 0) => TABLE.len().into(),
        ("list", 0) => Reply::Array(TABLE.iter().map(|row| Reply::bulk(row.0)).collect()),
        ("docs", _) => Reply::Map(Vec::new()),
        ("getkeys", 1..) => match Row::of(&words)?.flag_and_keys().1 {
            NONE => error("The command has no key arguments"),
            [_, last, step] => {
                let last = usize::try_from(last).unwrap_or(words.len() - 1);
                Reply::Array(bulks(words[1..=last].iter().step_by(step as usize)))
            }
        },
        _ => call.bad_subcommand(&word.ok_or_else(syntax)?, &["info", "count", "list", "docs", "getkeys"]),
    }))
}
