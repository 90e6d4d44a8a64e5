//! The overview page: health checks, the requests of the whole cluster, the partitions, and this node's last hour.
//!
//! The requests come from the health reports that a status request collects anyway, which waits only briefly for a
//! node that does not respond.

use std::collections::BTreeMap;
use std::time::Duration;

use gramme_admin::health_check::{HealthCheck, Severity};
use gramme_admin::status::{MemberStatus, NodeState, StatusResponse};
use gramme_api::{ClientRequest, ClusterStatus, Response as NodeResponse};
use gramme_quorum::Quorum;
use gramme_runtime::driver::Handle;
use gramme_runtime::history::Sample;
use gramme_wire::peer::Traffic;
use maud::{Markup, html};

use super::chart::{chart, format_compact};
use super::page::Column::{Number, Text};
use super::page::{self, group_digits, with_commands};
use super::strip::{self, PartitionHealth, RingHealth};
use super::{Tab, has_role, plan, text};
use crate::error::HttpError;

/// A rate or latency that the page shows for the cluster, for each node, and as a chart.
struct Metric {
    title: &'static str,
    unit: &'static str,
    value: fn(&Sample) -> f64,
}

const METRICS: [Metric; 5] = [
    Metric { title: "reads", unit: "/s", value: |sample| sample.reads },
    Metric { title: "writes", unit: "/s", value: |sample| sample.writes },
    Metric { title: "failures", unit: "/s", value: |sample| sample.failures },
    Metric { title: "median latency", unit: "ms", value: |sample| sample.median_ms },
    Metric { title: "p99 latency", unit: "ms", value: |sample| sample.p99_ms },
];

impl Metric {
    fn format(&self, sample: &Sample) -> String {
        format_compact((self.value)(sample))
    }
}

pub(super) async fn render(
    handle: &Handle,
    reports: &ClusterStatus,
    status: &StatusResponse,
) -> Result<Markup, HttpError> {
    let ring = match handle.request(ClientRequest::Ring).await {
        Some(NodeResponse::Ring { layout, .. }) => strip::ring_health(&layout, status),
        _ => return Err(HttpError::shutting_down(false)),
    };
    let has_plan = has_role(handle, Tab::Nodes.role()) && plan::staged(handle).await.is_some();
    Ok(html! {
        div #health data-refresh="always" { (health_checks(status)) }
        div #staged data-refresh { @if has_plan {
            section { p { "A plan is staged on this node. " a href=(Tab::Nodes.path()) { "Review the plan" } } }
        } }
        div #requests data-refresh { (requests(reports, status)) }
        div #partitions data-refresh { (partitions(&ring, reports, status)) }
        div #charts data-refresh { (charts(&handle.shared.history.samples(), status)) }
    })
}

/// Renders a health check as `SEVERITY code: message`.
pub(super) fn health_check(check: &HealthCheck) -> Markup {
    html! { b { (check.label()) } ": " (with_commands(&check.message)) }
}

fn health_checks(status: &StatusResponse) -> Markup {
    let (problems, notes): (Vec<_>, Vec<_>) =
        status.checks.iter().partition(|check| check.severity != Severity::Info);
    html! {
        section.health.problem[!status.healthy] {
            div role="status" { h2 { (if status.healthy { "✓ " } else { "! " }) (page::headline(status)) } }
            @if !status.healthy && status.quorum_available {
                p { "Every key still has a quorum of reachable replicas." }
            }
            @if status.sites.is_empty() { (unreachable_zones(status)) } @else { (sites(status)) }
            @for check in problems { p { (health_check(check)) } }
        }
        @if !notes.is_empty() {
            section {
                h2 { "Activity" }
                ul { @for check in notes { li { (health_check(check)) } } }
            }
        }
    }
}

fn sites(status: &StatusResponse) -> Markup {
    let names = gramme_admin::names::NodeNames::from_status(status);
    let columns = [
        Text("site"),
        Text("up"),
        Number("replicas"),
        Text("serves alone (default quorums)"),
        Text("we have its writes until"),
    ];
    let rows = html! { @for site in &status.sites { tr {
        th scope="row" { (text::name(site.layout.name.as_bytes())) @if site.is_local { " (this site)" } }
        td { (site.up) " of " (site.layout.members) }
        td.number { (site.layout.replicas) }
        td { (site.layout.describe_independence()) }
        td { @if let Some(received) = &site.received { (names.replace_ids(&received.describe())) } }
    } } };
    page::table("Sites", &columns, &rows)
}

/// Names the zones in which all members are down, each with the age of the oldest write that it may lack.
fn unreachable_zones(status: &StatusResponse) -> Markup {
    let mut zones: BTreeMap<&str, Vec<&MemberStatus>> = BTreeMap::new();
    for node in status.nodes.iter().filter(|node| !node.zone.is_empty()) {
        zones.entry(&node.zone).or_default().push(node);
    }
    zones.retain(|_, members| members.iter().all(|node| node.state == NodeState::Down));
    html! { @for (zone, members) in zones {
        @let lags: Option<Vec<u64>> = members.iter().map(|node| node.replication_lag_ms).collect();
        p {
            "No node of the zone " b { (text::name(zone.as_bytes())) } " is reachable. "
            @if let Some(lag_ms) = lags.into_iter().flatten().max() {
                "It may lack the writes of the last " (page::format_duration(Duration::from_millis(lag_ms))) "."
            } @else { "Its replication lag is unknown." }
        }
    } }
}

fn traffic_of<'a>(reports: &'a ClusterStatus, node: &MemberStatus) -> Option<&'a Traffic> {
    reports.nodes.iter().find(|report| report.id.to_string() == node.id)?.host.traffic.as_ref()
}

fn requests(reports: &ClusterStatus, status: &StatusResponse) -> Markup {
    let reported: Vec<&Traffic> = status.nodes.iter().filter_map(|node| traffic_of(reports, node)).collect();
    let total = Sample::of(&reported);
    let missing = status.nodes.iter().filter(|node| traffic_of(reports, node).is_none()).map(|node| {
        format!("{} ({})", node.name, if node.responded { "just started" } else { "no response" })
    });
    let missing = missing.collect::<Vec<_>>().join(", ");
    let mut columns = vec![Text("node"), Text("state")];
    columns.extend(METRICS.iter().map(|metric| Number(metric.title)));
    let rows = html! {
        @for node in &status.nodes {
            @let sample = traffic_of(reports, node).map(|traffic| Sample::of(&[traffic]));
            tr {
                th scope="row" { (page::node_link(&node.name, &node.http, Tab::Overview)) }
                td { (page::node_state(node.state)) @if node.degraded.is_some() { ", degraded" } }
                @for metric in &METRICS {
                    td.number {
                        @if let Some(sample) = &sample { (metric.format(sample)) " " small { (metric.unit) } } @else { "?" }
                    }
                }
            }
        }
    };
    html! {
        section {
            h2 { "Requests in the whole cluster" }
            @if !reported.is_empty() {
                dl.totals {
                    @for metric in &METRICS {
                        div { dt { (metric.title) } dd { b { (metric.format(&total)) } " " (metric.unit) } }
                    }
                }
            }
            @if !missing.is_empty() { p.warning { "Not included: " (missing) "." } }
            (page::table("Requests by node", &columns, &rows))
        }
    }
}

fn partitions(ring: &RingHealth, reports: &ClusterStatus, status: &StatusResponse) -> Markup {
    let width = ring.cells.len();
    let replicas = reports.replicas;
    let [r, w] =
        [reports.r, reports.w].map(|quorum| quorum.resolve(replicas, Quorum::Majority).unwrap_or(replicas));
    html! {
        section {
            h2 { "Replication" }
            svg.strip viewBox=(format!("0 0 {width} 4")) preserveAspectRatio="none" aria-hidden="true" {
                @for (at, state) in ring.cells.iter().enumerate() {
                    rect.(state.name()) x=(at) y="0" width="0.9" height="4" {}
                }
            }
            ul.legend { @for (state, count) in PartitionHealth::ALL.into_iter().zip(ring.counts) { @if count > 0 {
                li { span.mark.(state.name()) {} " " (group_digits(count as u64)) " partitions " (state.description()) }
            } } }
            p.hint {
                "Each key belongs to one partition, which is stored on " (replicas) " of the nodes. In the bucket type "
                code { "default" } ", a read waits for " (r) " of them and a write for " (w) "."
            }
            @for line in status.describe_last_backups() { p.hint { (line) } }
        }
    }
}

fn charts(samples: &[Sample], status: &StatusResponse) -> Markup {
    html! {
        section {
            h2 { "The last hour on " (page::local_node_name(status)) }
            @if samples.len() < 2 { p { "The first measurements appear within 30 seconds." } } @else {
                div.charts {
                    @for metric in &METRICS { (chart(metric.title, metric.unit, samples, metric.value)) }
                    (chart("p99 disk latency", "ms", samples, |sample| sample.disk_ms))
                }
            }
        }
    }
}
