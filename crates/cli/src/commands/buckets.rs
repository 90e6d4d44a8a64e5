//! `gramme buckets` and `gramme props`: list buckets, and show and set bucket properties.

use std::time::Duration;

use gramme_admin::sanitize::{encode_segment, lines, sanitize};
use gramme_api::STRICT_KEYS;
use gramme_config::exit::{USAGE, exit_error};
use gramme_config::time::{ceil_secs, format_duration};
use serde_json::{Map, Value, json};

use crate::cli::{BucketsArgs, PropsArgs, parse_duration};
use crate::commands::get::write_stdout;
use crate::http_client::{HttpClient, HttpRequest};

/// The timeout for changing bucket properties, which every node must store.
const SET_PROPS_TIMEOUT: Duration = Duration::from_secs(6);
/// The timeout for a change of `strict_keys`, before which the node lists the affected databases.
const STRICT_KEYS_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The bucket types that exist in every cluster.
pub(crate) const BUILTIN_TYPES: [&str; 5] = ["default", "lww", "redis", "grouped", "strict"];
/// The `ttl` value that disables expiry.
const NEVER: &str = "never";

pub(crate) fn run(args: &BucketsArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, Duration::from_millis(args.timeout.into()))?;
    let bucket_type = encode_segment(args.bucket_type.as_bytes());
    let path = format!("/types/{bucket_type}/buckets?buckets=true&timeout={}", args.timeout);
    let listing = request_json(&client, &HttpRequest { method: "GET", path, ..HttpRequest::default() })?;
    let names = listing["buckets"].as_array().into_iter().flatten().filter_map(Value::as_str);
    write_stdout(lines(names).as_bytes())
}

pub(crate) fn props(args: &PropsArgs) -> anyhow::Result<()> {
    let (first, bucket): (Vec<_>, Vec<_>) = args.bucket.iter().cloned().partition(|word| word.contains('='));
    // An accidentally omitted bucket name must not change all buckets.
    if bucket.is_empty() && args.bucket_type.is_none() {
        return Err(exit_error(
            USAGE,
            "specify a bucket, or use `--type default` to change all buckets of that type",
        ));
    }
    if let ([name], None) = (&bucket[..], &args.bucket_type)
        && BUILTIN_TYPES.contains(&name.as_str())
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
    let may_list =
        set.contains_key(STRICT_KEYS) || args.reset && args.bucket_type.as_deref() == Some("redis");
    let client =
        HttpClient::new(&args.endpoint, if may_list { STRICT_KEYS_TIMEOUT } else { SET_PROPS_TIMEOUT })?;
    let bucket_type = encode_segment(args.bucket_type.as_deref().unwrap_or("default").as_bytes());
    let bucket = bucket.first().map(|name| format!("/buckets/{}", encode_segment(name.as_bytes())));
    let path = format!("/types/{bucket_type}{}/props", bucket.unwrap_or_default());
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
