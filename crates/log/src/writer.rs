//! The log writer, which appends and syncs frames and manages segment files.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::BufMut;

use crate::error::{AppendError, Fault};
use crate::files::{private_options, sync_directory};

pub(crate) const MAGIC: &[u8; 8] = b"GRMLOG02";
pub(crate) const HEADER_BYTES: usize = 8 + 8 + 16 + 8 + 4;
/// The number of zero bytes by which the open log segment file is extended at a time, so that syncs need not
/// update its length.
const PREALLOCATE_BYTES: usize = 1 << 20;
/// The size from which an append is large. Writing its range twice costs more than updating the file's length.
const LARGE_APPEND_BYTES: usize = 64 << 10;
/// The number of small appends after a large one that do not preallocate.
const PREALLOCATION_DELAY_APPENDS: u8 = 8;
/// The size of one write of zeros. Appends and syncs are slower in a range that one large write has filled.
const PIECE_BYTES: usize = 16 << 10;
static ZEROS: [u8; PIECE_BYTES] = [0; PIECE_BYTES];
/// The maximum number of deleted segments that are kept open, which bounds the use of file descriptors.
const MAX_DELETED_HANDLES: usize = 8;

/// A position in the log. The derived order is the order in which bytes are appended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The number of the segment.
    pub segment: u64,
    /// The offset in the segment's file, in bytes.
    pub offset: u64,
}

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
    /// The open segment, or `None` after a failure that leaves its contents unknown.
    pub(crate) file: Option<File>,
    /// The file length of the log segment that is open for appending, in bytes, including preallocated zeros.
    pub(crate) reserved: u64,
    /// The number of small appends that remain until preallocation resumes.
    pub(crate) preallocation_delay: u8,
    /// The write-ahead log's segment files, oldest first. The last one is open.
    pub(crate) segments: VecDeque<Segment>,
}

impl LogWriter {
    /// Creates a log writer with a new segment file `number`, whose first entry will have sequence number
    /// `last + 1`.
    pub fn create(directory: &Path, store_id: [u8; 16], number: u64, last: u64) -> io::Result<Self> {
        let file = create_segment(directory, store_id, number, last)?;
        file.sync_all()?;
        sync_directory(directory)?;
        let file = Some(file);
        let segments = [Segment { number, last, bytes: HEADER_BYTES as u64 }].into();
        Ok(Self {
            directory: directory.to_owned(),
            store_id,
            file,
            reserved: HEADER_BYTES as u64,
            preallocation_delay: 0,
            segments,
        })
    }

    /// Appends encoded entries (frames), ending with sequence number `last`, to the write-ahead log without
    /// syncing them.
    ///
    /// The log is unchanged after [`AppendError::DiskFull`].
    pub fn append(&mut self, frames: &[u8], last: u64) -> Result<(), AppendError> {
        let (Some(open), Some(file)) = (self.segments.back_mut(), &self.file) else {
            return Err(AppendError::Poisoned);
        };
        let end = open.bytes + frames.len() as u64;
        if let Err(error) = file.write_all_at(frames, open.bytes) {
            // Remove a partly written frame, so that later frames do not follow it.
            let truncated = file.set_len(open.bytes);
            self.reserved = open.bytes;
            let is_unchanged = Fault::of(&error) == Fault::NoSpace && truncated.is_ok();
            return Err(if is_unchanged { AppendError::DiskFull } else { self.poison("write to", &error) });
        }
        open.bytes = end;
        open.last = last;
        self.preallocate(frames.len(), end);
        Ok(())
    }

    /// Extends the open log segment file with zeros after `end`, if the last append was small and another of
    /// the same size would grow the file.
    ///
    /// Large frames skip preallocation, because it would only double the bytes written. So do a few small frames
    /// between large ones, because the large ones would overwrite most of the zeros.
    fn preallocate(&mut self, frames: usize, end: u64) {
        if frames >= LARGE_APPEND_BYTES {
            self.preallocation_delay = PREALLOCATION_DELAY_APPENDS;
        } else if self.preallocation_delay > 0 {
            self.preallocation_delay -= 1;
        } else if self.reserved < end + frames as u64 {
            // Frames may still fit if the zeros do not. After a failure, do not retry until the next segment.
            let mut offsets = (end..end + PREALLOCATE_BYTES as u64).step_by(PIECE_BYTES);
            let is_written = self
                .file
                .as_ref()
                .is_some_and(|file| offsets.all(|at| file.write_all_at(&ZEROS, at).is_ok()));
            self.reserved = if is_written { end + PREALLOCATE_BYTES as u64 } else { u64::MAX };
        }
    }

    /// Syncs the write-ahead log to disk, which makes all appended entries durable.
    ///
    /// After a failed sync, whatever its error code, all operations fail. The kernel may have dropped the data, and
    /// would report success for another sync.
    pub fn sync(&mut self) -> Result<(), AppendError> {
        let synced = self.file.as_ref().ok_or(AppendError::Poisoned)?.sync_data();
        synced.map_err(|error| self.poison("sync", &error))
    }

    fn poison(&mut self, action: &str, error: &io::Error) -> AppendError {
        tracing::error!(%error, "cannot {action} the commit log");
        self.file = None;
        AppendError::Poisoned
    }

    /// Returns the position after the last appended frame.
    pub fn end(&self) -> Position {
        Position { segment: self.segments.back().map_or(1, |open| open.number), offset: self.open_bytes() }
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

    /// Syncs the open log segment and starts a new one. After [`AppendError::DiskFull`], the current segment stays open.
    pub fn rotate(&mut self) -> Result<(), AppendError> {
        self.reserved = self.open_bytes();
        let truncated = self.file.as_ref().ok_or(AppendError::Poisoned)?.set_len(self.reserved);
        truncated.map_err(|error| self.poison("truncate", &error))?;
        self.sync()?;
        let number = self.end().segment + 1;
        let last = self.last_sequence();
        let file = match create_segment(&self.directory, self.store_id, number, last) {
            Ok(file) => file,
            Err(error) if Fault::of(&error) == Fault::NoSpace => {
                // Only the newest segment may have a torn tail, so the partial file must not outlast a power loss.
                let removed = match fs::remove_file(segment_path(&self.directory, number)) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                    removed => removed.and_then(|()| sync_directory(&self.directory)),
                };
                removed.map_err(|error| self.poison("rotate", &error))?;
                return Err(AppendError::DiskFull);
            }
            Err(error) => return Err(self.poison("rotate", &error)),
        };
        let synced = file.sync_all().and_then(|()| sync_directory(&self.directory));
        synced.map_err(|error| self.poison("sync", &error))?;
        self.file = Some(file);
        self.reserved = HEADER_BYTES as u64;
        self.segments.push_back(Segment { number, last, bytes: HEADER_BYTES as u64 });
        Ok(())
    }

    /// Deletes the log segment files numbered below `number`, except the one that is open for appending.
    ///
    /// Freeing the space of a file is the slow part, and waits until the returned handles are dropped. The caller can
    /// leave that to another thread, and to [`free_gradually`](crate::raw::free_gradually).
    pub fn delete_segments_before(&mut self, number: u64) -> io::Result<Vec<File>> {
        let mut handles = Vec::new();
        while let Some(oldest) = self.segments.front().filter(|oldest| oldest.number < number) {
            if self.segments.len() == 1 {
                break;
            }
            let path = segment_path(&self.directory, oldest.number);
            if handles.len() < MAX_DELETED_HANDLES {
                handles.extend(private_options().open(&path).ok());
            }
            fs::remove_file(path)?;
            self.segments.pop_front();
        }
        Ok(handles)
    }
}

pub(crate) fn segment_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{number:016x}.log"))
}

/// Creates a segment file with its header, without syncing it.
fn create_segment(directory: &Path, store_id: [u8; 16], number: u64, last: u64) -> io::Result<File> {
    let mut header = Vec::with_capacity(HEADER_BYTES);
    header.extend_from_slice(MAGIC);
    header.put_u64_le(number);
    header.extend_from_slice(&store_id);
    header.put_u64_le(last + 1);
    header.put_u32_le(crc32fast::hash(&header));
    let mut file = private_options().create_new(true).open(segment_path(directory, number))?;
    file.write_all(&header)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn length(log: &LogWriter) -> u64 {
        log.file.as_ref().expect("an open segment").metadata().expect("read file metadata").len()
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
        log.append(&vec![1; LARGE_APPEND_BYTES], 100).expect("append");
        for number in 0..=PREALLOCATION_DELAY_APPENDS {
            assert_eq!(length(&log), log.open_bytes());
            log.append(&frame, 101 + u64::from(number)).expect("append");
        }
        assert!(length(&log) > log.open_bytes(), "preallocation resumes");
    }

    #[test]
    fn preallocation_keeps_frames_and_adds_only_zeros() {
        let directory = tempfile::tempdir().expect("create temporary directory");
        let mut log = LogWriter::create(directory.path(), [1; 16], 1, 0).expect("create log");
        log.append(&[1; 100], 1).expect("append");
        let bytes = fs::read(segment_path(directory.path(), 1)).expect("read segment");
        assert!(bytes[HEADER_BYTES..] == [vec![1_u8; 100], vec![0; PREALLOCATE_BYTES]].concat());
    }

    #[test]
    fn deleted_segment_is_freed_gradually_unless_it_has_another_name() {
        let directory = tempfile::tempdir().expect("create temporary directory");
        let mut log = LogWriter::create(directory.path(), [1; 16], 1, 0).expect("create log");
        for sequence in 1..=2 {
            log.append(&vec![1; 9 << 20], sequence).expect("append");
            log.rotate().expect("rotate");
        }
        fs::hard_link(segment_path(directory.path(), 1), directory.path().join("snapshot")).expect("link");
        let remaining_mib = |file: File| {
            crate::files::free_gradually(directory.path(), &file).expect("free");
            file.metadata().expect("read file metadata").len() >> 20
        };
        let handles = log.delete_segments_before(u64::MAX).expect("delete");
        assert_eq!(handles.into_iter().map(remaining_mib).collect::<Vec<_>>(), [9, 4]);
    }

    #[test]
    fn deleted_segments_are_freed_by_caller() {
        let directory = tempfile::tempdir().expect("create temporary directory");
        let mut log = LogWriter::create(directory.path(), [1; 16], 1, 0).expect("create log");
        for _ in 0..=MAX_DELETED_HANDLES {
            log.rotate().expect("rotate");
        }
        let handles = log.delete_segments_before(u64::MAX).expect("delete");
        assert_eq!(handles.len(), MAX_DELETED_HANDLES);
        assert_eq!(fs::read_dir(directory.path()).expect("list segments").count(), 1);
        assert_eq!(log.total_bytes(), HEADER_BYTES as u64);
    }
}
