//! Challenge-response authentication for local admin commands, which prove that they can read the node's
//! private key.
//!
//! While a node is down, any other process on its machine can listen on its port and receive the requests of
//! a command. The key is therefore never sent. The node first proves that it has the key by returning a MAC
//! over a nonce from the command. The command then signs its request with a MAC over the node's nonce, the
//! method, the target and the body. A man in the middle can only forward the request unchanged, and only
//! once.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use gramme_api::hash_secret;
use gramme_config::certificates::read_file;
use gramme_config::config::Config;
use hyper::http::header;
use hyper::http::request::Parts;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// How long a nonce issued by the node is valid for signing a request.
const NONCE_TTL: Duration = Duration::from_secs(30);
/// The `Authorization` header scheme of requests signed by local admin commands.
const SCHEME: &str = "Operator";

/// The MAC key for local admin authentication, derived from the node's private key.
#[derive(Clone, Copy)]
pub struct LocalAdminKey([u8; 32]);

/// A node's response to the authentication challenge of a local admin command.
#[derive(Debug, Serialize, Deserialize)]
pub struct ChallengeResponse {
    /// The node's nonce, which the request signature must cover.
    nonce: String,
    /// The proof that the node has the local admin key: a MAC over the client's and the node's nonces.
    mac: String,
}

/// Returns a random 128-bit nonce in hexadecimal.
pub fn random_nonce() -> String {
    format!("{:032x}", rand::random::<u128>())
}

impl LocalAdminKey {
    pub(crate) fn from_node_key(node_key: &str) -> Self {
        Self(blake3::derive_key("gramme 2026 operator of a node", node_key.trim().as_bytes()))
    }

    /// Computes the MAC of `parts`, which must not contain line breaks.
    fn mac(&self, parts: &[&str]) -> String {
        blake3::keyed_hash(&self.0, parts.join("\n").as_bytes()).to_hex().to_string()
    }

    /// Verifies the node's challenge response and returns the `Authorization` header that signs a local admin
    /// request, or `None` if the response is not authentic.
    ///
    /// Returns `None` if `proof` does not show that the node has the key.
    pub fn sign(
        &self,
        (client_nonce, proof): (&str, &ChallengeResponse),
        method: &str,
        target: &str,
        body: &[u8],
    ) -> Option<String> {
        let ChallengeResponse { nonce, mac } = proof;
        let is_authentic = constant_time_eq(mac, &self.mac(&["node", nonce, client_nonce]));
        let body = blake3::hash(body).to_hex();
        is_authentic.then(|| {
            format!("{SCHEME} {nonce} {body} {}", self.mac(&["operator", nonce, method, target, &body]))
        })
    }
}

/// Compares two strings by their hashes, so that the timing reveals nothing about the strings.
fn constant_time_eq(one: &str, other: &str) -> bool {
    hash_secret(one) == hash_secret(other)
}

/// Server side of the challenge-response authentication for local admin commands.
pub struct LocalAdminAuth {
    key: LocalAdminKey,
    started_at: Instant,
    /// A random prefix of all authentication nonces, which invalidates them when the node restarts.
    run_id: String,
    /// The nonces of recently verified requests, kept to reject replays.
    used_nonces: Mutex<BTreeMap<String, Instant>>,
}

impl LocalAdminAuth {
    /// Creates an authenticator that accepts local admin requests signed with `key`.
    pub fn new(key: LocalAdminKey) -> Self {
        Self { key, started_at: Instant::now(), run_id: random_nonce(), used_nonces: Mutex::default() }
    }

    /// Issues a nonce for one request, with a MAC that proves to the client that this node has the key.
    pub fn respond_to_challenge(&self, client_nonce: &str) -> ChallengeResponse {
        let nonce = format!("{}-{}-{}", self.run_id, self.started_at.elapsed().as_secs(), random_nonce());
        ChallengeResponse { mac: self.key.mac(&["node", &nonce, client_nonce]), nonce }
    }

    /// Verifies the signature of a request and returns the hash that its body must have.
    ///
    /// Returns `None` if the signature is missing or invalid, or if its nonce has expired or was already
    /// used.
    pub fn verify(&self, parts: &Parts) -> Option<String> {
        let words = parts.headers.get(header::AUTHORIZATION)?.to_str().ok()?.split(' ').collect::<Vec<_>>();
        let [SCHEME, nonce, body, mac] = words[..] else { return None };
        let (run_id, rest) = nonce.split_once('-')?;
        let at = Duration::from_secs(rest.split_once('-')?.0.parse().ok()?);
        let target = parts.uri.path_and_query()?.as_str();
        let expected = self.key.mac(&["operator", nonce, parts.method.as_str(), target, body]);
        let is_late = self.started_at.elapsed().saturating_sub(at) > NONCE_TTL;
        if run_id != self.run_id || is_late || !constant_time_eq(mac, &expected) {
            return None;
        }
        let mut used_nonces = self.used_nonces.lock();
        used_nonces.retain(|_, since| since.elapsed() <= 2 * NONCE_TTL);
        used_nonces.insert(nonce.to_owned(), Instant::now()).is_none().then(|| body.to_owned())
    }
}

/// Reads the node's private key and derives the key that grants admin access to that node.
pub fn local_admin_key(config: &Config) -> anyhow::Result<LocalAdminKey> {
    Ok(LocalAdminKey::from_node_key(&read_file(&config.key_file)?))
}

#[cfg(test)]
mod tests {
    use hyper::http::Request;

    use super::*;

    fn request(method: &str, target: &str, authorization: &str) -> Parts {
        let request = Request::builder().method(method).uri(target).header("authorization", authorization);
        request.body(()).expect("a request").into_parts().0
    }

    #[test]
    fn signed_request_cannot_be_altered_or_replayed() {
        let key = LocalAdminKey::from_node_key("key");
        let client_nonce = "1";
        let node_id = LocalAdminAuth::new(key);
        let sign =
            |proof: &ChallengeResponse| key.sign((client_nonce, proof), "PUT", "/admin/users/ada?x", b"ada");
        let signed = sign(&node_id.respond_to_challenge(client_nonce)).expect("the node has the key");
        for (method, target) in [("DELETE", "/admin/users/ada?x"), ("PUT", "/admin/users/eve?x")] {
            assert_eq!(node_id.verify(&request(method, target, &signed)), None);
        }
        let body = blake3::hash(b"ada").to_hex().to_string();
        assert_eq!(node_id.verify(&request("PUT", "/admin/users/ada?x", &signed)), Some(body));
        assert_eq!(
            node_id.verify(&request("PUT", "/admin/users/ada?x", &signed)),
            None,
            "a replay is rejected"
        );
        let old = sign(&node_id.respond_to_challenge(client_nonce)).expect("the node has the key");
        assert_eq!(
            LocalAdminAuth::new(key).verify(&request("PUT", "/admin/users/ada?x", &old)),
            None,
            "a nonce from before a restart is rejected"
        );
        // An impostor gets no signed request to forward, even if it replays an earlier response of the node.
        assert!(sign(&node_id.respond_to_challenge("2")).is_none());
        assert!(
            sign(
                &LocalAdminAuth::new(LocalAdminKey::from_node_key("other"))
                    .respond_to_challenge(client_nonce)
            )
            .is_none()
        );
    }
}
