//! The view of one key on the data page: its value or siblings, and the versions on each replica.
//!
//! The two parts fail separately, because the replicas are most interesting when a read finds no quorum.

use std::time::Duration;

use gramme_admin::explain::{
    ExplainResponse, consistency_summary, describe_replica, describe_role, gc_summary,
};
use gramme_admin::names::NodeNames;
use gramme_admin::status::StatusResponse;
use gramme_api::{ClientGet, GetResult, StrictKeys};
use gramme_object::{
    Content, HyperLogLog, Key, Timestamp, ValueView, VisibleObject, VisibleSibling, version_etag,
};
use gramme_quorum::GetOptions;
use gramme_runtime::driver::Handle;
use gramme_runtime::requests;
use maud::{Markup, html};

use super::download::Download;
use super::location::Window;
use super::page::Column::Text;
use super::page::{self, format_bytes, group_digits};
use super::{data, elements, text};
use crate::{explain, memory};

/// The number of bytes that are shown of all siblings together.
const MAX_VALUE_BYTES: usize = 64 << 10;
const MAX_SIBLINGS: usize = 20;
/// The number of stored headers that are shown of each sibling.
const MAX_HEADERS: usize = 16;

pub(super) async fn render(handle: &Handle, key: &Key, window: Window, status: &StatusResponse) -> Markup {
    // This comes first, because the read repairs the differences between the replicas.
    let replicas = match explain::explain(handle, key.clone()).await {
        Ok(explained) => replicas(&explained, &NodeNames::from_status(status)),
        Err(error) => page::problem("The replicas cannot be shown", &error),
    };
    let read = || requests::read(handle, ClientGet::new(key.clone(), GetOptions::default()));
    let versions = match memory::read_reserved(handle, read, stored_bytes).await {
        Ok((found, _reservation)) => {
            let bytes = found.object.collection_bytes();
            let own_handle = handle.clone();
            let key = key.clone();
            handle
                .shared
                .offload
                .run(bytes, move || versions(&own_handle, &key, &found.object, &window))
                .await
        }
        Err(error) => {
            html! { p.warning { "The value cannot be read: " (page::with_commands(error.message())) } }
        }
    };
    html! {
        section {
            (data::breadcrumbs(key.bucket_type(), Some(key.bucket())))
            h2 { "Key " (text::name(key.key())) }
            @if let Some(visible) = visible_twin(handle, key) {
                p.warning { "This key is hidden from Redis clients. For this name, they use " (data::key_link(&visible)) "." }
            }
            (versions)
        }
        (replicas)
    }
}

/// Returns the key that Redis clients use for the name of `key`, if that is another one.
fn visible_twin(handle: &Handle, key: &Key) -> Option<Key> {
    let patterns = handle.shared.strict_keys().filter(|patterns| patterns.is_hidden(key))?;
    let bucket_type = patterns.bucket_type(StrictKeys::database(key.bucket())?, key.key());
    Key::new(bucket_type, key.bucket(), key.key()).ok()
}

fn stored_bytes(found: &GetResult) -> usize {
    found.object.size()
}

fn versions(handle: &Handle, key: &Key, object: &VisibleObject, window: &Window) -> Markup {
    let count = object.contents().count();
    let values = object.siblings().filter_map(|sibling| Some((sibling, sibling.content?)));
    let limit = MAX_VALUE_BYTES / count.clamp(1, MAX_SIBLINGS);
    // The merged versions of a CRDT key remain as placeholders without a timestamp.
    let has_delete =
        object.siblings().any(|other| other.is_tombstone() && other.timestamp != Timestamp::default());
    html! {
        @if object.siblings().next().is_none() {
            p { "This key does not exist." }
        } @else if count == 0 {
            p { "This key was deleted or has expired." }
        } @else if has_delete {
            p { "Another version of this key was deleted concurrently, or has expired." }
        }
        @if count > 1 {
            p.warning {
                "This key has " (count) " siblings: values that were written concurrently."
                @if count > MAX_SIBLINGS { " The first " (MAX_SIBLINGS) " are shown." }
            }
        }
        @for (at, (sibling, content)) in values.take(MAX_SIBLINGS).enumerate() {
            @let view = content.view();
            @if count > 1 { h3 { "Sibling " (at + 1) } }
            (facts(handle, key, sibling, &view))
            @match &view {
                ValueView::String(content) => (text::value(content.as_body(), limit)),
                ValueView::Hash(hash) => (elements::hash(key, hash, window)),
                ValueView::Set(set) => (elements::set(key, set, window)),
                ValueView::SortedSet(set) => (elements::sorted_set(key, set, window)),
            }
            @let download = Download { key: key.clone(), tag: (count > 1).then(|| version_etag(sibling.dot)) };
            p { a href=(download.href()) download { "Download the value" } }
        }
    }
}

fn facts(handle: &Handle, key: &Key, sibling: VisibleSibling<'_>, view: &ValueView) -> Markup {
    let count = |elements: usize| group_digits(elements as u64);
    let (kind, size) = match view {
        ValueView::String(content) => {
            (string_kind(key, content), format_bytes(content.as_body().len() as u64))
        }
        ValueView::Hash(hash) => ("hash".to_owned(), format!("{} fields", count(hash.len()))),
        ValueView::Set(set) => ("set".to_owned(), format!("{} members", count(set.len()))),
        ValueView::SortedSet(set) => ("sorted set".to_owned(), format!("{} members", count(set.len()))),
    };
    let time = |millis: u64| page::time(handle, Duration::from_millis(millis));
    html! {
        dl.facts {
            dt { "type" } dd { (kind) }
            dt { "size" } dd { (size) }
            dt { "written" } dd { (time(sibling.timestamp.millis())) }
            dt { "expires" } dd { @if let Some(at) = sibling.expires_at_ms { (time(at)) } @else { "never" } }
            @if let Some(token) = sibling.token { dt { "fencing token" } dd { (token.to_string()) } }
            @if let ValueView::String(content) = view {
                @for (name, value) in content.headers().take(MAX_HEADERS) {
                    dt { (text::clipped(name)) } dd { (text::clipped(value)) }
                }
            }
        }
    }
}

/// Describes a value that is not a collection. In Redis, counters and HyperLogLogs are strings.
fn string_kind(key: &Key, content: &Content) -> String {
    let body = content.as_body();
    if !key.is_crdt() {
        "bytes".to_owned()
    } else if gramme_object::parse_integer(body).is_some() {
        "counter".to_owned()
    } else if let Ok(sketch) = HyperLogLog::decode(body) {
        format!("HyperLogLog of about {} distinct elements", sketch.count())
    } else {
        "string".to_owned()
    }
}

fn replicas(explained: &ExplainResponse, names: &NodeNames) -> Markup {
    let rows = html! {
        @for replica in &explained.preference_list { tr {
            th scope="row" { (names.replace_ids(&replica.node)) }
            td { (describe_role(explained, replica)) }
            td { (page::node_state(replica.state)) }
            td.text { (describe_replica(replica, names)) }
        } }
    };
    html! {
        section {
            h2 { "Replicas" }
            (page::table("Replicas", &["node", "role", "state", "versions"].map(Text), &rows))
            p { (consistency_summary(explained)) " " (names.replace_ids(&gc_summary(explained))) }
        }
    }
}
