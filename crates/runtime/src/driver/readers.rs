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
//! threads, which run only while a core is idle. Each step of such work starts with a scan, so all of it slows down on a busy
//! node. A higher nice value is not enough, because Linux then lets a thread finish its time slice before a client's next step.
//! Repairs must never stop, so these scans can also use the ordinary readers for a small share of the time.
//!
//! Secondary indexes also have their own threads. The first scan of a term that millions of keys have left can take seconds, and
//! must delay neither the reads of keys nor other indexes. The indexes therefore take turns, and none may use all threads.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use gramme_api::{HashedKey, Namespace};
use gramme_base::TokenBucket;
use gramme_object::Key;
use gramme_ring::KeyHash;
use gramme_step::{IndexPage, IndexRead, IndexRow, Input, LoadFailed, ScanPage, ScanRange};
use gramme_storage::{IndexRange, Range, ReadError, RowKey, Store};
use gramme_wire::peer::Priority;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::Notify;

use super::disk::{index_row_key, row_key, storage_namespace, stored_object};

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

/// The time for which background scans may use the ordinary readers, in microseconds per second.
const BACKGROUND_US_PER_SECOND: u64 = 50_000;
/// The longest time with which one scan counts toward that share, so that a stalled disk does not end it for long.
const MAX_CHARGED_TIME: Duration = Duration::from_millis(500);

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
    /// The share that pays for the reads, if they are background work on an ordinary reader.
    share: Option<Arc<BackgroundShare>>,
}

/// The share of the ordinary readers' time that background scans may use.
#[derive(Debug)]
struct BackgroundShare {
    started_at: Instant,
    /// The remaining time, in microseconds.
    token_bucket: Mutex<TokenBucket>,
}

impl Default for BackgroundShare {
    fn default() -> Self {
        Self {
            started_at: Instant::now(),
            token_bucket: Mutex::new(TokenBucket::new(BACKGROUND_US_PER_SECOND)),
        }
    }
}

impl BackgroundShare {
    fn has_time(&self, now: Instant) -> bool {
        let mut token_bucket = self.token_bucket.lock();
        token_bucket.refill((now - self.started_at).as_micros() as u64);
        token_bucket.has_tokens()
    }

    fn charge(&self, elapsed: Duration) {
        self.token_bucket.lock().consume(elapsed.min(MAX_CHARGED_TIME).as_micros() as u64);
    }
}

/// The job queues of the reader pool.
#[derive(Clone, Debug)]
struct Queues {
    foreground: Sender<ReadBatch>,
    background: Sender<ReadBatch>,
    share: Arc<BackgroundShare>,
    indexes: Arc<IndexQueue>,
}

/// A queue in which the builds of indexes take turns.
#[derive(Debug, Default)]
struct IndexQueue {
    state: Mutex<Turns<ReadBatch>>,
    changed: Condvar,
}

#[derive(Debug)]
struct Turns<T> {
    /// The builds with queued reads, in the order of their next turns.
    waiting: VecDeque<WaitingBuild<T>>,
    /// The build of each running read.
    running: Vec<u64>,
    is_closed: bool,
}

#[derive(Debug)]
struct WaitingBuild<T> {
    build: u64,
    reads: VecDeque<T>,
}

impl<T> Default for Turns<T> {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), running: Vec::new(), is_closed: false }
    }
}

impl<T> Turns<T> {
    fn push(&mut self, build: u64, read: T) {
        match self.waiting.iter_mut().find(|waiting| waiting.build == build) {
            Some(waiting) => waiting.reads.push_back(read),
            None => self.waiting.push_back(WaitingBuild { build, reads: [read].into() }),
        }
    }

    /// Returns the next read that may run, with the build to pass to [`Self::finish`].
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

    fn finish(&mut self, build: u64) {
        if let Some(position) = self.running.iter().position(|running| *running == build) {
            self.running.swap_remove(position);
        }
    }
}

impl IndexQueue {
    fn lock(&self) -> MutexGuard<'_, Turns<ReadBatch>> {
        self.state.lock()
    }

    /// Runs reads until the queue is closed.
    fn serve(&self, store: &Store, sizer: &BatchSizer) {
        let mut turns = self.lock();
        while !turns.is_closed {
            if let Some((build, batch)) = turns.start() {
                drop(turns);
                batch.run(store, sizer);
                turns = self.lock();
                turns.finish(build);
            } else {
                self.changed.wait(&mut turns);
            }
        }
    }

    fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_all();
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
    stopping: Arc<AtomicBool>,
    indexes: Arc<IndexQueue>,
}

/// A worker's handle for submitting disk reads and collecting their results.
#[derive(Debug)]
pub(super) struct ReadHandle {
    store: Arc<Store>,
    /// `None` if reads run on the caller's thread.
    queues: Option<Queues>,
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
        let mut readers = Self { threads: Vec::new(), stopping: Arc::default(), indexes: Arc::default() };
        let sizer = Arc::new(BatchSizer::default());
        let queues = if inline { None } else { Some(readers.spawn(store, &sizer)?) };
        let reads = |_| ReadHandle {
            store: Arc::clone(store),
            queues: queues.clone(),
            sizer: Arc::clone(&sizer),
            results: Arc::new(ReadResults::default()),
        };
        Ok((readers, (0..shard_count).map(reads).collect()))
    }

    /// Starts the threads, and returns their queues.
    fn spawn(&mut self, store: &Arc<Store>, sizer: &Arc<BatchSizer>) -> std::io::Result<Queues> {
        let foreground = self.spawn_readers(store, sizer, Priority::Foreground)?;
        let background = self.spawn_readers(store, sizer, Priority::Background)?;
        for number in 0..INDEX_READER_THREADS {
            let store = Arc::clone(store);
            let sizer = Arc::clone(sizer);
            let queue = Arc::clone(&self.indexes);
            let thread = std::thread::Builder::new().name(format!("index-reader-{number}"));
            self.threads.push(thread.spawn(move || queue.serve(&store, &sizer))?);
        }
        Ok(Queues { foreground, background, share: Arc::default(), indexes: Arc::clone(&self.indexes) })
    }

    /// Starts the threads for the reads with `priority`, and returns their queue.
    fn spawn_readers(
        &mut self,
        store: &Arc<Store>,
        sizer: &Arc<BatchSizer>,
        priority: Priority,
    ) -> std::io::Result<Sender<ReadBatch>> {
        let (sender, queue) = mpsc::channel::<ReadBatch>();
        let queue = Arc::new(Mutex::new(queue));
        for number in 0..READER_THREADS {
            let store = Arc::clone(store);
            let queue = Arc::clone(&queue);
            let stopping = Arc::clone(&self.stopping);
            let sizer = Arc::clone(sizer);
            let work = move || {
                if priority == Priority::Background {
                    run_only_on_idle_cores();
                }
                while let Some(batch) = next(&queue).filter(|_| !stopping.load(Ordering::Relaxed)) {
                    batch.run(&store, &sizer);
                }
            };
            let name = match priority {
                Priority::Foreground => format!("reader-{number}"),
                Priority::Background => format!("background-{number}"),
            };
            self.threads.push(std::thread::Builder::new().name(name).spawn(work)?);
        }
        Ok(sender)
    }

    /// Stops the reader threads without finishing queued reads, and releases the store. All workers must have
    /// exited.
    pub(super) fn stop(mut self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.indexes.close();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a reader thread panicked");
            }
        }
    }
}

impl Drop for ReaderPool {
    fn drop(&mut self) {
        self.indexes.close();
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
        let Some(Queues { indexes, .. }) = &self.queues else {
            return self.submit(jobs, Priority::Foreground);
        };
        indexes.lock().push(build, ReadBatch { jobs, results: Arc::clone(&self.results), share: None });
        indexes.changed.notify_one();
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
        let (queue, share) = match priority {
            Priority::Foreground => (&queues.foreground, None),
            Priority::Background if queues.share.has_time(Instant::now()) => {
                (&queues.foreground, Some(Arc::clone(&queues.share)))
            }
            Priority::Background => (&queues.background, None),
        };
        // The readers outlive the workers, so sending cannot fail.
        drop(queue.send(ReadBatch { jobs, results: Arc::clone(&self.results), share }));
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
        let charged = self.share.map(|share| (share, Instant::now()));
        let inputs = self.jobs.into_iter().map(run).collect();
        if let Some((share, started_at)) = charged {
            share.charge(started_at.elapsed());
        }
        self.results.extend(inputs);
    }
}

impl ReadResults {
    fn extend(&self, inputs: Vec<Input>) {
        self.inputs.lock().extend(inputs);
        self.ready.notify_one();
    }
}

/// Lets any other thread preempt the current one at once. Does nothing on systems other than Linux.
fn run_only_on_idle_cores() {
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

fn next<T>(queue: &Mutex<Receiver<T>>) -> Option<T> {
    queue.lock().recv().ok()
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
            let rows = page.rows.into_iter().map(|(name, _)| to_row(name)).collect();
            Ok(IndexPage { rows, through: page.next.map(to_row) })
        }
        IndexRead::Missing(expected) => {
            let mut rows = Vec::new();
            for row in expected {
                if store.get(&index_row_key(row.clone())).map_err(log)?.is_none() {
                    rows.push(row);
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
    use gramme_ring::PartitionId;
    use gramme_storage::{EngineKind, Hooks, Options};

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

    #[cfg(target_os = "linux")]
    #[test]
    fn background_thread_has_idle_policy() {
        use thread_priority::{NormalThreadSchedulePolicy, ThreadSchedulePolicy};

        let thread = std::thread::spawn(|| {
            run_only_on_idle_cores();
            thread_priority::thread_schedule_policy()
        });
        let policy = thread.join().expect("no panic").expect("a policy");
        assert_eq!(policy, ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Idle));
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
        let (foreground, queue) = mpsc::channel();
        let (background, background_queue) = mpsc::channel();
        // No time passes for this share during the test.
        let started_at = Instant::now() + Duration::from_secs(3_600);
        let share = Arc::new(BackgroundShare { started_at, ..BackgroundShare::default() });
        let indexes = Arc::new(IndexQueue::default());
        let handle = ReadHandle {
            store: store.into(),
            queues: Some(Queues {
                foreground,
                background,
                share: Arc::clone(&share),
                indexes: Arc::clone(&indexes),
            }),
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
            queue.try_iter().map(run).collect::<Vec<_>>()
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
        assert!(queue.try_recv().is_ok_and(|batch| batch.share.is_some()));
        share.charge(Duration::from_secs(3_600));
        handle.read(scan(), Priority::Background);
        assert_eq!((queue.try_iter().count(), background_queue.try_iter().count()), (0, 1));
        assert!(share.has_time(started_at + Duration::from_secs(10)));
        assert_eq!(indexes.lock().waiting.len(), 1);
    }
}
