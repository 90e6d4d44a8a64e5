//! Limits how long client tasks run before the other tasks of their thread get a turn.
//!
//! A worker thread serves client connections, but also acknowledges packets and sends heartbeats. Tokio runs
//! ready tasks in order and counts operations, not time. Thousands of ready connections, or a few expensive
//! ones, could therefore make the node appear dead to its peers.
//!
//! The client tasks of a thread share a time budget. Once it is spent, they wait in order of arrival, while
//! the thread polls for I/O and runs its other tasks. The oldest then continue with a new budget. Until the
//! budget is spent, a task runs as soon as it is woken.
//!
//! A running task cannot be interrupted. It yields if it has run for a whole turn when it uses its socket or
//! calls [`yield_if_due`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::time::Instant;

/// The time for which a thread's client tasks may run before its other tasks do.
const TURN_DURATION: Duration = Duration::from_millis(1);
/// The maximum number of waiting tasks that are woken for one turn. Those that do not fit wait again.
const MAX_TASKS_PER_TURN: usize = 128;

thread_local! {
    static TURNS: RefCell<Option<Turns>> = const { RefCell::new(None) };
}

/// The budget and the waiting client tasks of one thread.
#[derive(Default)]
struct Turns {
    /// The time for which client tasks have run in this turn.
    spent: Duration,
    /// The time at which the poll in progress began.
    running_since: Option<Instant>,
    /// The number of tickets issued. A ready task keeps its ticket, and so its position, until it has run.
    tickets: u64,
    waiting: BTreeMap<u64, Waker>,
    /// The highest ticket that may run in this turn, or `None` if no task waits and `run_turns` is not running.
    last_admitted: Option<u64>,
}

impl Turns {
    /// Returns `true` if the task that owns `ticket` may run now. Otherwise, queues it for a later turn.
    fn admit(&mut self, ticket: &mut Option<u64>, waker: &Waker) -> bool {
        let number = ticket.take().unwrap_or_else(|| {
            self.tickets += 1;
            self.tickets
        });
        if self.spent < TURN_DURATION && self.last_admitted.is_none_or(|last| number <= last) {
            self.running_since = Some(Instant::now());
            return true;
        }
        *ticket = Some(number);
        self.waiting.insert(number, waker.clone());
        if self.last_admitted.is_none() {
            self.last_admitted = Some(0);
            tokio::spawn(run_turns());
        }
        false
    }

    fn end_poll(&mut self) {
        self.spent += self.running_since.take().map_or(Duration::ZERO, |since| since.elapsed());
    }

    /// Renews the budget, and wakes the tasks that have waited longest. Returns `false` if none waited.
    fn start_turn(&mut self) -> bool {
        self.spent = Duration::ZERO;
        let oldest = std::iter::from_fn(|| self.waiting.pop_first()).take(MAX_TASKS_PER_TURN);
        let mut last = 0;
        for (number, waker) in oldest {
            last = number;
            waker.wake();
        }
        self.last_admitted = (last > 0).then_some(last);
        self.last_admitted.is_some()
    }
}

/// Calls `action` with this thread's state. Returns `None` if [`enable`] was not called on this thread.
fn with_turns<T>(action: impl FnOnce(&mut Turns) -> T) -> Option<T> {
    TURNS.with_borrow_mut(|turns| turns.as_mut().map(action))
}

/// Starts turns until no task waits.
async fn run_turns() {
    loop {
        // This lets the runtime poll for I/O and timers, and run the tasks that they wake.
        tokio::task::yield_now().await;
        if with_turns(Turns::start_turn) != Some(true) {
            return;
        }
    }
}

/// Makes the client tasks of the current thread take turns. The thread must run one current-thread runtime.
pub fn enable() {
    TURNS.set(Some(Turns::default()));
}

/// Wraps the whole future of a client task, so that it runs only within its thread's budget for clients.
///
/// Has no effect on a thread that has not called [`enable`].
pub fn client_task<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let mut future = Box::pin(future);
    let mut ticket = None;
    poll_fn(move |cx| {
        if with_turns(|turns| turns.admit(&mut ticket, cx.waker())) == Some(false) {
            return Poll::Pending;
        }
        let poll = future.as_mut().poll(cx);
        with_turns(Turns::end_poll);
        poll
    })
}

/// Yields to the thread's other tasks if the current client task has run for a whole turn.
pub async fn yield_if_due() {
    poll_fn(|cx| poll_proceed(cx)).await;
}

/// Returns `Pending` and reschedules the current client task if it has run for a whole turn.
pub(crate) fn poll_proceed(cx: &Context<'_>) -> Poll<()> {
    let since = with_turns(|turns| turns.running_since).flatten();
    if since.is_some_and(|since| since.elapsed() >= TURN_DURATION) {
        cx.waker().wake_by_ref();
        return Poll::Pending;
    }
    Poll::Ready(())
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use futures_util::FutureExt;

    use super::*;

    /// Advances the paused clock without yielding, as a long computation would.
    fn work_for_a_turn() {
        let _ = tokio::time::advance(TURN_DURATION).now_or_never();
    }

    #[tokio::test(start_paused = true)]
    async fn other_task_runs_between_expensive_clients() {
        enable();
        let count = 2 * MAX_TASKS_PER_TURN;
        let order = Arc::new(Mutex::new(Vec::new()));
        for client in 0..count {
            let order = Arc::clone(&order);
            tokio::spawn(client_task(async move {
                work_for_a_turn();
                order.lock().unwrap().push(client);
            }));
        }
        let served = Arc::clone(&order);
        let other = tokio::spawn(async move {
            let mut seen = 0;
            while seen < count {
                let before = std::mem::replace(&mut seen, served.lock().unwrap().len());
                assert!(seen - before <= 2, "{} clients ran in a row", seen - before);
                tokio::task::yield_now().await;
            }
        });
        other.await.unwrap();
        assert!(order.lock().unwrap().is_sorted());
    }

    #[tokio::test(start_paused = true)]
    async fn client_yields_only_after_a_whole_turn() {
        enable();
        let client = client_task(async {
            assert!(yield_if_due().now_or_never().is_some());
            work_for_a_turn();
            assert!(yield_if_due().now_or_never().is_none());
            yield_if_due().await;
        });
        tokio::spawn(client).await.unwrap();
    }
}
