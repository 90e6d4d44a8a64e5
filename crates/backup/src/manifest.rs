//! Manifests, each of which describes one backup.
//!
//! A backup exists once its manifest does. A manifest is not encrypted, so that backups can be listed and removed
//! without a private key. It therefore contains no names of buckets, keys or users.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use gramme_admin::backup::{SavedIndex, SavedProperties, SavedUsers};
use gramme_base::{ClusterVersion, NewerFormatError};
use gramme_config::exit::{NOT_FOUND, exit_error};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::encryption::Recipient;
use crate::location::{DataFile, Directory, Location};

/// The version of the manifest, and of all files that it refers to.
const VERSION: u32 = 2;
const CLOCK_TOLERANCE_MS: u64 = 3_600_000;
const CHECKSUM_FIELD: &str = "blake3";

/// The name of a backup, such as `20300131-120000-250f3a9c1`. Names sort by the time at which their backups started.
///
/// The parts are the date and time in UTC, and the milliseconds followed by six random hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Name(String);

impl Name {
    const LENGTH: usize = 25;

    pub(crate) fn generate(started_at_ms: u64) -> Self {
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(started_at_ms);
        let time = humantime::format_rfc3339_millis(time).to_string();
        let digits = time.replace(['-', ':', 'Z'], "").replace(['T', '.'], "-");
        Self(format!("{digits}{:06x}", rand::random::<u32>() >> 8))
    }

    /// Returns the name of the backup that has written a file, or `None` if no backup has.
    pub(crate) fn of_file(file: &str) -> Option<Self> {
        file.get(..Self::LENGTH)?.parse().ok()
    }

    /// Returns the name of the backup's file in [`Directory::Manifests`] or [`Directory::Pending`].
    pub(crate) fn json_file(&self) -> String {
        format!("{self}.json")
    }
}

impl FromStr for Name {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let is_valid = |(at, byte): (usize, u8)| match at {
            8 | 15 => byte == b'-',
            _ => byte.is_ascii_hexdigit(),
        };
        ensure!(
            text.len() == Self::LENGTH && text.bytes().enumerate().all(is_valid),
            "expected the name of a backup, as printed by `gramme backup LOCATION --list`"
        );
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The cluster from which a backup was taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    pub name: String,
    /// The ID that distinguishes clusters with the same name.
    pub id: String,
}

/// The reasons why a backup may lack acknowledged writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gaps {
    /// The nodes that did not respond, or were recovering lost data.
    pub missing_nodes: BTreeSet<String>,
    /// The nodes that held writes which they had not delivered to the owners.
    pub undelivered_nodes: BTreeSet<String>,
    /// The partitions of which no owner responded.
    pub missing_partitions: BTreeSet<u32>,
    /// Whether the users could not be read.
    pub lacks_users: bool,
}

impl Gaps {
    /// Returns `true` if nothing is missing, so that the backup is *complete*.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl fmt::Display for Gaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |nodes: &BTreeSet<String>| nodes.iter().cloned().collect::<Vec<_>>().join(", ");
        let Self { missing_nodes, undelivered_nodes, missing_partitions, lacks_users } = self;
        let reasons = [
            (!missing_nodes.is_empty())
                .then(|| format!("{} did not respond or was recovering", list(missing_nodes))),
            (!undelivered_nodes.is_empty())
                .then(|| format!("{} had not delivered all writes to their owners", list(undelivered_nodes))),
            (!missing_partitions.is_empty())
                .then(|| format!("no owner responded for {} partitions", missing_partitions.len())),
            lacks_users.then(|| "the users could not be read".to_owned()),
        ];
        f.write_str(&reasons.into_iter().flatten().collect::<Vec<_>>().join("; "))
    }
}

/// The bucket properties, secondary index definitions and users of a backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Settings {
    pub properties: Vec<SavedProperties>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub indexes: Vec<SavedIndex>,
    pub users: SavedUsers,
}

/// The description of a backup. Times are Unix milliseconds on the clock of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub name: Name,
    pub cluster: Cluster,
    /// The cluster version when the backup finished. The rows and properties may use all of its features.
    pub cluster_version: u8,
    /// A complete backup contains every write that was acknowledged before this time.
    pub started_at_ms: u64,
    /// The backup contains no write that began after this time.
    pub finished_at_ms: u64,
    pub gaps: Gaps,
    pub keys: u64,
    /// The size of all data files that the backup needs.
    pub bytes: u64,
    /// The size of the data files that the backup has added to its location.
    pub added_bytes: u64,
    /// The keys to which the rows and settings are encrypted, in ascending order.
    pub recipients: Vec<Recipient>,
    pub(crate) settings: DataFile,
    pub(crate) catalog: DataFile,
    /// The names of the packs in the catalog, so that retention need not read it.
    pub(crate) packs: Vec<String>,
}

impl Manifest {
    /// Returns `true` if a wrong clock has dated the backup well after `now_ms`, so that it only seems to be the newest.
    #[must_use]
    pub const fn is_in_future(&self, now_ms: u64) -> bool {
        self.started_at_ms > now_ms.saturating_add(CLOCK_TOLERANCE_MS)
    }

    /// Returns the names of the data files that the backup needs, without their extensions.
    pub(crate) fn stems(&self) -> impl Iterator<Item = String> {
        self.packs.iter().cloned().chain([self.name.to_string()])
    }

    /// Encodes the manifest as JSON, with its version and a checksum of all other fields.
    pub(crate) fn encode(&self) -> anyhow::Result<Vec<u8>> {
        let mut json = serde_json::to_value(self)?;
        json["version"] = VERSION.into();
        json[CHECKSUM_FIELD] = checksum(&mut json).into();
        Ok(serde_json::to_vec_pretty(&json)?)
    }

    fn decode(file: &[u8], path: &str) -> anyhow::Result<Self> {
        let mut json = serde_json::from_slice::<Value>(file).unwrap_or_default();
        let stored = json.as_object_mut().and_then(|fields| fields.remove(CHECKSUM_FIELD));
        ensure!(stored == Some(checksum(&mut json).into()), "{path} is corrupt: checksum mismatch");
        // Other versions may have other fields.
        NewerFormatError::check_format(path, json["version"].as_u64().unwrap_or(0), VERSION)?;
        let manifest = Self::deserialize(json).with_context(|| format!("{path} is not a backup manifest"))?;
        let cluster_version = ClusterVersion(manifest.cluster_version);
        NewerFormatError::check_version(path, cluster_version, gramme_config::supported_version())?;
        Ok(manifest)
    }
}

/// Returns the BLAKE3 hash of `json`, written without whitespace and with sorted keys.
fn checksum(json: &mut Value) -> String {
    json.sort_all_objects();
    blake3::hash(json.to_string().as_bytes()).to_string()
}

impl Location {
    /// Returns the names of all backups, the oldest first.
    ///
    /// # Errors
    /// Fails if the location cannot be read.
    pub fn names(&self) -> anyhow::Result<Vec<Name>> {
        let files = self.list(Directory::Manifests)?.into_iter();
        let names =
            files.filter_map(|file| Name::of_file(&file.name).filter(|name| name.json_file() == file.name));
        Ok(names.collect::<BTreeSet<_>>().into_iter().collect())
    }

    /// Reads the manifest of a backup.
    ///
    /// # Errors
    /// Fails if the manifest is missing or corrupt, or with a [`NewerFormatError`] if a newer version has written it.
    pub fn manifest(&self, name: &Name) -> anyhow::Result<Manifest> {
        let missing = || exit_error(NOT_FOUND, format!("{self} contains no backup named {name}"));
        self.find_manifest(name)?.ok_or_else(missing)
    }

    /// Reads the manifest of a backup, or returns `None` if there is none, for example because it has just expired.
    ///
    /// # Errors
    /// Fails for the other reasons of [`Self::manifest`].
    pub fn find_manifest(&self, name: &Name) -> anyhow::Result<Option<Manifest>> {
        let Some(file) = self.read(Directory::Manifests, &name.json_file())? else { return Ok(None) };
        let path = self.describe(Directory::Manifests, &name.json_file());
        let manifest = Manifest::decode(&file, &path)?;
        ensure!(manifest.name == *name, "{path} describes another backup, {}", manifest.name);
        Ok(Some(manifest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_manifest_is_recognized() {
        let mut json = serde_json::json!({ "version": VERSION + 1 });
        json[CHECKSUM_FIELD] = checksum(&mut json).into();
        let error = Manifest::decode(json.to_string().as_bytes(), "file").expect_err("refused");
        assert!(error.is::<NewerFormatError>(), "{error}");
    }

    #[test]
    fn name_shows_start_time() {
        let name = Name::generate(1_896_091_200_250).to_string();
        assert!(name.starts_with("20300131-120000-250") && name.parse::<Name>().is_ok(), "{name}");
        assert!(Name::of_file("20300131-120000-250../../etc").is_none());
    }
}
