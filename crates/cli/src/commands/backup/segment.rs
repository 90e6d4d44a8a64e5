//! Segment files, each of which holds the backup of one partition.
//!
//! ```text
//! "GRMROWS1" | rows, ordered by key hash | leaves: (u32 index, optional digest)* | u32 length of the leaves
//! ```
//!
//! A Merkle leaf's digest is stored only if it matches the rows that were read. Otherwise, a key written
//! between the digest request and the row request could stay in the backup: deleting the key restores the old
//! digest, so the next backup would reuse the rows that contain it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom, Write};
use std::iter::Peekable;
use std::path::Path;

use anyhow::{Context, ensure};
use bytes::Bytes;
use gramme_admin::rows::Row;
use gramme_api::digest_of;
use gramme_base::{Codec, NewerFormatError};
use gramme_config::files::create_private_dir;
use gramme_config::time::unix_time;
use gramme_object::Object;

use super::manifest::{ROWS_DIR, Segment};
use super::source::{Leaves, Source};

const MAGIC: &[u8; 8] = b"GRMROWS1";
const WRITE_BUFFER_BYTES: usize = 1 << 20;

pub(super) struct PartitionBackupResult {
    /// The manifest entry for the partition's backup file, or `None` if the partition is empty.
    pub(super) segment: Option<Segment>,
    pub(super) bytes_read: u64,
}

type Rows = Box<dyn Iterator<Item = std::io::Result<Row>>>;

pub(super) struct SegmentReader {
    leaves: Leaves,
    pub(super) rows: Rows,
}

/// Verifies the checksum of a partition's backup file and opens it for reading.
pub(super) fn open(directory: &Path, segment: &Segment) -> anyhow::Result<SegmentReader> {
    let path = directory.join(ROWS_DIR).join(&segment.file);
    let open = || -> anyhow::Result<SegmentReader> {
        let mut hasher = blake3::Hasher::new();
        let mut file = File::open(&path)?;
        let size = std::io::copy(&mut file, &mut hasher)?;
        ensure!(
            hasher.finalize().to_hex().as_str() == segment.blake3,
            "the file is corrupt: checksum mismatch"
        );
        read(file, size)
    };
    open().with_context(|| format!("{}", path.display()))
}

/// Parses a backup segment file of `size` bytes. The rows are read lazily.
fn read(mut file: impl Read + Seek + 'static, size: u64) -> anyhow::Result<SegmentReader> {
    let unsupported = "unsupported backup file format";
    let (mut magic, mut length) = ([0; MAGIC.len()], [0; 4]);
    // The last byte of the magic number is the version, which determines the rest of the format.
    file.seek(SeekFrom::Start(0))?;
    file.read_exact(&mut magic).context(unsupported)?;
    if magic[..7] == MAGIC[..7] && magic[7] > MAGIC[7] {
        return Err(NewerFormatError::new("the file").into());
    }
    let end = size.checked_sub(length.len() as u64).context(unsupported)?;
    file.seek(SeekFrom::Start(end))?;
    file.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length);
    let rows_end = end.checked_sub(length.into()).context(unsupported)?;
    file.seek(SeekFrom::Start(rows_end))?;
    let mut leaves = Vec::new();
    file.by_ref().take(length.into()).read_to_end(&mut leaves)?;
    let leaves = Vec::<(u32, Option<String>)>::decode_exact(Bytes::from(leaves))?.into_iter().collect();
    file.seek(SeekFrom::Start(MAGIC.len() as u64))?;
    let rows = rows_end.checked_sub(MAGIC.len() as u64).filter(|_| magic == *MAGIC).context(unsupported)?;
    let mut rows = BufReader::new(file).take(rows);
    Ok(SegmentReader {
        leaves,
        rows: Box::new(std::iter::from_fn(move || Row::read_from(&mut rows).transpose())),
    })
}

struct SegmentWriter<W> {
    out: W,
    hasher: blake3::Hasher,
    buffer: Vec<u8>,
    keys: u64,
    bytes: u64,
    now: u64,
}

impl<W: Write> SegmentWriter<W> {
    fn new(out: W) -> Self {
        let (hasher, buffer) = (blake3::Hasher::new(), MAGIC.to_vec());
        Self { out, hasher, buffer, keys: 0, bytes: 0, now: unix_time().as_millis() as u64 }
    }

    /// Appends a key to the partition's backup file, unless all its versions are deleted or expired.
    fn add(&mut self, row: &Row, object: Object) -> anyhow::Result<()> {
        if object.purged_at(self.now).has_value() {
            row.write_to(&mut self.buffer);
            self.keys += 1;
        }
        if self.buffer.len() >= WRITE_BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> anyhow::Result<()> {
        self.hasher.update(&self.buffer);
        self.bytes += self.buffer.len() as u64;
        self.out.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    fn finish(mut self, leaves: Leaves, partition: u32, file: String) -> anyhow::Result<Segment> {
        let leaves = leaves.into_iter().collect::<Vec<_>>().to_bytes();
        self.buffer.extend_from_slice(&leaves);
        // There are at most 64 leaves, so the length fits.
        self.buffer.extend_from_slice(&(leaves.len() as u32).to_le_bytes());
        self.flush()?;
        let blake3 = self.hasher.finalize().to_hex().to_string();
        Ok(Segment { partition, file, keys: self.keys, bytes: self.bytes, blake3 })
    }
}

/// Backs up a partition: changed Merkle leaves from the cluster, the rest from the previous backup.
pub(super) fn copy(
    source: &Source,
    directory: &Path,
    partition: u32,
    run: u64,
    previous: Option<&Segment>,
) -> anyhow::Result<PartitionBackupResult> {
    let Some(leaves) = source.leaves_if_any(partition)? else {
        return Ok(PartitionBackupResult { segment: None, bytes_read: 0 });
    };
    let previous =
        match previous.map(|segment| open(directory, segment).map(|reader| (segment, reader))).transpose() {
            Err(error) if !error.is::<NewerFormatError>() => {
                eprintln!("gramme: {error:#}; reading this partition from the cluster instead");
                None
            }
            opened => opened?,
        };
    if let Some((segment, reader)) = &previous
        && reader.leaves == leaves
        && leaves.values().all(Option::is_some)
    {
        return Ok(PartitionBackupResult { segment: Some((*segment).clone()), bytes_read: 0 });
    }
    let (previous_leaves, rows) = previous.map_or_else(
        || (Leaves::new(), Box::new(std::iter::empty()) as Rows),
        |(_, reader)| (reader.leaves, reader.rows),
    );
    create_private_dir(&directory.join(ROWS_DIR))?;
    let file = format!("{partition:05}-{run}.rows");
    let path = directory.join(ROWS_DIR).join(&file);
    let out = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
    let mut backup = PartitionBackup {
        source,
        partition,
        previous_leaves,
        leaves,
        bytes_read: 0,
        writer: SegmentWriter::new(out),
    };
    backup.copy_leaves(rows.peekable())?;
    let PartitionBackup { leaves, bytes_read, writer, .. } = backup;
    Ok(PartitionBackupResult { segment: Some(writer.finish(leaves, partition, file)?), bytes_read })
}

struct PartitionBackup<'a, W> {
    source: &'a Source,
    partition: u32,
    previous_leaves: Leaves,
    leaves: Leaves,
    bytes_read: u64,
    writer: SegmentWriter<W>,
}

impl<W: Write> PartitionBackup<'_, W> {
    fn is_unchanged(&self, leaf: u32) -> bool {
        let now = self.leaves.get(&leaf);
        now == self.previous_leaves.get(&leaf) && now != Some(&None)
    }

    /// Writes a partition's backup rows, fetching changed Merkle leaves and reusing unchanged ones.
    fn copy_leaves(&mut self, mut rows: Peekable<Rows>) -> anyhow::Result<()> {
        let mut remaining = self.source.all_leaves().peekable();
        while let Some(leaf) = remaining.next() {
            let (unchanged, mut end) = (self.is_unchanged(leaf), leaf);
            while let Some(next) = remaining.next_if(|next| self.is_unchanged(*next) == unchanged) {
                end = next;
            }
            let range = |leaf| self.source.leaf_range(self.partition, leaf);
            let (first, last) = (range(leaf).0, range(end).1);
            while let Some(row) = rows.next_if(|row| row.as_ref().is_ok_and(|row| row.hash <= last)) {
                let row = row?;
                if unchanged {
                    self.writer.add(&row, Object::decode(&row.object)?)?;
                }
            }
            // An unreadable row must not be mistaken for the end of the file.
            if let Some(Err(_)) = rows.peek() {
                rows.next().transpose()?;
            }
            if !unchanged {
                self.read_leaves(leaf, end, (first, last))?;
            }
        }
        Ok(())
    }

    fn read_leaves(&mut self, from: u32, to: u32, range: (u64, u64)) -> anyhow::Result<()> {
        let Self { source, partition, leaves, writer, .. } = self;
        let mut digests = LeafDigests::default();
        self.bytes_read += source.rows(*partition, Some(range), |row| {
            let object = Object::decode(&row.object)?;
            digests.add(source.leaf_of(row.hash), &row, &object);
            writer.add(&row, object)
        })?;
        digests.clear_mismatched(leaves.range_mut(from..=to));
        Ok(())
    }
}

/// The key count and digest sum of each Merkle leaf, computed from rows as the owners do.
#[derive(Default)]
struct LeafDigests(BTreeMap<u32, (u64, u128)>);

impl LeafDigests {
    fn add(&mut self, leaf: u32, row: &Row, object: &Object) {
        let digest = digest_of(&row.key, object).0;
        if digest != 0 {
            let (count, sum) = self.0.entry(leaf).or_default();
            (*count, *sum) = (*count + 1, sum.wrapping_add(digest));
        }
    }

    /// Clears the Merkle leaf digests that do not match the rows that the backup read.
    fn clear_mismatched<'a>(&self, reported: impl Iterator<Item = (&'a u32, &'a mut Option<String>)>) {
        for (leaf, reported) in reported {
            let (count, sum) = self.0.get(leaf).copied().unwrap_or_default();
            *reported = reported.take().filter(|reported| *reported == format!("{count:x}-{sum:x}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use gramme_object::{Content, Key, Sibling, Timestamp};
    use gramme_vclock::{Actor, Context, Dot};

    use super::*;

    fn row(key: &str) -> (Row, Object) {
        let content = Some(Content::from_body(b"v"));
        let sibling = Sibling {
            timestamp: Timestamp::from_millis(1),
            write_id: 2,
            expires_at_ms: None,
            content,
            origin: Default::default(),
            strict: None,
        };
        let object = Object::from_write(&Context::new(), Dot::new(Actor(3), 4), sibling);
        let key = Key::new("default", "b", key).expect("a key");
        (Row { hash: 7, key, object: object.encode().into() }, object)
    }

    /// Checks that a leaf digest is dropped if a key was written after the digests were requested.
    ///
    /// Storing the digest would keep that key in all later backups after it is deleted.
    #[test]
    fn digest_is_dropped_if_rows_do_not_match() {
        let ((row, object), (late, late_object)) = (self::row("k"), self::row("late"));
        let digest = digest_of(&row.key, &object).0;
        let reported = || Leaves::from([(0, Some(format!("1-{digest:x}"))), (1, None)]);
        let (mut digests, mut leaves) = (LeafDigests::default(), reported());
        digests.add(0, &row, &object);
        digests.clear_mismatched(leaves.iter_mut());
        assert_eq!(leaves, reported());
        digests.add(0, &late, &late_object);
        digests.clear_mismatched(leaves.iter_mut());
        assert_eq!(leaves, Leaves::from([(0, None), (1, None)]));
    }

    /// Checks that the segment file format has not changed.
    #[test]
    fn format_matches_golden_file() {
        let (row, object) = row("k");
        let mut bytes = Vec::new();
        let mut writer = SegmentWriter::new(&mut bytes);
        writer.add(&row, object.clone()).expect("a row");
        writer.add(&row, Object::new()).expect("a key without a value is skipped");
        let leaves = Leaves::from([(5, Some("1-2".to_owned())), (6, None)]);
        let segment = writer.finish(leaves.clone(), 0, "f".to_owned()).expect("a file");
        assert_eq!((segment.keys, segment.bytes), (1, bytes.len() as u64));
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let golden = include_str!("../../../tests/golden/rows-1.hex").trim();
        assert!(hex == golden, "the format has changed; it is now\n{hex}");
        let reader = read(Cursor::new(bytes.clone()), bytes.len() as u64).expect("a valid segment");
        assert_eq!(reader.leaves, leaves);
        assert_eq!(reader.rows.map(|row| row.expect("a row")).collect::<Vec<_>>(), [row]);
        for end in 0..bytes.len() {
            let truncated = read(Cursor::new(bytes[..end].to_vec()), end as u64);
            assert!(
                truncated.is_err()
                    || truncated
                        .is_ok_and(|truncated| truncated.rows.map(Result::ok).any(|row| row.is_none())),
                "{end}"
            );
        }
    }

    #[test]
    fn newer_segment_is_recognized() {
        assert!(read(Cursor::new(b"GRMROWS2"), 8).is_err_and(|error| error.is::<NewerFormatError>()));
    }
}
