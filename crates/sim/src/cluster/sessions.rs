//! People who log out while another request renews their session. Whoever has logged out must stay logged out.
//!
//! Now and then somebody logs in. As soon as that is acknowledged, one node is asked to touch the session, and another one to
//! delete it. If the delete is acknowledged, the session must be gone at the end, whatever became of the touch.

use gramme_api::{ClientGet, ClientPut, ClientRequest, Response};
use gramme_object::{Change, Content, Expiry, Key};
use gramme_quorum::{GetOptions, PutOptions, Threshold};
use gramme_step::Ticket;
use rand::RngExt;
use rand::seq::SliceRandom;

use super::Cluster;
use super::pending::SESSIONS;
use crate::clients::TIMEOUT;
use crate::history::Broken;

/// How many there are in a run. More would only take longer.
const MOST: u64 = 12;

impl Cluster {
    /// Goes on with a session, or begins one.
    pub(super) fn log_in_or_out(&mut self) {
        let mut nodes = self.there();
        nodes.shuffle(&mut self.random.sessions);
        let Some((key, ticket, is_leaving)) = self.sessions.present.take() else {
            if self.sessions.count == MOST || self.random.sessions.random_range(0..256) > 0 {
                return;
            }
            self.sessions.count += 1;
            let bucket_type = ["default", "lww"][self.random.sessions.random_range(0..2)];
            let name = self.sessions.count.to_string();
            // Cannot fail: the parts are short and not empty.
            let key = Key::new(bucket_type, SESSIONS, name).unwrap_or_else(|_| unreachable!("a valid key"));
            let ticket = self.change_session(nodes[0], &key, Change::Put(Content::from_body(b"user")));
            self.sessions.present = Some((key, ticket, false));
            return;
        };
        match self.answers.remove(&ticket) {
            Some(Response::Put(Ok(_))) if is_leaving => self.sessions.logged_out.push(key),
            Some(Response::Put(Ok(_))) => {
                self.change_session(nodes[0], &key, Change::Touch);
                let ticket = self.change_session(nodes[1 % nodes.len()], &key, Change::Delete);
                self.sessions.present = Some((key, ticket, true));
            }
            Some(_) => {}
            // If the node has ended, there will be no answer.
            None if self.tickets.contains_key(&ticket) => {
                self.sessions.present = Some((key, ticket, is_leaving));
            }
            None => {}
        }
    }

    fn change_session(&mut self, node: usize, key: &Key, change: Change) -> Ticket {
        // Strict quorums: what is acknowledged is known to whoever reads or writes later.
        let (quorum, sloppy) = (Threshold::Quorum, Some(false));
        let reading = GetOptions { r: quorum, pr: quorum, sloppy, ..GetOptions::default() };
        let options = PutOptions { w: quorum, pw: quorum, sloppy, timeout: TIMEOUT, ..PutOptions::default() };
        // All that expires must be gone by the end of a run.
        let expiry = Expiry::Never;
        let put = ClientPut { change, expiry, reading, options, ..ClientPut::new(key.clone(), None) };
        self.ask_directly(node, ClientRequest::Put(Box::new(put)))
    }

    /// Demands that nobody is logged in who has logged out.
    pub(super) fn demand_logged_out(&mut self) {
        if self.settings.faults.iter().any(crate::fault::Fault::is_destructive) {
            // A second loss may rightly take an acknowledged delete.
            return;
        }
        for key in std::mem::take(&mut self.sessions.logged_out) {
            let Some(&node) = self.there().first() else { return };
            let options = GetOptions { r: Threshold::Quorum, timeout: TIMEOUT, ..GetOptions::default() };
            let get = ClientRequest::Get(ClientGet::new(key.clone(), options));
            let ticket = self.ask_directly(node, get);
            self.turn_until(self.now + 2_000_000);
            match self.answers.remove(&ticket) {
                Some(Response::Get(Ok(found))) if !found.object.has_value() => {}
                other => {
                    let what = format!("{key} was deleted, and shows {other:?}");
                    self.broken(Broken::Misbehaved(what));
                }
            }
        }
    }
}
