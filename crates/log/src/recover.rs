//! Reads a log after a restart, and distinguishes torn tails from damage.
//!
//! A torn tail is normal after a crash: the missing data was never synced, so no sync was acknowledged. Damage in the middle
//! of the log is not normal, and must not be mistaken for a torn tail. So each frame records up to which sequence the log
//! was *synced* when the frame was written. If a frame is bad, but a later header says that it was synced, the log is
//! damaged. Otherwise the bad frame begins the torn tail.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

use bytes::{Buf, Bytes};

use crate::error::OpenError;
use crate::files::{make_private, private_options, sync_directory};
use crate::frame::{self, Frame, Header, take_frame};
use crate::writer::{HEADER, LogWriter, MAGIC, Segment, segment_path};

/// Where a log begins.
pub(crate) struct Oldest {
    /// The number of the segment.
    pub(crate) number: u64,
    pub(crate) store: [u8; 16],
    /// The sequence of its first frame.
    pub(crate) first: u64,
}

/// The oldest segment of a log, or `None` if there is no log yet. A crash may have interrupted the creation of the first
/// segment, before its header was durable. Then nothing was ever appended, and it is removed.
pub(crate) fn oldest(directory: &Path) -> Result<Option<Oldest>, OpenError> {
    let numbers = list_segments(directory)?;
    let Some(&number) = numbers.first() else { return Ok(None) };
    let path = segment_path(directory, number);
    let mut header = Vec::new();
    let read = File::open(&path).and_then(|file| file.take(HEADER as u64 + 1).read_to_end(&mut header));
    read.map_err(OpenError::io(&path))?;
    let is_begun = header.len() < HEADER || header.len() == HEADER && header.iter().all(|byte| *byte == 0);
    if numbers == [1] && is_begun {
        fs::remove_file(&path).map_err(OpenError::io(&path))?;
        return Ok(None);
    }
    let store = header.get(16..32).and_then(|store| store.try_into().ok()).unwrap_or_default();
    match read_header(&header.into(), store, number) {
        Some(first) => Ok(Some(Oldest { number, store, first })),
        None => Err(OpenError::damaged(path, "it is not a segment of a log")),
    }
}

/// The result of reading a log.
pub struct Recovered {
    pub last: u64,
    pub writer: LogWriter,
}

/// Reads the log from segment `first` on and passes each frame after `after` to `replay`. Then cuts off a torn tail and
/// opens the log for appending.
pub fn recover(
    directory: &Path,
    store: [u8; 16],
    first: u64,
    after: u64,
    replay: impl FnMut(Frame) -> Result<(), OpenError>,
) -> Result<Recovered, OpenError> {
    resume(directory, store, scan(directory, store, first, after, replay)?)
}

/// What is valid in a log.
pub(crate) struct Scanned {
    segments: VecDeque<Segment>,
    /// The newest segment, without a torn tail.
    open_bytes: Bytes,
    newest: u64,
    first: u64,
    last: u64,
}

/// The part of [`recover`] that reads, and changes no frame.
pub(crate) fn scan(
    directory: &Path,
    store: [u8; 16],
    first: u64,
    after: u64,
    mut replay: impl FnMut(Frame) -> Result<(), OpenError>,
) -> Result<Scanned, OpenError> {
    let numbers = list_segments(directory)?;
    let mut segments = VecDeque::new();
    let mut last = None;
    let mut open_bytes = Bytes::new();
    let newest = numbers.iter().copied().max();
    let needed = numbers.into_iter().filter(|&number| number >= first);
    for (expected, number) in (first..).zip(needed) {
        let path = segment_path(directory, number);
        if number != expected {
            return Err(OpenError::damaged(segment_path(directory, expected), "a log segment is missing"));
        }
        let bytes = Bytes::from(fs::read(&path).map_err(OpenError::unreadable(&path))?);
        let Some(first_sequence) = read_header(&bytes, store, number) else {
            if newest == Some(number) && last.is_some() && bytes.len() <= HEADER {
                // The process crashed while it created this segment, so nothing was ever appended.
                fs::remove_file(&path).map_err(OpenError::io(&path))?;
                sync_directory(directory).map_err(OpenError::io(directory))?;
                break;
            }
            return Err(OpenError::damaged(path, "it is not a segment of this store's log"));
        };
        if last.is_some_and(|last| first_sequence != last + 1) || first_sequence > after + 1 && last.is_none()
        {
            return Err(OpenError::damaged(path, "batches before this log segment are missing"));
        }
        let read = Segmented { path: &path, store: &store, is_newest: newest == Some(number) };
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
        return Err(OpenError::damaged(segment_path(directory, first), "the commit log is missing"));
    };
    let path = segment_path(directory, open.number);
    if last < after {
        // A crash cannot cause this, because a checkpoint syncs the log before it writes to the engine.
        return Err(OpenError::damaged(path, "the log ends before the last checkpoint"));
    }
    Ok(Scanned { newest: open.number, segments, open_bytes, first, last })
}

/// The part of [`recover`] that writes.
pub(crate) fn resume(directory: &Path, store: [u8; 16], scanned: Scanned) -> Result<Recovered, OpenError> {
    let Scanned { segments, open_bytes, newest, first, last } = scanned;
    let path = segment_path(directory, newest);
    let file = reopen(&path, &open_bytes).map_err(OpenError::io(&path))?;
    let reserved = open_bytes.len() as u64;
    for stale in list_segments(directory)?.into_iter().filter(|&number| number < first) {
        let path = segment_path(directory, stale);
        fs::remove_file(&path).map_err(OpenError::io(path))?;
    }
    sync_directory(directory).map_err(OpenError::io(directory))?;
    Ok(Recovered {
        last,
        writer: LogWriter { directory: directory.to_owned(), store, file, reserved, segments },
    })
}

/// Begins a new segment behind a log that is damaged. The segments before it are deleted by the next checkpoint, like any that
/// are no longer needed.
pub fn continue_after_damage(directory: &Path, store: [u8; 16], last: u64) -> Result<LogWriter, OpenError> {
    make_private(directory).map_err(OpenError::io(directory))?;
    let old = list_segments(directory)?;
    let number = old.last().map_or(1, |newest| newest + 1);
    let mut writer = LogWriter::create(directory, store, number, last).map_err(OpenError::io(directory))?;
    for number in old.into_iter().rev() {
        writer.segments.push_front(Segment { number, last, bytes: 0 });
    }
    Ok(writer)
}

/// Opens the newest segment for appending after its valid bytes, and makes these durable. It writes them again, because a
/// sync may have failed before the restart. Then the kernel may consider them clean although they never reached the device,
/// and another sync would do nothing.
fn reopen(path: &Path, good: &[u8]) -> io::Result<File> {
    let mut file = private_options().open(path)?;
    file.write_all(good)?;
    file.set_len(good.len() as u64)?;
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

/// The first sequence in a segment, from its header. Returns `None` if the header is invalid.
fn read_header(bytes: &Bytes, store: [u8; 16], number: u64) -> Option<u64> {
    let header = bytes.get(..HEADER)?;
    let (body, checksum) = header.split_last_chunk::<4>()?;
    let whole = crc32fast::hash(body) == u32::from_le_bytes(*checksum) && body.starts_with(MAGIC);
    let mut rest = &body[8..];
    let ours = rest.get_u64_le() == number && rest.starts_with(&store);
    rest.advance(16);
    let first_sequence = rest.get_u64_le();
    // Sequences start at 1.
    (whole && ours && first_sequence > 0).then_some(first_sequence)
}

/// A segment that is being read.
struct Segmented<'a> {
    path: &'a Path,
    store: &'a [u8; 16],
    is_newest: bool,
}

impl Segmented<'_> {
    /// Replays all valid frames. Returns where they end, and the sequence of the last one.
    fn replay(
        &self,
        bytes: &Bytes,
        first_sequence: u64,
        mut replay: impl FnMut(Frame) -> Result<(), OpenError>,
    ) -> Result<(usize, u64), OpenError> {
        let mut rest = bytes.slice(HEADER..);
        let mut last = first_sequence - 1;
        while !rest.is_empty() {
            let at = bytes.len() - rest.len();
            let mut after = rest.clone();
            match take_frame(self.store, &mut after) {
                Some(frame) if frame.sequence == last + 1 => {
                    last = frame.sequence;
                    rest = after;
                    replay(frame)?;
                }
                _ if self.is_newest && self.synced_beyond(&rest) <= last => return Ok((at, last)),
                _ => {
                    let what = format!("a synced batch is damaged, at byte {at}");
                    return Err(OpenError::damaged(self.path, what));
                }
            }
        }
        Ok((bytes.len(), last))
    }

    /// The highest sequence that a later header reports as synced. Headers have their own checksums, so this can search all
    /// remaining bytes without reading batches.
    fn synced_beyond(&self, rest: &[u8]) -> u64 {
        let (mut highest, mut at) = (0, 0);
        while let Some(left) = rest.get(at..).filter(|left| !left.is_empty()) {
            match Header::read(self.store, left) {
                Some(header) => {
                    highest = highest.max(header.synced);
                    at += header.size();
                }
                // Mostly a megabyte of zeros.
                None => at += 1 + left[1..].iter().take_while(|byte| **byte != frame::MAGIC[0]).count(),
            }
        }
        highest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_that_begins_with_no_batch_is_none_of_ours() {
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
