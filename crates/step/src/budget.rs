//! One rate limit for all background work of a node (section 6.5 of the Dynamo paper).
//!
//! Handoff, anti-entropy and the scrub all become busy at the same time, when a node recovers. With separate limits, their load
//! would add up. There is therefore a single rate, which adapts to the latency of the node's own reads and writes, and to the
//! time that its requests [wait for a worker](worker_limit). Once per second, it is [divided](divide) among the busy jobs of all shards, so that none starves another.
//!
//! A job starts work while its balance is positive, and is charged the [`Cost`] when it knows it.

mod worker_limit;

use std::iter::Sum;
use std::ops::{Add, AddAssign, SubAssign};

use gramme_admission::{AdaptiveThrottle, ThrottleConfig};
use gramme_api::Job;
use gramme_base::TokenBucket;

use self::worker_limit::{SAMPLE_INTERVAL_US, Usage, WorkerLimit};
use crate::ids::Instant;
use crate::step_context::StepContext;
use crate::timers::Timer;

/// The interval between divisions of the rate, in microseconds.
const DIVISION_INTERVAL_US: u64 = 1_000_000;
/// The cost of processing a row, in addition to its size, in bytes.
const ROW_COST_BYTES: u64 = 256;
/// The lowest cost of a row that needs a seek of its own, in bytes.
const SEEK_COST_BYTES: u64 = 8 << 10;
/// The inverse of the part of the rate that a check of the disk leaves to the other jobs in any case.
const MIN_PART_DIVISOR: u64 = 8;
/// The number of requests in an interval from which a node has clients to protect.
const MIN_CLIENT_REQUESTS: u64 = 32;

/// An amount of background work, in the unit of the rate limit: the bytes of large rows that are read in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cost(u64);

impl Cost {
    /// Returns the cost of data that is compared or copied in bulk. Charging its rows would make recovery far slower.
    #[must_use]
    pub const fn of_bytes(bytes: u64) -> Self {
        Self(bytes)
    }

    /// Returns the cost of rows that are read in order, and processed one by one.
    #[must_use]
    pub const fn of_rows(rows: u64, bytes: u64) -> Self {
        Self(rows * ROW_COST_BYTES + bytes)
    }

    /// Returns the cost of a row that this node or its recipient must look up.
    #[must_use]
    pub fn of_seek(bytes: u64) -> Self {
        Self(bytes.max(SEEK_COST_BYTES))
    }

    /// Returns the cost of reading files without decoding their rows.
    #[must_use]
    pub const fn of_files(bytes: u64) -> Self {
        Self(bytes * 2 / 3)
    }

    /// Returns the time that the work takes at a rate limit, in microseconds.
    #[must_use]
    pub fn duration_us(self, bytes_per_second: u64) -> u64 {
        self.0.saturating_mul(1_000_000) / bytes_per_second.max(1)
    }
}

impl Add for Cost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self(self.0 + other.0)
    }
}

impl AddAssign for Cost {
    fn add_assign(&mut self, other: Self) {
        self.0 += other.0;
    }
}

impl SubAssign for Cost {
    fn sub_assign(&mut self, other: Self) {
        self.0 -= other.0;
    }
}

impl Sum for Cost {
    fn sum<I: Iterator<Item = Self>>(costs: I) -> Self {
        costs.fold(Self::default(), Self::add)
    }
}

/// How much of the rate a job needs. The discriminant is its weight among the busy jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    Idle = 0,
    /// The job only checks data.
    Low = 1,
    /// Something waits for the job, for example a replica that lacks data.
    High = 8,
}

/// One shard's part of the rate limit.
#[derive(Debug)]
pub struct Budget {
    /// The controller of the node's rate. All shards share one disk, so that of the first shard decides.
    pub throttle: AdaptiveThrottle,
    worker_limit: WorkerLimit,
    accounts: [Account; Job::ALL.len()],
    /// The rate of a job that was idle at the last division, in bytes per second.
    idle_rate: u64,
    /// The number of requests since the last division, from this node's clients or from those of peers.
    requests: u64,
    load: Load,
    /// The time for which [`Timer::WorkerWait`] is set.
    sample_at: Option<Instant>,
}

/// The work of the whole node in the last interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Load {
    NoClients,
    Clients,
    ClientsAndJobs,
}

#[derive(Clone, Debug)]
struct Account {
    tokens: TokenBucket,
    /// The job's part of the rate, or 0 if it was idle at the last division.
    share: u64,
    /// The cost since that division.
    spent: Cost,
}

impl Budget {
    pub(crate) fn new(config: ThrottleConfig) -> Self {
        // The operator's limit is not known before the first division.
        let account = Account { tokens: TokenBucket::new(config.min_rate), share: 0, spent: Cost(0) };
        Self {
            throttle: AdaptiveThrottle::new(config),
            worker_limit: WorkerLimit::new(config),
            accounts: Job::ALL.map(|_| account.clone()),
            idle_rate: config.min_rate,
            requests: 0,
            load: Load::NoClients,
            sample_at: None,
        }
    }

    /// Replaces the configured maximum rate, or restores it if `max_rate` is `None`.
    pub fn set_max_rate(&mut self, max_rate: Option<u64>) {
        self.throttle.set_max_rate(max_rate);
        self.worker_limit.throttle.set_max_rate(max_rate);
    }

    /// Counts a request that background work could delay.
    pub const fn record_request(&mut self) {
        self.requests += 1;
    }

    /// Returns `true` if the node has recently served requests of clients.
    #[must_use]
    pub fn has_clients(&self) -> bool {
        self.load != Load::NoClients
    }

    /// Returns `true` if a job has used at least half of its rate since the last division.
    fn has_limited_job(&self) -> bool {
        let is_limited = |job: Job| {
            let Account { tokens, spent, .. } = &self.accounts[job as usize];
            job != Job::DiskCheck && spent.0 >= tokens.rate() / 2
        };
        Job::ALL.into_iter().any(is_limited)
    }

    /// Returns the part of the rate that `job` has in this shard, in bytes per second, or 0 if it is idle.
    #[must_use]
    pub const fn share(&self, job: Job) -> u64 {
        self.accounts[job as usize].share
    }

    /// Returns `true` if `job` has used at least half of the rate of an idle job since the last division.
    #[must_use]
    pub const fn needs_share(&self, job: Job) -> bool {
        self.accounts[job as usize].spent.0 >= self.idle_rate / 2
    }

    /// Returns `true` if `job` was charged since the last division.
    #[must_use]
    pub fn has_spent(&self, job: Job) -> bool {
        self.accounts[job as usize].spent > Cost(0)
    }
}

impl StepContext {
    /// Returns a copy of the current tokens of `job`.
    #[must_use]
    pub fn balance(&self, job: Job) -> TokenBucket {
        let mut tokens = self.budget.accounts[job as usize].tokens.clone();
        tokens.refill(self.now.monotonic.0);
        tokens
    }

    /// Counts work toward the rate limit.
    pub fn charge(&mut self, job: Job, cost: Cost) {
        let account = &mut self.budget.accounts[job as usize];
        // Idle time while the bucket was full must not pay for this work.
        account.tokens.refill(self.now.monotonic.0);
        account.tokens.consume(cost.0);
        account.spent += cost;
        self.stats.background_bytes[job as usize] += cost.0;
    }

    /// Counts work for a peer toward the rate limit while this node has clients.
    ///
    /// Such work never waits for long, so a debt of more than a second is forgiven.
    pub fn charge_served(&mut self, cost: Cost) {
        let balance = self.balance(Job::Serving);
        if self.budget.has_clients() && balance.debt() < balance.rate() {
            self.charge(Job::Serving, cost);
        }
    }

    /// Handles [`Timer::WorkerWait`].
    pub fn on_worker_wait_timer(&mut self) {
        if let Some(due) = self.budget.sample_at.take() {
            self.budget.worker_limit.throttle.record_latency(self.now.monotonic.since(due));
        }
        self.schedule_worker_sample();
    }

    fn schedule_worker_sample(&mut self) {
        let due = (self.budget.load == Load::ClientsAndJobs).then(|| self.now.monotonic + SAMPLE_INTERVAL_US);
        self.timers.set_if_earlier(&mut self.budget.sample_at, due, Timer::WorkerWait);
    }
}

/// A shard's step context, and the demand of each of its jobs in the order of [`Job::ALL`].
pub type Demands<'a> = (&'a mut StepContext, [Demand; Job::ALL.len()]);

/// Adapts the node's rate to the latency of the last interval, and divides it among the jobs of all shards.
pub fn divide(shards: &mut [Demands<'_>]) {
    let disk_rate = adapt_to_disk(shards);
    let rate = adapt_to_workers(shards, disk_rate);
    // A check of the disk paces itself, so the other jobs get what it has left.
    let checked = shards[0].0.budget.accounts[Job::DiskCheck as usize].spent.0;
    let available = rate.saturating_sub(checked).max(rate / MIN_PART_DIVISOR);
    let total_weight: u64 = shards.iter().flat_map(|(_, demands)| demands).map(|demand| *demand as u64).sum();
    // A job that starts during the interval gets an even share until the next one.
    let even_share = available / (shards.len() * Job::ALL.len()) as u64;
    for (cx, demands) in &mut *shards {
        cx.budget.idle_rate = even_share;
        for ((job, demand), account) in Job::ALL.into_iter().zip(*demands).zip(&mut cx.budget.accounts) {
            let spent = std::mem::take(&mut account.spent);
            account.share = match job {
                Job::DiskCheck => spent.0,
                _ => available.saturating_mul(demand as u64) / total_weight.max(1),
            };
            let rate = if demand == Demand::Idle { even_share } else { account.share };
            account.tokens.set_rate(cx.now.monotonic.0, rate);
            cx.stats.background_share_bytes_per_second[job as usize] = account.share;
        }
    }
    let (cx, _) = &mut shards[0];
    cx.timers.set(cx.now.monotonic + DIVISION_INTERVAL_US, Timer::Throttle);
}

/// Ends the interval of all shards' throttles, and returns the rate that the disk allows.
fn adapt_to_disk(shards: &mut [Demands<'_>]) -> u64 {
    let oldest_pending_us = shards.iter().map(|(cx, _)| cx.commit_lag_us()).max().unwrap_or(0);
    let [(first, _), others @ ..] = shards else { return 0 };
    let leader = &mut first.budget.throttle;
    for (cx, _) in &mut *others {
        leader.take_latencies(&mut cx.budget.throttle);
    }
    let rate = leader.update_rate(oldest_pending_us);
    for (cx, _) in others {
        cx.budget.throttle.follow(leader);
    }
    first.stats.disk_latency_p99_us = leader.tail_us();
    rate
}

/// Ends the interval of all shards' samples, and returns the part of `disk_rate` that the workers allow.
fn adapt_to_workers(shards: &mut [Demands<'_>], disk_rate: u64) -> u64 {
    let requests: u64 = shards.iter_mut().map(|(cx, _)| std::mem::take(&mut cx.budget.requests)).sum();
    let spent: Cost =
        shards.iter().flat_map(|(cx, _)| &cx.budget.accounts).map(|account| account.spent).sum();
    let was_limited = shards.iter().any(|(cx, _)| cx.budget.has_clients() && cx.budget.has_limited_job());
    let usage = match shards[0].0.budget.load {
        _ if !was_limited => Usage::Unused,
        Load::ClientsAndJobs => Usage::Measured,
        Load::Clients | Load::NoClients => Usage::Unmeasured,
    };
    for (cx, _) in &mut *shards {
        cx.budget.load = match requests >= MIN_CLIENT_REQUESTS {
            false => Load::NoClients,
            true if was_limited || spent.0 >= cx.config.background.min_rate => Load::ClientsAndJobs,
            true => Load::Clients,
        };
        cx.schedule_worker_sample();
    }
    let [(first, _), others @ ..] = shards else { return 0 };
    let leader = &mut first.budget.worker_limit;
    for (cx, _) in others {
        leader.throttle.take_latencies(&mut cx.budget.worker_limit.throttle);
    }
    let worker_rate = leader.update(usage, disk_rate);
    first.stats.worker_wait_p90_us = leader.throttle.tail_us();
    let rate = if first.budget.has_clients() { worker_rate } else { disk_rate };
    // A limit that only waits to be used holds nothing back.
    let limit = if was_limited { rate } else { disk_rate };
    first.stats.background_rate_limit_bytes_per_second = limit;
    // A single slow second, as at startup, only halves the rate and is not counted.
    first.stats.background_throttled_seconds += u64::from(limit < first.budget.throttle.max_rate() / 2);
    rate
}
