//! Restores the definitions of secondary indexes. A backup has no index rows, because each node derives them from its keys.
//!
//! A restore only creates indexes. Replacing one would make its queries fail until the nodes have built it again.

use gramme_admin::backup::SavedIndex;
use gramme_admin::index::{IndexesResponse, index_path};
use gramme_admin::sanitize::printable_name;

use crate::cli::Selection;
use crate::commands::get::write_stdout;
use crate::commands::index::{ALL_PATH, declare, describe_definition};
use crate::http_client::HttpClient;
use crate::logging::print_stderr;

/// Returns the `saved` indexes of the selected buckets that the cluster lacks, and reports those that it defines differently.
pub(super) fn find_missing<'a>(
    client: &HttpClient,
    saved: &'a [SavedIndex],
    selection: &Selection,
) -> anyhow::Result<Vec<&'a SavedIndex>> {
    let IndexesResponse { indexes } = client.get_json(ALL_PATH)?;
    let mut missing = Vec::new();
    for index in saved {
        let SavedIndex { bucket_type, bucket, name, definition } = index;
        if !selection.has_bucket(bucket_type, &index.bucket_bytes()) {
            continue;
        }
        let id = (bucket_type, bucket, name);
        match indexes.iter().find(|other| (&other.bucket_type, &other.bucket, &other.name) == id) {
            None => missing.push(index),
            Some(existing) if existing.definition == *definition => {}
            Some(_) => print_stderr(&format!(
                "gramme: kept an index that differs from the backup's {}; to restore it, run `gramme index drop BUCKET NAME`, and \
                 restore with `--no-keys --properties`",
                describe(index)
            )),
        }
    }
    Ok(missing)
}

/// Creates the `missing` indexes, and returns `false` if that has failed for some. The keys are restored regardless.
pub(super) fn restore(client: &HttpClient, missing: &[&SavedIndex]) -> anyhow::Result<bool> {
    let mut is_complete = true;
    for index in missing {
        let path = index_path(&index.bucket_type, &index.bucket_bytes(), &index.name);
        match declare(client, &path, &index.definition) {
            Ok(_) => write_stdout(format!("created {}\n", describe(index)).as_bytes())?,
            Err(error) => {
                print_stderr(&format!("gramme: cannot create {}: {error:#}", describe(index)));
                is_complete = false;
            }
        }
    }
    Ok(is_complete)
}

/// Prints the `missing` indexes if the restore did not try to create them.
pub(super) fn report(missing: &[&SavedIndex], is_requested: bool, is_dry_run: bool) -> anyhow::Result<()> {
    for index in missing {
        if !is_requested {
            print_stderr(&format!("gramme: not restored without --properties: {}", describe(index)));
        } else if is_dry_run {
            write_stdout(format!("dry run: create {}\n", describe(index)).as_bytes())?;
        }
    }
    Ok(())
}

fn describe(SavedIndex { bucket_type, bucket, name, definition }: &SavedIndex) -> String {
    let [bucket_type, bucket, name] = [bucket_type, bucket, name].map(|name| printable_name(name));
    format!("index {bucket_type}/{bucket}/{name} on {}", describe_definition(definition))
}
