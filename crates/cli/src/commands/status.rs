//! `gramme status`: shows the cluster as one node sees it.

use std::io::IsTerminal;
use std::time::Duration;

use comfy_table::{Table, presets};
use console::style;
use gramme_admin::health::{NOT_READY_PREFIX, WAIT_HINT};
use gramme_config::exit::{UNHEALTHY, exit_error};
use gramme_config::time::format_duration;
use serde_json::Value;

use crate::cli::StatusArgs;
use crate::commands::get::write_stdout;
use crate::commands::http_client::{HttpClient, HttpRequest};

/// How often the status is asked for again.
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
    let status: Value = serde_json::from_slice(&body)?;
    write_stdout(if args.json { body } else { render(&status).into_bytes() }.as_slice())?;
    // What is wrong was said above.
    if status["well"] == true { Ok(()) } else { Err(exit_error(UNHEALTHY, "")) }
}

/// Shows the status every second. A terminal is cleared each time; other outputs get one status below the other. Errors are
/// shown in its place.
fn watch(client: &HttpClient) -> anyhow::Result<()> {
    let clear = if std::io::stdout().is_terminal() { "\x1b[2J\x1b[H" } else { "" };
    loop {
        let status = client.admin("GET", "/admin/status").and_then(|body| {
            let status: Value = serde_json::from_slice(&body)?;
            Ok(render(&status))
        });
        let text = status.unwrap_or_else(|error| format!("{error:#}\n"));
        write_stdout(format!("{clear}{text}\n").as_bytes())?;
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until all is well, and says what it waits for whenever that changes.
fn wait(client: &HttpClient) -> anyhow::Result<()> {
    let mut last_text = String::new();
    loop {
        let status = match client.send(&HttpRequest {
            method: "GET",
            path: "/admin/status".to_owned(),
            ..HttpRequest::default()
        }) {
            Ok(response) if response.status == 200 => {
                serde_json::from_slice::<Value>(&response.body).map_err(Into::into)
            }
            // No waiting brings a secret.
            Ok(response) if matches!(response.status, 401 | 403) => return Err(response.error()),
            Ok(response) => Err(response.error()),
            Err(error) => Err(error),
        };
        let text = match &status {
            Ok(status) if status["well"] == true => {
                return write_stdout(format!("{}\n", style("all is well").green()).as_bytes());
            }
            // That does not end by itself.
            Ok(status) if status["n"] == 1 => {
                return Err(exit_error(UNHEALTHY, "each key has only one copy"));
            }
            Ok(status) => status["remarks"][0]["text"]
                .as_str()
                .unwrap_or_default()
                .replace(WAIT_HINT, "")
                .replace(NOT_READY_PREFIX, "not yet: "),
            Err(error) => format!("{error:#}"),
        };
        if text != last_text {
            write_stdout(format!("{text}\n").as_bytes())?;
            last_text = text;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn render(status: &Value) -> String {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let mut table = Table::new();
    let header = ["node", "state", "for", "keys", "bytes", "partitions", "http", "id", "version"];
    table.load_preset(presets::NOTHING).set_header(header);
    for node in status["nodes"].as_array().into_iter().flatten() {
        let mut state = text(&node["state"]);
        if node["this"] == true {
            state += " (this node)";
        }
        if node["state"] == "alive" && node["counts"] == false {
            state += ", not counted yet";
        }
        let since = Duration::from_millis(node["since_ms"].as_u64().unwrap_or_default());
        let since = if node["this"] == true { String::new() } else { format_duration(since) };
        let metric =
            |name: &str| node[name].as_u64().map_or_else(|| "?".to_owned(), |metric| metric.to_string());
        let [name, http, id, version] = ["name", "http", "id", "version"].map(|name| text(&node[name]));
        table.add_row([
            name,
            state,
            since,
            metric("keys"),
            metric("bytes"),
            metric("partitions"),
            http,
            id,
            version,
        ]);
    }
    let checks = status["remarks"].as_array().into_iter().flatten();
    let mut health =
        if status["well"] == true { format!("{}\n\n", style("all is well").green()) } else { String::new() };
    let mut notes = String::new();
    for check in checks {
        let text = text(&check["text"]);
        match (check["bad"] == true, check["soon"] == true) {
            (true, _) => health += &format!("{}\n\n", style(text).red()),
            (_, true) => health += &format!("{}\n\n", style(text).yellow()),
            (false, false) => notes += &format!("\n{text}\n"),
        }
    }
    format!(
        "{health}cluster {}: N={} R={} W={}, layout version {}, {} partitions\n{}\n{notes}",
        text(&status["cluster"]),
        status["n"],
        text(&status["r"]),
        text(&status["w"]),
        status["layout_version"],
        status["partitions"],
        table.trim_fmt(),
    )
}
