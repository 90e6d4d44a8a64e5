//! Clients that change counters, hashes and sets at all nodes, two at the same moment, while faults strike.

use gramme_api::{ClientGet, ClientPut, ClientRequest, Response};
use gramme_object::{Change, Key, REDIS_TYPE};
use gramme_quorum::{Blame, GetOptions, PutOptions, Receipt, Threshold};
use gramme_step::Ticket;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::Cluster;
use super::pending::Asker;
use crate::clients::TIMEOUT;
use crate::fault::Fault;
use crate::history::Broken;
use crate::crdt_model::{COMMANDS, Fate, Ledger, Use};

fn key_of(usage: Use) -> Key {
    Key::new(REDIS_TYPE, "0", format!("{usage:?}")).unwrap_or_else(|_| unreachable!("a valid key"))
}

impl Cluster {
    /// Sends commands with one of 48 client operations.
    pub(super) fn count_now_and_then(&mut self) {
        if self.random.ledgers.random_range(0..48) > 0 {
            return;
        }
        self.note_fates();
        let at = self.random.ledgers.random_range(0..self.ledgers.len());
        for _ in 0..(COMMANDS - self.ledgers[at].entries.len()).min(2) {
            let (there, ticket, rng) = (self.there(), self.ticket(), &mut self.random.ledgers);
            let Some(&node) = there.choose(rng) else { return };
            let change = Change::Commands(self.ledgers[at].next(self.now, ticket, rng));
            // At 1, both sides of a cut write.
            let copies = if rng.random() { Threshold::Count(1) } else { Threshold::Quorum };
            let options = PutOptions { w: copies, timeout: TIMEOUT, ..PutOptions::default() };
            let reading = GetOptions { r: copies, ..GetOptions::default() };
            let put = ClientPut {
                change,
                options,
                reading,
                ..ClientPut::new(key_of(self.ledgers[at].usage), None)
            };
            self.hand_over(Asker::Driver, node, ticket, ClientRequest::Put(Box::new(put)));
        }
        self.timed_read = self.read_ledger(Use::Timed).map(|ticket| (self.now, ticket));
    }

    fn read_ledger(&mut self, usage: Use) -> Option<Ticket> {
        let node = *self.there().choose(&mut self.random.ledgers)?;
        let options = GetOptions { timeout: TIMEOUT, ..GetOptions::default() };
        Some(self.ask_directly(node, ClientRequest::Get(ClientGet::new(key_of(usage), options))))
    }

    /// Whether a write with these acknowledgements survives the run's faults, which destroy the data of one node at most.
    pub(super) fn is_safe(&self, receipt: Receipt) -> bool {
        let loses = self.settings.faults.iter().any(Fault::is_destructive) || self.has(Fault::Gone);
        !loses || receipt.primaries > 1 && self.settings.replicas > 2
    }

    fn note_fates(&mut self) {
        let mut ledgers = std::mem::take(&mut self.ledgers);
        for entry in ledgers.iter_mut().flat_map(|ledger| &mut ledger.entries) {
            match self.answers.remove(&entry.ticket) {
                Some(Response::Put(Ok(stored))) if self.is_safe(stored.receipt) => match stored
                    .replies
                    .first()
                {
                    Some(Ok(reply)) => entry.fate = Fate::Done(self.now, reply.clone()),
                    other => self.broken(Broken::Misbehaved(format!("{entry:?} is answered with {other:?}"))),
                },
                Some(Response::Put(Err(error))) if error.blame() != Blame::Unsure => {
                    entry.fate = Fate::Refused;
                }
                _ => {}
            }
        }
        if let Some((sent, ticket)) = self.timed_read.take()
            && let Some(Response::Get(Ok(found))) = self.answers.remove(&ticket)
            && found.object.has_value()
            && !ledgers
                .iter()
                .any(|ledger| ledger.usage == Use::Timed && ledger.may_live(sent, self.history.skew))
        {
            self.broken(Broken::Misbehaved(format!(
                "a set is shown at {sent}, after its deadline: {found:?}"
            )));
        }
        self.ledgers = ledgers;
    }

    /// Demands that no command is lost or counted twice.
    pub(super) fn demand_sums(&mut self) {
        self.note_fates();
        for ledger @ Ledger { usage, .. } in &std::mem::take(&mut self.ledgers) {
            let ticket = self.read_ledger(*usage);
            self.turn_until(self.now + 500_000);
            let Some(Response::Get(Ok(found))) = ticket.and_then(|ticket| self.answers.remove(&ticket))
            else {
                return self
                    .broken(Broken::NoProgress(format!("{usage:?} cannot be read, though all is healed")));
            };
            let value =
                found.object.versions().values().find_map(|sibling| Some(sibling.content.as_ref()?.value()));
            if let Some(number) = ledger.wrong(value.as_ref(), self.history.skew) {
                let entry = ledger.entries.get(number);
                self.broken(Broken::Misbehaved(format!(
                    "command {number}, {entry:?}, is wrong in {value:?} of {ledger:?}"
                )));
            }
        }
    }
}
