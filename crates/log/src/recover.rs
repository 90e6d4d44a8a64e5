//! Log replay after a restart, which distinguishes a torn tail from corruption.
//!
//! A torn tail is normal after a crash: the missing data was never synced, so it was never acknowledged.
//! Corruption in the middle of the log must not be mistaken for a torn tail. Each frame therefore records the
//! highest sequence number that was *synced* when the frame was written. If a frame is invalid but a later
//! header shows that it was synced, the log is corrupt. Otherwise the invalid frame starts the torn tail.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::{Buf, Bytes};

use crate::error::{Fault, OpenError};
use crate::files::{private_options, sync_directory};
use crate::frame::{self, Frame, Header, decode_frame};
use crate::writer::{HEADER_BYTES, LogWriter, MAGIC, Position, Segment, segment_path};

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
        let bytes = Bytes::from(fs::read(&path).unwrap_or_default());
        check_format(&path, &bytes)?;
        // The ID in a corrupt header may be guessable, and a client's value could then pass for a frame.
        let Some(store_id) = store_id else { continue };
        intact_frames(store_id, bytes).try_for_each(|frame| visit(&path, frame))?;
    }
    Ok(())
}

/// Returns the frames in `rest` whose checksums are valid, and skips all other bytes.
fn intact_frames(store_id: [u8; 16], mut rest: Bytes) -> impl Iterator<Item = Frame> {
    std::iter::from_fn(move || {
        loop {
            rest.advance(rest.iter().position(|byte| *byte == frame::MAGIC[0])?);
            if let Some(frame) = decode_frame(&store_id, &mut rest) {
                return Some(frame);
            }
            let size = Header::decode(&store_id, &rest).map_or(1, |header| header.size());
            rest.advance(size.min(rest.len()));
        }
    })
}

/// A log that has been replayed and is open for appending.
pub struct RecoveredLog {
    pub last_sequence: u64,
    pub writer: LogWriter,
}

/// Replays the log, truncates any torn tail, and opens the log for appending.
///
/// `from` is the [end](LogWriter::end) that the log had when its last sequence number was `after`. `replay` is called
/// for each later frame. Earlier frames are not read, so damage to them has no effect.
pub fn recover(
    directory: &Path,
    store_id: [u8; 16],
    from: Position,
    after: u64,
    replay: impl FnMut(Frame) -> Result<(), OpenError>,
) -> Result<RecoveredLog, OpenError> {
    resume(directory, store_id, scan(directory, store_id, from, after, replay)?)
}

/// The result of scanning a write-ahead log during recovery: its valid segment files and last sequence
/// number.
pub(crate) struct ScanResult {
    segments: VecDeque<Segment>,
    /// The bytes that were read from the newest segment, without a torn tail.
    open_bytes: Bytes,
    /// The position of `open_bytes`.
    open_start: Position,
    first: u64,
    last: u64,
}

/// Validates and replays the log without modifying any frame. This is the read phase of [`recover`].
pub(crate) fn scan(
    directory: &Path,
    store_id: [u8; 16],
    from: Position,
    after: u64,
    mut replay: impl FnMut(Frame) -> Result<(), OpenError>,
) -> Result<ScanResult, OpenError> {
    let numbers = list_segments(directory)?;
    let mut segments = VecDeque::new();
    let mut last = after;
    let mut open_bytes = Bytes::new();
    let mut open_start = from;
    let newest = numbers.last().copied();
    let needed = numbers.into_iter().filter(|&number| number >= from.segment);
    for (expected, number) in (from.segment..).zip(needed) {
        let path = segment_path(directory, number);
        let is_newest = newest == Some(number);
        if number != expected {
            return Err(OpenError::corrupt(segment_path(directory, expected), "a log segment is missing"));
        }
        let start = from.max(Position { segment: number, offset: 0 });
        let bytes = read_from(&path, start.offset).map_err(OpenError::unreadable(&path))?;
        let header_bytes = if start.offset > 0 {
            check_owner(&path, store_id, &bytes)?;
            0
        } else {
            check_format(&path, &bytes)?;
            match read_header(&bytes, store_id, number) {
                Some(first_sequence) if first_sequence == last + 1 => HEADER_BYTES,
                Some(_) => {
                    return Err(OpenError::corrupt(path, "batches before this log segment are missing"));
                }
                None if is_newest && !segments.is_empty() && bytes.len() <= HEADER_BYTES => {
                    // The process crashed while it created this segment, so nothing was ever appended.
                    fs::remove_file(&path).map_err(OpenError::io(&path))?;
                    sync_directory(directory).map_err(OpenError::io(directory))?;
                    break;
                }
                None => return Err(OpenError::corrupt(path, INVALID_HEADER)),
            }
        };
        let read = SegmentReader { path: &path, store_id: &store_id, is_newest };
        let torn_bytes = read.replay(bytes.slice(header_bytes..), &mut last, &mut replay)?;
        open_bytes = bytes.slice(..bytes.len() - torn_bytes);
        open_start = start;
        segments.push_back(Segment { number, last, bytes: start.offset + open_bytes.len() as u64 });
    }
    if segments.is_empty() {
        return Err(OpenError::corrupt(segment_path(directory, from.segment), "the commit log is missing"));
    }
    Ok(ScanResult { segments, open_bytes, open_start, first: from.segment, last })
}

const INVALID_HEADER: &str = "the segment header is invalid or belongs to another store";

/// Reads a segment from `offset` to its end.
fn read_from(path: &Path, offset: u64) -> io::Result<Bytes> {
    let mut file = File::open(path)?;
    let mut bytes = Vec::new();
    if file.metadata()?.len() < offset {
        // A crash cannot cause this, because a checkpoint syncs the log before it records the offset.
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the log ends before the last checkpoint"));
    }
    file.seek(SeekFrom::Start(offset))?;
    file.read_to_end(&mut bytes)?;
    Ok(bytes.into())
}

/// Checks that a segment of which only `tail` is needed belongs to this log.
///
/// A foreign or erased file would otherwise pass for a torn tail. Any one trace of the store's ID is enough, so that
/// damage to the header has no effect.
fn check_owner(path: &Path, store_id: [u8; 16], tail: &[u8]) -> Result<(), OpenError> {
    if Header::decode(&store_id, tail).is_some() {
        return Ok(());
    }
    let mut header = [0; HEADER_BYTES];
    File::open(path)
        .and_then(|mut file| file.read_exact(&mut header))
        .map_err(OpenError::unreadable(path))?;
    let is_ours = stored_id(&header) == store_id
        || intact_frames(store_id, read_from(path, 0).map_err(OpenError::unreadable(path))?).next().is_some();
    if is_ours { Ok(()) } else { Err(OpenError::corrupt(path, INVALID_HEADER)) }
}

/// Prepares a replayed log for appending: truncates any torn tail, deletes stale segments and opens the
/// writer. This is the write phase of [`recover`].
pub(crate) fn resume(
    directory: &Path,
    store_id: [u8; 16],
    scan_result: ScanResult,
) -> Result<RecoveredLog, OpenError> {
    let ScanResult { segments, open_bytes, open_start, first, last: last_sequence } = scan_result;
    let path = segment_path(directory, open_start.segment);
    let file = Some(reopen(&path, open_start.offset, &open_bytes).map_err(OpenError::io(&path))?);
    let reserved = open_start.offset + open_bytes.len() as u64;
    for stale in list_segments(directory)?.into_iter().filter(|&number| number < first) {
        let path = segment_path(directory, stale);
        fs::remove_file(&path).map_err(OpenError::io(path))?;
    }
    sync_directory(directory).map_err(OpenError::io(directory))?;
    Ok(RecoveredLog {
        last_sequence,
        writer: LogWriter {
            directory: directory.to_owned(),
            store_id,
            file,
            reserved,
            preallocation_delay: 0,
            segments,
        },
    })
}

/// Replays the intact frames of a corrupt log, and opens it for appending in a new segment. No existing file changes.
///
/// Reading starts at `from`, and skips the frames up to sequence number `last`. The sequence numbers that `replay`
/// receives increase, but have gaps.
pub fn salvage(
    directory: &Path,
    store_id: [u8; 16],
    from: Position,
    mut last: u64,
    mut replay: impl FnMut(Frame),
) -> Result<LogWriter, OpenError> {
    let old = list_segments(directory)?;
    for &segment in old.iter().filter(|number| **number >= from.segment) {
        let path = segment_path(directory, segment);
        let bytes = match read_from(&path, from.max(Position { segment, offset: 0 }).offset) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => continue,
            bytes => bytes.map_err(OpenError::io(&path))?,
        };
        for frame in intact_frames(store_id, bytes) {
            if frame.sequence > last {
                last = frame.sequence;
                replay(frame);
            }
        }
    }
    let number = old.last().map_or(from.segment, |newest| from.segment.max(*newest)) + 1;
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
///
/// A copy-on-write file system may have no space for that. The bytes are then read back from the device instead.
fn reopen(path: &Path, offset: u64, valid: &[u8]) -> io::Result<File> {
    let file = private_options().open(path)?;
    let rewritten = file.write_all_at(valid, offset);
    file.set_len(offset + valid.len() as u64)?;
    file.sync_all()?;
    match rewritten {
        Err(error) if Fault::of(&error) == Fault::NoSpace => {
            #[cfg(target_os = "linux")]
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
            if read_from(path, offset)? == valid { Ok(file) } else { Err(error) }
        }
        rewritten => rewritten.map(|()| file),
    }
}

/// Returns the number of the segment in the file `path`, or `None` if that is not the name of a segment.
pub fn segment_number(path: &Path) -> Option<u64> {
    let digits = path.file_name()?.to_str()?.strip_suffix(".log").filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

fn list_segments(directory: &Path) -> Result<Vec<u64>, OpenError> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(directory).map_err(OpenError::unreadable(directory))? {
        numbers.extend(segment_number(&entry.map_err(OpenError::io(directory))?.path()));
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
    /// Replays the frames in `rest`, and advances the sequence number `last`. Returns the length of the torn tail.
    fn replay(
        &self,
        mut rest: Bytes,
        last: &mut u64,
        mut replay: impl FnMut(Frame) -> Result<(), OpenError>,
    ) -> Result<usize, OpenError> {
        while !rest.is_empty() {
            let mut after = rest.clone();
            match decode_frame(self.store_id, &mut after) {
                Some(frame) if frame.sequence == *last + 1 => {
                    *last = frame.sequence;
                    rest = after;
                    replay(frame)?;
                }
                _ if self.is_newest && self.max_synced_sequence(&rest) <= *last => break,
                _ => {
                    return Err(OpenError::corrupt(
                        self.path,
                        format!("synced batch {} is corrupt", *last + 1),
                    ));
                }
            }
        }
        Ok(rest.len())
    }

    /// Returns the highest sequence number that any log entry header in `rest` reports as synced, which
    /// distinguishes corruption from a torn write.
    ///
    /// Headers have their own checksums, so the search does not need to read batches.
    fn max_synced_sequence(&self, rest: &[u8]) -> u64 {
        let mut highest = 0;
        let mut offset = 0;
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
