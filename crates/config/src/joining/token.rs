//! The text form of a join token.
//!
//! ```text
//! "gramme1-" base64url( cluster | authority's public key (32) | secret (16) | addresses | u32 CRC-32 of all before )
//! ```
//!
//! The checksum detects copying mistakes. It is not a protection against forgery.

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf, Bytes};
use gramme_base::{Codec, structs};
use gramme_transport::TrustAnchor;

const PREFIX: &str = "gramme1-";

/// Everything that a new node needs to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    pub cluster: String,
    pub key: [u8; 32],
    pub secret: [u8; 16],
    /// The addresses of the node that created the token.
    pub addresses: Vec<String>,
}

structs! { JoinToken { cluster: String, key: [u8; 32], secret: [u8; 16], addresses: Vec<String> } }

impl JoinToken {
    pub(crate) fn anchor(&self) -> TrustAnchor {
        TrustAnchor { cluster: self.cluster.clone(), key: self.key }
    }

    pub fn to_text(&self) -> String {
        let mut bytes = Vec::new();
        self.encode_to(&mut bytes);
        bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
        PREFIX.to_owned() + &URL_SAFE_NO_PAD.encode(bytes)
    }

    pub fn from_text(text: &str) -> anyhow::Result<Self> {
        let bytes = text.trim().strip_prefix(PREFIX).map(|text| URL_SAFE_NO_PAD.decode(text));
        let parsed = bytes.and_then(Result::ok).and_then(|bytes| parse(bytes.into()));
        parsed.context(
            "the token is incomplete or malformed: copy the whole line that `gramme token create` printed",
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

    /// The format that operators copy.
    #[test]
    fn encoding_matches_golden_text() {
        let addresses = vec!["n1.example.org:7098".to_owned()];
        let token = JoinToken { cluster: "shop".to_owned(), key: [1; 32], secret: [2; 16], addresses };
        let text = token.to_text();
        let encoding_matches_golden_text = "gramme1-BAAAAHNob3ABAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQICAgICAgICAgICAgICAgIBAAAAEwAAAG4xLmV4YW1w\
                      bGUub3JnOjcwOTgYhKgW";
        assert_eq!(text, encoding_matches_golden_text);
        assert_eq!(JoinToken::from_text(&format!(" {text}\n")).expect("its own text"), token);
        for end in 0..text.len() {
            assert!(JoinToken::from_text(&text[..end]).is_err(), "cut at {end}");
        }
        assert!(JoinToken::from_text(&text.replace("AQ", "AR")).is_err());
    }
}
