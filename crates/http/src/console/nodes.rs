//! The nodes page: the members with their share of the data, the nodes that own nothing yet, the staged plan, and the
//! progress of the last one.

use gramme_admin::health_check::CheckCode;
use gramme_admin::status::StatusResponse;
use gramme_runtime::driver::Handle;
use maud::{Markup, html};

use super::page::Column::{Number, Text};
use super::page::{self, format_bytes, group_digits};
use super::{Tab, overview, plan};

pub(super) async fn render(handle: &Handle, status: &StatusResponse) -> Markup {
    let staged = plan::staged(handle).await;
    html! {
        div #nodes data-refresh {
            (members(status))
            @if !status.unassigned_nodes.is_empty() { (unassigned(status)) }
        }
        // A separate element, so that the nodes are refreshed while the user types a confirmation.
        div #plan data-refresh { @if let Some(staged) = &staged { (plan::render(handle, staged, status)) } }
        // The script reports the outcome of a decision here, where no refresh replaces it.
        div #outcome role="status" tabindex="-1" {}
        div #transfers data-refresh="always" { (transfers(status)) }
    }
}

fn transfers(status: &StatusResponse) -> Markup {
    let codes = [CheckCode::TransfersInProgress, CheckCode::TransfersPaused, CheckCode::ReceivingData];
    let checks: Vec<_> = status.checks.iter().filter(|check| codes.contains(&check.code)).collect();
    html! {
        section {
            h2 { "Transfers" }
            @if checks.is_empty() { p { "No partitions are being transferred." } }
            @for check in checks { p { (overview::health_check(check)) } }
        }
    }
}

fn members(status: &StatusResponse) -> Markup {
    let count = |value: Option<u64>| value.map_or_else(|| "?".to_owned(), group_digits);
    let size = |value: Option<u64>| value.map_or_else(|| "?".to_owned(), format_bytes);
    let has_zones = status.nodes.iter().any(|node| !node.zone.is_empty() || !node.site.is_empty());
    let mut columns = vec![Text("node"), Text("state")];
    columns.extend(has_zones.then_some(Text("zone")));
    columns.extend(["keys", "data", "free disk", "partitions", "coordinates", "lag"].map(Number));
    columns.extend(["address", "version"].map(Text));
    let rows = html! {
        @for node in &status.nodes { tr {
            th scope="row" { (node.name) " " small { (node.id) } }
            td { (page::node_state(node.state)) @if node.is_alive_but_ineligible() { ", not quorum-eligible yet" } @if node.degraded.is_some() { ", degraded" } }
            @if has_zones { td { (gramme_admin::site::describe_location(&node.site, &node.zone)) } }
            td.number { (count(node.keys)) }
            td.number { (size(node.bytes)) }
            td.number { (size(node.disk_free_bytes)) }
            td.number { (group_digits(node.partitions.into())) }
            td.number { (node.coordinator_percent()) }
            td.number { (node.describe_lag()) }
            td { (page::node_link(&node.http, &node.http, Tab::Nodes)) }
            td { (status.describe_version(node)) }
        } }
    };
    html! { section { h2 { "Members" } (page::table("Members", &columns, &rows)) } }
}

fn unassigned(status: &StatusResponse) -> Markup {
    let rows = html! {
        @for node in &status.unassigned_nodes { tr {
            th scope="row" { (node.name) " " small { (node.id) } }
            td { (page::node_state(node.state)) }
            td { (page::node_link(&node.http, &node.http, Tab::Nodes)) }
            td { (node.version) }
        } }
    };
    let title = "Nodes without partitions";
    let columns = ["node", "state", "address", "version"].map(Text);
    html! { section { h2 { (title) } (page::table(title, &columns, &rows)) } }
}
