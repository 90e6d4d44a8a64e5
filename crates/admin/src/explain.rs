//! Renders the replicas of a key for `gramme explain` and the console.

use std::time::{Duration, UNIX_EPOCH};

use comfy_table::{Table, presets};
use gramme_object::limits::LATEST_EXPIRY;
use serde_json::Value;

pub fn render(explained: &Value) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(["node", "role", "state", "holds"]);
    for holder in explained["preference_list"].as_array().into_iter().flatten() {
        let text = |name: &str| holder[name].as_str().unwrap_or_default().to_owned();
        let role = match holder["slot"].as_u64() {
            Some(slot) => format!("owner {slot}"),
            None => "fallback".to_owned(),
        };
        let mut holds = holds(holder);
        if let Some(why) = holder["uncounted"].as_str() {
            holds += &format!(" (does not count towards quorums: {why})");
        }
        table.add_row([text("node"), role, text("state"), holds]);
    }
    format!(
        "partition {}, epoch {}\n{}\n\n{}\n{}",
        explained["partition"].as_str().unwrap_or_default(),
        explained["epoch"],
        table.trim_fmt(),
        remark(explained),
        reclaim(explained)
    )
}

/// Explains which owners the removal of replaced versions waits for.
fn reclaim(explained: &Value) -> String {
    let Some(blocked) = explained["reclaim_blocked_by"].as_array() else { return String::new() };
    if blocked.is_empty() {
        return "Every owner has seen what replaced the older versions. They will be forgotten shortly; in a \
                last-write-wins bucket, once all members are up.\n"
            .to_owned();
    }
    let owner = |blocked: &Value| {
        let node = blocked["node"].as_str().unwrap_or_default();
        let why = if blocked["lacks"] == true { "has not seen it" } else { "has not reported" };
        format!("{node} {why}")
    };
    let owners = blocked.iter().map(owner).collect::<Vec<_>>().join("; ");
    format!("Replaced versions are forgotten once every owner has seen their replacement: {owners}.\n")
}

fn holds(holder: &Value) -> String {
    if let Some(why) = holder["unknown"].as_str() {
        return format!("unknown: {why}");
    }
    let versions = holder["versions"].as_array().map(Vec::as_slice).unwrap_or_default();
    let is_owner = holder["slot"].is_u64();
    if versions.is_empty() {
        return "nothing".to_owned();
    }
    let version = |version: &Value| {
        let dot = version["dot"].as_str().unwrap_or_default();
        match (version["bytes"].as_u64(), version["expires_ms"].as_u64()) {
            (Some(bytes), None) => format!("{dot} ({bytes} bytes)"),
            (Some(bytes), Some(at)) => format!("{dot} ({bytes} bytes, expires {})", instant(at)),
            (None, Some(at)) if Duration::from_millis(at) <= UNIX_EPOCH.elapsed().unwrap_or_default() => {
                format!("{dot} (expired {})", instant(at))
            }
            (None, _) => format!("{dot} (deleted)"),
        }
    };
    let versions = versions.iter().map(version).collect::<Vec<_>>().join(", ");
    if is_owner { versions } else { format!("{versions}, kept for an owner") }
}

fn instant(millis: u64) -> humantime::Rfc3339Timestamp {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(millis.min(LATEST_EXPIRY)))
}

/// Whether the copies agree, and what will repair them.
fn remark(explained: &Value) -> &'static str {
    let holders = explained["preference_list"].as_array().map(Vec::as_slice).unwrap_or_default();
    let keeps = |holder: &&Value| {
        holder["slot"].is_null() && holder["versions"].as_array().is_some_and(|versions| !versions.is_empty())
    };
    match explained["equal"].as_bool() {
        _ if holders.iter().any(|holder| keeps(&holder)) => {
            "Fallbacks keep copies for owners, and deliver them when those owners are back."
        }
        Some(true) => "All owners have the same versions.",
        Some(false) => {
            "The owners differ. The next read that all of them answer repairs this, or the next anti-entropy exchange."
        }
        None => "Not all owners have answered.",
    }
}
