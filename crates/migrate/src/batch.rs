//! Copies a batch of keys with a few pipelines.
//!
//! A Redis value can have gigabytes, and reading it would block the source and exhaust this process's memory. The
//! copier therefore first asks for each key's type and size, and then reads as many keys at a time as fit in a
//! budget. The read is a transaction, so the value and its expiry time belong together. If the type has changed
//! in between, the read fails and the key starts again.

use std::ops::Range;
use std::sync::atomic::Ordering;

use redis::{Pipeline, Value};

use crate::connection::{Connection, Failure, Retries, describe, first_error, integer};
use crate::key::{Contents, Kind, SizeLimits, name_obstacle};
use crate::migration::{Migration, Outcome};

/// The total size of the values that one thread reads at a time, in bytes. A larger key is read alone.
const READ_BUDGET_BYTES: usize = 1 << 20;
/// The assumed size of a value if the source does not allow `MEMORY USAGE`, in bytes.
const UNKNOWN_SIZE_BYTES: usize = 16 << 10;
/// Upper bounds on Redis' memory use: the bytes for each byte of data, and the extra bytes for each element or key.
const REDIS_OVERHEAD: (usize, usize) = (4, 256);
/// The number of times that a hash is read if it keeps losing fields.
const MAX_HASH_READS: usize = 10;
/// The reply of `HPTTL` for a field that exists and does not expire.
const NO_EXPIRY: Value = Value::Int(-1);

/// A key that exists and has a supported type.
#[derive(Clone, Copy)]
struct Candidate {
    /// The position of the key in its batch.
    at: usize,
    kind: Kind,
    /// The estimated size of the value.
    bytes: usize,
}

/// The names of some keys of one database, and the outcome for each key that is finished.
struct Batch<'a> {
    database: u32,
    names: &'a [Vec<u8>],
    outcomes: Vec<Option<Outcome>>,
}

/// The connections with which one thread copies keys.
pub(crate) struct Copier<'a> {
    migration: &'a Migration<'a>,
    source: Connection<'a>,
    destination: Connection<'a>,
}

impl<'a> Copier<'a> {
    /// Creates the copier of the thread with the number `thread`, which determines the nodes that it uses.
    pub(crate) fn new(migration: &'a Migration<'a>, thread: usize) -> Self {
        let source = Connection::new(migration.source, thread);
        let destination = Connection::new(migration.destination, thread);
        Self { migration, source, destination }
    }

    /// Copies the keys `names` of a database, with retries, and returns the outcome for each.
    pub(crate) fn copy(&mut self, database: u32, names: &[Vec<u8>]) -> anyhow::Result<Vec<Outcome>> {
        let is_limited = self.destination.server.is_gramme();
        let check =
            |name: &Vec<u8>| name_obstacle(database, name).filter(|_| is_limited).map(Outcome::Skipped);
        let mut batch = Batch { database, names, outcomes: names.iter().map(check).collect() };
        let mut retries = Retries::default();
        let mut finished = 0;
        while let Err(failure) = self.attempt(&mut batch) {
            let count = batch.outcomes.iter().flatten().count();
            if std::mem::replace(&mut finished, count) < count {
                retries = Retries::default();
            }
            retries.wait(failure)?;
        }
        Ok(batch.outcomes.into_iter().flatten().collect())
    }

    /// Copies the unfinished keys of a batch. If it succeeds, every key has an outcome.
    fn attempt(&mut self, batch: &mut Batch<'_>) -> Result<(), Failure> {
        let mut keys = self.read_types(batch)?;
        if let Some(limits) = self.destination.server.limits {
            self.check_sizes(batch, &mut keys, limits)?;
        }
        let mut rest = &keys[..];
        while !rest.is_empty() {
            let mut total = 0_usize;
            let fitting = rest.iter().take_while(|key| {
                total = total.saturating_add(key.bytes);
                total <= READ_BUDGET_BYTES
            });
            let (now, later) = rest.split_at(fitting.count().max(1));
            let large_key = &self.migration.large_key;
            let _turn = (now[0].bytes > READ_BUDGET_BYTES).then(|| large_key.lock());
            self.copy_values(batch, now.to_vec())?;
            rest = later;
        }
        Ok(())
    }

    /// Reads and writes `keys`. Reads a hash again if it has lost a field before its expiry times were checked.
    fn copy_values(&mut self, batch: &mut Batch<'_>, mut keys: Vec<Candidate>) -> Result<(), Failure> {
        for _ in 0..MAX_HASH_READS {
            let values = self.read_values(batch, &keys)?;
            let values = self.check_field_expiry(batch, values)?;
            self.write(batch, &values)?;
            keys.retain(|key| batch.outcomes[key.at].is_none());
            if keys.is_empty() {
                break;
            }
        }
        for key in keys {
            let reason = "its fields kept expiring or being deleted while it was read";
            batch.outcomes[key.at] = Some(Outcome::Skipped(reason.to_owned()));
        }
        Ok(())
    }

    fn read_types(&mut self, batch: &mut Batch<'_>) -> Result<Vec<Candidate>, Failure> {
        let unfinished: Vec<usize> =
            (0..batch.names.len()).filter(|at| batch.outcomes[*at].is_none()).collect();
        let mut pipeline = Pipeline::new();
        for &at in &unfinished {
            let name = &batch.names[at];
            pipeline.cmd("TYPE").arg(name).cmd("MEMORY").arg("USAGE").arg(name);
        }
        let replies = self.source.send(batch.database, &pipeline)?;
        let mut keys = Vec::new();
        for (at, replies) in unfinished.into_iter().zip(replies.chunks(2)) {
            let Value::SimpleString(name) = &replies[0] else {
                return Err(self.source.unexpected(&replies[0]));
            };
            match Kind::parse(name) {
                Some(kind) => {
                    keys.push(Candidate { at, kind, bytes: size(&replies[1]).unwrap_or(UNKNOWN_SIZE_BYTES) });
                }
                None if name == "none" => batch.outcomes[at] = Some(Outcome::Vanished),
                None => {
                    let reason = format!("Gramme does not support the type {}", name.escape_debug());
                    batch.outcomes[at] = Some(Outcome::Skipped(reason));
                }
            }
        }
        Ok(keys)
    }

    /// Removes the keys that certainly exceed `limits`, and improves the size estimates of the others.
    fn check_sizes(
        &mut self,
        batch: &mut Batch<'_>,
        keys: &mut Vec<Candidate>,
        limits: SizeLimits,
    ) -> Result<(), Failure> {
        let mut pipeline = Pipeline::new();
        for key in keys.iter() {
            pipeline.cmd(key.kind.length_command()).arg(&batch.names[key.at]);
        }
        let replies = self.source.send(batch.database, &pipeline)?;
        let mut pipeline = Pipeline::new();
        let mut collections = Vec::new();
        for (key, reply) in keys.iter_mut().zip(&replies) {
            let length = size(reply).ok_or_else(|| self.source.unexpected(reply))?;
            let bytes = key.kind.min_bytes(length);
            key.bytes = key.bytes.max(bytes);
            if let Some(reason) = limits.obstacle(key.kind, bytes) {
                batch.outcomes[key.at] = Some(Outcome::Skipped(reason));
            } else if key.kind != Kind::String {
                // A sample can miss a huge element. Measuring all elements is cheap once their number is bounded.
                pipeline.cmd("MEMORY").arg("USAGE").arg(&batch.names[key.at]).arg("SAMPLES").arg(0);
                collections.push((key, length));
            }
        }
        for ((key, length), reply) in
            collections.into_iter().zip(self.source.send(batch.database, &pipeline)?)
        {
            key.bytes = size(&reply).unwrap_or(key.bytes);
            let bytes = key.bytes.saturating_sub((length + 1) * REDIS_OVERHEAD.1) / REDIS_OVERHEAD.0;
            if let Some(reason) = limits.obstacle(key.kind, bytes) {
                batch.outcomes[key.at] = Some(Outcome::Skipped(reason));
            }
        }
        keys.retain(|key| batch.outcomes[key.at].is_none());
        Ok(())
    }

    /// Reads keys, and returns the position and contents of those that still exist and fit in the destination.
    fn read_values(
        &mut self,
        batch: &mut Batch<'_>,
        keys: &[Candidate],
    ) -> Result<Vec<(usize, Contents)>, Failure> {
        let source = self.source.server;
        let destination = self.destination.server;
        let mut pipeline = Pipeline::new();
        let ranges = append_each(&mut pipeline, keys, |key, pipeline| {
            key.kind.read(&batch.names[key.at], source.has_absolute_expiry, pipeline);
        });
        let mut replies = self.source.send(batch.database, &pipeline)?;
        let mut values = Vec::new();
        for (key, range) in keys.iter().zip(ranges) {
            if let Some(error) = first_error(&replies[range.clone()]) {
                return Err(self.source.fail(error));
            }
            let reply = std::mem::take(&mut replies[range.end - 1]);
            let contents = Contents::parse(key.kind, reply, destination.clock_offset_from(source));
            let contents = contents.ok_or_else(|| self.source.unexpected(&Value::Nil))?;
            if contents.items.is_empty() {
                batch.outcomes[key.at] = Some(Outcome::Vanished);
            } else if let Some(reason) = destination.limits.and_then(|limits| contents.obstacle(limits)) {
                batch.outcomes[key.at] = Some(Outcome::Skipped(reason));
            } else {
                values.push((key.at, contents));
            }
        }
        Ok(values)
    }

    /// Returns the `values` that are known to have no field with its own expiry time, because a copied field would never expire.
    ///
    /// Skips a hash that has such a field. A hash remains unfinished if a field is missing, because it may just have expired.
    fn check_field_expiry(
        &mut self,
        batch: &mut Batch<'_>,
        values: Vec<(usize, Contents)>,
    ) -> Result<Vec<(usize, Contents)>, Failure> {
        if !self.source.server.has_field_expiry {
            return Ok(values);
        }
        let (hashes, mut permanent): (Vec<_>, Vec<_>) =
            values.into_iter().partition(|(_, contents)| contents.kind == Kind::Hash);
        let mut pipeline = Pipeline::new();
        for (at, contents) in &hashes {
            let fields: Vec<_> = contents.items.iter().step_by(2).collect();
            pipeline.cmd("HPTTL").arg(&batch.names[*at]).arg("FIELDS").arg(fields.len()).arg(fields);
        }
        for ((at, contents), reply) in hashes.into_iter().zip(self.source.send(batch.database, &pipeline)?) {
            let Value::Array(ttls) = &reply else { return Err(self.source.unexpected(&reply)) };
            if ttls.len() == contents.items.len() / 2 && ttls.iter().all(|ttl| *ttl == NO_EXPIRY) {
                permanent.push((at, contents));
            } else if ttls.iter().filter_map(integer).any(|ttl| ttl >= 0) {
                let reason = "a field has its own expiry time, but in Gramme only a whole key can expire";
                batch.outcomes[at] = Some(Outcome::Skipped(reason.to_owned()));
            }
        }
        Ok(permanent)
    }

    fn write(&mut self, batch: &mut Batch<'_>, values: &[(usize, Contents)]) -> Result<(), Failure> {
        if self.migration.options.is_dry_run || values.is_empty() {
            for (at, contents) in values {
                batch.outcomes[*at] = Some(Outcome::Copied(contents.kind));
            }
            return Ok(());
        }
        let mut pipeline = Pipeline::new();
        let has_absolute_expiry = self.destination.server.has_absolute_expiry;
        let ranges = append_each(&mut pipeline, values, |(at, contents), pipeline| {
            contents.write(&batch.names[*at], has_absolute_expiry, pipeline);
        });
        self.migration.may_have_written.store(true, Ordering::Relaxed);
        let replies = self.destination.send(batch.database, &pipeline)?;
        let mut failed = None;
        for ((at, contents), range) in values.iter().zip(ranges) {
            match first_error(&replies[range]) {
                None => batch.outcomes[*at] = Some(Outcome::Copied(contents.kind)),
                Some(error) if matches!(error.code(), "TOOLARGE" | "UNSUPPORTED") => {
                    batch.outcomes[*at] = Some(Outcome::Skipped(describe(error)));
                }
                Some(error) => failed = failed.or(Some(error)),
            }
        }
        failed.map_or(Ok(()), |error| Err(self.destination.fail(error)))
    }
}

/// Appends commands for each item to a pipeline, and returns the positions of each item's replies.
fn append_each<T>(
    pipeline: &mut Pipeline,
    items: &[T],
    append: impl Fn(&T, &mut Pipeline),
) -> Vec<Range<usize>> {
    let mut ranges = Vec::with_capacity(items.len());
    for item in items {
        let start = pipeline.len();
        append(item, pipeline);
        ranges.push(start..pipeline.len());
    }
    ranges
}

fn size(reply: &Value) -> Option<usize> {
    usize::try_from(integer(reply)?).ok()
}
