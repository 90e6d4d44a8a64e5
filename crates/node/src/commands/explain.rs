//! `gramme explain`: shows what each node stores for a key.

use crate::explain::render;
use std::time::{Duration, UNIX_EPOCH};

use comfy_table::{Table, presets};
use gramme_object::limits::LATEST_EXPIRY;
use serde_json::Value;

use crate::cli::ExplainArgs;
use crate::commands::get::write_out;
use crate::commands::names;
use crate::commands::remote::{Remote, explain_path};

pub(crate) fn run(args: &ExplainArgs) -> anyhow::Result<()> {
    let remote = Remote::new(&args.endpoint, Duration::from_secs(1))?;
    let body = remote.admin("GET", &explain_path(&args.bucket_type, &args.key)?)?;
    if args.json {
        return write_out(&body);
    }
    let explained = names::ask(&remote)?.told(serde_json::from_slice(&body)?);
    write_out(render(&explained).as_bytes())
}

