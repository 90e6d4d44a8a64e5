//! Errors for Redis commands that Gramme does not support.
//!
//! Each error gives the reason, so that users do not search for a setting that enables the command.

use bytes::Bytes;
use gramme_resp::Reply;

use crate::error::{coded, error, escape_truncated};

pub(crate) const PUBSUB_REASON: &str = "nodes replicate keys, but do not relay messages";

const UNSUPPORTED_COMMANDS: [(&str, &str); 8] = [
    (
        "lists and streams need a total order, and there is no leader to define one",
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem lset ltrim rpop \
         rpoplpush rpush rpushx sort sort_ro xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup \
         xrevrange xsetid xtrim",
    ),
    (
        "the only CRDT types are strings, counters, hashes and sets",
        "bitcount bitfield bitfield_ro bitop bitpos bzmpop bzpopmax bzpopmin geoadd geodist geohash geopos georadius \
         georadiusbymember geosearch geosearchstore getbit pfadd pfcount pfmerge zadd zcard zcount zdiff zdiffstore zincrby zinter \
         zintercard zinterstore zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange zrangebylex zrangebyscore zrangestore \
         zrank zrem zremrangebylex zremrangebyrank zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan \
         zscore zunion zunionstore",
    ),
    (
        "scripts assume that there are no concurrent writes, which no node can guarantee",
        "eval eval_ro fcall fcall_ro function script",
    ),
    (
        "concurrent execution on two nodes could silently lose or duplicate data",
        "append copy hincrbyfloat incrbyfloat move msetnx renamenx sdiffstore setbit setrange sinterstore smove spop sunionstore swapdb",
    ),
    (
        "read the keys and compute the result in the application",
        "hrandfield lcs randomkey sdiff sinter sintercard sunion",
    ),
    (PUBSUB_REASON, "psubscribe publish pubsub punsubscribe spublish ssubscribe sunsubscribe"),
    (
        "a write is acknowledged once it has reached the number of replicas in the bucket property w",
        "wait waitaof",
    ),
    (
        "use the `gramme` command to administer the cluster",
        "acl bgrewriteaof bgsave debug dump failover lastsave latency memory migrate module monitor object psync replconf \
         replicaof restore save shutdown slaveof slowlog sync",
    ),
];

pub(crate) fn unsupported(name: &str, reason: &str) -> Reply {
    error(format_args!("'{name}' is not supported by Gramme: {reason} (docs/redis-clients.md)"))
}

/// Returns the error reply for an unknown or unsupported command.
pub(crate) fn unknown_command(words: &[Bytes]) -> Reply {
    let original = escape_truncated(&words[0]).to_string();
    let name = original.to_ascii_lowercase();
    let known = UNSUPPORTED_COMMANDS.iter().find(|(_, names)| names.split(' ').any(|known| known == name));
    match (&*name, known) {
        (_, Some((reason, _))) => unsupported(&name, reason),
        // Clients recognize these two errors by their text.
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
