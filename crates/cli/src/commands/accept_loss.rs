//! `gramme accept-loss`: gives up the data that a node has lost.

use std::time::Duration;

use gramme_config::exit::{USAGE, failure};
use serde_json::Value;

use crate::cli::AcceptLossArgs;
use crate::commands::get::write_out;
use crate::commands::http_client::Remote;

pub(crate) fn run(args: &AcceptLossArgs) -> anyhow::Result<()> {
    let remote = Remote::new(&args.endpoint, Duration::from_secs(5))?;
    if !remote.is_one_node() {
        return Err(failure(
            USAGE,
            "name the node that has lost data, with --node HOST:PORT or --config FILE",
        ));
    }
    let method = if args.dry_run { "GET" } else { "POST" };
    let losses: Value = serde_json::from_slice(&remote.admin(method, "/admin/accept-loss")?)?;
    let users = if losses["lacks_users"] == true { LACKS_USERS } else { "" };
    write_out((render(&losses, args.dry_run) + users).as_bytes())
}

/// What follows for users.
const LACKS_USERS: &str = "this node does not know who the users are. If no member does, accepting the loss lets the cluster go on \
    without any once all members answer: it then serves only its own machines, until you run `gramme user add`\n";

fn render(losses: &Value, is_dry: bool) -> String {
    let partitions = match losses["partitions"].as_u64().unwrap_or_default() {
        0 => return "this node has not lost any data that it knows of; nothing was changed\n".to_owned(),
        1 => "1 partition".to_owned(),
        partitions => format!("{partitions} partitions"),
    };
    let mut said = match is_dry {
        true => {
            format!(
                "{partitions} of this node would count towards quorums again; nothing was changed. This would give up"
            )
        }
        false => format!("{partitions} of this node count towards quorums again. This gave up"),
    };
    said += " the writes that only this node had; the other nodes restore the rest. The partitions:\n";
    losses["losses"].as_array().into_iter().flatten().for_each(|kind| said += &kind_of(kind));
    said
}

/// One line of output: a group of partitions with the same losses.
fn kind_of(kind: &Value) -> String {
    const SHOWN: usize = 8;
    let names = |name: &str| {
        let names = kind[name].as_array().into_iter().flatten().filter_map(Value::as_str);
        names.map(str::to_owned).collect::<Vec<_>>()
    };
    let (partitions, not_compared, may_keep) =
        (names("partitions"), names("not_compared"), names("may_keep"));
    let more = match partitions.len().saturating_sub(SHOWN) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let shown = partitions[..partitions.len().min(SHOWN)].join(", ");
    let mut line =
        format!("  {shown}{more}: {} keys on this node", kind["keys"].as_u64().unwrap_or_default());
    if !not_compared.is_empty() {
        line += &format!("; not compared since the loss with {}", not_compared.join(", "));
    }
    if !may_keep.is_empty() {
        line += &format!("; hinted copies may be on {}", may_keep.join(", "));
    }
    line + "\n"
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_is_given_up_is_named() {
        let partitions: Vec<String> = (0..10).map(|at| format!("{at}/10")).collect();
        let kind =
            json!({ "partitions": partitions, "keys": 7, "not_compared": ["b", "c"], "may_keep": ["c"] });
        let losses = json!({ "partitions": 10, "losses": [kind] });
        let named = "0/10, 1/10, 2/10, 3/10, 4/10, 5/10, 6/10, 7/10 and 2 more: 7 keys on this node; not compared since the \
                     loss with b, c; hinted copies may be on c\n";
        for is_dry in [false, true] {
            let said = render(&losses, is_dry);
            assert!(said.starts_with("10 partitions of this node ") && said.ends_with(named), "{said}");
            assert_eq!(said.contains("nothing was changed"), is_dry);
        }
        assert!(render(&json!({ "partitions": 0 }), false).contains("has not lost any data"));
    }
}
