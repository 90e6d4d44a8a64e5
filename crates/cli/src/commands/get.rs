//! `gramme get`: prints the value to standard output, and everything else to standard error.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use comfy_table::{Table, presets};
use gramme_admin::sanitize::is_control;
use gramme_config::exit::{NOT_FOUND, REJECTED, exit_error, is_unavailable};
use serde::Serialize;
use serde_json::json;

use crate::cli::{GetArgs, KeyArgs, Output};
use crate::commands::key_path::{check_read_name, key_request};
use crate::http_client::{HttpClient, HttpRequest, HttpResponse};

/// The time for which a node holds one request of `--watch`. A node that hangs is noticed only after this time and
/// the timeout.
const WATCH_WAIT: Duration = Duration::from_secs(4);
/// The delay before `--watch` repeats a request that failed.
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(1);

/// One version of a key, from an HTTP response.
pub(crate) struct Version {
    pub(crate) tag: String,
    pub(crate) content_type: String,
    pub(crate) modified: String,
    pub(crate) expires: String,
    pub(crate) value: Option<Vec<u8>>,
}

/// The result of a read: the versions, and the context for the next write.
pub(crate) struct Versions {
    pub(crate) context: Option<String>,
    pub(crate) versions: Vec<Version>,
}

impl Versions {
    /// Returns `true` if the key has no versions, or only tombstones.
    pub(crate) fn is_absent(&self) -> bool {
        self.versions.iter().all(|version| version.value.is_none())
    }

    pub(crate) fn table(&self) -> Table {
        let mut table = Table::new();
        table
            .load_style(presets::NOTHING)
            .set_header(["", "tag", "modified", "expires", "type", "size", "value"]);
        for (at, version) in self.versions.iter().enumerate() {
            let size = version.value.as_ref().map_or_else(String::new, |value| value.len().to_string());
            let text = version.value.as_ref().map_or_else(|| "(deleted)".to_owned(), |value| preview(value));
            let Version { tag, modified, expires, content_type, .. } = version;
            table.add_row([&(at + 1).to_string(), tag, modified, expires, content_type, &size, &text]);
        }
        table
    }
}

/// Returns the first 40 characters of a value, or a placeholder if the value is not printable text.
fn preview(value: &[u8]) -> String {
    match std::str::from_utf8(value) {
        Ok(text) if !text.contains(is_control) => {
            let short: String = text.chars().take(40).collect();
            if short.len() < text.len() { short + "…" } else { short }
        }
        _ => "(not text)".to_owned(),
    }
}

pub(crate) fn read(
    client: &HttpClient,
    key: &KeyArgs,
    r: Option<String>,
    session: &[String],
) -> anyhow::Result<Versions> {
    parse_versions(&client.send(&read_request(key, r, session))?)
}

fn read_request(key: &KeyArgs, r: Option<String>, session: &[String]) -> HttpRequest<'static> {
    let mut path = key_request(key);
    if let Some(r) = r {
        path += &format!("&r={r}");
    }
    let mut headers = vec![("accept", "multipart/mixed, application/json".to_owned())];
    headers.extend(session.iter().map(|context| ("x-gramme-session", context.clone())));
    HttpRequest { method: "GET", path, headers, body: Vec::new() }
}

fn parse_versions(response: &HttpResponse) -> anyhow::Result<Versions> {
    let context = response.header("x-gramme-context").map(str::to_owned);
    match response.status {
        200 => Ok(Versions { context, versions: vec![parse_single(response)] }),
        300 => {
            let versions =
                parse_multipart(response).context("cannot parse the siblings that the node sent")?;
            Ok(Versions { context, versions })
        }
        404 if response.header("x-riak-deleted").is_some() => {
            Ok(Versions { context, versions: vec![Version { value: None, ..parse_single(response) }] })
        }
        404 if response.has_error_code("not-found") => Ok(Versions { context, versions: Vec::new() }),
        _ => Err(response.error()),
    }
}

fn parse_single(response: &HttpResponse) -> Version {
    let header = |name| response.header(name).unwrap_or_default().to_owned();
    Version {
        tag: header("etag").trim_matches('"').to_owned(),
        content_type: header("content-type"),
        modified: header("last-modified"),
        expires: header("x-gramme-expires"),
        value: Some(response.body.clone()),
    }
}

fn parse_multipart(response: &HttpResponse) -> Option<Vec<Version>> {
    let content_type = response.header("content-type")?;
    let boundary = content_type.split_once("boundary=")?.1;
    let delimiter = format!("\r\n--{boundary}").into_bytes();
    let mut parts = split(&response.body, &delimiter).into_iter().skip(1);
    let mut versions = Vec::new();
    for part in &mut parts {
        if part.starts_with(b"--") {
            return Some(versions);
        }
        versions.push(parse_part(part)?);
    }
    None
}

fn split<'a>(mut body: &'a [u8], delimiter: &[u8]) -> Vec<&'a [u8]> {
    let mut parts = Vec::new();
    while let Some(at) = body.windows(delimiter.len()).position(|window| window == delimiter) {
        parts.push(&body[..at]);
        body = &body[at + delimiter.len()..];
    }
    parts.push(body);
    parts
}

fn parse_part(part: &[u8]) -> Option<Version> {
    let part = part.strip_prefix(b"\r\n")?;
    let end = part.windows(4).position(|window| window == b"\r\n\r\n")?;
    let headers = String::from_utf8_lossy(&part[..end]);
    let body = &part[end + 4..];
    let header = |wanted: &str| {
        let mut lines = headers.split("\r\n").filter_map(|line| line.split_once(": "));
        lines.find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value.to_owned())
    };
    let deleted = header("x-riak-deleted").is_some();
    Some(Version {
        tag: header("etag").unwrap_or_default().trim_matches('"').to_owned(),
        content_type: header("content-type").unwrap_or_default(),
        modified: header("last-modified").unwrap_or_default(),
        expires: header("x-gramme-expires").unwrap_or_default(),
        value: (!deleted).then(|| body.to_vec()),
    })
}

pub(crate) fn run(args: &GetArgs) -> anyhow::Result<()> {
    if args.watch {
        return watch(args);
    }
    let client = HttpClient::new(&args.key.endpoint, Duration::from_millis(args.key.timeout.into()))?;
    let read = read(&client, &args.key, args.r.map(|r| r.to_string()), &args.session)?;
    check_read_name(&client, &args.key.name)?;
    match args.output {
        Output::Table if !read.versions.is_empty() => {
            write_stdout(format!("{}\n", read.table().trim_fmt()).as_bytes())?;
        }
        Output::Json => write_stdout(format!("{}\n", as_json(&read)).as_bytes())?,
        Output::Raw | Output::Table => {}
    }
    if read.is_absent() {
        let message = if read.versions.is_empty() { "not found" } else { "the key was deleted" };
        return Err(exit_error(NOT_FOUND, format!("{}: {message}", args.key.name.path)));
    }
    if args.output == Output::Raw { print_value(args, &read) } else { Ok(()) }
}

/// Prints the key's state, and then each new state. Once the first read has succeeded, unavailable nodes are retried
/// indefinitely.
fn watch(args: &GetArgs) -> anyhow::Result<()> {
    let timeout = Duration::from_millis(args.key.timeout.into()) + WATCH_WAIT;
    let client = HttpClient::new(&args.key.endpoint, timeout)?;
    // The ETag of the last printed state is `None` if that state had no value.
    let mut has_started = false;
    let mut tag = None::<String>;
    let mut session = args.session.clone();
    let mut nodes_behind = 0;
    loop {
        let mut request = read_request(&args.key, args.r.map(|r| r.to_string()), &session);
        if has_started {
            request.path += &format!("&wait={}", WATCH_WAIT.as_millis());
            request.headers.extend(tag.clone().map(|tag| ("if-none-match", tag)));
        }
        let response = client.send(&request).and_then(|response| match response.status {
            _ if response.has_error_code("session-behind") => {
                nodes_behind += 1;
                Err(response.error())
            }
            500.. => Err(response.error()),
            // A busy node may have the last state.
            status => {
                nodes_behind = 0;
                if status == 429 { Err(response.error()) } else { Ok(response) }
            }
        });
        // Each retry goes to the next node. If none has the last state, it may have been lost with its only replica.
        if nodes_behind >= client.node_count() {
            session.clear();
        }
        let response = match response {
            Ok(response) if response.status == 304 => continue,
            Ok(response) => response,
            Err(error) if has_started && is_unavailable(&error) => {
                eprintln!("{error:#}; retrying");
                client.prefer_next_node();
                std::thread::sleep(WATCH_RETRY_DELAY);
                continue;
            }
            Err(error) => return Err(error),
        };
        let read = parse_versions(&response)?;
        if !has_started {
            check_read_name(&client, &args.key.name)?;
        }
        let new_tag = response.header("etag").filter(|_| !read.is_absent()).map(str::to_owned);
        if !has_started || new_tag != tag {
            print_state(args, &read)?;
        }
        has_started = true;
        tag = new_tag;
        if let Some(context) = read.context.filter(|context| !context.is_empty()) {
            session = vec![context];
        }
    }
}

/// Prints one state of a watched key. Raw output has one line for each value, including siblings.
fn print_state(args: &GetArgs, read: &Versions) -> anyhow::Result<()> {
    match args.output {
        Output::Json => write_stdout(format!("{}\n", as_json(read)).as_bytes()),
        _ if read.is_absent() => {
            eprintln!("{}: not found", args.key.name.path);
            Ok(())
        }
        Output::Table => write_stdout(format!("{}\n", read.table().trim_fmt()).as_bytes()),
        Output::Raw => read.versions.iter().flat_map(|version| &version.value).try_for_each(|value| {
            write_stdout(value)?;
            write_stdout(if value.ends_with(b"\n") { b"" } else { b"\n" })
        }),
    }
}

fn print_value(args: &GetArgs, read: &Versions) -> anyhow::Result<()> {
    let version = match (args.sibling, read.versions.as_slice()) {
        (Some(sibling), versions) => versions.get(usize::from(sibling) - 1).ok_or_else(|| {
            exit_error(NOT_FOUND, format!("sibling {sibling} does not exist; the key has {}", versions.len()))
        })?,
        (None, [version]) => version,
        (None, versions) => {
            eprintln!("{}", read.table().trim_fmt());
            let message = format!(
                "{} has {} siblings (concurrent versions that have not been merged). Show one with \
                 `gramme get {} --sibling N`, or write the merged value with `gramme put {} VALUE \
                 --context {}`",
                args.key.name.path,
                versions.len(),
                args.key.name,
                args.key.name,
                read.context.as_deref().unwrap_or_default(),
            );
            return Err(exit_error(REJECTED, message));
        }
    };
    match &version.value {
        Some(value) => {
            write_stdout(value)?;
            // Without a newline, the shell prompt would follow the value on the same line.
            let needs_newline = std::io::stdout().is_terminal() && !value.ends_with(b"\n");
            write_stdout(if needs_newline { b"\n" } else { b"" })
        }
        None => Err(exit_error(NOT_FOUND, "this sibling is a tombstone")),
    }
}

/// The output of `--output json`.
#[derive(Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
struct JsonVersions {
    context: Option<String>,
    versions: Vec<JsonVersion>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
struct JsonVersion {
    tag: String,
    content_type: String,
    last_modified: String,
    expires: Option<String>,
    deleted: bool,
    value_base64: Option<String>,
}

fn as_json(read: &Versions) -> serde_json::Value {
    let version = |version: &Version| JsonVersion {
        tag: version.tag.clone(),
        content_type: version.content_type.clone(),
        last_modified: version.modified.clone(),
        expires: (!version.expires.is_empty()).then(|| version.expires.clone()),
        deleted: version.value.is_none(),
        value_base64: version.value.as_ref().map(|value| STANDARD.encode(value)),
    };
    let output =
        JsonVersions { context: read.context.clone(), versions: read.versions.iter().map(version).collect() };
    json!(output)
}

pub(crate) fn write_stdout(bytes: &[u8]) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).context("cannot write to standard output")
}

#[cfg(test)]
mod tests {
    #[test]
    fn json_snapshot_is_current() {
        crate::tests::assert_json_snapshot::<super::JsonVersions>("get");
    }
}
