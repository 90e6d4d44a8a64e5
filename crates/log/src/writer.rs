//! The log writer, which appends and syncs frames and manages segment files.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::BufMut;

use crate::error::AppendError;
use crate::files::{private_options, sync_directory};

pub(crate) const MAGIC: &[u8; 8] = b"GRMLOG02";
pub(crate) const HEADER_BYTES: usize = 8 + 8 + 16 + 8 + 4;
/// The number of zero bytes by which the open log segment file is extended at a time, so that syncs need not
/// update its length.
const PREALLOCATE_BYTES: usize = 1 << 20;
static ZEROS: [u8; PREALLOCATE_BYTES] = [0; PREALLOCATE_BYTES];

#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) number: u64,
    /// The last sequence number in the segment, or the preceding sequence number if the segment is empty.
    pub(crate) last: u64,
    pub(crate) bytes: u64,
}

/// A writer that appends frames to the log, rotates segments and deletes old ones.
#[derive(Debug)]
pub struct LogWriter {
    pub(crate) directory: PathBuf,
    pub(crate) store_id: [u8; 16],
    pub(crate) file: File,
    /// The file length of the log segment that is open for appending, in bytes, including preallocated zeros.
    pub(crate) reserved: u64,
    /// The write-ahead log's segment files, oldest first. The last one is open.
    pub(crate) segments: VecDeque<Segment>,
}

impl LogWriter {
    /// Creates a log writer with a new segment file `number`, whose first entry will have sequence number
    /// `last + 1`.
    pub fn create(directory: &Path, store_id: [u8; 16], number: u64, last: u64) -> io::Result<Self> {
        let file = create_segment(directory, store_id, number, last)?;
        let segments = [Segment { number, last, bytes: HEADER_BYTES as u64 }].into();
        Ok(Self { directory: directory.to_owned(), store_id, file, reserved: HEADER_BYTES as u64, segments })
    }

    /// Appends encoded entries (frames), ending with sequence number `last`, to the write-ahead log without
    /// syncing them.
    ///
    /// The log is unchanged after [`AppendError::DiskFull`].
    pub fn append(&mut self, frames: &[u8], last: u64) -> Result<(), AppendError> {
        let Some(open) = self.segments.back_mut() else { return Err(AppendError::Poisoned) };
        let end = open.bytes + frames.len() as u64;
        if let Err(error) = self.file.write_all_at(frames, open.bytes) {
            // Remove a partly written frame, so that later frames do not follow it.
            let truncated = self.file.set_len(open.bytes);
            self.reserved = open.bytes;
            tracing::error!(%error, "cannot write to the commit log");
            let full = error.kind() == io::ErrorKind::StorageFull;
            return Err(if full && truncated.is_ok() {
                AppendError::DiskFull
            } else {
                AppendError::Poisoned
            });
        }
        open.bytes = end;
        open.last = last;
        self.preallocate(frames.len(), end);
        Ok(())
    }

    /// Extends the open log segment file with zeros after `end`, if the last append was small and another of
    /// the same size would grow the file.
    ///
    /// Large frames skip preallocation, because it would only double the bytes written.
    fn preallocate(&mut self, frames: usize, end: u64) {
        if self.reserved < end + frames as u64 && frames < PREALLOCATE_BYTES / 4 {
            // Frames may still fit if the zeros do not. After a failure, do not retry until the next segment.
            let is_written = self.file.write_all_at(&ZEROS, end).is_ok();
            self.reserved = if is_written { end + PREALLOCATE_BYTES as u64 } else { u64::MAX };
        }
    }

    /// Syncs the write-ahead log to disk, which makes all appended entries durable.
    pub fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Returns the sequence number of the last appended frame.
    pub(crate) fn last_sequence(&self) -> u64 {
        self.segments.back().map_or(0, |open| open.last)
    }

    /// Returns the number of the oldest segment.
    pub(crate) fn first_segment_number(&self) -> u64 {
        self.segments.front().map_or(1, |oldest| oldest.number)
    }

    /// Returns the size of the log segment that is open for appending, in bytes.
    pub fn open_bytes(&self) -> u64 {
        self.segments.back().map_or(0, |segment| segment.bytes)
    }

    /// Returns the total size of all segments in bytes.
    pub fn total_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Syncs the open log segment and starts a new one. If the disk is full, the current segment stays open.
    pub fn rotate(&mut self) -> io::Result<()> {
        self.reserved = self.open_bytes();
        self.file.set_len(self.reserved)?;
        self.sync()?;
        let (number, last) = self.segments.back().map_or((1, 0), |open| (open.number + 1, open.last));
        let next = create_segment(&self.directory, self.store_id, number, last);
        if next.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull) {
            // Remove the partial file so that a retry can reuse its name. The file may not have been created.
            let _ = fs::remove_file(segment_path(&self.directory, number));
        }
        self.file = next?;
        self.reserved = HEADER_BYTES as u64;
        self.segments.push_back(Segment { number, last, bytes: HEADER_BYTES as u64 });
        Ok(())
    }

    /// Returns the number of the first log segment file with an entry after `sequence`, or of the open
    /// segment if there is none.
    pub fn first_needed_segment(&self, sequence: u64) -> u64 {
        let open = self.segments.back().map_or(1, |open| open.number);
        self.segments.iter().find(|segment| segment.last > sequence).map_or(open, |segment| segment.number)
    }

    /// Deletes the log segment files numbered below `number`, except the one that is open for appending.
    pub fn delete_segments_before(&mut self, number: u64) -> io::Result<()> {
        while let Some(oldest) = self.segments.front().filter(|oldest| oldest.number < number) {
            if self.segments.len() == 1 {
                break;
            }
            fs::remove_file(segment_path(&self.directory, oldest.number))?;
            self.segments.pop_front();
        }
        Ok(())
    }
}

pub(crate) fn segment_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{number:016x}.log"))
}

fn create_segment(directory: &Path, store_id: [u8; 16], number: u64, last: u64) -> io::Result<File> {
    let mut header = Vec::with_capacity(HEADER_BYTES);
    header.extend_from_slice(MAGIC);
    header.put_u64_le(number);
    header.extend_from_slice(&store_id);
    header.put_u64_le(last + 1);
    header.put_u32_le(crc32fast::hash(&header));
    let mut file = private_options().create_new(true).open(segment_path(directory, number))?;
    file.write_all(&header)?;
    file.sync_all()?;
    sync_directory(directory)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn length(log: &LogWriter) -> u64 {
        log.file.metadata().expect("read file metadata").len()
    }

    #[test]
    fn segment_is_preallocated_only_for_small_frames() {
        let directory = tempfile::tempdir().expect("create temporary directory");
        let mut log = LogWriter::create(directory.path(), [1; 16], 1, 0).expect("create log");
        let frame = vec![1; 60_000];
        for sequence in 1..100 {
            log.append(&frame, sequence).expect("append");
            let free = length(&log) - log.open_bytes();
            assert!(
                free >= frame.len() as u64,
                "the next frame would extend the file: only {free} bytes are preallocated"
            );
            assert!(free <= PREALLOCATE_BYTES as u64, "too much preallocation: {free} bytes");
        }
        log.rotate().expect("rotate");
        assert_eq!(length(&log), HEADER_BYTES as u64);
        log.append(&vec![1; PREALLOCATE_BYTES / 4], 100).expect("append");
        assert_eq!(length(&log), log.open_bytes());
    }
}
