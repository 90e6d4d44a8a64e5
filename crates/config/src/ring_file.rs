//! The ring file on a node's disk, which stores the members, the layout and the cluster's secrets.
//!
//! ```text
//! "GRMRINGF" | u8 cluster version | key | optional previous key | ring reply (see gramme-wire) | u32 CRC-32
//! key = u8 signing key ID | signing key (32)
//! ```
//!
//! Causal contexts are signed with the first key, and accepted if either key signed them.

use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};
use bytes::{Buf, Bytes};
use gramme_api::SigningKeys;
use gramme_base::{ClusterVersion, Codec, DecodeError, NewerFormatError, OlderFormatError};
use gramme_wire::client::RingReply;

use crate::config::{Config, load};
use crate::files::{ensure_private, write_private};

const MAGIC: &[u8; 8] = b"GRMRINGF";

/// The contents of a node's ring file: the cluster layout, node addresses and placement key, and the keys
/// that sign causal contexts.
#[derive(Clone, Debug)]
pub struct RingFile {
    pub ring: RingReply,
    pub signing_keys: SigningKeys,
}

impl RingFile {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        // With the layout's version, an older program refuses to start even if the data directory was lost.
        self.ring.required_version().max(self.ring.layout.cluster_version()).encode_to(&mut bytes);
        self.signing_keys.current.encode_to(&mut bytes);
        self.signing_keys.previous.encode_to(&mut bytes);
        self.ring.encode_to(&mut bytes);
        bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &Bytes, supported: ClusterVersion) -> anyhow::Result<Self> {
        let body = bytes.len().checked_sub(4).context("the file is too short")?;
        let checksum = bytes.slice(body..).get_u32_le();
        let mut rest = bytes.slice(..body);
        ensure!(
            crc32fast::hash(&rest) == checksum && rest.starts_with(MAGIC),
            "the file is corrupt or not a ring file"
        );
        rest.advance(MAGIC.len());
        let version = ClusterVersion::decode_from(&mut rest)?;
        NewerFormatError::check_version("the file", version, supported)?;
        match Self::decode_contents(rest) {
            // Before the first release, formats changed under the same version.
            Err(_) if version == ClusterVersion::FIRST => Err(OlderFormatError::new("the file").into()),
            Err(DecodeError::UnsupportedVersion(_)) => Err(NewerFormatError::new("the file").into()),
            file => Ok(file?),
        }
    }

    fn decode_contents(mut contents: Bytes) -> Result<Self, DecodeError> {
        let current = Codec::decode_from(&mut contents)?;
        let previous = Codec::decode_from(&mut contents)?;
        Ok(Self { ring: RingReply::decode_exact(contents)?, signing_keys: SigningKeys { current, previous } })
    }

    /// Reads the file that stores the node's cluster layout, member addresses and cluster secrets. Fails if
    /// the file is corrupt, needs another version, or is accessible to other users.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let read = || {
            ensure_private(path)?;
            Self::decode(&fs::read(path)?.into(), crate::supported_version())
        };
        read().with_context(|| format!("cannot read the ring file {}", path.display()))
    }

    /// Atomically writes the ring file, readable only by its owner.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        write_private(path, &self.encode())
    }
}

/// Loads a node's configuration for a command that changes the node's files.
///
/// Fails if the configuration is invalid, or if the node's ring file needs another version of Gramme.
pub fn load_supported(path: &Path) -> anyhow::Result<Config> {
    let config = load(path)?;
    check_supported(&config)?;
    Ok(config)
}

/// Fails if the node's ring file needs another version of Gramme. A missing or corrupt file is not an error.
pub fn check_supported(config: &Config) -> anyhow::Result<()> {
    match RingFile::read(&config.ring_file) {
        Err(error) if error.is::<NewerFormatError>() || error.is::<OlderFormatError>() => Err(error),
        _ => Ok(()),
    }
}

#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(input: &[u8]) {
    let _ = RingFile::decode(&Bytes::copy_from_slice(input), ClusterVersion::LATEST);
}

#[cfg(test)]
mod tests {
    use gramme_ring::{Member, NodeId, PlanRequest, plan};

    use super::*;

    fn file() -> RingFile {
        let members: Vec<_> = (1..=3).map(|id| Member::new(NodeId(id))).collect();
        let request = PlanRequest::new(&members, 3, 1);
        let layout = plan(&request).expect("a plan").layout;
        let addresses = vec![(NodeId(1), vec!["127.0.0.1:1".to_owned()])];
        let ring = RingReply { cluster: "c".into(), placement_key: [1; 32], addresses, layout };
        RingFile { ring, signing_keys: SigningKeys { current: (2, [2; 32]), previous: Some((1, [3; 32])) } }
    }

    /// Checks that the on-disk format of the ring file has not changed.
    #[test]
    fn format_matches_golden_file() {
        let hex: String = file().encode().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("../tests/golden/ring-1.hex").trim());
        let bytes = Bytes::from(file().encode());
        let RingFile { ring, signing_keys } =
            RingFile::decode(&bytes, ClusterVersion::LATEST).expect("a valid ring file");
        assert_eq!(ring, file().ring);
        assert_eq!((signing_keys.current, signing_keys.previous), ((2, [2; 32]), Some((1, [3; 32]))));
        for end in 0..bytes.len() {
            assert!(
                RingFile::decode(&bytes.slice(..end), ClusterVersion::LATEST).is_err(),
                "truncated at {end}"
            );
        }
    }

    #[test]
    fn ring_file_readable_by_others_is_rejected() {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("ring");
        file().write(&path).expect("a file");
        assert!(RingFile::read(&path).is_ok());
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("permissions");
        let error = RingFile::read(&path).expect_err("refused");
        assert!(format!("{error:#}").contains("set its mode to 0600"), "{error:#}");
    }

    #[test]
    fn newer_version_is_corruption_only_with_invalid_checksum() {
        let is_newer = |bytes: &[u8]| {
            let decoded = RingFile::decode(&Bytes::copy_from_slice(bytes), ClusterVersion::LATEST);
            decoded.expect_err("refused").is::<NewerFormatError>()
        };
        let mut bytes = file().encode();
        bytes[MAGIC.len()] = ClusterVersion::TEST_NEXT.0;
        assert!(!is_newer(&bytes));
        bytes.truncate(bytes.len() - 4);
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        assert!(is_newer(&bytes));
    }
}
