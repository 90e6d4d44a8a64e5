//! How a command proves to a node that it runs for its operator: for somebody who can read the node's key.
//!
//! While a node is down, any other program of its machine may listen on its port, and get whatever a command sends there. So the
//! key never leaves a process. The node first shows that it has it, by a MAC over a number that the command has drawn. Then the
//! command signs its request: a MAC over the node's answer, the method, the target and the body. Whoever stands in between can
//! pass that on as it is, once, and nothing else.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use gramme_api::hash_secret;
use gramme_config::certificates::read_file;
use gramme_config::config::Config;
use hyper::http::header;
use hyper::http::request::Parts;
use serde::{Deserialize, Serialize};

/// How long a command has to send its request.
const NONCE_TTL: Duration = Duration::from_secs(30);
/// The scheme of the `Authorization` header.
const SCHEME: &str = "Operator";

/// What is made of a node's key for this purpose.
#[derive(Clone, Copy)]
pub struct LocalAdminKey([u8; 32]);

/// A node's answer to the number of a command.
#[derive(Debug, Serialize, Deserialize)]
pub struct ChallengeResponse {
    /// What the request must be signed with.
    nonce: String,
    /// That the node has the key.
    mac: String,
}

/// A number that cannot be guessed.
pub fn random_nonce() -> String {
    format!("{:032x}", rand::random::<u128>())
}

impl LocalAdminKey {
    pub(crate) fn from_node_key(node_key: &str) -> Self {
        Self(blake3::derive_key("gramme 2026 operator of a node", node_key.trim().as_bytes()))
    }

    /// None of the parts contains a line break.
    fn mac(&self, parts: &[&str]) -> String {
        blake3::keyed_hash(&self.0, parts.join("\n").as_bytes()).to_hex().to_string()
    }

    /// The `Authorization` of a request to the node that gave this answer to `asked`. `None` if it does not have the key.
    pub fn sign(
        &self,
        (client_nonce, proof): (&str, &ChallengeResponse),
        method: &str,
        target: &str,
        body: &[u8],
    ) -> Option<String> {
        let ChallengeResponse { nonce, mac } = proof;
        let (is_authentic, body) =
            (constant_time_eq(mac, &self.mac(&["node", nonce, client_nonce])), blake3::hash(body).to_hex());
        is_authentic.then(|| {
            format!("{SCHEME} {nonce} {body} {}", self.mac(&["operator", nonce, method, target, &body]))
        })
    }
}

/// Compares hashes, as the time that this takes says nothing about them.
fn constant_time_eq(one: &str, other: &str) -> bool {
    hash_secret(one) == hash_secret(other)
}

/// A running node's side.
pub struct LocalAdminAuth {
    key: LocalAdminKey,
    started_at: Instant,
    /// Part of all its numbers.
    run_id: String,
    /// The numbers that requests were signed with lately.
    used_nonces: Mutex<BTreeMap<String, Instant>>,
}

impl LocalAdminAuth {
    pub fn new(key: LocalAdminKey) -> Self {
        Self { key, started_at: Instant::now(), run_id: random_nonce(), used_nonces: Mutex::default() }
    }

    pub fn respond_to_challenge(&self, client_nonce: &str) -> ChallengeResponse {
        let nonce = format!("{}-{}-{}", self.run_id, self.started_at.elapsed().as_secs(), random_nonce());
        ChallengeResponse { mac: self.key.mac(&["node", &nonce, client_nonce]), nonce }
    }

    /// The hash that the body must have, if the operator has signed this request.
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
        let mut used_nonces = self.used_nonces.lock().unwrap_or_else(PoisonError::into_inner);
        used_nonces.retain(|_, since| since.elapsed() <= 2 * NONCE_TTL);
        used_nonces.insert(nonce.to_owned(), Instant::now()).is_none().then(|| body.to_owned())
    }
}

/// What makes an admin of whoever can read the node's key, at that node.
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
        let (key, client_nonce) = (LocalAdminKey::from_node_key("key"), "1");
        let node_id = LocalAdminAuth::new(key);
        let sign =
            |proof: &ChallengeResponse| key.sign((client_nonce, proof), "PUT", "/admin/users/ada?x", b"ada");
        let signed = sign(&node_id.respond_to_challenge(client_nonce)).expect("it has the key");
        for (method, target) in [("DELETE", "/admin/users/ada?x"), ("PUT", "/admin/users/eve?x")] {
            assert_eq!(node_id.verify(&request(method, target, &signed)), None);
        }
        let body = blake3::hash(b"ada").to_hex().to_string();
        assert_eq!(node_id.verify(&request("PUT", "/admin/users/ada?x", &signed)), Some(body));
        assert_eq!(node_id.verify(&request("PUT", "/admin/users/ada?x", &signed)), None, "a second time");
        let old = sign(&node_id.respond_to_challenge(client_nonce)).expect("it has the key");
        assert_eq!(
            LocalAdminAuth::new(key).verify(&request("PUT", "/admin/users/ada?x", &old)),
            None,
            "a restart"
        );
        // Who does not have the key gets nothing to pass on, whatever the node has told him before.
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
