//! Commands of Redis that Gramme does not have. Each error says why, so that nobody looks for a setting.

use bytes::Bytes;
use gramme_resp::Reply;

use crate::error::{coded, error, escape_truncated};

pub(crate) const PUBSUB_REASON: &str = "nodes pass on keys, and no messages";

const UNSUPPORTED_COMMANDS: [(&str, &str); 8] = [
    (
        "lists and streams need one order, and no node decides it",
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem lset ltrim rpop \
         rpoplpush rpush rpushx sort sort_ro xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup \
         xrevrange xsetid xtrim",
    ),
    (
        "the data types that merge are strings, counters, hashes and sets",
        "bitcount bitfield bitfield_ro bitop bitpos bzmpop bzpopmax bzpopmin geoadd geodist geohash geopos georadius \
         georadiusbymember geosearch geosearchstore getbit pfadd pfcount pfmerge zadd zcard zcount zdiff zdiffstore zincrby zinter \
         zintercard zinterstore zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange zrangebylex zrangebyscore zrangestore \
         zrank zrem zremrangebylex zremrangebyrank zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan \
         zscore zunion zunionstore",
    ),
    (
        "a script relies on nobody else writing meanwhile, and no node can promise that",
        "eval eval_ro fcall fcall_ro function script",
    ),
    (
        "if two nodes ran it at once, a part would be lost or doubled without a word",
        "append copy hincrbyfloat incrbyfloat move msetnx renamenx sdiffstore setbit setrange sinterstore smove spop sunionstore swapdb",
    ),
    (
        "read the keys, and compute it in the application",
        "hrandfield lcs randomkey sdiff sinter sintercard sunion",
    ),
    (PUBSUB_REASON, "psubscribe publish pubsub punsubscribe spublish ssubscribe sunsubscribe"),
    ("a write is answered once it has as many copies as the bucket's property w asks for", "wait waitaof"),
    (
        "a cluster is run with the program `gramme`",
        "acl bgrewriteaof bgsave debug dump failover lastsave latency memory migrate module monitor object psync replconf \
         replicaof restore save shutdown slaveof slowlog sync",
    ),
];

pub(crate) fn unsupported(name: &str, reason: &str) -> Reply {
    error(format_args!("'{name}' is not supported by Gramme: {reason} (docs/redis-clients.md)"))
}

/// The error for a command that is not in the table.
pub(crate) fn unknown_command(words: &[Bytes]) -> Reply {
    let original = escape_truncated(&words[0]).to_string();
    let name = original.to_ascii_lowercase();
    let known = UNSUPPORTED_COMMANDS.iter().find(|(_, names)| names.split(' ').any(|known| known == name));
    match (&*name, known) {
        (_, Some((reason, _))) => unsupported(&name, reason),
        // Clients recognise these two by their texts.
        ("cluster" | "readonly" | "readwrite" | "asking", _) => {
            error("This instance has cluster support disabled")
        }
        ("evalsha" | "evalsha_ro", _) => coded("NOSCRIPT", "No matching script. Please use EVAL."),
        _ => {
            let first: String =
                words[1..].iter().take(8).map(|word| format!("'{}' ", escape_truncated(word))).collect();
            error(format_args!("unknown command '{original}', with args beginning with: {first}"))
        }
    }
}
