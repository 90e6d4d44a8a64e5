//! `gramme explain`: shows the versions of a key on each node.

use std::time::Duration;

use gramme_admin::explain::{ExplainResponse, render};

use crate::cli::ExplainArgs;
use crate::commands::get::write_stdout;
use crate::commands::key_path::{check_read_name, explain_path};
use crate::http_client::{HttpClient, parse_json};
use crate::names;

pub(crate) fn run(args: &ExplainArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, Duration::from_secs(1))?;
    let body = client.admin("GET", &explain_path(&args.name))?;
    let explained: ExplainResponse = parse_json(&body)?;
    check_read_name(&client, &args.name)?;
    if args.json {
        return write_stdout(&body);
    }
    write_stdout(render(&explained, &names::fetch(&client)?).as_bytes())
}
