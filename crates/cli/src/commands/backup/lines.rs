//! `gramme export` and `gramme import`: one line of JSON per value.
//!
//! ```json
//! {"type":"default","bucket":"fruit","key":"apple","value":"red","content_type":"text/plain"}
//! ```
//!
//! Siblings are written as consecutive lines with the same key. Bytes that are not UTF-8 are written in base64, in a field
//! whose name ends in `_base64`. `import` needs a bucket, a key and a value in each line; a value that is not a string is
//! stored as JSON.

use std::fs::File;
use std::io::{BufRead, BufReader, StdoutLock, Write};
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use gramme_admin::collection::Collection;
use gramme_admin::rows::Row;
use gramme_admin::sanitize::escape_json;
use gramme_api::StrictKeys;
use gramme_backup::{Location, ReadClaim, Reader};
use gramme_config::exit::{UNHEALTHY, USAGE, exit_error};
use gramme_config::time::unix_time;
use gramme_object::{
    BucketType, ConflictResolution, Content, Expiry, Key, Object, Sibling, TimeBounds, Timestamp,
    VisibleObject, VisibleSibling,
};
use gramme_vclock::{Actor, Context as CausalContext, Dot};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::restore::{Batch, Target};
use super::source::Source;
use super::{history, properties};
use crate::cli::{ExportArgs, ImportArgs};
use crate::commands::key_path::forgotten_type_error;
use crate::logging::print_stderr;

/// How long an export waits for hinted handoff and partition transfers.
const MAX_HANDOFF_WAIT: Duration = Duration::from_secs(60);
const CONTENT_TYPE: &str = "content-type";
const BINARY: &str = "application/octet-stream";
const JSON: &str = "application/json";

/// One line of an export: a value with its key and metadata.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Line {
    #[serde(rename = "type")]
    bucket_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bucket: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bucket_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    /// The exported value if it is a CRDT hash or set. Mutually exclusive with `value`.
    #[serde(skip_serializing_if = "Option::is_none")]
    collection: Option<Collection>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    /// The HTTP headers stored with an exported value, other than the content type.
    #[serde(skip_serializing_if = "Map::is_empty")]
    headers: Map<String, Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    modified: Option<String>,
}

/// Returns the bytes as text in the first element if they are UTF-8, or else as base64 in the second.
fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(STANDARD.encode(bytes))),
    }
}

fn decode_field(text: Option<&str>, base64: Option<&str>, field: &str) -> anyhow::Result<Vec<u8>> {
    match (text, base64) {
        (Some(text), None) => Ok(text.as_bytes().to_vec()),
        (None, Some(base64)) => STANDARD.decode(base64).map_err(|error| anyhow!("{field}_base64: {error}")),
        _ => bail!("expected either {field} or {field}_base64"),
    }
}

fn format_rfc3339(millis: u64) -> String {
    humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + Duration::from_millis(millis)).to_string()
}

fn parse_rfc3339_millis(text: &str) -> anyhow::Result<u64> {
    let time = humantime::parse_rfc3339(text)
        .with_context(|| format!("'{text}' is not a time like 2030-01-31T12:00:00Z"))?;
    Ok(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
}

impl Line {
    fn from_sibling(key: &Key, sibling: VisibleSibling<'_>) -> Option<Self> {
        let content = sibling.content?;
        let (bucket, bucket_base64) = text_or_base64(key.bucket());
        let (key_text, key_base64) = text_or_base64(key.key());
        let collection = Collection::from_content(content);
        let (value, value_base64) =
            if collection.is_some() { (None, None) } else { text_or_base64(&content.body()) };
        let mut headers = Map::new();
        let mut content_type = None;
        for (name, text) in content.headers() {
            let name = String::from_utf8_lossy(name);
            let text = String::from_utf8_lossy(text).into_owned();
            match name.eq_ignore_ascii_case(CONTENT_TYPE) {
                true => content_type = Some(text),
                false => drop(headers.insert(name.into_owned(), text.into())),
            }
        }
        Some(Self {
            bucket_type: Some(key.bucket_type().to_owned()),
            bucket,
            bucket_base64,
            key: key_text,
            key_base64,
            value: value.map(Value::from),
            value_base64,
            collection,
            content_type,
            headers,
            expires: sibling.expires_at_ms.map(format_rfc3339),
            modified: Some(format_rfc3339(sibling.timestamp.millis())),
        })
    }

    fn parse(&self, now: u64, renewed_ttl: Option<Duration>) -> anyhow::Result<(Key, Sibling)> {
        let bucket = decode_field(self.bucket.as_deref(), self.bucket_base64.as_deref(), "bucket")?;
        let key = decode_field(self.key.as_deref(), self.key_base64.as_deref(), "key")?;
        let bucket_type = match &self.bucket_type {
            Some(name) => name,
            None => BucketType::default_for(&bucket).context("the field `type` is missing")?.name(),
        };
        let key = Key::new(bucket_type, bucket, key)?;
        let timestamp = Timestamp::from_millis(
            self.modified.as_deref().map(parse_rfc3339_millis).transpose()?.unwrap_or(now),
        );
        let mut expires_at_ms = self.expires.as_deref().map(parse_rfc3339_millis).transpose()?;
        if let Some(ttl) = renewed_ttl
            && expires_at_ms.is_some_and(|at| at <= now)
        {
            expires_at_ms = Expiry::After(ttl.as_millis().try_into().unwrap_or(u64::MAX)).expires_at(0, now);
        }
        let content = match &self.collection {
            Some(_) if self.value.is_some() || self.value_base64.is_some() => {
                bail!("expected either value or collection")
            }
            Some(collection) => {
                collection.to_value()?.into_content(Actor(rand::random()), timestamp, expires_at_ms)
            }
            None => Some(self.content()?),
        };
        Ok((
            key,
            Sibling {
                timestamp,
                write_id: rand::random(),
                expires_at_ms,
                content,
                origin: None,
                strict: None,
            },
        ))
    }

    fn content(&self) -> anyhow::Result<Content> {
        let (json, default_content_type) = match &self.value {
            Some(Value::String(_)) | None => (None, BINARY),
            Some(value) => (Some(value.to_string()), JSON),
        };
        let text = json.as_deref().or_else(|| self.value.as_ref()?.as_str());
        let body = decode_field(text, self.value_base64.as_deref(), "value")?;
        let content_type = self.content_type.as_deref().unwrap_or(default_content_type);
        let mut headers = vec![(CONTENT_TYPE.as_bytes(), content_type.as_bytes())];
        for (name, value) in &self.headers {
            let value =
                value.as_str().with_context(|| format!("headers: the value of {name} must be a string"))?;
            headers.push((name.as_bytes(), value.as_bytes()));
        }
        Ok(Content::new(&headers, &body)?)
    }
}

/// Prints the values of the selected bucket.
struct Printer<'a> {
    args: &'a ExportArgs,
    out: StdoutLock<'static>,
    lines: u64,
}

impl Printer<'_> {
    /// Returns `true` if `key` is to be printed. Fails if the command states no type, and only the type differs.
    fn select(&self, key: &Key, strict_keys: &StrictKeys) -> anyhow::Result<bool> {
        let ExportArgs { bucket, type_arg, .. } = self.args;
        let includes_key = |bucket_type: BucketType| {
            let is_hidden = bucket_type == BucketType::Redis && strict_keys.is_hidden(key);
            bucket_type.includes(key.bucket_type(), key.bucket()) && !is_hidden
        };
        let Some(bucket) = bucket else { return Ok(type_arg.given.is_none_or(includes_key)) };
        if key.bucket() != bucket.as_bytes() {
            return Ok(false);
        }
        if type_arg.given.is_none() && !type_arg.of(bucket).includes(key.bucket_type(), key.bucket()) {
            return Err(forgotten_type_error(key.bucket(), key.bucket_type()));
        }
        Ok(includes_key(type_arg.of(bucket)))
    }

    fn print(&mut self, key: &Key, object: &VisibleObject) -> anyhow::Result<()> {
        for line in object.siblings().filter_map(|sibling| Line::from_sibling(key, sibling)) {
            writeln!(self.out, "{}", escape_json(&serde_json::to_string(&line)?))?;
            self.lines += 1;
        }
        Ok(())
    }
}

pub(crate) fn export(args: &ExportArgs) -> anyhow::Result<()> {
    let mut printer = Printer { args, out: std::io::stdout().lock(), lines: 0 };
    match &args.location {
        Some(location) => export_backup(args, &Location::open(location)?, &mut printer)?,
        None => export_cluster(args, &mut printer)?,
    }
    if printer.lines == 0 {
        print_stderr("gramme: nothing to export");
    }
    Ok(())
}

fn export_cluster(args: &ExportArgs, printer: &mut Printer<'_>) -> anyhow::Result<()> {
    let source = Source::start(&args.endpoint, true, MAX_HANDOFF_WAIT)?;
    let strict_keys = properties::strict_keys(&source.properties);
    for partition in 0..source.partitions {
        if source.leaves(partition)?.is_empty() {
            continue;
        }
        source.rows(partition, source.partition_hashes(partition), |row| {
            if printer.select(&row.key, &strict_keys)? {
                printer.print(&row.key, &source.visible(&row.key, Object::decode(&row.object)?))?;
            }
            Ok(())
        })?;
    }
    match source.gaps() {
        gaps if gaps.is_empty() => Ok(()),
        gaps => Err(exit_error(UNHEALTHY, format!("the export may lack acknowledged writes: {gaps}"))),
    }
}

/// Prints the values of a backup. A corrupt pack is reported, and does not prevent the others.
fn export_backup(args: &ExportArgs, location: &Location, printer: &mut Printer<'_>) -> anyhow::Result<()> {
    let identities = history::identities(args.backup.identity.as_deref())?;
    let manifest = history::choose(location, &args.backup)?;
    let _claim = ReadClaim::new(location, &manifest)?;
    let time_ms = if args.include_expired { manifest.started_at_ms } else { unix_time().as_millis() as u64 };
    let reader = Reader::open(location, manifest, &identities)?;
    let strict_keys = properties::strict_keys(&reader.settings()?.properties);
    let mut expired_keys = 0;
    let mut unreadable_packs = 0;
    for pack in reader.packs() {
        for row in reader.rows(pack) {
            let Ok(row) = row.inspect_err(|error| print_stderr(&format!("gramme: {error:#}"))) else {
                unreadable_packs += 1;
                break;
            };
            if printer.select(&row.key, &strict_keys)? {
                // The backup has already resolved the conflicts of last-write-wins buckets.
                let resolution = ConflictResolution::for_key(&row.key, true);
                let object = Object::decode(&row.object)?
                    .visible(resolution, TimeBounds::exact(time_ms))
                    .unwrap_or_default();
                expired_keys += u64::from(object.contents().next().is_none());
                printer.print(&row.key, &object)?;
            }
        }
    }
    if expired_keys > 0 && !args.include_expired {
        print_stderr(&format!(
            "gramme: {expired_keys} keys have expired since the backup; to print them, add --include-expired"
        ));
    }
    ensure!(
        unreadable_packs == 0,
        "{unreadable_packs} files could not be read for the reasons above; all other keys were printed"
    );
    Ok(())
}

pub(crate) fn import(args: &ImportArgs) -> anyhow::Result<()> {
    let input: Box<dyn BufRead> =
        match args.file.to_str() {
            Some("-") => Box::new(std::io::stdin().lock()),
            _ => Box::new(BufReader::new(File::open(&args.file).map_err(|error| {
                exit_error(USAGE, format!("cannot read {}: {error}", args.file.display()))
            })?)),
        };
    let mut target = Target::connect(&args.endpoint, args.existing, false)?;
    if !args.allow_unreachable {
        target.wait_for_delivery()?;
    }
    let mut batch = Batch::default();
    let mut last: Option<(Key, Object)> = None;
    for (number, text) in input.lines().enumerate() {
        let text = text?;
        if text.trim().is_empty() {
            continue;
        }
        let now = unix_time().as_millis() as u64;
        let line = serde_json::from_str::<Line>(&text)
            .map_err(anyhow::Error::from)
            .and_then(|line| line.parse(now, args.renew_expired));
        let (key, sibling) = match line {
            Ok(parsed) => parsed,
            Err(error) => {
                eprintln!("gramme: line {}: {error:#}", number + 1);
                batch.totals.rejected += 1;
                continue;
            }
        };
        let write = Object::from_write(&CausalContext::new(), Dot::new(Actor(number as u64), 1), sibling);
        match &mut last {
            Some((before, object)) if *before == key => object.merge(&write),
            _ => {
                if let Some((key, object)) = last.replace((key, write)) {
                    target.add(&mut batch, &to_row(key, object))?;
                }
            }
        }
    }
    if let Some((key, object)) = last {
        target.add(&mut batch, &to_row(key, object))?;
    }
    target.send(&mut batch)?;
    batch.totals.print(args.existing, false)?;
    if batch.totals.has_expired_keys() {
        print_stderr("gramme: to write the expired values with a new TTL, add --renew-expired TTL");
    }
    batch.totals.check()?;
    batch.totals.check_visible()
}

fn to_row(key: Key, object: Object) -> Row {
    Row { hash: 0, key, object: object.encode().into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_snapshot_is_current() {
        crate::tests::assert_json_snapshot::<Line>("export");
    }

    #[test]
    fn line_round_trips_value_and_metadata() {
        let key = Key::new("lww", b"b\xff", "k").expect("a key");
        let headers: [(&[u8], &[u8]); 2] =
            [(b"content-type", b"text/plain"), (b"x-riak-meta-colour", b"red")];
        for body in [&b"text"[..], b"\x00\xff"] {
            let content = Some(Content::new(&headers, body).expect("small headers"));
            let sibling = Sibling {
                timestamp: Timestamp::from_millis(1_234),
                write_id: 1,
                expires_at_ms: Some(99_000),
                content,
                origin: Default::default(),
                strict: None,
            };
            let version = (Dot::new(Actor(1), 1), sibling.clone());
            let line = Line::from_sibling(&key, VisibleSibling::from(&version)).expect("a value");
            let text = serde_json::to_string(&line).expect("JSON");
            let (parsed_key, other) =
                serde_json::from_str::<Line>(&text).expect("valid JSON").parse(0, None).expect("valid");
            assert_eq!(
                (parsed_key, &other.content, other.expires_at_ms),
                (key.clone(), &sibling.content, sibling.expires_at_ms),
                "{text}"
            );
            assert_eq!(other.timestamp, sibling.timestamp);
        }
    }

    #[test]
    fn line_requires_bucket_key_and_value() {
        let parse =
            |text: &str| serde_json::from_str::<Line>(text).map_err(anyhow::Error::from)?.parse(5, None);
        let (key, sibling) = parse(r#"{"bucket":"b","key":"k","value":{"a":1}}"#).expect("valid");
        assert_eq!(key.to_string(), "b/k");
        let content = sibling.content.expect("a value");
        assert_eq!(
            (&content.body()[..], content.header(b"content-type")),
            (&br#"{"a":1}"#[..], Some(JSON.as_bytes()))
        );
        for invalid in [
            r#"{"bucket":"b","key":"k"}"#,
            r#"{"bucket":"b","value":"v"}"#,
            r#"{"bucket":"","key":"k","value":"v"}"#,
            r#"{"bucket":"0","key":"k","value":"v"}"#,
            r#"{"bucket":"b","key":"k","value":"v","value_base64":"dg=="}"#,
            r#"{"bucket":"b","key":"k","value":"v","colour":1}"#,
            r#"{"bucket":"b","key":"k","value":"v","expires":"soon"}"#,
            r#"{"bucket":"b","key":"k","value":"v","headers":{"x-riak-index-a_bin":"b"}}"#,
            "[]",
        ] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
