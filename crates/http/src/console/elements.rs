//! Shows one page of the fields or members of a collection, and the form that filters them by a prefix.

use bytes::Bytes;
use gramme_object::{Collection, Key, MemberRange, SortedSet};
use maud::{Markup, html};

use super::location::{Location, Window};
use super::page::Column::{Number, Text};
use super::page::{self, Column, group_digits};
use super::scan::PAGE_ITEMS;
use super::{Tab, text};

/// The elements on a page, and the number of elements that have the window's prefix.
struct Selection<T> {
    items: Vec<T>,
    total: usize,
}

impl<T> Selection<T> {
    fn from_matches(matches: impl Iterator<Item = T>, offset: usize) -> Self {
        let mut selection = Self { items: Vec::new(), total: 0 };
        for item in matches {
            if selection.total >= offset && selection.items.len() < PAGE_ITEMS {
                selection.items.push(item);
            }
            selection.total += 1;
        }
        selection
    }
}

fn select_names(collection: &Collection, Window { prefix, offset }: &Window) -> Selection<Bytes> {
    if prefix.is_empty() {
        let items = collection.names().skip(*offset).take(PAGE_ITEMS).collect();
        return Selection { items, total: collection.len() };
    }
    Selection::from_matches(collection.names().filter(|name| name.starts_with(prefix)), *offset)
}

fn cell(bytes: &[u8]) -> Markup {
    html! { td.text { (text::clipped(bytes)) } }
}

pub(super) fn hash(key: &Key, hash: &Collection, window: &Window) -> Markup {
    let row = |name: &Bytes| html! { (cell(name)) (cell(&hash.get(name).unwrap_or_default())) };
    render(key, window, "fields", &[Text("field"), Text("value")], &select_names(hash, window), row)
}

pub(super) fn set(key: &Key, set: &Collection, window: &Window) -> Markup {
    render(key, window, "members", &[Text("member")], &select_names(set, window), |name| cell(name))
}

/// Renders the members in the order of their scores or, with a prefix, of their names.
pub(super) fn sorted_set(key: &Key, set: &SortedSet, window: &Window) -> Markup {
    let Window { prefix, offset } = window;
    let selection = match prefix.is_empty() {
        true => {
            Selection { items: set.select(&MemberRange::ALL, false, *offset, PAGE_ITEMS), total: set.len() }
        }
        false => Selection::from_matches(set.members().filter(|(name, _)| name.starts_with(prefix)), *offset),
    };
    render(key, window, "members", &[Text("member"), Number("score")], &selection, |(name, score)| {
        html! { (cell(name)) td.number { (score.get()) } }
    })
}

fn render<T>(
    key: &Key,
    window: &Window,
    noun: &str,
    columns: &[Column],
    selection: &Selection<T>,
    row: impl Fn(&T) -> Markup,
) -> Markup {
    let Selection { items, total } = selection;
    let start = window.offset.min(*total);
    let end = start + items.len();
    let href = |offset: usize| {
        Location::Key { key: key.clone(), window: Window { prefix: window.prefix.clone(), offset } }.href()
    };
    let count = |number: usize| group_digits(number as u64);
    html! {
        form action=(Tab::Data.path()) {
            input type="hidden" name="type" value=(key.bucket_type());
            input type="hidden" name="bucket" value=(text::escape(key.bucket()));
            input type="hidden" name="key" value=(text::escape(key.key()));
            label { "Only " (noun) " that start with " input name="prefix" value=(text::escape(&window.prefix)) spellcheck="false"; }
            button { "Filter" }
        }
        @if items.is_empty() {
            p { "No " @if start > 0 { "further " } (noun) " were found." }
        } @else {
            p { "Showing " (count(start + 1)) " to " (count(end)) " of " (count(*total)) " " (noun) "." }
            (page::table("Elements", columns, &html! { @for item in items { tr { (row(item)) } } }))
        }
        p.pager {
            @if start > 0 {
                a href=(href(0)) { "First page" }
                a href=(href(start.saturating_sub(PAGE_ITEMS))) rel="prev" { "Previous page" }
            }
            @if end < *total { a href=(href(end)) rel="next" { "Next page" } }
        }
    }
}
