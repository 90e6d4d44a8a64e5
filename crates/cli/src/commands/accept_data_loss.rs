//! `gramme accept-data-loss`: makes a recovering node quorum-eligible without its lost writes.

use std::time::Duration;

use gramme_admin::recovery::{RecoveryGroup, RecoveryStatus};
use gramme_config::exit::{USAGE, exit_error};

use crate::cli::AcceptDataLossArgs;
use crate::commands::get::write_stdout;
use crate::http_client::{HttpClient, parse_json};

pub(crate) fn run(args: &AcceptDataLossArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, Duration::from_secs(5))?;
    if !client.is_single_node() {
        return Err(exit_error(
            USAGE,
            "specify the one node that lost data, with --endpoint HOST:PORT or --config FILE",
        ));
    }
    let method = if args.dry_run { "GET" } else { "POST" };
    let status: RecoveryStatus = parse_json(&client.admin(method, "/admin/accept-data-loss")?)?;
    let users = if status.users_lost { MISSING_USERS_NOTE } else { "" };
    write_stdout((render(&status, args.dry_run) + users).as_bytes())
}

/// The note that is printed if the node has also lost its list of users.
const MISSING_USERS_NOTE: &str = "this node may have lost users and bucket properties. If no other member has them all, accepting the \
     loss continues with the remaining ones once all members respond, which can undo recent changes. Check them with \
     `gramme user list` and `gramme props`. Clients that needed credentials still need them\n";

fn render(status: &RecoveryStatus, is_dry_run: bool) -> String {
    let partitions = match status.partitions {
        0 => return "this node has not detected any data loss; nothing was changed\n".to_owned(),
        1 => "1 partition".to_owned(),
        partitions => format!("{partitions} partitions"),
    };
    let mut output = match is_dry_run {
        true => {
            format!(
                "{partitions} on this node would become quorum-eligible; nothing was changed. This \
                 would abandon"
            )
        }
        false => format!("{partitions} on this node became quorum-eligible. This abandoned"),
    };
    output += " the writes that only this node had; the other nodes restore the rest. Affected partitions:\n";
    for group in &status.groups {
        output += &render_group(group);
    }
    output
}

/// Formats one output line for recovering partitions that are waiting for the same nodes.
fn render_group(group: &RecoveryGroup) -> String {
    const MAX_LISTED_PARTITIONS: usize = 8;
    let RecoveryGroup { partitions, keys, unsynced_owners, hint_holders } = group;
    let more = match partitions.len().saturating_sub(MAX_LISTED_PARTITIONS) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let listed = partitions[..partitions.len().min(MAX_LISTED_PARTITIONS)].join(", ");
    let mut line = format!("  {listed}{more}: {keys} keys on this node");
    if !unsynced_owners.is_empty() {
        line += &format!("; not synchronized with {} since the loss", unsynced_owners.join(", "));
    }
    if !hint_holders.is_empty() {
        line += &format!("; hints may be on {}", hint_holders.join(", "));
    }
    line + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_lists_affected_partitions() {
        let partitions: Vec<String> = (0..10).map(|at| format!("{at}/10")).collect();
        let group = RecoveryGroup {
            partitions,
            keys: 7,
            unsynced_owners: vec!["b".to_owned(), "c".to_owned()],
            hint_holders: vec!["c".to_owned()],
        };
        let status = RecoveryStatus { partitions: 10, groups: vec![group], users_lost: false };
        let expected = "0/10, 1/10, 2/10, 3/10, 4/10, 5/10, 6/10, 7/10 and 2 more: 7 keys on this node; not \
             synchronized with b, c since the loss; hints may be on c\n";
        for is_dry_run in [false, true] {
            let output = render(&status, is_dry_run);
            assert!(
                output.starts_with("10 partitions on this node ") && output.ends_with(expected),
                "{output}"
            );
            assert_eq!(output.contains("nothing was changed"), is_dry_run);
        }
        let no_loss = RecoveryStatus { partitions: 0, groups: Vec::new(), users_lost: false };
        assert!(render(&no_loss, false).contains("has not detected any data loss"));
    }
}
