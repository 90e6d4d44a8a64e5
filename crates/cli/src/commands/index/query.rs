//! `gramme index query`: prints the items of an index page by page.

use std::time::Duration;

use gramme_admin::index::{QueryItem, QueryResponse};
use gramme_admin::sanitize::{encode_segment, escape_json, printable_name};
use gramme_index::MAX_LIMIT;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::cli::{Endpoint, QueryIndexArgs};
use crate::commands::get::write_stdout;
use crate::commands::key_path::check_read_bucket;
use crate::commands::keys::Item;
use crate::http_client::HttpClient;
use crate::logging::print_stderr;

pub(super) fn run(endpoint: &Endpoint, args: &QueryIndexArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(endpoint, Duration::from_millis(args.timeout.into()))?;
    check_read_bucket(&client, args.index.type_arg, &args.index.bucket)?;
    if args.json {
        // The fields of a value are passed through as the node sent them.
        print_pages(&client, args, |item: &QueryItem<Map<String, Value>>| {
            Ok(escape_json(&serde_json::to_string(item)?) + "\n")
        })
    } else {
        print_pages(&client, args, |item: &QueryItem<Item>| Ok(lines(item, args.values)))
    }
}

fn print_pages<V: DeserializeOwned>(
    client: &HttpClient,
    args: &QueryIndexArgs,
    render: impl Fn(&QueryItem<V>) -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    let max_items = args.limit.map_or(usize::MAX, |limit| limit as usize);
    let mut count = 0;
    let mut after = args.after.clone();
    loop {
        let path = page_path(args, (max_items - count).min(MAX_LIMIT as usize), after.as_deref());
        let QueryResponse { items, next } = match (client.get_json::<QueryResponse<V>>(&path), &after) {
            (Err(error), Some(cursor)) if count > 0 => {
                return Err(
                    error.context(format!("the output is incomplete (continue with --after {cursor})"))
                );
            }
            (result, _) => result?,
        };
        write_stdout(items.iter().map(&render).collect::<anyhow::Result<String>>()?.as_bytes())?;
        count += items.len();
        after = next;
        match &after {
            Some(_) if count < max_items => continue,
            Some(cursor) => {
                print_stderr(&format!("gramme: more items may follow; continue with --after {cursor}"));
            }
            None if count == 0 => print_stderr("gramme: no matching keys"),
            None => {}
        }
        return Ok(());
    }
}

/// Returns the path and query of the request for up to `limit` items after the cursor `after`.
fn page_path(args: &QueryIndexArgs, limit: usize, after: Option<&str>) -> String {
    let optional = [
        ("gt", args.gt.as_deref()),
        ("gte", args.gte.as_deref()),
        ("lt", args.lt.as_deref()),
        ("lte", args.lte.as_deref()),
        ("starts_with", args.starts_with.as_deref()),
        ("group", args.group.as_deref()),
        ("skipped", args.skipped.then_some("true")),
        ("after", after),
    ];
    let all = args.eq.iter().map(|value| ("eq", Some(value.as_str()))).chain(optional);
    let operands: String = all
        .filter_map(|(name, value)| Some(format!("&{name}={}", encode_segment(value?.as_bytes()))))
        .collect();
    let QueryIndexArgs { index, reverse, values, timeout, .. } = args;
    format!(
        "{}/keys?limit={limit}&reverse={reverse}&values={values}&timeout={timeout}{operands}",
        index.path()
    )
}

/// Formats an item as one line, or as one line per sibling if `has_values` is set.
fn lines(item: &QueryItem<Item>, has_values: bool) -> String {
    let term: String = item.term.iter().map(|value| escape_json(&value.to_string()) + "\t").collect();
    item.value.lines(&(term + printable_name(&item.key).as_str()), has_values)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command, IndexArgs, IndexCommand};

    #[test]
    fn operands_may_start_with_hyphen_and_are_encoded_in_order() {
        let line =
            "gramme index query a/b by-x --eq x&y+ --eq -1 --eq=-x --eq -y --gte -5e-1 --after -Ab --reverse";
        let cli = Cli::try_parse_from(line.split(' ')).expect("valid arguments");
        let Command::Index(IndexArgs { command: IndexCommand::Query(args), .. }) = cli.command else {
            panic!("expected a query");
        };
        assert_eq!(
            page_path(&args, 7, args.after.as_deref()),
            "/types/default/buckets/a%2Fb/indexes/by-x/keys?limit=7&reverse=true&values=false&timeout=30000\
             &eq=x%26y%2B&eq=-1&eq=-x&eq=-y&gte=-5e-1&after=-Ab"
        );
    }

    #[test]
    fn each_sibling_has_one_line_with_escaped_columns() {
        let json = r#"{"key":"k\n","term":["a\tb",-5],"siblings":[{"value":"x\n"},{"value_base64":"AA=="}]}"#;
        let item: QueryItem<Item> = serde_json::from_str(json).expect("a valid item");
        let start = "a\\u0009b\t-5\tk%0A";
        assert_eq!(lines(&item, false), format!("{start}\n"));
        assert_eq!(lines(&item, true), format!("{start}\tx\\u000a\n{start}\tbase64:AA==\n"));
    }
}
