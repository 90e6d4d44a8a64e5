//! Finds a key from the text that the user has entered.
//!
//! The text is ambiguous: `api/users` is the key `users` in a bucket of any type, or a key of Redis database 0. All
//! readings are therefore tried. The search asks the replicas instead of reading the keys, which works without a quorum
//! and also finds deleted keys. These are shown only if no reading has a value.

use futures_util::future::{join_all, try_join_all};
use gramme_admin::explain::ReplicaVersions;
use gramme_admin::names::NodeNames;
use gramme_admin::status::StatusResponse;
use gramme_api::{ClientGet, GetResult, REDIS_DATABASES, StrictKeys};
use gramme_object::{Key, REDIS_TYPE, STRICT_TYPE};
use gramme_quorum::GetOptions;
use gramme_runtime::driver::Handle;
use gramme_runtime::requests;
use hyper::http::request::Parts;
use maud::{Markup, html};

use super::location::{BUCKET_TYPES, Location, Window};
use super::page::Column::Text;
use super::text::unescape;
use super::{data, key, page, text};
use crate::admin::may_read;
use crate::context::RequestContext;
use crate::error::HttpError;
use crate::path::{self, ObjectName, Resource};
use crate::{auth, explain, memory};

/// What the replicas know about a key.
enum Presence {
    Found,
    /// The key has versions, but all are deleted or have expired.
    Deleted,
    Absent,
    /// The replicas that responded have no version, but the owners with these IDs did not respond.
    Unknown(Vec<String>),
}

struct Probe {
    key: Key,
    presence: Presence,
}

pub(super) async fn render(
    context: &RequestContext,
    handle: &Handle,
    parts: &Parts,
    input: &[u8],
    status: &StatusResponse,
) -> Result<Markup, HttpError> {
    let (readable, forbidden): (Vec<Key>, Vec<Key>) =
        readings(input)?.into_iter().partition(|key| may_read(handle, key.bucket()));
    if let Some(key) = readable.first().or(forbidden.first()) {
        auth::check_read(context, parts, key.bucket()).await?;
    }
    // Each request can wait for a node that has just failed, so they run concurrently.
    let probes: Vec<_> = readable.into_iter().map(|key| probe(handle, key)).collect();
    let (mut found, missing): (Vec<Probe>, Vec<Probe>) =
        try_join_all(probes).await?.into_iter().partition(|probe| matches!(probe.presence, Presence::Found));
    let is_live = |probe: &Probe| matches!(probe.presence, Presence::Found);
    if found.len() > 1 {
        let reads: Vec<_> = found.into_iter().map(|probe| check_deletion(handle, probe)).collect();
        found = join_all(reads).await;
    }
    let has_live = found.iter().any(is_live);
    found.retain(|probe| is_live(probe) || !has_live);
    if let [only] = &found[..] {
        return Ok(key::render(handle, &only.key, Window::default(), status).await);
    }
    let summary = if has_live {
        "Several keys have this name."
    } else if !found.is_empty() {
        "The keys with this name were deleted or have expired."
    } else if missing.iter().any(|probe| matches!(probe.presence, Presence::Unknown(_))) {
        "The key may exist: it was not found, but not all of its owners responded."
    } else {
        "No replica has this key."
    };
    Ok(html! {
        section {
            h2 { "Search for " (text::name(&unescape(input))) }
            p { (summary) }
            (table(if found.is_empty() { &missing } else { &found }, &NodeNames::from_status(status)))
            @if let Some(key) = forbidden.first() {
                p.hint { "The bucket " (text::name(key.bucket())) " was not searched, because you may not read it." }
            }
        }
    })
}

/// Returns the keys that `input` can stand for. Fails if there are none.
fn readings(input: &[u8]) -> Result<Vec<Key>, HttpError> {
    let mut keys = Vec::new();
    let as_path = std::str::from_utf8(input).ok().and_then(|input| path::parse(input).ok());
    if let Some(Resource::Object(ObjectName { bucket, key })) = as_path {
        keys.push(Key::new(&bucket.bucket_type, &bucket.bucket, &key));
        if bucket.bucket_type == REDIS_TYPE && StrictKeys::database(&bucket.bucket).is_some() {
            keys.push(Key::new(STRICT_TYPE, &bucket.bucket, &key));
        }
    } else {
        for (bucket_type, _) in BUCKET_TYPES {
            let rest = input.strip_prefix(format!("/types/{bucket_type}/").as_bytes()).unwrap_or(input);
            // Splitting comes before unescaping, so that `\x2f` is a slash in the bucket's name.
            if let Some(at) = rest.iter().position(|byte| *byte == b'/') {
                keys.push(Key::new(bucket_type, unescape(&rest[..at]), unescape(&rest[at + 1..])));
            }
        }
    }
    let in_database = |bucket_type: &str| Key::new(bucket_type, REDIS_DATABASES[0], unescape(input));
    keys.extend([REDIS_TYPE, STRICT_TYPE].map(in_database));
    let keys: Vec<Key> = keys.into_iter().flatten().collect();
    if keys.is_empty() {
        in_database(REDIS_TYPE)?;
    }
    Ok(keys)
}

async fn probe(handle: &Handle, key: Key) -> Result<Probe, HttpError> {
    let replicas = explain::explain(handle, key.clone()).await?.preference_list;
    let has_version =
        |replica: &ReplicaVersions| replica.versions.as_ref().is_some_and(|all| !all.is_empty());
    let silent: Vec<String> = replicas
        .iter()
        .filter(|replica| replica.replica_index.is_some() && replica.versions.is_none())
        .map(|replica| replica.node.clone())
        .collect();
    let presence = if replicas.iter().any(has_version) {
        Presence::Found
    } else if silent.is_empty() {
        Presence::Absent
    } else {
        Presence::Unknown(silent)
    };
    Ok(Probe { key, presence })
}

/// Reads a key that was found, because only the merged versions show whether it has a value.
async fn check_deletion(handle: &Handle, probe: Probe) -> Probe {
    let read = || requests::read(handle, ClientGet::new(probe.key.clone(), GetOptions::default()));
    let result = memory::read_reserved(handle, read, |found: &GetResult| found.object.size()).await;
    let is_deleted = result.is_ok_and(|(found, _)| !found.object.has_value());
    if is_deleted { Probe { presence: Presence::Deleted, ..probe } } else { probe }
}

fn table(probes: &[Probe], names: &NodeNames) -> Markup {
    let rows = html! {
        @for Probe { key, presence } in probes { tr {
            td { (key.bucket_type()) }
            td.text { (data::key_link(key)) }
            @match presence {
                Presence::Found => { td { "found" } }
                Presence::Deleted => { td { "deleted or expired" } }
                Presence::Absent => { td { "not found" } }
                Presence::Unknown(owners) => { td.warning { "no response from " (names.replace_ids(&owners.join(", "))) } }
            }
            td { a href=(Location::keys(key.bucket_type(), key.bucket(), key.key()).href()) { "Search as a prefix" } }
        } }
    };
    page::table("Searched keys", &["type", "bucket/key", "result", "similar keys"].map(Text), &rows)
}
