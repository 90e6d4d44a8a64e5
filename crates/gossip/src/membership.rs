//! Membership over datagrams: the state machine with addresses, joining and bytes.
//!
//! [`Gossip`] knows members by their ids, and needs an administrator who admits each of them. Most programs have neither: they
//! have a socket and the address of somebody. So here, whoever knows the secret of the group may join it, and messages go to the
//! address in the recipient's record.
//!
//! ```text
//! datagram  16 bytes of the keyed hash of the rest | u8 version = 2 | u64 sender | u8 kind: 1 message, 2 join, 3 record | body
//! ```
//!
//! The machine knows ids, and passes details on without reading them. So a member's name travels in its details.

use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU16;

use bytes::Bytes;
use gramme_base::Codec;
use gramme_ring::NodeId;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::gossip::Gossip;
use crate::io::{Config, Effect, Input, MemberState};
use crate::message::Message;
use crate::record::{MAX_ADDRESS_BYTES, MAX_METADATA_BYTES, MemberRecord};

const VERSION: u8 = 2;
const MAC_BYTES: usize = 16;
/// Larger datagrams are sent in fragments, which some networks drop.
const MAX_DATAGRAM_BYTES: usize = 1_200;
/// The longest name and the longest details, in bytes. A record has room for both, and for their lengths.
const MAX_NAME_BYTES: usize = 255;
const MAX_USER_METADATA_BYTES: usize = 750;
const _: () = assert!(MAX_NAME_BYTES + MAX_USER_METADATA_BYTES + 8 <= MAX_METADATA_BYTES);

/// What members send each other.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Datagram {
    Message(Message),
    /// The sender wants to join.
    Join(MemberRecord),
    /// A record that the recipient should have at once: the sender's own for a new member, or that of somebody who was removed.
    Record(MemberRecord),
}

gramme_base::enums! { Datagram { Message(message) = 1, Join(record) = 2, Record(record) = 3 } }

/// What is known of a member. Prints as `worker1 at 10.0.0.1:7000 is alive`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberInfo {
    pub name: String,
    /// Where it takes gossip.
    pub address: String,
    /// What it has said about itself. Empty until that has arrived.
    pub metadata: String,
    /// Alive until a ping has failed. So a member that has just started takes those that died long ago for alive, until it has
    /// pinged them, one after the other. Remove those that are gone for good.
    pub state: MemberState,
}

impl MemberInfo {
    /// A record without a name gets its id for one.
    fn new(record: &MemberRecord, state: MemberState) -> Self {
        let decoded = <(String, String)>::decode_exact(record.metadata.user_data.clone());
        let (name, metadata) = decoded.unwrap_or_else(|_| (record.node.to_string(), String::new()));
        let address = record.metadata.addresses.first().cloned().unwrap_or_default();
        Self { name, address, metadata, state }
    }

    /// The details of a record, from which [`Self::new`] reads these two.
    fn encode_metadata(name: &str, metadata: &str) -> Bytes {
        (name.to_owned(), metadata.to_owned()).to_bytes()
    }
}

impl fmt::Display for MemberInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.state {
            MemberState::Alive => "alive",
            MemberState::Suspect => "suspect",
            MemberState::Down => "down",
        };
        write!(f, "{} at {} is {state}", self.name, self.address)
    }
}

/// What the caller should do, or may want to know.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// Send this datagram. It may get lost.
    Send { to: String, datagram: Vec<u8> },
    /// Somebody joined, has another address or other details, or this member's opinion of it has changed.
    Changed(MemberInfo),
    /// The member of this name was removed, perhaps this one itself.
    Removed(String),
}

/// A datagram was dropped: it was not sent by a member of this group, or it was damaged on the way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the datagram is damaged, or its sender has another secret or version")]
pub struct InvalidDatagramError;

/// Why there can be no such member.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// An address must have a port, and must not be the one of all interfaces (`0.0.0.0`).
    #[error("no member can be reached at '{0}': give a host and a port, such as 10.0.0.1:7000")]
    InvalidAddress(String),
    #[error("the name of a member has 1 to {MAX_NAME_BYTES} bytes")]
    InvalidName,
}

/// Nobody was removed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no member is called '{0}'")]
pub struct UnknownMemberError(String);

/// Details were refused, and the old ones stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the details of a member have at most {MAX_USER_METADATA_BYTES} bytes")]
pub struct MetadataTooLongError;

/// A member of a group, which finds the others and watches them. Times are in microseconds, on any clock that never goes back.
pub struct Membership {
    name: String,
    local_id: NodeId,
    started_at: u64,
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
    pub fn new(name: &str, address: &str, started_at: u64, secret: [u8; 32]) -> Result<Self, StartError> {
        validate_address(address)?;
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) {
            return Err(StartError::InvalidName);
        }
        let local_id = NodeId::from_name(name);
        let addresses = vec![address.to_owned()];
        let record = MemberRecord::joined(local_id, started_at, addresses.clone());
        let seed =
            blake3::keyed_hash(&secret, &[local_id.0.to_le_bytes(), started_at.to_le_bytes()].concat());
        let rng = StdRng::from_seed(*seed.as_bytes());
        let mut gossip = Gossip::new(
            Config { max_message_bytes: MAX_DATAGRAM_BYTES, ..Config::new(local_id, started_at) },
            vec![record],
            rng,
        );
        gossip.step(
            0,
            Input::Publish { addresses, metadata: MemberInfo::encode_metadata(name, "") },
            &mut Vec::new(),
        );
        Ok(Self { name: name.to_owned(), local_id, started_at, secret, gossip, seeds: Vec::new() })
    }

    /// Joins the group of whoever answers at these addresses, now or later. Needed at each start, also of the first member: a
    /// restarted one knows nobody. Addresses of members that are down do no harm.
    pub fn join(&mut self, addresses: impl IntoIterator<Item = impl Into<String>>) {
        self.seeds.extend(addresses.into_iter().map(Into::into));
    }

    /// Tells the others something about this member, such as a port or its load, within the next rounds.
    ///
    /// # Errors
    /// [`MetadataTooLongError`].
    pub fn set_metadata(&mut self, now: u64, metadata: &str) -> Result<(), MetadataTooLongError> {
        let metadata = (metadata.len() <= MAX_USER_METADATA_BYTES)
            .then(|| MemberInfo::encode_metadata(&self.name, metadata))
            .ok_or(MetadataTooLongError)?;
        let addresses = self.local_record().map(|record| record.metadata.addresses).unwrap_or_default();
        self.gossip.step(now, Input::Publish { addresses, metadata }, &mut Vec::new());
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
    /// [`InvalidDatagramError`] if the datagram was dropped. Everything else was done.
    pub fn step(
        &mut self,
        now: u64,
        datagram: Option<&[u8]>,
        out: &mut Vec<Event>,
    ) -> Result<(), InvalidDatagramError> {
        let result = datagram.map_or(Ok(()), |datagram| self.receive(now, datagram, out));
        if self.next_timer() <= now {
            // One is enough to bring together groups that were founded apart. A member that is alone asks all.
            let seed_count =
                if self.records().nth(1).is_none() { self.seeds.len() } else { 1.min(self.seeds.len()) };
            if let Some(join) = self.local_record().map(Datagram::Join) {
                out.extend(self.seeds[..seed_count].iter().map(|to| self.send(to, &join)));
                self.seeds.rotate_left(seed_count.min(1));
            }
            self.step_gossip(now, Input::Timer, out);
        }
        result
    }

    /// Removes a member, for as long as any member that has heard of it goes on. Its machine can come back under another name. To
    /// leave, a member removes itself, and sends what that returns.
    ///
    /// # Errors
    /// [`UnknownMemberError`], so that a mistyped name is not banned.
    pub fn remove(&mut self, now: u64, name: &str, out: &mut Vec<Event>) -> Result<(), UnknownMemberError> {
        let node = NodeId::from_name(name);
        self.gossip.record(node).ok_or_else(|| UnknownMemberError(name.to_owned()))?;
        let others: Vec<_> = self.records().filter(|record| record.node != self.local_id).cloned().collect();
        self.step_gossip(now, Input::Remove { node, at: self.started_at.saturating_add(now) }, out);
        let Some(removed) = self.gossip.record(node).cloned().map(Datagram::Record) else { return Ok(()) };
        let addresses = others.iter().filter_map(|record| record.metadata.addresses.first());
        out.extend(addresses.map(|to| self.send(to, &removed)));
        Ok(())
    }

    /// All members, this one included, whether they are alive or not.
    pub fn members(&self) -> impl Iterator<Item = MemberInfo> {
        self.records().map(|record| self.member_info(record))
    }

    fn records(&self) -> impl Iterator<Item = &MemberRecord> {
        self.gossip.records().filter(|record| record.is_member())
    }

    fn member_info(&self, record: &MemberRecord) -> MemberInfo {
        MemberInfo::new(record, self.gossip.state(record.node))
    }

    fn local_record(&self) -> Option<MemberRecord> {
        self.gossip.record(self.local_id).cloned()
    }

    fn receive(
        &mut self,
        now: u64,
        datagram: &[u8],
        out: &mut Vec<Event>,
    ) -> Result<(), InvalidDatagramError> {
        let (from, payload) = self.verify_and_decode(datagram).ok_or(InvalidDatagramError)?;
        match payload {
            Datagram::Message(message) => self.step_gossip(now, Input::Message { from, message }, out),
            Datagram::Join(record) => {
                let to = record.metadata.addresses.first().cloned();
                self.step_gossip(now, Input::AddMember(record), out);
                let welcome = self.local_record().map(Datagram::Record);
                out.extend(to.iter().zip(&welcome).map(|(to, welcome)| self.send(to, welcome)));
            }
            Datagram::Record(record) => {
                self.step_gossip(now, Input::AddMember(record), out);
                // Compares the tables at once, and not after the next round.
                self.step_gossip(now, Input::Connected(from), out);
            }
        }
        Ok(())
    }

    /// Hands an input on, and finds the addresses for what the machine wants to send.
    fn step_gossip(&mut self, now: u64, input: Input, out: &mut Vec<Event>) {
        let mut effects = Vec::new();
        self.gossip.step(now, input, &mut effects);
        for effect in effects {
            out.extend(match effect {
                Effect::Send { to, message } => {
                    let address = self.gossip.record(to).and_then(|record| record.metadata.addresses.first());
                    address.map(|address| self.send(address, &Datagram::Message(message)))
                }
                Effect::Store(record) if !record.is_member() => {
                    Some(Event::Removed(self.member_info(&record).name))
                }
                Effect::Store(record) => {
                    (record.node != self.local_id).then(|| Event::Changed(self.member_info(&record)))
                }
                Effect::StateChanged { node, .. } => {
                    self.gossip.record(node).map(|record| Event::Changed(self.member_info(record)))
                }
            });
        }
    }

    fn send(&self, to: &str, payload: &Datagram) -> Event {
        let mut datagram = vec![0; MAC_BYTES];
        datagram.push(VERSION);
        self.local_id.encode_to(&mut datagram);
        payload.encode_to(&mut datagram);
        let mac = self.mac(&datagram[MAC_BYTES..]);
        datagram[..MAC_BYTES].copy_from_slice(&mac);
        Event::Send { to: to.to_owned(), datagram }
    }

    fn verify_and_decode(&self, datagram: &[u8]) -> Option<(NodeId, Datagram)> {
        let (mac, rest) = datagram.split_first_chunk::<MAC_BYTES>()?;
        // Compared as hashes, which takes the same time wherever they differ.
        if blake3::hash(mac) != blake3::hash(&self.mac(rest)) {
            return None;
        }
        let (version, rest) = rest.split_first()?;
        let body = Bytes::copy_from_slice(rest);
        (*version == VERSION).then(|| <(NodeId, Datagram)>::decode_exact(body).ok()).flatten()
    }

    fn mac(&self, bytes: &[u8]) -> [u8; MAC_BYTES] {
        let hash = blake3::keyed_hash(&self.secret, bytes);
        hash.as_bytes().first_chunk().copied().unwrap_or_default()
    }
}

/// Refuses what cannot be the address of a member.
pub(crate) fn validate_address(address: &str) -> Result<(), StartError> {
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
        Err(_) => address.len() <= MAX_ADDRESS_BYTES && address.split_once(':').is_some_and(is_named),
    };
    is_reachable.then_some(()).ok_or_else(|| StartError::InvalidAddress(address.to_owned()))
}
