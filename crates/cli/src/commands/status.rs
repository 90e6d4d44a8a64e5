//! `gramme status`: shows the cluster as one node sees it.

use std::io::IsTerminal;
use std::time::Duration;

use comfy_table::{Table, presets};
use console::style;
use gramme_admin::health::{StopBlocker, stop_blocker};
use gramme_admin::health_check::{CheckCode, Severity};
use gramme_admin::names::NodeNames;
use gramme_admin::plan::format_size;
use gramme_admin::site::{describe_location, status_table};
use gramme_admin::status::{BackgroundRate, StatusResponse};
use gramme_config::exit::{UNHEALTHY, exit_error, is_unavailable};
use gramme_config::time::format_duration;

use crate::cli::StatusArgs;
use crate::commands::get::write_stdout;
use crate::http_client::{HttpClient, parse_json};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn run(args: &StatusArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, Duration::from_secs(1))?;
    if args.ready {
        return client.admin("GET", "/readyz").map(drop);
    }
    if args.watch {
        return watch(&client);
    }
    if args.wait {
        return wait(&client);
    }
    let body = client.admin("GET", "/admin/status")?;
    let status: StatusResponse = parse_json(&body)?;
    write_stdout(if args.json { body } else { render(&status).into_bytes() }.as_slice())?;
    // The health checks were already printed, so the error has no message.
    if status.healthy { Ok(()) } else { Err(exit_error(UNHEALTHY, "")) }
}

/// Prints the cluster status, or the reason that it is unavailable, every second. Clears the screen first if
/// the output is a terminal.
fn watch(client: &HttpClient) -> anyhow::Result<()> {
    let clear = if std::io::stdout().is_terminal() { "\x1b[2J\x1b[H" } else { "" };
    loop {
        let text = match client.status() {
            Ok(status) => render(&status),
            Err(error) if is_unavailable(&error) => format!("{error:#}\n"),
            Err(error) => return Err(error),
        };
        write_stdout(format!("{clear}{text}\n").as_bytes())?;
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until the cluster is healthy, and prints the most urgent health check whenever it changes.
fn wait(client: &HttpClient) -> anyhow::Result<()> {
    let mut last_text = String::new();
    loop {
        let text = match client.status() {
            Ok(status) if status.healthy => {
                for check in status.checks.iter().filter(|check| check.severity == Severity::Warning) {
                    write_stdout(format!("{check}\n").as_bytes())?;
                }
                return write_stdout(format!("{}\n", style("HEALTHY: any one node can be stopped or lose its disk without losing acknowledged writes").green()).as_bytes());
            }
            // With N = 1, the cluster never becomes healthy.
            Ok(status) if status.n == 1 => {
                return Err(exit_error(
                    UNHEALTHY,
                    "each key has only one replica, so the cluster cannot become healthy",
                ));
            }
            Ok(status) => reason_to_wait(&status),
            Err(error) if is_unavailable(&error) => format!("{error:#}"),
            Err(error) => return Err(error),
        };
        if text != last_text {
            write_stdout(format!("{text}\n").as_bytes())?;
            last_text = text;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn reason_to_wait(status: &StatusResponse) -> String {
    let Some(check) = status.checks.first() else { return String::new() };
    match (check.code, stop_blocker(status)) {
        // The check's own message advises this command.
        (CheckCode::NotSafeToStop, StopBlocker::Pending(conditions)) => {
            format!("waiting: {}", NodeNames::from_status(status).replace_ids(&conditions))
        }
        (CheckCode::NotSafeToStop, StopBlocker::DegradedMember(_)) => check.message.clone(),
        _ => check.to_string(),
    }
}

fn member_table(status: &StatusResponse) -> Table {
    let mut table = Table::new();
    let header = [
        "node",
        "state",
        "duration",
        "keys",
        "size",
        "partitions",
        "coordinates",
        "lag",
        "http",
        "id",
        "version",
        if status.sites.is_empty() { "zone" } else { "site/zone" },
    ];
    table.load_style(presets::NOTHING).set_header(header);
    for node in &status.nodes {
        let mut state = node.state.to_string();
        if node.is_self {
            state += " (this node)";
        }
        if node.degraded.is_some() {
            state += ", degraded";
        }
        if node.is_alive_but_ineligible() {
            state += ", not quorum-eligible";
        }
        let state_age = if node.is_self {
            String::new()
        } else {
            format_duration(Duration::from_millis(node.state_age_ms))
        };
        let unknown = || "?".to_owned();
        table.add_row([
            node.name.clone(),
            state,
            state_age,
            node.keys.map_or_else(unknown, |keys| keys.to_string()),
            node.bytes.map_or_else(unknown, format_size),
            node.partitions.to_string(),
            node.coordinator_percent(),
            node.describe_lag(),
            node.http.clone(),
            node.id.clone(),
            status.describe_version(node),
            describe_location(&node.site, &node.zone),
        ]);
    }
    table
}

/// Formats how the node that has responded divides its rate limit, if it has any background work.
fn render_background(background: &BackgroundRate) -> String {
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let shares: Vec<_> =
        background.shares.iter().map(|(job, share)| format!("{job} {:.1}", mib(*share))).collect();
    match shares.is_empty() {
        true => String::new(),
        false => format!("\nbackground work at this node may use, in MiB/s: {}\n", shares.join(", ")),
    }
}

fn render(status: &StatusResponse) -> String {
    let mut health = if status.healthy {
        format!(
            "{}\n\n",
            style("HEALTHY: any one node can be stopped or lose its disk without losing acknowledged writes")
                .green()
        )
    } else {
        String::new()
    };
    let mut notes = String::new();
    for check in &status.checks {
        match check.severity {
            Severity::Error => health += &format!("{}\n\n", style(check).red()),
            Severity::Warning => health += &format!("{}\n\n", style(check).yellow()),
            Severity::Info => notes += &format!("\n{check}\n"),
        }
    }
    notes += &render_background(&status.background);
    let backup = status
        .last_backup
        .map(|_| format!("\n{}\n", status.describe_last_backups().join("\n")))
        .unwrap_or_default();
    let sites = match status.sites.is_empty() {
        true => String::new(),
        false => format!(
            "\n{}\n",
            NodeNames::from_status(status).replace_ids(&status_table(&status.sites).trim_fmt())
        ),
    };
    format!(
        "{health}cluster {}: N={} R={} W={}, layout version {}, {} partitions, cluster version {}\n{}\n{sites}{backup}{notes}",
        status.cluster,
        status.n,
        status.r,
        status.w,
        status.layout_version,
        status.partitions,
        status.cluster_version,
        member_table(status).trim_fmt(),
    )
}
