//! `gramme buckets` and `gramme props`: lists buckets, and shows and sets what they promise.

use std::time::Duration;

use gramme_admin::sanitize::{encode_segment, lines, tame};
use gramme_config::exit::{USAGE, failure};
use gramme_config::time::{seconds, spoken};
use serde_json::{Map, Value, json};

use crate::cli::{BucketsArgs, PropsArgs, time};
use crate::commands::get::write_out;
use crate::commands::http_client::{Call, Remote};

/// How long a change of properties may take: every node must store it.
const PATIENCE: Duration = Duration::from_secs(6);
/// The types of buckets that every cluster has.
pub(crate) const TYPES: [&str; 4] = ["default", "lww", "redis", "grouped"];
/// A value that never expires.
const NEVER: &str = "never";

pub(crate) fn run(args: &BucketsArgs) -> anyhow::Result<()> {
    let remote = Remote::new(&args.endpoint, Duration::from_millis(args.timeout.into()))?;
    let bucket_type = encode_segment(args.bucket_type.as_bytes());
    let path = format!("/types/{bucket_type}/buckets?buckets=true&timeout={}", args.timeout);
    let listing = ask(&remote, &Call { method: "GET", path, ..Call::default() })?;
    let names = listing["buckets"].as_array().into_iter().flatten().filter_map(Value::as_str);
    write_out(lines(names).as_bytes())
}

pub(crate) fn props(args: &PropsArgs) -> anyhow::Result<()> {
    let remote = Remote::new(&args.endpoint, PATIENCE)?;
    let (first, bucket): (Vec<_>, Vec<_>) = args.bucket.iter().cloned().partition(|word| word.contains('='));
    // A forgotten name must not change all buckets.
    if bucket.is_empty() && args.bucket_type.is_none() {
        return Err(failure(
            USAGE,
            "name a bucket first, or change all buckets of a type with `--type default`",
        ));
    }
    if let ([name], None) = (&bucket[..], &args.bucket_type)
        && TYPES.contains(&name.as_str())
    {
        return Err(failure(
            USAGE,
            format!("did you mean `--type {name}`? For a bucket of this name, add `--type default`"),
        ));
    }
    let set = parse(&[first, args.set.clone()].concat())?;
    let bucket_type = encode_segment(args.bucket_type.as_deref().unwrap_or("default").as_bytes());
    let bucket = bucket.first().map(|name| format!("/buckets/{}", encode_segment(name.as_bytes())));
    let path = format!("/types/{bucket_type}{}/props", bucket.unwrap_or_default());
    if args.reset {
        ask(&remote, &Call { method: "DELETE", path: path.clone(), ..Call::default() })?;
    }
    if !set.is_empty() {
        let body = json!({ "props": set }).to_string().into_bytes();
        ask(&remote, &Call { method: "PUT", ..Call::json(&path, body) })?;
    }
    let all = ask(&remote, &Call { method: "GET", path, ..Call::default() })?;
    let line = |(name, value): (&String, &Value)| match value.as_u64().filter(|_| name == "ttl") {
        Some(0) => format!("{name}={NEVER}\n"),
        Some(seconds) => format!("{name}={}\n", spoken(Duration::from_secs(seconds))),
        None => format!("{name}={}\n", text(value)),
    };
    write_out(tame(&all["props"].as_object().into_iter().flatten().map(line).collect::<String>()).as_bytes())
}

fn ask(remote: &Remote, call: &Call<'_>) -> anyhow::Result<Value> {
    let answer = remote.call(call)?;
    if answer.status >= 300 {
        return Err(answer.error());
    }
    Ok(serde_json::from_slice(&answer.body).unwrap_or_default())
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// The properties as JSON: numbers and truths as such, all else as text.
fn parse(set: &[String]) -> anyhow::Result<Map<String, Value>> {
    let property = |set: &String| {
        let (name, value) =
            set.split_once('=').ok_or_else(|| failure(USAGE, format!("'{set}': expected PROPERTY=VALUE")))?;
        if name == "ttl" {
            let ttl = if value == NEVER { Ok(0) } else { time(value).map(seconds) };
            return Ok((
                name.to_owned(),
                json!(ttl.map_err(|error| failure(USAGE, format!("ttl: {error}, or never")))?),
            ));
        }
        let is_text = |value: &Value| !value.is_number() && !value.is_boolean();
        let value =
            serde_json::from_str(value).ok().filter(|value| !is_text(value)).unwrap_or_else(|| json!(value));
        Ok((name.to_owned(), value))
    };
    set.iter().map(property).collect()
}
