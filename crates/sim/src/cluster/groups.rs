//! Clients that write, delete and page one group while faults strike.
//!
//! A page covers the keys from where the last one ended to where it says that the next begins. Of these it must show, in order and
//! with its value, each that exists, and none that does not. So over all pages a key that exists throughout comes exactly once.

use gramme_api::{ClientPut, ClientRequest, Items, Response};
use gramme_object::{Content, GROUPED_TYPE, Key};
use gramme_quorum::{Blame, GetOptions, PutOptions};
use gramme_wire::client::Page;
use gramme_wire::peer::Span;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::Cluster;
use super::pending::{Change, Reader};
use crate::clients::TIMEOUT;
use crate::fault::Fault;
use crate::history::Broken;

fn key_of(name: impl std::fmt::Display) -> Key {
    Key::new(GROUPED_TYPE, "orders", format!("ann/{name}")).unwrap_or_else(|_| unreachable!("a valid key"))
}

impl Cluster {
    /// Writes and pages with some client operations. Large groups take long, so they are rare.
    pub(super) fn page_now_and_then(&mut self) {
        let rng = &mut self.random.groups;
        if self.group.size == 0 {
            self.group.size = match rng.random_range(0..200) {
                0 => 3_000,
                1..8 => 400,
                _ => 20,
            };
        }
        let is_write = rng.random_range(0..self.settings.operations) < 2 * self.group.size;
        if is_write || rng.random_range(0..64) == 0 {
            self.note_writes();
            if is_write {
                self.write_in_group()
            } else {
                self.page_on(false)
            };
        }
    }

    fn write_in_group(&mut self) -> Option<()> {
        let (there, rng) = (self.there(), &mut self.random.groups);
        let key = key_of(rng.random_range(0..self.group.size));
        let (node, changes) = (*there.choose(rng)?, self.group.keys.entry(key.clone()).or_default());
        let (put, which) = match changes {
            [Change::None, _] => (ClientPut::new(key.clone(), Some(Content::from_body(key.key()))), 0),
            [Change::Done { context, .. }, Change::None] if rng.random() => {
                (ClientPut { context: Some(context.clone()), ..ClientPut::new(key.clone(), None) }, 1)
            }
            _ => return None,
        };
        changes[which] = Change::Maybe;
        let options = PutOptions { timeout: TIMEOUT, ..PutOptions::default() };
        let ticket = self.ask_directly(node, ClientRequest::Put(Box::new(ClientPut { options, ..put })));
        self.group.writes.insert(ticket, (key, which));
        Some(())
    }

    fn note_writes(&mut self) {
        let over: Vec<_> =
            self.group.writes.extract_if(.., |ticket, _| !self.tickets.contains_key(ticket)).collect();
        for (ticket, (key, which)) in over {
            self.group.keys.entry(key).or_default()[which] = match self.answers.remove(&ticket) {
                Some(Response::Put(Ok(stored))) if self.is_safe(stored.receipt) => Change::Done {
                    at: self.now,
                    is_strict: stored.receipt.fallbacks == 0,
                    context: stored.context,
                },
                Some(Response::Put(Err(error))) if error.blame() != Blame::Unsure => Change::None,
                _ => Change::Maybe,
            };
        }
    }

    /// Judges the last page, and asks for the next. Returns `None` if that is the first of another reader.
    fn page_on(&mut self, is_healed: bool) -> Option<()> {
        if self.group.reader.as_ref().is_some_and(|reader| self.tickets.contains_key(&reader.ticket)) {
            return Some(());
        }
        let next = self.group.reader.take().and_then(|mut reader| {
            if let Some(Response::Page(Ok(page))) = self.answers.remove(&reader.ticket) {
                if let Some(what) = self.why_wrong_page(&reader, &page, is_healed) {
                    self.broken(Broken::Misbehaved(format!("{reader:?}: {what}")));
                }
                reader.asked.span.after = Some(page.next?);
            }
            Some(reader.asked)
        });
        let (there, goes_on, rng) = (self.there(), next.is_some(), &mut self.random.groups);
        let asked = next.unwrap_or_else(|| {
            let limit = rng.random_range(self.group.size / 16..=self.group.size / 3) as u32;
            let options =
                GetOptions { timeout: TIMEOUT, sloppy: Some(rng.random()), ..GetOptions::default() };
            let prefix = key_of(if is_healed || rng.random() { "" } else { "1" });
            Page { prefix, span: Span { after: None, is_reversed: rng.random(), limit }, options }
        });
        let node = *there.choose(rng)?;
        let ticket = self.ask_directly(node, ClientRequest::Page(Box::new(asked.clone())));
        self.group.reader = Some(Reader { ticket, sent: self.now, asked });
        goes_on.then_some(())
    }

    fn why_wrong_page(
        &self,
        Reader { sent, asked, .. }: &Reader,
        page: &Items,
        is_healed: bool,
    ) -> Option<String> {
        let Page { prefix, span, options } = asked;
        // A page ends early after twenty rounds, and this disk may return one row in each.
        let is_early = |next: &Key| {
            let is_after = |key: &Key| span.after.as_ref().is_none_or(|after| span.order(after, key).is_lt());
            self.group.keys.keys().filter(|key| is_after(key) && span.order(key, next).is_le()).count() < 20
        };
        if page.items.len() > span.limit as usize
            || page.items.len() < span.limit as usize && page.next.as_ref().is_some_and(is_early)
        {
            return Some(format!("the page has {} keys", page.items.len()));
        }
        // Strict quorums meet, unless data is lost.
        let meets = options.sloppy == Some(false) && !self.settings.faults.iter().any(Fault::is_destructive);
        let is_known = |change: &Change| matches!(change, Change::Done { at, is_strict, .. } if is_healed || meets && *is_strict && at <= sent);
        let is_covered = |key: &Key| {
            key.key().starts_with(prefix.key())
                && span.after.as_ref().is_none_or(|after| span.order(key, after).is_gt())
                && page.next.as_ref().is_none_or(|next| span.order(key, next).is_le())
        };
        let mut covered: Vec<_> = self.group.keys.iter().filter(|(key, _)| is_covered(key)).collect();
        covered.sort_by(|one, other| span.order(one.0, other.0));
        let mut items = page.items.iter().peekable();
        for (key, [put, delete]) in covered {
            let item = items.next_if(|(shown, _)| shown == key);
            let is_right = item.map_or(!is_known(put) || *delete != Change::None, |(_, found)| {
                let values = found.object.versions().values().flat_map(|sibling| &sibling.content);
                values.map(Content::as_body).eq([key.key()]) && *put != Change::None && !is_known(delete)
            });
            if !is_right {
                return Some(format!("{key} is {item:?} after {put:?} and {delete:?}"));
            }
        }
        items.next().map(|(key, _)| format!("{key} is out of order"))
    }

    /// Pages through the whole group.
    pub(super) fn demand_group(&mut self) {
        if self.group.size == 0 {
            return;
        }
        self.note_writes();
        self.group.reader = None;
        self.page_on(true);
        let is_through = (0..64).any(|_| {
            self.turn_until(self.now + 100_000);
            self.page_on(true).is_none()
        });
        if !is_through {
            self.broken(Broken::NoProgress(format!("{:?} does not end", self.group.reader)));
        }
    }

    /// Finds owners of the group that have different keys.
    pub(super) fn unequal_group(&self) -> Option<String> {
        let partition = self.layout.partition_of(crate::settings::keyspace().hash(key_of("").placed_by()));
        let keys = |owner| {
            self.nodes[super::node_of(owner)].disk.objects().keys().filter(|key| key.group().is_some())
        };
        let owners: Vec<_> = self.layout.owners(partition).collect();
        let pair = owners.windows(2).find(|pair| keys(pair[0]).ne(keys(pair[1])))?;
        Some(format!("{pair:?} have different keys of the group"))
    }
}
