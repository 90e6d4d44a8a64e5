//! `gramme explain`: shows the versions of a key on each node.

use std::time::Duration;

use gramme_admin::explain::render;

use crate::cli::ExplainArgs;
use crate::commands::get::write_stdout;
use crate::commands::key_path::explain_path;
use crate::http_client::{HttpClient, parse_json};
use crate::names;

pub(crate) fn run(args: &ExplainArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, Duration::from_secs(1))?;
    let body = client.admin("GET", &explain_path(&args.bucket_type, &args.key)?)?;
    if args.json {
        return write_stdout(&body);
    }
    write_stdout(render(&parse_json(&body)?, &names::fetch(&client)?).as_bytes())
}
