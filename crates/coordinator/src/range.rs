//! Pages of a group: keys that stand next to each other at the same owners, with their values (`docs/groups.md`).
//!
//! One owner's rows may lack acknowledged writes, and a get for each key would cost fifty times as much. So a page is one get that
//! asks for rows in place of a key: R, fallbacks and changes of owners count as for any other. Where the replicas agree, that is the
//! answer. Other keys are read by gets of their own, which merge, ask what became of a version, and repair.

use std::collections::VecDeque;

use bytes::Bytes;
use gramme_api::{Found, Items, Response};
use gramme_base::planted;
use gramme_object::{Key, Object, limits};
use gramme_quorum::{GetError, GetOptions};
use gramme_shard::Local;
use gramme_step::{RequestId, Ticket};
use gramme_wire::client::Page;
use gramme_wire::peer::{Slice, Span};

use crate::pending::{Coordinator, GetAsker, Paging, Row, Sliced};

/// A page ends early after so many bytes, or so many rounds through deleted keys.
const BYTES: usize = 1 << 20;
const ROUNDS: u32 = 20;
/// The most gets of one page at the same time.
const GETS: usize = 16;

pub(crate) enum PageEvent {
    /// R replicas have sent their rows, so many owners among them.
    Rows(Vec<Sliced>, u8),
    /// A key was read on which they differed.
    Item(Key, Found),
}

impl Coordinator {
    pub fn start_page(&mut self, local: &mut Local<'_>, ticket: Ticket, mut asked: Page) {
        let is_elsewhere =
            asked.span.after.as_ref().is_some_and(|after| after.placed_by() != asked.prefix.placed_by());
        if asked.prefix.group().is_none() || is_elsewhere || !(1..=limits::PAGE).contains(&asked.span.limit) {
            return local.cx.reply(ticket, Response::Page(Err(GetError::Page)));
        }
        local.cx.stats.pages_coordinated += 1;
        // A context is of one key.
        asked.options.session.clear();
        let (id, deadline, prefix) =
            (local.cx.next_request(), local.cx.after(asked.options.timeout), asked.prefix.clone());
        let (items, rows, memory) = (Vec::new(), VecDeque::new(), self.memory.take(0));
        self.pages.insert(
            id,
            Paging { ticket, asked, items, bytes: 0, rounds: 0, rows, through: None, deadline, memory },
        );
        self.read_for_page(local, GetAsker::Span(id), prefix);
    }

    /// The life of a page, from top to bottom. Called with the outcome of each of its gets.
    pub(crate) fn on_page_event(
        &mut self,
        local: &mut Local<'_>,
        id: RequestId,
        event: Result<PageEvent, GetError>,
    ) {
        // An earlier key may have filled the page.
        let Some(page) = self.pages.get_mut(&id) else { return };
        if let Err(error) = event.and_then(|event| page.take(local, event)) {
            return self.end_page(local, id, Err(error));
        }
        while let Some((key, Row::Known(found))) =
            page.rows.pop_front_if(|(_, row)| matches!(row, Row::Known(_)))
        {
            if !found.object.has_value() {
                continue;
            }
            if page.items.len() == page.asked.span.limit as usize || page.bytes >= BYTES {
                let last = page.items.last().map(|(key, _)| key.clone());
                return self.end_page(local, id, Ok(last));
            }
            page.bytes += bytes(&found);
            page.items.push((key, found));
        }
        if !page.rows.is_empty() {
            return page
                .unsettled()
                .into_iter()
                .for_each(|key| self.read_for_page(local, GetAsker::Item(id), key));
        }
        let (through, prefix) = (page.through.take(), page.asked.prefix.clone());
        page.rounds += 1;
        if through.is_none() || page.rounds == ROUNDS {
            return self.end_page(local, id, Ok(through));
        }
        (page.asked.span.after, page.memory) = (through, self.memory.take(page.bytes));
        self.read_for_page(local, GetAsker::Span(id), prefix);
    }

    /// The rows that a get must ask for. One more than the page lacks shows whether it is the last. Each round asks for twice as
    /// many, to get through deleted keys.
    pub(crate) fn span_for(&self, asker: GetAsker) -> Option<Span> {
        let GetAsker::Span(id) = asker else { return None };
        let Paging { asked, items, bytes, rounds, .. } = self.pages.get(&id)?;
        let lacking = if *bytes < BYTES { asked.span.limit - items.len() as u32 } else { 0 };
        Some(Span { limit: (lacking + 1) << rounds, ..asked.span.clone() })
    }

    fn read_for_page(&mut self, local: &mut Local<'_>, asker: GetAsker, key: Key) {
        if let GetAsker::Span(id) | GetAsker::Item(id) = asker
            && let Some(page) = self.pages.get(&id)
        {
            let timeout = (page.deadline.since(local.cx.now.monotonic) / 1_000) as u32;
            self.start_get(local, asker, key, &GetOptions { timeout, ..page.asked.options.clone() });
        }
    }

    fn end_page(&mut self, local: &mut Local<'_>, id: RequestId, next: Result<Option<Key>, GetError>) {
        if let Some(Paging { ticket, items, .. }) = self.pages.remove(&id) {
            local.cx.reply(ticket, Response::Page(next.map(|next| Items { items, next })));
        }
    }
}

impl Paging {
    fn take(&mut self, local: &Local<'_>, event: PageEvent) -> Result<(), GetError> {
        let more = match &event {
            PageEvent::Rows(slices, _) => slices.iter().map(|(slice, _)| size(slice)).sum(),
            PageEvent::Item(_, found) => bytes(found),
        };
        if !self.memory.grow(more, local.cx.bounds.under_way) {
            return Err(GetError::Busy);
        }
        match event {
            PageEvent::Rows(slices, owners) => self.compare(local, slices, owners)?,
            PageEvent::Item(key, found) => {
                if let Some((_, row)) = self.rows.iter_mut().find(|(asked, _)| *asked == key) {
                    *row = Row::Known(found);
                }
            }
        }
        Ok(())
    }

    /// Lines up the replicas' rows, as far as all have sent theirs.
    fn compare(&mut self, local: &Local<'_>, mut slices: Vec<Sliced>, owners: u8) -> Result<(), GetError> {
        slices.truncate(if planted!(PageOfOne) { 1 } else { usize::MAX });
        let (span, whole) = (&self.asked.span, slices.iter().filter(|(_, is_whole)| *is_whole).count());
        debug_assert!(owners > 0, "fallbacks cannot know which keys are missing");
        self.through = slices
            .iter()
            .filter_map(|(slice, _)| slice.through.clone())
            .min_by(|one, other| span.order(one, other));
        let copies = slices
            .iter()
            .flat_map(|(slice, is_whole)| slice.rows.iter().map(|(key, stored)| (key, stored, *is_whole)));
        let is_within = |key| self.through.as_ref().is_none_or(|through| span.order(key, through).is_le());
        let mut copies: Vec<_> = copies.filter(|(key, ..)| is_within(key)).collect();
        copies.sort_by(|one, other| span.order(one.0, other.0));
        let allow_mult =
            local.node.properties(&self.asked.prefix).is_none_or(|properties| properties.allow_mult);
        for copies in copies.chunk_by(|one, other| one.0 == other.0) {
            // If a fallback lacks a key, that says nothing.
            let (key, is_everywhere) =
                (copies[0].0, copies.iter().filter(|(.., is_whole)| *is_whole).count() == whole);
            let object = agreed(copies.iter().map(|(_, stored, _)| *stored)).filter(|_| is_everywhere);
            let found = object.map(|object| local.found(key, object, allow_mult, owners)).transpose()?;
            self.rows.push_back((key.clone(), found.map_or(Row::Unsettled, Row::Known)));
        }
        Ok(())
    }

    /// The keys that are to be read now.
    fn unsettled(&mut self) -> Vec<Key> {
        let open = self.rows.iter_mut().filter(|(_, row)| !matches!(row, Row::Known(_))).take(GETS);
        open.filter_map(|(key, row)| {
            matches!(std::mem::replace(row, Row::Asked), Row::Unsettled).then(|| key.clone())
        })
        .collect()
    }
}

/// The object, if all copies have the same versions.
fn agreed<'a>(mut copies: impl Iterator<Item = &'a Bytes>) -> Option<Object> {
    let first = copies.next()?;
    let mut object = Object::decode(first).ok()?;
    for other in copies.filter(|other| *other != first) {
        object.merge(
            &Object::decode(other)
                .ok()
                .filter(|other| other.versions().dots().eq(object.versions().dots()))?,
        );
    }
    Some(object)
}

pub(crate) fn size(slice: &Slice) -> usize {
    slice.rows.iter().map(|(key, stored)| key.as_bytes().len() + stored.len()).sum()
}

fn bytes(found: &Found) -> usize {
    found
        .object
        .versions()
        .values()
        .flat_map(|sibling| &sibling.content)
        .map(|content| content.as_bytes().len())
        .sum()
}
