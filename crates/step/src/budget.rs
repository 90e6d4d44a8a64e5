//! One rate limit for all background work of a node (section 6.5 of the Dynamo paper).
//!
//! Handoff, anti-entropy and the scrub all become busy at the same time, when a node recovers. With separate limits, their load
//! would add up. There is therefore a single rate, which adapts to the latency of the node's own reads and writes. Once per
//! second, it is [divided](divide) among the busy jobs of all shards, so that none starves another.
//!
//! A job starts work while its balance is positive, and is charged the [`Cost`] when it knows it.

use std::iter::Sum;
use std::ops::{Add, AddAssign};

use gramme_admission::{AdaptiveThrottle, ThrottleConfig};
use gramme_api::Job;
use gramme_base::TokenBucket;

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
    accounts: [Account; Job::ALL.len()],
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
        Self { throttle: AdaptiveThrottle::new(config), accounts: Job::ALL.map(|_| account.clone()) }
    }

    /// Returns the part of the rate that `job` has in this shard, in bytes per second, or 0 if it is idle.
    #[must_use]
    pub const fn share(&self, job: Job) -> u64 {
        self.accounts[job as usize].share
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
}

/// A shard's step context, and the demand of each of its jobs in the order of [`Job::ALL`].
pub type Demands<'a> = (&'a mut StepContext, [Demand; Job::ALL.len()]);

/// Adapts the node's rate to the latency of the last interval, and divides it among the jobs of all shards.
pub fn divide(shards: &mut [Demands<'_>]) {
    let rate = adapt_rate(shards);
    // A check of the disk paces itself, so the other jobs get what it has left.
    let checked = shards[0].0.budget.accounts[Job::DiskCheck as usize].spent.0;
    let available = rate.saturating_sub(checked).max(rate / MIN_PART_DIVISOR);
    let total_weight: u64 = shards.iter().flat_map(|(_, demands)| demands).map(|demand| *demand as u64).sum();
    // A job that starts during the interval gets an even share until the next one.
    let even_share = available / (shards.len() * Job::ALL.len()) as u64;
    for (cx, demands) in &mut *shards {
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

/// Ends the interval of all shards' throttles, and returns the new rate.
fn adapt_rate(shards: &mut [Demands<'_>]) -> u64 {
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
    first.stats.disk_latency_p99_us = leader.p99();
    first.stats.background_rate_limit_bytes_per_second = rate;
    // A single slow second, as at startup, only halves the rate and is not counted.
    first.stats.background_throttled_seconds += u64::from(rate < leader.max_rate() / 2);
    rate
}
