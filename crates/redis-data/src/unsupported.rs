//! Errors for Redis commands that Gramme does not support.
//!
//! Each error gives the reason, so that users do not search for a setting that enables the command. Some
//! applications ignore errors, so the node also counts each command by name and logs its first use.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_resp::Reply;
use parking_lot::{Mutex, MutexGuard};

use crate::Caller;
use crate::error::{coded, error, escape_truncated};

const UNSUPPORTED_CODE: &str = "UNSUPPORTED";
/// The number of counted names beyond which unknown commands are counted as `other`.
const MAX_COUNTED_NAMES: usize = 128;
/// The maximum length of an unknown command's name that is counted separately, in bytes.
const MAX_COUNTED_NAME_BYTES: usize = 32;

const UNSUPPORTED_COMMANDS: &[(&str, &str)] = &[
    (
        "lists and streams need a total order, and there is no leader to define one",
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem lset ltrim rpop \
         rpoplpush rpush rpushx xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup \
         xrevrange xsetid xtrim xackdel xdelex",
    ),
    (
        "there are no geospatial indexes",
        "geoadd geodist geohash geopos georadius georadiusbymember geosearch geosearchstore georadius_ro \
         georadiusbymember_ro",
    ),
    ("a command cannot wait for a member; use ZPOPMIN or ZPOPMAX", "bzmpop bzpopmax bzpopmin"),
    ("nodes do not store function libraries; use EVAL or SCRIPT LOAD", "fcall fcall_ro function"),
    ("a command can access only one database", "move swapdb"),
    (
        "only a whole key can expire",
        "hexpire hexpireat hexpiretime hpersist hpexpire hpexpireat hpexpiretime hpttl httl",
    ),
    ("read the keys and compute the result in the application", "digest lcs randomkey"),
    (
        "a write is acknowledged once it has reached the number of replicas in the bucket property w",
        "wait waitaof",
    ),
    (
        "use the `gramme` command to administer the cluster",
        "acl bgrewriteaof bgsave debug dump failover lastsave migrate module monitor object psync replconf \
         lolwut pfdebug pfselftest replicaof restore restore-asking save shutdown slaveof sync",
    ),
];

/// The subcommands that Redis has and Gramme does not, by reason.
const UNSUPPORTED_SUBCOMMANDS: &[(&str, &str)] = &[
    ("a connection cannot pause other connections", "client|pause client|unblock client|unpause"),
    (
        "a node does not see all writes, so it cannot invalidate a client's cache",
        "client|caching client|getredir client|tracking client|trackinginfo",
    ),
    ("each command has a reply", "client|reply"),
    (
        "settings are in gramme.toml, and statistics last until a restart",
        "config|resetstat config|rewrite config|set",
    ),
    ("use COMMAND GETKEYS", "command|getkeysandflags"),
    (
        "use the metrics at /metrics",
        "latency|doctor latency|graph memory|doctor memory|malloc-stats memory|purge memory|stats",
    ),
    ("there is no Lua debugger", "script|debug"),
];

/// The number of calls of each unsupported or unknown command.
#[derive(Default)]
pub struct UnsupportedCounts(Mutex<BTreeMap<String, u64>>);

impl UnsupportedCounts {
    /// Counts a call. Returns the name under which it was counted, and whether it was the first such call.
    ///
    /// Unless `is_known` is set, a client chose the name. Such names must not be able to break the format of
    /// the metrics or to create any number of time series.
    pub fn record(&self, name: &str, is_known: bool) -> (String, bool) {
        let mut counts = self.lock();
        let is_plain = (1..=MAX_COUNTED_NAME_BYTES).contains(&name.len())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-|".contains(&byte));
        let is_separate =
            is_known || is_plain && (counts.len() < MAX_COUNTED_NAMES || counts.contains_key(name));
        let name = if is_separate { name } else { "other" };
        let count = counts.entry(name.to_owned()).or_default();
        *count += 1;
        (name.to_owned(), *count == 1)
    }

    /// Returns the space-separated fields of the `INFO` section.
    pub fn info_fields(&self) -> String {
        let counts = self.lock();
        let total = format!("total_unsupported_commands:{}", counts.values().sum::<u64>());
        counts
            .iter()
            .fold(total, |fields, (name, calls)| format!("{fields} unsupported_{name}:calls={calls}"))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, u64>> {
        self.0.lock()
    }
}

/// Counts a call of an unsupported command, and returns its error. `name` may include a subcommand or an option
/// after a `|`.
pub fn unsupported(session: &(impl Caller + ?Sized), name: &str, reason: &str) -> Reply {
    session.count_unsupported(name, true);
    coded(
        UNSUPPORTED_CODE,
        format_args!("'{name}' is not supported by Gramme: {reason} (docs/redis-clients.md)"),
    )
}

/// Returns `true` if `reply` is an error that [`unsupported`] has returned.
pub fn is_unsupported(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(text) if text.starts_with(UNSUPPORTED_CODE))
}

/// Counts a call and returns its error if `name` is a command or `command|subcommand` that only Redis has.
pub fn known_unsupported(session: &(impl Caller + ?Sized), name: &str) -> Option<Reply> {
    let mut all = UNSUPPORTED_COMMANDS.iter().chain(UNSUPPORTED_SUBCOMMANDS);
    let (reason, _) = all.find(|(_, names)| names.split(' ').any(|known| known == name))?;
    Some(unsupported(session, name, reason))
}

/// Counts a call of an unknown or unsupported command, and returns its error.
pub fn unknown_command(session: &(impl Caller + ?Sized), words: &[Bytes]) -> Reply {
    let original = escape_truncated(&words[0]).to_string();
    let name = original.to_ascii_lowercase();
    if let Some(reply) = known_unsupported(session, &name) {
        return reply;
    }
    session.count_unsupported(&name, false);
    // Clients recognize this error by its text.
    let first: String =
        words[1..].iter().take(8).map(|word| format!("'{}' ", escape_truncated(word))).collect();
    error(format_args!("unknown command '{original}', with args beginning with: {first}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counted_names_are_bounded_and_plain() {
        let counts = UnsupportedCounts::default();
        assert_eq!(counts.record("a\"b", false), ("other".to_owned(), true));
        for number in 0..1_000 {
            counts.record(&format!("c{number}"), false);
        }
        assert_eq!(counts.lock().len(), MAX_COUNTED_NAMES);
        assert_eq!(counts.record("c0", false), ("c0".to_owned(), false));
        assert_eq!(counts.record("eval", true), ("eval".to_owned(), true));
    }
}
