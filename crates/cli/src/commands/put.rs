//! `gramme put`, `gramme touch` and `gramme delete`: read first, then write with the context of that read.

use std::io::Read;
use std::time::Duration;

use gramme_config::exit::{NOT_FOUND, REJECTED, USAGE, exit_error};
use gramme_object::BucketType;

use crate::cli::{DeleteArgs, KeyArgs, PutArgs, TouchArgs, WriteArgs};
use crate::commands::get::read;
use crate::commands::key_path::{check_deleted_name, check_read_name, check_written_name, key_request};
use crate::http_client::{HttpClient, HttpRequest};

pub(crate) fn run(args: &PutArgs) -> anyhow::Result<()> {
    let value = load_value(&args.value)?;
    let mut headers = vec![("content-type", args.content_type.clone())];
    headers.extend(args.expires.iter().map(|expires| ("x-gramme-expires", expires.clone())));
    write(&args.key, &args.write, "PUT", headers, value)
}

pub(crate) fn run_delete(args: &DeleteArgs) -> anyhow::Result<()> {
    write(&args.key, &args.write, "DELETE", Vec::new(), Vec::new())
}

pub(crate) fn run_touch(args: &TouchArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.key.endpoint, Duration::from_millis(args.key.timeout.into()))?;
    check_read_name(&client, &args.key.name)?;
    let mut path = format!("{}&touch=true", key_request(&args.key));
    for (name, threshold) in [("w", args.w), ("r", args.r)] {
        path += &threshold.map(|threshold| format!("&{name}={threshold}")).unwrap_or_default();
    }
    let headers = vec![("x-gramme-expires", args.expires.clone())];
    let response = client.send(&HttpRequest { method: "PUT", path, headers, body: Vec::new() })?;
    match response.status {
        204 => Ok(()),
        404 => Err(exit_error(NOT_FOUND, format!("{}: not found", args.key.name.path))),
        _ => Err(response.error()),
    }
}

fn load_value(text: &str) -> anyhow::Result<Vec<u8>> {
    if text == "-" {
        let mut value = Vec::new();
        let read = std::io::stdin().lock().read_to_end(&mut value);
        read.map_err(|error| exit_error(USAGE, format!("cannot read standard input: {error}")))?;
        return Ok(value);
    }
    match text.strip_prefix('@') {
        Some(file) => {
            std::fs::read(file).map_err(|error| exit_error(USAGE, format!("cannot read {file}: {error}")))
        }
        None => Ok(text.as_bytes().to_vec()),
    }
}

fn write(
    key: &KeyArgs,
    write: &WriteArgs,
    method: &str,
    mut headers: Vec<(&'static str, String)>,
    body: Vec<u8>,
) -> anyhow::Result<()> {
    let client = HttpClient::new(&key.endpoint, Duration::from_millis(key.timeout.into()))?;
    // A context is valid only for the key that was read.
    if write.context.is_none() {
        if method == "DELETE" {
            check_deleted_name(&client, &key.name)?;
        } else {
            check_written_name(&client, &key.name)?;
        }
    }
    let context = match (&write.context, write.blind) {
        (Some(context), _) => Some(context.clone()),
        (None, true) => None,
        // These types have no siblings, and a context would make the write of a strict key conditional.
        (None, false) if matches!(key.name.bucket_type(), BucketType::Redis | BucketType::Strict) => None,
        (None, false) => read_context(&client, key, write)?,
    };
    headers.extend(context.map(|context| ("x-gramme-context", context)));
    let mut path = key_request(key);
    if let Some(r) = write.r {
        path += &format!("&r={r}");
    }
    if let Some(w) = write.w {
        path += &format!("&w={w}");
    }
    let response = client.send(&HttpRequest { method, path, headers, body })?;
    if response.status != 204 {
        return Err(response.error());
    }
    if write.verbose {
        let header = |name| response.header(name).unwrap_or_default();
        eprintln!("context: {}", header("x-gramme-context"));
        eprintln!("receipt: {}", header("x-gramme-receipt"));
        if let Some(token) = response.header("etag") {
            eprintln!("token: {}", token.trim_matches('"'));
        }
    }
    Ok(())
}

/// Reads the key's causal context for a subsequent write. Fails if the key has siblings, because only the
/// user can merge them.
fn read_context(client: &HttpClient, key: &KeyArgs, write: &WriteArgs) -> anyhow::Result<Option<String>> {
    let current = read(client, key, write.r.map(|r| r.to_string()), &[])?;
    if current.versions.len() <= 1 {
        return Ok(current.context);
    }
    eprintln!("{}", current.table().trim_fmt());
    let message = format!(
        "{} has {} siblings, so nothing was written. Merge them and write the result with \
         --context {}, or add another sibling with --blind",
        key.name.path,
        current.versions.len(),
        current.context.as_deref().unwrap_or_default(),
    );
    Err(exit_error(REJECTED, message))
}
