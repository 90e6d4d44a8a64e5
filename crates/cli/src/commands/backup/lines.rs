//! The format of `gramme export` and `gramme import`: one line of JSON per value.
//!
//! ```json
//! {"type":"default","bucket":"fruit","key":"apple","value":"red","content_type":"text/plain"}
//! ```
//!
//! Siblings are written as consecutive lines with the same key. Bytes that are not UTF-8 are written in base64, in a field
//! whose name ends in `_base64`. `import` needs a bucket, a key and a value in each line; a value that is not a string is
//! stored as the JSON text that the line has. Parsing and printing it would round long numbers.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use gramme_admin::collection::Collection;
use gramme_object::headers::{META_PREFIX, RIAK_META_PREFIX, is_returned_over_http};
use gramme_object::{BucketType, Content, Expiry, Key, Sibling, Timestamp, VisibleSibling};
use gramme_vclock::Actor;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use ureq::http::{HeaderName, HeaderValue};

use crate::cli::parse_rfc3339;

const CONTENT_TYPE: &str = "content-type";
const JSON: &str = "application/json";

/// One line of an export: a value with its key and metadata. `V` is a string in an export, and any JSON in an import.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Line<V> {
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
    value: Option<V>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    /// The exported value if it is a CRDT hash or set. Mutually exclusive with `value`.
    #[serde(skip_serializing_if = "Option::is_none")]
    collection: Option<Collection>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    /// The HTTP headers stored with an exported value, other than the content type.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<String, String>,
    /// The headers whose values are not UTF-8, including such a content type.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers_base64: BTreeMap<String, String>,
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

fn parse_time(text: &str) -> anyhow::Result<Duration> {
    parse_rfc3339(text)
        .with_context(|| format!("'{text}' is not a time like 2030-01-31T12:00:00Z, from 1970 on"))
}

impl Line<String> {
    /// Returns the line for a version of `key`, or `None` for a tombstone.
    pub(super) fn from_sibling(key: &Key, sibling: VisibleSibling<'_>) -> Option<Self> {
        let content = sibling.content?;
        let (bucket, bucket_base64) = text_or_base64(key.bucket());
        let (key_text, key_base64) = text_or_base64(key.key());
        let collection = Collection::from_content(content);
        let (value, value_base64) =
            if collection.is_some() { (None, None) } else { text_or_base64(&content.body()) };
        let mut headers = BTreeMap::new();
        let mut headers_base64 = BTreeMap::new();
        for (name, value) in content.headers() {
            // All interfaces accept only text as a name.
            let name = String::from_utf8_lossy(name).into_owned();
            match std::str::from_utf8(value) {
                Ok(text) => headers.insert(name, text.to_owned()),
                Err(_) => headers_base64.insert(name, STANDARD.encode(value)),
            };
        }
        let content_type = headers.remove(CONTENT_TYPE);
        Some(Self {
            bucket_type: Some(key.bucket_type().to_owned()),
            bucket,
            bucket_base64,
            key: key_text,
            key_base64,
            value,
            value_base64,
            collection,
            content_type,
            headers,
            headers_base64,
            expires: sibling.expires_at_ms.map(format_rfc3339),
            modified: Some(format_rfc3339(sibling.timestamp.millis())),
        })
    }
}

impl Line<Box<RawValue>> {
    /// Returns the name of the bucket if the line states no type.
    pub(super) fn untyped_bucket(&self) -> Option<&str> {
        self.bucket.as_deref().filter(|_| self.bucket_type.is_none())
    }

    /// Returns the time of the line if it is after `now`, in Unix milliseconds. Its version then has an earlier one.
    pub(super) fn future_time(&self, now: u64) -> Option<Duration> {
        self.modified.as_deref().and_then(parse_rfc3339).filter(|time| *time > Duration::from_millis(now))
    }

    /// Returns the key and the version that the line describes. `now` is in Unix milliseconds. A value that has expired
    /// receives `renewed_ttl`, if there is one.
    pub(super) fn parse(&self, now: u64, renewed_ttl: Option<Duration>) -> anyhow::Result<(Key, Sibling)> {
        let bucket = decode_field(self.bucket.as_deref(), self.bucket_base64.as_deref(), "bucket")?;
        let key = decode_field(self.key.as_deref(), self.key_base64.as_deref(), "key")?;
        let bucket_type = match &self.bucket_type {
            Some(name) => name,
            None => BucketType::default_for(&bucket).context("the field `type` is missing")?.name(),
        };
        let key = Key::new(bucket_type, bucket, key)?;
        // A node would distrust a time in the future, and prefer an older line of the same key.
        let modified = self.modified.as_deref().map(parse_time).transpose()?.unwrap_or(Duration::MAX);
        let timestamp = Timestamp::from_micros(modified.min(Duration::from_millis(now)).as_micros() as u64);
        let expires = self.expires.as_deref().map(parse_time).transpose()?;
        let mut expires_at_ms = expires.map(|time| time.as_millis() as u64);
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
                ensure!(
                    self.content_type.is_none() && self.headers.is_empty() && self.headers_base64.is_empty(),
                    "a collection cannot have a content type or headers"
                );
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
        let mut headers = self.stored_headers()?;
        let text = match self.value.as_deref().map(RawValue::get) {
            Some(json) if json.starts_with('"') => {
                Some(serde_json::from_str::<String>(json).context("value")?)
            }
            Some(json) => {
                headers.entry(CONTENT_TYPE.to_owned()).or_insert_with(|| JSON.into());
                Some(json.to_owned())
            }
            None => None,
        };
        // An export must be copied as it is, and a native client can store any header.
        if self.modified.is_none() {
            check_readable(&headers)?;
        }
        let body = decode_field(text.as_deref(), self.value_base64.as_deref(), "value")?;
        let headers = Vec::from_iter(headers.iter().map(|(name, value)| (name.as_bytes(), &value[..])));
        Ok(Content::new(&headers, &body)?)
    }

    /// Returns all headers with lowercase names, which is how the other interfaces store them and look them up.
    fn stored_headers(&self) -> anyhow::Result<BTreeMap<String, Vec<u8>>> {
        let mut stored = BTreeMap::new();
        let mut add = |name: &str, value: Vec<u8>| -> anyhow::Result<()> {
            let is_new = stored.insert(name.to_ascii_lowercase(), value).is_none();
            ensure!(is_new, "the header {name} must not be repeated");
            Ok(())
        };
        if let Some(content_type) = &self.content_type {
            add(CONTENT_TYPE, content_type.as_bytes().to_vec())?;
        }
        for (name, text) in &self.headers {
            add(name, text.as_bytes().to_vec())?;
        }
        for (name, base64) in &self.headers_base64 {
            add(name, decode_field(None, Some(base64), "headers")?)?;
        }
        Ok(stored)
    }
}

/// Fails if a header that is meant for HTTP clients would be missing from their responses.
fn check_readable(headers: &BTreeMap<String, Vec<u8>>) -> anyhow::Result<()> {
    for (name, value) in headers.iter().filter(|(name, _)| is_returned_over_http(name.as_bytes())) {
        ensure!(
            HeaderName::from_bytes(name.as_bytes()).is_ok() && HeaderValue::from_bytes(value).is_ok(),
            "the header {name:?} has a character that HTTP does not allow, such as a line break"
        );
        if let Some(alias) = name.strip_prefix(META_PREFIX).map(|rest| format!("{RIAK_META_PREFIX}{rest}")) {
            ensure!(!headers.contains_key(&alias), "{name} and {alias} are the same header");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use gramme_vclock::Dot;

    use super::*;

    type ImportedLine = Line<Box<RawValue>>;

    #[test]
    fn json_snapshot_is_current() {
        crate::tests::assert_json_snapshot::<Line<String>>("export");
    }

    #[test]
    fn line_round_trips_value_and_metadata() {
        let key = Key::new("lww", b"b\xff", "k").expect("a key");
        let headers: [(&[u8], &[u8]); 2] =
            [(b"content-type", b"text/plain"), (b"x-riak-meta-colour", b"r\xe9d\n")];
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
            let (parsed_key, other) = serde_json::from_str::<ImportedLine>(&text)
                .expect("valid JSON")
                .parse(2_000, None)
                .expect("valid");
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
        let parse = |text: &str| {
            serde_json::from_str::<ImportedLine>(text).map_err(anyhow::Error::from)?.parse(5, None)
        };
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
            r#"{"bucket":"b","key":"k","value":"v","content_type":"a/b","headers":{"Content-Type":"c/d"}}"#,
            r#"{"bucket":"b","key":"k","collection":{"members":["a"]},"headers":{"x-gramme-meta-a":"b"}}"#,
            r#"{"bucket":"b","key":"k","value":"v","headers":{"x-gramme-meta-a":"b\nc"}}"#,
            r#"{"bucket":"b","key":"k","value":"v","headers":{"x-gramme-meta-a b":"c"}}"#,
            r#"{"bucket":"b","key":"k","value":"v","headers":{"x-gramme-meta-a":"b","x-riak-meta-a":"c"}}"#,
            "[]",
        ] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
