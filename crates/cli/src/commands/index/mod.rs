//! `gramme index`: creates, lists, queries and drops secondary indexes.

mod query;

use std::time::{Duration, Instant};

use anyhow::Context;
use comfy_table::{Table, presets};
use gramme_admin::index::{
    BuildState, DefinitionBody, IndexInfo, IndexNode, IndexState, IndexesResponse, QueryResponse, index_path,
};
use gramme_admin::sanitize::{encode_segment, escape_json, printable_name};
use gramme_base::Backoff;
use gramme_config::exit::is_unavailable;

use crate::cli::{CreateIndexArgs, IndexArgs, IndexCommand, ListIndexesArgs};
use crate::commands::get::write_stdout;
use crate::commands::key_path::check_changed_bucket;
use crate::commands::user::check_success;
use crate::http_client::{HttpClient, HttpRequest, HttpResponse, parse_json};
use crate::logging::print_stderr;

pub(super) const ALL_PATH: &str = "/admin/indexes";
/// The timeout of a request other than a query. A change waits several seconds for a node that does not respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay between two requests for the progress of a build doubles from the minimum to the maximum.
const POLL_BACKOFF: Backoff<Duration> = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// The time for which requests for the progress may fail, for example while the node restarts.
const POLL_RETRY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn run(args: &IndexArgs) -> anyhow::Result<()> {
    let client = || HttpClient::new(&args.endpoint, REQUEST_TIMEOUT);
    match &args.command {
        IndexCommand::Create(create_args) => create(&client()?, create_args),
        IndexCommand::List(list_args) => list(&client()?, list_args),
        IndexCommand::Query(query_args) => query::run(&args.endpoint, query_args),
        IndexCommand::Drop(index) => {
            let client = client()?;
            check_changed_bucket(&client, index.type_arg, &index.bucket)?;
            let request = HttpRequest { method: "DELETE", path: index.path(), ..HttpRequest::default() };
            check_success(client.send(&request)?)?;
            write_stdout(format!("dropped index {}\n", index.name).as_bytes())
        }
    }
}

/// Sends the request that declares the index at `path`, and fails unless it succeeds.
pub(super) fn declare(
    client: &HttpClient,
    path: &str,
    definition: &DefinitionBody,
) -> anyhow::Result<HttpResponse> {
    let request = HttpRequest { method: "PUT", ..HttpRequest::json(path, serde_json::to_vec(definition)?) };
    let response = client.send(&request)?;
    if response.status == 200 { Ok(response) } else { Err(response.error()) }
}

fn create(client: &HttpClient, args: &CreateIndexArgs) -> anyhow::Result<()> {
    let CreateIndexArgs { index, fields, prefix, per_group, no_wait } = args;
    check_changed_bucket(client, index.type_arg, &index.bucket)?;
    let definition = DefinitionBody { fields: fields.clone(), prefix: prefix.clone(), per_group: *per_group };
    let mut info: IndexInfo = parse_json(&declare(client, &index.path(), &definition)?.body)?;
    if !no_wait {
        info = wait_until_ready(client, &index.path(), info)
            .context("the index was created, but its state is unknown; run `gramme index list`")?;
    }
    if info.state == IndexState::Ready && info.nodes.iter().all(|node| node.rows == 0) {
        print_stderr("gramme: the index is empty, because no key of this bucket has the indexed fields yet");
    }
    warn_about_skipped_keys(client, &info);
    write_stdout(format!("index {} is {}\n", info.name, info.state).as_bytes())
}

fn warn_about_skipped_keys(client: &HttpClient, info: &IndexInfo) {
    let IndexInfo { bucket_type, name, skipped, .. } = info;
    if *skipped == 0 || info.state != IndexState::Ready {
        return;
    }
    let bucket = info.bucket_bytes();
    let path = format!("{}/keys?skipped=true&limit=1&timeout=2000", index_path(bucket_type, &bucket, name));
    // The example is optional, so a failure must not fail the command.
    let item = client.get_json::<QueryResponse<()>>(&path).ok().and_then(|mut page| page.items.pop());
    let example = item.map(|item| format!(", such as '{}'", printable_name(&item.key))).unwrap_or_default();
    let bucket = String::from_utf8_lossy(&bucket);
    let bucket = shlex::try_quote(&bucket).unwrap_or_default();
    print_stderr(&format!(
        "gramme: index {name} has skipped about {skipped} keys{example}, because their values are not JSON, or a field has \
         another type or too many elements; to list them, run `gramme index query --type {bucket_type} {bucket} {name} --skipped`"
    ));
}

/// Polls the index at `path` until it can be queried, and prints each change of its progress.
fn wait_until_ready(client: &HttpClient, path: &str, mut info: IndexInfo) -> anyhow::Result<IndexInfo> {
    let mut backoff = POLL_BACKOFF;
    let mut responded_at = Instant::now();
    let mut printed = String::new();
    while info.state != IndexState::Ready {
        std::thread::sleep(backoff.advance());
        let line = match client.get_json::<IndexInfo>(path) {
            Ok(current) => {
                info = current;
                responded_at = Instant::now();
                match info.state {
                    IndexState::Ready => break,
                    IndexState::Building => format!("building: {}", progress(&info.nodes)),
                    IndexState::Unavailable => {
                        "the index is unavailable until more nodes are reachable and have \
                                                recovered; see `gramme status`"
                            .to_owned()
                    }
                }
            }
            Err(error) if is_unavailable(&error) && responded_at.elapsed() < POLL_RETRY_TIMEOUT => {
                format!("gramme: {error:#}; retrying")
            }
            Err(error) => return Err(error),
        };
        // A short build prints nothing.
        if backoff.is_at_max() && line != printed {
            print_stderr(&line);
            printed = line;
        }
    }
    Ok(info)
}

/// Formats the progress of the nodes that are not ready.
fn progress(nodes: &[IndexNode]) -> String {
    let describe = |IndexNode { name, state, percent, .. }: &IndexNode| match state {
        BuildState::Ready => None,
        BuildState::Building => Some(format!("{name} {percent}%")),
        BuildState::Paused => Some(format!("{name} paused at {percent}% (low on disk space)")),
        BuildState::Stalled => Some(format!("{name} stalled at {percent}% (cannot read its data)")),
        BuildState::Unknown => Some(format!("{name} not responding")),
    };
    Vec::from_iter(nodes.iter().filter_map(describe)).join(", ")
}

fn list(client: &HttpClient, args: &ListIndexesArgs) -> anyhow::Result<()> {
    let mut response: IndexesResponse = client.get_json(ALL_PATH)?;
    // The response encodes a name that contains `%`.
    let encode =
        |name: &String| if name.contains('%') { encode_segment(name.as_bytes()) } else { name.clone() };
    let bucket = args.bucket.as_ref().map(encode);
    response.indexes.retain(|index| {
        bucket.as_ref().is_none_or(|only| *only == index.bucket)
            && args.bucket_type.is_none_or(|only| only.includes(&index.bucket_type, index.bucket.as_bytes()))
    });
    if args.json {
        write_stdout((escape_json(&serde_json::to_string(&response)?) + "\n").as_bytes())
    } else if response.indexes.is_empty() {
        print_stderr("gramme: no matching indexes; create one with `gramme index create`");
        Ok(())
    } else {
        write_stdout(render(&response.indexes).as_bytes())?;
        for index in &response.indexes {
            warn_about_skipped_keys(client, index);
        }
        Ok(())
    }
}

fn render(indexes: &[IndexInfo]) -> String {
    let mut table = Table::new();
    let header = ["TYPE", "BUCKET", "NAME", "FIELDS", "STATE", "NODES READY", "SKIPPED", ""];
    table.load_style(presets::NOTHING).set_header(header);
    for index in indexes {
        let ready = index.nodes.iter().filter(|node| node.state == BuildState::Ready).count();
        table.add_row([
            index.bucket_type.clone(),
            printable_name(&index.bucket),
            index.name.clone(),
            describe_definition(&index.definition),
            index.state.to_string(),
            format!("{ready}/{}", index.nodes.len()),
            index.skipped.to_string(),
            escape_json(&progress(&index.nodes)),
        ]);
    }
    format!("{}\n", table.trim_fmt())
}

/// Formats the fields and options of an index for a terminal.
pub(super) fn describe_definition(DefinitionBody { fields, prefix, per_group }: &DefinitionBody) -> String {
    let fields = Vec::from_iter(fields.iter().map(ToString::to_string)).join(", ");
    let prefix = if prefix.is_empty() { String::new() } else { format!(" (prefix {prefix})") };
    escape_json(&format!("{fields}{prefix}{}", if *per_group { " (per group)" } else { "" }))
}
