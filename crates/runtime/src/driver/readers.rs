//! A thread pool for blocking disk reads.
//!
//! Worker threads must not block, because they also respond to pings.
//!
//! Waking a reader and then the worker costs about as much as reading a row from the page cache, so a reader takes
//! several point reads at once. Reads that wait for the disk must run in parallel instead, so the size of a batch
//! depends on how fast the latest reads were.
//!
//! Repairs, transfers and garbage collection can have dozens of scans in flight, and keep several cores busy. The rate limit
//! reacts only after clients have been delayed, and counts bytes instead of CPU time. These scans therefore have their own
//! threads, which any other thread preempts. Each step of such work starts with a scan, so all of it slows down on a busy
//! node. A higher nice value is not enough, because Linux then lets a thread finish its time slice before a client's next step.
//! Each core has its own run queue, so a scan can still run while a worker waits for another core.
//! Repairs must never stop, so these scans use the ordinary readers while they get less than a small share of the time.
//!
//! Secondary indexes also have their own threads. The first scan of a term that millions of keys have left can take seconds, and
//! must delay neither the reads of keys nor other indexes. The indexes therefore take turns, and none may use all threads.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use gramme_api::{HashedKey, Namespace};
use gramme_object::Key;
use gramme_ring::KeyHash;
use gramme_step::{IndexEntry, IndexPage, IndexRead, IndexRow, Input, LoadFailed, ScanPage, ScanRange};
use gramme_storage::raw::{IndexRange, Range, ReadError, RowKey, Store};
use gramme_wire::peer::Priority;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::Notify;

use super::disk::{index_row_key, index_value, row_key, storage_namespace, stored_object};

/// The number of disk reader threads for each priority. With several threads, one slow read does not delay other reads.
const READER_THREADS: usize = 4;
/// The number of further threads that read secondary indexes.
const INDEX_READER_THREADS: usize = 4;
const MAX_THREADS_PER_INDEX: usize = 2;
/// The maximum number of point reads in one batch.
const MAX_BATCH_READS: usize = 16;
/// The time from which a point read is assumed to have waited for the disk.
const SLOW_READ: Duration = Duration::from_micros(100);
/// The number of consecutive fast reads that make a batch one read larger.
const FAST_READS_PER_STEP: usize = 4;

/// Background scans get at least the time of one thread divided by this number.
const BACKGROUND_SHARE_DIVISOR: u64 = 20;
/// The longest past period whose unused share scans can make up for, in microseconds.
const MAX_SHARE_ARREARS_US: u64 = 1_000_000;
/// The longest future period whose share scans can use in advance, in microseconds. This is how long they pause at most after a
/// stalled disk, or when a node stops being idle, so it is well below the timeouts of repairs.
const MAX_SHARE_ADVANCE_US: u64 = 3_000_000;

/// A point read or range scan for a reader thread to execute.
#[derive(Debug)]
pub(super) enum ReadJob {
    Load { load: u64, hashed_key: HashedKey },
    Scan { scan: u64, rows: ScanRange, after: Option<HashedKey>, limit: usize },
    Index { read: u64, rows: IndexRead, submitted_at: Instant },
}

/// Reads that one reader thread executes in order.
#[derive(Debug)]
struct ReadBatch {
    jobs: Vec<ReadJob>,
    results: Arc<ReadResults>,
    charge: Charge,
}

/// The way in which a batch counts toward the [`BackgroundShare`].
#[derive(Debug)]
enum Charge {
    None,
    /// The batch occupies an ordinary reader, also while it waits for the disk.
    Elapsed(Arc<BackgroundShare>),
    /// The batch runs on a background thread, which may mostly wait for other threads.
    CpuTime(Arc<BackgroundShare>),
}

/// The minimum share of time for which background scans run.
///
/// Scans on background threads count too. Each scan causes about as much work on the workers, so a share on top of the idle
/// time would overload a node that had time to spare.
#[derive(Debug)]
struct BackgroundShare {
    started_at: Instant,
    /// The time up to which scans have had their share, in microseconds since `started_at`. It has no lock, because a
    /// background thread can be preempted for long.
    covered_until_us: AtomicU64,
}

impl Default for BackgroundShare {
    fn default() -> Self {
        Self { started_at: Instant::now(), covered_until_us: AtomicU64::new(0) }
    }
}

impl BackgroundShare {
    fn is_due(&self, now: Instant) -> bool {
        self.covered_until_us.load(Ordering::Relaxed) <= (now - self.started_at).as_micros() as u64
    }

    /// Records a scan that has taken `time` and has ended at `now`.
    fn charge(&self, now: Instant, time: Duration) {
        let now_us = (now - self.started_at).as_micros() as u64;
        let added_us = BACKGROUND_SHARE_DIVISOR * time.as_micros() as u64;
        self.covered_until_us.update(Ordering::Relaxed, Ordering::Relaxed, |covered_us| {
            let from_us = covered_us.max(now_us.saturating_sub(MAX_SHARE_ARREARS_US));
            (from_us + added_us).min(now_us + MAX_SHARE_ADVANCE_US)
        });
    }
}

/// The job queues of the reader pool.
#[derive(Debug, Default)]
struct Queues {
    foreground: ReadQueue<VecDeque<ReadBatch>>,
    background: ReadQueue<VecDeque<ReadBatch>>,
    share: Arc<BackgroundShare>,
    indexes: ReadQueue<Turns<ReadBatch>>,
}

impl Queues {
    fn close(&self) {
        self.foreground.close();
        self.background.close();
        self.indexes.close();
    }
}

/// A queue of reads, which start in the order `O`.
///
/// It uses the locks of the standard library, whose waiting threads do not yield. Each yield gives up a time slice, so on a busy
/// machine, reads would wait for many milliseconds. A fair lock could also be handed to a background thread that is not running.
#[derive(Debug, Default)]
struct ReadQueue<O> {
    state: std::sync::Mutex<QueuedReads<O>>,
    changed: std::sync::Condvar,
}

#[derive(Debug, Default)]
struct QueuedReads<O> {
    order: O,
    is_closed: bool,
}

/// The order in which queued reads start.
trait Order {
    type Read;
    /// Identifies a running read.
    type Ticket;

    /// Removes and returns the next read that may run.
    fn start(&mut self) -> Option<(Self::Ticket, Self::Read)>;

    /// Ends a running read. Returns `true` if that may allow two others to start.
    fn finish(&mut self, ticket: Self::Ticket) -> bool;
}

impl<O: Order> ReadQueue<O> {
    fn lock(&self) -> std::sync::MutexGuard<'_, QueuedReads<O>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `add`, which queues one read, and wakes a thread for it.
    fn push(&self, add: impl FnOnce(&mut O)) {
        add(&mut self.lock().order);
        self.changed.notify_one();
    }

    /// Passes reads to `run` until the queue is closed.
    fn serve(&self, run: impl Fn(O::Read)) {
        let mut queued = self.lock();
        while !queued.is_closed {
            if let Some((ticket, read)) = queued.order.start() {
                drop(queued);
                run(read);
                queued = self.lock();
                if queued.order.finish(ticket) {
                    self.changed.notify_one();
                }
            } else {
                queued = self.changed.wait(queued).unwrap_or_else(PoisonError::into_inner);
            }
        }
    }

    fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_all();
    }
}

impl Order for VecDeque<ReadBatch> {
    type Read = ReadBatch;
    type Ticket = ();

    fn start(&mut self) -> Option<((), ReadBatch)> {
        Some(((), self.pop_front()?))
    }

    fn finish(&mut self, (): ()) -> bool {
        false
    }
}

/// An order in which the builds of indexes take turns.
#[derive(Debug)]
struct Turns<T> {
    /// The builds with queued reads, in the order of their next turns.
    waiting: VecDeque<WaitingBuild<T>>,
    /// The build of each running read.
    running: Vec<u64>,
}

#[derive(Debug)]
struct WaitingBuild<T> {
    build: u64,
    reads: VecDeque<T>,
}

impl<T> Default for Turns<T> {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), running: Vec::new() }
    }
}

impl<T> Turns<T> {
    fn push(&mut self, build: u64, read: T) {
        match self.waiting.iter_mut().find(|waiting| waiting.build == build) {
            Some(waiting) => waiting.reads.push_back(read),
            None => self.waiting.push_back(WaitingBuild { build, reads: [read].into() }),
        }
    }
}

impl<T> Order for Turns<T> {
    type Read = T;
    /// The read's build.
    type Ticket = u64;

    fn start(&mut self) -> Option<(u64, T)> {
        // The last thread is reserved for an index that has none.
        let limit = if self.running.len() + 1 < INDEX_READER_THREADS { MAX_THREADS_PER_INDEX } else { 1 };
        let threads = |build: u64| self.running.iter().filter(|running| **running == build).count();
        let position = self.waiting.iter().position(|waiting| threads(waiting.build) < limit)?;
        let WaitingBuild { build, mut reads } = self.waiting.remove(position)?;
        let read = reads.pop_front()?;
        if !reads.is_empty() {
            self.waiting.push_back(WaitingBuild { build, reads });
        }
        self.running.push(build);
        Some((build, read))
    }

    fn finish(&mut self, build: u64) -> bool {
        if let Some(position) = self.running.iter().position(|running| *running == build) {
            self.running.swap_remove(position);
        }
        // This build may now use the reserved thread, and another one may get a second thread.
        self.waiting.len() > 1
    }
}

/// Chooses the number of point reads per batch.
#[derive(Debug, Default)]
struct BatchSizer {
    /// The number of point reads since the last slow one.
    fast_reads: AtomicUsize,
}

impl BatchSizer {
    fn size(&self) -> usize {
        (1 + self.fast_reads.load(Ordering::Relaxed) / FAST_READS_PER_STEP).min(MAX_BATCH_READS)
    }

    fn record(&self, elapsed: Duration) {
        if elapsed >= SLOW_READ {
            self.fast_reads.store(0, Ordering::Relaxed);
        } else if self.size() < MAX_BATCH_READS {
            self.fast_reads.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The results of completed disk reads that a worker has not collected yet.
#[derive(Debug, Default)]
struct ReadResults {
    inputs: Mutex<Vec<Input>>,
    ready: Notify,
}

/// The pool of threads that execute blocking disk reads.
#[derive(Debug)]
pub(super) struct ReaderPool {
    threads: Vec<JoinHandle<()>>,
    queues: Arc<Queues>,
}

/// A worker's handle for submitting disk reads and collecting their results.
#[derive(Debug)]
pub(super) struct ReadHandle {
    store: Arc<Store>,
    /// `None` if reads run on the caller's thread.
    queues: Option<Arc<Queues>>,
    sizer: Arc<BatchSizer>,
    results: Arc<ReadResults>,
}

impl ReaderPool {
    /// Starts the reader threads, and returns the pool with one `ReadHandle` per shard.
    ///
    /// If `inline` is set, reads run on the caller's thread. Tests with paused time need this, because no
    /// other thread may run while they advance.
    pub(super) fn start(
        store: &Arc<Store>,
        shard_count: usize,
        inline: bool,
    ) -> std::io::Result<(Self, Vec<ReadHandle>)> {
        let mut readers = Self { threads: Vec::new(), queues: Arc::default() };
        let sizer = Arc::new(BatchSizer::default());
        if !inline {
            readers.spawn(store, &sizer)?;
        }
        let queues = (!inline).then(|| Arc::clone(&readers.queues));
        let reads = |_| ReadHandle {
            store: Arc::clone(store),
            queues: queues.clone(),
            sizer: Arc::clone(&sizer),
            results: Arc::new(ReadResults::default()),
        };
        Ok((readers, (0..shard_count).map(reads).collect()))
    }

    fn spawn(&mut self, store: &Arc<Store>, sizer: &Arc<BatchSizer>) -> std::io::Result<()> {
        self.spawn_readers(store, sizer, Priority::Foreground)?;
        self.spawn_readers(store, sizer, Priority::Background)?;
        for number in 0..INDEX_READER_THREADS {
            let store = Arc::clone(store);
            let sizer = Arc::clone(sizer);
            let queues = Arc::clone(&self.queues);
            let thread = std::thread::Builder::new().name(format!("index-reader-{number}"));
            self.threads.push(thread.spawn(move || queues.indexes.serve(|batch| batch.run(&store, &sizer)))?);
        }
        Ok(())
    }

    /// Starts the threads for the reads with `priority`.
    fn spawn_readers(
        &mut self,
        store: &Arc<Store>,
        sizer: &Arc<BatchSizer>,
        priority: Priority,
    ) -> std::io::Result<()> {
        for number in 0..READER_THREADS {
            let store = Arc::clone(store);
            let queues = Arc::clone(&self.queues);
            let sizer = Arc::clone(sizer);
            let work = move || match priority {
                Priority::Foreground => queues.foreground.serve(|batch| batch.run(&store, &sizer)),
                Priority::Background => {
                    set_lowest_priority();
                    queues.background.serve(|batch| batch.run(&store, &sizer));
                }
            };
            let name = match priority {
                Priority::Foreground => format!("reader-{number}"),
                Priority::Background => format!("background-{number}"),
            };
            self.threads.push(std::thread::Builder::new().name(name).spawn(work)?);
        }
        Ok(())
    }

    /// Stops the reader threads without finishing queued reads, and releases the store. All workers must have
    /// exited.
    pub(super) fn stop(mut self) {
        self.queues.close();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a reader thread panicked");
            }
        }
    }
}

impl Drop for ReaderPool {
    fn drop(&mut self) {
        self.queues.close();
    }
}

impl ReadHandle {
    /// Submits a read that does not share its thread with others, such as a scan.
    pub(super) fn read(&self, job: ReadJob, priority: Priority) {
        self.submit(vec![job], priority);
    }

    pub(super) fn read_index(&self, read: u64, rows: IndexRead) {
        let build = match &rows {
            IndexRead::Range { from, .. } => from.build,
            // The periodic checks of all builds share one turn. No build has this number.
            IndexRead::Missing(_) => u64::MAX,
        };
        let jobs = vec![ReadJob::Index { read, rows, submitted_at: Instant::now() }];
        let Some(Queues { indexes, .. }) = self.queues.as_deref() else {
            return self.submit(jobs, Priority::Foreground);
        };
        let batch = ReadBatch { jobs, results: Arc::clone(&self.results), charge: Charge::None };
        indexes.push(|turns| turns.push(build, batch));
    }

    /// Submits all of `loads` in batches, and leaves it empty.
    pub(super) fn read_all(&self, loads: &mut Vec<ReadJob>) {
        let mut loads = loads.drain(..);
        while loads.len() > 0 {
            self.submit(loads.by_ref().take(self.sizer.size()).collect(), Priority::Foreground);
        }
    }

    fn submit(&self, jobs: Vec<ReadJob>, priority: Priority) {
        let Some(queues) = &self.queues else {
            return self.results.extend(jobs.into_iter().map(|job| read(&self.store, job)).collect());
        };
        let (queue, charge) = match priority {
            Priority::Foreground => (&queues.foreground, Charge::None),
            Priority::Background if queues.share.is_due(Instant::now()) => {
                (&queues.foreground, Charge::Elapsed(Arc::clone(&queues.share)))
            }
            Priority::Background => (&queues.background, Charge::CpuTime(Arc::clone(&queues.share))),
        };
        let batch = ReadBatch { jobs, results: Arc::clone(&self.results), charge };
        queue.push(|batches| batches.push_back(batch));
    }

    /// Waits until the results of this worker's background disk reads are available.
    pub(super) async fn ready(&self) {
        self.results.ready.notified().await;
    }

    /// Removes and returns the results of all of this worker's completed disk reads.
    pub(super) fn take(&self) -> Vec<Input> {
        std::mem::take(&mut self.results.inputs.lock())
    }
}

impl ReadBatch {
    fn run(self, store: &Store, sizer: &BatchSizer) {
        let run = |job: ReadJob| {
            let started_at = matches!(job, ReadJob::Load { .. }).then(Instant::now);
            let input = read_catching_panics(store, job);
            if let Some(started_at) = started_at {
                sizer.record(started_at.elapsed());
            }
            input
        };
        let inputs = self.charge.measure(|| self.jobs.into_iter().map(run).collect());
        self.results.extend(inputs);
    }
}

impl Charge {
    /// Runs `work`, and charges its time.
    fn measure<T>(self, work: impl FnOnce() -> T) -> T {
        match self {
            Self::None => work(),
            Self::Elapsed(share) => {
                let started_at = Instant::now();
                let result = work();
                share.charge(Instant::now(), started_at.elapsed());
                result
            }
            Self::CpuTime(share) => {
                let before = thread_cpu_time();
                let result = work();
                share.charge(Instant::now(), thread_cpu_time().saturating_sub(before));
                result
            }
        }
    }
}

fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

impl ReadResults {
    fn extend(&self, inputs: Vec<Input>) {
        self.inputs.lock().extend(inputs);
        self.ready.notify_one();
    }
}

/// Lets any other thread preempt the current one at once. Does nothing on systems other than Linux.
fn set_lowest_priority() {
    #[cfg(target_os = "linux")]
    {
        use thread_priority::{NormalThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy};

        let thread = thread_priority::thread_native_id();
        let policy = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Idle);
        if let Err(error) =
            thread_priority::set_thread_priority_and_policy(thread, ThreadPriority::Min, policy)
        {
            tracing::debug!(?error, "cannot lower the priority of a background thread");
        }
    }
}

/// Executes a read and converts a panic into a failed read, so that the replica does not wait indefinitely.
fn read_catching_panics(store: &Store, job: ReadJob) -> Input {
    let failed = match &job {
        ReadJob::Load { load, .. } => Input::Loaded { load: *load, result: Err(LoadFailed) },
        ReadJob::Scan { scan, .. } => Input::Scanned { scan: *scan, result: Err(LoadFailed) },
        ReadJob::Index { read, .. } => Input::IndexRead { read: *read, result: Err(LoadFailed) },
    };
    // This is safe to unwind: the store's locks survive a panic, and nothing else is shared.
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| read(store, job))).unwrap_or_else(|_| {
        tracing::error!("reading a row panicked");
        failed
    })
}

fn read(store: &Store, job: ReadJob) -> Input {
    match job {
        ReadJob::Load { load, hashed_key } => {
            let result = store.get(&row_key(&hashed_key)).map_err(|error| {
                tracing::error!(%error, key = ?hashed_key.key, "a row could not be read");
                LoadFailed
            });
            Input::Loaded { load, result: result.map(|row| row.map(stored_object)) }
        }
        ReadJob::Scan { scan, rows, after, limit } => {
            let result = scan_page(store, &rows, after.as_ref(), limit).map_err(|error| {
                tracing::error!(%error, ?rows, "rows could not be read");
                LoadFailed
            });
            Input::Scanned { scan, result }
        }
        ReadJob::Index { read, rows, submitted_at } => {
            Input::IndexRead { read, result: read_index(store, rows, submitted_at) }
        }
    }
}

fn read_index(store: &Store, rows: IndexRead, submitted_at: Instant) -> Result<IndexPage, LoadFailed> {
    let log = |error: ReadError| {
        tracing::error!(%error, "index rows could not be read");
        LoadFailed
    };
    match rows {
        IndexRead::Range { from, to, is_reversed, limit, timeout_ms } => {
            let deadline =
                timeout_ms.map(|timeout_ms| submitted_at + Duration::from_millis(timeout_ms.into()));
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Err(LoadFailed);
            }
            let range = IndexRange { from: index_row_key(from), to: index_row_key(to), is_reversed };
            let page = store.scan_index(&range, limit, deadline).map_err(log)?;
            let to_row = |name: RowKey| IndexRow { build: name.hash, row: name.key };
            let to_entry = |(name, row)| IndexEntry { row: to_row(name), value: index_value(&row) };
            let rows = page.rows.into_iter().map(to_entry).collect();
            Ok(IndexPage { rows, through: page.next.map(to_row) })
        }
        IndexRead::Missing(expected) => {
            let mut rows = Vec::new();
            for entry in expected {
                let stored = store.get(&index_row_key(entry.row.clone())).map_err(log)?;
                if stored.as_ref().map(index_value) != Some(entry.value) {
                    rows.push(entry);
                }
            }
            Ok(IndexPage { rows, through: None })
        }
    }
}

fn scan_page(
    store: &Store,
    rows: &ScanRange,
    after: Option<&HashedKey>,
    limit: usize,
) -> Result<ScanPage, String> {
    let (namespace, partition, first, last) = match *rows {
        ScanRange::Group { ref prefix, .. } => {
            (prefix.namespace, prefix.partition, prefix.hash.0, prefix.hash.0)
        }
        ScanRange::Range { partition, first, last } => (Namespace::Data, partition, first, last),
        ScanRange::Keys(ref keys) => {
            return ScanPage::from_keys(keys, |key| {
                store.get(&row_key(key)).map(|row| row.map(stored_object)).map_err(|error| error.to_string())
            });
        }
        ScanRange::Hints(target, part) => {
            let (first, last) = part.range();
            (Namespace::Hints(target), part, first, last)
        }
    };
    let mut range =
        Range { after: after.map(row_key), ..Range::new(storage_namespace(namespace), first, last) };
    if let ScanRange::Group { prefix, is_reversed } = rows {
        range.prefix = prefix.key.as_bytes().clone();
        range.is_reversed = *is_reversed;
    }
    let page = store.scan(&range, limit).map_err(|error| error.to_string())?;
    let to_hashed_key = |name: RowKey| {
        let key = Key::from_bytes(name.key).map_err(|error| error.to_string())?;
        Ok::<_, String>(HashedKey { namespace, partition, hash: KeyHash(name.hash), key })
    };
    let rows = page.rows.into_iter().map(|(name, row)| Ok((to_hashed_key(name)?, stored_object(row))));
    Ok(ScanPage {
        rows: rows.collect::<Result<_, String>>()?,
        next: page.next.map(to_hashed_key).transpose()?,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use gramme_ring::PartitionId;
    use gramme_storage::raw::{EngineKind, Hooks, Options};

    use super::*;

    fn open_store(directory: &tempfile::TempDir) -> Store {
        let path = directory.path().join("data");
        let options = Options::new(Some(EngineKind::Memory), 4);
        Store::create(&path, [1; 16], &options).expect("a new store");
        Store::open(&path, options, Hooks::on_commit(|_| {})).expect("an intact store").store
    }

    #[test]
    fn indexes_take_turns_and_leave_threads_for_others() {
        let mut turns = Turns::default();
        for (read, build) in [1, 1, 1, 2, 2].into_iter().enumerate() {
            turns.push(build, read);
        }
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| turns.start())), [(1, 0), (2, 3), (1, 1)]);
        turns.finish(2);
        assert_eq!(turns.start(), Some((2, 4)));
        turns.finish(2);
        assert_eq!(turns.start(), None);
        turns.finish(1);
        assert_eq!(turns.start(), Some((1, 2)));
    }

    #[test]
    fn end_of_one_index_read_can_start_two() {
        const TIMEOUT: Duration = Duration::from_secs(30);
        let queue = ReadQueue::<Turns<mpsc::Receiver<()>>>::default();
        let (started, starts) = mpsc::channel();
        let run = |end: mpsc::Receiver<()>| {
            started.send(()).expect("the test is running");
            let _ = end.recv();
        };
        let start_count = std::thread::scope(|scope| {
            for _ in 0..INDEX_READER_THREADS {
                scope.spawn(|| queue.serve(run));
            }
            // Each read runs until its sender is dropped.
            let mut ends = Vec::new();
            for build in [1, 2, 3] {
                let (end, read) = mpsc::channel();
                ends.push(end);
                queue.push(|turns| turns.push(build, read));
                starts.recv().expect("a read starts");
            }
            // These cannot start yet. They are added without a wake-up, as if the idle thread had already seen them.
            for build in [1, 3] {
                let (end, read) = mpsc::channel();
                ends.push(end);
                queue.lock().order.push(build, read);
            }
            ends.remove(2);
            let start_count = (0..2).filter(|_| starts.recv_timeout(TIMEOUT).is_ok()).count();
            queue.close();
            start_count
        });
        assert_eq!(start_count, 2);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn background_thread_has_idle_policy() {
        use thread_priority::{NormalThreadSchedulePolicy, ThreadSchedulePolicy};

        let thread = std::thread::spawn(|| {
            set_lowest_priority();
            thread_priority::thread_schedule_policy()
        });
        let policy = thread.join().expect("no panic").expect("a policy");
        assert_eq!(policy, ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Idle));
    }

    #[test]
    fn ordinary_readers_only_make_up_for_missing_idle_time() {
        const SCAN: Duration = Duration::from_millis(1);
        // The scans on background threads in every 100 ms, and those that the ordinary readers must add in 100 seconds.
        for (idle_scans, expected) in [(0, 5_000_u32), (2, 3_000), (5, 0), (50, 0)] {
            let share = BackgroundShare::default();
            let mut ordinary_scans: u32 = 0;
            for step in 0..100_000 {
                let now = share.started_at + step * SCAN;
                if step % 100 < idle_scans {
                    share.charge(now, SCAN);
                } else if share.is_due(now) {
                    share.charge(now, SCAN);
                    ordinary_scans += 1;
                }
            }
            assert!(ordinary_scans.abs_diff(expected) <= 5, "{ordinary_scans} with {idle_scans}");
        }
    }

    #[test]
    fn waiting_is_charged_only_on_ordinary_readers() {
        const TIME: Duration = Duration::from_millis(20);
        let charged = |charge: fn(Arc<BackgroundShare>) -> Charge, work: fn()| {
            let share = Arc::new(BackgroundShare {
                // No time passes for this share during the test.
                started_at: Instant::now() + Duration::from_secs(3_600),
                ..BackgroundShare::default()
            });
            charge(Arc::clone(&share)).measure(work);
            Duration::from_micros(share.covered_until_us.load(Ordering::Relaxed) / BACKGROUND_SHARE_DIVISOR)
        };
        let wait = || std::thread::sleep(TIME);
        let compute = || {
            let end = thread_cpu_time() + TIME;
            while thread_cpu_time() < end {}
        };
        assert!(charged(Charge::Elapsed, wait) >= TIME);
        assert!(charged(Charge::CpuTime, wait) < TIME);
        assert!(charged(Charge::CpuTime, compute) >= TIME);
    }

    #[test]
    fn scan_does_not_start_after_its_timeout() {
        let directory = tempfile::tempdir().expect("a directory");
        let store = open_store(&directory);
        for (timeout_ms, is_read) in [(Some(0), false), (Some(u32::MAX), true), (None, true)] {
            let [from, to] = [1, 2].map(|build| IndexRow { build, ..IndexRow::default() });
            let rows = IndexRead::Range { from, to, is_reversed: false, limit: 1, timeout_ms };
            assert_eq!(read_index(&store, rows, Instant::now()).is_ok(), is_read);
        }
    }

    #[test]
    fn loads_are_batched_while_reads_are_fast_and_have_own_queue() {
        let directory = tempfile::tempdir().expect("a directory");
        let store = open_store(&directory);
        let take = |queue: &ReadQueue<VecDeque<ReadBatch>>| std::mem::take(&mut queue.lock().order);
        // No time passes for this share during the test.
        let started_at = Instant::now() + Duration::from_secs(3_600);
        let share = Arc::new(BackgroundShare { started_at, ..BackgroundShare::default() });
        let queues = Arc::new(Queues { share: Arc::clone(&share), ..Queues::default() });
        let handle = ReadHandle {
            store: store.into(),
            queues: Some(Arc::clone(&queues)),
            sizer: Arc::default(),
            results: Arc::default(),
        };
        let hashed_key = HashedKey {
            namespace: Namespace::Data,
            partition: PartitionId { prefix: 0, depth: 0 },
            hash: KeyHash(1),
            key: Key::new("default", "b", "k").expect("valid parts"),
        };
        let batch_sizes = |count: u64| {
            let mut loads: Vec<_> =
                (0..count).map(|load| ReadJob::Load { load, hashed_key: hashed_key.clone() }).collect();
            handle.read_all(&mut loads);
            let run = |batch: ReadBatch| {
                batch.run(&handle.store, &BatchSizer::default());
                handle.take().len()
            };
            take(&queues.foreground).into_iter().map(run).collect::<Vec<_>>()
        };
        for _ in 0..1_000 {
            handle.sizer.record(Duration::ZERO);
        }
        assert!(batch_sizes(0).is_empty());
        assert_eq!(batch_sizes(40), [MAX_BATCH_READS, MAX_BATCH_READS, 8]);
        handle.sizer.record(SLOW_READ);
        handle.read_index(1, IndexRead::Missing(Vec::new()));
        assert_eq!(batch_sizes(3), [1, 1, 1]);

        let scan = || ReadJob::Scan { scan: 1, rows: ScanRange::Keys(Vec::new()), after: None, limit: 1 };
        handle.read(scan(), Priority::Background);
        assert!(
            take(&queues.foreground)
                .pop_front()
                .is_some_and(|batch| matches!(batch.charge, Charge::Elapsed(_)))
        );
        share.charge(started_at, Duration::from_secs(3_600));
        handle.read(scan(), Priority::Background);
        assert!(take(&queues.foreground).is_empty());
        assert!(
            take(&queues.background)
                .pop_front()
                .is_some_and(|batch| matches!(batch.charge, Charge::CpuTime(_)))
        );
        assert!(share.is_due(started_at + Duration::from_secs(3)));
        assert_eq!(queues.indexes.lock().order.waiting.len(), 1);
    }
}
