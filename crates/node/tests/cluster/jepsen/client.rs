//! The HTTP client of the Jepsen-style test, which sends random operations and records their outcomes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gramme_testkit::http::{HttpClient, HttpResponse};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::history::{HistoryRecorder, KEYS};

/// A client that records its operations in the shared history.
pub(super) struct Client {
    number: usize,
    nodes: Vec<HttpClient>,
    history: Arc<HistoryRecorder>,
    pub(super) rng: StdRng,
    /// For each key, the client's context and the writes that it covers.
    contexts: BTreeMap<usize, (Option<String>, BTreeSet<u64>)>,
}

impl Client {
    pub(super) fn new(number: usize, nodes: Vec<HttpClient>, history: Arc<HistoryRecorder>) -> Self {
        let rng = StdRng::seed_from_u64(number as u64);
        Self { number, nodes, history, rng, contexts: BTreeMap::new() }
    }

    /// Performs one random read, write or delete on a random node.
    pub(super) fn run_op(&mut self) {
        let key = self.history.key(self.rng.random_range(0..KEYS));
        let node = self.nodes[self.rng.random_range(0..self.nodes.len())].clone();
        match self.rng.random_range(0..12) {
            0..6 => self.read(&node, key),
            6 => {
                self.contexts.remove(&key);
                self.write(&node, key, false, None);
            }
            7 => self.write(&node, key, true, None),
            8 => self.write(&node, key, false, Some(2)),
            _ => self.write(&node, key, false, None),
        }
    }

    fn read(&mut self, node: &HttpClient, key: usize) {
        let r = if self.rng.random_range(0..8) == 0 { 1 } else { 2 };
        let sent = self.history.now();
        let response = node.send(
            "GET",
            &path(key, &format!("r={r}&sloppy=false&timeout=1500")),
            &[("accept", "multipart/mixed")],
            b"",
        );
        let responded_at = self.history.now();
        let Some((values, context)) = response.ok().and_then(|response| parse_values(&response)) else {
            return;
        };
        self.history.read(json!({
            "client": self.number, "key": key, "r": r, "values": values, "sent": sent, "responded": responded_at
        }));
        self.contexts.insert(key, (context, values));
    }

    /// Writes a value or deletes the key, and records the outcome. `expires` is the value's TTL in seconds.
    fn write(&mut self, node: &HttpClient, key: usize, is_delete: bool, expires: Option<u64>) {
        let (context, read) = self.contexts.get(&key).cloned().unwrap_or_default();
        // Without a context, the node would read first and delete values that this client has not seen.
        if is_delete && context.is_none() {
            return;
        }
        let id = self.history.begin_write(json!({
            "client": self.number, "key": key, "read": read, "is_delete": is_delete,
            "expires": expires.map(|seconds| seconds * 1_000_000),
        }));
        let expires = expires.map(|seconds| seconds.to_string());
        let mut headers = vec![("content-type", "text/plain")];
        headers.extend(context.as_deref().map(|context| ("x-gramme-context", context)));
        headers.extend(expires.as_deref().map(|expires| ("x-gramme-expires", expires)));
        let (method, body) = if is_delete { ("DELETE", String::new()) } else { ("PUT", id.to_string()) };
        let response = node.send(method, &path(key, "timeout=1500"), &headers, body.as_bytes());
        let Ok(response) = response else { return };
        match response.status {
            204 => {
                let count = |name| receipt(&response, name);
                let acks = count("acks");
                let fallbacks = count("fallbacks");
                let synced = count("synced");
                let acked = json!({ "at": self.history.now(), "acks": acks, "fallbacks": fallbacks, "synced": synced });
                self.history.end_write(id, json!({ "acked": acked }));
                if let Some(context) = response.header("x-gramme-context") {
                    let saved = self.contexts.entry(key).or_default();
                    saved.0 = Some(context.to_owned());
                    saved.1.insert(id);
                }
            }
            400..500 => self.history.end_write(id, json!("rejected")),
            _ => {}
        }
    }
}

pub(super) fn path(key: usize, query: &str) -> String {
    format!("/buckets/jepsen/keys/key-{key}?{query}")
}

/// Returns the numeric field `name` of a write receipt, or 0 if it is missing.
fn receipt(response: &HttpResponse, name: &str) -> u8 {
    let fields = response.header("x-gramme-receipt").unwrap_or_default().split("; ");
    let field = fields.filter_map(|field| field.split_once('=')).find(|(found, _)| *found == name);
    field.and_then(|(_, number)| number.parse().ok()).unwrap_or(0)
}

/// Returns the values and the context of a read response, or `None` if the read failed.
pub(super) fn parse_values(response: &HttpResponse) -> Option<(BTreeSet<u64>, Option<String>)> {
    let context = response.header("x-gramme-context").map(str::to_owned);
    let number = |bytes: &[u8]| std::str::from_utf8(bytes).ok()?.parse::<u64>().ok();
    let values = match response.status {
        200 => [number(&response.body)?].into(),
        404 => BTreeSet::new(),
        300 => {
            let boundary = response.header("content-type")?.split_once("boundary=")?.1;
            let boundary = format!("--{boundary}");
            let text = String::from_utf8(response.body.clone()).ok()?;
            let parts = text.split(&boundary).filter_map(|part| part.split_once("\r\n\r\n"));
            // Tombstones are parts without a body.
            parts.filter_map(|(_, body)| number(body.trim_end_matches("\r\n").as_bytes())).collect()
        }
        _ => return None,
    };
    Some((values, context))
}
