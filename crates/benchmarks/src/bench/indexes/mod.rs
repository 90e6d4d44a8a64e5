//! Measures secondary indexes, and compares their results with those of SQLite.
//!
//! The documents are Redis strings, because pipelined `SET` is the fastest way for this unoptimized package to write
//! different values. Indexes are declared and queried over HTTP.

pub(super) mod cost;
pub(super) mod differential;
mod documents;
mod query;
mod sqlite;

use std::ops::Range;
use std::time::Instant;

use clap::Args;
use clap::builder::RangedU64ValueParser;
use gramme_testkit::TestCluster;
use gramme_testkit::http::JSON;
use serde_json::json;

use self::documents::{Document, Field, Index};
use super::dataset::{key, pipeline};
use super::movement::{addresses, poll};

const NODES: usize = 3;
/// The Redis database that holds the documents.
const DATABASE: usize = 0;
const MIN_DOCUMENTS: usize = 1_000;
/// The number of documents between two progress messages.
const PROGRESS_DOCUMENTS: usize = 200_000;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Number of JSON documents of about 500 bytes
    #[arg(long, default_value_t = 1_000_000)]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(MIN_DOCUMENTS as u64..))]
    documents: usize,
}

fn key_path(number: usize) -> String {
    format!("/types/redis/buckets/{DATABASE}/keys/{}", key(number))
}

fn index_path(database: usize, index: &Index) -> String {
    format!("/types/redis/buckets/{database}/indexes/{}", index.name)
}

/// Writes the documents with the given numbers to [`DATABASE`].
fn load(
    cluster: &TestCluster,
    numbers: Range<usize>,
    document: impl Fn(usize) -> Document + Sync,
) -> anyhow::Result<()> {
    let addresses = addresses(cluster, NODES);
    let started_at = Instant::now();
    let command = |number: usize| format!("SET {} {}\n", key(number), document(number).to_json());
    for first in numbers.clone().step_by(PROGRESS_DOCUMENTS) {
        let end = numbers.end.min(first + PROGRESS_DOCUMENTS);
        pipeline(&addresses, first..end, command, |_| "+OK|".to_owned())?;
        eprintln!("wrote {end} of {} documents in {:.0?}", numbers.end, started_at.elapsed());
    }
    Ok(())
}

/// Declares `indexes`, and waits until every node has built them.
fn declare(cluster: &TestCluster, database: usize, indexes: &[Index]) -> anyhow::Result<()> {
    for index in indexes {
        eprintln!("building {} in database {database}", index.name);
        let describe = |field: &Field| json!({ "name": field.path, "type": if field.is_number { "number" } else { "string" } });
        let fields: Vec<_> = index.fields.iter().map(describe).collect();
        let body = json!({ "fields": fields }).to_string();
        cluster
            .http(0)
            .send("PUT", &index_path(database, index), JSON, body.as_bytes())?
            .assert_status(200)?;
    }
    wait_until_built(cluster, database, indexes)
}

fn wait_until_built(cluster: &TestCluster, database: usize, indexes: &[Index]) -> anyhow::Result<()> {
    poll(cluster, || indexes.iter().all(|index| cluster.http(0).is_index_built(&index_path(database, index))))
}
