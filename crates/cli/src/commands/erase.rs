//! `gramme erase-deleted`: erases deleted values from the nodes' files, and waits until that is done.

use std::time::{Duration, Instant};

use gramme_admin::erase::{ErasureResponse, ErasureStage, NodeErasure};
use gramme_admin::names::NodeNames;
use gramme_admin::sanitize::sanitize;
use gramme_config::exit::{UNHEALTHY, exit_error, is_unavailable};

use crate::cli::EraseDeletedArgs;
use crate::commands::get::write_stdout;
use crate::http_client::{HttpClient, parse_json};

/// The timeout of a request, which exceeds the time that a node waits for the others.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which the command waits for a node that has stopped replying.
const MAX_SILENCE: Duration = Duration::from_secs(60);

pub(crate) fn run(args: &EraseDeletedArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, REQUEST_TIMEOUT)?;
    let names = NodeNames::from_status(&client.status()?);
    let selected =
        args.members.iter().map(|node| names.resolve_id(node)).collect::<anyhow::Result<Vec<_>>>()?;
    let mut response: ErasureResponse = parse_json(&client.admin("POST", &path(&selected))?)?;
    wait(&client, &mut response.nodes, &names)?;
    let output = match args.json {
        true => serde_json::to_string(&response)? + "\n",
        false => response.nodes.iter().map(|node| describe(node, &names) + "\n").collect(),
    };
    write_stdout(output.as_bytes())?;
    if response.nodes.iter().all(|node| node.stage == ErasureStage::Done) {
        return Ok(());
    }
    Err(exit_error(
        UNHEALTHY,
        "deleted values may remain; no data was lost. Fix the cause, and run the command again",
    ))
}

fn path(nodes: &[String]) -> String {
    match nodes {
        [] => "/admin/erase".to_owned(),
        _ => format!("/admin/erase?node={}", nodes.join("&node=")),
    }
}

const fn is_running(node: &NodeErasure) -> bool {
    matches!(
        node.stage,
        ErasureStage::CatchingUp | ErasureStage::RewritingKeys | ErasureStage::RewritingFiles
    )
}

/// Updates `nodes` until none is running, and prints their progress to standard error.
///
/// A node that did not confirm the start is not asked again, because it could report the success of an earlier erasure.
fn wait(client: &HttpClient, nodes: &mut [NodeErasure], names: &NodeNames) -> anyhow::Result<()> {
    for node in nodes.iter().filter(|node| is_running(node)) {
        eprintln!("{}", describe(node, names));
    }
    let mut all_replied_at = Instant::now();
    loop {
        let running: Vec<String> =
            nodes.iter().filter(|node| is_running(node)).map(|node| node.id.clone()).collect();
        if running.is_empty() {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
        let is_patient = all_replied_at.elapsed() < MAX_SILENCE;
        let mut reports = match client.get_json::<ErasureResponse>(&path(&running)) {
            Ok(response) => response.nodes,
            Err(error) if is_patient && is_unavailable(&error) => continue,
            Err(error) => {
                return Err(error.context("cannot follow the erasure, so deleted values may remain"));
            }
        };
        reports.retain(|report| !is_patient || report.stage != ErasureStage::Unreachable);
        if reports.len() == running.len() {
            all_replied_at = Instant::now();
        }
        for report in reports {
            if let Some(node) = nodes.iter_mut().find(|node| node.id == report.id && **node != report) {
                *node = report;
                if is_running(node) {
                    eprintln!("{}", describe(node, names));
                }
            }
        }
    }
}

fn describe(node: &NodeErasure, names: &NodeNames) -> String {
    let NodeErasure { id, stage, percent, problems, .. } = node;
    let state = match stage {
        ErasureStage::CatchingUp => "waiting for earlier writes to reach all replicas".to_owned(),
        ErasureStage::RewritingKeys => format!("rewriting keys, {percent}%"),
        ErasureStage::RewritingFiles => format!("rewriting files, {percent}%"),
        ErasureStage::Done => "erased".to_owned(),
        ErasureStage::Idle => "NOT ERASED: the node has restarted".to_owned(),
        ErasureStage::Failed | ErasureStage::Unreachable => {
            format!("NOT ERASED: {}", problems.join(". Also, "))
        }
    };
    sanitize(&names.replace_ids(&format!("{id}: {state}")))
}
