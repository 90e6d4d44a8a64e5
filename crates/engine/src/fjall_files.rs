//! Validates the files of a fjall database before fjall opens them.
//!
//! fjall deletes files that look like leftovers of an interrupted creation. If the 25-byte file `current` is
//! missing, it deletes the tree with all of its rows. It does not verify its table list, and deletes tables
//! that are not listed. Without a journal, it restarts its sequence numbers, so old rows supersede new rows.
//! fjall reports none of these cases as an error.
//!
//! A database that has ever held a checkpoint is therefore opened only if its trees are intact. Files that
//! hold no data are recreated if they are missing or corrupt.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use gramme_log::raw::{is_corruption, write_atomically};
use xxhash_rust::xxh3::xxh3_128;

use super::EngineError;

/// The content of the `version` file, which marks the format of a fjall storage engine database.
const VERSION: &[u8] = b"FJL\x03";

/// Checks the files of a fjall database before it is opened, fails if opening would lose rows, and recreates
/// missing files that hold no data.
pub(super) fn check(database: &Path) -> Result<(), EngineError> {
    let to_engine_error = |error: io::Error| EngineError {
        engine: "fjall",
        action: "open",
        message: error.to_string(),
        is_corruption: is_corruption(&error),
    };
    let trees = entries(&database.join("keyspaces")).map_err(to_engine_error)?;
    // Tree 0 stores the names of the other trees.
    if trees.len() < 2 || !trees.iter().any(|tree| tree.ends_with("0")) {
        return Err(EngineError::corruption("fjall", "open", "a tree is missing"));
    }
    for tree in trees {
        check_tables(&tree).map_err(to_engine_error)?;
    }
    recreate_missing_files(database).map_err(to_engine_error)
}

/// Verifies a fjall LSM tree's list of table files against the checksum in the tree's `current` file.
///
/// fjall itself refuses to open if a listed table is missing.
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
    if xxh3_128(&list) == checksum { Ok(()) } else { Err(corrupt("the table list is corrupt")) }
}

/// Recreates fjall's lock, journal and version files if they are missing. They hold no data.
fn recreate_missing_files(database: &Path) -> io::Result<()> {
    let is_journal = |file: &PathBuf| file.extension().is_some_and(|extension| extension == "jnl");
    let has_journal = entries(database)?.iter().any(is_journal);
    let missing = [("lock", &b""[..], true), ("0.jnl", b"", !has_journal), ("version", VERSION, true)];
    for (name, content, is_needed) in missing {
        let path = database.join(name);
        if is_needed && !path.exists() {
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

fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
}
