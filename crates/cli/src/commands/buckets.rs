//! `gramme buckets` and `gramme props`: list buckets, and show and set bucket properties.

use std::time::Duration;

use anyhow::Context;
use gramme_admin::sanitize::{printable_name, sanitize};
use gramme_api::{REDIS_DATABASES, STRICT_KEYS};
use gramme_config::exit::{USAGE, exit_error};
use gramme_config::time::{ceil_secs, format_duration};
use gramme_object::BucketType;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::cli::{BucketsArgs, PropsArgs, parse_duration};
use crate::commands::get::write_stdout;
use crate::commands::key_path::check_changed_bucket;
use crate::http_client::{HttpClient, HttpRequest};

/// The timeout for changing bucket properties, which every node must store.
const SET_PROPS_TIMEOUT: Duration = Duration::from_secs(6);
/// The timeout for a change of `strict_keys`, before which the node lists the affected databases.
const STRICT_KEYS_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The `ttl` value that disables expiry.
const NEVER: &str = "never";

#[derive(Deserialize)]
struct Listing {
    buckets: Vec<String>,
}

pub(crate) fn run(args: &BucketsArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, Duration::from_millis(args.timeout.into()))?;
    for stored_type in BucketType::ALL {
        let is_selected = |bucket: &str| {
            args.bucket_type.is_none_or(|only| only.includes(stored_type.name(), bucket.as_bytes()))
        };
        // If no database of a type is selected, neither is any other bucket, and the scan is not needed.
        if !REDIS_DATABASES.into_iter().any(is_selected) {
            continue;
        }
        let Listing { buckets } = client
            .get_json(&format!("/types/{stored_type}/buckets?buckets=true&timeout={}", args.timeout))
            .with_context(|| format!("cannot list the buckets of the type {stored_type}"))?;
        for bucket in buckets.iter().filter(|bucket| is_selected(bucket)) {
            write_stdout(format!("{}\t{stored_type}\n", printable_name(bucket)).as_bytes())?;
        }
    }
    Ok(())
}

pub(crate) fn props(args: &PropsArgs) -> anyhow::Result<()> {
    let (first, bucket): (Vec<_>, Vec<_>) = args.bucket.iter().cloned().partition(|word| word.contains('='));
    let (bucket_type, path) = match (bucket.first(), args.type_arg.given) {
        (Some(bucket), _) => (args.type_arg.of(bucket), format!("{}/props", args.type_arg.path(bucket))),
        (None, Some(bucket_type)) => (bucket_type, format!("/types/{bucket_type}/props")),
        // An accidentally omitted bucket name must not change all buckets.
        (None, None) => {
            return Err(exit_error(
                USAGE,
                "specify a bucket, or use `--type default` to change all buckets of that type",
            ));
        }
    };
    if let ([name], None) = (&bucket[..], args.type_arg.given)
        && BucketType::ALL.iter().any(|known| known.name() == name)
    {
        return Err(exit_error(
            USAGE,
            format!(
                "'{name}' is a bucket type; use `--type {name}`, or add `--type default` for a bucket with \
                 this name"
            ),
        ));
    }
    let set = parse(&[first, args.set.clone()].concat())?;
    if args.reset && !set.is_empty() {
        return Err(exit_error(USAGE, "--reset cannot be combined with PROPERTY=VALUE; run two commands"));
    }
    let may_list = set.contains_key(STRICT_KEYS) || args.reset && bucket_type == BucketType::Redis;
    let client =
        HttpClient::new(&args.endpoint, if may_list { STRICT_KEYS_TIMEOUT } else { SET_PROPS_TIMEOUT })?;
    if let Some(bucket) = bucket.first() {
        check_changed_bucket(&client, args.type_arg, bucket)?;
    }
    if args.reset {
        request_json(
            &client,
            &HttpRequest { method: "DELETE", path: path.clone(), ..HttpRequest::default() },
        )?;
    }
    if !set.is_empty() {
        let body = json!({ "props": set }).to_string().into_bytes();
        request_json(&client, &HttpRequest { method: "PUT", ..HttpRequest::json(&path, body) })?;
    }
    let all = request_json(&client, &HttpRequest { method: "GET", path, ..HttpRequest::default() })?;
    let line = |(name, value): (&String, &Value)| match value.as_u64().filter(|_| name == "ttl") {
        Some(0) => format!("{name}={NEVER}\n"),
        Some(seconds) => format!("{name}={}\n", format_duration(Duration::from_secs(seconds))),
        None => format!("{name}={}\n", text(value)),
    };
    write_stdout(
        sanitize(&all["props"].as_object().into_iter().flatten().map(line).collect::<String>()).as_bytes(),
    )
}

fn request_json(client: &HttpClient, request: &HttpRequest<'_>) -> anyhow::Result<Value> {
    let response = client.send(request)?;
    if response.status >= 300 {
        return Err(response.error());
    }
    Ok(serde_json::from_slice(&response.body).unwrap_or_default())
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Parses `PROPERTY=VALUE` arguments into JSON. Values other than numbers and booleans become strings.
fn parse(set: &[String]) -> anyhow::Result<Map<String, Value>> {
    let property = |set: &String| {
        let (name, value) = set
            .split_once('=')
            .ok_or_else(|| exit_error(USAGE, format!("'{set}': expected PROPERTY=VALUE")))?;
        if name == "ttl" {
            let ttl = if value == NEVER { Ok(0) } else { parse_duration(value).map(ceil_secs) };
            return Ok((
                name.to_owned(),
                json!(ttl.map_err(|error| exit_error(USAGE, format!("ttl: {error}, or never")))?),
            ));
        }
        let is_text = |value: &Value| name == STRICT_KEYS || !value.is_number() && !value.is_boolean();
        let value =
            serde_json::from_str(value).ok().filter(|value| !is_text(value)).unwrap_or_else(|| json!(value));
        Ok((name.to_owned(), value))
    };
    set.iter().map(property).collect()
}
