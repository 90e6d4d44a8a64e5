//! Deletes the rows of the builds that are no longer in use.
//!
//! No list of such builds is kept, because it could be lost with the node's other records. Shard 0 instead scans the gaps
//! between the numbers of the current builds: after a build has ended, at startup and once in each scrub interval.

use bytes::Bytes;
use gramme_api::Job;
use gramme_base::debug_panic;
use gramme_step::{
    BatchOp, BatchSeq, Cost, DurabilityLevel, IndexPage, IndexRead, IndexRow, LoadFailed, SpaceUse,
    StepContext,
};
use gramme_wire::peer::Priority;

use super::{Reader, ShardIndexes};

/// The maximum number of rows that one batch deletes.
const PAGE_ROWS: usize = 1_000;

#[derive(Debug)]
pub(super) enum Cleanup {
    Idle,
    /// The scan continues at the row `from`, once the batch `after` is written.
    Due {
        from: IndexRow,
        after: BatchSeq,
    },
    /// The rows up to the build `end` are being read. With `restart`, the scan then starts again after that batch.
    Reading {
        end: u64,
        restart: Option<BatchSeq>,
    },
}

impl ShardIndexes {
    /// Starts to delete the rows that belong to no current build, including those in the batches so far.
    pub fn start_cleanup(&mut self, cx: &StepContext) {
        let (after, _) = cx.commits.last(DurabilityLevel::Written);
        match &mut self.cleanup {
            _ if cx.shard_index() > 0 => {}
            Cleanup::Reading { restart, .. } => *restart = Some(after),
            cleanup => *cleanup = Cleanup::Due { from: IndexRow::default(), after },
        }
    }

    fn is_in_use(&self, number: u64) -> bool {
        self.numbers().any(|other| other == number)
    }

    pub(super) fn drive_cleanup(&mut self, cx: &mut StepContext) {
        let Cleanup::Due { from, after } = &self.cleanup else { return };
        if !cx.commits.is_durable(*after, DurabilityLevel::Written) || !cx.has_disk_space_for(SpaceUse::Frees)
        {
            return;
        }
        let mut from = from.clone();
        while self.is_in_use(from.build) {
            from = first_row(from.build + 1);
        }
        let later = self.numbers().filter(|number| *number > from.build);
        let end = later.min().unwrap_or(u64::MAX);
        self.cleanup = Cleanup::Reading { end, restart: None };
        self.read(
            cx,
            IndexRead::Range {
                from,
                to: first_row(end),
                is_reversed: false,
                limit: PAGE_ROWS,
                timeout_ms: None,
            },
            Reader::Cleanup,
        );
    }

    pub(super) fn on_cleanup_page(&mut self, cx: &mut StepContext, result: Result<IndexPage, LoadFailed>) {
        let Cleanup::Reading { end, restart } = self.cleanup else {
            return debug_panic!("no cleanup is reading");
        };
        // After an error, the rest of the gap waits for the next cleanup.
        let IndexPage { rows, through } = result.unwrap_or_default();
        // A build may have started in the gap since the read did.
        let rows: Vec<_> =
            rows.into_iter().map(|entry| entry.row).filter(|row| !self.is_in_use(row.build)).collect();
        cx.charge(Job::Indexes, rows.iter().map(|row| Cost::of_rows(1, row.row.len() as u64)).sum());
        if !rows.is_empty() {
            cx.stats.index_rows_written += rows.len() as u64;
            let changes = rows.into_iter().map(BatchOp::IndexRowRemoved).collect();
            cx.commit(changes, DurabilityLevel::Written, Priority::Background);
        }
        let after = BatchSeq::default();
        self.cleanup = match (restart, through) {
            (Some(after), _) => Cleanup::Due { from: IndexRow::default(), after },
            (None, Some(IndexRow { build, row })) => {
                Cleanup::Due { from: IndexRow { build, row: [&row[..], &[0]].concat().into() }, after }
            }
            (None, None) if end < u64::MAX => Cleanup::Due { from: first_row(end), after },
            (None, None) => Cleanup::Idle,
        };
    }
}

const fn first_row(build: u64) -> IndexRow {
    IndexRow { build, row: Bytes::new() }
}
