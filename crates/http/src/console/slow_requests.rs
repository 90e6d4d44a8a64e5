//! The page with this node's slow log.

use gramme_admin::status::StatusResponse;
use gramme_index::IndexName;
use gramme_object::Key;
use gramme_runtime::driver::Handle;
use gramme_runtime::slow_log::{INDEX_QUERY, RANGE_QUERY, SlowEntry};
use maud::{Markup, html};

use super::location::{IndexSearch, Location};
use super::page::Column::{Number, Text};
use super::page::{self, format_bytes, format_duration, group_digits};
use super::{Tab, data, text};
use crate::admin;

pub(super) fn render(handle: &Handle, status: &StatusResponse) -> Markup {
    let entries = handle.shared.slow_log.entries_for(admin::login(handle).as_deref());
    let now = handle.shared.clock.unix_time();
    let threshold = handle.shared.slow_log.threshold();
    let columns =
        [Text("finished"), Number("duration"), Number("size"), Text("request"), Text("key"), Text("client")];
    let rows = html! {
        @for SlowEntry { duration, request, .. } in &entries { tr {
            td { (format_duration(now.saturating_sub(request.finished_at))) " ago" }
            td.number { (group_digits(duration.as_millis() as u64)) " ms" }
            td.number { (format_bytes(request.bytes as u64)) }
            td { (request.command) " " small { (request.interface) } }
            td.text { @if let Some(key) = &request.key { (data::link(key, &target(request.command, key))) } }
            td { (request.client) " " small { (text::clipped(request.client_name.as_bytes())) } }
        } }
    };
    html! {
        section #slow data-refresh {
            h2 { "Slow requests on " (page::local_node_name(status)) }
            p.hint {
                "The latest requests that took " (threshold.as_millis()) " ms or longer."
                @if status.nodes.len() > 1 { " Each node has its own list:" }
                @for node in status.nodes.iter().filter(|node| !node.is_self) {
                    " " (page::node_link(&node.name, &node.http, Tab::SlowRequests))
                }
            }
            @if entries.is_empty() { p { "There are none." } } @else { (page::table("Slow requests", &columns, &rows)) }
        }
    }
}

/// Returns the page of the key, index or key range that a request has used.
fn target(command: &str, key: &Key) -> Location {
    match command {
        INDEX_QUERY => IndexName::new(key.bucket_type(), key.bucket(), &String::from_utf8_lossy(key.key()))
            .map_or(Location::Home, |index| Location::Index(IndexSearch::new(index))),
        RANGE_QUERY => Location::keys(key.bucket_type(), key.bucket(), key.key()),
        _ => Location::key(key),
    }
}
