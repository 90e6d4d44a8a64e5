//! HTML templates for the web console. `maud` escapes all interpolated values.

use std::time::Duration;

use gramme_admin::explain::{self, ExplainResponse};
use gramme_admin::health_check::{HealthCheck, Severity};
use gramme_admin::names::NodeNames;
use gramme_admin::plan;
use gramme_admin::plan::PlanResponse;
use gramme_admin::status::StatusResponse;
use gramme_runtime::history::Sample;
use gramme_runtime::slow_log::SlowEntry;
use maud::{DOCTYPE, Markup, html};

use super::chart::chart;
use super::strip::{PartitionHealth, RingHealth};
use crate::admin::key_name;

/// The number of entries of the slow log that the page shows.
const SLOW_LOG_ROWS: usize = 20;

/// The data rendered on the console page.
pub(super) struct PageModel<'a> {
    pub(super) status: &'a StatusResponse,
    pub(super) ring: &'a RingHealth,
    /// The cluster layout changes that an operator has prepared but not committed, for display in the web
    /// console.
    pub(super) plan: Option<PlanResponse>,
    /// The `BUCKET/KEY` text that the user entered in the key lookup form.
    pub(super) key_input: &'a str,
    pub(super) key: Option<Result<ExplainResponse, String>>,
    pub(super) samples: &'a [Sample],
    /// The slow requests that the user may see, newest first.
    pub(super) slow_log: &'a [SlowEntry],
    pub(super) slow_threshold: Duration,
    /// The current Unix time.
    pub(super) now: Duration,
}

pub(super) fn render(model: &PageModel<'_>) -> String {
    let cluster = &model.status.cluster;
    let is_healthy = model.status.healthy;
    let headline = if is_healthy { "Healthy" } else { "Unhealthy" };
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (headline) " · " (cluster) }
                link rel="icon" href="data:,";
                link rel="stylesheet" href="/console.css";
                script src="/console.js" defer {}
            }
            body {
                header { h1 { (cluster) } p { "Gramme cluster, as seen by " (local_node_name(model.status)) " (the node serving this page)" } }
                main {
                    div.now {
                        (health_checks(model.status, headline, is_healthy))
                        (nodes(model.status))
                        (data(model.ring, model.status))
                        (request_charts(model.samples))
                        (slow_log(model))
                        (staged(model))
                    }
                    (key(model))
                }
            }
        }
    };
    page.into_string()
}

fn local_node_name(status: &StatusResponse) -> &str {
    status.nodes.iter().find(|node| node.is_self).map_or("this node", |node| node.name.as_str())
}

/// Renders `message` as HTML, with text between backticks formatted as code.
fn with_commands(message: &str) -> Markup {
    html! {
        @for (at, part) in message.split('`').enumerate() {
            @if at % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

/// Renders a health check as `SEVERITY code: message`.
fn health_check(check: &HealthCheck) -> Markup {
    html! { b { (check.label()) } ": " (with_commands(&check.message)) }
}

fn health_checks(status: &StatusResponse, headline: &str, is_healthy: bool) -> Markup {
    let (problems, notes): (Vec<_>, Vec<_>) =
        status.checks.iter().partition(|check| check.severity != Severity::Info);
    html! {
        section.health.unhealthy[!is_healthy] {
            div role="status" { h2 { (if is_healthy { "✓ " } else { "! " }) (headline) } }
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

fn nodes(status: &StatusResponse) -> Markup {
    let count = |value: Option<u64>| value.map_or_else(|| "?".to_owned(), group_digits);
    let size = |value: Option<u64>| value.map_or_else(|| "?".to_owned(), format_bytes);
    let has_zones = status.nodes.iter().any(|node| !node.zone.is_empty());
    html! {
        section {
            h2 { "Nodes" }
            div.wide tabindex="0" role="region" aria-label="Nodes" {
                table {
                    thead { tr {
                        (headings(&["node", "state"], false))
                        @if has_zones { (headings(&["zone"], false)) }
                        (headings(&["keys", "data", "free disk", "partitions", "coordinates"], true))
                        (headings(&["address", "version"], false))
                    } }
                    tbody { @for node in &status.nodes { tr {
                        th scope="row" { (node.name) " " small { (node.id) } }
                        td { span.state.(node.state.to_string()) { (node.state.to_string()) }
                            @if node.is_alive_but_ineligible() { ", not quorum-eligible yet" } }
                        @if has_zones { td { (node.zone) } }
                        td.number { (count(node.keys)) }
                        td.number { (size(node.bytes)) }
                        td.number { (size(node.disk_free_bytes)) }
                        td.number { (group_digits(node.partitions.into())) }
                        td.number { (node.coordinator_percent()) }
                        td { (node.http) }
                        td { (status.describe_version(node)) }
                    } } }
                }
            }
        }
    }
}

fn headings(names: &[&str], is_numeric: bool) -> Markup {
    html! { @for name in names { th.number[is_numeric] scope="col" { (name) } } }
}

/// Formats a size with a decimal unit.
fn format_bytes(bytes: u64) -> String {
    let units = [(1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")];
    let unit = units.into_iter().find(|(scale, _)| bytes as f64 >= *scale);
    unit.map_or_else(|| format!("{bytes} B"), |(scale, name)| format!("{:.1} {name}", bytes as f64 / scale))
}

/// Formats a number with narrow spaces as thousands separators.
fn group_digits(number: u64) -> String {
    let digits = number.to_string();
    let parts = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy);
    parts.collect::<Vec<_>>().join("\u{202f}")
}

fn data(ring: &RingHealth, status: &StatusResponse) -> Markup {
    let width = ring.cells.len();
    html! {
        section {
            h2 { "Data" }
            svg.strip viewBox=(format!("0 0 {width} 4")) preserveAspectRatio="none" aria-hidden="true" {
                @for (at, state) in ring.cells.iter().enumerate() {
                    rect.(state.name()) x=(at) y="0" width="0.9" height="4" {}
                }
            }
            ul.legend { @for (state, count) in PartitionHealth::ALL.into_iter().zip(ring.counts) { @if count > 0 {
                li { span.mark.(state.name()) {} " " (group_digits(count as u64)) " partitions " (state.description()) }
            } } }
            p { "Each key has " (status.n) " replicas. Read quorum: " (status.r) ", write quorum: "
                (status.w) "." }
        }
    }
}

fn request_charts(samples: &[Sample]) -> Markup {
    html! {
        section {
            h2 { "Requests on this node" }
            @if samples.len() < 2 { p { "The first measurements appear within 30 seconds." } } @else {
                div.charts {
                    (chart("reads", "/s", samples, |sample| sample.reads))
                    (chart("writes", "/s", samples, |sample| sample.writes))
                    (chart("failures", "/s", samples, |sample| sample.failures))
                    (chart("median latency", "ms", samples, |sample| sample.median_ms))
                    (chart("p99 latency", "ms", samples, |sample| sample.p99_ms))
                    (chart("p99 disk latency", "ms", samples, |sample| sample.disk_ms))
                }
            }
        }
    }
}

fn slow_log(PageModel { slow_log, slow_threshold, now, .. }: &PageModel<'_>) -> Markup {
    let age = |finished_at: Duration| match now.saturating_sub(finished_at).as_secs() {
        seconds @ ..120 => format!("{seconds} s ago"),
        seconds @ ..7_200 => format!("{} min ago", seconds / 60),
        seconds => format!("{} h ago", seconds / 3_600),
    };
    html! {
        section {
            h2 { "Slow requests on this node" }
            @if slow_log.is_empty() { p { "No request has taken " (slow_threshold.as_millis()) " ms or longer." } } @else {
                div.wide tabindex="0" role="region" aria-label="Slow requests" {
                    table {
                        thead { tr {
                            (headings(&["finished"], false))
                            (headings(&["duration", "size"], true))
                            (headings(&["request", "client", "key"], false))
                        } }
                        tbody { @for SlowEntry { duration, request, .. } in slow_log.iter().take(SLOW_LOG_ROWS) { tr {
                            td { (age(request.finished_at)) }
                            td.number { (group_digits(duration.as_millis() as u64)) " ms" }
                            td.number { (format_bytes(request.bytes as u64)) }
                            td { (request.command) " " small { (request.interface) } }
                            td { (request.client) " " small { (request.client_name) } }
                            td { @if let Some(key) = &request.key { (key_name(key)) } }
                        } } }
                    }
                }
            }
        }
    }
}

fn staged(model: &PageModel<'_>) -> Markup {
    let staged = model.plan.as_ref().filter(|plan| !plan.changes.is_empty());
    let names = NodeNames::from_status(model.status);
    html! {
        @if let Some(plan) = staged {
            section {
                h2 { "Staged plan" }
                pre tabindex="0" { (plan::render(plan, &names)) }
                p { "The plan has not been committed, so nothing has changed yet." }
                p.actions hidden {
                    button data-method="POST" data-path="/admin/plan/commit" { "Commit" } " "
                    button data-method="DELETE" data-path="/admin/plan" { "Discard" }
                }
                noscript { p { "Commit it with " code { "gramme plan commit" } "." } }
            }
        }
    }
}

fn key(model: &PageModel<'_>) -> Markup {
    let names = NodeNames::from_status(model.status);
    html! {
        section.key {
            h2 { "Key lookup" }
            form action="/" method="get" {
                label for="key" { "Bucket and key" } " "
                input #key name="key" value=(model.key_input) placeholder="fruit/apple"
                    title="BUCKET/KEY or /types/TYPE/BUCKET/KEY" required;
                " " button { "Show replicas" }
            }
            @match &model.key {
                Some(Ok(result)) => pre tabindex="0" { (explain::render(result, &names)) },
                Some(Err(reason)) => p { (reason) },
                None => {}
            }
        }
    }
}
