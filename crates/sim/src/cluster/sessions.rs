//! The login session workload, which checks that a logout is not undone by a concurrent session renewal.
//!
//! Occasionally a user logs in. As soon as the login is acknowledged, one node receives a touch of the
//! session and a second node receives a delete. If the delete is acknowledged, the session must be gone at
//! the end, regardless of the touch's outcome.

use gramme_api::{ClientGet, ClientPut, ClientRequest, Response};
use gramme_object::{Content, Expiry, Key, WriteOp};
use gramme_quorum::{GetOptions, PutOptions, Quorum};
use gramme_step::ClientRequestId;
use rand::RngExt;
use rand::seq::SliceRandom;

use super::Cluster;
use super::pending::SESSIONS_BUCKET;
use crate::clients::TIMEOUT_MS;
use crate::history::RuntimeViolation;

/// The maximum number of login sessions per run. More would only make runs slower.
const MAX_SESSIONS: u64 = 12;

impl Cluster {
    /// Advances the current login session, or occasionally starts a new session.
    pub(super) fn log_in_or_out(&mut self) {
        let mut nodes = self.live_nodes();
        nodes.shuffle(&mut self.random.sessions);
        let Some((key, request_id, is_logout)) = self.sessions.current.take() else {
            if self.sessions.count == MAX_SESSIONS || self.random.sessions.random_range(0..256) > 0 {
                return;
            }
            self.sessions.count += 1;
            let bucket_type = ["default", "lww"][self.random.sessions.random_range(0..2)];
            let name = self.sessions.count.to_string();
            // Cannot fail: the parts are short and not empty.
            let key =
                Key::new(bucket_type, SESSIONS_BUCKET, name).unwrap_or_else(|_| unreachable!("a valid key"));
            let request_id = self.change_session(nodes[0], &key, WriteOp::Put(Content::from_body(b"user")));
            self.sessions.current = Some((key, request_id, false));
            return;
        };
        match self.responses.remove(&request_id) {
            Some(Response::Put(Ok(_))) if is_logout => self.sessions.logged_out.push(key),
            Some(Response::Put(Ok(_))) => {
                self.change_session(nodes[0], &key, WriteOp::Touch);
                let request_id = self.change_session(nodes[1 % nodes.len()], &key, WriteOp::Delete);
                self.sessions.current = Some((key, request_id, true));
            }
            Some(_) => {}
            // If the node has exited, no response will arrive.
            None if self.pending_requests.contains_key(&request_id) => {
                self.sessions.current = Some((key, request_id, is_logout));
            }
            None => {}
        }
    }

    fn change_session(&mut self, node: usize, key: &Key, change: WriteOp) -> ClientRequestId {
        // Use primary quorums, so that later reads and writes observe every acknowledged write.
        let quorum = Quorum::Majority;
        let sloppy = Some(false);
        let read_options = GetOptions { r: quorum, pr: quorum, sloppy, ..GetOptions::default() };
        let options =
            PutOptions { w: quorum, pw: quorum, sloppy, timeout_ms: TIMEOUT_MS, ..PutOptions::default() };
        // No expiry, because the final check requires all expiring values to be purged.
        let expiry = Expiry::Never;
        let put = ClientPut { change, expiry, read_options, options, ..ClientPut::new(key.clone(), None) };
        self.send_request(node, ClientRequest::Put(Box::new(put)))
    }

    /// Checks that every session with an acknowledged logout is still deleted.
    pub(super) fn assert_logged_out(&mut self) {
        if self.has_destructive_faults() {
            // A second data loss may legitimately destroy an acknowledged delete.
            return;
        }
        for key in std::mem::take(&mut self.sessions.logged_out) {
            let Some(&node) = self.live_nodes().first() else { return };
            let options = GetOptions { r: Quorum::Majority, timeout_ms: TIMEOUT_MS, ..GetOptions::default() };
            let get = ClientRequest::Get(ClientGet::new(key.clone(), options));
            let request_id = self.send_request(node, get);
            self.run_until(self.now + 2_000_000);
            match self.responses.remove(&request_id) {
                Some(Response::Get(Ok(found))) if !found.object.has_value() => {}
                other => {
                    let description = format!("{key} was deleted, but a read returned {other:?}");
                    self.record_violation(RuntimeViolation::Protocol(description));
                }
            }
        }
    }
}
