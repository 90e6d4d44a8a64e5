//! Signs and verifies the opaque causal contexts that clients receive.
//!
//! A context determines which versions a put supersedes. All keys of a partition share their counters, so a
//! context that is forged, corrupted or used with another key could silently erase data. Every context sent
//! to a client therefore carries a MAC and the ID of the signing secret. The MAC is a keyed BLAKE3 hash of
//! the full key and the context. Two secrets are valid at a time, so that they can be rotated without
//! downtime. The cluster accepts any context that it issued, regardless of length.
//!
//! ```text
//! u8 version = 1 | u8 secret ID | MAC (16) | context (see gramme-vclock)
//! ```
//!
//! The MAC also covers the version and the secret ID. Every version must keep this header and its MAC, so that a
//! context from a newer version can be told from a forged one.

use bytes::Bytes;
use gramme_object::Key;
use gramme_quorum::ContextError;
use gramme_vclock::Context;
use smallvec::SmallVec;

const VERSION: u8 = 1;
const MAC_LEN: usize = 16;
/// The length of the version, secret ID and MAC at the start of a signed causal context, in bytes.
const HEADER_LEN: usize = 2 + MAC_LEN;

/// The secrets that sign and verify causal contexts.
#[derive(Clone)]
pub struct SigningKeys {
    /// The ID and secret used to sign new causal contexts.
    pub current: (u8, [u8; 32]),
    /// The context-signing secret from before the last rotation, with its ID, still accepted for
    /// verification.
    pub previous: Option<(u8, [u8; 32])>,
}

impl std::fmt::Debug for SigningKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SigningKeys { .. }")
    }
}

impl SigningKeys {
    /// Encodes a causal context and signs it with a MAC, producing a client token that is valid only for
    /// `key`.
    #[must_use]
    pub fn sign(&self, key: &Key, context: &Context) -> Bytes {
        let (id, secret) = &self.current;
        let mut token = Vec::with_capacity(HEADER_LEN + context.encoded_len());
        token.extend([VERSION, *id]);
        token.extend([0; MAC_LEN]);
        context.encode(&mut token);
        let mac = compute_mac(secret, [VERSION, *id], key, &token[HEADER_LEN..]);
        token[HEADER_LEN - MAC_LEN..HEADER_LEN].copy_from_slice(&mac.as_bytes()[..MAC_LEN]);
        token.into()
    }

    /// Verifies the MAC of a causal context token that was signed for `key`, and decodes the context. An
    /// empty `token` is the empty context.
    ///
    /// # Errors
    /// Returns [`ContextError`] if `token` is malformed, was not signed for this key, was signed with an
    /// unknown secret, or was issued by a newer version.
    pub fn verify(&self, key: &Key, token: &[u8]) -> Result<Context, ContextError> {
        if token.is_empty() {
            return Ok(Context::new());
        }
        let (&[version, id], rest) = token.split_first_chunk().ok_or(ContextError::Malformed)?;
        let (claimed, encoded) = rest.split_first_chunk::<MAC_LEN>().ok_or(ContextError::Malformed)?;
        if version < VERSION {
            return Err(ContextError::Malformed);
        }
        let known = [Some(&self.current), self.previous.as_ref()];
        let (_, secret) =
            known.into_iter().flatten().find(|(known, _)| *known == id).ok_or(ContextError::Expired)?;
        let expected = compute_mac(secret, [version, id], key, encoded);
        // Compare in constant time, so that timing does not reveal how many bytes of a forged MAC match.
        let differ = expected.as_bytes().iter().zip(claimed).fold(0, |differ, (a, b)| differ | (a ^ b));
        if differ != 0 {
            return Err(ContextError::InvalidSignature);
        }
        if version > VERSION {
            return Err(ContextError::Newer);
        }
        let mut input = encoded;
        let context = Context::decode(&mut input).map_err(|_| ContextError::Malformed)?;
        if input.is_empty() { Ok(context) } else { Err(ContextError::Malformed) }
    }
}

fn compute_mac(secret: &[u8; 32], version_and_id: [u8; 2], key: &Key, context: &[u8]) -> blake3::Hash {
    let key = key.as_bytes();
    let mut input = SmallVec::<u8, 256>::with_capacity(10 + key.len() + context.len());
    input.extend_from_slice_copy(&version_and_id);
    input.extend_from_slice_copy(&(key.len() as u64).to_le_bytes());
    input.extend_from_slice_copy(key);
    input.extend_from_slice_copy(context);
    blake3::keyed_hash(secret, &input)
}

#[cfg(test)]
mod tests {
    use gramme_vclock::{Actor, Dot};

    use super::*;

    fn signing_keys(current: u8, previous: Option<u8>) -> SigningKeys {
        SigningKeys { current: (current, [current; 32]), previous: previous.map(|id| (id, [id; 32])) }
    }

    fn key(name: &str) -> Key {
        Key::new("default", "b", name).expect("valid parts")
    }

    #[test]
    fn signed_context_is_bound_to_key_and_secret() {
        let context: Context = [Dot::new(Actor(1), 2)].into_iter().collect();
        let token = signing_keys(1, None).sign(&key("a"), &context);
        assert_eq!(signing_keys(1, None).verify(&key("a"), &token), Ok(context.clone()));
        assert_eq!(signing_keys(1, None).verify(&key("b"), &token), Err(ContextError::InvalidSignature));
        assert_eq!(signing_keys(2, Some(1)).verify(&key("a"), &token), Ok(context));
        assert_eq!(signing_keys(3, Some(2)).verify(&key("a"), &token), Err(ContextError::Expired));
        assert_eq!(signing_keys(1, None).verify(&key("a"), b""), Ok(Context::new()));
    }

    /// Checks that two identical changes to the MAC do not cancel out, as they would if differences were
    /// combined by XOR.
    #[test]
    fn mac_detects_two_equal_changes() {
        let mut token = signing_keys(1, None).sign(&key("a"), &Context::new()).to_vec();
        token[2] ^= 1;
        token[3] ^= 1;
        assert_eq!(signing_keys(1, None).verify(&key("a"), &token), Err(ContextError::InvalidSignature));
    }

    #[test]
    fn mac_detects_any_changed_byte() {
        let context: Context = [Dot::new(Actor(1), 2)].into_iter().collect();
        let token = signing_keys(1, None).sign(&key("a"), &context);
        for at in 0..token.len() {
            let mut changed = token.to_vec();
            changed[at] ^= 1;
            assert!(signing_keys(1, None).verify(&key("a"), &changed).is_err(), "byte {at}");
            assert!(
                signing_keys(1, None).verify(&key("a"), &token[..at.max(1)]).is_err(),
                "truncated at {at}"
            );
        }
    }

    #[test]
    fn newer_context_is_recognized_only_with_valid_mac() {
        let mut token = signing_keys(1, None).sign(&key("a"), &Context::new()).to_vec();
        token[0] += 1;
        assert_eq!(signing_keys(1, None).verify(&key("a"), &token), Err(ContextError::InvalidSignature));
        let mac = compute_mac(&[1; 32], [token[0], 1], &key("a"), &token[HEADER_LEN..]);
        token[2..HEADER_LEN].copy_from_slice(&mac.as_bytes()[..MAC_LEN]);
        assert_eq!(signing_keys(1, None).verify(&key("a"), &token), Err(ContextError::Newer));
    }
}
