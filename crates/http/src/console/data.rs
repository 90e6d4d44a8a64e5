//! The data page, which leads from bucket types and Redis databases to buckets and keys.
//!
//! Its first view searches only briefly for one key behind each link, so that only a deliberate click starts a long listing.

use std::time::Duration;

use futures_util::future::join;
use gramme_admin::status::StatusResponse;
use gramme_api::{ClientRequest, ClusterStatus, Cursor, REDIS_DATABASES, Response, Scope, StrictKeys};
use gramme_config::time::format_duration;
use gramme_object::{Key, REDIS_TYPE, STRICT_TYPE};
use gramme_quorum::DEFAULT_TIMEOUT_MS;
use gramme_ring::KeyHash;
use gramme_runtime::driver::Handle;
use hyper::http::request::Parts;
use maud::{Markup, html};
use tokio::time::Instant;

use super::location::{BUCKET_TYPES, Location};
use super::scan::{self, Listing};
use super::{Tab, find, index, key, page, text};
use crate::admin::{login, may_read};
use crate::auth;
use crate::context::RequestContext;
use crate::error::HttpError;
use crate::listing::any_key;

/// The time for which the first view searches for keys behind one link, and behind all.
const LINK_SEARCH_TIME: Duration = Duration::from_millis(400);
const HOME_SEARCH_TIME: Duration = Duration::from_millis(1_500);

pub(super) async fn render(
    context: &RequestContext,
    handle: &Handle,
    parts: &Parts,
    reports: &ClusterStatus,
    status: &StatusResponse,
) -> Result<Markup, HttpError> {
    let location = Location::parse(parts.uri.query().unwrap_or_default())?;
    if let Some(bucket) = location.bucket() {
        auth::check_read(context, parts, bucket).await?;
    }
    Ok(match &location {
        Location::Home => home(handle).await,
        Location::Find(input) => find::render(context, handle, parts, input, status).await?,
        Location::Buckets { bucket_type, start } => {
            buckets(bucket_type, *start, keep_transient(scan::buckets(handle, bucket_type, *start).await)?)
        }
        Location::Keys { bucket_type, bucket, prefix, start } => {
            let listing = keep_transient(scan::keys(handle, bucket_type, bucket, prefix, start).await)?;
            html! {
                (properties(handle, bucket_type, bucket, reports.replicas).await)
                (index::list(reports, bucket_type, bucket))
                (keys(handle, bucket_type, bucket, prefix, start, listing))
            }
        }
        Location::Index(search) => index::render(handle, reports, search).await?,
        Location::Key { key, window } => key::render(handle, key, window.clone(), status).await,
    })
}

/// Fails if a listing is invalid. A listing that is only unavailable leaves the rest of its page usable.
fn keep_transient(listing: Result<Listing, HttpError>) -> Result<Result<Listing, HttpError>, HttpError> {
    match listing {
        Err(error) if !error.is_transient() => Err(error),
        other => Ok(other),
    }
}

fn listing_failure(noun: &str, error: &HttpError) -> Markup {
    html! { p.warning { "The " (noun) " cannot be listed: " (page::with_commands(error.message())) } }
}

/// Renders the form that starts every view of the data page, including its errors.
pub(super) fn find_form() -> Markup {
    html! {
        form.find action=(Tab::Data.path()) role="search" {
            label for="find" { "Find a key" }
            input #find name="find" placeholder="bucket/key, or a Redis key" spellcheck="false" required;
            button.primary { "Find" }
        }
    }
}

/// Renders a link to a key, labeled `BUCKET/KEY`.
pub(super) fn key_link(key: &Key) -> Markup {
    link(key, &Location::key(key))
}

/// Renders a link to `target`, labeled with the bucket and the name of `key`.
pub(super) fn link(key: &Key, target: &Location) -> Markup {
    html! { a href=(target.href()) { (text::name(&[key.bucket(), key.key()].join(&b'/'))) } }
}

/// Renders the links to a bucket type and a bucket, and to the start of the page.
pub(super) fn breadcrumbs(bucket_type: &str, bucket: Option<&[u8]>) -> Markup {
    html! {
        nav.breadcrumbs aria-label="Location" {
            a href=(Location::Home.href()) { "All data" }
            " › " a href=(Location::buckets(bucket_type).href()) { (bucket_type) }
            @if let Some(bucket) = bucket {
                " › " a href=(Location::keys(bucket_type, bucket, &[]).href()) { (text::name(bucket)) }
            }
        }
    }
}

/// Renders the quorums and the default TTL of a bucket.
async fn properties(handle: &Handle, bucket_type: &str, bucket: &[u8], replicas: u8) -> Markup {
    let scope = Scope { bucket_type: bucket_type.to_owned(), bucket: Some(bucket.to_vec().into()) };
    let Some(Response::Properties(Ok(properties))) = handle.request(ClientRequest::Properties(scope)).await
    else {
        return Markup::default();
    };
    html! {
        p.hint {
            "Properties: N=" (replicas) ", r=" (properties.r) ", w=" (properties.w) ", ttl="
            @match properties.ttl {
                0 => "never",
                seconds => (format_duration(Duration::from_secs(seconds.into()))),
            }
            @if properties.read_only { ", read-only" }
        }
    }
}

async fn home(handle: &Handle) -> Markup {
    let deadline = Instant::now() + HOME_SEARCH_TIME;
    let names: Vec<&str> =
        REDIS_DATABASES.into_iter().filter(|name| may_read(handle, name.as_bytes())).collect();
    let databases = async {
        html! { @for name in &names {
            li { a href=(Location::keys(REDIS_TYPE, name.as_bytes(), &[]).href()) {
                (name) br; (usage(handle, REDIS_TYPE, Some(name.as_bytes()), deadline).await)
            } }
        } }
    };
    let types = async {
        html! { @for (name, description) in BUCKET_TYPES {
            dt { a href=(Location::buckets(name).href()) { (name) } " " (usage(handle, name, None, deadline).await) }
            dd { (description) }
        } }
    };
    let (databases, types) = join(databases, types).await;
    html! {
        @if !names.is_empty() {
            section { h2 { "Redis databases" } ul.databases { (databases) } }
        }
        section { h2 { "Bucket types" } dl.facts { (types) } }
    }
}

/// Renders whether a bucket or a bucket type has keys, or nothing if that is not known in time.
async fn usage(handle: &Handle, bucket_type: &str, bucket: Option<&[u8]>, deadline: Instant) -> Markup {
    let timeout = LINK_SEARCH_TIME.min(deadline - Instant::now());
    let may_see_all = login(handle).is_none_or(|login| login.user.access.can_access(bucket));
    if timeout.is_zero() || !may_see_all {
        return Markup::default();
    }
    match tokio::time::timeout(timeout, any_key(handle, bucket_type, bucket, DEFAULT_TIMEOUT_MS)).await {
        Ok(Ok(Some(_))) => html! { strong { "has keys" } },
        Ok(Ok(None)) => html! { small { "empty" } },
        Ok(Err(_)) | Err(_) => Markup::default(),
    }
}

fn buckets(bucket_type: &str, start: KeyHash, mut listing: Result<Listing, HttpError>) -> Markup {
    if let Ok(listing) = &mut listing {
        listing.keys.sort_by(|one, other| one.bucket().cmp(other.bucket()));
    }
    let link = |key: &Key| {
        html! { a href=(Location::keys(bucket_type, key.bucket(), &[]).href()) { (text::name(key.bucket())) } }
    };
    let page = |start| Location::Buckets { bucket_type: bucket_type.to_owned(), start };
    html! {
        section {
            (breadcrumbs(bucket_type, None))
            h2 { "Buckets of the type " (bucket_type) }
            form action=(Tab::Data.path()) {
                input type="hidden" name="type" value=(bucket_type);
                label for="bucket" { "Bucket" }
                input #bucket name="bucket" spellcheck="false" required;
                button { "Open" }
            }
            @if start.0 > 0 { p.hint { "These buckets can also appear on earlier pages." } }
            @match &listing {
                Ok(listing) => (names("buckets", listing, &Cursor::at(start), |start| page(start.hash), link)),
                Err(error) => (listing_failure("buckets", error)),
            }
        }
    }
}

fn keys(
    handle: &Handle,
    bucket_type: &str,
    bucket: &[u8],
    prefix: &[u8],
    start: &Cursor,
    mut listing: Result<Listing, HttpError>,
) -> Markup {
    if let Ok(listing) = &mut listing {
        listing.keys.sort();
    }
    let link = |key: &Key| html! { a href=(Location::key(key).href()) { (text::name(key.key())) } };
    let wildcard = prefix.iter().position(|byte| *byte == b'*');
    let page = |start| Location::Keys {
        bucket_type: bucket_type.to_owned(),
        bucket: bucket.to_vec(),
        prefix: prefix.to_vec(),
        start,
    };
    let is_database = bucket_type == REDIS_TYPE && StrictKeys::database(bucket).is_some();
    let strict_keys = handle.shared.strict_keys().filter(|_| is_database);
    let patterns = strict_keys.and_then(|all| all.of_bucket(bucket).map(ToString::to_string));
    let noun = if patterns.is_some() { "plain keys" } else { "keys" };
    html! {
        section {
            (breadcrumbs(bucket_type, Some(bucket)))
            h2 { (if is_database { "Keys of Redis database " } else { "Keys of bucket " }) (text::name(bucket)) }
            form action=(Tab::Data.path()) {
                input type="hidden" name="type" value=(bucket_type);
                input type="hidden" name="bucket" value=(text::escape(bucket));
                label for="prefix" { "Prefix" }
                input #prefix name="prefix" value=(text::escape(prefix)) spellcheck="false";
                button { "Filter" }
            }
            @if let Some(patterns) = patterns {
                p {
                    "Keys that match " code { (text::name(patterns.as_bytes())) } " are listed separately as "
                    a href=(Location::keys(STRICT_TYPE, bucket, prefix).href()) { "strict keys" } "."
                }
            }
            @if let Some(at) = wildcard {
                p {
                    "In a prefix, " code { "*" } " is not a wildcard. "
                    a href=(Location::keys(bucket_type, bucket, &prefix[..at]).href()) { "Search for the part before it" }
                }
            }
            @match &listing {
                Ok(listing) => (names(noun, listing, start, page, link)),
                Err(error) => (listing_failure(noun, error)),
            }
        }
    }
}

/// Renders a page of a listing, with its progress and the links to other pages.
///
/// The script adds the following pages until the list has `data-limit` names. It then removes the elements of the class
/// `none` if there are names, and those of the class `later` if it began on the first page.
fn names(
    noun: &str,
    listing: &Listing,
    start: &Cursor,
    page: impl Fn(Cursor) -> Location,
    link: impl Fn(&Key) -> Markup,
) -> Markup {
    let is_later = start.hash.0 > 0;
    html! {
        p #progress {
            @if listing.keys.is_empty() { span.none {
                @if listing.next.is_some() { "No match yet. " } @else {
                    "No " @if is_later { span.later { "further " } } (noun) " were found. "
                }
            } }
            @if let Some(percent) = listing.percent() {
                "Searched " (percent) " % of the keys. Each page is sorted on its own."
            } @else if listing.next.is_none() { "Searched all keys." }
        }
        div data-limit=(listing.limit) { ul.names { @for key in &listing.keys { li { (link(key)) } } } }
        (pager(is_later.then(|| page(Cursor::at(KeyHash(0)))), listing.next.clone().map(page)))
    }
}

/// Renders the links to the first and the next page, where they exist.
pub(super) fn pager(first: Option<Location>, next: Option<Location>) -> Markup {
    html! {
        p.pager {
            @if let Some(first) = first { a.later href=(first.href()) { "First page" } }
            @if let Some(next) = next { a href=(next.href()) rel="next" { "Next page" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_page_reports_no_keys_only_after_whole_search() {
        let at = |percent: u64| Cursor::at(KeyHash(u64::MAX / 1_000 * (percent * 10 + 5)));
        for (start, next, expected) in [
            (at(0), Some(at(84)), "No match yet. </span>Searched 84 % of the keys."),
            (at(84), None, "further </span>keys were found."),
            (Cursor::at(KeyHash(0)), None, "No keys were found."),
        ] {
            let listing = Listing { keys: Vec::new(), limit: 1, next, last: KeyHash(u64::MAX) };
            let page = names("keys", &listing, &start, |_| Location::Home, key_link).into_string();
            assert!(page.contains(expected), "{page}");
        }
    }
}
