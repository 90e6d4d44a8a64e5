//! Serves a coordinator's request for index rows.
//!
//! A reply counts toward the quorum of every partition that this node owns, so the node must have all of them completely. It
//! checks this before the scan, because the scan could otherwise precede the arrival of the data. It checks again afterward,
//! because a partition or the build may have been deleted during the scan.
//!
//! The scan does not wait for staged batches. A write is acknowledged only once it is written, and the scan then sees it.

use gramme_base::planted;
use gramme_index::MAX_LIMIT;
use gramme_ring::NodeId;
use gramme_ring::change::LayoutId;
use gramme_step::{IndexPage, IndexRead, IndexRow, Instant, LoadFailed, ReplyTo, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ReplicaStatus, ScanIndex, ScanIndexReply};

use super::Reader;
use crate::ShardContext;

/// The maximum number of a shard's queued and running scans of one index, beyond which it rejects further ones.
const MAX_PENDING_SCANS: usize = 128;

/// A request whose rows are being read.
#[derive(Debug)]
pub(super) struct PendingScan {
    reply_to: ReplyTo,
    layout: LayoutId,
    index: u64,
    /// The number of the build that is being read.
    build: u64,
    deadline: Instant,
}

impl ShardContext<'_> {
    /// Handles a coordinator's request for index rows.
    pub fn on_scan_index(&mut self, from: NodeId, id: RequestId, request: ScanIndex) {
        let ScanIndex { layout, index, range, is_reversed, limit, timeout_ms } = request;
        let reply_to = ReplyTo { node: from, id };
        let found = match self.answering_build(from, layout, index) {
            Err(_) if planted!(IndexCheckAfterOnly) => {
                let build = self.store.indexes.builds().find(|build| build.index.id == index);
                build.map(|build| build.number).ok_or(ReplicaStatus::IndexBuilding)
            }
            Ok(_) if self.pending_scans(index) >= MAX_PENDING_SCANS => Err(ReplicaStatus::Overloaded),
            Ok(_) if self.store.is_overloaded(self.cx) => Err(ReplicaStatus::Overloaded),
            found => found,
        };
        let build = match found {
            Ok(build) => build,
            Err(status) => return self.send_index_rows(reply_to, Err(status)),
        };
        let from = IndexRow { build, row: range.from };
        let to = IndexRow { build, row: range.to };
        let limit = limit.clamp(1, MAX_LIMIT) as usize;
        let rows = IndexRead::Range { from, to, is_reversed, limit, timeout_ms: Some(timeout_ms) };
        let scan =
            PendingScan { reply_to, layout, index, build, deadline: self.cx.deadline_after(timeout_ms) };
        self.store.indexes.read(self.cx, rows, Reader::Query(scan));
    }

    fn pending_scans(&self, index: u64) -> usize {
        let readers = self.store.indexes.readers.values();
        readers.filter(|reader| matches!(reader, Reader::Query(scan) if scan.index == index)).count()
    }

    pub(super) fn respond_index_scan(&mut self, scan: &PendingScan, result: Result<IndexPage, LoadFailed>) {
        self.cx.stats.index_scans += 1;
        self.cx.stats.index_rows_read += result.as_ref().map_or(0, |page| page.rows.len() as u64);
        let checked = match self.answering_build(scan.reply_to.node, scan.layout, scan.index) {
            _ if planted!(IndexCheckBeforeOnly) => Ok(()),
            Ok(build) if build != scan.build => Err(ReplicaStatus::IndexBuilding),
            found => found.map(drop),
        };
        let is_late = self.cx.now.monotonic >= scan.deadline;
        let failure = if is_late { ReplicaStatus::Overloaded } else { ReplicaStatus::DiskError };
        self.send_index_rows(scan.reply_to, checked.and(result.map_err(|_| failure)));
    }

    /// Returns the number of the build with which this node can answer a query under `layout`, or the reason that it cannot.
    fn answering_build(
        &self,
        coordinator: NodeId,
        layout: LayoutId,
        index: u64,
    ) -> Result<u64, ReplicaStatus> {
        if layout != self.cluster.map.layout().id() {
            return Err(ReplicaStatus::StaleEpoch);
        }
        let indexes = &self.store.indexes;
        let build = indexes.builds().find(|build| build.index.id == index);
        let build = build.filter(|build| build.is_ready || planted!(IndexCountUnready));
        let build = build.ok_or(ReplicaStatus::IndexBuilding)?;
        let name = &build.index.name;
        let is_refused = |status: &ReplicaStatus| {
            !self.counts_provisionally(*status, coordinator, &name.bucket_type, Some(&name.bucket))
                && !planted!(IndexCountRecovering)
        };
        indexes.refusal.filter(is_refused).map_or(Ok(build.number), Err)
    }

    fn send_index_rows(&mut self, reply_to: ReplyTo, result: Result<IndexPage, ReplicaStatus>) {
        let status = result.as_ref().err().copied().unwrap_or(ReplicaStatus::DoneSynced);
        let IndexPage { rows, through } = result.unwrap_or_default();
        let rows = rows.into_iter().map(|entry| entry.row.row).collect();
        let through = through.map(|row| row.row);
        let reply = ScanIndexReply { status, layout: self.cluster.map.layout().id(), rows, through };
        self.cx.respond(reply_to, PeerMessage::ScanIndexReply(reply));
    }
}
