//! Tests of `Membership` on a simulated datagram network: joins, failures, restarts and unauthenticated
//! senders.

use std::collections::{BTreeMap, VecDeque};

use gramme_gossip::{Event, MemberState, Membership};

const SECOND_US: u64 = 1_000_000;
const SECRET: [u8; 32] = [7; 32];

/// A simulated network of members, keyed by address. Datagrams to unknown addresses are dropped.
#[derive(Default)]
struct Net {
    now: u64,
    members: BTreeMap<String, Membership>,
    datagrams: VecDeque<(String, Vec<u8>)>,
}

impl Net {
    fn start(&mut self, name: &str, address: &str, seeds: &[&str]) {
        let mut member = Membership::new(name, address, 1 + self.now, SECRET).expect("an address");
        member.join(seeds.iter().copied());
        self.members.insert(address.to_owned(), member);
    }

    fn step(&mut self, address: &str, datagram: Option<&[u8]>) {
        let Some(member) = self.members.get_mut(address) else { return };
        let mut events = Vec::new();
        member.step(self.now, datagram, &mut events).expect("all members share the secret");
        self.datagrams.extend(events.into_iter().filter_map(|event| match event {
            Event::Send { to, datagram } => Some((to, datagram)),
            _ => None,
        }));
    }

    fn run(&mut self, time: u64) {
        let end = self.now + time;
        while self.now < end {
            while let Some((to, datagram)) = self.datagrams.pop_front() {
                self.now += 1;
                self.step(&to, Some(&datagram));
            }
            let next = self.members.iter().min_by_key(|(_, member)| member.next_timer());
            let (address, due) =
                next.map(|(address, member)| (address.clone(), member.next_timer())).expect("members");
            self.now = self.now.max(due);
            self.step(&address, None);
        }
    }

    /// Returns the number of members that the member at `address` considers alive.
    fn alive_count(&self, address: &str) -> usize {
        let member = &self.members[address];
        member.members().filter(|peer| peer.state == MemberState::Alive).count()
    }
}

#[test]
fn members_discover_each_other_and_detect_failure() {
    let mut net = Net::default();
    net.start("one", "a:1", &[]);
    // Each member has only the previous member as a seed, and none has joined yet.
    net.start("two", "b:1", &["a:1"]);
    net.start("three", "c:1", &["b:1"]);
    net.run(5 * SECOND_US);
    assert_eq!(["a:1", "b:1", "c:1"].map(|address| net.alive_count(address)), [3, 3, 3]);
    net.members.remove("b:1");
    net.run(20 * SECOND_US);
    assert_eq!(["a:1", "c:1"].map(|address| net.alive_count(address)), [2, 2]);
    assert_eq!(net.members["a:1"].members().count(), 3, "a failed node remains a member");
    // The failed member restarts at another address.
    net.start("two", "b:2", &["c:1"]);
    net.run(20 * SECOND_US);
    assert_eq!(["a:1", "b:2", "c:1"].map(|address| net.alive_count(address)), [3, 3, 3]);
    assert!(net.members["a:1"].members().any(|peer| peer.to_string() == "two at b:2 is alive"));
}

#[test]
fn seed_with_unreachable_advertised_address_is_not_alive() {
    let mut net = Net::default();
    // The seed answers join requests at `a:1`, but pings go to the address that it advertises.
    net.members.insert("a:1".to_owned(), Membership::new("one", "x:1", 1, SECRET).expect("an address"));
    net.start("two", "b:1", &["a:1"]);
    net.run(20 * SECOND_US);
    assert_eq!(net.members["b:1"].members().count(), 2);
    assert_eq!(net.alive_count("b:1"), 1);
}

#[test]
fn max_length_name_and_metadata_propagate() {
    let mut net = Net::default();
    let name = "n".repeat(255);
    let metadata = "d".repeat(750);
    assert!(Membership::new(&format!("{name}n"), "a:1", 1, SECRET).is_err());
    net.start(&name, "a:1", &[]);
    net.start("two", "b:1", &["a:1"]);
    let member = net.members.get_mut("a:1").expect("a member");
    member.set_metadata(0, &metadata).expect("short enough");
    assert!(member.set_metadata(0, &format!("{metadata}d")).is_err());
    net.run(5 * SECOND_US);
    assert!(net.members["b:1"].members().any(|peer| peer.name == name && peer.metadata == metadata));
}

#[test]
fn separate_groups_merge_and_removal_propagates_immediately() {
    let mut net = Net::default();
    let all = ["a:1", "b:1", "c:1", "d:1"];
    // Start two members, then start the other two in a separate network.
    net.start("a", "a:1", &all);
    net.start("b", "b:1", &all);
    net.run(5 * SECOND_US);
    let isolated = std::mem::take(&mut net.members);
    net.start("c", "c:1", &all);
    net.start("d", "d:1", &all);
    net.run(5 * SECOND_US);
    assert_eq!(net.alive_count("c:1"), 2);
    net.members.extend(isolated);
    net.run(20 * SECOND_US);
    assert_eq!(all.map(|address| net.alive_count(address)), [4; 4]);

    let mut events = Vec::new();
    let leaving = net.members.get_mut("d:1").expect("a member");
    leaving.remove(net.now, "d", &mut events).expect("a member");
    net.members.remove("d:1");
    assert_eq!(events.iter().filter(|event| matches!(event, Event::Send { .. })).count(), 3);
    for event in events {
        let Event::Send { to, datagram } = event else { continue };
        net.step(&to, Some(&datagram));
        assert_eq!(net.members[&to].members().count(), 3);
    }
}

#[test]
fn unreachable_address_is_rejected() {
    for address in [
        "0.0.0.0:7000",
        "127.0.0.1:0",
        "[::]:7000",
        "",
        "host",
        "::1",
        "10.0.0.1:",
        "host:70000",
        "a:1,b:1",
        "a,b:1",
        " a:1",
        "10.0.0.256:1",
        "a..b:1",
    ] {
        assert!(Membership::new("one", address, 1, SECRET).is_err(), "{address}");
    }
}

#[test]
fn unauthenticated_datagrams_are_rejected() {
    let mut ours = Membership::new("one", "a:1", 1, SECRET).expect("an address");
    let mut other = Membership::new("two", "b:1", 1, [8; 32]).expect("an address");
    other.join(["a:1"]);
    let mut events = Vec::new();
    other.step(0, None, &mut events).expect("no datagram");
    let Some(Event::Send { datagram, .. }) = events.pop() else { panic!("expected a join request") };
    assert!(ours.step(0, Some(&datagram), &mut events).is_err());
    assert!(ours.step(0, Some(b""), &mut events).is_err());
    assert_eq!(ours.members().count(), 1);
}

#[test]
fn datagram_format_matches_golden_file() {
    let mut member = Membership::new("one", "a:1", 2, SECRET).expect("an address");
    member.join(["b:1"]);
    let mut events = Vec::new();
    member.step(0, None, &mut events).expect("no datagram");
    let Some(Event::Send { to, datagram }) = events.first() else { panic!("expected a join request") };
    let hex: String = datagram.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!((to.as_str(), hex.as_str()), ("b:1", include_str!("golden/datagram-2.hex").trim()));
}
