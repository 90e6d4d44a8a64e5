//! The table of data commands, with the arity, required permission and planning function of each.

use Access::{Read, Write};
use gramme_object::Command;
use gramme_resp::Reply;

use crate::args::Args;
use crate::collections::{self, bulks, query_hash, with_names};
use crate::derived::Derived;
use crate::error::Outcome;
use crate::keys::{self, ExpiryUnit};
use crate::plan::{Plan, as_ok, passthrough};
use crate::query::{CollectionType, Lookup, Query, type_reply};
use crate::set_algebra::{SetOperation, read_sets, sintercard, store_sets};
use crate::several_keys::{self, KeysPlan};
use crate::sorted::{self, RangeBy};
use crate::sorted_algebra::zcombine;
use crate::{bitmaps, hyperloglog, sort, strings};

/// The name, arity and required access of a data command, and the function that builds its execution plan.
///
/// As in Redis, the arity includes the name, and a negative arity is a minimum.
pub struct CommandSpec<P = Plan>(pub &'static str, pub i8, pub Access, pub fn(&mut Args<'_>) -> Outcome<P>);

/// The permission that a command requires, and the arguments that are keys.
#[derive(Clone, Copy)]
pub enum Access {
    Public,
    Authenticated,
    Read(KeySpec),
    Write(KeySpec),
    /// As `Read`, but scripts cannot call the command.
    NoScript(KeySpec),
}

/// The argument positions of a command's first and last key, and the step between keys. -1 is the last
/// argument.
pub type KeySpec = [i8; 3];
/// No argument is a key.
pub const NONE: KeySpec = [0, 0, 0];
/// The first argument is the only key.
pub const ONE: KeySpec = [1, 1, 1];
/// All arguments are keys.
pub const ALL: KeySpec = [1, -1, 1];

/// The commands for strings, and those for keys of any type. Lookup is linear, so the most frequent come first.
#[rustfmt::skip]
pub static KEY_COMMANDS: &[CommandSpec] = &[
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
    CommandSpec("type", 2, Read(ONE), |args| Ok(Plan::read(args.key()?, Query::summary(type_reply)))),
    CommandSpec("expire", -3, Write(ONE), |args| keys::expire(args, ExpiryUnit::EX)),
    CommandSpec("pexpire", -3, Write(ONE), |args| keys::expire(args, ExpiryUnit::PX)),
    CommandSpec("expireat", -3, Write(ONE), |args| keys::expire(args, ExpiryUnit::EXAT)),
    CommandSpec("pexpireat", -3, Write(ONE), |args| keys::expire(args, ExpiryUnit::PXAT)),
    CommandSpec("persist", 2, Write(ONE), keys::persist),
    CommandSpec("ttl", 2, Read(ONE), |args| keys::ttl(args, ExpiryUnit::EX)),
    CommandSpec("pttl", 2, Read(ONE), |args| keys::ttl(args, ExpiryUnit::PX)),
    CommandSpec("expiretime", 2, Read(ONE), |args| keys::ttl(args, ExpiryUnit::EXAT)),
    CommandSpec("pexpiretime", 2, Read(ONE), |args| keys::ttl(args, ExpiryUnit::PXAT)),
];

/// The commands for hashes, sets, sorted sets, bitmaps and HyperLogLogs.
#[rustfmt::skip]
pub static COLLECTION_COMMANDS: &[CommandSpec] = &[
    CommandSpec("hset", -4, Write(ONE), |args| collections::hset(args, passthrough)),
    CommandSpec("hmset", -4, Write(ONE), |args| collections::hset(args, as_ok)),
    CommandSpec("hsetnx", 4, Write(ONE), collections::hsetnx),
    CommandSpec("hincrby", 4, Write(ONE), collections::hincrby),
    CommandSpec("hincrbyfloat", 4, Write(ONE), collections::hincrbyfloat),
    CommandSpec("hdel", -3, Write(ONE), |args| with_names(args, Command::RemoveFields)),
    CommandSpec("hget", 3, Read(ONE), |args| Lookup::FieldValue.one(args)),
    CommandSpec("hmget", -3, Read(ONE), |args| Lookup::FieldValue.many(args)),
    CommandSpec("hgetex", -5, Write(ONE), collections::hgetex),
    CommandSpec("hgetall", 2, Read(ONE), |args| query_hash(args, collections::hgetall)),
    CommandSpec("hexists", 3, Read(ONE), |args| Lookup::HasField.one(args)),
    CommandSpec("hstrlen", 3, Read(ONE), |args| Lookup::FieldLength.one(args)),
    CommandSpec("hlen", 2, Read(ONE), |args| CollectionType::Hash.length(args)),
    CommandSpec("hkeys", 2, Read(ONE), |args| query_hash(args, |hash| Reply::Array(bulks(hash.names())))),
    CommandSpec("hvals", 2, Read(ONE), |args| query_hash(args, |hash| Reply::Array(bulks(hash.fields().map(|(_, value)| value))))),
    CommandSpec("hscan", -3, Read(ONE), collections::hscan),
    CommandSpec("hrandfield", -2, Read(ONE), collections::hrandfield),

    CommandSpec("sadd", -3, Write(ONE), |args| with_names(args, Command::AddMembers)),
    CommandSpec("srem", -3, Write(ONE), |args| with_names(args, Command::RemoveMembers)),
    CommandSpec("spop", -2, Write(ONE), collections::spop),
    CommandSpec("smembers", 2, Read(ONE), collections::smembers),
    CommandSpec("sismember", 3, Read(ONE), |args| Lookup::HasMember.one(args)),
    CommandSpec("smismember", -3, Read(ONE), |args| Lookup::HasMember.many(args)),
    CommandSpec("scard", 2, Read(ONE), |args| CollectionType::Set.length(args)),
    CommandSpec("sscan", -3, Read(ONE), collections::sscan),
    CommandSpec("srandmember", -2, Read(ONE), collections::srandmember),

    CommandSpec("zadd", -4, Write(ONE), |args| sorted::zadd(args, false)),
    CommandSpec("zincrby", 4, Write(ONE), |args| sorted::zadd(args, true)),
    CommandSpec("zrem", -3, Write(ONE), |args| with_names(args, Command::RemoveScores)),
    CommandSpec("zremrangebyrank", 4, Write(ONE), |args| sorted::zremrange(args, RangeBy::Rank)),
    CommandSpec("zremrangebyscore", 4, Write(ONE), |args| sorted::zremrange(args, RangeBy::Score)),
    CommandSpec("zremrangebylex", 4, Write(ONE), |args| sorted::zremrange(args, RangeBy::Name)),
    CommandSpec("zpopmin", -2, Write(ONE), |args| sorted::zpop(args, false)),
    CommandSpec("zpopmax", -2, Write(ONE), |args| sorted::zpop(args, true)),
    CommandSpec("zscore", 3, Read(ONE), |args| Lookup::Score.one(args)),
    CommandSpec("zmscore", -3, Read(ONE), |args| Lookup::Score.many(args)),
    CommandSpec("zcard", 2, Read(ONE), |args| CollectionType::SortedSet.length(args)),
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
    CommandSpec("sort", -2, Read(ONE), sort::sort),
    CommandSpec("sort_ro", -2, Read(ONE), sort::sort),

    CommandSpec("setbit", 4, Write(ONE), bitmaps::setbit),
    CommandSpec("getbit", 3, Read(ONE), bitmaps::getbit),
    CommandSpec("bitcount", -2, Read(ONE), bitmaps::bitcount),
    CommandSpec("bitpos", -3, Read(ONE), bitmaps::bitpos),
    CommandSpec("bitfield", -2, Write(ONE), bitmaps::bitfield),
    CommandSpec("bitfield_ro", -2, Read(ONE), bitmaps::bitfield),
    CommandSpec("pfadd", -2, Write(ONE), |args| with_names(args, Command::AddToHyperLogLog)),
];

/// The commands that move data between keys, or write several keys under one condition.
#[rustfmt::skip]
pub static SEVERAL_KEYS_COMMANDS: &[CommandSpec<KeysPlan>] = &[
    CommandSpec("rename", 3, Write([1, 2, 1]), several_keys::rename),
    CommandSpec("msetnx", -3, Write([1, -1, 2]), several_keys::msetnx),
    CommandSpec("msetex", -4, Write([2, 2, 1]), several_keys::msetex),
    CommandSpec("renamenx", 3, Write([1, 2, 1]), several_keys::renamenx),
    CommandSpec("smove", 4, Write([1, 2, 1]), several_keys::smove),
    CommandSpec("zmpop", -4, Write([2, 2, 1]), several_keys::zmpop),
];

/// The commands that compute a result from whole values.
#[rustfmt::skip]
pub static DERIVED_COMMANDS: &[CommandSpec<Derived>] = &[
    CommandSpec("pfcount", -2, Read(ALL), hyperloglog::pfcount),
    CommandSpec("pfmerge", -2, Write(ALL), hyperloglog::pfmerge),
    CommandSpec("bitop", -4, Write([2, -1, 1]), bitmaps::bitop),
    CommandSpec("copy", -3, Write([1, 2, 1]), keys::copy),
    CommandSpec("hgetdel", -5, Write(ONE), collections::hgetdel),
    CommandSpec("hsetex", -6, Write(ONE), collections::hsetex),
    CommandSpec("delex", -2, Write(ONE), strings::delex),
    CommandSpec("sinter", -2, Read(ALL), |args| read_sets(args, SetOperation::Intersection)),
    CommandSpec("sunion", -2, Read(ALL), |args| read_sets(args, SetOperation::Union)),
    CommandSpec("sdiff", -2, Read(ALL), |args| read_sets(args, SetOperation::Difference)),
    CommandSpec("sintercard", -3, Read([2, 2, 1]), sintercard),
    CommandSpec("sinterstore", -3, Write(ALL), |args| store_sets(args, SetOperation::Intersection)),
    CommandSpec("sunionstore", -3, Write(ALL), |args| store_sets(args, SetOperation::Union)),
    CommandSpec("sdiffstore", -3, Write(ALL), |args| store_sets(args, SetOperation::Difference)),
    CommandSpec("zinter", -3, Read([2, 2, 1]), |args| zcombine(args, SetOperation::Intersection)),
    CommandSpec("zunion", -3, Read([2, 2, 1]), |args| zcombine(args, SetOperation::Union)),
    CommandSpec("zdiff", -3, Read([2, 2, 1]), |args| zcombine(args, SetOperation::Difference)),
    CommandSpec("zintercard", -3, Read([2, 2, 1]), |args| zcombine(args, SetOperation::IntersectionSize(usize::MAX))),
    CommandSpec("zinterstore", -4, Write(ONE), |args| zcombine(args, SetOperation::Intersection)),
    CommandSpec("zunionstore", -4, Write(ONE), |args| zcombine(args, SetOperation::Union)),
    CommandSpec("zdiffstore", -4, Write(ONE), |args| zcombine(args, SetOperation::Difference)),
    CommandSpec("zrangestore", -5, Write([1, 2, 1]), sorted::zrangestore),
];

/// Returns the position of the argument that holds a command's number of keys, if it has one. The [`KeySpec`] of such a
/// command covers only its first key.
pub fn key_count_position(name: &str) -> Option<usize> {
    match name {
        "sintercard" | "zinter" | "zunion" | "zdiff" | "zintercard" | "zmpop" => Some(1),
        "zinterstore" | "zunionstore" | "zdiffstore" => Some(2),
        _ => None,
    }
}
