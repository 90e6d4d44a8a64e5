//! The table list, which is the stored form of a tree. All rows depend on it, so it is kept in two identical files.
//!
//! ```text
//! "GRMTABLE" | u32 version = 1 | u32 runs | (u8 is partly merged | u32 spans | span*)* | u128 XXH3 of all earlier bytes
//! span:  u64 table ID | u128 XXH3 of the table | u32 length | start key | u32 length | end key
//! ```
//!
//! Numbers are little-endian, and the oldest run comes first. After a crash, one file may have the previous list. Either is
//! valid then, because a change deletes no table and reports no success before both files are durable.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use bytes::{Buf, BufMut};
use gramme_log::raw::{create_private_dir, persist_temp, sync_directory, write_temp};
use lsm_tree::Slice;
use xxhash_rust::xxh3::xxh3_128;

use super::tree::{Run, Span};
use super::{corrupt, table};
use crate::Fault;

const FILES: [&str; 2] = ["TABLE-LIST", "TABLE-LIST.copy"];
const HEADER: &[u8] = b"GRMTABLE\x01\0\0\0";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ListedTable {
    pub(super) id: u64,
    /// The XXH3 hash of the file.
    pub(super) checksum: u128,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TableList {
    pub(super) runs: Vec<Run<ListedTable>>,
}

impl TableList {
    /// Reads the list of an engine that may be open.
    pub(super) fn read(engine: &Path) -> io::Result<Self> {
        match Self::read_file(&engine.join(FILES[0])) {
            Err(error) if Fault::of(&error) == Fault::Corrupt => Self::read_file(&engine.join(FILES[1])),
            // A read error proves no corruption, even if the copy is corrupt.
            Err(error) if Fault::of(&error) == Fault::Device => {
                Self::read_file(&engine.join(FILES[1])).or(Err(error))
            }
            list => list,
        }
    }

    /// Reads the list of a closed engine, makes both files equal, and deletes the tables that a crash has left.
    pub(super) fn recover(engine: &Path) -> io::Result<Self> {
        let list = Self::read(engine)?;
        if FILES.iter().all(|name| Self::read_file(&engine.join(name)).is_ok_and(|copy| copy == list)) {
            // The last process may have ended before this list was durable.
            sync_directory(engine)?;
        } else {
            list.write(engine)?;
        }
        let listed: BTreeSet<u64> = list.spans().map(|span| span.table.id).collect();
        create_private_dir(&table::directory(engine))?;
        for entry in fs::read_dir(table::directory(engine))? {
            let entry = entry?;
            let id = entry.file_name().to_str().and_then(|name| name.parse().ok());
            if id.is_some_and(|id| !listed.contains(&id)) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(list)
    }

    pub(super) fn write(&self, engine: &Path) -> io::Result<()> {
        self.prepare(engine)?;
        Self::persist(engine)
    }

    /// Writes the list to temporary files. After an error, nothing has changed.
    pub(super) fn prepare(&self, engine: &Path) -> io::Result<()> {
        let encoded = self.encode();
        for name in FILES {
            write_temp(&engine.join(name), &encoded)?;
        }
        Ok(())
    }

    /// Puts the prepared list into effect. After an error, the next open may find either list.
    pub(super) fn persist(engine: &Path) -> io::Result<()> {
        for name in FILES {
            persist_temp(&engine.join(name))?;
        }
        Ok(())
    }

    /// Returns the size of both files.
    pub(super) fn disk_bytes(&self) -> u64 {
        (FILES.len() * self.encode().len()) as u64
    }

    pub(super) fn spans(&self) -> impl Iterator<Item = &Span<ListedTable>> {
        self.runs.iter().flat_map(|run| &run.spans)
    }

    pub(super) fn tables(&self) -> BTreeSet<ListedTable> {
        self.spans().map(|span| span.table).collect()
    }

    pub(super) fn next_table_id(&self) -> u64 {
        self.spans().map(|span| span.table.id + 1).max().unwrap_or(0)
    }

    /// Replaces tables with their `copies`, which are `None` if they have no rows.
    pub(super) fn replace_tables(&mut self, copies: &BTreeMap<u64, Option<ListedTable>>) {
        for run in &mut self.runs {
            run.spans.retain(|span| copies.get(&span.table.id) != Some(&None));
            for span in &mut run.spans {
                if let Some(Some(copy)) = copies.get(&span.table.id) {
                    span.table = *copy;
                }
            }
        }
    }

    fn read_file(path: &Path) -> io::Result<Self> {
        let bytes = fs::read(path)?;
        let invalid = || corrupt(path, "the table list is corrupt");
        let (content, checksum) = bytes.split_last_chunk().ok_or_else(invalid)?;
        if xxh3_128(content) != u128::from_le_bytes(*checksum) {
            return Err(invalid());
        }
        let Some(runs) = content.strip_prefix(HEADER) else {
            return Err(io::Error::other(format!(
                "{} was written by another version of Gramme",
                path.display()
            )));
        };
        Self::decode(runs).ok_or_else(invalid)
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = HEADER.to_vec();
        out.put_u32_le(self.runs.len() as u32);
        for run in &self.runs {
            out.put_u8(run.is_partly_merged.into());
            out.put_u32_le(run.spans.len() as u32);
            for Span { table, keys } in &run.spans {
                out.put_u64_le(table.id);
                out.put_u128_le(table.checksum);
                for key in [&keys.start, &keys.end] {
                    out.put_u32_le(key.len() as u32);
                    out.put_slice(key);
                }
            }
        }
        out.put_u128_le(xxh3_128(&out));
        out
    }

    fn decode(mut rest: &[u8]) -> Option<Self> {
        let mut list = Self::default();
        for _ in 0..rest.try_get_u32_le().ok()? {
            let mut run = Run { spans: Vec::new(), is_partly_merged: rest.try_get_u8().ok()? > 0 };
            for _ in 0..rest.try_get_u32_le().ok()? {
                let table =
                    ListedTable { id: rest.try_get_u64_le().ok()?, checksum: rest.try_get_u128_le().ok()? };
                run.spans.push(Span { table, keys: decode_key(&mut rest)?..decode_key(&mut rest)? });
            }
            list.runs.push(run);
        }
        rest.is_empty().then_some(list)
    }
}

fn decode_key(rest: &mut &[u8]) -> Option<Slice> {
    let length = rest.try_get_u32_le().ok()? as usize;
    rest.split_off(..length).map(Slice::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_matches_golden_file() {
        let span = Span { table: ListedTable { id: 7, checksum: 9 }, keys: "a".into().."bc".into() };
        let list = TableList { runs: vec![Run { spans: vec![span], is_partly_merged: true }] };
        let hex: String = list.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("../../tests/golden/table-list-1.hex").trim());
    }

    #[test]
    fn either_file_restores_the_other() {
        let directory = tempfile::tempdir().expect("a directory");
        let engine = directory.path();
        let list = TableList { runs: vec![Run { spans: Vec::new(), is_partly_merged: false }] };
        list.write(engine).expect("a list");
        for name in FILES.repeat(2) {
            fs::write(engine.join(name), "corrupt").expect("a file");
            assert_eq!(TableList::recover(engine).expect("a copy"), list);
        }
    }
}
