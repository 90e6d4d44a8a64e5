//! The text encoding of a join token.
//!
//! ```text
//! "gramme1-" base64url( cluster | CA public key (65) | secret (16) | addresses | u32 CRC-32 )
//! ```
//!
//! The number in the prefix is the format version. The checksum covers the prefix without its hyphen, and the preceding
//! bytes. It detects copy-and-paste errors, and does not protect against forgery.

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use gramme_base::{Codec, NewerFormatError, structs};
use gramme_transport::raw::TrustAnchor;

const NAME: &str = "gramme";
const VERSION: u32 = 1;

/// A join token: the cluster name, CA public key, secret and addresses that a new node needs to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    pub cluster: String,
    pub key: [u8; 65],
    pub secret: [u8; 16],
    /// The addresses of the node that created the join token.
    pub addresses: Vec<String>,
}

structs! { JoinToken { cluster: String, key: [u8; 65], secret: [u8; 16], addresses: Vec<String> } }

impl JoinToken {
    pub(crate) fn anchor(&self) -> TrustAnchor {
        TrustAnchor { cluster: self.cluster.clone(), key: self.key }
    }

    /// Encodes the join token as one line of text.
    pub fn to_text(&self) -> String {
        wrap(VERSION, &self.to_bytes())
    }

    /// Parses a join token from its one-line text form, ignoring surrounding whitespace. Fails if the
    /// checksum does not match, or if a newer version created the token.
    pub fn from_text(text: &str) -> anyhow::Result<Self> {
        let malformed = "the join token is incomplete or malformed; copy the whole line that `gramme token create` printed";
        let (version, body) = parse(gramme_text::trim(text)).context(malformed)?;
        NewerFormatError::check_format("the join token", version.into(), VERSION)?;
        Self::decode_exact(body).ok().context(malformed)
    }
}

fn checksum(prefix: &str, body: &[u8]) -> [u8; 4] {
    crc32fast::hash(&[prefix.as_bytes(), body].concat()).to_le_bytes()
}

fn wrap(version: u32, body: &[u8]) -> String {
    let prefix = format!("{NAME}{version}");
    let encoded = URL_SAFE_NO_PAD.encode([body, &checksum(&prefix, body)[..]].concat());
    format!("{prefix}-{encoded}")
}

/// Verifies the checksum of a token of any version, and returns the version and the body.
fn parse(text: &str) -> Option<(u32, Bytes)> {
    let (prefix, encoded) = text.split_once('-')?;
    let version = prefix.strip_prefix(NAME)?.parse().ok()?;
    let bytes = URL_SAFE_NO_PAD.decode(encoded).ok()?;
    let (body, expected) = bytes.split_last_chunk::<4>()?;
    (checksum(prefix, body) == *expected).then(|| (version, Bytes::copy_from_slice(body)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that the text encoding of join tokens has not changed.
    #[test]
    fn encoding_matches_golden_text() {
        let addresses = vec!["n1.example.org:7098".to_owned()];
        let token = JoinToken { cluster: "shop".to_owned(), key: [1; 65], secret: [2; 16], addresses };
        let text = token.to_text();
        let golden = "gramme1-BAAAAHNob3ABAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB\
                      AQEBAQEBAQEBAQEBAQEBAQICAgICAgICAgICAgICAgIBAAAAEwAAAG4xLmV4YW1wbGUub3JnOjcwOTgLclBq";
        assert_eq!(text, golden);
        assert_eq!(JoinToken::from_text(&format!("\u{feff} {text}\r\n")).expect("a valid token"), token);
        for end in 0..text.len() {
            assert!(JoinToken::from_text(&text[..end]).is_err(), "truncated at {end}");
        }
        assert!(JoinToken::from_text(&text.replace("AQ", "AR")).is_err());
    }

    #[test]
    fn newer_token_is_malformed_only_with_invalid_checksum() {
        let is_newer = |text: &str| JoinToken::from_text(text).expect_err("refused").is::<NewerFormatError>();
        let text = wrap(2, b"unknown contents");
        assert!(is_newer(&text));
        assert!(!is_newer(&text.replace("gramme2", "gramme3")));
    }
}
