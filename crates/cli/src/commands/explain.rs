//! `gramme explain`: shows what each node stores for a key.

use std::time::Duration;

use gramme_admin::explain::render;

use crate::cli::ExplainArgs;
use crate::commands::get::write_out;
use crate::commands::names;
use crate::commands::http_client::{Remote, explain_path};

pub(crate) fn run(args: &ExplainArgs) -> anyhow::Result<()> {
    let remote = Remote::new(&args.endpoint, Duration::from_secs(1))?;
    let body = remote.admin("GET", &explain_path(&args.bucket_type, &args.key)?)?;
    if args.json {
        return write_out(&body);
    }
    let explained = names::ask(&remote)?.told(serde_json::from_slice(&body)?);
    write_out(render(&explained).as_bytes())
}
