//! The frame of every page, and the elements that several pages use. `maud` escapes all interpolated values.

use std::time::{Duration, UNIX_EPOCH};

use gramme_admin::status::{NodeState, StatusResponse};
use gramme_object::limits::MAX_EXPIRY_MS;
use gramme_runtime::driver::Handle;
use maud::{DOCTYPE, Markup, html};

use super::{Tab, has_role};
use crate::admin;
use crate::error::HttpError;

pub(super) fn render(handle: &Handle, current: Tab, status: &StatusResponse, content: &Markup) -> Markup {
    let title = if current == Tab::Overview { headline(status) } else { current.title() };
    let tabs = Tab::ALL.into_iter().filter(|tab| has_role(handle, tab.role()));
    let header = html! {
        h1 { (status.cluster) }
        p {
            "Gramme cluster, as seen by " (local_node_name(status))
            @if let Some(login) = admin::login(handle) { " · user " (&*login.name) }
        }
        (navigation(tabs, Some(current)))
    };
    document(&format!("{title} · {}", status.cluster), &header, content)
}

/// Renders the page for a request that has failed before the status was known. It reveals nothing about the cluster,
/// because the user may not have signed in.
pub(super) fn render_error(error: &HttpError) -> Markup {
    let header = html! { h1 { "Gramme" } (navigation(Tab::ALL.into_iter(), None)) };
    document("Error · Gramme", &header, &failure(error))
}

fn navigation(tabs: impl Iterator<Item = Tab>, current: Option<Tab>) -> Markup {
    html! {
        nav aria-label="Pages" {
            @for tab in tabs {
                a href=(tab.path()) aria-current=[(Some(tab) == current).then_some("page")] { (tab.title()) }
            }
        }
    }
}

fn document(title: &str, header: &Markup, content: &Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) }
                link rel="icon" href="data:,";
                link rel="stylesheet" href="/console.css";
                script src="/console.js" defer {}
            }
            body {
                header { (header) }
                main { p #outdated role="alert" {} (content) p #paused role="status" {} }
            }
        }
    }
}

pub(super) const fn headline(status: &StatusResponse) -> &'static str {
    if status.healthy { "Healthy" } else { "Unhealthy" }
}

pub(super) fn local_node_name(status: &StatusResponse) -> &str {
    status.nodes.iter().find(|node| node.is_self).map_or("this node", |node| node.name.as_str())
}

/// Renders the error that takes the place of a page's content.
pub(super) fn failure(error: &HttpError) -> Markup {
    html! { div #failure { (problem("This page cannot be shown", error)) } }
}

/// Renders a section that explains why its content is missing.
pub(super) fn problem(title: &str, error: &HttpError) -> Markup {
    html! { section.problem { h2 { (title) } p { (with_commands(error.message())) } } }
}

/// Renders `message` as HTML, with text between backticks formatted as code.
pub(super) fn with_commands(message: &str) -> Markup {
    html! {
        @for (at, part) in message.split('`').enumerate() {
            @if at % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

/// The heading of a table's column, whose variant sets the alignment.
#[derive(Clone, Copy)]
pub(super) enum Column {
    Text(&'static str),
    Number(&'static str),
}

/// Renders a table that scrolls if the window is too narrow for it.
pub(super) fn table(label: &str, columns: &[Column], rows: &Markup) -> Markup {
    let heading = |column: &Column| match column {
        Column::Text(name) => html! { th scope="col" { (name) } },
        Column::Number(name) => html! { th.number scope="col" { (name) } },
    };
    html! {
        div.wide tabindex="0" role="region" aria-label=(label) {
            table {
                thead { tr { @for column in columns { (heading(column)) } } }
                tbody { (rows) }
            }
        }
    }
}

pub(super) fn node_state(state: NodeState) -> Markup {
    let name = state.to_string();
    html! { span class={ "state " (name) } { (name) } }
}

/// Renders a link to a page of the node whose HTTP address is `address`, which is empty if it is unknown.
pub(super) fn node_link(label: &str, address: &str, tab: Tab) -> Markup {
    html! { @if address.is_empty() { (label) } @else { a href={ "//" (address) (tab.path()) } { (label) } } }
}

/// Formats a size with a decimal unit.
pub(super) fn format_bytes(bytes: u64) -> String {
    let units = [(1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")];
    let unit = units.into_iter().find(|(scale, _)| bytes as f64 >= *scale);
    unit.map_or_else(|| format!("{bytes} B"), |(scale, name)| format!("{:.1} {name}", bytes as f64 / scale))
}

/// Formats a number with narrow spaces as thousands separators.
pub(super) fn group_digits(number: u64) -> String {
    let digits = number.to_string();
    let parts = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy);
    parts.collect::<Vec<_>>().join("\u{202f}")
}

/// Formats a duration with a single unit.
pub(super) fn format_duration(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Renders a Unix time, and its distance from the cluster's current time.
pub(super) fn time(handle: &Handle, at: Duration) -> Markup {
    let at = at.min(Duration::from_millis(MAX_EXPIRY_MS));
    let now = handle.shared.clock.unix_time();
    let distance = format_duration(at.abs_diff(now));
    html! {
        (humantime::format_rfc3339_seconds(UNIX_EPOCH + at).to_string()) " "
        small { @if at > now { "in " (distance) } @else { (distance) " ago" } }
    }
}
