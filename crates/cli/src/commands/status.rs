//! `gramme status`: shows the cluster as one node sees it.

use std::io::IsTerminal;
use std::time::Duration;

use comfy_table::{Table, presets};
use console::style;
use gramme_admin::health::{NOT_YET, WAIT};
use gramme_config::exit::{UNWELL, failure};
use gramme_config::time::spoken;
use serde_json::Value;

use crate::cli::StatusArgs;
use crate::commands::get::write_out;
use crate::commands::http_client::{Call, Remote};

/// How often the status is asked for again.
const EVERY: Duration = Duration::from_secs(1);

pub(crate) fn run(args: &StatusArgs) -> anyhow::Result<()> {
    let remote = Remote::new(&args.endpoint, Duration::from_secs(1))?;
    if args.ready {
        return remote.admin("GET", "/readyz").map(drop);
    }
    if args.watch {
        return watch(&remote);
    }
    if args.wait {
        return wait(&remote);
    }
    let body = remote.admin("GET", "/admin/status")?;
    let status: Value = serde_json::from_slice(&body)?;
    write_out(if args.json { body } else { render(&status).into_bytes() }.as_slice())?;
    // What is wrong was said above.
    if status["well"] == true { Ok(()) } else { Err(failure(UNWELL, "")) }
}

/// Shows the status every second. A terminal is cleared each time; other outputs get one status below the other. Errors are
/// shown in its place.
fn watch(remote: &Remote) -> anyhow::Result<()> {
    let clear = if std::io::stdout().is_terminal() { "\x1b[2J\x1b[H" } else { "" };
    loop {
        let status = remote.admin("GET", "/admin/status").and_then(|body| {
            let status: Value = serde_json::from_slice(&body)?;
            Ok(render(&status))
        });
        let shown = status.unwrap_or_else(|error| format!("{error:#}\n"));
        write_out(format!("{clear}{shown}\n").as_bytes())?;
        std::thread::sleep(EVERY);
    }
}

/// Waits until all is well, and says what it waits for whenever that changes.
fn wait(remote: &Remote) -> anyhow::Result<()> {
    let mut said = String::new();
    loop {
        let status =
            match remote.call(&Call { method: "GET", path: "/admin/status".to_owned(), ..Call::default() }) {
                Ok(answer) if answer.status == 200 => {
                    serde_json::from_slice::<Value>(&answer.body).map_err(Into::into)
                }
                // No waiting brings a secret.
                Ok(answer) if matches!(answer.status, 401 | 403) => return Err(answer.error()),
                Ok(answer) => Err(answer.error()),
                Err(error) => Err(error),
            };
        let text = match &status {
            Ok(status) if status["well"] == true => {
                return write_out(format!("{}\n", style("all is well").green()).as_bytes());
            }
            // That does not end by itself.
            Ok(status) if status["n"] == 1 => return Err(failure(UNWELL, "each key has only one copy")),
            Ok(status) => status["remarks"][0]["text"]
                .as_str()
                .unwrap_or_default()
                .replace(WAIT, "")
                .replace(NOT_YET, "not yet: "),
            Err(error) => format!("{error:#}"),
        };
        if text != said {
            write_out(format!("{text}\n").as_bytes())?;
            said = text;
        }
        std::thread::sleep(EVERY);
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
        let since = if node["this"] == true { String::new() } else { spoken(since) };
        let figure =
            |name: &str| node[name].as_u64().map_or_else(|| "?".to_owned(), |figure| figure.to_string());
        let [name, http, id, version] = ["name", "http", "id", "version"].map(|name| text(&node[name]));
        table.add_row([
            name,
            state,
            since,
            figure("keys"),
            figure("bytes"),
            figure("partitions"),
            http,
            id,
            version,
        ]);
    }
    let remarks = status["remarks"].as_array().into_iter().flatten();
    let mut verdict =
        if status["well"] == true { format!("{}\n\n", style("all is well").green()) } else { String::new() };
    let mut notes = String::new();
    for remark in remarks {
        let text = text(&remark["text"]);
        match (remark["bad"] == true, remark["soon"] == true) {
            (true, _) => verdict += &format!("{}\n\n", style(text).red()),
            (_, true) => verdict += &format!("{}\n\n", style(text).yellow()),
            (false, false) => notes += &format!("\n{text}\n"),
        }
    }
    format!(
        "{verdict}cluster {}: N={} R={} W={}, layout version {}, {} partitions\n{}\n{notes}",
        text(&status["cluster"]),
        status["n"],
        text(&status["r"]),
        text(&status["w"]),
        status["layout_version"],
        status["partitions"],
        table.trim_fmt(),
    )
}
