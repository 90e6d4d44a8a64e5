//! The backup manifest, `manifest.json`, which lists the files of a backup. Unlisted files are obsolete.
//!
//! It also holds the bucket properties and the users, so only its owner may read it.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context, ensure};
use gramme_admin::backup::{SavedProperties, SavedUsers};
use gramme_base::{ClusterVersion, NewerFormatError};
use gramme_config::files::write_private;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::source::Source;

const VERSION: u32 = 1;
const FILE_NAME: &str = "manifest.json";
/// The subdirectory of a backup that holds the data files, one per non-empty partition.
pub(super) const ROWS_DIR: &str = "rows";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    version: u32,
    pub(super) cluster: String,
    /// The ID that distinguishes clusters with the same name.
    pub(super) cluster_id: String,
    /// The cluster version when the backup ended. The rows and properties may use all of its features.
    pub(super) cluster_version: u8,
    /// The number of backups that have been written to this directory.
    pub(super) run: u64,
    /// The start time of the backup, which contains every write acknowledged before this time.
    #[serde(rename = "began")]
    pub(super) started_at: String,
    pub(super) partitions: u32,
    pub(super) properties: Vec<SavedProperties>,
    pub(super) users: SavedUsers,
    /// The [`checksum`] of `users`. Without it, a corrupt hash would go unnoticed until a client is rejected.
    users_blake3: String,
    /// The manifest entries for the backup files of all non-empty partitions, in partition order.
    pub(super) segments: Vec<Segment>,
}

/// The manifest entry for the backup file of one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Segment {
    pub(super) partition: u32,
    pub(super) file: String,
    pub(super) keys: u64,
    pub(super) bytes: u64,
    pub(super) blake3: String,
}

impl Manifest {
    pub(super) fn new(source: &Source, previous: Option<&Self>) -> anyhow::Result<Self> {
        let (properties, users) = (source.properties()?, source.users()?);
        Ok(Self {
            version: VERSION,
            cluster: source.cluster.clone(),
            cluster_id: source.cluster_id.clone(),
            cluster_version: ClusterVersion::FIRST.0,
            run: previous.map_or(0, |previous| previous.run) + 1,
            started_at: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
            partitions: source.partitions,
            properties,
            users_blake3: checksum(serde_json::to_value(&users)?),
            users,
            segments: Vec::new(),
        })
    }

    /// Reads the manifest in `directory`. Returns `None` if the directory contains no backup.
    pub(super) fn read(directory: &Path) -> anyhow::Result<Option<Self>> {
        let path = directory.join(FILE_NAME);
        let text = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.with_context(|| format!("cannot read {}", path.display()))?,
        };
        // Check the version first: other versions may have other fields.
        let json = serde_json::from_slice::<Value>(&text).unwrap_or_default();
        let version = json["version"].as_u64();
        NewerFormatError::check_format(path.display(), version.unwrap_or(0), VERSION)?;
        let supported = u64::from(VERSION);
        ensure!(
            version == Some(supported),
            "{} is not a backup manifest of version {supported}",
            path.display()
        );
        let manifest: Self = serde_json::from_slice(&text).with_context(|| format!("{}", path.display()))?;
        let cluster_version = ClusterVersion(manifest.cluster_version);
        NewerFormatError::check_version(path.display(), cluster_version, gramme_config::supported_version())?;
        ensure!(
            manifest.users_blake3 == checksum(json["users"].clone()),
            "{} is corrupt: its users do not match their checksum; use another backup",
            path.display()
        );
        Ok(Some(manifest))
    }

    pub(super) fn segment(&self, partition: u32) -> Option<&Segment> {
        self.segments.iter().find(|segment| segment.partition == partition)
    }

    /// Writes the manifest, which makes this backup the current one in `directory`.
    pub(super) fn write(&self, directory: &Path) -> anyhow::Result<()> {
        write_private(&directory.join(FILE_NAME), &serde_json::to_vec_pretty(self)?)
    }

    /// Deletes the partition files in the backup directory that this manifest does not list.
    pub(super) fn remove_unreferenced_files(&self, directory: &Path) -> anyhow::Result<()> {
        let referenced: BTreeSet<&str> = self.segments.iter().map(|segment| segment.file.as_str()).collect();
        let files = match fs::read_dir(directory.join(ROWS_DIR)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            files => files?,
        };
        for file in files.flatten() {
            if file.file_name().to_str().is_some_and(|name| !referenced.contains(name)) {
                fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }
}

/// Returns the BLAKE3 hash of `json`, written without whitespace and with sorted keys.
fn checksum(mut json: Value) -> String {
    json.sort_all_objects();
    blake3::hash(json.to_string().as_bytes()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = include_str!("../../../tests/golden/manifest-1.json");

    fn read(text: &str) -> anyhow::Result<Option<Manifest>> {
        let directory = tempfile::tempdir().expect("a directory");
        fs::write(directory.path().join(FILE_NAME), text).expect("a file");
        Manifest::read(directory.path())
    }

    #[test]
    fn golden_manifest_round_trips() {
        let manifest = read(GOLDEN).expect("valid").expect("a manifest");
        assert_eq!(serde_json::to_string_pretty(&manifest).expect("JSON"), GOLDEN.trim_end());
    }

    #[test]
    fn corrupt_user_is_detected() {
        let error = read(&GOLDEN.replacen("0707", "0706", 1)).expect_err("refused");
        assert!(error.to_string().contains("is corrupt"), "{error}");
    }

    #[test]
    fn newer_manifest_is_recognized() {
        let newer = format!(r#"{{"version": {}}}"#, VERSION + 1);
        assert!(read(&newer).expect_err("refused").is::<NewerFormatError>());
    }
}
