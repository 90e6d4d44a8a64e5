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
const WITHIN: Duration = Duration::from_secs(30);
/// The scheme of the `Authorization` header.
const SCHEME: &str = "Operator";

/// What is made of a node's key for this purpose.
#[derive(Clone, Copy)]
pub struct OperatorKey([u8; 32]);

/// A node's answer to the number of a command.
#[derive(Debug, Serialize, Deserialize)]
pub struct Proof {
    /// What the request must be signed with.
    number: String,
    /// That the node has the key.
    mac: String,
}

/// A number that cannot be guessed.
pub fn draw() -> String {
    format!("{:032x}", rand::random::<u128>())
}

impl OperatorKey {
    pub fn of(node_key: &str) -> Self {
        Self(blake3::derive_key("gramme 2026 operator of a node", node_key.trim().as_bytes()))
    }

    /// None of the parts contains a line break.
    fn mac(&self, parts: &[&str]) -> String {
        blake3::keyed_hash(&self.0, parts.join("\n").as_bytes()).to_hex().to_string()
    }

    /// The `Authorization` of a request to the node that gave this answer to `asked`. `None` if it does not have the key.
    pub fn sign(
        &self,
        (asked, proof): (&str, &Proof),
        method: &str,
        target: &str,
        body: &[u8],
    ) -> Option<String> {
        let Proof { number, mac } = proof;
        let (is_ours, body) =
            (is_same(mac, &self.mac(&["node", number, asked])), blake3::hash(body).to_hex());
        is_ours.then(|| {
            format!("{SCHEME} {number} {body} {}", self.mac(&["operator", number, method, target, &body]))
        })
    }
}

/// Compares hashes, as the time that this takes says nothing about them.
fn is_same(one: &str, other: &str) -> bool {
    hash_secret(one) == hash_secret(other)
}

/// A running node's side.
pub struct Operator {
    key: OperatorKey,
    began: Instant,
    /// Part of all its numbers.
    start: String,
    /// The numbers that requests were signed with lately.
    used: Mutex<BTreeMap<String, Instant>>,
}

impl Operator {
    pub fn new(key: OperatorKey) -> Self {
        Self { key, began: Instant::now(), start: draw(), used: Mutex::default() }
    }

    pub fn prove(&self, asked: &str) -> Proof {
        let number = format!("{}-{}-{}", self.start, self.began.elapsed().as_secs(), draw());
        Proof { mac: self.key.mac(&["node", &number, asked]), number }
    }

    /// The hash that the body must have, if the operator has signed this request.
    pub fn signed(&self, parts: &Parts) -> Option<String> {
        let words = parts.headers.get(header::AUTHORIZATION)?.to_str().ok()?.split(' ').collect::<Vec<_>>();
        let [SCHEME, number, body, mac] = words[..] else { return None };
        let (start, rest) = number.split_once('-')?;
        let at = Duration::from_secs(rest.split_once('-')?.0.parse().ok()?);
        let target = parts.uri.path_and_query()?.as_str();
        let expected = self.key.mac(&["operator", number, parts.method.as_str(), target, body]);
        let is_late = self.began.elapsed().saturating_sub(at) > WITHIN;
        if start != self.start || is_late || !is_same(mac, &expected) {
            return None;
        }
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        used.retain(|_, since| since.elapsed() <= 2 * WITHIN);
        used.insert(number.to_owned(), Instant::now()).is_none().then(|| body.to_owned())
    }
}

/// What makes an admin of whoever can read the node's key, at that node.
pub fn operator_key(config: &Config) -> anyhow::Result<OperatorKey> {
    Ok(OperatorKey::of(&read_file(&config.key)?))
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
    fn who_stands_between_can_only_pass_a_request_on_once() {
        let (key, asked) = (OperatorKey::of("key"), "1");
        let node = Operator::new(key);
        let sign = |proof: &Proof| key.sign((asked, proof), "PUT", "/admin/users/ada?x", b"ada");
        let signed = sign(&node.prove(asked)).expect("it has the key");
        for (method, target) in [("DELETE", "/admin/users/ada?x"), ("PUT", "/admin/users/eve?x")] {
            assert_eq!(node.signed(&request(method, target, &signed)), None);
        }
        let body = blake3::hash(b"ada").to_hex().to_string();
        assert_eq!(node.signed(&request("PUT", "/admin/users/ada?x", &signed)), Some(body));
        assert_eq!(node.signed(&request("PUT", "/admin/users/ada?x", &signed)), None, "a second time");
        let old = sign(&node.prove(asked)).expect("it has the key");
        assert_eq!(Operator::new(key).signed(&request("PUT", "/admin/users/ada?x", &old)), None, "a restart");
        // Who does not have the key gets nothing to pass on, whatever the node has told him before.
        assert!(sign(&node.prove("2")).is_none());
        assert!(sign(&Operator::new(OperatorKey::of("other")).prove(asked)).is_none());
    }
}
