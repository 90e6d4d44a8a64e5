//! Messages between the store's threads.

use std::sync::mpsc::Sender;

use crate::batch::WriteBatch;

/// Requests to the committer.
#[derive(Debug)]
pub(crate) enum CommitterCommand {
    Submit {
        sequence: u64,
        batch: WriteBatch,
        sync: bool,
    },
    /// Replies when everything that was submitted before is committed and synced.
    Barrier(Sender<()>),
    /// Syncs everything that is written, then replies. Urgent.
    Sync(Sender<()>),
    /// Replies with the first segment that contains a batch after this sequence. Urgent.
    FirstNeededSegment {
        sequence: u64,
        reply: Sender<u64>,
    },
    /// Deletes the segments before this one, then replies. Urgent.
    DeleteSegmentsBefore {
        segment: u64,
        reply: Sender<()>,
    },
    Stop,
}

/// Requests to the checkpointer.
#[derive(Debug)]
pub(crate) enum CheckpointRequest {
    /// Begin a checkpoint if the buffer is still large.
    IfNeeded,
    /// Begin a checkpoint now, and reply when it is done.
    Now(Sender<()>),
    Stop,
}
