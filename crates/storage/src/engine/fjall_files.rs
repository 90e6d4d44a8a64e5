//! Checks the files of a fjall database before fjall opens them.
//!
//! fjall deletes what it takes for the remains of an interrupted creation. Without the 25 bytes of `current` it deletes a tree
//! with all of its rows. It does not check the list of its tables, and deletes those that are missing there. Without a journal it
//! numbers its writes from the beginning, so that old rows outrank new ones. None of that is an error for it.
//!
//! So a database that has ever held a checkpoint is opened only if its trees are whole. Files without data are made again.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use gramme_log::raw::{private_options, sync_directory};
use xxhash_rust::xxh3::xxh3_128;

use super::{EngineError, is_corruption};

/// The content of fjall's file `version`.
const VERSION: &[u8] = b"FJL\x03";

/// Fails if fjall would lose rows by opening this database.
pub(super) fn check(database: &Path) -> Result<(), EngineError> {
    let to_engine_error = |error: io::Error| EngineError {
        engine: "fjall",
        action: "open",
        message: error.to_string(),
        is_corruption: is_corruption(&error),
    };
    let trees = entries(&database.join("keyspaces")).map_err(to_engine_error)?;
    // One has the names of the others.
    if trees.len() < 2 || !trees.iter().any(|tree| tree.ends_with("0")) {
        return Err(EngineError::corruption("fjall", "open", "one of its trees is missing"));
    }
    for tree in trees {
        check_tables(&tree).map_err(to_engine_error)?;
    }
    recreate_missing_files(database).map_err(to_engine_error)
}

/// Checks the list of a tree's tables, which `current` names with its checksum. fjall itself refuses to open if a table of the
/// list is missing.
fn check_tables(tree: &Path) -> io::Result<()> {
    let corrupt =
        |reason: &str| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {reason}", tree.display()));
    let current = fs::read(tree.join("current"))?;
    let number = current.first_chunk().map(|bytes| u64::from_le_bytes(*bytes));
    let checksum = current.get(8..24).and_then(|bytes| bytes.try_into().ok()).map(u128::from_le_bytes);
    let (Some(number), Some(checksum)) = (number, checksum) else {
        return Err(corrupt("`current` is too short"));
    };
    let list = fs::read(tree.join(format!("v{number}")))?;
    if xxh3_128(&list) == checksum { Ok(()) } else { Err(corrupt("the list of its tables is damaged")) }
}

/// Makes the files again that hold nothing by themselves, if they are missing.
fn recreate_missing_files(database: &Path) -> io::Result<()> {
    let is_journal = |file: &PathBuf| file.extension().is_some_and(|extension| extension == "jnl");
    let has_journal = entries(database)?.iter().any(is_journal);
    let missing = [("lock", &b""[..], true), ("0.jnl", b"", !has_journal), ("version", VERSION, true)];
    for (name, content, is_needed) in missing {
        let path = database.join(name);
        if is_needed && !path.exists() {
            tracing::warn!(path = %path.display(), "the file was missing, and is made again");
            let mut file: File = private_options().create(true).open(&path)?;
            io::Write::write_all(&mut file, content)?;
            file.sync_all()?;
            sync_directory(database)?;
        }
    }
    Ok(())
}

fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
}
