//! The store's directory, with its lock, identity file and reserved disk space.
//!
//! ```text
//! IDENTITY  "GRMSTORE" | u32 cluster version | store id (16) | u8 leaf bits | u8 engine | u32 CRC-32
//! ```

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use bytes::{BufMut, Bytes};
use gramme_base::{ClusterVersion, NewerFormatError};
use gramme_engine::EngineKind;
use gramme_log::raw::{disk_space, is_nearly_full, private_options, sync_directory, write_atomically};
use gramme_merkle::MAX_BITS;
use rustix::fs::{FallocateFlags, fallocate};

use crate::corruption_marker::CorruptionMarker;
use crate::error::OpenError;
use crate::versions::open_envelope;

const MAGIC: &[u8; 8] = b"GRMSTORE";
const ENGINE_DIR: &str = "engine";
const CORRUPTION_MARKER_FILE: &str = "DAMAGED";
/// The maximum size of the reserve file, which is deleted when the disk is nearly full so that a final
/// checkpoint can be written.
const MAX_RESERVE_BYTES: u64 = 16 << 20;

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
        Ok(Self { path: path.to_owned(), _lock: gramme_log::raw::lock(path)? })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn log(&self) -> PathBuf {
        log_path(&self.path)
    }

    /// Returns the directory of the storage engine instance with the given number. Number 0 is the original
    /// engine; defragmentation creates higher numbers.
    pub(crate) fn engine(&self, number: u64) -> PathBuf {
        engine_path(&self.path, number)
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
        write_atomically(&identity_path(&self.path), &bytes)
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
