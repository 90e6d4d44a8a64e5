//! `gramme import`: writes the values in a file of [lines](super::lines).
//!
//! A node decides once what to do with a key, so it must receive all lines of that key in one row. The input can exceed the
//! memory, so only consecutive lines are combined. A digest of each key detects the lines that repeat it later.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use gramme_admin::rows::Row;
use gramme_config::exit::{USAGE, exit_error};
use gramme_config::time::unix_time;
use gramme_object::limits::MAX_STORED_OBJECT_BYTES;
use gramme_object::{BucketType, Key, Object, Sibling, Timestamp};
use gramme_text::{Lines, TextError};
use gramme_vclock::{Actor, Context as CausalContext, Dot};
use serde_json::value::RawValue;

use super::lines::Line;
use super::restore::{Batch, Target};
use crate::cli::ImportArgs;
use crate::commands::key_path::other_type_with_keys;
use crate::http_client::HttpClient;
use crate::logging::print_stderr;

/// The maximum length of a line. It admits the largest object, even if JSON needs six bytes to escape each of its bytes.
const MAX_LINE_BYTES: usize = 6 * MAX_STORED_OBJECT_BYTES as usize;
/// The maximum number of lines with the same key.
const MAX_KEY_LINES: usize = 10_000;
/// An upper bound on the size of a version in an encoded object, without its content.
const VERSION_OVERHEAD_BYTES: usize = 64;
/// The length at which the reason for a rejection is truncated, because it can quote the input.
const MAX_REASON_CHARS: usize = 500;

/// The consecutive lines of one key.
struct KeyLines {
    key: Key,
    first_line: usize,
    object: Object,
    bytes: usize,
    /// The latest time in the future that a line states.
    future_time: Option<Duration>,
}

/// The contents of one line.
struct Version {
    key: Key,
    sibling: Sibling,
    /// The line's time if it is in the future, so that `sibling` has the current time instead.
    future_time: Option<Duration>,
}

/// Combines the versions on consecutive lines into keys.
#[derive(Default)]
struct Grouper {
    current: Option<KeyLines>,
    /// The digests of the current key and all earlier ones.
    seen: HashSet<[u8; 16]>,
}

impl Grouper {
    /// Adds the version on the line `number`. Returns the lines of the previous key if this line starts another one.
    fn add(&mut self, number: usize, version: Version) -> anyhow::Result<Option<KeyLines>> {
        let Version { key, mut sibling, future_time } = version;
        let content_bytes = sibling.content.as_ref().map_or(0, |content| content.as_bytes().len());
        let current = self.current.as_mut().filter(|current| current.key == key);
        let bytes =
            current.as_ref().map_or(0, |current| current.bytes) + content_bytes + VERSION_OVERHEAD_BYTES;
        ensure!(
            bytes as u64 <= MAX_STORED_OBJECT_BYTES,
            "the values of {key} exceed {MAX_STORED_OBJECT_BYTES} bytes"
        );
        // Lines whose times were replaced keep their order.
        if let Some(current) =
            current.as_ref().filter(|current| current.future_time.or(future_time).is_some())
        {
            let newest = current.object.newest_timestamp();
            sibling.timestamp = match future_time < current.future_time {
                true => sibling.timestamp.min(Timestamp(newest.0 - 1)),
                false => sibling.timestamp.max(newest.next()),
            };
        }
        let object = Object::from_write(&CausalContext::new(), Dot::new(Actor(number as u64), 1), sibling);
        if let Some(current) = current {
            ensure!(
                current.object.siblings().len() < MAX_KEY_LINES,
                "{key} has more than {MAX_KEY_LINES} lines"
            );
            current.object.merge(&object);
            current.bytes = bytes;
            current.future_time = current.future_time.max(future_time);
            return Ok(None);
        }
        let mut digest = [0; 16];
        blake3::Hasher::new().update(key.as_bytes()).finalize_xof().fill(&mut digest);
        ensure!(
            self.seen.insert(digest),
            "{key} also occurs earlier, before other keys. Put its lines next to each other, and import them with --existing \
             replace"
        );
        Ok(self.current.replace(KeyLines { key, first_line: number, object, bytes, future_time }))
    }
}

/// Sends keys to the cluster, and knows where a failed request began.
struct Sender {
    target: Target,
    batch: Batch,
    /// The first line of the keys in `batch`.
    first_line: usize,
}

impl Sender {
    fn add(&mut self, KeyLines { key, first_line, object, .. }: KeyLines) -> anyhow::Result<()> {
        if self.batch.is_empty() {
            self.first_line = first_line;
        }
        let row = Row { hash: 0, key, object: object.encode().into() };
        self.target.add(&mut self.batch, &row).with_context(|| stopped_at(self.first_line))
    }

    fn flush(&mut self) -> anyhow::Result<()> {
        self.target.send(&mut self.batch).with_context(|| stopped_at(self.first_line))
    }
}

fn stopped_at(line: usize) -> String {
    format!("the import stopped at line {line}; all earlier lines were processed")
}

pub(crate) fn run(args: &ImportArgs) -> anyhow::Result<()> {
    let input = open(&args.file)?;
    let mut target = Target::connect(&args.endpoint, args.existing, false)?;
    if !args.allow_unreachable {
        target.wait_for_delivery()?;
    }
    let mut sender = Sender { target, batch: Batch::default(), first_line: 1 };
    let mut grouper = Grouper::default();
    let mut types = ImpliedTypes::default();
    let mut input_error = None;
    for (number, text) in (1..).zip(Lines::new(input, MAX_LINE_BYTES)) {
        // The rest of a line that is too long may be endless.
        let text = text.and_then(|text| match text {
            Err(error @ TextError::TooLong { .. }) => Err(error.into()),
            text => Ok(text),
        });
        let added = match text {
            Ok(Ok(text)) if text.is_empty() => continue,
            Ok(Ok(text)) => parse(&text, args, &mut types, &sender.target.client)
                .and_then(|version| grouper.add(number, version)),
            Ok(Err(error)) => Err(error.into()),
            Err(error) => {
                input_error = Some(anyhow::Error::from(error).context(stopped_at(number)));
                break;
            }
        };
        match added {
            Ok(Some(previous)) => sender.add(previous)?,
            Ok(None) => {}
            Err(error) => {
                let reason = format!("{error:#}");
                print_stderr(&format!("gramme: line {number}: {reason:.MAX_REASON_CHARS$}"));
                sender.batch.totals.rejected += 1;
            }
        }
    }
    if let Some(last) = grouper.current {
        sender.add(last)?;
    }
    sender.flush()?;
    let totals = sender.batch.totals;
    totals.print(args.existing, false)?;
    if totals.has_expired_keys() {
        print_stderr("gramme: to write the expired values with a new TTL, add --renew-expired TTL");
    }
    if let Some(error) = input_error {
        return Err(error);
    }
    totals.check()?;
    totals.check_visible()
}

/// Opens the file at `path`, or standard input if the path is `-`.
fn open(path: &Path) -> anyhow::Result<Box<dyn Read>> {
    if path == Path::new("-") {
        return Ok(Box::new(std::io::stdin().lock()));
    }
    match File::open(path) {
        Ok(file) => Ok(Box::new(file)),
        Err(error) => Err(exit_error(USAGE, format!("cannot read {}: {error}", path.display()))),
    }
}

/// Checks the buckets that lines name without a type.
#[derive(Default)]
struct ImpliedTypes {
    /// For each such bucket, another type in which it has keys.
    conflicts: HashMap<String, Option<BucketType>>,
}

impl ImpliedTypes {
    fn check(&mut self, client: &HttpClient, bucket: &str) -> anyhow::Result<()> {
        if !self.conflicts.contains_key(bucket) {
            let other = other_type_with_keys(client, bucket)
                .context("cannot find the bucket's type; add the field `type`")?;
            self.conflicts.insert(bucket.to_owned(), other);
        }
        if let Some(other) = self.conflicts[bucket] {
            bail!("the bucket '{bucket}' exists in the bucket type `{other}`; add the field `type`");
        }
        Ok(())
    }
}

fn parse(
    text: &str,
    args: &ImportArgs,
    types: &mut ImpliedTypes,
    client: &HttpClient,
) -> anyhow::Result<Version> {
    let line: Line<Box<RawValue>> = serde_json::from_str(text)?;
    let now = unix_time().as_millis() as u64;
    let (key, sibling) = line.parse(now, args.renew_expired)?;
    line.untyped_bucket().map_or(Ok(()), |bucket| types.check(client, bucket))?;
    Ok(Version { key, sibling, future_time: line.future_time(now) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_line_wins_although_times_are_in_future() {
        for years in [[2090, 2080, 2000], [2080, 2090, 2085], [2000, 2080, 2090]] {
            let mut grouper = Grouper::default();
            for (number, year) in (1..).zip(years) {
                let text = format!(
                    r#"{{"bucket":"b","key":"k","value":{year},"modified":"{year}-01-01T00:00:00Z"}}"#
                );
                let line: Line<Box<RawValue>> = serde_json::from_str(&text).expect("JSON");
                let now = 1_800_000_000_000 + number as u64;
                let (key, sibling) = line.parse(now, None).expect("a valid line");
                grouper
                    .add(number, Version { key, sibling, future_time: line.future_time(now) })
                    .expect("added");
            }
            let object = grouper.current.expect("a key").object;
            let latest =
                object.siblings().iter().map(|(_, sibling)| sibling).max_by_key(|sibling| sibling.timestamp);
            assert_eq!(
                latest.and_then(|sibling| sibling.content.as_ref()).expect("a value").as_body(),
                b"2090"
            );
        }
    }
}
