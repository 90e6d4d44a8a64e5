//! Threads that read from disk. The lanes' threads must not block, because they also answer pings.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use gramme_api::{Place, Space};
use gramme_object::Key;
use gramme_ring::KeyHash;
use gramme_step::{Input, LoadFailed, Page, Rows};
use gramme_storage::{Name, Range, Store};
use tokio::sync::Notify;

use super::disk::{name, space_of};

/// With several threads, one slow read does not delay the others.
const THREADS: usize = 4;

/// A read from disk.
#[derive(Debug)]
pub(super) enum Job {
    Load { load: u64, place: Place },
    Scan { scan: u64, rows: Rows, after: Option<Place>, limit: usize },
}

/// Finished reads that a lane has not taken yet.
#[derive(Debug, Default)]
struct Results {
    inputs: Mutex<Vec<Input>>,
    ready: Notify,
}

/// The pool of reader threads.
#[derive(Debug)]
pub(super) struct Readers {
    threads: Vec<JoinHandle<()>>,
    stopping: Arc<AtomicBool>,
}

/// A lane's way to the readers.
#[derive(Debug)]
pub(super) struct Reads {
    store: Arc<Store>,
    /// `None` if reads run on the caller's thread.
    jobs: Option<Sender<(Job, Arc<Results>)>>,
    results: Arc<Results>,
}

impl Readers {
    /// Returns also the lanes' ways to them. With `inline`, reads run on the caller's thread. Tests with paused time need this,
    /// because no other thread may work then.
    pub(super) fn start(
        store: &Arc<Store>,
        lanes: usize,
        inline: bool,
    ) -> std::io::Result<(Self, Vec<Reads>)> {
        let mut readers = Self { threads: Vec::new(), stopping: Arc::new(AtomicBool::new(false)) };
        let (jobs, queue) = mpsc::channel::<(Job, Arc<Results>)>();
        let queue = Arc::new(Mutex::new(queue));
        for number in (0..THREADS).filter(|_| !inline) {
            let (store, queue) = (Arc::clone(store), Arc::clone(&queue));
            let stopping = Arc::clone(&readers.stopping);
            let work = move || {
                while let Some((job, results)) = next(&queue).filter(|_| !stopping.load(Ordering::Relaxed)) {
                    results.push(guarded(&store, job));
                }
            };
            readers.threads.push(std::thread::Builder::new().name(format!("reader-{number}")).spawn(work)?);
        }
        let jobs = (!inline).then_some(jobs);
        let reads =
            |_| Reads { store: Arc::clone(store), jobs: jobs.clone(), results: Arc::new(Results::default()) };
        Ok((readers, (0..lanes).map(reads).collect()))
    }

    /// Stops the threads without finishing the queued reads, and releases the store. All lanes must have ended.
    pub(super) fn stop(self) {
        self.stopping.store(true, Ordering::Relaxed);
        for thread in self.threads {
            if thread.join().is_err() {
                tracing::error!("a reader thread panicked");
            }
        }
    }
}

impl Reads {
    pub(super) fn read(&self, job: Job) {
        match &self.jobs {
            // The readers end last.
            Some(jobs) => drop(jobs.send((job, Arc::clone(&self.results)))),
            None => self.results.push(read(&self.store, job)),
        }
    }

    /// Resolves when results are ready.
    pub(super) async fn ready(&self) {
        self.results.ready.notified().await;
    }

    /// Takes the results.
    pub(super) fn take(&self) -> Vec<Input> {
        std::mem::take(&mut self.results.inputs.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Results {
    fn push(&self, input: Input) {
        self.inputs.lock().unwrap_or_else(PoisonError::into_inner).push(input);
        self.ready.notify_one();
    }
}

fn next<T>(queue: &Mutex<Receiver<T>>) -> Option<T> {
    queue.lock().unwrap_or_else(PoisonError::into_inner).recv().ok()
}

/// Turns a panic into a failed read, so that the replica does not wait for ever.
fn guarded(store: &Store, job: Job) -> Input {
    let failed = match &job {
        Job::Load { load, .. } => Input::Loaded { load: *load, result: Err(LoadFailed) },
        Job::Scan { scan, .. } => Input::Scanned { scan: *scan, result: Err(LoadFailed) },
    };
    // This is safe to unwind: the store's locks survive a panic, and nothing else is shared.
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| read(store, job))).unwrap_or_else(|_| {
        tracing::error!("reading a row panicked");
        failed
    })
}

fn read(store: &Store, job: Job) -> Input {
    match job {
        Job::Load { load, place } => {
            let result = store.get(&name(&place)).map_err(|error| {
                tracing::error!(%error, key = ?place.key, "a row could not be read");
                LoadFailed
            });
            Input::Loaded { load, result }
        }
        Job::Scan { scan, rows, after, limit } => {
            let result = page(store, &rows, after.as_ref(), limit).map_err(|error| {
                tracing::error!(%error, ?rows, "rows could not be read");
                LoadFailed
            });
            Input::Scanned { scan, result }
        }
    }
}

fn page(store: &Store, rows: &Rows, after: Option<&Place>, limit: usize) -> Result<Page, String> {
    let (space, partition, first, last) = match *rows {
        Rows::Group { ref prefix, .. } => (prefix.space, prefix.partition, prefix.hash.0, prefix.hash.0),
        Rows::Range { partition, first, last } => (Space::Data, partition, first, last),
        Rows::Hints(target, part) => {
            let (first, last) = part.range();
            (Space::Hints(target), part, first, last)
        }
    };
    let mut range = Range { after: after.map(name), ..Range::new(space_of(space), first, last) };
    if let Rows::Group { prefix, is_reversed } = rows {
        (range.prefix, range.is_reversed) = (prefix.key.as_bytes().clone(), *is_reversed);
    }
    let page = store.scan(&range, limit).map_err(|error| error.to_string())?;
    let place = |name: Name| {
        let key = Key::from_bytes(name.key).map_err(|error| error.to_string())?;
        Ok::<_, String>(Place { space, partition, hash: KeyHash(name.hash), key })
    };
    let rows = page.rows.into_iter().map(|(name, object)| Ok((place(name)?, object)));
    Ok(Page { rows: rows.collect::<Result<_, String>>()?, next: page.next.map(place).transpose()? })
}
