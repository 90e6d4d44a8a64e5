//! A replica's rows for a page of a group. A fallback answers from its hints.

use gramme_api::{HashedKey, Namespace};
use gramme_object::{StoredObject, limits};
use gramme_step::{LoadFailed, RangeReadScan, ReplyTo, ScanPage, ScanRange, ScanWaiter};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{KeyRange, RangeRows, ReadReply, ReadReplyExtras, ReplicaStatus, RequestHeader};

use super::compare::MAX_REPLY_BYTES;
use crate::shard_context::{ShardContext, reply_header, status_if_eligible};

impl ShardContext<'_> {
    pub(super) fn on_range_read(
        &mut self,
        reply_to: ReplyTo,
        header: RequestHeader,
        prefix: HashedKey,
        key_range: KeyRange,
    ) {
        let namespaces = match self.store.owns(prefix.partition) {
            true => vec![Namespace::Data],
            false => self.store.hint_backlogs().keys().copied().map(Namespace::Hints).collect(),
        };
        let key_range = KeyRange { limit: key_range.limit.min(limits::MAX_PAGE_KEYS + 1), ..key_range };
        let scan =
            RangeReadScan { reply_to, header, prefix, key_range, namespaces, rows: RangeRows::default() };
        self.on_range_read_page(Box::new(scan), Ok(ScanPage { rows: Vec::new(), next: None }));
    }

    /// Takes the rows of one space, and reads the next space or answers.
    pub fn on_range_read_page(&mut self, mut scan: Box<RangeReadScan>, result: Result<ScanPage, LoadFailed>) {
        // The partition may have been given up meanwhile.
        let page = match self
            .admit_partition(&scan.header)
            .and(result.map_err(|LoadFailed| ReplicaStatus::DiskError))
        {
            Ok(page) => page,
            Err(status) => return self.respond_range(*scan, status),
        };
        let (mut through, mut bytes) = (page.next.map(|hashed_key| hashed_key.key), 0);
        for (hashed_key, stored) in page.rows {
            if bytes >= MAX_REPLY_BYTES {
                through = scan.rows.rows.last().map(|(key, _)| key.clone());
                break;
            }
            bytes += stored.len();
            // The coordinator asks for these with a get, which waits for the disk, and fetches large values once.
            let is_inline = stored.len() < MAX_REPLY_BYTES && !self.store.is_staged(self.cx, &hashed_key);
            scan.rows.rows.push((hashed_key.key, if is_inline { stored } else { Default::default() }));
        }
        let ends = through.into_iter().chain(scan.rows.through.take());
        scan.rows.through = ends.min_by(|one, other| scan.key_range.order(one, other));
        let Some(namespace) = scan.namespaces.pop() else {
            let status = status_if_eligible(self.store, scan.prefix.partition, ReplicaStatus::DoneSynced);
            return self.respond_range(*scan, status);
        };
        let prefix = HashedKey { namespace, ..scan.prefix.clone() };
        let after = scan.key_range.after.clone().map(|key| HashedKey { key, ..prefix.clone() });
        let rows = ScanRange::Group { prefix: Box::new(prefix), is_reversed: scan.key_range.is_reversed };
        self.store.scan(self.cx, rows, after, ScanWaiter::RangeRead(scan));
    }

    fn respond_range(&mut self, scan: RangeReadScan, status: ReplicaStatus) {
        let header = reply_header(self.cluster, self.store, scan.prefix.partition, status);
        let extras = Some(Box::new(ReadReplyExtras { range_rows: scan.rows, ..ReadReplyExtras::default() }));
        self.cx.respond(
            scan.reply_to,
            PeerMessage::ReadReply(ReadReply { header, object: StoredObject::default(), extras }),
        );
    }
}
