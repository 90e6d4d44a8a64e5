//! Formats a timeline of the operations on the key involved in an invariant violation.

use std::fmt::Write as _;

use crate::history::{History, ReadRecord, WriteId, WriteOutcome, WriteRecord};

/// The maximum number of a key's events that a failure report prints from before the invariant violation.
const LINES_BEFORE: usize = 60;
const LINES_AFTER: usize = 10;

/// Formats the events of `key` around the time `at`, one per line, ordered by send time.
#[must_use]
pub fn key_timeline(history: &History, key: usize, at: u64) -> String {
    let mut lines: Vec<(u64, String)> = Vec::new();
    for (id, write) in (1..).zip(&history.writes).filter(|(_, write)| write.key == key) {
        lines.push((write.sent, format_write(id, write)));
    }
    for read in history.reads.iter().chain(&history.final_reads).filter(|read| read.key == key) {
        lines.push((read.sent, format_read(read)));
    }
    let owners = &history.keys[key].owners;
    for loss in &history.data_losses {
        if owners.contains(&loss.node) && loss.key.is_none_or(|lost_key| lost_key == key) {
            let description = if loss.synced { "loses synced data" } else { "loses power" };
            lines.push((loss.at, format!("node {} {description}", loss.node)));
        }
    }
    lines.sort();
    let mut text = format!("key {key}: {:?}, owners {owners:?}\n", history.keys[key].kind);
    let moment = lines.partition_point(|(sent, _)| *sent <= at);
    let first = moment.saturating_sub(LINES_BEFORE);
    for (at, line) in lines.into_iter().skip(first).take(LINES_BEFORE + LINES_AFTER) {
        // Writing to a string does not fail.
        let _ = writeln!(text, "{:>12} {line}", micros(at));
    }
    text
}

fn format_write(id: WriteId, write: &WriteRecord) -> String {
    let description = if write.is_delete { "deletes" } else { "writes" };
    let outcome = match write.outcome {
        WriteOutcome::Unknown => "unknown".to_owned(),
        WriteOutcome::Rejected => "rejected".to_owned(),
        WriteOutcome::Acked { at, acks, fallbacks, synced } => {
            format!(
                "acknowledged at {} by {acks} replicas ({fallbacks} fallbacks, {synced} synced)",
                micros(at)
            )
        }
    };
    let expiry = write.expires.map(|at| format!(" (expires at {})", micros(at))).unwrap_or_default();
    format!("client {} {description} {id}{expiry}, having read {:?}: {outcome}", write.client, write.read)
}

fn format_read(read: &ReadRecord) -> String {
    let reader =
        if read.client == usize::MAX { "final read".to_owned() } else { format!("client {}", read.client) };
    format!("{reader} with r={} gets {:?} at {}", read.r, read.values, micros(read.responded))
}

fn micros(at: u64) -> String {
    format!("{}.{:06}", at / 1_000_000, at % 1_000_000)
}
