//! Membership over datagrams: the state machine with addresses, joining and bytes.
//!
//! [`Gossip`] knows members by their ids, and needs an administrator who admits each of them. Most programs have neither: they
//! have a socket and the address of somebody. So here, whoever knows the secret of the group may join it, and messages go to the
//! address in the recipient's record.
//!
//! ```text
//! datagram  16 bytes of the keyed hash of the rest | u8 version = 2 | u64 sender | u8 kind: 1 message, 2 join, 3 record | body
//! ```

use std::net::SocketAddr;
use std::num::NonZeroU16;

use bytes::Bytes;
use gramme_base::Codec;
use gramme_ring::NodeId;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::gossip::Gossip;
use crate::io::{Config, Effect, Input};
use crate::message::Message;
use crate::peer::Peer;
use crate::record::{ADDRESS, DETAILS, Record};

const VERSION: u8 = 2;
const SEAL: usize = 16;
/// Larger datagrams are sent in fragments, which some networks drop.
const DATAGRAM: usize = 1_200;
/// The longest name and the longest details, in bytes. A record has room for both, and for their lengths.
const NAME: usize = 255;
const TEXT: usize = 750;
const _: () = assert!(NAME + TEXT + 8 <= DETAILS);

/// What members send each other.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Said {
    Message(Message),
    /// The sender wants to join.
    Join(Record),
    /// A record that the recipient should have at once: the sender's own for a new member, or that of somebody who was removed.
    Record(Record),
}

gramme_base::enums! { Said { Message(message) = 1, Join(record) = 2, Record(record) = 3 } }

/// What the caller should do, or may want to know.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// Send this datagram. It may get lost.
    Send { to: String, datagram: Vec<u8> },
    /// Somebody joined, has another address or other details, or this member's opinion of it has changed.
    Changed(Peer),
    /// The member of this name was removed, perhaps this one itself.
    Removed(String),
}

/// A datagram was dropped: it was not sent by a member of this group, or it was damaged on the way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the datagram is damaged, or its sender has another secret or version")]
pub struct Foreign;

/// Why there can be no such member.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// An address must have a port, and must not be the one of all interfaces (`0.0.0.0`).
    #[error("no member can be reached at '{0}': give a host and a port, such as 10.0.0.1:7000")]
    Address(String),
    #[error("the name of a member has 1 to {NAME} bytes")]
    Name,
}

/// Nobody was removed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no member is called '{0}'")]
pub struct NoMember(String);

/// Details were refused, and the old ones stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the details of a member have at most {TEXT} bytes")]
pub struct DetailsTooLong;

/// A member of a group, which finds the others and watches them. Times are in microseconds, on any clock that never goes back.
pub struct Membership {
    name: String,
    me: NodeId,
    started: u64,
    secret: [u8; 32],
    gossip: Gossip,
    /// Whom to ask for others, the next one first.
    seeds: Vec<String>,
}

impl Membership {
    /// A member that others reach at `address`. No other member may have its name. `started` must be higher at each start: take the
    /// microseconds since 1970. Whoever knows the secret can join, and see and change everything.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn new(name: &str, address: &str, started: u64, secret: [u8; 32]) -> Result<Self, StartError> {
        check(address)?;
        if !(1..=NAME).contains(&name.len()) {
            return Err(StartError::Name);
        }
        let me = NodeId::named(name);
        let addresses = vec![address.to_owned()];
        let record = Record::joined(me, started, addresses.clone());
        let seed = blake3::keyed_hash(&secret, &[me.0.to_le_bytes(), started.to_le_bytes()].concat());
        let rng = StdRng::from_seed(*seed.as_bytes());
        let mut gossip =
            Gossip::new(Config { message: DATAGRAM, ..Config::usual(me, started) }, vec![record], rng);
        gossip.step(0, Input::Publish { addresses, details: Peer::pack(name, "") }, &mut Vec::new());
        Ok(Self { name: name.to_owned(), me, started, secret, gossip, seeds: Vec::new() })
    }

    /// Joins the group of whoever answers at these addresses, now or later. Needed at each start, also of the first member: a
    /// restarted one knows nobody. Addresses of members that are down do no harm.
    pub fn join(&mut self, addresses: impl IntoIterator<Item = impl Into<String>>) {
        self.seeds.extend(addresses.into_iter().map(Into::into));
    }

    /// Tells the others something about this member, such as a port or its load, within the next rounds.
    ///
    /// # Errors
    /// [`DetailsTooLong`].
    pub fn set_details(&mut self, now: u64, details: &str) -> Result<(), DetailsTooLong> {
        let details =
            (details.len() <= TEXT).then(|| Peer::pack(&self.name, details)).ok_or(DetailsTooLong)?;
        let addresses = self.record().map(|record| record.profile.addresses).unwrap_or_default();
        self.gossip.step(now, Input::Publish { addresses, details }, &mut Vec::new());
        Ok(())
    }

    /// When to call [`Membership::step`] again if no datagram arrives.
    #[must_use]
    pub fn next_timer(&self) -> u64 {
        self.gossip.next_timer()
    }

    /// Handles a datagram, if there is one, and whatever is due at `now`.
    ///
    /// # Errors
    /// [`Foreign`] if the datagram was dropped. Everything else was done.
    pub fn step(&mut self, now: u64, datagram: Option<&[u8]>, out: &mut Vec<Event>) -> Result<(), Foreign> {
        let heard = datagram.map_or(Ok(()), |datagram| self.hear(now, datagram, out));
        if self.next_timer() <= now {
            // One is enough to bring together groups that were founded apart. A member that is alone asks all.
            let asked =
                if self.records().nth(1).is_none() { self.seeds.len() } else { 1.min(self.seeds.len()) };
            if let Some(join) = self.record().map(Said::Join) {
                out.extend(self.seeds[..asked].iter().map(|to| self.send(to, &join)));
                self.seeds.rotate_left(asked.min(1));
            }
            self.pass(now, Input::Timer, out);
        }
        heard
    }

    /// Removes a member, for as long as any member that has heard of it goes on. Its machine can come back under another name. To
    /// leave, a member removes itself, and sends what that returns.
    ///
    /// # Errors
    /// [`NoMember`], so that a mistyped name is not banned.
    pub fn remove(&mut self, now: u64, name: &str, out: &mut Vec<Event>) -> Result<(), NoMember> {
        let node = NodeId::named(name);
        self.gossip.record(node).ok_or_else(|| NoMember(name.to_owned()))?;
        let others: Vec<_> = self.records().filter(|record| record.node != self.me).cloned().collect();
        self.pass(now, Input::Remove { node, at: self.started.saturating_add(now) }, out);
        let Some(removed) = self.gossip.record(node).cloned().map(Said::Record) else { return Ok(()) };
        let addresses = others.iter().filter_map(|record| record.profile.addresses.first());
        out.extend(addresses.map(|to| self.send(to, &removed)));
        Ok(())
    }

    /// All members, this one included, whether they are alive or not.
    pub fn members(&self) -> impl Iterator<Item = Peer> {
        self.records().map(|record| self.peer(record))
    }

    fn records(&self) -> impl Iterator<Item = &Record> {
        self.gossip.records().filter(|record| record.is_member())
    }

    fn peer(&self, record: &Record) -> Peer {
        Peer::new(record, self.gossip.opinion(record.node))
    }

    fn record(&self) -> Option<Record> {
        self.gossip.record(self.me).cloned()
    }

    fn hear(&mut self, now: u64, datagram: &[u8], out: &mut Vec<Event>) -> Result<(), Foreign> {
        let (from, said) = self.open(datagram).ok_or(Foreign)?;
        match said {
            Said::Message(message) => self.pass(now, Input::Message { from, message }, out),
            Said::Join(record) => {
                let to = record.profile.addresses.first().cloned();
                self.pass(now, Input::Admit(record), out);
                let welcome = self.record().map(Said::Record);
                out.extend(to.iter().zip(&welcome).map(|(to, welcome)| self.send(to, welcome)));
            }
            Said::Record(record) => {
                self.pass(now, Input::Admit(record), out);
                // Compares the tables at once, and not after the next round.
                self.pass(now, Input::Met(from), out);
            }
        }
        Ok(())
    }

    /// Hands an input on, and finds the addresses for what the machine wants to send.
    fn pass(&mut self, now: u64, input: Input, out: &mut Vec<Event>) {
        let mut effects = Vec::new();
        self.gossip.step(now, input, &mut effects);
        for effect in effects {
            out.extend(match effect {
                Effect::Send { to, message } => {
                    let address = self.gossip.record(to).and_then(|record| record.profile.addresses.first());
                    address.map(|address| self.send(address, &Said::Message(message)))
                }
                Effect::Store(record) if !record.is_member() => Some(Event::Removed(self.peer(&record).name)),
                Effect::Store(record) => (record.node != self.me).then(|| Event::Changed(self.peer(&record))),
                Effect::Opinion { node, .. } => {
                    self.gossip.record(node).map(|record| Event::Changed(self.peer(record)))
                }
            });
        }
    }

    fn send(&self, to: &str, said: &Said) -> Event {
        let mut datagram = vec![0; SEAL];
        datagram.push(VERSION);
        self.me.encode_to(&mut datagram);
        said.encode_to(&mut datagram);
        let seal = self.seal(&datagram[SEAL..]);
        datagram[..SEAL].copy_from_slice(&seal);
        Event::Send { to: to.to_owned(), datagram }
    }

    fn open(&self, datagram: &[u8]) -> Option<(NodeId, Said)> {
        let (seal, rest) = datagram.split_first_chunk::<SEAL>()?;
        // Compared as hashes, which takes the same time wherever they differ.
        if blake3::hash(seal) != blake3::hash(&self.seal(rest)) {
            return None;
        }
        let (version, rest) = rest.split_first()?;
        let body = Bytes::copy_from_slice(rest);
        (*version == VERSION).then(|| <(NodeId, Said)>::parse_all(body).ok()).flatten()
    }

    fn seal(&self, bytes: &[u8]) -> [u8; SEAL] {
        let hash = blake3::keyed_hash(&self.secret, bytes);
        hash.as_bytes().first_chunk().copied().unwrap_or_default()
    }
}

/// Refuses what cannot be the address of a member.
pub(crate) fn check(address: &str) -> Result<(), StartError> {
    let is_label = |label: &str| {
        !label.is_empty()
            && label.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter))
    };
    let is_mistyped_ip =
        |host: &str| host.contains('.') && host.split('.').all(|label| label.parse::<u64>().is_ok());
    let is_host = |host: &str| host.trim_end_matches('.').split('.').all(is_label) && !is_mistyped_ip(host);
    let is_named = |(host, port): (&str, &str)| is_host(host) && port.parse::<NonZeroU16>().is_ok();
    let is_reachable = match address.parse::<SocketAddr>() {
        Ok(parsed) => parsed.port() != 0 && !parsed.ip().to_canonical().is_unspecified(),
        Err(_) => address.len() <= ADDRESS && address.split_once(':').is_some_and(is_named),
    };
    is_reachable.then_some(()).ok_or_else(|| StartError::Address(address.to_owned()))
}
