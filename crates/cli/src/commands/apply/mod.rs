//! `gramme plan apply`: brings the layout to the state in a file.
//!
//! The command keeps no state. Each attempt compares the file with the current layout, and sends the whole difference
//! in one request, which the node commits only if that layout is still current. The command can therefore be
//! interrupted, repeated or run concurrently, and can continue at another node.
//!
//! A file can be truncated, outdated or meant for another cluster, and the layout can change while the command waits.
//! Each attempt therefore checks that the command line names every change that shrinks the cluster.

mod defaults;
mod file;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use gramme_admin::names::NodeNames;
use gramme_admin::plan::PlanResponse;
use gramme_admin::ring::{LayoutVersion, RingMember, RingResponse};
use gramme_admin::ring_change::{ApplyRequest, Change, Changes};
use gramme_config::exit::{REJECTED, USAGE, exit_error, is_unavailable, map_message, unavailable_error};
use gramme_config::time::format_duration;

use self::file::{LayoutFile, node_ids, total_replicas};
use crate::cli::ApplyArgs;
use crate::http_client::{HttpClient, HttpRequest, PREVIEW_PATH, parse_json};
use crate::logging;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The result of the command, with the plan as JSON.
pub(super) enum Outcome {
    Unchanged(Vec<u8>),
    Previewed(Vec<u8>),
    Committed(Vec<u8>),
    /// The plan was not committed, because it shrinks the cluster and the command line lacks `options`.
    Unconfirmed {
        view: Vec<u8>,
        options: String,
    },
}

/// Applies the file, and reports on standard error what it is waiting for. Keeps `names` current.
pub(super) fn run(args: &ApplyArgs, client: &HttpClient, names: &mut NodeNames) -> anyhow::Result<Outcome> {
    let file = LayoutFile::read(&args.file)?;
    if let Some(node) = args.remove.iter().find(|node| file.lists(node)) {
        let message = format!("--remove {node}: the file still lists this node; nothing was changed");
        return Err(exit_error(USAGE, message));
    }
    let started_at = Instant::now();
    let (defaults, outcome) = retry(args, started_at, names, |names| {
        Ok((file.defaults.difference(client, file.has_sites())?, attempt(args, &file, client, names)?))
    })?;
    if defaults.is_empty() {
        return Ok(outcome);
    }
    if !args.dry_run && !matches!(outcome, Outcome::Unconfirmed { .. }) {
        let unfinished = |reason: &str| {
            format!(
                "the layout matches the file, but not all nodes may have its defaults; repeat this command: {reason}"
            )
        };
        // A change takes effect even if a member is down and cannot confirm it, so a failure must not skip the other types.
        let apply_all = |_: &mut NodeNames| {
            let results: Vec<_> = defaults.iter().map(|change| change.apply(client)).collect();
            results.into_iter().collect::<anyhow::Result<()>>()
        };
        retry(args, started_at, names, apply_all).map_err(|error| map_message(error, unfinished))?;
    }
    let with_defaults = |view: Vec<u8>| -> anyhow::Result<Vec<u8>> {
        let mut plan: PlanResponse = parse_json(&view)?;
        plan.changes.extend(defaults.iter().map(ToString::to_string));
        Ok(serde_json::to_vec(&plan)?)
    };
    Ok(match outcome {
        Outcome::Unconfirmed { view, options } => {
            Outcome::Unconfirmed { view: with_defaults(view)?, options }
        }
        Outcome::Unchanged(view) | Outcome::Previewed(view) | Outcome::Committed(view) => {
            match args.dry_run {
                true => Outcome::Previewed(with_defaults(view)?),
                false => Outcome::Committed(with_defaults(view)?),
            }
        }
    })
}

/// Repeats `attempt` while the cluster is unavailable, until the command's timeout.
fn retry<T>(
    args: &ApplyArgs,
    started_at: Instant,
    names: &mut NodeNames,
    attempt: impl Fn(&mut NodeNames) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut reported = BTreeSet::new();
    loop {
        let error = match attempt(names) {
            Err(error) if is_unavailable(&error) => error,
            result => return result,
        };
        if started_at.elapsed() >= args.timeout {
            let timeout = format_duration(args.timeout);
            return Err(map_message(error, |reason| format!("timed out after {timeout}: {reason}")));
        }
        let reason = names.replace_ids(&error.to_string());
        if reported.insert(reason.clone()) {
            logging::print_stderr(&format!("waiting: {reason}"));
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
    let status = client.status()?;
    *names = NodeNames::from_status(&status);
    if 2 * status.nodes.iter().filter(|node| node.responded).count() <= status.nodes.len() {
        client.prefer_next_node();
        let message =
            format!("{} reaches no majority of the members, so its layout may be outdated", status.node);
        return Err(unavailable_error(REJECTED, message));
    }
    let ring: RingResponse = client.get_json("/admin/ring")?;
    let mut changes = file.difference(&ring, names, &status.removed_names)?;
    if changes.is_empty() {
        // After `gramme transfers --cancel`, the members can match although their partitions were never assigned.
        let view = preview(client, Vec::new())?;
        let plan: PlanResponse = parse_json(&view)?;
        if ring.partitions_transferring > 0 || plan.partitions_moved == 0 {
            return Ok(Outcome::Unchanged(view));
        }
        changes.push(file.set_replicas());
    }
    // A cluster that has lost no member has never had more replicas than now.
    let replicas = if ring.removed.is_empty() { ring.n } else { ring.wanted_n };
    let mut options = missing_options(args, &changes, replicas, names);
    options.extend(
        dependent_sites(&ring, &changes)
            .filter(|site| !args.dependent_site.contains(site))
            .map(|site| format!("--dependent-site {site}")),
    );
    let options = options.join(" ");
    if !options.is_empty() {
        return Ok(Outcome::Unconfirmed { view: preview(client, changes)?, options });
    }
    if args.dry_run {
        return preview(client, changes).map(Outcome::Previewed);
    }
    let layout = LayoutVersion { generation: ring.generation, version: ring.version };
    let body = serde_json::to_vec(&ApplyRequest { layout, changes })?;
    let response = client.send(&HttpRequest::json("/admin/plan/apply", body))?;
    if response.status == 200 {
        return Ok(Outcome::Committed(response.body));
    }
    if response.has_error_code("cannot-vote") {
        client.prefer_next_node();
    }
    let reason =
        response.error_body().and_then(|body| reason_to_wait(&body.error, &body.message, node_ids(&ring)));
    Err(reason.map_or_else(|| response.error(), |reason| unavailable_error(REJECTED, reason)))
}

/// Returns the sites that stay in the cluster, but lose all their replicas through `changes`.
fn dependent_sites<'a>(ring: &'a RingResponse, changes: &'a [Change]) -> impl Iterator<Item = &'a String> {
    let has_replicas = |site: &str| {
        let is_at_site =
            |member: &&RingMember| member.site == site || member.site.is_empty() && member.zone == site;
        ring.members.iter().filter(is_at_site).any(|member| member.partitions > 0)
    };
    let planned = changes
        .iter()
        .filter_map(|change| if let Change::SetSites { replicas } = change { Some(replicas) } else { None });
    planned
        .flatten()
        .filter(move |(site, replicas)| **replicas == 0 && has_replicas(site))
        .map(|(site, _)| site)
}

/// Returns the options that `args` lacks to allow `changes` in a cluster with `replicas` replicas.
fn missing_options(args: &ApplyArgs, changes: &[Change], replicas: u8, names: &NodeNames) -> Vec<String> {
    let lower_to =
        |n: u8| (n < replicas && args.lower_replicas != Some(n)).then(|| format!("--lower-replicas {n}"));
    let missing = changes.iter().filter_map(|change| match change {
        Change::Remove { node } => {
            // A name that several nodes share is not replaced, so it allows no removal.
            let name = names.replace_ids(node);
            (!args.remove.contains(node) && !args.remove.contains(&name)).then(|| format!("--remove {name}"))
        }
        Change::SetReplicas { n } => lower_to(*n),
        Change::SetSites { replicas } => lower_to(total_replicas(replicas)),
        _ => None,
    });
    missing.collect()
}

/// Describes a rejected commit that can succeed later. The node's `message` has advice for staged plans, and counts
/// that change with each attempt.
fn reason_to_wait<'a>(code: &str, message: &str, ids: impl Iterator<Item = &'a str>) -> Option<String> {
    Some(match code {
        "transfers-in-progress" => "earlier transfers are in progress; see `gramme transfers`".to_owned(),
        "already-committed" | "busy" | "layout-changed" | "plan-stale" => "the layout is changing".to_owned(),
        "cannot-vote" => "the node has just started or has lost data, and cannot vote yet".to_owned(),
        "node-unreachable" => {
            let nodes: Vec<&str> = ids.filter(|id| message.contains(*id)).collect();
            format!("cannot reach {}; see `gramme status`", nodes.join(", "))
        }
        _ => return None,
    })
}

fn preview(client: &HttpClient, changes: Vec<Change>) -> anyhow::Result<Vec<u8>> {
    let response =
        client.send(&HttpRequest::json(PREVIEW_PATH, serde_json::to_vec(&Changes { changes })?))?;
    if response.status == 200 { Ok(response.body) } else { Err(response.error()) }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command, PlanCommand};

    /// Returns the missing options for a plan that removes n1 and one of two nodes named n2, and changes N from 3 to `n`.
    fn missing(options: &str, n: u8) -> String {
        let line = format!("gramme plan apply file {options}");
        let Command::Plan(plan) =
            Cli::try_parse_from(line.split_whitespace()).expect("valid options").command
        else {
            panic!("not a plan")
        };
        let PlanCommand::Apply(args) = &plan.command else { panic!("not an apply") };
        let mut names = NodeNames::default();
        for (id, name) in [("a", "n1"), ("b", "n2"), ("c", "n2")] {
            names.add(id, name);
        }
        let remove = |id: &str| Change::Remove { node: id.to_owned() };
        missing_options(args, &[remove("a"), remove("b"), Change::SetReplicas { n }], 3, &names).join(" ")
    }

    #[test]
    fn each_shrinking_change_needs_option() {
        let all = missing("", 2);
        assert_eq!(all, "--remove n1 --remove b --lower-replicas 2");
        assert_eq!(missing(&all, 2), "");
        assert_eq!(missing(&all, 1), "--lower-replicas 1");
        assert_eq!(missing("--remove a --remove n2 --remove gone", 4), "--remove b");
    }

    #[test]
    fn reason_to_wait_omits_counts_and_staging_advice() {
        let reason = |code: &str, message: &str| reason_to_wait(code, message, ["01", "02"].into_iter());
        assert_eq!(
            reason("transfers-in-progress", "250 partitions"),
            reason("transfers-in-progress", "11 partitions")
        );
        assert_eq!(
            reason("plan-stale", "Stage the changes again").as_deref(),
            Some("the layout is changing")
        );
        let unreachable = reason("node-unreachable", "02 is unreachable; also stage force-remove");
        assert_eq!(unreachable.as_deref(), Some("cannot reach 02; see `gramme status`"));
        assert_eq!(reason("plan-staged", ""), None);
    }
}
