//! Decides from the state of a server whether a copy is complete.
//!
//! A scan succeeds on a replica that has no data yet, and a write succeeds on a server that evicts the key a moment
//! later. A migration therefore reads `INFO` from both servers before and after the copy. Anything that could have left
//! a key out is a *doubt*. A field that a server lacks causes none, because Redis, Valkey, Kvrocks and Gramme each report
//! other fields.

use std::time::Instant;

/// The time without contact after which a replica is stale, in seconds. A primary sends a ping every 10 seconds by
/// default, but its replica reports a broken link only after a minute.
const MAX_REPLICA_SILENCE_SECONDS: u64 = 20;
/// The commands that remove the keys of a whole database.
const FLUSHES: &str = "flushall flushdb swapdb";
/// The commands that delete keys. A replica also receives them when a key expires.
const DELETES: &str = "del unlink";
/// The other commands that change a key of a type that can be copied.
const WRITES: &str = "append bitfield bitop copy decr decrby delex delifeq expire expireat geoadd geosearchstore getdel \
    getex getset hdel hexpire hexpireat hgetdel hgetex hpersist hpexpire hpexpireat \
    hincrby hincrbyfloat hmset hset hsetex hsetnx incr incrby incrbyfloat move mset msetex \
    msetnx persist pexpire pexpireat pfadd pfmerge psetex rename renamenx restore sadd sdiffstore set setbit setex setnx \
    setrange sinterstore smove spop srem sunionstore zadd zdiffstore zincrby zinterstore zmpop zpopmax zpopmin \
    bzmpop bzpopmax bzpopmin zrangestore zrem zremrangebylex zremrangebyrank zremrangebyscore zunionstore";

/// The part that a server has in a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Source,
    /// A source that may receive writes during the copy.
    LiveSource,
    Destination,
}

/// A database that `INFO` lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Database {
    pub(crate) number: u32,
    /// The approximate number of keys.
    pub(crate) keys: u64,
    /// The number of keys that a scan must find, because they do not expire. It is 0 if the counts are estimates.
    pub(crate) permanent_keys: u64,
}

/// The reply of one process to `INFO`.
pub(crate) struct State {
    info: String,
    received_at: Instant,
}

impl State {
    pub(crate) fn new(info: String) -> Self {
        Self { info, received_at: Instant::now() }
    }

    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        self.info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
    }

    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        self.field(name)?.parse().ok()
    }

    pub(crate) fn is_gramme(&self) -> bool {
        self.field("gramme_version").is_some()
    }

    fn is_replica(&self) -> bool {
        self.field("master_link_status").is_some()
    }

    /// Returns the databases that may contain keys.
    pub(crate) fn databases(&self) -> Vec<Database> {
        let is_exact = !self.is_gramme() && self.field("kvrocks_version").is_none();
        let parse = |line: &str| {
            let (number, counts) = line.strip_prefix("db")?.split_once(':')?;
            let keys = count(counts, "keys")?;
            let expires = count(counts, "expires").filter(|_| is_exact).unwrap_or(keys);
            Some(Database {
                number: number.parse().ok()?,
                keys,
                permanent_keys: keys.saturating_sub(expires),
            })
        };
        let listed: Vec<Database> = self.info.lines().filter_map(parse).collect();
        if !self.is_gramme() {
            return listed;
        }
        // Gramme's counts are estimates, so a database without one may still have keys.
        let find = |number: u32| {
            let found = listed.iter().find(|database| database.number == number);
            found.copied().unwrap_or(Database { number, keys: 0, permanent_keys: 0 })
        };
        (0..gramme_api::REDIS_DATABASES.len() as u32).map(find).collect()
    }

    /// Returns the reason that the server is unfit for `role` in this state, if there is one.
    pub(crate) fn doubt(&self, role: Role) -> Option<&'static str> {
        let is_positive = |name: &str| self.number(name).is_some_and(|value| value > 0);
        if is_positive("loading") || is_positive("async_loading") {
            return Some("it is loading its data; wait until it has finished");
        }
        if role == Role::Destination {
            return self.is_replica().then_some("it is a replica; use its primary");
        }
        let is_silent = self.number("master_last_io_seconds_ago") > Some(MAX_REPLICA_SILENCE_SECONDS);
        let is_link_down = self.field("master_link_status").is_some_and(|status| status != "up");
        if is_link_down || is_silent || is_positive("master_sync_in_progress") {
            Some("it is a replica that is not synchronized; wait until it is, or use its primary")
        } else if is_positive("members_down") || is_positive("hints_pending") {
            Some(
                "some writes may not have reached their owners; wait until all nodes are up and have no hints",
            )
        } else if !self.info.contains("# Keyspace") {
            Some("it does not list its databases, as a proxy might; use the server's own address")
        } else {
            None
        }
    }

    /// Returns the reason that keys may have been missed or lost since the state `before`, if there is one.
    /// `requested_at` is a time before this state was requested.
    pub(crate) fn doubt_since(
        &self,
        before: &Self,
        role: Role,
        requested_at: Instant,
    ) -> Option<&'static str> {
        let has_changed = |name: &str| self.field(name) != before.field(name);
        // Kvrocks has no `run_id`. Uptimes are rounded to seconds.
        let seconds = requested_at.saturating_duration_since(before.received_at).as_secs();
        let has_restarted = has_changed("run_id")
            || has_changed("process_id")
            || self.number("uptime_in_seconds").is_some_and(|uptime| uptime.saturating_add(1) < seconds);
        // A node of Gramme loses only its counters.
        if has_restarted && !self.is_gramme() {
            return Some("it restarted during the copy");
        }
        let calls_before = |name: &str| if has_restarted { 0 } else { before.calls(name) };
        let has_run = |commands: &str| commands.split(' ').any(|name| self.calls(name) != calls_before(name));
        let has_written =
            has_run(WRITES) || (!self.is_replica() && has_run(DELETES)) || has_changed("database_writes");
        // A primary also gets a new ID when its first replica connects.
        if has_changed("role") || (self.is_replica() && has_changed("master_replid")) {
            Some("it failed over or got another primary during the copy")
        } else if has_run(FLUSHES) {
            Some("a database was flushed or swapped during the copy")
        } else if has_changed("evicted_keys") {
            Some("it evicted keys during the copy; raise its maxmemory")
        } else if role == Role::Source && has_restarted {
            Some(
                "a node restarted during the copy, and may have received writes; accept them with --allow-writes",
            )
        } else if role == Role::Source && has_written {
            Some("it received writes during the copy; stop them, or accept them with --allow-writes")
        } else {
            self.doubt(role)
        }
    }

    /// Returns the number of times that the server has run a command.
    fn calls(&self, command: &str) -> u64 {
        self.field(&format!("cmdstat_{command}")).and_then(|counts| count(counts, "calls")).unwrap_or(0)
    }
}

/// Returns one number of a list such as `keys=5,expires=1`.
fn count(counts: &str, name: &str) -> Option<u64> {
    counts.split(',').find_map(|part| part.strip_prefix(name)?.strip_prefix('='))?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn state(fields: &str) -> State {
        State::new(format!("# Keyspace\r\n{}\r\n", fields.replace(' ', "\r\n")))
    }

    /// Checks that a doubt contains `expected`, or that there is none if `expected` is empty.
    #[track_caller]
    fn assert_doubt(doubt: Option<&str>, expected: &str) {
        assert!(
            doubt.map_or(expected.is_empty(), |doubt| !expected.is_empty() && doubt.contains(expected)),
            "{doubt:?}"
        );
    }

    #[test]
    fn keyspace_lists_databases() {
        let counts = |fields: &str| -> Vec<_> {
            state(fields)
                .databases()
                .iter()
                .map(|found| (found.number, found.keys, found.permanent_keys))
                .collect()
        };
        assert_eq!(
            counts("dbfilename:x db0:keys=5,expires=1 db20:keys=7,expires=0"),
            [(0, 5, 4), (20, 7, 7)]
        );
        assert_eq!(counts("kvrocks_version:2 db0:keys=5,expires=1"), [(0, 5, 0)]);
        assert_eq!(counts("gramme_version:1 db1:keys=5,expires=1")[..3], [(0, 0, 0), (1, 5, 0), (2, 0, 0)]);
    }

    #[test]
    fn source_must_have_all_data() {
        for (fields, expected) in [
            ("role:master loading:0", ""),
            ("master_link_status:up master_last_io_seconds_ago:10 master_sync_in_progress:0", ""),
            ("gramme_version:1 members_down:0 hints_pending:0", ""),
            ("loading:1", "loading"),
            ("async_loading:1", "loading"),
            ("master_link_status:down master_last_io_seconds_ago:-1", "not synchronized"),
            ("master_link_status:up master_last_io_seconds_ago:45", "not synchronized"),
            ("master_link_status:up master_sync_in_progress:1", "not synchronized"),
            ("gramme_version:1 members_down:1", "owners"),
            ("gramme_version:1 hints_pending:1", "owners"),
        ] {
            assert_doubt(state(fields).doubt(Role::Source), expected);
        }
        assert_doubt(State::new(String::new()).doubt(Role::Source), "proxy");
        assert_doubt(state("gramme_version:1 members_down:1").doubt(Role::Destination), "");
    }

    #[test]
    fn events_during_copy_cause_doubt() {
        for (both, before, after, of_source, of_destination) in [
            ("run_id:a", "cmdstat_get:calls=1", "cmdstat_get:calls=9", "", ""),
            ("", "run_id:a", "run_id:b", "restarted", "restarted"),
            ("", "uptime_in_seconds:500", "uptime_in_seconds:50", "restarted", "restarted"),
            ("gramme_version:1", "run_id:a cmdstat_set:calls=1", "run_id:b", "writes", ""),
            ("gramme_version:1 cmdstat_set:calls=1", "run_id:a", "run_id:b", "writes", ""),
            ("", "role:slave", "role:master", "failed over", "failed over"),
            ("", "master_replid:a", "master_replid:b", "", ""),
            ("master_link_status:up", "master_replid:a", "master_replid:b", "failed over", "failed over"),
            ("", "", "cmdstat_flushdb:calls=1,usec=2", "flushed", "flushed"),
            ("", "evicted_keys:1", "evicted_keys:2", "evicted", "evicted"),
            ("", "cmdstat_set:calls=1", "cmdstat_set:calls=2", "writes", ""),
            ("", "", "cmdstat_del:calls=1", "writes", ""),
            ("master_link_status:up", "", "cmdstat_del:calls=1", "", "replica"),
            ("", "", "cmdstat_eval:calls=1", "", ""),
            ("gramme_version:1", "database_writes:1", "database_writes:2", "writes", ""),
        ] {
            let [before, after] = [before, after].map(|own| state(&format!("{both} {own}")));
            let requested_at = before.received_at + Duration::from_secs(60);
            assert_doubt(after.doubt_since(&before, Role::Source, requested_at), of_source);
            assert_doubt(after.doubt_since(&before, Role::Destination, requested_at), of_destination);
        }
    }
}
