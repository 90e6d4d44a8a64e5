//! The text encoding of a join token.
//!
//! ```text
//! "gramme1-" base64url( cluster | CA public key (65) | secret (16) | addresses | u32 CRC-32 of the preceding bytes )
//! ```
//!
//! The checksum detects copy-and-paste errors. It does not protect against forgery.

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf, Bytes};
use gramme_base::{Codec, structs};
use gramme_transport::TrustAnchor;

const PREFIX: &str = "gramme1-";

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
        let mut bytes = Vec::new();
        self.encode_to(&mut bytes);
        bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
        PREFIX.to_owned() + &URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Parses a join token from its one-line text form, ignoring surrounding whitespace. Fails if the
    /// checksum does not match.
    pub fn from_text(text: &str) -> anyhow::Result<Self> {
        let bytes = text.trim().strip_prefix(PREFIX).map(|text| URL_SAFE_NO_PAD.decode(text));
        let parsed = bytes.and_then(Result::ok).and_then(|bytes| parse(bytes.into()));
        parsed.context(
            "the join token is incomplete or malformed; copy the whole line that `gramme token create` printed",
        )
    }
}

fn parse(bytes: Bytes) -> Option<JoinToken> {
    let body = bytes.slice(..bytes.len().checked_sub(4)?);
    let is_intact = crc32fast::hash(&body) == bytes.slice(body.len()..).get_u32_le();
    is_intact.then(|| JoinToken::decode_exact(body).ok()).flatten()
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
                      AQEBAQEBAQEBAQEBAQEBAQICAgICAgICAgICAgICAgIBAAAAEwAAAG4xLmV4YW1wbGUub3JnOjcwOTgWq3eJ";
        assert_eq!(text, golden);
        assert_eq!(JoinToken::from_text(&format!(" {text}\n")).expect("a valid token"), token);
        for end in 0..text.len() {
            assert!(JoinToken::from_text(&text[..end]).is_err(), "truncated at {end}");
        }
        assert!(JoinToken::from_text(&text.replace("AQ", "AR")).is_err());
    }
}
