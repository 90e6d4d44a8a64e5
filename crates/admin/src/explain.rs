//! Renders the replicas of a key for `gramme explain` and the console.

use std::time::{Duration, UNIX_EPOCH};

use comfy_table::{Table, presets};
use gramme_object::limits::MAX_EXPIRY_MS;
use serde_json::Value;

pub fn render(result: &Value) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(["node", "role", "state", "holds"]);
    for replica in result["preference_list"].as_array().into_iter().flatten() {
        let text = |name: &str| replica[name].as_str().unwrap_or_default().to_owned();
        let role = match replica["slot"].as_u64() {
            Some(slot) => format!("owner {slot}"),
            None => "fallback".to_owned(),
        };
        let mut contents = describe_contents(replica);
        if let Some(reason) = replica["uncounted"].as_str() {
            contents += &format!(" (does not count towards quorums: {reason})");
        }
        table.add_row([text("node"), role, text("state"), contents]);
    }
    format!(
        "partition {}, epoch {}\n{}\n\n{}\n{}",
        result["partition"].as_str().unwrap_or_default(),
        result["epoch"],
        table.trim_fmt(),
        consistency_summary(result),
        gc_summary(result)
    )
}

/// Explains which owners the removal of replaced versions waits for.
fn gc_summary(result: &Value) -> String {
    let Some(blocked) = result["reclaim_blocked_by"].as_array() else { return String::new() };
    if blocked.is_empty() {
        return "Every owner has seen what replaced the older versions. They will be forgotten shortly; in a \
                last-write-wins bucket, once all members are up.\n"
            .to_owned();
    }
    let owner = |blocked: &Value| {
        let node = blocked["node"].as_str().unwrap_or_default();
        let reason = if blocked["lacks"] == true { "has not seen it" } else { "has not reported" };
        format!("{node} {reason}")
    };
    let owners = blocked.iter().map(owner).collect::<Vec<_>>().join("; ");
    format!("Replaced versions are forgotten once every owner has seen their replacement: {owners}.\n")
}

fn describe_contents(replica: &Value) -> String {
    if let Some(reason) = replica["unknown"].as_str() {
        return format!("unknown: {reason}");
    }
    let versions = replica["versions"].as_array().map(Vec::as_slice).unwrap_or_default();
    let is_owner = replica["slot"].is_u64();
    if versions.is_empty() {
        return "nothing".to_owned();
    }
    let version = |version: &Value| {
        let dot = version["dot"].as_str().unwrap_or_default();
        match (version["bytes"].as_u64(), version["expires_ms"].as_u64()) {
            (Some(bytes), None) => format!("{dot} ({bytes} bytes)"),
            (Some(bytes), Some(at)) => format!("{dot} ({bytes} bytes, expires {})", format_rfc3339(at)),
            (None, Some(at)) if Duration::from_millis(at) <= UNIX_EPOCH.elapsed().unwrap_or_default() => {
                format!("{dot} (expired {})", format_rfc3339(at))
            }
            (None, _) => format!("{dot} (deleted)"),
        }
    };
    let versions = versions.iter().map(version).collect::<Vec<_>>().join(", ");
    if is_owner { versions } else { format!("{versions}, kept for an owner") }
}

fn format_rfc3339(millis: u64) -> humantime::Rfc3339Timestamp {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(millis.min(MAX_EXPIRY_MS)))
}

/// Whether the copies agree, and what will repair them.
fn consistency_summary(result: &Value) -> &'static str {
    let replicas = result["preference_list"].as_array().map(Vec::as_slice).unwrap_or_default();
    let has_hints = |replica: &&Value| {
        replica["slot"].is_null()
            && replica["versions"].as_array().is_some_and(|versions| !versions.is_empty())
    };
    match result["equal"].as_bool() {
        _ if replicas.iter().any(|replica| has_hints(&replica)) => {
            "Fallbacks keep copies for owners, and deliver them when those owners are back."
        }
        Some(true) => "All owners have the same versions.",
        Some(false) => {
            "The owners differ. The next read that all of them answer repairs this, or the next anti-entropy exchange."
        }
        None => "Not all owners have answered.",
    }
}
