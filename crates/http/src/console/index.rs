//! The secondary indexes of a bucket on the data page, and the query of one of them.

use bytes::Bytes;
use gramme_admin::index::{BuildState, DefinitionBody, IndexInfo};
use gramme_api::{ClusterStatus, IndexResult};
use gramme_index::{Condition, FieldValue, IndexName, Query};
use gramme_quorum::GetError;
use gramme_runtime::driver::Handle;
use gramme_runtime::requests;
use maud::{Markup, html};
use tokio::time::Instant;

use super::location::{IndexSearch, Location};
use super::page::Column::{Number, Text};
use super::scan::PAGE_TIME;
use super::{Tab, data, page, text};
use crate::error::HttpError;
use crate::indexes::{decode_cursor, describe, encode_cursor};

/// Renders the indexes of a bucket, or nothing if it has none.
pub(super) fn list(reports: &ClusterStatus, bucket_type: &str, bucket: &[u8]) -> Markup {
    let is_listed = |name: &IndexName| name.bucket_type == bucket_type && name.bucket == bucket;
    let listed = reports.indexes.iter().filter(|status| is_listed(&status.index.name));
    let rows: Vec<Markup> =
        listed.map(|status| row(&status.index.name, &describe(status, reports))).collect();
    html! { @if !rows.is_empty() { section { h2 { "Indexes" } (table(&rows)) } } }
}

fn table(rows: &[Markup]) -> Markup {
    let columns =
        [Text("name"), Text("fields"), Text("state"), Number("nodes ready"), Number("skipped keys")];
    page::table("Indexes", &columns, &html! { @for row in rows { (row) } })
}

fn row(name: &IndexName, info: &IndexInfo) -> Markup {
    let DefinitionBody { fields, prefix, per_group } = &info.definition;
    let fields: Vec<String> = fields.iter().map(ToString::to_string).collect();
    let ready = info.nodes.iter().filter(|node| node.state == BuildState::Ready).count();
    let href = Location::Index(IndexSearch::new(name.clone())).href();
    html! {
        tr {
            th scope="row" { a href=(href) { (info.name) } }
            td.text {
                (text::name(fields.join(", ").as_bytes()))
                @if *per_group { small { " per group" } }
                @if !prefix.is_empty() { small { " of keys that start with " (text::name(prefix.as_bytes())) } }
            }
            td { (info.state.to_string()) }
            td.number { (ready) "/" (info.nodes.len()) }
            td.number { (page::group_digits(info.skipped)) }
        }
    }
}

/// Renders an index with its query form and one page of items. The form remains if the query fails.
pub(super) async fn render(
    handle: &Handle,
    reports: &ClusterStatus,
    search: &IndexSearch,
) -> Result<Markup, HttpError> {
    let name = &search.index;
    let status = reports.indexes.iter().find(|status| status.index.name == *name);
    let info = describe(status.ok_or_else(|| GetError::UnknownIndex(name.name.clone()))?, reports);
    let results = if info.definition.per_group && search.group.is_empty() {
        html! { p { "Enter a key group to query this index." } }
    } else {
        match read(handle, search).await {
            Ok(found) => items(search, &found),
            Err(error) => {
                // The message can contain the name of a field.
                let message = text::escape(error.message().as_bytes());
                html! { p.warning { "The query failed: " (page::with_commands(&message)) } }
            }
        }
    };
    Ok(html! {
        section {
            (data::breadcrumbs(&name.bucket_type, Some(&name.bucket[..])))
            h2 { "Index " (name.name) }
            (table(&[row(name, &info)]))
            (form(search, &info.definition))
            (results)
        }
    })
}

fn form(search: &IndexSearch, definition: &DefinitionBody) -> Markup {
    let input = |name: &str, value: &[u8]| {
        html! { input id=(name) name=(name) value=(text::escape(value)) spellcheck="false"; }
    };
    let equalities = [("eq", &search.eq), ("eq2", &search.eq2)];
    html! {
        form.query action=(Tab::Data.path()) {
            input type="hidden" name="type" value=(search.index.bucket_type);
            input type="hidden" name="bucket" value=(text::escape(&search.index.bucket));
            input type="hidden" name="index" value=(search.index.name);
            @if definition.per_group { label for="group" { "Key group" } (input("group", &search.group)) }
            @for (field, (name, value)) in definition.fields.iter().zip(equalities) {
                label for=(name) { (text::name(field.name.as_bytes())) " equals" } (input(name, value))
            }
            label for="gte" { "From" } (input("gte", &search.gte))
            label for="lte" { "To" } (input("lte", &search.lte))
            label for="starts_with" { "Starts with" } (input("starts_with", &search.starts_with))
            label for="reverse" { "Descending" }
            input #reverse type="checkbox" name="reverse" value="true" checked[search.is_reversed];
            button { "Query" }
        }
        p.hint { "From, To and Starts with apply to the first field that you leave empty. The range includes both ends." }
    }
}

/// Converts the form's values to a query. An empty input sets no condition.
fn to_query(search: &IndexSearch) -> Result<Query, HttpError> {
    if search.eq.is_empty() && !search.eq2.is_empty() {
        let reason = "a value for the second field requires one for the first field";
        return Err(GetError::InvalidQuery(reason.to_owned()).into());
    }
    let given = |value: &[u8]| (!value.is_empty()).then(|| Bytes::copy_from_slice(value));
    let conditions = [
        given(&search.eq).map(Condition::Equal),
        given(&search.eq2).map(Condition::Equal),
        given(&search.gte).map(Condition::AtLeast),
        given(&search.lte).map(Condition::AtMost),
        given(&search.starts_with).map(Condition::StartsWith),
    ];
    Ok(Query {
        conditions: conditions.into_iter().flatten().collect(),
        group: given(&search.group),
        is_reversed: search.is_reversed,
        after: given(&search.after).as_deref().map(decode_cursor).transpose()?,
        ..Query::new(search.index.clone())
    })
}

/// Reads the next page that has items. It returns an empty page at the end of the index, or after [`PAGE_TIME`].
async fn read(handle: &Handle, search: &IndexSearch) -> Result<IndexResult, HttpError> {
    let mut query = to_query(search)?;
    let deadline = Instant::now() + PAGE_TIME;
    loop {
        let found = requests::index_page(handle, query.clone()).await?;
        if !found.items.is_empty() || found.next.is_none() || Instant::now() >= deadline {
            return Ok(found);
        }
        query.after = found.next;
    }
}

fn items(search: &IndexSearch, found: &IndexResult) -> Markup {
    let field = |value: FieldValue| match value {
        FieldValue::String(bytes) => text::name(&bytes),
        other => html! { (other.to_string()) },
    };
    let rows = html! {
        @for item in &found.items { tr {
            td.text { @for (at, value) in item.term.values().enumerate() { @if at > 0 { ", " } (field(value)) } }
            td.text { a href=(Location::key(&item.key).href()) { (text::name(item.key.key())) } }
        } }
    };
    let page_after =
        |after: String| Location::Index(IndexSearch { after: after.into_bytes(), ..search.clone() });
    let first = (!search.after.is_empty()).then(|| page_after(String::new()));
    let next = found.next.as_deref().map(encode_cursor).map(page_after);
    html! {
        @if !found.items.is_empty() {
            (page::table("Items", &["term", "key"].map(Text), &rows))
        } @else if next.is_some() {
            p { "No match yet. The next page continues the search." }
        } @else {
            p { "No " @if first.is_some() { "further " } "keys were found." }
        }
        (data::pager(first, next))
    }
}
