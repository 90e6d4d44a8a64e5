//! Packs of rows, their indexes, and the catalog that lists the packs of a backup.

use anyhow::{Context, ensure};
use bytes::Bytes;
use gramme_base::{Codec, structs};

use crate::encryption::{IndexKey, decompress};
use crate::location::{DataFile, Directory, Location};
use crate::manifest::Manifest;

/// Returns the *position* of a key hash: its upper bits, which are enough to identify a Merkle leaf.
pub(crate) const fn position(hash: u64) -> u32 {
    (hash >> 32) as u32
}

/// A file of rows and its index, with the rows that belong to one backup.
#[derive(Clone, Debug)]
pub struct Pack {
    pub(crate) rows: DataFile,
    pub(crate) index: DataFile,
    /// The positions of the first and the last row.
    pub(crate) first: u32,
    pub(crate) last: u32,
    pub(crate) row_count: u32,
    /// The size of all rows before compression.
    pub(crate) row_bytes: u64,
    /// One bit for each row, which is set if the row belongs to the backup. Such a row is *live*.
    pub(crate) live: Bytes,
    /// The size of the live rows before compression.
    pub(crate) live_bytes: u64,
}

/// The description of one row of a pack.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexEntry {
    pub(crate) position: u32,
    /// The Merkle digest of the row.
    pub(crate) digest: u128,
    /// The size of the row before compression.
    pub(crate) bytes: u32,
}

structs! {
    Pack {
        rows: DataFile, index: DataFile, first: u32, last: u32, row_count: u32, row_bytes: u64, live: Bytes,
        live_bytes: u64
    }
    IndexEntry { position: u32, digest: u128, bytes: u32 }
}

impl Pack {
    /// Returns the name that the pack's files have before their extension. It is unique within a location.
    #[must_use]
    pub fn name(&self) -> &str {
        stem(&self.rows.name)
    }

    /// Returns the number of keys that the backup has in this pack.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.live.iter().map(|byte| u64::from(byte.count_ones())).sum()
    }

    pub(crate) const fn stored_bytes(&self) -> u64 {
        self.rows.bytes + self.index.bytes
    }

    pub(crate) fn is_live(&self, row: usize) -> bool {
        self.live.get(row / 8).is_some_and(|byte| byte & 1 << (row % 8) != 0)
    }

    pub(crate) fn read_index(&self, location: &Location, key: &IndexKey) -> anyhow::Result<Vec<IndexEntry>> {
        let file = location.read_data(&self.index)?;
        let decode = || {
            let entries = Vec::<IndexEntry>::decode_exact(key.unseal(&file)?.into())?;
            ensure!(entries.len() == self.row_count as usize, "the index does not match its pack");
            Ok(entries)
        };
        decode().with_context(|| location.describe(Directory::Data, &self.index.name))
    }
}

/// Returns the name of a data file without its extension.
pub(crate) fn stem(file: &str) -> &str {
    file.split_once('.').map_or(file, |(stem, _)| stem)
}

/// Reads the packs of a backup.
pub(crate) fn read_catalog(location: &Location, manifest: &Manifest) -> anyhow::Result<Vec<Pack>> {
    let file = location.read_data(&manifest.catalog)?;
    let decode = || anyhow::Ok(Vec::<Pack>::decode_exact(decompress(&file)?.into())?);
    decode().with_context(|| location.describe(Directory::Data, &manifest.catalog.name))
}
