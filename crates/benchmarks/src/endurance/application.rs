//! The application whose requests make up the load, and its knowledge of what the cluster has acknowledged.
//!
//! Most keys have one writer, which therefore knows the only valid replies: the last acknowledged value, and the value of any
//! write whose outcome is unknown. Counters and locks are shared, so that clients contend for them.
//!
//! With two sites, each client belongs to one, and its replies must include only the writes of that site.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use gramme_testkit::http::{HttpResponse, JSON};
use gramme_testkit::redis::Frame;
use parking_lot::Mutex;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{SeedableRng, random_bool, random_range};
use serde::Deserialize;

use super::connections::{Connections, Deployment, Failure, require, retry};
use super::sites::ROUND_TRIP;

/// The size of the random part of a profile. Profiles make up most of the data.
pub(super) const PROFILE_BYTES: usize = 4_000;
/// The number of different values of the profiles' field `plan`.
pub(super) const PLANS: usize = 1_000;
/// The number of members of each client's hash, and of its sorted set.
const COLLECTION_MEMBERS: usize = 5_000;
/// The number of members that one command adds while a collection is first filled.
const MEMBERS_PER_COMMAND: usize = 500;
const ORDERS: usize = 500;
const ORDERS_PER_CUSTOMER: usize = 10;
/// The number of messages that a chat keeps.
const CHAT_MESSAGES: u64 = 200;
const SESSIONS: usize = 64;
const COUNTERS: usize = 64;
const LOCKS: usize = 2 * super::CLIENTS;
const LEASE: Duration = Duration::from_secs(10);
const DAY: Duration = Duration::from_secs(86_400);
/// The precision of expiry times, generously.
const EXPIRY_SLACK: Duration = Duration::from_millis(100);
/// The time for which a client remembers its writes, in case its site is destroyed.
pub(super) const JOURNAL_TIME: Duration = Duration::from_secs(60);
const RATE_WINDOW_SECONDS: u64 = 10;
const RATE_LIMITER: &str = "local count = redis.call('INCR', KEYS[1]) \
    if count == 1 then redis.call('EXPIRE', KEYS[1], 60) end return count";

type Operation = fn(&mut Client<'_>) -> Result<(), Failure>;

const LOCK: &str = "lock";
/// The operations with their names, and their shares of the load in percent.
const MIX: [(&str, Operation, u32); 15] = [
    ("session", |client| client.use_session(), 24),
    ("logout", |client| client.log_out(), 1),
    ("profile read", |client| client.read(Table::Profiles, client.pick(Table::Profiles)).map(drop), 15),
    ("profile write", |client| client.write_and_read(Table::Profiles, client.pick(Table::Profiles)), 8),
    ("counter", |client| client.increment(), 12),
    ("rate limit", |client| client.limit_rate(), 10),
    (LOCK, |client| client.use_lock(), 6),
    ("hash", |client| client.update(Table::Hash), 2),
    ("sorted set", |client| client.update(Table::SortedSet), 2),
    ("order read", |client| client.read(Table::Orders, client.pick(Table::Orders)).map(drop), 3),
    ("order write", |client| client.write_and_read(Table::Orders, client.pick(Table::Orders)), 4),
    ("index query", |client| client.query_orders(), 2),
    ("chat write", |client| client.append_message(), 3),
    ("range query", |client| client.read_messages(random_bool(0.5), 20), 3),
    ("publish", |client| client.publish(), 5),
];

/// The state that all clients share.
pub(super) struct Application {
    pub(super) sites: Vec<Site>,
    /// The service times of each operation in [`MIX`].
    waits: Mutex<BTreeMap<&'static str, Waits>>,
    /// The number of profiles of each client.
    pub(super) profiles: usize,
    counters: [Counter; COUNTERS],
    /// The lease of each lock's holder.
    locks: [Mutex<Option<Lease>>; LOCKS],
}

pub(super) struct Site {
    pub(super) deployment: Deployment,
    /// Whether the site's nodes and clients are running.
    pub(super) is_running: AtomicBool,
    /// Whether clients may rely on each single node.
    pub(super) has_all_nodes: AtomicBool,
}

#[derive(Default)]
struct Waits {
    operations: u64,
    /// The number of operations that took as long as a round trip between the sites.
    slow: u64,
}

/// The bounds of a counter's value.
#[derive(Default)]
struct Counter {
    /// The number of increments that each site has acknowledged.
    acknowledged: [AtomicI64; 2],
    /// The results of each site's increments, which must differ if there are two sites.
    replies: [Mutex<BTreeSet<i64>>; 2],
    /// The number of increments that were sent and not rejected.
    possible: AtomicI64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Lease {
    lock: usize,
    token: u64,
    /// The earliest time at which the lease can end.
    until: SystemTime,
}

impl Application {
    pub(super) fn new(profiles: usize, sites: u8) -> Self {
        let counters = std::array::from_fn(|_| Counter::default());
        let locks = std::array::from_fn(|_| Mutex::default());
        let sites = (0..sites)
            .map(|_| Site {
                deployment: Deployment::default(),
                is_running: AtomicBool::new(true),
                has_all_nodes: AtomicBool::new(true),
            })
            .collect();
        Self { sites, waits: Mutex::default(), profiles, counters, locks }
    }

    pub(super) const fn has_two_sites(&self) -> bool {
        self.sites.len() == 2
    }

    /// Returns the index of the site of a client, subscriber or watcher.
    pub(super) const fn site_of(&self, number: usize) -> usize {
        number % self.sites.len()
    }

    fn connect(&self, number: usize) -> Connections<'_> {
        Connections::new(&self.sites[self.site_of(number)].deployment)
    }

    pub(super) fn written_bytes(&self) -> u64 {
        self.sites.iter().map(|site| site.deployment.written_bytes.load(Ordering::Relaxed)).sum()
    }

    /// Checks that no kind of operation has waited for the other site since the last call. A busy machine also delays a few.
    pub(super) fn check_waits(&self) -> anyhow::Result<()> {
        let waits = std::mem::take(&mut *self.waits.lock());
        let waited = waits.iter().filter(|(_, waits)| waits.slow > waits.operations / 20);
        let waited: Vec<_> = waited
            .map(|(name, Waits { operations, slow })| format!("{name} ({slow} of {operations})"))
            .collect();
        anyhow::ensure!(waited.is_empty(), "operations took as long as a round trip: {}", waited.join(", "));
        Ok(())
    }

    /// Returns all counters, which must include the acknowledged increments of all sites.
    pub(super) fn read_counters(&self, connections: &mut Connections<'_>) -> Result<Vec<i64>, Failure> {
        let mut values = Vec::new();
        for (number, counter) in self.counters.iter().enumerate() {
            let reply = retry(|| connections.redis(&["GET", &format!("counter:{number}")]))?;
            let value = String::from_utf8_lossy(&reply.strings().concat()).parse().unwrap_or(0);
            let acknowledged = counter.acknowledged.iter().map(|count| count.load(Ordering::SeqCst)).sum();
            self.check_counter(number, acknowledged, Some(value))?;
            values.push(value);
        }
        Ok(values)
    }

    /// Lets a site repeat the results of increments, because it has lost some.
    pub(super) fn forget_replies(&self, site: usize) {
        for counter in &self.counters {
            counter.replies[site].lock().clear();
        }
    }

    /// Checks a value of a counter, which was requested after `before` increments had been acknowledged.
    fn check_counter(&self, counter: usize, before: i64, value: Option<i64>) -> Result<(), Failure> {
        let valid = before..=self.counters[counter].possible.load(Ordering::SeqCst);
        require!(
            value.is_some_and(|value| valid.contains(&value)),
            "counter {counter} is {value:?}, not in {valid:?}"
        );
        Ok(())
    }
}

/// A set of keys or members of one client, each of which holds a version.
#[derive(Clone, Copy, Debug)]
enum Table {
    /// Redis strings that contain JSON.
    Profiles,
    Hash,
    SortedSet,
    /// Indexed JSON in a bucket with siblings.
    Orders,
}

const TABLES: [Table; 4] = [Table::Profiles, Table::Hash, Table::SortedSet, Table::Orders];

/// The versions that the entries of a table may have. Version 0 is an absent entry.
struct Versions {
    acknowledged: Vec<u32>,
    /// The writes with an unknown outcome. They stay valid, because a write that a client gave up on can start late.
    unknown: BTreeMap<usize, Vec<u32>>,
    /// The entries that were written since they were last verified. The initial data does not count.
    changed: BTreeSet<usize>,
}

struct Session {
    key: String,
    /// The time before which the session must exist, and the time after which it must not.
    end: Range<SystemTime>,
}

/// The messages of a client's key group.
#[derive(Default)]
struct Chat {
    messages: Range<u64>,
    /// The messages for which a put or delete has failed.
    unknown: BTreeSet<u64>,
}

/// The counts that the rate limiter may have reached in one window.
#[derive(Default)]
struct RateWindow {
    number: u64,
    acknowledged: i64,
    possible: i64,
}

/// A sequence of messages that were all published successfully on one connection.
#[derive(Default)]
struct Publisher {
    connection: u64,
    stream: u64,
    sequence: u64,
}

#[derive(Deserialize)]
pub(super) struct Page {
    pub(super) items: Vec<Item>,
    pub(super) next: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Item {
    key: String,
}

/// An acknowledged write, which is lost if its site is destroyed soon afterward.
enum Written {
    Entry { table: Table, entry: usize, previous: u32 },
    Session { slot: usize },
    Message(u64),
    Increment { counter: usize },
}

/// One instance of the application.
pub(super) struct Client<'a> {
    application: &'a Application,
    connections: Connections<'a>,
    /// With two sites, the connections to each of the two nodes of the client's site.
    site_nodes: [Connections<'a>; 2],
    id: usize,
    tables: [Versions; TABLES.len()],
    last_version: u32,
    sessions: [Option<Session>; SESSIONS],
    chat: Chat,
    rate_window: RateWindow,
    /// The SHA-1 digest of the rate limiter.
    script: String,
    lease: Option<Lease>,
    publisher: Publisher,
    journal: VecDeque<(Instant, Written)>,
}

impl<'a> Client<'a> {
    pub(super) fn new(application: &'a Application, id: usize) -> Self {
        let versions = |count| Versions {
            acknowledged: vec![0; count],
            unknown: BTreeMap::new(),
            changed: BTreeSet::new(),
        };
        let deployment = &application.sites[application.site_of(id)].deployment;
        Self {
            application,
            connections: application.connect(id),
            site_nodes: [0, 1].map(|node| Connections::to_node(deployment, node)),
            id,
            tables: [application.profiles, COLLECTION_MEMBERS, COLLECTION_MEMBERS, ORDERS].map(versions),
            last_version: 0,
            sessions: [const { None }; SESSIONS],
            chat: Chat::default(),
            rate_window: RateWindow::default(),
            script: String::new(),
            lease: None,
            publisher: Publisher::default(),
            journal: VecDeque::new(),
        }
    }

    /// Writes the client's initial data.
    pub(super) fn fill(&mut self) -> Result<(), Failure> {
        let digest = self.connections.redis(&["SCRIPT", "LOAD", RATE_LIMITER])?.strings().concat();
        self.script = String::from_utf8_lossy(&digest).into_owned();
        for table in [Table::Profiles, Table::Orders] {
            (0..self.len(table)).try_for_each(|entry| retry(|| self.write(table, entry)))?;
            self.tables[table as usize].changed.clear();
        }
        for first in (0..COLLECTION_MEMBERS).step_by(MEMBERS_PER_COMMAND) {
            let members: Vec<_> = (first..first + MEMBERS_PER_COMMAND).map(member).collect();
            let hash = self.key(Table::Hash, 0);
            let sorted_set = self.key(Table::SortedSet, 0);
            let fields = members.iter().flat_map(|member| [member, "1"]);
            let command = Vec::from_iter(["HSET", &hash].into_iter().chain(fields));
            retry(|| self.connections.redis(&command))?;
            let scores = members.iter().flat_map(|member| ["1", member]);
            let command = Vec::from_iter(["ZADD", &sorted_set].into_iter().chain(scores));
            retry(|| self.connections.redis(&command))?;
        }
        for table in [Table::Hash, Table::SortedSet] {
            self.tables[table as usize].acknowledged.fill(1);
        }
        (0..CHAT_MESSAGES).try_for_each(|_| retry(|| self.append_message()))
    }

    /// Overwrites all of the client's profiles.
    pub(super) fn overwrite(&mut self) -> Result<(), Failure> {
        (0..self.len(Table::Profiles)).try_for_each(|entry| retry(|| self.write(Table::Profiles, entry)))
    }

    /// Runs a random operation. With two sites, locks are left to [`Self::step_locks`].
    pub(super) fn step(&mut self) -> Result<(), Failure> {
        self.connections.follow_deployment();
        let has_two_sites = self.application.has_two_sites();
        let (name, operation, _) = MIX
            .choose_weighted(
                &mut rand::rng(),
                |(name, _, share)| if has_two_sites && *name == LOCK { 0 } else { *share },
            )
            .expect("the shares are valid");
        let started_at = Instant::now();
        let result = operation(self);
        let mut all = self.application.waits.lock();
        let waits = all.entry(name).or_default();
        waits.operations += 1;
        waits.slow += u64::from(started_at.elapsed() >= ROUND_TRIP);
        result
    }

    pub(super) fn step_locks(&mut self) -> Result<(), Failure> {
        self.connections.follow_deployment();
        // Subscribers would time out while the other clients are paused.
        self.publish()?;
        self.use_lock()
    }

    fn remember(&mut self, written: Written) {
        while self.journal.pop_front_if(|(at, _)| at.elapsed() > JOURNAL_TIME).is_some() {}
        self.journal.push_back((Instant::now(), written));
    }

    /// Treats the outcome of the writes since `time` as unknown, if the client belongs to `site`.
    pub(super) fn lose_writes(&mut self, site: usize, time: Instant) {
        if self.application.site_of(self.id) != site {
            return;
        }
        self.rate_window.acknowledged = 0;
        for (_, written) in self.journal.drain(..).filter(|(at, _)| *at >= time) {
            match written {
                Written::Entry { table, entry, previous } => {
                    self.tables[table as usize].unknown.entry(entry).or_default().push(previous);
                }
                Written::Session { slot } => self.sessions[slot] = None,
                Written::Message(message) => drop(self.chat.unknown.insert(message)),
                Written::Increment { counter } => {
                    self.application.counters[counter].acknowledged[site].fetch_sub(1, Ordering::SeqCst);
                }
            }
        }
    }

    /// Reads everything that the client has written, at the other site if there is one.
    pub(super) fn verify(&mut self) -> Result<(), Failure> {
        self.connections = self.application.connect(self.id + 1);
        for versions in &mut self.tables {
            versions.changed.extend(0..versions.acknowledged.len());
        }
        self.read_changes()?;
        self.application.read_counters(&mut self.connections)?;
        self.verify_locks()
    }

    /// Reads what the client has written since the last call, at the other site.
    pub(super) fn verify_changes(&mut self) -> Result<(), Failure> {
        let own = std::mem::replace(&mut self.connections, self.application.connect(self.id + 1));
        let result = self.read_changes();
        self.connections = own;
        result
    }

    fn read_changes(&mut self) -> Result<(), Failure> {
        for table in TABLES {
            for entry in std::mem::take(&mut self.tables[table as usize].changed) {
                retry(|| self.read(table, entry))?;
            }
        }
        (0..SESSIONS).try_for_each(|slot| retry(|| self.read_session(slot)))?;
        retry(|| self.read_messages(false, 1_000))
    }

    /// Checks that locks are still granted. Mutual exclusion alone also holds if they are not.
    fn verify_locks(&mut self) -> Result<(), Failure> {
        if self.lease.is_some() {
            retry(|| self.use_lock())?;
        }
        // There are twice as many locks as clients, so about every second attempt succeeds.
        for _ in 0..LOCKS {
            retry(|| self.use_lock())?;
            if self.lease.is_some() {
                return Ok(());
            }
        }
        Err(Failure::Wrong(format!("none of {LOCKS} requests for a lock was granted")))
    }

    fn len(&self, table: Table) -> usize {
        self.tables[table as usize].acknowledged.len()
    }

    fn pick(&self, table: Table) -> usize {
        random_range(0..self.len(table))
    }

    /// Returns the Redis key or the URL path of an entry.
    fn key(&self, table: Table, entry: usize) -> String {
        match table {
            Table::Profiles => format!("profile:{}:{entry}", self.id),
            Table::Hash => format!("inventory:{}", self.id),
            Table::SortedSet => format!("leaderboard:{}", self.id),
            Table::Orders => format!("/buckets/orders/keys/{}-{entry}", self.id),
        }
    }

    fn profile(&self, entry: usize, version: u32) -> String {
        let seed = (self.id as u64) << 56 | (entry as u64) << 32 | u64::from(version);
        let data = Alphanumeric.sample_string(&mut StdRng::seed_from_u64(seed), PROFILE_BYTES);
        format!(r#"{{"version":{version},"plan":{},"data":"{data}"}}"#, entry % PLANS)
    }

    fn customer(&self, entry: usize) -> String {
        format!("{}-{}", self.id, entry / ORDERS_PER_CUSTOMER)
    }

    /// Reads an entry and checks its version. Returns the context of an order.
    fn read(&mut self, table: Table, entry: usize) -> Result<Option<String>, Failure> {
        let key = self.key(table, entry);
        let mut context = None;
        let mut text = |words: &[&str]| {
            let reply = self.connections.redis(words)?;
            Ok::<_, Failure>(String::from_utf8_lossy(&reply.strings().concat()).into_owned())
        };
        let found = match table {
            Table::Profiles => {
                let value = text(&["GET", &key])?;
                let found = versions_in(&value);
                let is_intact = found.iter().all(|version| value == self.profile(entry, *version));
                require!(is_intact, "{key} is damaged: {value:.100}");
                found
            }
            Table::Hash => text(&["HGET", &key, &member(entry)])?.parse().into_iter().collect(),
            Table::SortedSet => text(&["ZSCORE", &key, &member(entry)])?.parse().into_iter().collect(),
            Table::Orders => {
                let response =
                    self.connections.http("GET", &key, &[("accept", "multipart/mixed, */*")], "")?;
                context = response.header("x-gramme-context").map(str::to_owned);
                versions_in(&String::from_utf8_lossy(&response.body))
            }
        };
        let versions = &self.tables[table as usize];
        let acknowledged = versions.acknowledged[entry];
        let unknown = versions.unknown.get(&entry);
        let is_valid =
            |version: &u32| *version == acknowledged || unknown.is_some_and(|all| all.contains(version));
        require!(
            if found.is_empty() { is_valid(&0) } else { found.iter().all(is_valid) },
            "entry {entry} of {key} has the versions {found:?}, but {acknowledged} was acknowledged (unknown: {unknown:?})"
        );
        Ok(context)
    }

    /// Writes a new version of an entry. A quarter of the writes to a collection remove the member.
    fn write(&mut self, table: Table, entry: usize) -> Result<(), Failure> {
        self.last_version += 1;
        let is_removal = matches!(table, Table::Hash | Table::SortedSet) && random_bool(0.25);
        let key = self.key(table, entry);
        let version = if is_removal { 0 } else { self.last_version };
        let result = match (table, version) {
            (Table::Profiles, _) => {
                self.connections.redis(&["SET", &key, &self.profile(entry, version)]).map(drop)
            }
            (Table::Hash, 0) => self.connections.redis(&["HDEL", &key, &member(entry)]).map(drop),
            (Table::Hash, _) => {
                self.connections.redis(&["HSET", &key, &member(entry), &version.to_string()]).map(drop)
            }
            (Table::SortedSet, 0) => self.connections.redis(&["ZREM", &key, &member(entry)]).map(drop),
            (Table::SortedSet, _) => {
                self.connections.redis(&["ZADD", &key, &version.to_string(), &member(entry)]).map(drop)
            }
            (Table::Orders, _) => {
                let context = self.read(table, entry)?;
                let headers = JSON
                    .iter()
                    .copied()
                    .chain(context.as_deref().map(|context| ("x-gramme-context", context)));
                let customer = self.customer(entry);
                let status = status(version);
                let order = format!(r#"{{"version":{version},"customer":"{customer}","status":"{status}"}}"#);
                self.connections.http("PUT", &key, &Vec::from_iter(headers), &order).map(drop)
            }
        };
        let versions = &mut self.tables[table as usize];
        versions.changed.insert(entry);
        match &result {
            Ok(()) => {
                let previous = std::mem::replace(&mut versions.acknowledged[entry], version);
                self.remember(Written::Entry { table, entry, previous });
            }
            Err(failure) if failure.may_be_stored() => {
                versions.unknown.entry(entry).or_default().push(version);
            }
            Err(_) => {}
        }
        result
    }

    /// Writes an entry. With two sites, often reads it at once through either node of the site, as after a failover.
    fn write_and_read(&mut self, table: Table, entry: usize) -> Result<(), Failure> {
        self.write(table, entry)?;
        let site = &self.application.sites[self.application.site_of(self.id)];
        if !self.application.has_two_sites() || !site.has_all_nodes.load(Ordering::SeqCst) || random_bool(0.5)
        {
            return Ok(());
        }
        let node = random_range(0..self.site_nodes.len());
        self.site_nodes[node].follow_deployment();
        std::mem::swap(&mut self.connections, &mut self.site_nodes[node]);
        let result = self.read(table, entry);
        std::mem::swap(&mut self.connections, &mut self.site_nodes[node]);
        result.map(drop)
    }

    fn update(&mut self, table: Table) -> Result<(), Failure> {
        let entry = self.pick(table);
        self.read(table, entry)?;
        self.write_and_read(table, entry)
    }

    /// Finds a customer's open orders with the secondary index.
    fn query_orders(&mut self) -> Result<(), Failure> {
        let first = self.pick(Table::Orders) / ORDERS_PER_CUSTOMER * ORDERS_PER_CUSTOMER;
        let path = format!("/buckets/orders/indexes/by-status/keys?eq={}&eq=open", self.customer(first));
        let Page { items, next } = parse(&self.connections.http("GET", &path, &[], "")?)?;
        let orders = &self.tables[Table::Orders as usize];
        for entry in (first..first + ORDERS_PER_CUSTOMER).filter(|entry| !orders.unknown.contains_key(entry))
        {
            let is_listed = items.iter().any(|item| item.key == format!("{}-{entry}", self.id));
            let is_open = status(orders.acknowledged[entry]) == "open";
            require!(
                is_listed == is_open || is_open && next.is_some(),
                "{path} is wrong about order {entry}"
            );
        }
        Ok(())
    }

    /// Logs in, or reads a session. A replaced session is left to expire, some of them after a jump of the clocks.
    fn use_session(&mut self) -> Result<(), Failure> {
        let slot = random_range(0..SESSIONS);
        if self.sessions[slot].is_some() && random_bool(0.8) {
            return self.read_session(slot);
        }
        self.sessions[slot] = None;
        let lifetime = match random_range(0..100) {
            0 => 3 * DAY,
            1 => 90 * DAY,
            _ => Duration::from_secs(random_range(5..60)),
        };
        let key = format!("session:{:032x}", rand::random::<u128>());
        let sent_at = SystemTime::now();
        self.connections.redis(&["SET", &key, &key.repeat(5), "EX", &lifetime.as_secs().to_string()])?;
        self.remember(Written::Session { slot });
        let end = sent_at + lifetime - EXPIRY_SLACK..SystemTime::now() + lifetime + EXPIRY_SLACK;
        self.sessions[slot] = Some(Session { key, end });
        Ok(())
    }

    fn log_out(&mut self) -> Result<(), Failure> {
        let slot = random_range(0..SESSIONS);
        let Some(Session { key, .. }) = self.sessions[slot].take() else { return self.use_session() };
        self.connections.redis(&["DEL", &key])?;
        self.remember(Written::Session { slot });
        self.sessions[slot] = Some(Session { key, end: SystemTime::UNIX_EPOCH..SystemTime::UNIX_EPOCH });
        Ok(())
    }

    fn read_session(&mut self, slot: usize) -> Result<(), Failure> {
        let Some(Session { key, end }) = &self.sessions[slot] else { return Ok(()) };
        let sent_at = SystemTime::now();
        match self.connections.redis(&["GET", key])? {
            Frame::Null(_) => require!(SystemTime::now() >= end.start, "{key} is missing before {end:?}"),
            value => {
                require!(sent_at <= end.end, "{key} exists at {sent_at:?}, after {end:?}");
                require!(value.strings() == [key.repeat(5).into_bytes()], "{key} is damaged: {value}");
            }
        }
        Ok(())
    }

    fn increment(&mut self) -> Result<(), Failure> {
        let number = random_range(0..COUNTERS);
        let counter = &self.application.counters[number];
        let site = self.application.site_of(self.id);
        let before = counter.acknowledged[site].load(Ordering::SeqCst);
        counter.possible.fetch_add(1, Ordering::SeqCst);
        let reply =
            self.connections.redis(&["INCR", &format!("counter:{number}")]).inspect_err(|failure| {
                counter.possible.fetch_sub(i64::from(!failure.may_be_stored()), Ordering::SeqCst);
            })?;
        counter.acknowledged[site].fetch_add(1, Ordering::SeqCst);
        self.remember(Written::Increment { counter: number });
        // With one site, the events include failovers, which are not atomic.
        if let Some(value) = reply.integer().filter(|_| self.application.has_two_sites()) {
            require!(
                counter.replies[site].lock().insert(value),
                "counter {number} has reached {value} twice at site {site}"
            );
        }
        self.application.check_counter(number, before + 1, reply.integer())
    }

    fn limit_rate(&mut self) -> Result<(), Failure> {
        let current = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / RATE_WINDOW_SECONDS;
        if self.rate_window.number != current() {
            self.rate_window = RateWindow { number: current(), ..RateWindow::default() };
        }
        let window = &mut self.rate_window;
        let connections = &mut self.connections;
        let key = format!("rate:{}:{}", self.id, window.number);
        let mut reply = connections.redis(&["EVALSHA", &self.script, "1", &key]);
        if reply.as_ref().is_ok_and(Frame::is_error) {
            reply = connections.redis(&["EVAL", RATE_LIMITER, "1", &key]);
        }
        window.possible += i64::from(reply.as_ref().err().is_none_or(Failure::may_be_stored));
        let count = reply?.integer();
        window.acknowledged += 1;
        let valid = window.acknowledged..=window.possible;
        // A jump of the clocks ends the window, and its key expires.
        let is_valid = count.is_some_and(|count| valid.contains(&count)) || current() != window.number;
        require!(is_valid, "{key} is {count:?}, not in {valid:?}");
        Ok(())
    }

    /// Releases the lock that the client holds, or else tries to acquire one.
    fn use_lock(&mut self) -> Result<(), Failure> {
        let holder = |lock: usize| self.application.locks[lock].lock();
        let is_valid = |lease: &Lease| SystemTime::now() < lease.until;
        if let Some(lease) = self.lease.take() {
            holder(lease.lock).take_if(|held| *held == lease);
            let reply = self.connections.redis(&[
                "DELIFEQ",
                &format!("lock:{}", lease.lock),
                &lease.token.to_string(),
            ])?;
            require!(reply.integer() == Some(1) || !is_valid(&lease), "{lease:?} has ended early: {reply}");
            return Ok(());
        }
        let until = SystemTime::now() + LEASE - EXPIRY_SLACK;
        let lease = Lease { lock: random_range(0..LOCKS), token: rand::random(), until };
        let key = format!("lock:{}", lease.lock);
        let token = lease.token.to_string();
        let ttl = LEASE.as_millis().to_string();
        let reply = self.connections.redis(&["SET", &key, &token, "NX", "PX", &ttl])?;
        let mut holder = holder(lease.lock);
        if !matches!(reply, Frame::Null(_)) && is_valid(&lease) {
            self.lease = Some(lease);
            let other = holder.replace(lease).filter(is_valid);
            require!(other.is_none(), "{lease:?} was granted during {other:?}");
        }
        Ok(())
    }

    /// Appends a message to the client's chat, and deletes the oldest one.
    fn append_message(&mut self) -> Result<(), Failure> {
        let Range { start, end } = self.chat.messages;
        self.chat.messages.end += 1;
        self.change_message("PUT", end)?;
        for oldest in start..self.chat.messages.end.saturating_sub(CHAT_MESSAGES) {
            self.change_message("DELETE", oldest)?;
            self.chat.messages.start += 1;
        }
        Ok(())
    }

    fn change_message(&mut self, method: &str, message: u64) -> Result<(), Failure> {
        let path = format!("/types/grouped/buckets/chats/keys/{}%2F{message:010}", self.id);
        let result = self.connections.http(method, &path, JSON, r#"{"text":"hello"}"#);
        self.remember(Written::Message(message));
        self.chat.unknown.extend(result.is_err().then_some(message));
        result.map(drop)
    }

    /// Reads the newest or the oldest messages of the client's chat.
    fn read_messages(&mut self, is_reversed: bool, limit: usize) -> Result<(), Failure> {
        let path = format!(
            "/types/grouped/buckets/chats/keys?prefix={}/&reverse={is_reversed}&limit={limit}",
            self.id
        );
        let Page { items, next } = parse(&self.connections.http("GET", &path, &[], "")?)?;
        let is_known = |message: &u64| !self.chat.unknown.contains(message);
        let number = |item: &Item| {
            item.key.split_once('/').and_then(|(_, number)| number.parse().ok()).unwrap_or(u64::MAX)
        };
        let found: Vec<u64> = items.iter().map(number).filter(is_known).collect();
        let mut expected: Vec<u64> = self.chat.messages.clone().filter(is_known).collect();
        if is_reversed {
            expected.reverse();
        }
        let is_valid = if next.is_some() { expected.starts_with(&found) } else { expected == found };
        require!(is_valid, "{path} returned {found:?} for the messages {:?}", self.chat.messages);
        Ok(())
    }

    fn publish(&mut self) -> Result<(), Failure> {
        let connection = self.connections.redis_id()?;
        // After a failure, the default value starts a new stream.
        let mut publisher = std::mem::take(&mut self.publisher);
        if publisher.connection != connection {
            publisher = Publisher { connection, stream: rand::random(), sequence: 0 };
        }
        publisher.sequence += 1;
        self.connections.redis(&[
            "PUBLISH",
            "events",
            &format!("{} {}", publisher.stream, publisher.sequence),
        ])?;
        self.publisher = publisher;
        Ok(())
    }
}

/// A client that checks that it receives each publisher's messages in order and without gaps, until it is disconnected.
pub(super) struct Subscriber<'a> {
    connections: Connections<'a>,
    /// The connection that has subscribed.
    connection: u64,
    /// The last sequence number of each stream on this connection.
    streams: BTreeMap<u64, u64>,
}

impl<'a> Subscriber<'a> {
    pub(super) fn new(application: &'a Application, number: usize) -> Self {
        Self { connections: application.connect(number), connection: 0, streams: BTreeMap::new() }
    }

    /// Waits for the next message.
    pub(super) fn step(&mut self) -> Result<(), Failure> {
        self.connections.follow_deployment();
        let connection = self.connections.redis_id()?;
        if self.connection != connection {
            self.connections.redis(&["SUBSCRIBE", "events"])?;
            self.connection = connection;
            self.streams = BTreeMap::new();
        }
        let message = self.connections.with_redis(gramme_testkit::redis::receive)?;
        let numbers: Vec<u64> = message.split(' ').filter_map(|number| number.parse().ok()).collect();
        let [stream, sequence] = numbers[..] else {
            return Err(Failure::Wrong(format!("a message is {message}")));
        };
        let last = self.streams.insert(stream, sequence);
        require!(
            last.is_none_or(|last| sequence == last + 1),
            "message {sequence} of a publisher follows {last:?}"
        );
        Ok(())
    }
}

/// A client that watches a counter, and checks that it neither misses an increment nor goes back.
pub(super) struct Watcher<'a> {
    application: &'a Application,
    connections: Connections<'a>,
    counter: usize,
    last: Option<Watched>,
}

struct Watched {
    value: i64,
    tag: String,
    context: String,
}

impl<'a> Watcher<'a> {
    pub(super) fn new(application: &'a Application, counter: usize) -> Self {
        Self { application, connections: application.connect(counter), counter, last: None }
    }

    /// Waits for the next change, for at most half a second.
    pub(super) fn step(&mut self) -> Result<(), Failure> {
        // With two sites, a deployment follows the loss of the site, and possibly of the last value.
        if self.connections.follow_deployment() && self.application.has_two_sites() {
            self.last = None;
        }
        let site = self.application.site_of(self.counter);
        let before = self.application.counters[self.counter].acknowledged[site].load(Ordering::SeqCst);
        let path = format!("/types/redis/buckets/0/keys/counter:{}?wait=500", self.counter);
        let headers = self
            .last
            .iter()
            .flat_map(|last| [("if-none-match", &*last.tag), ("x-gramme-session", &last.context)]);
        let response = match self.connections.http("GET", &path, &Vec::from_iter(headers), "") {
            // The watcher may have seen an increment that was never acknowledged, and was lost with a disk.
            Err(Failure::Rejected(message)) if message.contains("session-behind") => {
                self.last = None;
                return Err(Failure::Rejected(message));
            }
            result => result?,
        };
        let previous = self.last.as_ref().map_or(0, |last| last.value);
        if response.status != 200 {
            return self.application.check_counter(self.counter, before, Some(previous));
        }
        let header = |name| response.header(name).unwrap_or_default().to_owned();
        let value = parse(&response)?;
        self.last = Some(Watched { value, tag: header("etag"), context: header("x-gramme-context") });
        self.application.check_counter(self.counter, before.max(previous), Some(value))
    }
}

fn member(entry: usize) -> String {
    format!("member-{entry:040}")
}

const fn status(version: u32) -> &'static str {
    if version.is_multiple_of(2) { "open" } else { "paid" }
}

/// Returns the versions of all JSON values in `text`.
fn versions_in(text: &str) -> Vec<u32> {
    let values = text.split(r#"{"version":"#).skip(1);
    values
        .map(|rest| rest.split(',').next().and_then(|number| number.parse().ok()).unwrap_or(u32::MAX))
        .collect()
}

pub(super) fn parse<T: serde::de::DeserializeOwned>(response: &HttpResponse) -> Result<T, Failure> {
    serde_json::from_slice(&response.body)
        .map_err(|error| Failure::Wrong(format!("{error}: {:.200}", String::from_utf8_lossy(&response.body))))
}
