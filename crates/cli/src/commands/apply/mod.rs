//! `gramme plan apply`: brings the layout to the state in a file.
//!
//! The command keeps no state. Each attempt compares the file with the current layout, and sends the whole difference
//! in one request, which the node commits only if that layout is still current. The command can therefore be
//! interrupted, repeated or run concurrently, and can continue at another node.

mod file;

use std::time::{Duration, Instant};

use gramme_admin::names::NodeNames;
use gramme_admin::plan::PlanResponse;
use gramme_admin::ring::{LayoutVersion, RingResponse};
use gramme_admin::ring_change::{ApplyRequest, Change, Changes};
use gramme_config::exit::{REJECTED, is_unavailable, map_message, unavailable_error};
use gramme_config::time::format_duration;

use self::file::LayoutFile;
use crate::cli::ApplyArgs;
use crate::commands::plan::can_retry_commit;
use crate::http_client::{HttpClient, HttpRequest, PREVIEW_PATH, parse_json};
use crate::{logging, names};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The result of the command, with the plan as JSON.
pub(super) enum Outcome {
    Unchanged(Vec<u8>),
    Previewed(Vec<u8>),
    Committed(Vec<u8>),
}

/// Applies the file, and reports on standard error what it is waiting for. Keeps `names` current.
pub(super) fn run(args: &ApplyArgs, client: &HttpClient, names: &mut NodeNames) -> anyhow::Result<Outcome> {
    let file = LayoutFile::read(&args.file)?;
    let (started_at, mut last_reason) = (Instant::now(), String::new());
    loop {
        let error = match attempt(args, &file, client, names) {
            Err(error) if is_unavailable(&error) => error,
            result => return result,
        };
        if started_at.elapsed() >= args.timeout {
            let timeout = format_duration(args.timeout);
            return Err(map_message(error, |reason| format!("timed out after {timeout}: {reason}")));
        }
        let reason = names.replace_ids(&error.to_string());
        if reason != last_reason {
            logging::print_stderr(&format!("waiting: {reason}"));
            last_reason = reason;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn attempt(
    args: &ApplyArgs,
    file: &LayoutFile,
    client: &HttpClient,
    names: &mut NodeNames,
) -> anyhow::Result<Outcome> {
    let ring: RingResponse = client.get_json("/admin/ring")?;
    *names = names::fetch(client)?;
    let mut changes = file.difference(&ring, names)?;
    if changes.is_empty() {
        // After `gramme transfers --cancel`, the members can match although their partitions were never assigned.
        let view = preview(client, Vec::new())?;
        let plan: PlanResponse = parse_json(&view)?;
        if ring.partitions_transferring > 0 || plan.partitions_moved == 0 {
            return Ok(Outcome::Unchanged(view));
        }
        changes.push(Change::SetReplicas { n: ring.n });
    }
    if args.dry_run {
        return preview(client, changes).map(Outcome::Previewed);
    }
    let layout = LayoutVersion { generation: ring.generation, version: ring.version };
    let body = serde_json::to_vec(&ApplyRequest { layout, changes })?;
    let response = client.send(&HttpRequest::json("/admin/plan/apply", body))?;
    match response.status {
        200 => Ok(Outcome::Committed(response.body)),
        _ if can_retry_commit(&response) => Err(unavailable_error(REJECTED, response.error().to_string())),
        _ => Err(response.error()),
    }
}

fn preview(client: &HttpClient, changes: Vec<Change>) -> anyhow::Result<Vec<u8>> {
    let response =
        client.send(&HttpRequest::json(PREVIEW_PATH, serde_json::to_vec(&Changes { changes })?))?;
    if response.status == 200 { Ok(response.body) } else { Err(response.error()) }
}
