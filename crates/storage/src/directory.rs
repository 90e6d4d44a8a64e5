//! The store's directory, with its lock, identity file and reserved disk space.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};
use gramme_engine::EngineKind;
use gramme_log::raw::{disk_space, is_nearly_full, private_options, sync_directory, write_atomically};
use gramme_merkle::MAX_BITS;
use rustix::fs::{FallocateFlags, fallocate};

use crate::corruption_marker::CorruptionMarker;
use crate::error::OpenError;

const MAGIC: &[u8; 8] = b"GRMSTORE";
const VERSION: u32 = 2;
const ENGINE_DIR: &str = "engine";
const CORRUPTION_MARKER_FILE: &str = "DAMAGED";
/// The maximum size of the reserve file, which is deleted when the disk is nearly full so that a final
/// checkpoint can be written.
const MAX_RESERVE_BYTES: u64 = 16 << 20;

/// The properties of a store that are fixed when it is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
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
        Ok(Self { path: path.to_owned(), _lock: gramme_log::raw::lock(path)? })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.path.join("log")
    }

    /// Returns the directory of the storage engine instance with the given number. Number 0 is the original
    /// engine; defragmentation creates higher numbers.
    pub(crate) fn engine(&self, number: u64) -> PathBuf {
        match number {
            0 => self.path.join(ENGINE_DIR),
            number => self.path.join(format!("{ENGINE_DIR}-{number}")),
        }
    }

    /// Deletes all engine directories except that of engine `number`. Other files are left untouched.
    pub(crate) fn remove_other_engines(&self, number: u64) {
        let number_of = |name: &str| match name.strip_prefix(ENGINE_DIR)? {
            "" => Some(0),
            rest => rest.strip_prefix('-')?.parse::<u64>().ok(),
        };
        for entry in fs::read_dir(&self.path).into_iter().flatten().flatten() {
            let is_other =
                entry.file_name().to_str().and_then(number_of).is_some_and(|other| other != number);
            if is_other && let Err(error) = fs::remove_dir_all(entry.path()) {
                tracing::warn!(%error, path = %entry.path().display(), "cannot delete an old engine");
            }
        }
    }

    /// Moves a corrupt engine's directory, if it exists, to a quarantine path and returns that path.
    pub(crate) fn quarantine(&self, engine: &Path) -> io::Result<PathBuf> {
        let mut target = (1..).map(|number| self.path.join(format!("damaged-engine-{number}")));
        let target =
            target.find(|target| !target.exists()).unwrap_or_else(|| self.path.join("damaged-engine"));
        if engine.is_dir() {
            fs::rename(engine, &target)?;
            sync_directory(&self.path)?;
        }
        Ok(target)
    }

    /// Copies the files of a corrupt log to a quarantine directory.
    pub(crate) fn quarantine_log(&self, log: &Path) -> io::Result<()> {
        let mut target = (1..).map(|number| self.path.join(format!("damaged-log-{number}")));
        let target = target.find(|target| !target.exists()).unwrap_or_else(|| self.path.join("damaged-log"));
        gramme_log::raw::create_private_dir(&target)?;
        for file in fs::read_dir(log)? {
            let file = file?;
            let copy = target.join(file.file_name());
            fs::copy(file.path(), &copy)?;
            File::open(&copy)?.sync_all()?;
        }
        // The caller is about to discard the original.
        sync_directory(&target)?;
        sync_directory(&self.path)
    }

    /// Reads the corruption marker, a file that records suspected corruption and known data losses in the
    /// store. Returns `None` if there is no marker.
    pub(crate) fn read_corruption_marker(&self) -> Option<CorruptionMarker> {
        match fs::read(self.path.join(CORRUPTION_MARKER_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            text => Some(CorruptionMarker::parse(&String::from_utf8_lossy(&text.unwrap_or_default()))),
        }
    }

    /// Writes the corruption marker, which records known losses or only that corruption is suspected.
    ///
    /// Every open verifies the whole store until [`Self::clear_corruption_marker`] is called.
    pub(crate) fn write_corruption_marker(&self, marker: &CorruptionMarker) -> io::Result<()> {
        self.release_reserve();
        write_atomically(&self.path.join(CORRUPTION_MARKER_FILE), marker.encode().as_bytes())
    }

    /// Deletes the corruption marker after the caller has recorded the losses.
    pub(crate) fn clear_corruption_marker(&self) -> io::Result<()> {
        fs::remove_file(self.path.join(CORRUPTION_MARKER_FILE))?;
        sync_directory(&self.path)
    }

    pub(crate) fn manifest(&self) -> PathBuf {
        self.path.join("MANIFEST")
    }

    fn identity(&self) -> PathBuf {
        self.path.join("IDENTITY")
    }

    pub(crate) fn write_identity(&self, identity: &Identity) -> Result<(), OpenError> {
        let mut bytes = Vec::new();
        bytes.extend_from_slice(MAGIC);
        bytes.put_u32_le(VERSION);
        bytes.extend_from_slice(&identity.id);
        bytes.put_u8(identity.leaf_bits);
        bytes.put_u8(identity.engine.code());
        bytes.put_u32_le(crc32fast::hash(&bytes));
        write_atomically(&self.identity(), &bytes).map_err(OpenError::io(self.identity()))
    }

    pub(crate) fn read_identity(&self) -> Result<Identity, OpenError> {
        let path = self.identity();
        let bytes = match fs::read(&path) {
            Ok(bytes) => Bytes::from(bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(OpenError::Missing(self.path.clone()));
            }
            Err(error) => return Err(OpenError::Io { path, error }),
        };
        decode_identity(&bytes).ok_or_else(|| OpenError::corrupt(path, "invalid store identity file"))
    }

    /// Returns the free and total size of the file system, in bytes.
    pub(crate) fn disk_space(&self) -> Option<(u64, u64)> {
        disk_space(&self.path)
    }

    /// Returns `true` if fewer than `minimum` bytes are free.
    pub(crate) fn is_nearly_full(&self, minimum: u64) -> bool {
        is_nearly_full(&self.path, minimum)
    }

    /// Returns the size of the reserve file, which is smaller on a small file system.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.disk_space().map_or(MAX_RESERVE_BYTES, |(_, size)| MAX_RESERVE_BYTES.min(size / 32))
    }

    /// Preallocates a reserve file that can be deleted to free space when the disk fills up, unless it is
    /// already allocated. Does nothing if the file system does not support that.
    pub(crate) fn create_reserve(&self) {
        let file = private_options().create(true).truncate(false).open(self.path.join("RESERVE"));
        if let Ok(file) = file {
            let _ = fallocate(&file, FallocateFlags::empty(), 0, self.reserve_bytes());
        }
    }

    pub(crate) fn release_reserve(&self) {
        let _ = fs::remove_file(self.path.join("RESERVE"));
    }
}

fn decode_identity(bytes: &Bytes) -> Option<Identity> {
    let (body, checksum) = bytes.split_last_chunk::<4>()?;
    if crc32fast::hash(body) != u32::from_le_bytes(*checksum) || !body.starts_with(MAGIC) {
        return None;
    }
    let mut rest = &body[MAGIC.len()..];
    if rest.try_get_u32_le().ok()? != VERSION {
        return None;
    }
    let mut id = [0; 16];
    rest.try_copy_to_slice(&mut id).ok()?;
    let leaf_bits = rest.try_get_u8().ok().filter(|bits| *bits <= MAX_BITS)?;
    let engine = EngineKind::from_code(rest.try_get_u8().ok()?)?;
    rest.is_empty().then_some(Identity { id, leaf_bits, engine })
}

#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(bytes: &Bytes) {
    let _ = decode_identity(bytes);
    let _ = decode_identity(&[&bytes[..], &crc32fast::hash(bytes).to_le_bytes()].concat().into());
}
