//! Log replay after a restart, which distinguishes a torn tail from corruption.
//!
//! A torn tail is normal after a crash: the missing data was never synced, so it was never acknowledged.
//! Corruption in the middle of the log must not be mistaken for a torn tail. Each frame therefore records the
//! highest sequence number that was *synced* when the frame was written. If a frame is invalid but a later
//! header shows that it was synced, the log is corrupt. Otherwise the invalid frame starts the torn tail.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

use bytes::{Buf, Bytes};

use crate::error::OpenError;
use crate::files::{create_private_dir, private_options, sync_directory};
use crate::frame::{self, Frame, Header, decode_frame};
use crate::writer::{HEADER_BYTES, LogWriter, MAGIC, Segment, segment_path};

/// The header fields of a log's oldest segment.
pub(crate) struct FirstSegment {
    pub(crate) number: u64,
    pub(crate) store_id: [u8; 16],
    /// The sequence number of the first entry (frame) in the log's oldest segment file.
    pub(crate) first_sequence: u64,
}

/// Reads the header of the log's oldest segment file. Returns `None` if no log exists yet.
///
/// If a crash interrupted the creation of the first segment before its header was durable, nothing was ever
/// appended, and the segment is removed.
pub(crate) fn first_segment(directory: &Path) -> Result<Option<FirstSegment>, OpenError> {
    let numbers = list_segments(directory)?;
    let Some(&number) = numbers.first() else { return Ok(None) };
    let path = segment_path(directory, number);
    let mut header = Vec::new();
    let read = File::open(&path).and_then(|file| file.take(HEADER_BYTES as u64 + 1).read_to_end(&mut header));
    read.map_err(OpenError::io(&path))?;
    let is_incomplete =
        header.len() < HEADER_BYTES || header.len() == HEADER_BYTES && header.iter().all(|byte| *byte == 0);
    if numbers == [1] && is_incomplete {
        fs::remove_file(&path).map_err(OpenError::io(&path))?;
        return Ok(None);
    }
    check_format(&path, &header)?;
    let store_id = stored_id(&header);
    match read_header(&header.into(), store_id, number) {
        Some(first_sequence) => Ok(Some(FirstSegment { number, store_id, first_sequence })),
        None => Err(OpenError::corrupt(path, "invalid log segment header")),
    }
}

/// Checks the format of every segment, and calls `visit` with each intact frame and its file. Changes nothing.
///
/// Unlike [`recover`], this skips whatever is corrupt or unreadable, and continues after it. A caller can thus find
/// data from a newer version before it starts a repair. Without a `store_id`, no frame is intact.
///
/// # Errors
/// Returns [`OpenError::NewerFormat`] if a segment has a newer format, or the first error from `visit`.
pub fn inspect<E: From<OpenError>>(
    directory: &Path,
    store_id: Option<[u8; 16]>,
    mut visit: impl FnMut(&Path, Frame) -> Result<(), E>,
) -> Result<(), E> {
    for number in list_segments(directory).unwrap_or_default() {
        let path = segment_path(directory, number);
        let mut rest = Bytes::from(fs::read(&path).unwrap_or_default());
        check_format(&path, &rest)?;
        // The ID in a corrupt header may be guessable, and a client's value could then pass for a frame.
        let Some(store_id) = store_id else { continue };
        while let Some(offset) = rest.iter().position(|byte| *byte == frame::MAGIC[0]) {
            rest.advance(offset);
            if let Some(frame) = decode_frame(&store_id, &mut rest) {
                visit(&path, frame)?;
            } else {
                let size = Header::decode(&store_id, &rest).map_or(1, |header| header.size());
                rest.advance(size.min(rest.len()));
            }
        }
    }
    Ok(())
}

/// A log that has been replayed and is open for appending.
pub struct RecoveredLog {
    pub last_sequence: u64,
    pub writer: LogWriter,
}

/// Replays the log, truncates any torn tail, and opens the log for appending.
///
/// Reading starts at segment `first`. `replay` is called for each frame with a sequence number above `after`.
pub fn recover(
    directory: &Path,
    store_id: [u8; 16],
    first: u64,
    after: u64,
    replay: impl FnMut(Frame) -> Result<(), OpenError>,
) -> Result<RecoveredLog, OpenError> {
    resume(directory, store_id, scan(directory, store_id, first, after, replay)?)
}

/// The result of scanning a write-ahead log during recovery: its valid segment files and last sequence
/// number.
pub(crate) struct ScanResult {
    segments: VecDeque<Segment>,
    /// The contents of the newest log segment file, excluding any incomplete write that a crash left at its
    /// end.
    open_bytes: Bytes,
    newest: u64,
    first: u64,
    last: u64,
}

/// Validates and replays the log without modifying any frame. This is the read phase of [`recover`].
pub(crate) fn scan(
    directory: &Path,
    store_id: [u8; 16],
    first: u64,
    after: u64,
    mut replay: impl FnMut(Frame) -> Result<(), OpenError>,
) -> Result<ScanResult, OpenError> {
    let numbers = list_segments(directory)?;
    let mut segments = VecDeque::new();
    let mut last = None;
    let mut open_bytes = Bytes::new();
    let newest = numbers.iter().copied().max();
    let needed = numbers.into_iter().filter(|&number| number >= first);
    for (expected, number) in (first..).zip(needed) {
        let path = segment_path(directory, number);
        if number != expected {
            return Err(OpenError::corrupt(segment_path(directory, expected), "a log segment is missing"));
        }
        let bytes = Bytes::from(fs::read(&path).map_err(OpenError::unreadable(&path))?);
        check_format(&path, &bytes)?;
        let Some(first_sequence) = read_header(&bytes, store_id, number) else {
            if newest == Some(number) && last.is_some() && bytes.len() <= HEADER_BYTES {
                // The process crashed while it created this segment, so nothing was ever appended.
                fs::remove_file(&path).map_err(OpenError::io(&path))?;
                sync_directory(directory).map_err(OpenError::io(directory))?;
                break;
            }
            return Err(OpenError::corrupt(
                path,
                "the segment header is invalid or belongs to another store",
            ));
        };
        if last.is_some_and(|last| first_sequence != last + 1) || first_sequence > after + 1 && last.is_none()
        {
            return Err(OpenError::corrupt(path, "batches before this log segment are missing"));
        }
        let read = SegmentReader { path: &path, store_id: &store_id, is_newest: newest == Some(number) };
        let (end, segment_last) =
            read.replay(
                &bytes,
                first_sequence,
                |frame| {
                    if frame.sequence > after { replay(frame) } else { Ok(()) }
                },
            )?;
        last = Some(segment_last);
        open_bytes = bytes.slice(..end);
        segments.push_back(Segment { number, last: segment_last, bytes: end as u64 });
    }
    let (Some(open), Some(last)) = (segments.back(), last) else {
        return Err(OpenError::corrupt(segment_path(directory, first), "the commit log is missing"));
    };
    let path = segment_path(directory, open.number);
    if last < after {
        // A crash cannot cause this, because a checkpoint syncs the log before it writes to the engine.
        return Err(OpenError::corrupt(path, "the log ends before the last checkpoint"));
    }
    Ok(ScanResult { newest: open.number, segments, open_bytes, first, last })
}

/// Prepares a replayed log for appending: truncates any torn tail, deletes stale segments and opens the
/// writer. This is the write phase of [`recover`].
pub(crate) fn resume(
    directory: &Path,
    store_id: [u8; 16],
    scan_result: ScanResult,
) -> Result<RecoveredLog, OpenError> {
    let ScanResult { segments, open_bytes, newest, first, last: last_sequence } = scan_result;
    let path = segment_path(directory, newest);
    let file = reopen(&path, &open_bytes).map_err(OpenError::io(&path))?;
    let reserved = open_bytes.len() as u64;
    for stale in list_segments(directory)?.into_iter().filter(|&number| number < first) {
        let path = segment_path(directory, stale);
        fs::remove_file(&path).map_err(OpenError::io(path))?;
    }
    sync_directory(directory).map_err(OpenError::io(directory))?;
    Ok(RecoveredLog {
        last_sequence,
        writer: LogWriter { directory: directory.to_owned(), store_id, file, reserved, segments },
    })
}

/// Opens a corrupt write-ahead log for appending by starting a new segment file after the existing ones. The
/// next checkpoint deletes the earlier segments.
pub fn resume_after_corruption(
    directory: &Path,
    store_id: [u8; 16],
    last: u64,
) -> Result<LogWriter, OpenError> {
    create_private_dir(directory).map_err(OpenError::io(directory))?;
    let old = list_segments(directory)?;
    let number = old.last().map_or(1, |newest| newest + 1);
    let mut writer =
        LogWriter::create(directory, store_id, number, last).map_err(OpenError::io(directory))?;
    for number in old.into_iter().rev() {
        writer.segments.push_front(Segment { number, last, bytes: 0 });
    }
    Ok(writer)
}

/// Opens the newest segment for appending, truncates it to its valid bytes, and makes them durable.
///
/// The bytes are rewritten because a sync may have failed before the restart. The kernel may then consider
/// the pages clean although they never reached the device, and another sync would do nothing.
fn reopen(path: &Path, valid: &[u8]) -> io::Result<File> {
    let mut file = private_options().open(path)?;
    file.write_all(valid)?;
    file.set_len(valid.len() as u64)?;
    file.sync_all()?;
    Ok(file)
}

fn list_segments(directory: &Path) -> Result<Vec<u64>, OpenError> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(directory).map_err(OpenError::unreadable(directory))? {
        let name = entry.map_err(OpenError::io(directory))?.file_name();
        let number =
            name.to_str().and_then(|name| name.strip_suffix(".log")).filter(|digits| digits.len() == 16);
        numbers.extend(number.and_then(|number| u64::from_str_radix(number, 16).ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Returns the store ID in a segment's header, without verifying it.
fn stored_id(segment: &[u8]) -> [u8; 16] {
    segment.get(16..32).and_then(|store_id| store_id.try_into().ok()).unwrap_or_default()
}

/// Fails if a segment's header has a valid checksum and a newer format version.
fn check_format(path: &Path, segment: &[u8]) -> Result<(), OpenError> {
    let header = segment.get(..HEADER_BYTES).and_then(<[u8]>::split_last_chunk::<4>);
    let Some((body, checksum)) = header else { return Ok(()) };
    let (name, version) = MAGIC.split_at(MAGIC.len() - 2);
    let is_newer = body.strip_prefix(name).is_some_and(|rest| &rest[..2] > version);
    if is_newer && crc32fast::hash(body) == u32::from_le_bytes(*checksum) {
        return Err(OpenError::NewerFormat(path.to_owned()));
    }
    Ok(())
}

/// Returns the first sequence number from a segment's header, or `None` if the header is invalid.
fn read_header(bytes: &Bytes, store_id: [u8; 16], number: u64) -> Option<u64> {
    let header = bytes.get(..HEADER_BYTES)?;
    let (body, checksum) = header.split_last_chunk::<4>()?;
    let is_intact = crc32fast::hash(body) == u32::from_le_bytes(*checksum) && body.starts_with(MAGIC);
    let mut rest = &body[8..];
    let ours = rest.get_u64_le() == number && rest.starts_with(&store_id);
    rest.advance(16);
    let first_sequence = rest.get_u64_le();
    // Sequence numbers start at 1.
    (is_intact && ours && first_sequence > 0).then_some(first_sequence)
}

/// A reader that validates and replays the frames of one segment.
struct SegmentReader<'a> {
    path: &'a Path,
    store_id: &'a [u8; 16],
    is_newest: bool,
}

impl SegmentReader<'_> {
    /// Replays all valid frames of one log segment. Returns the end offset and sequence number of the last
    /// valid frame.
    fn replay(
        &self,
        bytes: &Bytes,
        first_sequence: u64,
        mut replay: impl FnMut(Frame) -> Result<(), OpenError>,
    ) -> Result<(usize, u64), OpenError> {
        let mut rest = bytes.slice(HEADER_BYTES..);
        let mut last = first_sequence - 1;
        while !rest.is_empty() {
            let offset = bytes.len() - rest.len();
            let mut after = rest.clone();
            match decode_frame(self.store_id, &mut after) {
                Some(frame) if frame.sequence == last + 1 => {
                    last = frame.sequence;
                    rest = after;
                    replay(frame)?;
                }
                _ if self.is_newest && self.max_synced_sequence(&rest) <= last => return Ok((offset, last)),
                _ => {
                    let reason = format!("a synced batch is corrupt at byte {offset}");
                    return Err(OpenError::corrupt(self.path, reason));
                }
            }
        }
        Ok((bytes.len(), last))
    }

    /// Returns the highest sequence number that any log entry header in `rest` reports as synced, which
    /// distinguishes corruption from a torn write.
    ///
    /// Headers have their own checksums, so the search does not need to read batches.
    fn max_synced_sequence(&self, rest: &[u8]) -> u64 {
        let (mut highest, mut offset) = (0, 0);
        while let Some(remaining) = rest.get(offset..).filter(|remaining| !remaining.is_empty()) {
            match Header::decode(self.store_id, remaining) {
                Some(header) => {
                    highest = highest.max(header.synced);
                    offset += header.size();
                }
                // Skip to the next possible header. The rest is usually a megabyte of preallocated zeros.
                None => {
                    offset += 1 + remaining[1..].iter().take_while(|byte| **byte != frame::MAGIC[0]).count();
                }
            }
        }
        highest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_header_with_zero_sequence_or_wrong_number_is_rejected() {
        let header = |first_sequence: u64| {
            let mut header = [MAGIC.as_slice(), &7_u64.to_le_bytes(), &[1; 16]].concat();
            header.extend(first_sequence.to_le_bytes());
            header.extend(crc32fast::hash(&header).to_le_bytes());
            Bytes::from(header)
        };
        assert_eq!(read_header(&header(1), [1; 16], 7), Some(1));
        assert_eq!(read_header(&header(0), [1; 16], 7), None);
        assert_eq!(read_header(&header(1), [1; 16], 8), None);
    }
}
