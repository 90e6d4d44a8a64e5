//! `gramme plan` and `gramme transfers`: change who owns what, and show progress.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::ensure;
use comfy_table::{Table, presets};
use gramme_admin::names::Names;
use gramme_admin::plan::{ONLY_IF_OFF, given_up, number, render};
use gramme_admin::ring_change::{Change, Changes};
use gramme_config::exit::retell;
use gramme_config::time::spoken;
use serde_json::{Value, json};

use crate::cli::{PlanArgs, PlanWhat, TransfersArgs};
use crate::commands::get::write_out;
use crate::commands::names;
use crate::commands::http_client::{Call, Remote};

/// Committing a plan may take ten seconds.
const PATIENCE: Duration = Duration::from_secs(12);
const WATCH: Duration = Duration::from_secs(1);
/// How long to retry while the cluster has not heard of a node that was just started.
const HEARD_WITHIN: Duration = Duration::from_secs(15);

pub(crate) fn run(args: &PlanArgs) -> anyhow::Result<()> {
    let remote = Remote::new(&args.endpoint, PATIENCE)?;
    let mut names = names::ask(&remote)?;
    if let PlanWhat::Change(Change::Revoke { client }) = &args.what {
        names.add_client(client);
    }
    perform(args, &remote, &mut names).map_err(|error| retell(error, |text| names.tell(text)))
}

fn perform(args: &PlanArgs, remote: &Remote, names: &mut Names) -> anyhow::Result<()> {
    let ids = |names: &Names, lost: &[String]| {
        lost.iter().map(|node| names.id(node)).collect::<Result<Vec<_>, _>>()
    };
    let (view, said) = match &args.what {
        PlanWhat::Change(change) => (post(remote, names::resolve(names, remote, change)?)?, STAGED),
        PlanWhat::Show => (remote.admin("GET", "/admin/plan")?, STAGED),
        PlanWhat::Commit => (ask(remote, "/admin/plan/commit", Vec::new())?, COMMITTED),
        PlanWhat::Force { lost, accept_loss: false } => {
            return forfeits(remote, args.json, &ids(names, lost)?);
        }
        PlanWhat::Force { lost, accept_loss: true } => (force(remote, &ids(names, lost)?, true)?, COMMITTED),
        PlanWhat::Abort => (remote.admin("DELETE", "/admin/plan")?, "\ndiscarded; nothing was changed\n"),
    };
    if args.json {
        return write_out(&view);
    }
    let view = names.told(serde_json::from_slice(&view)?);
    let is_empty = view["changes"].as_array().is_none_or(Vec::is_empty);
    let said = if is_empty && said == STAGED { "\nnothing is staged\n" } else { said };
    write_out((render(&view) + said).as_bytes())
}

const STAGED: &str = "\nnothing has changed yet: `gramme plan commit` commits these changes, `gramme plan abort` discards them\n";
const COMMITTED: &str = "\ncommitted; `gramme transfers --watch` shows what moves\n";

/// Retries while the asked node has not heard of a member in the plan, which may have started a moment ago.
fn ask(remote: &Remote, path: &str, body: Vec<u8>) -> anyhow::Result<Vec<u8>> {
    let began = Instant::now();
    loop {
        let answer = remote.call(&Call::json(path, body.clone()))?;
        if answer.status == 200 {
            return Ok(answer.body);
        }
        let said: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        if said["error"] != "silent" || began.elapsed() > HEARD_WITHIN || has_long_been_down(remote) {
            return Err(answer.error());
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}

/// Whether a member has been down for long. Then it is no news that one is silent.
fn has_long_been_down(remote: &Remote) -> bool {
    let status = remote.admin("GET", "/admin/status").ok();
    let status = status.and_then(|body| serde_json::from_slice::<Value>(&body).ok()).unwrap_or_default();
    let long =
        |node: &Value| node["state"] == "down" && number(&node["since_ms"]) > HEARD_WITHIN.as_millis() as u64;
    status["nodes"].as_array().into_iter().flatten().any(long)
}

fn force(remote: &Remote, lost: &[String], accept: bool) -> anyhow::Result<Vec<u8>> {
    let body = json!({ "lost": lost, "accept": accept }).to_string().into_bytes();
    let answer = remote.call(&Call::json("/admin/plan/force", body))?;
    if answer.status == 200 { Ok(answer.body) } else { Err(answer.error()) }
}

/// Shows what would be lost with these nodes.
fn forfeits(remote: &Remote, as_json: bool, lost: &[String]) -> anyhow::Result<()> {
    let body = force(remote, lost, false)?;
    if as_json {
        return write_out(&body);
    }
    let view: Value = serde_json::from_slice(&body)?;
    let [partitions, gone, thinned, n, members] =
        ["partitions", "gone", "thinned", "n", "members"].map(|name| number(&view[name]));
    let warning = if lost.is_empty() { "No node is given up." } else { ONLY_IF_OFF };
    write_out(
        format!(
            "{}{members} members remain, with N = {n}. In every partition, writes that fewer than a majority acknowledged may \
             be lost, and so may hinted copies on the lost nodes\n\n\
             Nothing has changed yet. {warning} Run this again with --accept-loss to continue.\n",
            given_up(partitions, gone, thinned)
        )
        .as_bytes(),
    )
}

/// Stages a change. Returns the plan and its effect.
pub(crate) fn post(remote: &Remote, change: Change) -> anyhow::Result<Vec<u8>> {
    ask(remote, "/admin/plan", serde_json::to_vec(&Changes { changes: vec![change] })?)
}

pub(crate) fn transfers(args: &TransfersArgs) -> anyhow::Result<()> {
    let remote = Remote::new(&args.endpoint, PATIENCE)?;
    if args.cancel {
        remote.admin("DELETE", "/admin/transfers")?;
        return write_out(b"cancelled: partitions that were still being copied return to their old owners\n");
    }
    if args.pause || args.resume {
        let body = json!({ "hold": args.pause }).to_string();
        let answer = remote.call(&Call::json("/admin/transfers", body.into_bytes()))?;
        ensure!(answer.status == 200, answer.error());
    }
    let names = names::ask(&remote)?;
    let began = Instant::now();
    let mut first: Option<u64> = None;
    loop {
        let body = remote.admin("GET", "/admin/transfers")?;
        if args.json {
            return write_out(&body);
        }
        let view = names.told(serde_json::from_slice(&body)?);
        let left = left(&view);
        let begun = *first.get_or_insert(left);
        let mut said = render_transfers(&view);
        if args.watch && left > 0 && left < begun {
            let seconds = began.elapsed().as_secs_f64();
            let rate = (begun - left) as f64 / seconds;
            said += &format!(
                "{rate:.1} copies a second; about {} left\n",
                spoken(Duration::from_secs_f64(left as f64 / rate))
            );
        }
        if args.watch && std::io::stdout().is_terminal() {
            said = format!("\x1b[H\x1b[2J{said}");
        }
        write_out(said.as_bytes())?;
        if !args.watch || is_settled(&view) {
            return Ok(());
        }
        std::thread::sleep(WATCH);
    }
}

/// How many copies of partitions have not arrived yet.
fn left(view: &Value) -> u64 {
    let nodes = view["nodes"].as_array().into_iter().flatten();
    nodes.map(|node| number(&node["arriving"]) - number(&node["complete"])).sum()
}

/// Whether no partition moves and no node has data to hand over. Nodes that do not answer are not waited for: only an operator
/// knows whether they come back.
pub(crate) fn is_settled(view: &Value) -> bool {
    let nodes = || view["nodes"].as_array().into_iter().flatten();
    let has_something = |node: &Value| node["hands_over"] == true || node["leaving"] == true;
    let is_refilled = view["lacks_owners"] != true || nodes().any(|node| node["state"] == "down");
    number(&view["joining"]) + number(&view["leaving"]) == 0
        && is_refilled
        && !nodes().any(|node| has_something(node) && node["state"] != "down")
}

/// The nodes that are to leave and do not answer.
fn stuck(view: &Value) -> String {
    let nodes = view["nodes"].as_array().into_iter().flatten();
    let stuck = nodes.filter(|node| node["leaving"] == true && node["state"] == "down");
    let remark = |id: &str| {
        format!(
            "{id} is to leave and does not answer: start it, or continue without it (`gramme plan forget {id}`)\n"
        )
    };
    let stuck: String = stuck.filter_map(|node| node["id"].as_str()).map(remark).collect();
    match view["lacks_owners"] == true {
        true => {
            stuck
                + "partitions get new owners once all members answer, or are forgotten; `gramme status` names them\n"
        }
        false => stuck,
    }
}

const HELD: &str = "; transfers are paused: `gramme transfers --resume`";

/// One line that shows the progress.
pub(crate) fn summary(view: &Value) -> String {
    let nodes = || view["nodes"].as_array().into_iter().flatten();
    let sum = |name: &str| nodes().map(|node| number(&node[name])).sum::<u64>();
    let hand_over = nodes().filter(|node| node["hands_over"] == true).count();
    format!(
        "{} of {} copies have arrived, {} partitions copying, {} switching owners, {hand_over} nodes handing over{}\n",
        sum("complete"),
        sum("arriving"),
        number(&view["joining"]),
        number(&view["leaving"]),
        if view["held"] == true { HELD } else { "" },
    )
}

fn render_transfers(view: &Value) -> String {
    let (joining, leaving) = (number(&view["joining"]), number(&view["leaving"]));
    let version = number(&view["layout"]["version"]);
    let held = if view["held"] == true { HELD } else { "" };
    if is_settled(view) {
        return format!("layout version {version}: nothing moves{held}\n{}", stuck(view));
    }
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(["node", "state", "arrived", "of", ""]);
    for node in view["nodes"].as_array().into_iter().flatten() {
        let text = |name: &str| node[name].as_str().unwrap_or_default().to_owned();
        let count = |name: &str| number(&node[name]).to_string();
        table.add_row([text("id"), text("state"), count("complete"), count("arriving"), remark(node)]);
    }
    format!(
        "layout version {version}: {joining} partitions are copying, {leaving} are switching owners{held}\n{}\n",
        table.trim_fmt()
    )
}

/// What a node has left to do, or why it is waited for.
fn remark(node: &Value) -> String {
    let remark = if node["state"] == "down" {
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
    remark.to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn transfers_say_whom_they_wait_for() {
        let node = json!({
            "id": "a", "state": "alive", "answered": true, "has_layout": true, "arriving": 4, "complete": 1,
            "hands_over": false, "leaving": false,
        });
        let silent =
            json!({ "id": "b", "state": "suspect", "answered": false, "arriving": 2, "complete": 0 });
        let view = json!({ "layout": { "version": 3 }, "joining": 6, "leaving": 0, "nodes": [node, silent] });
        let said = render_transfers(&view);
        assert!(said.contains("6 partitions are copying") && said.contains("has not reported yet"), "{said}");
        assert_eq!((left(&view), is_settled(&view)), (5, false));
        let still = json!({ "layout": { "version": 4 }, "joining": 0, "leaving": 0, "nodes": [] });
        assert_eq!(render_transfers(&still), "layout version 4: nothing moves\n");
    }
}
