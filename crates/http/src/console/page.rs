//! The page itself. `maud` escapes everything that is put into it.

use gramme_admin::names::NodeNames;
use gramme_admin::{explain, plan};
use gramme_runtime::history::Sample;
use maud::{DOCTYPE, Markup, html};
use serde_json::Value;

use super::chart::chart;
use super::strip::{PartitionHealth, RingHealth};

/// What the page shows.
pub(super) struct PageModel<'a> {
    pub(super) status: &'a Value,
    pub(super) ring: &'a RingHealth,
    /// The staged plan, if there is one.
    pub(super) plan: Option<Value>,
    /// The key that was asked for, and what each node holds of it.
    pub(super) key_input: &'a str,
    pub(super) key: Option<Result<Value, String>>,
    pub(super) samples: &'a [Sample],
}

pub(super) fn render(model: &PageModel<'_>) -> String {
    let cluster = text(&model.status["cluster"]);
    let is_healthy = model.status["well"] == true;
    let headline = if is_healthy { "All is well" } else { "Something is wrong" };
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
                header { h1 { (cluster) } p { "Gramme, as " (local_node_name(model.status)) " sees it" } }
                main {
                    div.now {
                        (health_checks(model.status, headline, is_healthy))
                        (nodes(model.status))
                        (data(model.ring, model.status))
                        (request_charts(model.samples))
                        (staged(model))
                    }
                    (key(model))
                }
            }
        }
    };
    page.into_string()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn all_nodes(status: &Value) -> impl Iterator<Item = &Value> {
    status["nodes"].as_array().into_iter().flatten()
}

fn local_node_name(status: &Value) -> &str {
    all_nodes(status).find(|node| node["this"] == true).map_or("this node", |node| text(&node["name"]))
}

/// Text in which commands stand between backticks.
fn with_commands(message: &str) -> Markup {
    html! {
        @for (at, part) in message.split('`').enumerate() {
            @if at % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

fn health_checks(status: &Value, headline: &str, is_healthy: bool) -> Markup {
    let checks = || status["remarks"].as_array().into_iter().flatten();
    let (bad, notes): (Vec<_>, Vec<_>) =
        checks().partition(|check| check["bad"] == true || check["soon"] == true);
    html! {
        section.verdict.unwell[!is_healthy] {
            div role="status" { h2 { (if is_healthy { "✓ " } else { "! " }) (headline) } }
            @for check in bad { p { (with_commands(text(&check["text"]))) } }
        }
        @if !notes.is_empty() {
            section {
                h2 { "What it is doing" }
                ul { @for check in notes { li { (with_commands(text(&check["text"]))) } } }
            }
        }
    }
}

fn nodes(status: &Value) -> Markup {
    let count = |node: &Value, name: &str| node[name].as_u64().map_or_else(|| "?".to_owned(), group_digits);
    html! {
        section {
            h2 { "Nodes" }
            div.wide tabindex="0" role="region" aria-label="Nodes" {
                table {
                    thead { tr {
                        @for name in ["node", "state", "keys", "bytes", "partitions", "address", "version"] {
                            th scope="col" { (name) }
                        }
                    } }
                    tbody { @for node in all_nodes(status) { tr {
                        th scope="row" { (text(&node["name"])) " " small { (text(&node["id"])) } }
                        td { span.state.(text(&node["state"])) { (text(&node["state"])) }
                            @if node["state"] == "alive" && node["counts"] == false { ", not counted yet" } }
                        td.number { (count(node, "keys")) }
                        td.number { (count(node, "bytes")) }
                        td.number { (count(node, "partitions")) }
                        td { (text(&node["http"])) }
                        td { (text(&node["version"])) }
                    } } }
                }
            }
        }
    }
}

/// A number with its thousands apart.
fn group_digits(number: u64) -> String {
    let digits = number.to_string();
    let parts = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy);
    parts.collect::<Vec<_>>().join("\u{202f}")
}

fn data(ring: &RingHealth, status: &Value) -> Markup {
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
            p { "Each key has " (status["n"]) " copies. Reads wait for " (text(&status["r"])) ", writes for "
                (text(&status["w"])) "." }
        }
    }
}

fn request_charts(samples: &[Sample]) -> Markup {
    html! {
        section {
            h2 { "Requests at this node" }
            @if samples.len() < 2 { p { "The first figures come after half a minute." } } @else {
                div.charts {
                    (chart("reads", "/s", samples, |sample| sample.reads))
                    (chart("writes", "/s", samples, |sample| sample.writes))
                    (chart("failures", "/s", samples, |sample| sample.failures))
                    (chart("p99 of its disk", "ms", samples, |sample| sample.disk_ms))
                }
            }
        }
    }
}

fn staged(model: &PageModel<'_>) -> Markup {
    let changes = |plan: &&Value| plan["changes"].as_array().is_some_and(|changes| !changes.is_empty());
    let names = NodeNames::from_status(model.status);
    html! {
        @if let Some(plan) = model.plan.as_ref().filter(changes) {
            section {
                h2 { "Staged plan" }
                pre tabindex="0" { (plan::render(&names.replace_ids_in_json(plan.clone()))) }
                p { "Nothing has changed yet." }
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
            h2 { "A key" }
            form action="/" method="get" {
                label for="key" { "Bucket and key" } " "
                input #key name="key" value=(model.key_input) placeholder="fruit/apple" required;
                " " button { "Show who holds it" }
            }
            @match &model.key {
                Some(Ok(result)) => pre tabindex="0" { (explain::render(&names.replace_ids_in_json(result.clone()))) },
                Some(Err(reason)) => p { (reason) },
                None => {}
            }
        }
    }
}
