//! Blocking access to the files of a location.
//!
//! Only four operations are needed, all on whole files: read, write, list and delete. None depends on locks or
//! conditional requests, which some S3-compatible services lack. A file is complete and durable once it is visible.

use std::fmt;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use gramme_config::exit::{NOT_FOUND, USAGE, exit_error};
use gramme_config::files::create_private_dir;
use object_store::local::LocalFileSystem;
use object_store::path::Path as ObjectPath;
use object_store::{Error as StoreError, ObjectStore, ObjectStoreExt, PutPayload};
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

use crate::s3;

const READ_CLAIM_TIMEOUT: Duration = Duration::from_secs(15);

/// A directory within a location.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Directory {
    Manifests,
    Pending,
    Data,
}

impl Directory {
    const fn name(self) -> &'static str {
        match self {
            Self::Manifests => "manifests",
            Self::Pending => "pending",
            Self::Data => "data",
        }
    }
}

/// A file in the listing of a [`Directory`].
#[derive(Debug)]
pub(crate) struct ListedFile {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    /// The time at which the file was written, in Unix milliseconds on the clock of the storage.
    pub(crate) written_at_ms: u64,
}

/// The name, size and checksum of a file in [`Directory::Data`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DataFile {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    blake3: String,
}

gramme_base::structs! { DataFile { name: String, bytes: u64, blake3: String } }

#[derive(Debug)]
enum Storage {
    Local(LocalFileSystem),
    S3(s3::Bucket),
}

/// A directory or a path in an S3 bucket that holds the backups of one cluster.
#[derive(Debug)]
pub struct Location {
    text: String,
    storage: Storage,
    prefix: ObjectPath,
    runtime: Runtime,
}

impl Location {
    /// Opens the location `text`, which is `s3://BUCKET/PATH` or the path of an existing directory.
    ///
    /// # Errors
    /// Fails if the directory does not exist, or the bucket cannot be listed.
    pub fn open(text: &str) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (storage, prefix) = match text.split_once("://") {
            Some(("s3", rest)) => {
                let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
                let prefix = ObjectPath::parse(path).ok().filter(|_| !bucket.is_empty());
                let invalid = || exit_error(USAGE, format!("{text} does not have the form s3://BUCKET/PATH"));
                let prefix = prefix.ok_or_else(invalid)?;
                (Storage::S3(runtime.block_on(s3::connect(bucket, &prefix))?), prefix)
            }
            _ if is_url(text) => {
                return Err(exit_error(
                    USAGE,
                    format!("{text} does not have the form s3://BUCKET/PATH; for a directory, start with ./"),
                ));
            }
            _ if !Path::new(text).is_dir() => {
                return Err(exit_error(NOT_FOUND, format!("the location '{text}' is not a directory")));
            }
            _ => (
                Storage::Local(LocalFileSystem::new_with_prefix(text)?.with_fsync(true)),
                ObjectPath::default(),
            ),
        };
        Ok(Self { text: text.trim_end_matches('/').to_owned(), storage, prefix, runtime })
    }

    /// Opens a location as [`Self::open`] does, but first creates its directories, which only their owner can access.
    ///
    /// # Errors
    /// Also fails if a directory cannot be created.
    pub fn create(text: &str) -> anyhow::Result<Self> {
        if !is_url(text) && !text.is_empty() {
            for directory in [Directory::Manifests, Directory::Pending, Directory::Data] {
                create_private_dir(&Path::new(text).join(directory.name()))?;
            }
        }
        Self::open(text)
    }

    /// Returns a name that does not depend on how the location was written, or on the current directory.
    ///
    /// # Errors
    /// Fails if the directory no longer exists.
    pub fn canonical_name(&self) -> anyhow::Result<String> {
        Ok(match &self.storage {
            Storage::Local(_) => std::fs::canonicalize(format!("{}/", self.text))?.display().to_string(),
            Storage::S3(s3::Bucket { endpoint: None, .. }) => self.text.clone(),
            Storage::S3(s3::Bucket { endpoint: Some(endpoint), .. }) => {
                format!("{} at {endpoint}", self.text)
            }
        })
    }

    fn store(&self) -> &dyn ObjectStore {
        match &self.storage {
            Storage::Local(store) => store,
            Storage::S3(bucket) => &bucket.store,
        }
    }

    /// Returns the full path of a file, for messages.
    pub(crate) fn describe(&self, directory: Directory, name: &str) -> String {
        format!("{self}/{}/{name}", directory.name())
    }

    fn path(&self, directory: Directory, name: &str) -> ObjectPath {
        self.prefix.clone().join(directory.name()).join(name)
    }

    /// Returns the contents of a file, or `None` if it does not exist.
    pub(crate) fn read(&self, directory: Directory, name: &str) -> anyhow::Result<Option<Bytes>> {
        let path = self.path(directory, name);
        match self
            .runtime
            .block_on(s3::with_renewal(|| async { self.store().get(&path).await?.bytes().await }))
        {
            Err(StoreError::NotFound { .. }) => Ok(None),
            read => read.map(Some).map_err(|error| self.error("read", directory, name, &error)),
        }
    }

    pub(crate) fn write(&self, directory: Directory, name: &str, contents: Vec<u8>) -> anyhow::Result<()> {
        self.runtime.block_on(self.put(directory, name, contents))
    }

    /// Writes a reader's claim. Gives up early, because a service that is full or partly down can still be read.
    pub(crate) fn write_read_claim(&self, name: &str, contents: Vec<u8>) -> anyhow::Result<()> {
        let put = async {
            tokio::time::timeout(READ_CLAIM_TIMEOUT, self.put(Directory::Pending, name, contents)).await
        };
        self.runtime.block_on(put).with_context(|| format!("cannot write to {self}"))??;
        if let Storage::Local(store) = &self.storage {
            // Scheduled backups may run as another user. Some file systems have no permissions.
            let path = store.path_to_filesystem(&self.path(Directory::Pending, name))?;
            let _ = std::fs::set_permissions(path, Permissions::from_mode(0o644));
        }
        Ok(())
    }

    async fn put(&self, directory: Directory, name: &str, contents: Vec<u8>) -> anyhow::Result<()> {
        let path = self.path(directory, name);
        let contents = PutPayload::from(contents);
        let written = match &self.storage {
            Storage::Local(store) => store.put(&path, contents).await,
            Storage::S3(bucket) => s3::with_renewal(|| bucket.put(&path, contents.clone())).await,
        };
        written.map(drop).map_err(|error| self.error("write", directory, name, &error))
    }

    /// Deletes a file if it exists.
    pub(crate) fn delete(&self, directory: Directory, name: &str) -> anyhow::Result<()> {
        let path = self.path(directory, name);
        match self.runtime.block_on(s3::with_renewal(|| self.store().delete(&path))) {
            Ok(()) | Err(StoreError::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.error("delete", directory, name, &error)),
        }
    }

    /// Returns the files of a directory, without those of its subdirectories.
    pub(crate) fn list(&self, directory: Directory) -> anyhow::Result<Vec<ListedFile>> {
        let path = self.prefix.clone().join(directory.name());
        let listed =
            self.runtime.block_on(s3::with_renewal(|| self.store().list_with_delimiter(Some(&path))));
        let files = listed.map_err(|error| self.error("list", directory, "", &error))?.objects.into_iter();
        let files = files.filter_map(|file| {
            let written_at_ms = u64::try_from(file.last_modified.timestamp_millis()).unwrap_or(0);
            Some(ListedFile { name: file.location.filename()?.to_owned(), bytes: file.size, written_at_ms })
        });
        Ok(files.collect())
    }

    /// Writes a data file, and returns the reference with which to read it.
    pub(crate) fn write_data(&self, name: String, contents: Vec<u8>) -> anyhow::Result<DataFile> {
        let bytes = contents.len() as u64;
        let blake3 = blake3::hash(&contents).to_string();
        self.write(Directory::Data, &name, contents)?;
        Ok(DataFile { name, bytes, blake3 })
    }

    /// Reads a data file, and verifies its checksum.
    pub(crate) fn read_data(&self, file: &DataFile) -> anyhow::Result<Bytes> {
        let path = self.describe(Directory::Data, &file.name);
        let contents =
            self.read(Directory::Data, &file.name)?.with_context(|| format!("{path} is missing"))?;
        ensure!(blake3::hash(&contents).to_string() == file.blake3, "{path} is corrupt: checksum mismatch");
        Ok(contents)
    }

    fn error(&self, action: &str, directory: Directory, name: &str, error: &StoreError) -> anyhow::Error {
        // The error's message already includes its causes.
        anyhow::anyhow!("cannot {action} {}: {error}", self.describe(directory, name))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Returns `true` if `text` starts like a URL, even a mistyped one such as `s3:backups`.
fn is_url(text: &str) -> bool {
    text.contains("://")
        || text.starts_with("s3//")
        || text.split('/').next().is_some_and(|first| first.contains(':'))
}

/// Reports a problem that the operation can work around, on standard error.
pub(crate) fn warn(message: &str) {
    eprintln!("gramme: {}", gramme_admin::sanitize::sanitize(message));
}
