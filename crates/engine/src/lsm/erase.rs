//! Erases overwritten and deleted rows from the files.
//!
//! A merge of all runs would do that, but needs space for one table per run, and rewrites every row. An erasure instead visits
//! one table at a time, and copies only those that have garbage. Merges continue between its steps, and can copy a row whose
//! successor is in a run that they do not include. The result of a merge is therefore *unerased* if one of its inputs is.
//!
//! Keys can be confidential too, because those of an index contain values. The oldest tables go first, so that tombstones are no
//! longer needed when they are visited. The last step removes the keys that remain only as the bounds of spans.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::{fs, io};

use gramme_log::raw::sync_directory;
use lsm_tree::Table;

use super::table::{self, Pacer, file_bytes};
use super::{LsmEngine, NeededRows, catch_panic};
use crate::{EngineError, Erasable, ErasureStep, Supervisor};

impl LsmEngine {
    /// Replaces a table with a copy of its needed rows, unless it has no others. Returns the number of bytes read and written.
    fn erase_table(&self, id: u64, supervisor: &Supervisor) -> lsm_tree::Result<u64> {
        let tree = self.tree();
        let Some((run, table)) = tree.locate(id) else { return Ok(0) };
        let read_bytes = file_bytes(table);
        let mut pacer = Pacer::new(supervisor);
        let needed = NeededRows::find(&tree, run, table, |bytes| pacer.advance(bytes, 0))?;
        if !needed.rows.contains(&false) {
            self.unerased.lock().remove(&id);
            return Ok(read_bytes);
        }
        if !needed.fits(table, supervisor) {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        let writer = self.copy_rows(table, needed, supervisor)?;
        drop(tree);
        let copy = writer.finish(&self.opener)?;
        self.commit(|tree| tree.replace_table(id, copy.as_ref()))?;
        Ok(2 * read_bytes + copy.as_ref().map_or(0, file_bytes))
    }

    /// Returns the IDs and sizes of the tables that the erasure has yet to visit, the oldest first.
    fn unerased_tables(&self) -> Vec<(u64, u64)> {
        let tree = self.tree();
        let unerased = self.unerased.lock();
        let tables = tree.tables().filter(|table| unerased.contains(&table.id()));
        tables.map(|table| (table.id(), file_bytes(table))).collect()
    }
}

impl Erasable for LsmEngine {
    fn start_erasure(&self) {
        let ids = self.tree().tables().map(Table::id).collect();
        *self.unerased.lock() = ids;
    }

    fn erase(&self, supervisor: &Supervisor) -> Result<Option<ErasureStep>, EngineError> {
        catch_panic("erase deleted rows", || {
            let tables = self.unerased_tables();
            if let Some(((id, _), rest)) = tables.split_first() {
                let processed_bytes = self.erase_table(*id, supervisor)?;
                let remaining_bytes = rest.iter().map(|(_, bytes)| bytes).sum();
                return Ok(Some(ErasureStep { processed_bytes, remaining_bytes }));
            }
            // A purge would make the keys of its deleted rows the bounds of spans again.
            self.schedule.lock().cancel_purges();
            let spans = self.tree().trimmed_spans()?;
            self.commit(|tree| tree.replace_spans(spans))?;
            Ok(None)
        })
    }

    fn unused_files(&self) -> Result<Vec<PathBuf>, EngineError> {
        catch_panic("list its files", || {
            let directory = table::directory(&self.directory);
            let mut files = BTreeSet::new();
            for entry in fs::read_dir(&directory)? {
                files.insert(entry?.path());
            }
            sync_directory(&directory)?;
            for table in self.tree().tables() {
                files.remove(&table::path(&self.directory, table.id()));
            }
            Ok(files.into_iter().collect())
        })
    }
}
