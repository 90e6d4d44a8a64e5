//! `gramme plan` and `gramme transfers`: change the cluster layout and show the progress of transfers.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::ensure;
use comfy_table::{Table, presets};
use gramme_admin::names::NodeNames;
use gramme_admin::plan::{
    CommitRequest, DataLossResponse, FORCE_REMOVE_WARNING, PlanResponse, UnsafeRecoverRequest, render,
    render_data_loss,
};
use gramme_admin::ring::{LimitRequest, NodeTransfers, PauseRequest, TransfersResponse};
use gramme_admin::ring_change::{Change, Changes};
use gramme_admin::status::{MemberStatus, NodeState};
use gramme_config::exit::{REJECTED, exit_error, is_unavailable, map_message};

use crate::cli::{PlanArgs, PlanCommand, RateLimit, TransfersArgs};
use crate::commands::apply::{self, Outcome};
use crate::commands::get::write_stdout;
use crate::http_client::{HttpClient, HttpRequest, HttpResponse, parse_json};
use crate::names;

/// The timeout for admin requests about layout changes and partition transfers. Committing a plan can take
/// ten seconds.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(12);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long to retry while a node that has just started is still considered unreachable.
const NEW_MEMBER_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn run(args: &PlanArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, COMMIT_TIMEOUT)?;
    // `apply` fetches the names itself, because it waits for an unavailable node.
    let mut names = match args.command {
        PlanCommand::Apply(_) => NodeNames::default(),
        _ => names::fetch(&client)?,
    };
    if let PlanCommand::Change(Change::RevokeClient { client: client_name }) = &args.command {
        names.add_client(client_name);
    }
    perform(args, &client, &mut names).map_err(|error| map_message(error, |text| names.replace_ids(text)))
}

fn perform(args: &PlanArgs, client: &HttpClient, names: &mut NodeNames) -> anyhow::Result<()> {
    let ids = |names: &NodeNames, lost: &[String]| {
        lost.iter().map(|node| names.resolve_id(node)).collect::<Result<Vec<_>, _>>()
    };
    let (view, state) = match &args.command {
        PlanCommand::Apply(apply_args) => match apply::run(apply_args, client, names)? {
            Outcome::Unchanged(_) if !args.json => return write_stdout(UNCHANGED_MESSAGE.as_bytes()),
            Outcome::Unchanged(view) => (view, PlanState::Unchanged),
            Outcome::Previewed(view) => (view, PlanState::Previewed),
            Outcome::Committed(view) => (view, PlanState::Committed),
            Outcome::Unconfirmed { view, options } => {
                print_plan(args, &view, PlanState::Unconfirmed, names)?;
                let message = format!(
                    "this plan shrinks the cluster; nothing was changed. If that is intended, add `{options}`"
                );
                return Err(exit_error(REJECTED, message));
            }
        },
        PlanCommand::Add { .. }
        | PlanCommand::Remove { .. }
        | PlanCommand::ForceRemove { .. }
        | PlanCommand::Change(_) => {
            let requested = requested_changes(&args.command);
            let resolved = requested.iter().map(|change| names::resolve(names, client, change));
            (stage(client, resolved.collect::<Result<_, _>>()?)?, PlanState::Staged)
        }
        PlanCommand::Show => (client.admin("GET", "/admin/plan")?, PlanState::Staged),
        PlanCommand::Commit { id: None } => {
            let view = client.admin("GET", "/admin/plan")?;
            print_plan(args, &view, PlanState::Unconfirmed, names)?;
            let PlanResponse { id, .. } = parse_json(&view)?;
            let message =
                format!("nothing was changed; to commit this plan, run `gramme plan commit --id {id}`");
            return Err(exit_error(REJECTED, message));
        }
        PlanCommand::Commit { id } => {
            let body = serde_json::to_vec(&CommitRequest { id: id.clone() })?;
            (post_with_retries(client, "/admin/plan/commit", body)?, PlanState::Committed)
        }
        PlanCommand::UnsafeRecover { lost, accept_data_loss: false } => {
            return print_data_loss(client, args.json, &ids(names, lost)?);
        }
        PlanCommand::UnsafeRecover { lost, accept_data_loss: true } => {
            (unsafe_recover(client, &ids(names, lost)?, true)?, PlanState::Committed)
        }
        PlanCommand::Abort => (client.admin("DELETE", "/admin/plan")?, PlanState::Discarded),
    };
    print_plan(args, &view, state, names)
}

/// The state in which a command leaves the plan that it prints.
#[derive(Clone, Copy)]
enum PlanState {
    Staged,
    /// The cluster already matches the layout file.
    Unchanged,
    Previewed,
    /// The command lacks a confirmation, which its error names.
    Unconfirmed,
    Committed,
    Discarded,
}

/// Prints the plan in the JSON `view`. As text, it is followed by a description of `state`.
fn print_plan(args: &PlanArgs, view: &[u8], state: PlanState, names: &NodeNames) -> anyhow::Result<()> {
    if args.json {
        return write_stdout(view);
    }
    let view: PlanResponse = parse_json(view)?;
    let is_empty = view.changes.is_empty();
    let is_upgrade = view.cluster_version.before != view.cluster_version.after;
    let staged = format!(
        "\nnothing has changed yet; apply these changes with `gramme plan commit --id {}`, or discard them with \
         `gramme plan abort`\n",
        view.id
    );
    let output = match state {
        PlanState::Staged if is_empty => "\nnothing is staged\n",
        PlanState::Staged => staged.as_str(),
        PlanState::Unchanged => UNCHANGED_MESSAGE,
        PlanState::Previewed => "\nnothing was changed; to commit this plan, omit --dry-run\n",
        PlanState::Unconfirmed => "\n",
        // An upgrade starts no transfers.
        PlanState::Committed if is_upgrade => "\ncommitted\n",
        PlanState::Committed => "\ncommitted; follow the progress with `gramme transfers --watch`\n",
        PlanState::Discarded => "\ndiscarded; nothing was changed\n",
    };
    write_stdout((render(&view, names) + output).as_bytes())
}

/// Returns the changes that `command` stages, with one change for each node that it names.
fn requested_changes(command: &PlanCommand) -> Vec<Change> {
    match command {
        PlanCommand::Add { nodes, zone, site, weight } => nodes
            .iter()
            .cloned()
            .map(|node| Change::Add { node, zone: zone.clone(), site: site.clone(), weight: *weight })
            .collect(),
        PlanCommand::Remove { nodes } => nodes.iter().cloned().map(|node| Change::Remove { node }).collect(),
        PlanCommand::ForceRemove { nodes } => {
            nodes.iter().cloned().map(|node| Change::ForceRemove { node }).collect()
        }
        PlanCommand::Change(change) => vec![change.clone()],
        PlanCommand::Apply(_)
        | PlanCommand::Show
        | PlanCommand::Commit { .. }
        | PlanCommand::Abort
        | PlanCommand::UnsafeRecover { .. } => Vec::new(),
    }
}

const UNCHANGED_MESSAGE: &str = "the cluster matches the file\n";

/// Posts a layout change request, retrying while a node is unreachable but may have just started.
fn post_with_retries(client: &HttpClient, path: &str, body: Vec<u8>) -> anyhow::Result<Vec<u8>> {
    let started_at = Instant::now();
    loop {
        let response = client.send(&HttpRequest::json(path, body.clone()))?;
        if response.status == 200 {
            return Ok(response.body);
        }
        if !response.has_error_code("node-unreachable")
            || started_at.elapsed() > NEW_MEMBER_TIMEOUT
            || has_long_been_down(client)
        {
            return Err(response.error());
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}

/// Returns `true` if a commit failed for a reason that can end without an operator's action.
pub(crate) fn can_retry_commit(response: &HttpResponse) -> bool {
    let conflicts = [
        "already-committed",
        "busy",
        "cannot-vote",
        "node-unreachable",
        "plan-stale",
        "transfers-in-progress",
    ];
    is_unavailable(&response.error()) || conflicts.iter().any(|code| response.has_error_code(code))
}

/// Returns `true` if a member has been down for too long for a retry to help.
fn has_long_been_down(client: &HttpClient) -> bool {
    let is_long_down = |node: &MemberStatus| {
        node.state == NodeState::Down && Duration::from_millis(node.state_age_ms) > NEW_MEMBER_TIMEOUT
    };
    client.status().is_ok_and(|status| status.nodes.iter().any(is_long_down))
}

fn unsafe_recover(client: &HttpClient, lost: &[String], accept_data_loss: bool) -> anyhow::Result<Vec<u8>> {
    let body = serde_json::to_vec(&UnsafeRecoverRequest { lost: lost.to_vec(), accept_data_loss })?;
    let response = client.send(&HttpRequest::json("/admin/plan/unsafe-recover", body))?;
    if response.status == 200 { Ok(response.body) } else { Err(response.error()) }
}

/// Prints the data loss that removing the `lost` nodes without a majority vote would cause.
fn print_data_loss(client: &HttpClient, as_json: bool, lost: &[String]) -> anyhow::Result<()> {
    let body = unsafe_recover(client, lost, false)?;
    if as_json {
        return write_stdout(&body);
    }
    let DataLossResponse { partitions, partitions_lost, partitions_quorum_lost, n, members } =
        parse_json(&body)?;
    let warning = if lost.is_empty() { "No node will be removed." } else { FORCE_REMOVE_WARNING };
    write_stdout(
        format!(
            "{}{members} members remain, with N = {n}. In any partition, writes acknowledged by less \
             than a majority may be lost, as may hints stored on the lost nodes\n\nNothing has changed \
             yet. {warning} To continue, run this command again with --accept-data-loss.\n",
            render_data_loss(partitions, partitions_lost, partitions_quorum_lost)
        )
        .as_bytes(),
    )
}

/// Stages all of `changes` on the node, or none if one is rejected. Returns the plan and its effect.
pub(crate) fn stage(client: &HttpClient, changes: Vec<Change>) -> anyhow::Result<Vec<u8>> {
    post_with_retries(client, "/admin/plan", serde_json::to_vec(&Changes { changes })?)
}

pub(crate) fn transfers(args: &TransfersArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, COMMIT_TIMEOUT)?;
    if args.cancel {
        client.admin("DELETE", "/admin/transfers")?;
        return write_stdout(
            b"canceled; partitions that were still being copied return to their previous owners\n",
        );
    }
    if let Some(limit) = args.limit {
        let (method, body) = match limit {
            RateLimit::Default => ("DELETE", Vec::new()),
            RateLimit::MibPerSec(mib_per_sec) => ("PUT", serde_json::to_vec(&LimitRequest { mib_per_sec })?),
        };
        let response =
            client.send(&HttpRequest { method, ..HttpRequest::json("/admin/transfers/limit", body) })?;
        ensure!(response.status == 204, response.error());
    }
    if args.pause || args.resume {
        let body = serde_json::to_vec(&PauseRequest { paused: args.pause })?;
        let response = client.send(&HttpRequest::json("/admin/transfers", body))?;
        ensure!(response.status == 200, response.error());
    }
    let names = names::fetch(&client)?;
    loop {
        let body = client.admin("GET", "/admin/transfers")?;
        if args.json {
            return write_stdout(&body);
        }
        let view: TransfersResponse = parse_json(&body)?;
        let mut output = render_transfers(&view, &names) + &render_rates(&view, &names);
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

/// Formats the rate and the remaining time of each node that is receiving data, and the operator's rate limit.
fn render_rates(view: &TransfersResponse, names: &NodeNames) -> String {
    let rates = view.nodes.iter().filter_map(|node| {
        Some(format!("{} is receiving {}\n", names.replace_ids(&node.id), node.receiving.as_ref()?))
    });
    let limit = view.limit_mib_per_sec.map(|limit| {
        format!("the limit is {limit} MiB/s per node (`gramme transfers --limit default` resets it)\n")
    });
    rates.chain(limit).collect()
}

/// Returns `true` if no transfer or handoff is pending. Ignores nodes that are down, which may never return, and the
/// former partitions of a degraded member.
pub(crate) fn is_stable(view: &TransfersResponse) -> bool {
    let has_pending_work = |node: &NodeTransfers| node.pending_handoff && !node.degraded || node.leaving;
    let is_refilled = !view.under_replicated || view.nodes.iter().any(|node| node.state == NodeState::Down);
    view.write_both_read_old + view.write_both_read_new == 0
        && is_refilled
        && !view.nodes.iter().any(|node| has_pending_work(node) && node.state != NodeState::Down)
}

/// Formats advice about unreachable nodes that block a removal or re-replication.
fn render_stuck_nodes(view: &TransfersResponse, names: &NodeNames) -> String {
    let stuck = view.nodes.iter().filter(|node| node.leaving && node.state == NodeState::Down);
    let note = |id: &str| {
        format!(
            "{id} is leaving but is unreachable; start it, or run `gramme plan force-remove {id}` to \
             continue without it\n"
        )
    };
    let stuck: String = stuck.map(|node| note(&names.replace_ids(&node.id))).collect();
    match view.under_replicated {
        true => {
            stuck
                + "partitions get new owners once all unreachable members recover or are force-removed; \
                     see `gramme status`\n"
        }
        false => stuck,
    }
}

const PAUSED_SUFFIX: &str = "; transfers are paused (run `gramme transfers --resume`)";

/// Formats the progress of all partition transfers as one line.
pub(crate) fn summary(view: &TransfersResponse) -> String {
    let inbound: usize = view.nodes.iter().map(|node| node.inbound).sum();
    let complete: usize = view.nodes.iter().map(|node| node.inbound_complete).sum();
    let draining = view.nodes.iter().filter(|node| node.pending_handoff).count();
    format!(
        "{complete} of {inbound} replicas transferred, {} partitions copying, {} switching owners, \
         {draining} nodes draining{}\n",
        view.write_both_read_old,
        view.write_both_read_new,
        if view.paused { PAUSED_SUFFIX } else { "" },
    )
}

fn render_transfers(view: &TransfersResponse, names: &NodeNames) -> String {
    let copying = view.write_both_read_old;
    let switching = view.write_both_read_new;
    let version = view.layout.version;
    let paused = if view.paused { PAUSED_SUFFIX } else { "" };
    if is_stable(view) {
        return format!(
            "layout version {version}: no transfers in progress{paused}\n{}",
            render_stuck_nodes(view, names)
        );
    }
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(["node", "state", "received", "inbound", ""]);
    let mut nodes: Vec<_> = view.nodes.iter().collect();
    nodes.sort_by_key(|node| names.name(&node.id));
    for node in nodes {
        table.add_row([
            names.replace_ids(&node.id),
            node.state.to_string(),
            node.inbound_complete.to_string(),
            node.inbound.to_string(),
            transfer_note(node),
        ]);
    }
    format!(
        "layout version {version}: {copying} partitions are copying, {switching} are switching owners{paused}\n{}\n",
        table.trim_fmt()
    )
}

/// Returns the text that describes a node's remaining work in the `gramme transfers` table.
fn transfer_note(node: &NodeTransfers) -> String {
    let note = if node.state == NodeState::Down {
        "unreachable; start it, or continue without it (`gramme plan force-remove NODE`)"
    } else if node.degraded && node.state == NodeState::Alive {
        "degraded; see `gramme status`, or continue without it (`gramme plan force-remove NODE`)"
    } else if !node.responded {
        "has not reported yet"
    } else if !node.has_layout {
        "has not stored the new layout yet"
    } else if node.pending_handoff {
        "draining partitions that it no longer owns"
    } else if node.leaving {
        "drained and leaving"
    } else {
        ""
    };
    note.to_owned()
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use gramme_admin::ring::LayoutVersion;
    use serde_json::json;

    use super::*;
    use crate::cli::{Cli, Command};

    #[test]
    fn transfers_output_names_pending_nodes() {
        let node = NodeTransfers {
            id: "a".to_owned(),
            state: NodeState::Alive,
            leaving: false,
            degraded: false,
            responded: true,
            has_layout: true,
            inbound: 4,
            inbound_complete: 1,
            pending_handoff: false,
            receiving: None,
        };
        let unresponsive = NodeTransfers {
            id: "b".to_owned(),
            state: NodeState::Suspect,
            responded: false,
            inbound: 2,
            inbound_complete: 0,
            ..node.clone()
        };
        let view = TransfersResponse {
            layout: LayoutVersion { generation: 0, version: 4 },
            paused: false,
            limit_mib_per_sec: None,
            write_both_read_old: 6,
            write_both_read_new: 0,
            under_replicated: false,
            nodes: vec![node, unresponsive],
        };
        let names = NodeNames::default();
        let output = render_transfers(&view, &names);
        assert!(
            output.contains("6 partitions are copying") && output.contains("has not reported yet"),
            "{output}"
        );
        assert!(!is_stable(&view));
        let stable = TransfersResponse { write_both_read_old: 0, nodes: Vec::new(), ..view };
        assert_eq!(render_transfers(&stable, &names), "layout version 4: no transfers in progress\n");
    }

    #[test]
    fn limit_is_number_in_range_or_default() {
        let parse = |value: &str| Cli::try_parse_from(["gramme", "transfers", "--limit", value]);
        assert!(["1", "16384", "default"].into_iter().all(|value| parse(value).is_ok()));
        for value in ["0", "16385", "1.5", "200MB", ""] {
            let error = parse(value).expect_err("the value is invalid").to_string();
            assert!(error.contains("from 1 to 16384, or `default`"), "{error}");
        }
    }

    #[test]
    fn command_stages_one_change_per_node() {
        let changes = |line: &str| {
            let Command::Plan(args) = Cli::try_parse_from(line.split(' ')).ok()?.command else { return None };
            Some(json!(requested_changes(&args.command)))
        };
        let add = |node: &str| json!({ "add": { "node": node, "zone": "z", "weight": 100 } });
        assert_eq!(changes("gramme plan add n2 n3 --zone z"), Some(json!([add("n2"), add("n3")])));
        let expected = json!([{ "remove": { "node": "a" } }, { "remove": { "node": "b" } }]);
        assert_eq!(changes("gramme plan remove a b"), Some(expected));
        let expected = json!([{ "force_remove": { "node": "a" } }, { "force_remove": { "node": "b" } }]);
        assert_eq!(changes("gramme plan force-remove a b"), Some(expected));
        assert_eq!(changes("gramme plan upgrade"), Some(json!(["upgrade"])));
        assert_eq!(changes("gramme plan add"), None);
    }
}
