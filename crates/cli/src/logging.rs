//! Non-blocking, rate-limited logging to standard error, as text or JSON.
//!
//! The reader of the log can be slow or stuck, such as a paused terminal or a container engine waiting for
//! its disk. Lines therefore go through a bounded queue to a dedicated thread. Overflowing lines are dropped
//! and counted.
//!
//! A flood of rejected requests or a flapping peer could fill the disk and hide other messages. Only the
//! first warnings from each call site per period are written, and the rest are counted.
//!
//! The audit log must be complete, so no filter applies to it, and the end of the queue is reserved for it. Only its
//! denials are rate-limited, because anyone can cause them.

use std::collections::HashMap;
use std::fmt::Debug;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use gramme_admin::sanitize::sanitize;
use gramme_config::config::{AUDIT_TARGET, LogFormat};
use gramme_config::log_names;
use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{fmt, registry};

const QUEUE_CAPACITY: usize = 4_096;
/// The number of queued lines at which even the changes in the audit log are dropped.
const AUDIT_QUEUE_CAPACITY: usize = 4 * QUEUE_CAPACITY;
/// The maximum time to wait for queued log lines when the process exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of warnings written per call site and `RATE_LIMIT_PERIOD`.
const MAX_LINES_PER_CALLSITE: u64 = 20;
/// The maximum number of denials written per call site and rate limit period. It is higher so that
/// harmless ones cannot hide an attack.
const MAX_AUDIT_LINES_PER_CALLSITE: u64 = 1_000;
const RATE_LIMIT_PERIOD: Duration = Duration::from_secs(60);

static QUEUE: OnceLock<Queue> = OnceLock::new();

/// Starts non-blocking, rate-limited logging to standard error, as text or JSON. `directives` filter the log,
/// for example `info` or `warn,gramme_storage=debug`.
pub fn start(format: LogFormat, directives: &str) -> anyhow::Result<()> {
    let filter = directives.parse::<Targets>()?.with_target(AUDIT_TARGET, Level::INFO);
    // Duplicate the descriptor, because a thread blocked on `io::stderr()` would hold its lock.
    let out = File::from(io::stderr().as_fd().try_clone_to_owned()?);
    let queue = Queue::start(out)?;
    let layer = fmt::layer().with_writer(queue.clone()).log_internal_errors(false);
    let lines = registry().with(filter).with(RateLimiter::default());
    match format {
        LogFormat::Json => lines.with(layer.json().flatten_event(true)).try_init()?,
        LogFormat::Text => {
            lines.with(layer.with_ansi(io::stderr().is_terminal()).with_target(false)).try_init()?;
        }
    }
    let _ = QUEUE.set(queue);
    Ok(())
}

/// Prints a sanitized line to standard error, through the log queue if there is one, to avoid blocking.
pub(crate) fn print_stderr(line: &str) {
    let line = sanitize(line) + "\n";
    // If the write fails, only the exit code reports the error.
    let _ = match QUEUE.get() {
        Some(queue) => queue.clone().write_all(line.as_bytes()),
        None => io::stderr().write_all(line.as_bytes()),
    };
}

/// Waits up to one second for all queued log lines to be written.
pub fn flush() {
    let Some(queue) = QUEUE.get() else { return };
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    while queue.pending.load(Ordering::Acquire) > 0 && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// A non-blocking log writer that queues lines for the log thread, and drops them if the queue is full.
#[derive(Clone, Debug)]
struct Queue {
    lines: SyncSender<Vec<u8>>,
    /// The number of queued log lines that have not been written yet.
    pending: Arc<AtomicU64>,
    dropped: Arc<AtomicU64>,
    /// The number of pending lines at which this writer drops its lines.
    capacity: usize,
}

impl MakeWriter<'_> for Queue {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        self.clone()
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> Self {
        let is_change = metadata.target() == AUDIT_TARGET && *metadata.level() == Level::INFO;
        Self { capacity: if is_change { AUDIT_QUEUE_CAPACITY } else { self.capacity }, ..self.clone() }
    }
}

impl Queue {
    fn new() -> (Self, Receiver<Vec<u8>>) {
        let (lines, queue) = sync_channel(AUDIT_QUEUE_CAPACITY);
        (Self { lines, pending: Arc::default(), dropped: Arc::default(), capacity: QUEUE_CAPACITY }, queue)
    }

    fn start(out: File) -> io::Result<Self> {
        let (this, queue) = Self::new();
        let pending = Arc::clone(&this.pending);
        let dropped = Arc::clone(&this.dropped);
        std::thread::Builder::new()
            .name("log".to_owned())
            .spawn(move || write_all(out, &queue, &pending, &dropped))?;
        Ok(this)
    }
}

impl Write for Queue {
    /// Queues one log line to be written. The formatter passes a complete line in each call.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let is_full = self.pending.fetch_add(1, Ordering::AcqRel) >= self.capacity as u64;
        if is_full || self.lines.try_send(line.to_vec()).is_err() {
            self.pending.fetch_sub(1, Ordering::AcqRel);
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_all(mut out: File, queue: &Receiver<Vec<u8>>, pending: &AtomicU64, dropped: &AtomicU64) {
    for line in queue {
        let annotated = log_names::annotate(&String::from_utf8_lossy(&line));
        let line = annotated.map_or(line, String::into_bytes);
        // The disk may be full or the reader gone. There is nowhere to report the error.
        let _ = out.write_all(&line);
        pending.fetch_sub(1, Ordering::AcqRel);
        let lines = dropped.swap(0, Ordering::Relaxed);
        if lines > 0 {
            tracing::warn!(target: AUDIT_TARGET, lines, "dropped log lines because the log reader was too slow");
        }
    }
}

/// A tracing layer that rate-limits warnings and errors per call site.
#[derive(Debug, Default)]
struct RateLimiter(Mutex<HashMap<Identifier, CallsiteState>>);

#[derive(Debug)]
struct CallsiteState {
    since: Instant,
    count: u64,
}

impl<S: Subscriber> Layer<S> for RateLimiter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        let is_audit = metadata.target() == AUDIT_TARGET;
        if *metadata.level() > Level::WARN {
            return true;
        }
        let limit = if is_audit { MAX_AUDIT_LINES_PER_CALLSITE } else { MAX_LINES_PER_CALLSITE };
        let suppressed = {
            let mut callsites = self.0.lock();
            let now = Instant::now();
            let state =
                callsites.entry(metadata.callsite()).or_insert(CallsiteState { since: now, count: 0 });
            let is_over = now - state.since > RATE_LIMIT_PERIOD;
            let before = if is_over { std::mem::replace(&mut state.count, 0) } else { 0 };
            state.since = if is_over { now } else { state.since };
            state.count += 1;
            if state.count > limit {
                return false;
            }
            before.saturating_sub(limit)
        };
        if suppressed > 0 && is_audit {
            tracing::info!(target: AUDIT_TARGET, lines = suppressed, "audit: suppressed repeated denials");
        } else if suppressed > 0 {
            let mut message = Message::default();
            event.record(&mut message);
            tracing::info!(lines = suppressed, example = message.0, "suppressed repeated log lines");
        }
        true
    }
}

#[derive(Default)]
struct Message(String);

impl Visit for Message {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            self.0 = format!("{value:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_drops_and_counts_lines_without_blocking() {
        let (mut queue, lines) = Queue::new();
        for _ in 0..QUEUE_CAPACITY + 7 {
            queue.write_all(b"line\n").expect("writes never fail");
        }
        assert_eq!(queue.dropped.load(Ordering::Relaxed), 7);
        assert_eq!(lines.try_iter().count(), QUEUE_CAPACITY);
    }

    #[test]
    fn repeated_warnings_are_rate_limited() {
        let written = Arc::new(Mutex::new(Vec::new()));
        #[derive(Clone)]
        struct SharedBuffer(Arc<Mutex<Vec<u8>>>);
        impl Write for SharedBuffer {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                self.0.lock().write(bytes)
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let to = SharedBuffer(Arc::clone(&written));
        let lines =
            registry().with(RateLimiter::default()).with(fmt::layer().with_writer(move || to.clone()));
        tracing::subscriber::with_default(lines, || {
            for number in 0..2_000 {
                tracing::warn!(number, "refused");
                tracing::info!(target: AUDIT_TARGET, number, "allowed");
            }
        });
        let written = String::from_utf8(written.lock().clone()).expect("text");
        let count = |text: &str| written.lines().filter(|line| line.contains(text)).count() as u64;
        assert_eq!((count("refused"), count("allowed")), (MAX_LINES_PER_CALLSITE, 2_000));
    }
}
