//! The store's directory, with its lock, identity file and reserved disk space.
//!
//! ```text
//! IDENTITY  "GRMSTORE" | u32 cluster version | store id (16) | u8 leaf bits | u8 engine | u32 CRC-32
//! ```

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::{BufMut, Bytes};
use gramme_base::{ClusterVersion, NewerFormatError, OlderFormatError};
use gramme_engine::EngineKind;
use gramme_log::raw::{
    create_directories, disk_space, is_nearly_full, private_options, sync_directory, sync_parent,
    write_atomically,
};
use gramme_merkle::MAX_BITS;
use rustix::fs::{FallocateFlags, fallocate};

use crate::corruption_marker::CorruptionMarker;
use crate::error::OpenError;
use crate::versions::open_envelope;

const MAGIC: &[u8; 8] = b"GRMSTORE";
/// The code of the default engine before the first release, whose files no release reads.
const UNRELEASED_ENGINE_CODE: u8 = 3;
const ENGINE_DIR: &str = "engine";
const CORRUPTION_MARKER_FILE: &str = "DAMAGED";
const SUSPECT_TABLES_FILE: &str = "SUSPECTS";
const QUARANTINE_PREFIX: &str = "damaged-";
/// The maximum size of the reserve file, which gives up its space when the disk is full.
const MAX_RESERVE_BYTES: u64 = 16 << 20;
/// The least amount that the reserve gives up at a time.
const RESERVE_STEP_BYTES: u64 = 64 << 10;

/// The properties of a store that are fixed when it is created, and its version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// The highest cluster version of any batch that was written to the store, or is about to be.
    pub(crate) version: ClusterVersion,
    pub(crate) id: [u8; 16],
    /// The number of hash bits, after the partition prefix, that select a Merkle leaf.
    pub(crate) leaf_bits: u8,
    pub(crate) engine: EngineKind,
}

/// An open store's directory. Dropping it releases the lock.
#[derive(Debug)]
pub(crate) struct Directory {
    path: PathBuf,
    _lock: File,
}

impl Directory {
    /// Locks the store's directory against use by other processes.
    pub(crate) fn lock(path: &Path) -> Result<Self, OpenError> {
        if !path.try_exists().map_err(OpenError::io(path))? {
            return Err(OpenError::Missing(path.to_owned()));
        }
        Ok(Self { path: path.to_owned(), _lock: gramme_log::raw::lock(path)? })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn log(&self) -> PathBuf {
        log_path(&self.path)
    }

    /// Returns the directory of the storage engine instance with the given number. Number 0 is the original
    /// engine; a repair that replaces the engine creates higher numbers.
    pub(crate) fn engine(&self, number: u64) -> PathBuf {
        engine_path(&self.path, number)
    }

    /// Rejects a log or an engine that is a mount point or a symbolic link.
    ///
    /// While its disk is not mounted, such a part would pass for lost. Its free space would not be monitored either.
    pub(crate) fn check_is_on_one_file_system(&self) -> Result<(), OpenError> {
        let device = fs::metadata(&self.path).map_err(OpenError::io(&self.path))?.dev();
        let is_elsewhere = |part: &PathBuf| {
            is_needed_to_open(part)
                && fs::symlink_metadata(part)
                    .is_ok_and(|part| part.is_symlink() || part.is_dir() && part.dev() != device)
        };
        let part = list(&self.path).map_err(OpenError::io(&self.path))?.into_iter().find(is_elsewhere);
        part.map_or(Ok(()), |part| Err(OpenError::Split(part)))
    }

    /// Deletes all engine directories except that of engine `number`. Other files are left untouched.
    pub(crate) fn remove_other_engines(&self, number: u64) {
        for path in list(&self.path).unwrap_or_default() {
            if engine_number(&path).is_some_and(|other| other != number)
                && let Err(error) = fs::remove_dir_all(&path)
            {
                tracing::warn!(%error, path = %path.display(), "cannot delete an old engine");
            }
        }
    }

    /// Returns the files and directories with rows that repairs have left, if the store uses the engine `number`.
    pub(crate) fn leftovers(&self, number: u64) -> io::Result<Vec<PathBuf>> {
        let mut paths = list(&self.path)?;
        paths.retain(|path| {
            quarantine_number(path).is_some() || engine_number(path).is_some_and(|other| other != number)
        });
        Ok(paths)
    }

    /// Keeps the files at or below `paths` in a new quarantine directory, so that they outlast their deletion.
    ///
    /// The files stay in place, so a repair that is interrupted after this call can start again. It then skips the files
    /// that it has already kept.
    pub(crate) fn quarantine(&self, paths: impl IntoIterator<Item = PathBuf>) -> io::Result<()> {
        let earlier = quarantine_directories(&self.path);
        let last =
            list(&self.path)?.iter().filter_map(|path| quarantine_number(path)).max().map_or(0, u64::from);
        let quarantine = self.path.join(format!("{QUARANTINE_PREFIX}{}", last + 1));
        let mut pending = Vec::from_iter(paths);
        while let Some(path) = pending.pop() {
            match fs::symlink_metadata(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                found => found?,
            };
            let file = fs::metadata(&path)?;
            let name = path.strip_prefix(&self.path).map_err(io::Error::other)?;
            if file.is_dir() {
                pending.extend(list(&path)?);
                continue;
            }
            let is_same = |kept: &PathBuf| {
                fs::metadata(kept).is_ok_and(|kept| (kept.dev(), kept.ino()) == (file.dev(), file.ino()))
            };
            let kept = earlier.iter().map(|directory| directory.join(name)).find(is_same);
            let is_kept = kept.is_some();
            let kept = kept.unwrap_or_else(|| quarantine.join(name));
            if !is_kept {
                create_directories(kept.parent().unwrap_or(&quarantine))?;
                // Not every file system has hard links.
                fs::hard_link(&path, &kept)
                    .or_else(|_| crate::unreadable::copy_readable_blocks(&path, &kept).map(drop))?;
            }
            kept.ancestors().take_while(|above| *above != self.path).try_for_each(sync_parent)?;
        }
        Ok(())
    }

    /// Restores the identity file or the manifest from its copy if it is missing or corrupt, and otherwise updates the copy.
    ///
    /// A copy is older than its file only if a crash came between the two writes, and nothing has relied on the new contents.
    pub(crate) fn reconcile_copies(&self) -> io::Result<()> {
        let is_valid = |bytes: &[u8]| open_envelope(&Bytes::copy_from_slice(bytes), b"").is_some();
        let read = |path: &Path| match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            bytes => bytes,
        };
        for [path, copy_path] in [identity_path(&self.path), self.manifest()].map(with_copy) {
            let file = read(&path)?;
            let copy = read(&copy_path);
            if is_valid(&file) {
                if !copy.is_ok_and(|copy| copy == file) {
                    write_atomically(&copy_path, &file)?;
                }
            } else if let Some(copy) = Some(copy?).filter(|copy| is_valid(copy)) {
                tracing::error!(path = %path.display(), "restoring a missing or corrupt file from its copy");
                write_atomically(&path, &copy)?;
            }
        }
        Ok(())
    }

    /// Reads the corruption marker, a file that records suspected corruption and known data losses in the
    /// store. Returns `None` if there is no marker.
    pub(crate) fn read_corruption_marker(&self) -> io::Result<Option<CorruptionMarker>> {
        match fs::read(self.path.join(CORRUPTION_MARKER_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => Ok(Some(CorruptionMarker::parse(&String::from_utf8_lossy(&text?)))),
        }
    }

    /// Writes the corruption marker, which records known losses or only that corruption is suspected.
    ///
    /// Every open verifies the whole store until [`Self::clear_corruption_marker`] is called.
    pub(crate) fn write_corruption_marker(&self, marker: &CorruptionMarker) -> io::Result<()> {
        self.draw_on_reserve_if_full();
        write_atomically(&self.path.join(CORRUPTION_MARKER_FILE), marker.encode().as_bytes())
    }

    /// Returns the IDs that [`write_suspect_tables`] has recorded, and deletes them, so that only one repair uses them.
    pub(crate) fn take_suspect_tables(&self) -> Vec<u64> {
        let path = self.path.join(SUSPECT_TABLES_FILE);
        // Without the IDs, the repair reads all tables.
        let text = fs::read_to_string(&path).and_then(|text| fs::remove_file(&path).map(|()| text));
        text.unwrap_or_default().lines().filter_map(|line| line.parse().ok()).collect()
    }

    /// Deletes the corruption marker after the caller has recorded the losses.
    pub(crate) fn clear_corruption_marker(&self) -> io::Result<()> {
        fs::remove_file(self.path.join(CORRUPTION_MARKER_FILE))?;
        sync_directory(&self.path)
    }

    pub(crate) fn manifest(&self) -> PathBuf {
        manifest_path(&self.path)
    }

    pub(crate) fn write_identity(&self, identity: &Identity) -> io::Result<()> {
        let mut bytes = Vec::new();
        bytes.extend_from_slice(MAGIC);
        bytes.put_u32_le(identity.version.0.into());
        bytes.extend_from_slice(&identity.id);
        bytes.put_u8(identity.leaf_bits);
        bytes.put_u8(identity.engine.code());
        bytes.put_u32_le(crc32fast::hash(&bytes));
        write_twice(identity_path(&self.path), &bytes)
    }

    pub(crate) fn read_identity(&self, supported: ClusterVersion) -> Result<Identity, OpenError> {
        match Identity::read(&identity_path(&self.path), supported) {
            Err(OpenError::Io { error, .. }) if error.kind() == io::ErrorKind::NotFound => {
                Err(OpenError::Missing(self.path.clone()))
            }
            read => read,
        }
    }

    /// Returns the free and total size of the file system, in bytes.
    pub(crate) fn disk_space(&self) -> Option<(u64, u64)> {
        disk_space(&self.path)
    }

    /// Returns `true` if fewer than `minimum` bytes are free.
    pub(crate) fn is_nearly_full(&self, minimum: u64) -> bool {
        is_nearly_full(&self.path, minimum)
    }

    /// Returns the full size of the reserve file, which is smaller on a small file system.
    pub(crate) fn full_reserve_bytes(&self) -> u64 {
        self.disk_space().map_or(MAX_RESERVE_BYTES, |(_, size)| MAX_RESERVE_BYTES.min(size / 32))
    }

    /// Changes the size of the reserve file from `bytes` to `resize(bytes)`, if the file system allows that.
    pub(crate) fn resize_reserve(&self, resize: impl FnOnce(u64) -> u64) {
        let path = self.path.join("RESERVE");
        let old = fs::metadata(&path).map_or(0, |reserve| reserve.len());
        let new = resize(old);
        if new != old
            && let Ok(file) = private_options().create(true).truncate(false).open(path)
        {
            // The store works without a reserve.
            let _ = if new < old {
                file.set_len(new)
            } else {
                fallocate(&file, FallocateFlags::empty(), 0, new).map_err(Into::into)
            };
        }
    }

    /// Gives up a part of the reserve if not even a small file would fit.
    pub(crate) fn draw_on_reserve_if_full(&self) {
        if self.is_nearly_full(RESERVE_STEP_BYTES) {
            self.draw_on_reserve(0);
        }
    }

    /// Gives up enough of the reserve for a write of `bytes`.
    pub(crate) fn draw_on_reserve(&self, bytes: u64) {
        self.resize_reserve(|reserve| reserve.saturating_sub(bytes + RESERVE_STEP_BYTES));
    }
}

/// Returns how many more bytes must be free so that `bytes` are free for the store in `store`, or 0 if that is unknown.
#[must_use]
pub fn space_shortfall(store: &Path, bytes: u64) -> u64 {
    disk_space(store).map_or(0, |(free, _)| bytes.saturating_sub(free))
}

/// Returns the directories in which repairs of the store in `store` have kept damaged files. The store never reads or
/// deletes them.
#[must_use]
pub fn quarantine_directories(store: &Path) -> Vec<PathBuf> {
    list(store).unwrap_or_default().into_iter().filter(|path| quarantine_number(path).is_some()).collect()
}

/// Returns `true` if opening a store may read this entry of its directory.
pub(crate) fn is_needed_to_open(path: &Path) -> bool {
    matches!(file_name(path), "IDENTITY" | "MANIFEST" | "log" | CORRUPTION_MARKER_FILE)
        || engine_number(path).is_some()
}

/// Records the IDs of the tables that the next repair of the store in `store` reads first, one per line.
pub(crate) fn write_suspect_tables(store: &Path, ids: &[u64]) -> io::Result<()> {
    let lines: Vec<String> = ids.iter().map(u64::to_string).collect();
    write_atomically(&store.join(SUSPECT_TABLES_FILE), lines.join("\n").as_bytes())
}

pub(crate) fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

fn engine_number(path: &Path) -> Option<u64> {
    match file_name(path).strip_prefix(ENGINE_DIR)? {
        "" => Some(0),
        rest => rest.strip_prefix('-')?.parse().ok(),
    }
}

fn quarantine_number(path: &Path) -> Option<u32> {
    file_name(path).strip_prefix(QUARANTINE_PREFIX)?.parse().ok()
}

/// Returns the path of a file without which the store cannot open, and the path of its copy.
pub(crate) fn with_copy(path: PathBuf) -> [PathBuf; 2] {
    let copy = path.with_extension("copy");
    [path, copy]
}

pub(crate) fn write_twice(path: PathBuf, bytes: &[u8]) -> io::Result<()> {
    with_copy(path).iter().try_for_each(|path| write_atomically(path, bytes))
}

pub(crate) fn identity_path(store: &Path) -> PathBuf {
    store.join("IDENTITY")
}

pub(crate) fn manifest_path(store: &Path) -> PathBuf {
    store.join("MANIFEST")
}

pub(crate) fn log_path(store: &Path) -> PathBuf {
    store.join("log")
}

pub(crate) fn engine_path(store: &Path, number: u64) -> PathBuf {
    match number {
        0 => store.join(ENGINE_DIR),
        number => store.join(format!("{ENGINE_DIR}-{number}")),
    }
}

impl Identity {
    /// Reads an identity file. Fails if it records a version above `supported`.
    pub(crate) fn read(path: &Path, supported: ClusterVersion) -> Result<Self, OpenError> {
        let bytes = fs::read(path).map_err(OpenError::io(path))?;
        Self::decode(path, &bytes.into(), supported)
    }

    fn decode(path: &Path, bytes: &Bytes, supported: ClusterVersion) -> Result<Self, OpenError> {
        let corrupt = || OpenError::corrupt(path, "invalid store identity file");
        let newer = || NewerFormatError::new(path.display());
        let (version, rest) = open_envelope(bytes, MAGIC).ok_or_else(corrupt)?;
        let version = ClusterVersion(u8::try_from(version).map_err(|_| newer())?);
        NewerFormatError::check_version(path.display(), version, supported)?;
        match rest.split_first_chunk::<16>() {
            Some((_, &[_, UNRELEASED_ENGINE_CODE])) => Err(OlderFormatError::new(path.display()).into()),
            Some((&id, &[leaf_bits, engine])) if leaf_bits <= MAX_BITS => {
                Ok(Self { version, id, leaf_bits, engine: EngineKind::from_code(engine).ok_or_else(newer)? })
            }
            _ => Err(corrupt()),
        }
    }
}

#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(bytes: &Bytes) {
    let checksummed = [&bytes[..], &crc32fast::hash(bytes).to_le_bytes()].concat();
    for bytes in [bytes.clone(), checksummed.into()] {
        let _ = Identity::decode(Path::new("IDENTITY"), &bytes, ClusterVersion::LATEST);
    }
}
