//! A replica's rows for a page of a group. A fallback answers from its hints.

use gramme_api::{Place, Space};
use gramme_object::{StoredObject, limits};
use gramme_step::{Caller, LoadFailed, Page, Rows, Scanner, SpanScan};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ReadReply, RequestHeader, Slice, Span, Status, Told};

use super::compare::ANSWER;
use crate::shard_context::{Local, counted, reply_header};

impl Local<'_> {
    pub(super) fn on_span(&mut self, caller: Caller, header: RequestHeader, prefix: Place, span: Span) {
        let spaces = match self.shard.owns(prefix.partition) {
            true => vec![Space::Data],
            false => self.shard.backlogs().keys().copied().map(Space::Hints).collect(),
        };
        let span = Span { limit: span.limit.min(limits::PAGE + 1), ..span };
        let scan = SpanScan { caller, header, prefix, span, spaces, found: Slice::default() };
        self.on_span_page(Box::new(scan), Ok(Page { rows: Vec::new(), next: None }));
    }

    /// Takes the rows of one space, and reads the next space or answers.
    pub fn on_span_page(&mut self, mut scan: Box<SpanScan>, result: Result<Page, LoadFailed>) {
        // The partition may have been given up meanwhile.
        let page =
            match self.admit_partition(&scan.header).and(result.map_err(|LoadFailed| Status::DiskError)) {
                Ok(page) => page,
                Err(status) => return self.answer_span(*scan, status),
            };
        let (mut through, mut bytes) = (page.next.map(|place| place.key), 0);
        for (place, stored) in page.rows {
            if bytes >= ANSWER {
                through = scan.found.rows.last().map(|(key, _)| key.clone());
                break;
            }
            bytes += stored.len();
            // The coordinator asks for these with a get, which waits for the disk, and fetches large values once.
            let is_shown = stored.len() < ANSWER && !self.shard.is_staged(self.cx, &place);
            scan.found.rows.push((place.key, if is_shown { stored } else { Default::default() }));
        }
        let ends = through.into_iter().chain(scan.found.through.take());
        scan.found.through = ends.min_by(|one, other| scan.span.order(one, other));
        let Some(space) = scan.spaces.pop() else {
            let status = counted(self.shard, scan.prefix.partition, Status::DoneSynced);
            return self.answer_span(*scan, status);
        };
        let prefix = Place { space, ..scan.prefix.clone() };
        let after = scan.span.after.clone().map(|key| Place { key, ..prefix.clone() });
        let rows = Rows::Group { prefix: Box::new(prefix), is_reversed: scan.span.is_reversed };
        self.shard.scan(self.cx, rows, after, Scanner::Span(scan));
    }

    fn answer_span(&mut self, scan: SpanScan, status: Status) {
        let header = reply_header(self.node, self.shard, scan.prefix.partition, status);
        let told = Some(Box::new(Told { slice: scan.found, ..Told::default() }));
        self.cx.answer(
            scan.caller,
            PeerMessage::ReadReply(ReadReply { header, object: StoredObject::default(), told }),
        );
    }
}
