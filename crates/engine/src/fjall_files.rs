//! Validates the files of a fjall database before fjall opens them, and edits its table list.
//!
//! fjall deletes files that look like leftovers of an interrupted creation. If the 25-byte file `current` is
//! missing, it deletes the tree with all of its rows. It does not verify its table list, and deletes tables
//! that are not listed. Without a journal, it restarts its sequence numbers, so old rows supersede new rows.
//! fjall reports none of these cases as an error.
//!
//! A database that has ever held a checkpoint is therefore opened only if its trees are intact. Files that
//! hold no data are recreated if they are missing or corrupt.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Cursor, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, TryGetError};
use fjall::{AnyTree, Keyspace};
use gramme_log::raw::{sync_directory, write_atomically};
use lsm_tree::SequenceNumberCounter;
use xxhash_rust::xxh3::xxh3_128;

use super::EngineError;

/// The tree in which fjall stores the name and the options of the other tree.
pub(super) const NAMES_TREE: &str = "keyspaces/0";
pub(super) const ROWS_TREE: &str = "keyspaces/1";
/// The content of the `version` file, which marks the format of a fjall storage engine database.
const VERSION: &[u8] = b"FJL\x03";

/// Checks the files of a fjall database before it is opened, fails if opening would lose rows, and recreates
/// missing files that hold no data.
pub(super) fn check(database: &Path) -> Result<(), EngineError> {
    let check = || {
        for tree in [ROWS_TREE, NAMES_TREE] {
            let list = TableList::read(&database.join(tree))?;
            list.tables().try_for_each(|table| check_trailer(&list.path_of(table.id)))?;
            // fjall deletes the tables of earlier lists, and the last run may have ended before this one was durable.
            sync_directory(&list.tree)?;
        }
        recreate_missing_files(database)
    };
    check().map_err(|error| EngineError::io("fjall", "open", &error))
}

/// An entry of a [`TableList`].
#[derive(Clone, Copy, Debug)]
pub(super) struct ListedTable {
    pub(super) id: u64,
    /// The XXH3 hash of the file.
    pub(super) checksum: u128,
    /// The number that is added to the sequence number of each row.
    pub(super) base_seqno: u64,
}

/// The new table for each of some table IDs, or `None` if the table is removed.
pub(super) type Replacements = BTreeMap<u64, Option<ListedTable>>;

/// The tables of an LSM tree. The file `current` names the file `vNUMBER`, an archive whose section `tables` lists them:
///
/// ```text
/// current  u64 number | u128 XXH3 of the archive | u8 0
/// tables   u8 levels | (u8 runs | (u32 tables | (u64 ID | u8 0 | u128 checksum | u64 base seqno)*)*)*
/// ```
#[derive(Debug)]
pub(super) struct TableList {
    pub(super) tree: PathBuf,
    pub(super) number: u64,
    /// The contents of `current`, followed by the archive.
    encoded: Vec<u8>,
    sections: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The sorted runs of each level.
    levels: Vec<Vec<Vec<ListedTable>>>,
}

impl TableList {
    const SECTION: &[u8] = b"tables";
    const CURRENT_BYTES: usize = 25;
    const COPY_FILE: &str = "list-copy";

    pub(super) fn read(tree: &Path) -> io::Result<Self> {
        let mut encoded = fs::read(tree.join("current"))?;
        let number =
            encoded.as_slice().try_get_u64_le().map_err(|_| corrupt(tree, "`current` is too short"))?;
        encoded.extend(fs::read(tree.join(format!("v{number}")))?);
        Self::decode(tree, encoded)
    }

    /// Keeps a second copy of the list, without which all rows would depend on these few bytes.
    pub(super) fn save_copy(&self) -> io::Result<()> {
        write_atomically(&self.tree.join(Self::COPY_FILE), &self.encoded)
    }

    /// Reads the second copy of the list. Fails if one of its tables no longer exists.
    ///
    /// Otherwise even an outdated copy loses nothing, because the engine's sync updates the copy.
    pub(super) fn read_copy(tree: &Path) -> io::Result<Self> {
        let copy = Self::decode(tree, fs::read(tree.join(Self::COPY_FILE))?)?;
        copy.tables().try_for_each(|table| fs::metadata(copy.path_of(table.id)).map(drop))?;
        Ok(copy)
    }

    /// Deletes the tables that are not in this list, which an interrupted operation has left. The tree must be closed.
    pub(super) fn remove_unlisted_tables(&self) -> io::Result<()> {
        // The last run may have ended before this list was durable.
        sync_directory(&self.tree)?;
        let directory = self.tree.join("tables");
        let listed = BTreeSet::from_iter(self.tables().map(|table| table.id));
        fs::create_dir_all(&directory)?;
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let id = entry.file_name().to_str().and_then(|name| name.parse().ok());
            if id.is_some_and(|id| !listed.contains(&id)) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    fn decode(tree: &Path, encoded: Vec<u8>) -> io::Result<Self> {
        let (mut current, archive) = encoded
            .split_at_checked(Self::CURRENT_BYTES)
            .ok_or_else(|| corrupt(tree, "the table list is too short"))?;
        let number = current.get_u64_le();
        let checksum = current.get_u128_le();
        if xxh3_128(archive) != checksum {
            return Err(corrupt(tree, "the table list is corrupt"));
        }
        let reader = sfa::Reader::from_reader(&mut Cursor::new(&archive)).map_err(io::Error::other)?;
        let section = |entry: &sfa::TocEntry| {
            (entry.name().to_vec(), archive[entry.pos() as usize..][..entry.len() as usize].to_vec())
        };
        let mut sections: BTreeMap<_, _> = reader.toc().iter().map(section).collect();
        let levels =
            decode_levels(&sections.remove(Self::SECTION).unwrap_or_default()).map_err(io::Error::other)?;
        Ok(Self { tree: tree.to_owned(), number, encoded, sections, levels })
    }

    /// Makes this list the one in effect, under its own number.
    pub(super) fn write(&self) -> io::Result<()> {
        let (current, archive) = self.encoded.split_at(Self::CURRENT_BYTES);
        write_atomically(&self.tree.join(format!("v{}", self.number)), archive)?;
        write_atomically(&self.tree.join("current"), current)
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = ListedTable> {
        self.levels.iter().flatten().flatten().copied()
    }

    pub(super) fn path_of(&self, id: u64) -> PathBuf {
        table_path(&self.tree, id)
    }

    /// Replaces tables atomically. A new table must not overlap the tables that remain in its run.
    pub(super) fn replace(mut self, replacements: &Replacements) -> io::Result<()> {
        let replace = |table: &ListedTable| replacements.get(&table.id).copied().unwrap_or(Some(*table));
        let mut tables = vec![self.levels.len() as u8];
        for level in &self.levels {
            let runs = level.iter().map(|run| run.iter().filter_map(replace).collect::<Vec<_>>());
            let runs: Vec<_> = runs.filter(|run| !run.is_empty()).collect();
            tables.put_u8(runs.len() as u8);
            for run in runs {
                tables.put_u32_le(run.len() as u32);
                for table in run {
                    tables.put_u64_le(table.id);
                    tables.put_u8(0);
                    tables.put_u128_le(table.checksum);
                    tables.put_u64_le(table.base_seqno);
                }
            }
        }
        self.sections.insert(Self::SECTION.to_vec(), tables);
        let mut archive = sfa::Writer::from_writer(Cursor::new(Vec::new()));
        for (name, content) in self.sections {
            archive.start(name)?;
            archive.write_all(&content)?;
        }
        let number = self.number + 1;
        let archive = archive.into_inner().map_err(io::Error::other)?.into_inner();
        let encoded = [&number.to_le_bytes()[..], &xxh3_128(&archive).to_le_bytes(), &[0], &archive].concat();
        Self::decode(&self.tree, encoded)?.write()
    }
}

fn decode_levels(mut rest: &[u8]) -> Result<Vec<Vec<Vec<ListedTable>>>, TryGetError> {
    let table = |rest: &mut &[u8]| {
        let id = rest.try_get_u64_le()?;
        let _checksum_type = rest.try_get_u8()?;
        Ok(ListedTable { id, checksum: rest.try_get_u128_le()?, base_seqno: rest.try_get_u64_le()? })
    };
    let run = |rest: &mut &[u8]| (0..rest.try_get_u32_le()?).map(|_| table(rest)).collect();
    let level = |rest: &mut &[u8]| (0..rest.try_get_u8()?).map(|_| run(rest)).collect();
    (0..rest.try_get_u8()?).map(|_| level(&mut rest)).collect()
}

/// Verifies the table of contents at the end of a table, whose offsets and lengths fjall uses before it verifies them.
///
/// ```text
/// contents | magic and versions (6) | u128 XXH3 of the contents | u64 their offset | u64 their length
/// ```
pub(super) fn check_trailer(table: &Path) -> io::Result<()> {
    const TRAILER_BYTES: usize = 38;
    const MAX_TAIL_BYTES: u64 = 1 << 10;
    let file = File::open(table)?;
    let length = file.metadata()?.len();
    let start = length.saturating_sub(MAX_TAIL_BYTES);
    let mut tail = vec![0; (length - start) as usize];
    file.read_exact_at(&mut tail, start)?;
    let is_intact = tail.split_last_chunk::<TRAILER_BYTES>().is_some_and(|(before, trailer)| {
        let mut trailer = &trailer[6..];
        let checksum = trailer.get_u128_le();
        let offset = trailer.get_u64_le();
        offset.checked_sub(start).and_then(|at| before.get(at as usize..)).map(xxh3_128) == Some(checksum)
    });
    if is_intact { Ok(()) } else { Err(corrupt(table, "the table's trailer is corrupt")) }
}

pub(super) fn table_path(tree: &Path, id: u64) -> PathBuf {
    tree.join("tables").join(id.to_string())
}

/// Returns the counter that assigns IDs to new tables.
pub(super) fn table_ids(rows: &Keyspace) -> &SequenceNumberCounter {
    match &rows.tree {
        AnyTree::Standard(tree) => &tree.table_id_counter,
        AnyTree::Blob(tree) => &tree.index.table_id_counter,
    }
}

pub(super) fn corrupt(path: &Path, reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {reason}", path.display()))
}

/// Recreates fjall's lock, journal and version files if they are missing, and empties the journal. They hold no data.
fn recreate_missing_files(database: &Path) -> io::Result<()> {
    File::create(database.join("0.jnl"))?;
    for (name, content) in [("lock", &b""[..]), ("version", VERSION)] {
        let path = database.join(name);
        if !path.try_exists()? {
            tracing::warn!(path = %path.display(), "recreating a missing fjall file");
            write_atomically(&path, content)?;
        }
    }
    Ok(())
}

/// Rewrites the version file of a database if it exists and is corrupt.
///
/// Any other content is corruption, because a later format also has a higher version in the store's identity file.
pub(super) fn repair_version_file(database: &Path) -> io::Result<()> {
    let path = database.join("version");
    if fs::read(&path).is_ok_and(|version| version != VERSION) {
        tracing::warn!(path = %path.display(), "rewriting a corrupt fjall version file");
        write_atomically(&path, VERSION)?;
    }
    Ok(())
}
