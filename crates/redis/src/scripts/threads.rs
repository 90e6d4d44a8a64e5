//! The threads that run scripts.
//!
//! Nearly all scripts take microseconds, but any client can send an endless loop. A job therefore first gets a
//! short time on one of the *fast* threads. If it needs more, it starts again on the single *slow* thread,
//! which is possible because a job changes only its private copy. Any number of long jobs then use one core,
//! and each delays the short ones only once. The short time applies to each script of a job, so that the batches
//! of a hot key stay on the fast threads.
//!
//! Users share the time of each pool equally. A user's share of the fast threads is divided among its connections, and
//! that of the slow thread among its sources, so that an endless script delays the others only by the run in progress.
//!
//! A script on several keys waits for the network in each call, and cannot start again. It has a *blocking* thread instead.
//!
//! The limits count the thread's CPU time, so that a busy or paused machine does not fail short scripts.
//!
//! Threads start on demand, and exit when [`ScriptThreads`] is dropped. Neither they nor the queued jobs keep
//! the server that owns it alive.

use std::cell::Cell;
use std::hash::{DefaultHasher, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use gramme_admission::FairQueue;
use gramme_lua::Interpreter;
use gramme_object::{MutationError, ScriptClient};
use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::time::{ClockId, clock_gettime};

const FAST_LIMITS: CpuLimits = CpuLimits { script_ms: 20, job_ms: 250 };
const SLOW_LIMITS: CpuLimits = CpuLimits { script_ms: 1_000, job_ms: 1_000 };
/// The elapsed time from which a job is charged its CPU time instead, which takes a system call to read.
const MAX_UNCHECKED_CHARGE: Duration = Duration::from_millis(100);
/// The maximum number of jobs that wait in one queue.
const MAX_QUEUED_JOBS: usize = 4_096;
const STACK_BYTES: usize = 8 << 20;

/// The script threads of a node. Each job can use the node's server, of type `S`.
pub(crate) struct ScriptThreads<S: Send + Sync + 'static> {
    fast: Arc<Pool<S>>,
    slow: Arc<Pool<S>>,
    blocking: Arc<Pool<S>>,
}

/// The resources with which a job runs once.
pub(crate) struct Attempt<'a, S> {
    pub(crate) server: &'a Arc<S>,
    /// The thread's interpreter, which the first Lua script creates.
    pub(crate) interpreter: &'a mut Option<Interpreter>,
    pub(crate) budget: Budget,
    is_last: bool,
}

/// The CPU time of one script and of a whole job, in milliseconds.
#[derive(Clone, Copy)]
struct CpuLimits {
    script_ms: u32,
    job_ms: u32,
}

/// The time that one attempt of a job may take.
#[derive(Clone)]
pub(crate) struct Budget {
    job: CpuTimer,
    script: CpuTimer,
    limits: CpuLimits,
    deadline: Instant,
    /// The hash of the Lua script that ran out of time. Clones share it.
    stopped: Rc<Cell<Option<u64>>>,
}

/// Measures the CPU time of the current thread.
#[derive(Clone, Copy)]
struct CpuTimer {
    started_at: Instant,
    cpu_at_start: Duration,
}

/// A function that makes one attempt, and returns `false` if the job needs more time.
type RunJob<S> = Box<dyn FnMut(&mut Attempt<'_, S>) -> bool + Send>;

struct Job<S> {
    /// The time after which the result is no longer needed.
    deadline: Instant,
    run: RunJob<S>,
    /// The user, and the connection or source, to which the job's time is charged.
    client: [u64; 2],
}

/// A queue of jobs, and the threads that serve it.
struct Pool<S> {
    name: &'static str,
    max_threads: usize,
    limits: CpuLimits,
    /// The pool in which a job starts again if it needs more time.
    next: Option<Arc<Self>>,
    queue: Mutex<Queue<S>>,
    changed: Condvar,
}

struct Queue<S> {
    jobs: FairQueue<Job<S>>,
    threads: usize,
    idle_threads: usize,
    is_closed: bool,
}

impl<S: Send + Sync + 'static> ScriptThreads<S> {
    /// Creates the pools for `fast_threads` fast threads, one slow thread and `blocking_threads` blocking ones, without starting any thread.
    pub(crate) fn new(fast_threads: usize, blocking_threads: usize) -> Self {
        let slow = Pool::new("script-slow", 1, SLOW_LIMITS, None);
        let fast = Pool::new("script", fast_threads, FAST_LIMITS, Some(Arc::clone(&slow)));
        Self { fast, slow, blocking: Pool::new("script-keys", blocking_threads, SLOW_LIMITS, None) }
    }

    /// Runs `work` on a script thread, and passes its result to `done`. `work` may run twice.
    ///
    /// Drops `done` without calling it if the queue is full, the deadline passes, or `work` panics.
    pub(crate) fn submit<T: 'static>(
        &self,
        server: &Arc<S>,
        client: ScriptClient,
        deadline: Instant,
        work: impl FnMut(&mut Attempt<'_, S>) -> Result<T, MutationError> + Send + 'static,
        done: impl FnOnce(&S, Result<T, MutationError>) + Send + 'static,
    ) {
        self.fast.push(Job::new(client, deadline, work, done), server);
    }

    /// Like [`Self::submit`], for `work` that blocks and must run only once.
    pub(crate) fn submit_blocking<T: 'static>(
        &self,
        server: &Arc<S>,
        client: ScriptClient,
        deadline: Instant,
        work: impl FnMut(&mut Attempt<'_, S>) -> Result<T, MutationError> + Send + 'static,
        done: impl FnOnce(&S, Result<T, MutationError>) + Send + 'static,
    ) {
        self.blocking.push(Job::new(client, deadline, work, done), server);
    }
}

impl<S> Job<S> {
    fn new<T: 'static>(
        client: ScriptClient,
        deadline: Instant,
        mut work: impl FnMut(&mut Attempt<'_, S>) -> Result<T, MutationError> + Send + 'static,
        done: impl FnOnce(&S, Result<T, MutationError>) + Send + 'static,
    ) -> Self {
        let mut done = Some(done);
        let run = move |attempt: &mut Attempt<'_, S>| {
            let result = work(attempt);
            if matches!(result, Err(MutationError::ScriptTimeout { .. }))
                && (!attempt.is_last || attempt.budget.is_late())
            {
                return false;
            }
            if let Some(done) = done.take() {
                done(attempt.server, result);
            }
            true
        };
        Self { deadline, run: Box::new(run), client: [client.user, client.connection] }
    }
}

impl<S: Send + Sync + 'static> Drop for ScriptThreads<S> {
    fn drop(&mut self) {
        self.fast.close();
        self.slow.close();
        self.blocking.close();
    }
}

impl<S> Attempt<'_, S> {
    /// Returns `true` if the attempt runs on a fast thread.
    pub(crate) const fn is_quick(&self) -> bool {
        !self.is_last
    }
}

impl Budget {
    fn start(limits: CpuLimits, deadline: Instant) -> Self {
        let timer = CpuTimer::start();
        Self { job: timer, script: timer, limits, deadline, stopped: Rc::default() }
    }

    /// Starts the time of the job's next script.
    pub(crate) fn start_script(&mut self) {
        self.script = CpuTimer::start();
    }

    /// Records the source of the current script, which has run out of time.
    pub(crate) fn record_stopped(&self, source: &[u8]) {
        let mut hasher = DefaultHasher::new();
        hasher.write(source);
        self.stopped.set(Some(hasher.finish()));
    }

    /// Returns `true` if the job must stop.
    pub(crate) fn is_exhausted(&self) -> bool {
        let now = Instant::now();
        now >= self.deadline
            || self.script.has_used(self.limits.script_ms, now)
            || self.job.has_used(self.limits.job_ms, now)
    }

    /// Returns the error with which a job reports that it has stopped.
    pub(crate) const fn timeout(&self) -> MutationError {
        MutationError::ScriptTimeout { limit_ms: self.limits.script_ms }
    }

    /// Returns `true` if the deadline has passed before the job could use its CPU time.
    fn is_late(&self) -> bool {
        let now = Instant::now();
        now >= self.deadline && !self.job.has_used(self.limits.job_ms, now)
    }
}

impl CpuTimer {
    fn start() -> Self {
        Self { started_at: Instant::now(), cpu_at_start: thread_cpu_time() }
    }

    fn used(&self) -> Duration {
        thread_cpu_time().saturating_sub(self.cpu_at_start)
    }

    /// Returns the time that counts against a client's share. It excludes long pauses of the process.
    fn charge(&self, now: Instant) -> Duration {
        let elapsed = now - self.started_at;
        if elapsed < MAX_UNCHECKED_CHARGE { elapsed } else { self.used() }
    }

    fn has_used(&self, limit_ms: u32, now: Instant) -> bool {
        let limit = Duration::from_millis(limit_ms.into());
        // Reading the CPU time takes a system call, and it cannot exceed the elapsed time.
        now - self.started_at >= limit && self.used() >= limit
    }
}

impl<S> Default for Queue<S> {
    fn default() -> Self {
        Self { jobs: FairQueue::default(), threads: 0, idle_threads: 0, is_closed: false }
    }
}

fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

impl<S: Send + Sync + 'static> Pool<S> {
    fn new(name: &'static str, max_threads: usize, limits: CpuLimits, next: Option<Arc<Self>>) -> Arc<Self> {
        Arc::new(Self { name, max_threads, limits, next, queue: Mutex::default(), changed: Condvar::new() })
    }

    fn lock(&self) -> MutexGuard<'_, Queue<S>> {
        self.queue.lock()
    }

    /// Queues a job, or drops it if the pool has no thread. A full queue drops a job of the client that has the most.
    fn push(self: &Arc<Self>, job: Job<S>, server: &Arc<S>) {
        let mut queue = self.lock();
        if queue.jobs.len() >= queue.idle_threads && queue.threads < self.max_threads {
            let pool = Arc::clone(self);
            let server = Arc::downgrade(server);
            let thread = std::thread::Builder::new().name(format!("{}-{}", self.name, queue.threads));
            match thread.stack_size(STACK_BYTES).spawn(move || pool.serve(&server)) {
                Ok(_) => queue.threads += 1,
                Err(error) => tracing::error!(%error, "cannot start a thread for scripts"),
            }
        }
        if queue.threads > 0 {
            let client = job.client;
            queue.jobs.push(&client, job);
            let excess = (queue.jobs.len() > MAX_QUEUED_JOBS).then(|| queue.jobs.pop_excess());
            drop((queue, excess));
            self.changed.notify_one();
        }
    }

    /// Waits for the next job whose result is still needed. Returns `None` once the pool is closed.
    fn pop(&self) -> Option<Job<S>> {
        let mut queue = self.lock();
        while !queue.is_closed {
            match queue.jobs.pop() {
                Some(job) if job.deadline > Instant::now() => return Some(job),
                Some(_) => {}
                None => {
                    queue.idle_threads += 1;
                    self.changed.wait(&mut queue);
                    queue.idle_threads -= 1;
                }
            }
        }
        None
    }

    fn close(&self) {
        let mut queue = self.lock();
        queue.is_closed = true;
        queue.jobs = FairQueue::default();
        self.changed.notify_all();
    }

    fn serve(&self, server: &Weak<S>) {
        let mut interpreter = None;
        while let Some(mut job) = self.pop() {
            let Some(server) = server.upgrade() else { return };
            let mut attempt = Attempt {
                server: &server,
                interpreter: &mut interpreter,
                budget: Budget::start(self.limits, job.deadline),
                is_last: self.next.is_none(),
            };
            // This is safe to unwind: the job and the interpreter are discarded.
            let finished = catch_unwind(AssertUnwindSafe(|| (job.run)(&mut attempt)));
            self.lock().jobs.charge(&job.client, attempt.budget.job.charge(Instant::now()));
            match (finished, &self.next) {
                (Ok(false), Some(next)) => {
                    let [user, connection] = job.client;
                    next.push(
                        Job { client: [user, attempt.budget.stopped.get().unwrap_or(connection)], ..job },
                        &server,
                    );
                }
                (Ok(_), _) => {}
                (Err(_), _) => {
                    tracing::error!("running a script panicked; nothing was changed");
                    interpreter = None;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_an_hour() -> Instant {
        Instant::now() + Duration::from_secs(3_600)
    }

    /// Queues a job that holds a reference to `token`.
    fn enqueue(pool: &Pool<()>, deadline: Instant, token: &Arc<()>) {
        let token = Arc::clone(token);
        let run = move |_: &mut Attempt<'_, ()>| Arc::strong_count(&token) > 0;
        pool.lock().jobs.push(&[0, 0], Job { deadline, run: Box::new(run), client: [0, 0] });
    }

    #[test]
    fn expired_jobs_and_those_of_closed_pool_are_dropped() {
        let pool = Pool::new("test", 1, FAST_LIMITS, None);
        let token = Arc::new(());
        let later = in_an_hour();
        for deadline in [Instant::now(), later, later] {
            enqueue(&pool, deadline, &token);
        }
        assert_eq!(pool.pop().map(|job| job.deadline), Some(later));
        assert_eq!(Arc::strong_count(&token), 2);
        pool.close();
        assert!(pool.pop().is_none());
        assert_eq!(Arc::strong_count(&token), 1);
    }

    #[test]
    fn job_overtakes_queued_jobs_of_other_connections() {
        let threads = ScriptThreads::new(1, 1);
        let server = Arc::new(());
        let (sender, order) = std::sync::mpsc::channel();
        let gate = Arc::new(Mutex::new(()));
        let closed = gate.lock();
        for connection in [1, 1, 1, 1, 2] {
            let gate = Arc::clone(&gate);
            let sender = sender.clone();
            let work = move |_: &mut Attempt<'_, ()>| {
                drop(gate.lock());
                Ok(true)
            };
            let done = move |(): &(), _| sender.send(connection).expect("a receiver");
            threads.submit(
                &server,
                ScriptClient { connection, ..ScriptClient::default() },
                in_an_hour(),
                work,
                done,
            );
        }
        drop(closed);
        assert!(Vec::from_iter(order.iter().take(5))[..2].contains(&2));
    }

    #[test]
    fn budget_ends_with_cpu_time_or_deadline() {
        let late = Budget::start(CpuLimits { script_ms: u32::MAX, job_ms: u32::MAX }, Instant::now());
        assert!(late.is_exhausted() && late.is_late());
        let short = Budget::start(CpuLimits { script_ms: u32::MAX, job_ms: 1 }, in_an_hour());
        while !short.is_exhausted() {
            std::hint::spin_loop();
        }
        assert!(!short.is_late());
    }

    #[test]
    fn pause_of_process_is_not_charged_to_client() {
        assert!(CpuTimer::start().charge(in_an_hour()) < Duration::from_secs(60));
    }

    #[test]
    fn each_script_has_its_own_time() {
        let mut budget = Budget::start(CpuLimits { script_ms: 20, job_ms: u32::MAX }, in_an_hour());
        while !budget.is_exhausted() {
            std::hint::spin_loop();
        }
        budget.start_script();
        assert!(!budget.is_exhausted());
    }
}
