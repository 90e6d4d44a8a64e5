//! `gramme accept-loss`: gives up the data that a node has lost.

use std::time::Duration;

use gramme_config::exit::{USAGE, exit_error};
use serde_json::Value;

use crate::cli::AcceptLossArgs;
use crate::commands::get::write_stdout;
use crate::commands::http_client::HttpClient;

pub(crate) fn run(args: &AcceptLossArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, Duration::from_secs(5))?;
    if !client.is_single_node() {
        return Err(exit_error(
            USAGE,
            "name the node that has lost data, with --node HOST:PORT or --config FILE",
        ));
    }
    let method = if args.dry_run { "GET" } else { "POST" };
    let losses: Value = serde_json::from_slice(&client.admin(method, "/admin/accept-loss")?)?;
    let users = if losses["lacks_users"] == true { MISSING_USERS_NOTE } else { "" };
    write_stdout((render(&losses, args.dry_run) + users).as_bytes())
}

/// What follows for users.
const MISSING_USERS_NOTE: &str = "this node does not know who the users are. If no member does, accepting the loss lets the cluster go on \
    without any once all members answer: it then serves only its own machines, until you run `gramme user add`\n";

fn render(losses: &Value, is_dry_run: bool) -> String {
    let partitions = match losses["partitions"].as_u64().unwrap_or_default() {
        0 => return "this node has not lost any data that it knows of; nothing was changed\n".to_owned(),
        1 => "1 partition".to_owned(),
        partitions => format!("{partitions} partitions"),
    };
    let mut output = match is_dry_run {
        true => {
            format!(
                "{partitions} of this node would count towards quorums again; nothing was changed. This would give up"
            )
        }
        false => format!("{partitions} of this node count towards quorums again. This gave up"),
    };
    output += " the writes that only this node had; the other nodes restore the rest. The partitions:\n";
    losses["losses"].as_array().into_iter().flatten().for_each(|group| output += &render_group(group));
    output
}

/// One line of output: a group of partitions with the same losses.
fn render_group(group: &Value) -> String {
    const MAX_LISTED_PARTITIONS: usize = 8;
    let names = |name: &str| {
        let names = group[name].as_array().into_iter().flatten().filter_map(Value::as_str);
        names.map(str::to_owned).collect::<Vec<_>>()
    };
    let (partitions, not_compared, possible_hint_holders) =
        (names("partitions"), names("not_compared"), names("may_keep"));
    let more = match partitions.len().saturating_sub(MAX_LISTED_PARTITIONS) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let listed = partitions[..partitions.len().min(MAX_LISTED_PARTITIONS)].join(", ");
    let mut line =
        format!("  {listed}{more}: {} keys on this node", group["keys"].as_u64().unwrap_or_default());
    if !not_compared.is_empty() {
        line += &format!("; not compared since the loss with {}", not_compared.join(", "));
    }
    if !possible_hint_holders.is_empty() {
        line += &format!("; hinted copies may be on {}", possible_hint_holders.join(", "));
    }
    line + "\n"
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn output_lists_affected_partitions() {
        let partitions: Vec<String> = (0..10).map(|at| format!("{at}/10")).collect();
        let group =
            json!({ "partitions": partitions, "keys": 7, "not_compared": ["b", "c"], "may_keep": ["c"] });
        let losses = json!({ "partitions": 10, "losses": [group] });
        let expected = "0/10, 1/10, 2/10, 3/10, 4/10, 5/10, 6/10, 7/10 and 2 more: 7 keys on this node; not compared since the \
                     loss with b, c; hinted copies may be on c\n";
        for is_dry_run in [false, true] {
            let output = render(&losses, is_dry_run);
            assert!(
                output.starts_with("10 partitions of this node ") && output.ends_with(expected),
                "{output}"
            );
            assert_eq!(output.contains("nothing was changed"), is_dry_run);
        }
        assert!(render(&json!({ "partitions": 0 }), false).contains("has not lost any data"));
    }
}
