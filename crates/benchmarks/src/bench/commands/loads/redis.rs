//! The loads of the Redis interface.

use super::super::definition::{Action, Load, Scope};
use super::super::fixture::Fixture::{
    self, Constant, Counter, Database, Expiring, Hash, HyperLogLog, Lexicon, Message, Nothing, Plain, Pool,
    Queue, Set, SortedSet, Text,
};

const fn part(fixture: Fixture, template: &'static str) -> Load {
    Load::new(Scope::Part, fixture, Action::Redis(template))
}

const fn whole(fixture: Fixture, template: &'static str) -> Load {
    Load::new(Scope::Whole, fixture, Action::Redis(template))
}

const fn broadcast(subscribe: &'static str, publish: &'static str) -> Load {
    Load::new(Scope::Whole, Message, Action::Publish { subscribe, publish })
}

#[rustfmt::skip]
pub(super) static CONNECTIONS: &[Load] = &[
    Load::new(Scope::Whole, Nothing, Action::Connect("PING; QUIT")).note("on a new connection"),
    whole(Nothing, "PING"),
    whole(Message, "ECHO $value"),
    whole(Nothing, "HELLO 2"),
    whole(Nothing, "AUTH default secret"),
    whole(Nothing, "SELECT 0"),
    whole(Nothing, "RESET"),
    whole(Nothing, "CLIENT SETNAME $word").note("SETNAME"),
    whole(Nothing, "CLIENT LIST").note("LIST").clients(4),
    whole(Nothing, "COMMAND INFO get").note("INFO"),
    whole(Nothing, "CONFIG GET maxmemory").note("GET"),
    whole(Nothing, "INFO").clients(4),
    whole(Nothing, "SLOWLOG GET").note("GET").may_be_empty(),
    whole(Nothing, "LATENCY LATEST").note("LATEST").may_be_empty(),
    whole(Nothing, "TIME"),
    whole(Nothing, "ROLE"),
    whole(Nothing, "SENTINEL get-master-addr-by-name mymaster"),

    broadcast("SUBSCRIBE", "PUBLISH").note("to 3 subscribers"),
    broadcast("PSUBSCRIBE", "PUBLISH").note("to 3 patterns"),
    broadcast("SSUBSCRIBE", "SPUBLISH").note("to 3 subscribers"),
    whole(Message, "PUBLISH unused $value").note("without subscribers").may_be_empty(),
    whole(Nothing, "SUBSCRIBE $word; UNSUBSCRIBE $word"),
    whole(Nothing, "PSUBSCRIBE $word*; PUNSUBSCRIBE $word*"),
    whole(Nothing, "SSUBSCRIBE $word; SUNSUBSCRIBE $word"),
    whole(Nothing, "PUBSUB NUMSUB unused").note("NUMSUB").clients(4),
];

#[rustfmt::skip]
pub(super) static STRINGS: &[Load] = &[
    whole(Plain, "GET $key"),
    whole(Plain, "GET $key").note("by one client").clients(1),
    whole(Plain, "GET $key").pipeline(16),
    whole(Text, "GET $key").note("of a long string"),
    whole(Nothing, "GET $new").note("of a missing key").may_be_empty(),
    whole(Plain, "MGET $keys").note("of 100").keys(100).clients(8),
    whole(Plain, "SET $key $value"),
    whole(Plain, "SET $key $value").note("by one client").clients(1),
    whole(Plain, "SET $key $value").pipeline(16),
    whole(Text, "SET $key $value").note("of a long string"),
    whole(Constant, "SET $new $value EX 86400").note("EX of a new key").undo("DEL $new"),
    whole(Constant, "SET $key $value IFEQ $stored").note("IFEQ").refill(),
    whole(Message, "SET $new $value NX PX 600000; DEL $new").note("of a lock"),
    whole(Plain, "GET $key; SET $other $value").note("of different keys").keys(2),
    whole(Plain, "MSET $pairs").note("of 100").keys(100).clients(8),
    whole(Plain, "MSETEX 2 $pairs EX 86400").keys(2),
    whole(Constant, "MSETNX $new:a $value $new:b $value").undo("DEL $new:a $new:b"),
    whole(Plain, "SETEX $key 86400 $value"),
    whole(Plain, "PSETEX $key 86400000 $value"),
    whole(Constant, "SETNX $new $value").undo("DEL $new"),
    whole(Plain, "GETSET $key $value"),
    whole(Expiring, "GETEX $key EX 86400"),
    whole(Constant, "GETDEL $key").refill(),
    whole(Constant, "DELIFEQ $key $stored").refill(),
    whole(Constant, "DELEX $key IFEQ $stored").refill(),

    whole(Counter, "INCR $key"),
    whole(Counter, "INCR $key").pipeline(16),
    whole(Nothing, "INCR hot").note("of one key"),
    whole(Counter, "INCRBY $key 5"),
    whole(Counter, "DECR $key"),
    whole(Counter, "DECRBY $key 5"),
    whole(Counter, "INCRBYFLOAT $key 1"),

    part(Text, "STRLEN $key"),
    part(Text, "GETRANGE $key 0 99"),
    part(Text, "SUBSTR $key 0 99"),
    part(Text, "SETRANGE $key $index $word"),
    part(Text, "APPEND $key $word").refill(),
    part(Text, "GETBIT $key $bit").may_be_empty(),
    part(Text, "SETBIT $key $bit 1").refill().may_be_empty(),
    part(Text, "BITCOUNT $key 0 99").note("of a range"),
    whole(Text, "BITCOUNT $key"),
    part(Text, "BITPOS $key 1"),
    part(Text, "BITFIELD $key INCRBY u4 4 1"),
    part(Text, "BITFIELD_RO $key GET u8 $bit"),
    whole(Text, "BITOP XOR $new $key $other").keys(2).undo("DEL $new"),

    part(HyperLogLog, "PFCOUNT $key"),
    part(HyperLogLog, "PFADD $key $new_member").refill().may_be_empty(),
    whole(HyperLogLog, "PFMERGE $new $key $other").keys(2).undo("DEL $new"),
];

#[rustfmt::skip]
pub(super) static KEYS: &[Load] = &[
    part(Text, "EXISTS $key"),
    part(Text, "TOUCH $key"),
    part(Text, "TYPE $key"),
    part(Hash, "MEMORY USAGE $key").note("USAGE"),
    part(Expiring, "TTL $key"),
    part(Expiring, "PTTL $key"),
    part(Expiring, "EXPIRETIME $key"),
    part(Expiring, "PEXPIRETIME $key"),
    part(Expiring, "EXPIRE $key 86400"),
    part(Hash, "EXPIRE $key 86400").note("of a hash"),
    part(Expiring, "PEXPIRE $key 86400000"),
    part(Expiring, "EXPIREAT $key $time"),
    part(Expiring, "PEXPIREAT $key $time000"),
    part(Expiring, "PERSIST $key").undo("EXPIRE $key 86400"),
    whole(Plain, "GET $key; EXPIRE $key 86400"),
    whole(Constant, "DEL $key").refill(),
    whole(Constant, "UNLINK $key").refill(),
    whole(Constant, "COPY $key $new REPLACE").undo("DEL $new"),
    whole(Constant, "RENAME $key $new").undo("DEL $new; SET $key $stored"),
    whole(Constant, "RENAMENX $key $new").undo("DEL $new; SET $key $stored"),
];

#[rustfmt::skip]
pub(super) static HASHES: &[Load] = &[
    part(Hash, "HGET $key $member"),
    part(Hash, "HMGET $key $member m00000 m00099"),
    part(Hash, "HGETEX $key FIELDS 1 $member"),
    part(Hash, "HEXISTS $key $member"),
    part(Hash, "HSTRLEN $key $member"),
    part(Hash, "HLEN $key"),
    part(Hash, "HRANDFIELD $key"),
    part(Hash, "HSCAN $key 0 COUNT 100"),
    whole(Hash, "HGETALL $key"),
    whole(Hash, "HKEYS $key"),
    whole(Hash, "HVALS $key"),
    part(Hash, "HSET $key $member $word").may_be_empty(),
    part(Hash, "HMSET $key $member $word"),
    part(Hash, "HSETEX $key FIELDS 1 $member $word").clients(8),
    part(Hash, "HSETNX $key $new_member $word").undo("HDEL $key $new_member"),
    part(Hash, "HINCRBY $key $member 1"),
    part(Hash, "HINCRBYFLOAT $key $member 1"),
    part(Hash, "HDEL $key $member").undo("HSET $key $member $word"),
    part(Hash, "HGETDEL $key FIELDS 1 $member").clients(8).undo("HSET $key $member $word"),
];

#[rustfmt::skip]
pub(super) static SETS: &[Load] = &[
    part(Set, "SISMEMBER $key $member"),
    part(Set, "SMISMEMBER $key $member m00000 $new_member"),
    part(Set, "SCARD $key"),
    part(Set, "SRANDMEMBER $key"),
    part(Set, "SSCAN $key 0 COUNT 100"),
    whole(Set, "SMEMBERS $key"),
    whole(Set, "SORT $key ALPHA LIMIT 0 10"),
    whole(Set, "SORT_RO $key ALPHA LIMIT 0 10"),
    part(Set, "SADD $key $new_member").undo("SREM $key $new_member"),
    part(Set, "SREM $key $member").undo("SADD $key $member"),
    part(Set, "SMOVE $key $new $member").undo("SADD $key $member; DEL $new"),
    part(Pool, "SPOP $key").undo("SADD $key $new_member"),

    part(Set, "SINTER $key:few $key").note("with 10 members").clients(8),
    part(Set, "SINTERCARD 2 $key:few $key").note("with 10 members").clients(8),
    part(Set, "SINTERSTORE $new $key:few $key").note("with 10 members").clients(8).undo("DEL $new"),
    part(Set, "SDIFF $key:few $key").note("from 10 members").clients(8).may_be_empty(),
    whole(Set, "SINTER $key $other").keys(2),
    whole(Set, "SUNION $key $other").keys(2),
    whole(Set, "SDIFF $key $key:few"),
    whole(Set, "SUNIONSTORE $new $key $other").keys(2).undo("DEL $new"),
    whole(Set, "SDIFFSTORE $new $key $key:few").undo("DEL $new"),
];

#[rustfmt::skip]
pub(super) static SORTED_SETS: &[Load] = &[
    part(SortedSet, "ZSCORE $key $member"),
    part(SortedSet, "ZMSCORE $key $member m00000 m00099"),
    part(SortedSet, "ZCARD $key"),
    part(SortedSet, "ZCOUNT $key $index +inf"),
    part(SortedSet, "ZRANK $key $member").may_be_empty(),
    part(SortedSet, "ZREVRANK $key $member").may_be_empty(),
    part(SortedSet, "ZRANGE $key 40 49"),
    part(SortedSet, "ZREVRANGE $key 0 9 WITHSCORES"),
    part(SortedSet, "ZRANGEBYSCORE $key $index +inf LIMIT 0 10"),
    part(SortedSet, "ZREVRANGEBYSCORE $key $index -inf LIMIT 0 10"),
    part(SortedSet, "ZRANDMEMBER $key"),
    part(SortedSet, "ZSCAN $key 0 COUNT 100").clients(8),
    whole(SortedSet, "ZRANGE $key 0 -1 WITHSCORES").note("of all members"),
    part(Lexicon, "ZLEXCOUNT $key [$member +"),
    part(Lexicon, "ZRANGEBYLEX $key [$member + LIMIT 0 10"),
    part(Lexicon, "ZREVRANGEBYLEX $key [$member - LIMIT 0 10"),

    part(SortedSet, "ZADD $key $index $new_member").undo("ZREM $key $new_member"),
    part(SortedSet, "ZADD $key CH $index.5 $member").note("of an existing member").undo("ZADD $key $index $member"),
    part(SortedSet, "ZINCRBY $key 50 $member").undo("ZADD $key $index $member"),
    part(SortedSet, "ZREM $key $member").undo("ZADD $key $index $member"),
    part(SortedSet, "ZREMRANGEBYSCORE $key $index $index").undo("ZADD $key $index $member"),
    part(Lexicon, "ZREMRANGEBYLEX $key [$member [$member").undo("ZADD $key 0 $member"),
    part(Queue, "ZREMRANGEBYRANK $key 0 0").undo("ZADD $key $index $new_member"),
    part(Queue, "ZPOPMIN $key").undo("ZADD $key $index $new_member"),
    part(Queue, "ZPOPMAX $key").undo("ZADD $key $index $new_member"),
    part(Queue, "ZMPOP 1 $key MIN").undo("ZADD $key $index $new_member"),

    part(SortedSet, "ZINTER 2 $key:few $key").note("with 10 members").clients(8),
    part(SortedSet, "ZINTERCARD 2 $key:few $key").note("with 10 members").clients(8),
    part(SortedSet, "ZINTERSTORE $new 2 $key:few $key").note("with 10 members").clients(8).undo("DEL $new"),
    part(SortedSet, "ZRANGESTORE $new $key 0 9").clients(8).undo("DEL $new"),
    whole(SortedSet, "ZUNION 2 $key $other").keys(2),
    whole(SortedSet, "ZDIFF 2 $key $key:few"),
    whole(SortedSet, "ZUNIONSTORE $new 2 $key $other").keys(2).undo("DEL $new"),
    whole(SortedSet, "ZDIFFSTORE $new 2 $key $key:few").undo("DEL $new"),
];

#[rustfmt::skip]
pub(super) static BLOCKS_AND_SCRIPTS: &[Load] = &[
    whole(Counter, "MULTI; INCR $key; EXPIRE $key 86400; EXEC"),
    whole(Counter, "MULTI; DECR $key; INCR $other; EXEC").note("of different keys").keys(2),
    part(Queue, "MULTI; ZREMRANGEBYRANK $key 0 0; ZADD $key $index $new_member; ZCARD $key; EXEC"),
    whole(Nothing, "MULTI; DISCARD"),
    // `EXEC` can reply with null although no other client has written the key.
    whole(Plain, "WATCH $key; GET $key; MULTI; SET $key $value; EXEC").may_be_empty(),
    part(Text, "WATCH $key; UNWATCH"),

    whole(Counter, "EVAL $limiter 1 $key"),
    whole(Counter, "EVAL $transfer 2 $key $other").note("on two keys").keys(2),
    whole(Counter, "EVALSHA $limiter_sha 1 $key"),
    whole(Counter, "EVAL_RO $getter 1 $key"),
    whole(Counter, "EVALSHA_RO $getter_sha 1 $key"),
    whole(Nothing, "SCRIPT LOAD $getter").note("LOAD").clients(4),
    whole(Nothing, "SCRIPT EXISTS $getter_sha").note("EXISTS").clients(4),
];

#[rustfmt::skip]
pub(super) static LISTINGS: &[Load] = &[
    part(Database, "SCAN 0 COUNT 100"),
    whole(Database, "KEYS */0001*"),
    whole(Database, "DBSIZE"),

    // All listings share their keys, so a write would leave them in memory for the uncached ones.
    whole(Database, "FLUSHDB").refill().only_cached(),
    whole(Database, "FLUSHALL").refill().only_cached(),
    // The listing of one client overlaps the writes of the others.
    part(Database, "SET $key $value; SCAN 0 COUNT 100").note("during writes").clients(4).only_cached(),
    whole(Database, "SET $key $value; KEYS */0001*").note("during writes").clients(4).only_cached(),
    whole(Database, "SET $key $value; DBSIZE").note("during writes").clients(4).only_cached(),
];
