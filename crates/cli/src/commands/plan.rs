//! `gramme plan` and `gramme transfers`: change who owns what, and show progress.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::ensure;
use comfy_table::{Table, presets};
use gramme_admin::names::NodeNames;
use gramme_admin::plan::{FORCE_REMOVE_WARNING, number, render, render_data_loss};
use gramme_admin::ring_change::{Change, Changes};
use gramme_config::exit::map_message;
use gramme_config::time::format_duration;
use serde_json::{Value, json};

use crate::cli::{PlanArgs, PlanCommand, TransfersArgs};
use crate::commands::get::write_stdout;
use crate::commands::http_client::{HttpClient, HttpRequest};
use crate::commands::names;

/// Committing a plan may take ten seconds.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(12);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long to retry while the cluster has not heard of a node that was just started.
const NEW_MEMBER_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn run(args: &PlanArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, COMMIT_TIMEOUT)?;
    let mut names = names::fetch(&client)?;
    if let PlanCommand::Change(Change::Revoke { client: client_name }) = &args.command {
        names.add_client(client_name);
    }
    perform(args, &client, &mut names).map_err(|error| map_message(error, |text| names.replace_ids(text)))
}

fn perform(args: &PlanArgs, client: &HttpClient, names: &mut NodeNames) -> anyhow::Result<()> {
    let ids = |names: &NodeNames, lost: &[String]| {
        lost.iter().map(|node| names.resolve_id(node)).collect::<Result<Vec<_>, _>>()
    };
    let (view, output) = match &args.command {
        PlanCommand::Change(change) => {
            (stage(client, names::resolve(names, client, change)?)?, STAGED_MESSAGE)
        }
        PlanCommand::Show => (client.admin("GET", "/admin/plan")?, STAGED_MESSAGE),
        PlanCommand::Commit => {
            (post_with_retries(client, "/admin/plan/commit", Vec::new())?, COMMITTED_MESSAGE)
        }
        PlanCommand::Force { lost, accept_loss: false } => {
            return print_data_loss(client, args.json, &ids(names, lost)?);
        }
        PlanCommand::Force { lost, accept_loss: true } => {
            (unsafe_recover(client, &ids(names, lost)?, true)?, COMMITTED_MESSAGE)
        }
        PlanCommand::Abort => (client.admin("DELETE", "/admin/plan")?, "\ndiscarded; nothing was changed\n"),
    };
    if args.json {
        return write_stdout(&view);
    }
    let view = names.replace_ids_in_json(serde_json::from_slice(&view)?);
    let is_empty = view["changes"].as_array().is_none_or(Vec::is_empty);
    let output = if is_empty && output == STAGED_MESSAGE { "\nnothing is staged\n" } else { output };
    write_stdout((render(&view) + output).as_bytes())
}

const STAGED_MESSAGE: &str = "\nnothing has changed yet: `gramme plan commit` commits these changes, `gramme plan abort` discards them\n";
const COMMITTED_MESSAGE: &str = "\ncommitted; `gramme transfers --watch` shows what moves\n";

/// Retries while the asked node has not heard of a member in the plan, which may have started a moment ago.
fn post_with_retries(client: &HttpClient, path: &str, body: Vec<u8>) -> anyhow::Result<Vec<u8>> {
    let started_at = Instant::now();
    loop {
        let response = client.send(&HttpRequest::json(path, body.clone()))?;
        if response.status == 200 {
            return Ok(response.body);
        }
        let error_body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        if error_body["error"] != "silent"
            || started_at.elapsed() > NEW_MEMBER_TIMEOUT
            || has_long_been_down(client)
        {
            return Err(response.error());
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}

/// Whether a member has been down for long. Then it is no news that one is silent.
fn has_long_been_down(client: &HttpClient) -> bool {
    let status = client.admin("GET", "/admin/status").ok();
    let status = status.and_then(|body| serde_json::from_slice::<Value>(&body).ok()).unwrap_or_default();
    let is_long_down = |node: &Value| {
        node["state"] == "down" && number(&node["since_ms"]) > NEW_MEMBER_TIMEOUT.as_millis() as u64
    };
    status["nodes"].as_array().into_iter().flatten().any(is_long_down)
}

fn unsafe_recover(client: &HttpClient, lost: &[String], accept: bool) -> anyhow::Result<Vec<u8>> {
    let body = json!({ "lost": lost, "accept": accept }).to_string().into_bytes();
    let response = client.send(&HttpRequest::json("/admin/plan/force", body))?;
    if response.status == 200 { Ok(response.body) } else { Err(response.error()) }
}

/// Shows what would be lost with these nodes.
fn print_data_loss(client: &HttpClient, as_json: bool, lost: &[String]) -> anyhow::Result<()> {
    let body = unsafe_recover(client, lost, false)?;
    if as_json {
        return write_stdout(&body);
    }
    let view: Value = serde_json::from_slice(&body)?;
    let [partitions, lost_partitions, quorum_lost, n, members] =
        ["partitions", "gone", "thinned", "n", "members"].map(|name| number(&view[name]));
    let warning = if lost.is_empty() { "No node is given up." } else { FORCE_REMOVE_WARNING };
    write_stdout(
        format!(
            "{}{members} members remain, with N = {n}. In every partition, writes that fewer than a majority acknowledged may \
             be lost, and so may hinted copies on the lost nodes\n\n\
             Nothing has changed yet. {warning} Run this again with --accept-loss to continue.\n",
            render_data_loss(partitions, lost_partitions, quorum_lost)
        )
        .as_bytes(),
    )
}

/// Stages a change. Returns the plan and its effect.
pub(crate) fn stage(client: &HttpClient, change: Change) -> anyhow::Result<Vec<u8>> {
    post_with_retries(client, "/admin/plan", serde_json::to_vec(&Changes { changes: vec![change] })?)
}

pub(crate) fn transfers(args: &TransfersArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, COMMIT_TIMEOUT)?;
    if args.cancel {
        client.admin("DELETE", "/admin/transfers")?;
        return write_stdout(
            b"cancelled: partitions that were still being copied return to their old owners\n",
        );
    }
    if args.pause || args.resume {
        let body = json!({ "hold": args.pause }).to_string();
        let response = client.send(&HttpRequest::json("/admin/transfers", body.into_bytes()))?;
        ensure!(response.status == 200, response.error());
    }
    let names = names::fetch(&client)?;
    let started_at = Instant::now();
    let mut first: Option<u64> = None;
    loop {
        let body = client.admin("GET", "/admin/transfers")?;
        if args.json {
            return write_stdout(&body);
        }
        let view = names.replace_ids_in_json(serde_json::from_slice(&body)?);
        let remaining = remaining_replicas(&view);
        let initial = *first.get_or_insert(remaining);
        let mut output = render_transfers(&view);
        if args.watch && remaining > 0 && remaining < initial {
            let seconds = started_at.elapsed().as_secs_f64();
            let rate = (initial - remaining) as f64 / seconds;
            output += &format!(
                "{rate:.1} copies a second; about {} left\n",
                format_duration(Duration::from_secs_f64(remaining as f64 / rate))
            );
        }
        if args.watch && std::io::stdout().is_terminal() {
            output = format!("\x1b[H\x1b[2J{output}");
        }
        write_stdout(output.as_bytes())?;
        if !args.watch || is_stable(&view) {
            return Ok(());
        }
        std::thread::sleep(WATCH_INTERVAL);
    }
}

/// How many copies of partitions have not arrived yet.
fn remaining_replicas(view: &Value) -> u64 {
    let nodes = view["nodes"].as_array().into_iter().flatten();
    nodes.map(|node| number(&node["arriving"]) - number(&node["complete"])).sum()
}

/// Whether no partition moves and no node has data to hand over. Nodes that do not answer are not waited for: only an operator
/// knows whether they come back.
pub(crate) fn is_stable(view: &Value) -> bool {
    let nodes = || view["nodes"].as_array().into_iter().flatten();
    let has_pending_work = |node: &Value| node["hands_over"] == true || node["leaving"] == true;
    let is_refilled = view["lacks_owners"] != true || nodes().any(|node| node["state"] == "down");
    number(&view["joining"]) + number(&view["leaving"]) == 0
        && is_refilled
        && !nodes().any(|node| has_pending_work(node) && node["state"] != "down")
}

/// The nodes that are to leave and do not answer.
fn render_stuck_nodes(view: &Value) -> String {
    let nodes = view["nodes"].as_array().into_iter().flatten();
    let stuck = nodes.filter(|node| node["leaving"] == true && node["state"] == "down");
    let note = |id: &str| {
        format!(
            "{id} is to leave and does not answer: start it, or continue without it (`gramme plan forget {id}`)\n"
        )
    };
    let stuck: String = stuck.filter_map(|node| node["id"].as_str()).map(note).collect();
    match view["lacks_owners"] == true {
        true => {
            stuck
                + "partitions get new owners once all members answer, or are forgotten; `gramme status` names them\n"
        }
        false => stuck,
    }
}

const PAUSED_SUFFIX: &str = "; transfers are paused: `gramme transfers --resume`";

/// One line that shows the progress.
pub(crate) fn summary(view: &Value) -> String {
    let nodes = || view["nodes"].as_array().into_iter().flatten();
    let sum = |name: &str| nodes().map(|node| number(&node[name])).sum::<u64>();
    let draining = nodes().filter(|node| node["hands_over"] == true).count();
    format!(
        "{} of {} copies have arrived, {} partitions copying, {} switching owners, {draining} nodes handing over{}\n",
        sum("complete"),
        sum("arriving"),
        number(&view["joining"]),
        number(&view["leaving"]),
        if view["held"] == true { PAUSED_SUFFIX } else { "" },
    )
}

fn render_transfers(view: &Value) -> String {
    let (joining, leaving) = (number(&view["joining"]), number(&view["leaving"]));
    let version = number(&view["layout"]["version"]);
    let paused = if view["held"] == true { PAUSED_SUFFIX } else { "" };
    if is_stable(view) {
        return format!("layout version {version}: nothing moves{paused}\n{}", render_stuck_nodes(view));
    }
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(["node", "state", "arrived", "of", ""]);
    for node in view["nodes"].as_array().into_iter().flatten() {
        let text = |name: &str| node[name].as_str().unwrap_or_default().to_owned();
        let count = |name: &str| number(&node[name]).to_string();
        table.add_row([text("id"), text("state"), count("complete"), count("arriving"), transfer_note(node)]);
    }
    format!(
        "layout version {version}: {joining} partitions are copying, {leaving} are switching owners{paused}\n{}\n",
        table.trim_fmt()
    )
}

/// What a node has left to do, or why it is waited for.
fn transfer_note(node: &Value) -> String {
    let note = if node["state"] == "down" {
        "does not answer: start it, or continue without it (`gramme plan forget`)"
    } else if node["answered"] != true {
        "has not reported yet"
    } else if node["has_layout"] != true {
        "has not stored the new layout yet"
    } else if node["hands_over"] == true {
        "hands over partitions that it no longer owns"
    } else if node["leaving"] == true {
        "has handed over everything and is leaving"
    } else {
        ""
    };
    note.to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn transfers_output_names_pending_nodes() {
        let node = json!({
            "id": "a", "state": "alive", "answered": true, "has_layout": true, "arriving": 4, "complete": 1,
            "hands_over": false, "leaving": false,
        });
        let unresponsive =
            json!({ "id": "b", "state": "suspect", "answered": false, "arriving": 2, "complete": 0 });
        let view =
            json!({ "layout": { "version": 3 }, "joining": 6, "leaving": 0, "nodes": [node, unresponsive] });
        let output = render_transfers(&view);
        assert!(
            output.contains("6 partitions are copying") && output.contains("has not reported yet"),
            "{output}"
        );
        assert_eq!((remaining_replicas(&view), is_stable(&view)), (5, false));
        let stable = json!({ "layout": { "version": 4 }, "joining": 0, "leaving": 0, "nodes": [] });
        assert_eq!(render_transfers(&stable), "layout version 4: nothing moves\n");
    }
}
