//! The threads that run scripts.
//!
//! Nearly all scripts take microseconds, but any client can send an endless loop. A job therefore first gets a
//! short time on one of the *fast* threads. If it needs more, it starts again on the single *slow* thread,
//! which is possible because a job changes only its private copy. Any number of long jobs then use one core,
//! and each delays the short ones only once.
//!
//! The limits count the thread's CPU time, so that a busy or paused machine does not fail short scripts.
//!
//! Threads start on demand, and exit when the [`Server`] is dropped. Neither they nor the queued jobs keep it
//! alive.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use gramme_lua::Interpreter;
use gramme_object::MutationError;
use gramme_quorum::{DEFAULT_TIMEOUT_MS, PutError};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::oneshot;

use crate::server::Server;

/// The CPU time of a job on a fast thread, in milliseconds.
const FAST_LIMIT_MS: u32 = 20;
/// The CPU time of a job on the slow thread, in milliseconds.
const SLOW_LIMIT_MS: u32 = 1_000;
/// The maximum number of jobs that wait in one queue.
const MAX_QUEUED_JOBS: usize = 4_096;
const STACK_BYTES: usize = 8 << 20;

/// The fast and slow script threads of a node.
pub(super) struct ScriptThreads {
    fast: Arc<Pool>,
    slow: Arc<Pool>,
}

/// The resources with which a job runs once.
pub(super) struct Attempt<'a> {
    pub(super) server: &'a Arc<Server>,
    /// The thread's interpreter, which the first Lua script creates.
    pub(super) interpreter: &'a mut Option<Interpreter>,
    pub(super) budget: Budget,
    is_last: bool,
}

/// The time that one attempt of a job may take.
#[derive(Clone, Copy)]
pub(super) struct Budget {
    started_at: Instant,
    cpu_at_start: Duration,
    limit_ms: u32,
    deadline: Instant,
}

/// A function that makes one attempt, and returns `false` if the job needs more time.
type RunJob = Box<dyn FnMut(&mut Attempt<'_>) -> bool + Send>;

struct Job {
    /// The time after which the result is no longer needed.
    deadline: Instant,
    run: RunJob,
}

/// A queue of jobs, and the threads that serve it.
struct Pool {
    name: &'static str,
    max_threads: usize,
    limit_ms: u32,
    /// The pool in which a job starts again if it needs more time.
    next: Option<Arc<Self>>,
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    threads: usize,
    idle_threads: usize,
    is_closed: bool,
}

impl ScriptThreads {
    pub(super) fn new(worker_threads: usize) -> Self {
        let slow = Pool::new("script-slow", 1, SLOW_LIMIT_MS, None);
        let fast = Pool::new("script", worker_threads.clamp(2, 4), FAST_LIMIT_MS, Some(Arc::clone(&slow)));
        Self { fast, slow }
    }
}

impl Drop for ScriptThreads {
    fn drop(&mut self) {
        self.fast.close();
        self.slow.close();
    }
}

/// Runs `work` on a script thread, and passes its result to `done`. `work` may run twice.
///
/// Drops `done` without calling it if the queue is full, the deadline passes, or `work` panics.
pub(super) fn submit<T: 'static>(
    server: &Arc<Server>,
    deadline: Instant,
    mut work: impl FnMut(&mut Attempt<'_>) -> Result<T, MutationError> + Send + 'static,
    done: impl FnOnce(Result<T, MutationError>) + Send + 'static,
) {
    let mut done = Some(done);
    let run = move |attempt: &mut Attempt<'_>| {
        let result = work(attempt);
        if matches!(result, Err(MutationError::ScriptTimeout { .. })) {
            if !attempt.is_last || !attempt.budget.is_cpu_time_used() {
                return false;
            }
            attempt.server.handle.shared.metrics.record_script_timeout();
        }
        if let Some(done) = done.take() {
            done(result);
        }
        true
    };
    server.scripts.threads.fast.push(Job { deadline, run: Box::new(run) }, server);
}

/// Runs `work` on a script thread, and waits for its result. `work` may run twice.
pub(super) async fn run<T: Send + 'static>(
    server: &Arc<Server>,
    work: impl FnMut(&mut Attempt<'_>) -> Result<T, MutationError> + Send + 'static,
) -> Result<T, PutError> {
    let (sender, receiver) = oneshot::channel();
    let deadline = Instant::now() + Duration::from_millis(DEFAULT_TIMEOUT_MS.into());
    submit(server, deadline, work, move |result| drop(sender.send(result)));
    receiver.await.map_err(|_| PutError::Overloaded)?.map_err(PutError::Rejected)
}

impl Budget {
    fn start(limit_ms: u32, deadline: Instant) -> Self {
        Self { started_at: Instant::now(), cpu_at_start: thread_cpu_time(), limit_ms, deadline }
    }

    /// Returns `true` if the job must stop.
    pub(super) fn is_exhausted(&self) -> bool {
        let now = Instant::now();
        // Reading the CPU time takes a system call, and it cannot exceed the elapsed time.
        now >= self.deadline || now - self.started_at >= self.limit() && self.is_cpu_time_used()
    }

    /// Returns the error with which a job reports that it has stopped.
    pub(super) const fn timeout(&self) -> MutationError {
        MutationError::ScriptTimeout { limit_ms: self.limit_ms }
    }

    fn is_cpu_time_used(&self) -> bool {
        thread_cpu_time().saturating_sub(self.cpu_at_start) >= self.limit()
    }

    fn limit(&self) -> Duration {
        Duration::from_millis(self.limit_ms.into())
    }
}

fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

impl Pool {
    fn new(name: &'static str, max_threads: usize, limit_ms: u32, next: Option<Arc<Self>>) -> Arc<Self> {
        Arc::new(Self { name, max_threads, limit_ms, next, queue: Mutex::default(), changed: Condvar::new() })
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a job, or drops it if the queue is full or has no thread.
    fn push(self: &Arc<Self>, job: Job, server: &Arc<Server>) {
        let mut queue = self.lock();
        if queue.jobs.len() >= queue.idle_threads && queue.threads < self.max_threads {
            let (pool, server) = (Arc::clone(self), Arc::downgrade(server));
            let thread = std::thread::Builder::new().name(format!("{}-{}", self.name, queue.threads));
            match thread.stack_size(STACK_BYTES).spawn(move || pool.serve(&server)) {
                Ok(_) => queue.threads += 1,
                Err(error) => tracing::error!(%error, "cannot start a thread for scripts"),
            }
        }
        if queue.threads > 0 && queue.jobs.len() < MAX_QUEUED_JOBS {
            queue.jobs.push_back(job);
            drop(queue);
            self.changed.notify_one();
        }
    }

    /// Waits for the next job whose result is still needed. Returns `None` once the pool is closed.
    fn pop(&self) -> Option<Job> {
        let mut queue = self.lock();
        while !queue.is_closed {
            match queue.jobs.pop_front() {
                Some(job) if job.deadline > Instant::now() => return Some(job),
                Some(_) => {}
                None => {
                    queue.idle_threads += 1;
                    queue = self.changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
                    queue.idle_threads -= 1;
                }
            }
        }
        None
    }

    fn close(&self) {
        let mut queue = self.lock();
        queue.is_closed = true;
        queue.jobs.clear();
        self.changed.notify_all();
    }

    fn serve(&self, server: &Weak<Server>) {
        let mut interpreter = None;
        while let Some(mut job) = self.pop() {
            let Some(server) = server.upgrade() else { return };
            let mut attempt = Attempt {
                server: &server,
                interpreter: &mut interpreter,
                budget: Budget::start(self.limit_ms, job.deadline),
                is_last: self.next.is_none(),
            };
            // This is safe to unwind: the job and the interpreter are discarded.
            let finished = catch_unwind(AssertUnwindSafe(|| (job.run)(&mut attempt)));
            match (finished, &self.next) {
                (Ok(false), Some(next)) => next.push(job, &server),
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
    fn enqueue(pool: &Pool, deadline: Instant, token: &Arc<()>) {
        let token = Arc::clone(token);
        let run = move |_: &mut Attempt<'_>| Arc::strong_count(&token) > 0;
        pool.lock().jobs.push_back(Job { deadline, run: Box::new(run) });
    }

    #[test]
    fn expired_jobs_and_those_of_closed_pool_are_dropped() {
        let (pool, token, later) = (Pool::new("test", 1, 1, None), Arc::new(()), in_an_hour());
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
    fn budget_ends_with_cpu_time_or_deadline() {
        let late = Budget::start(u32::MAX, Instant::now());
        assert!(late.is_exhausted() && !late.is_cpu_time_used());
        let short = Budget::start(1, in_an_hour());
        while !short.is_exhausted() {
            std::hint::spin_loop();
        }
        assert!(short.is_cpu_time_used());
    }
}
