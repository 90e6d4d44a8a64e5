//! `gramme last-backup`: shows the last complete backup, and controls the warning about its age.

use std::num::NonZeroU64;
use std::time::Duration;

use anyhow::ensure;
use gramme_admin::backup::BackupMaxAge;
use gramme_admin::sanitize::encode_segment;
use gramme_config::time::{ceil_secs, format_duration};

use crate::cli::LastBackupArgs;
use crate::commands::get::write_stdout;
use crate::http_client::{HttpClient, HttpRequest};

pub(crate) fn run(args: &LastBackupArgs) -> anyhow::Result<()> {
    let client = HttpClient::new(&args.endpoint, Duration::from_secs(10))?;
    let change = |method: &str, path: &str, body: Vec<u8>| -> anyhow::Result<()> {
        let response = client.send(&HttpRequest { method, ..HttpRequest::json(path, body) })?;
        ensure!(response.status == 204, response.error());
        Ok(())
    };
    if let Some(seconds) = args.max_age.map(ceil_secs).and_then(NonZeroU64::new) {
        let body = BackupMaxAge { seconds, location: args.location.clone() };
        change("PUT", "/admin/backup/max-age", serde_json::to_vec(&body)?)?;
    }
    if args.forget {
        let query =
            args.location.as_ref().map(|name| format!("?location={}", encode_segment(name.as_bytes())));
        change("DELETE", &format!("/admin/backup/last{}", query.unwrap_or_default()), Vec::new())?;
    }
    let status = client.status()?;
    let max_age = format_duration(Duration::from_secs(status.backup_max_age_s));
    write_stdout(
        format!("{}\nmaximum age: {max_age}\n", status.describe_last_backups().join("\n")).as_bytes(),
    )
}
