//! The replica and its surroundings: its clock, its disk, and what it has sent.

use bytes::Bytes;
use gramme_admission::Limits;
use gramme_api::{
    ClientGet, ClientPut, ClientRequest, Place, PropertiesChange, PropertiesPatch, Response, Scope, Secrets,
    Space,
};
use gramme_object::{Content, Key, Object, Sibling, Stamp};
use gramme_quorum::{GetOptions, Seat, Tenure, Threshold};
use gramme_replica::Replica;
use gramme_ring::change::{Move, Step};
use gramme_ring::{Keyspace, Layout, Member, NodeId, PartitionId, PlanRequest, plan};
use gramme_step::{
    Bounds, Change, Config, Effect, Input, Instant, Now, Page, Recovered, RecoveredPartition, RequestId,
    Rows, Sequence, Ticket,
};
use gramme_vclock::{Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    Asked, Delivered, Durability, Hello, NewLayout, Point, Repair, ReplyHeader, RequestHeader, Room,
    Standing, Start, Status, Write, WriteReply,
};

pub(crate) const ME: NodeId = NodeId(1);
pub(crate) const B: NodeId = NodeId(2);
pub(crate) const C: NodeId = NodeId(3);
pub(crate) const WALL: u64 = 1_700_000_000_000_000;

/// A replica with a disk that is an object per key, written when the test says so.
pub(crate) struct Bench {
    pub(crate) replica: Replica,
    pub(crate) nodes: u64,
    pub(crate) now: u64,
    /// By how much the wall clock is off, in microseconds.
    pub(crate) skew: i64,
    /// By how much node B's clock is behind, in microseconds.
    pub(crate) lag: u64,
    /// How often rows between two places were read.
    pub(crate) range_scans: u32,
    pub(crate) objects: std::collections::BTreeMap<Key, Bytes>,
    /// Removed rows, which the engine has not dropped yet: a page may consist of them alone.
    pub(crate) removed: std::collections::BTreeSet<Key>,
    /// What it keeps for others.
    pub(crate) hints: std::collections::BTreeMap<Place, Bytes>,
    /// What else is durable.
    pub(crate) disk: Recovered,
    /// Batches of earlier starts.
    pub(crate) base: u64,
    pub(crate) pending: Vec<Vec<Change>>,
    pub(crate) committed: u64,
    pub(crate) sent: Vec<(NodeId, RequestId, PeerMessage)>,
    pub(crate) replies: Vec<(Ticket, Response)>,
    pub(crate) syncs: Vec<bool>,
    pub(crate) timer: u64,
    /// Partitions that lack rows, as it says.
    pub(crate) damaged: Vec<PartitionId>,
    /// Rows whose reading does not end.
    pub(crate) stuck: Vec<Key>,
    /// Their loads.
    pub(crate) waiting: Vec<(u64, Place)>,
}

pub(crate) const BOUNDS: Bounds = Bounds {
    collection: 1 << 20,
    bytes: 1 << 20,
    under_way: 1 << 26,
    batches: 1_000,
    reads: 1_000,
    cached: 1 << 20,
    hints: 10_000,
    large: 8_192,
};

/// As many nodes as `nodes`; with more than three, this one does not own every key.
pub(crate) fn bench(nodes: u64) -> Bench {
    let mut bench = started(nodes, Recovered::default(), BOUNDS);
    bench.prove();
    bench
}

/// One of eight nodes, a key whose three owners are away, and the four others, which are there.
pub(crate) fn without_owners() -> (Bench, Key, Vec<NodeId>) {
    let mut bench = bench(8);
    let key = bench.foreign_key();
    let owners = bench.owners_of(&key);
    let others: Vec<_> = (2..=8).map(NodeId).filter(|node| !owners.contains(node)).collect();
    others.iter().for_each(|node| bench.step(Input::PeerUp(*node)));
    (bench, key, others)
}

/// The same, that goes through all its rows once a day, and keeps none in memory.
pub(crate) fn bench_of_a_day() -> Bench {
    let bounds = Bounds { cached: 0, ..BOUNDS };
    let config = Config { scrub_every: 86_400_000_000, ..config(3, bounds) };
    let mut bench = started_as(config, Recovered::default());
    bench.prove();
    bench
}

/// One of so many nodes, whose background work stays within these limits.
pub(crate) fn bench_with(nodes: u64, background: Limits) -> Bench {
    let config = Config { background, scrub_every: 86_400_000_000, ..config(nodes, BOUNDS) };
    let mut bench = started_as(config, Recovered::default());
    bench.prove();
    bench
}

/// One of so many nodes, whose store takes the place of a lost one.
pub(crate) fn with_lost_disk(nodes: u64) -> Bench {
    started_as(Config { is_lost: true, ..config(nodes, BOUNDS) }, Recovered::default())
}

fn config(nodes: u64, bounds: Bounds) -> Config {
    let members: Vec<_> = (1..=nodes).map(|id| Member::new(NodeId(id))).collect();
    let layout =
        plan(&PlanRequest { members: &members, replicas: nodes.min(3) as u8, depth: 3, previous: None });
    Config {
        node: ME,
        layout: layout.expect("a plan").layout,
        keyspace: KEYSPACE,
        lanes: 1,
        secrets: Secrets { current: (1, [1; 32]), previous: None },
        addresses: std::collections::BTreeMap::new(),
        max_requests: 100,
        bounds,
        background: Limits::USUAL,
        scrub_every: 60_000_000,
        details: Default::default(),
        is_lost: false,
    }
}

/// A start on what is given, which has heard nobody yet.
pub(crate) fn started(nodes: u64, recovered: Recovered, bounds: Bounds) -> Bench {
    started_as(config(nodes, bounds), recovered)
}

/// A start on what is given, with this layout in its ring file.
pub(crate) fn started_with(layout: Layout, recovered: Recovered) -> Bench {
    started_as(Config { layout, ..config(3, BOUNDS) }, recovered)
}

fn started_as(config: Config, recovered: Recovered) -> Bench {
    let nodes = config.layout.members().len() as u64;
    let mut effects = Vec::new();
    let now = Now { monotonic: Instant(0), wall: WALL };
    let seed = [9 + recovered.position as u8; 32];
    let replica = Replica::start(config, recovered.clone(), seed, now, &mut effects).expect("a start");
    let mut bench = Bench {
        replica,
        nodes,
        now: 0,
        skew: 0,
        lag: 0,
        range_scans: 0,
        objects: std::collections::BTreeMap::new(),
        removed: std::collections::BTreeSet::new(),
        hints: std::collections::BTreeMap::new(),
        base: recovered.position,
        disk: recovered.clone(),
        pending: Vec::new(),
        committed: 0,
        sent: Vec::new(),
        replies: Vec::new(),
        syncs: Vec::new(),
        timer: 0,
        damaged: Vec::new(),
        stuck: Vec::new(),
        waiting: Vec::new(),
    };
    bench.perform(effects);
    bench.commit_all();
    bench.sent.clear();
    bench.syncs.clear();
    bench
}

pub(crate) use gramme_api::ClientKeys;
pub(crate) use gramme_quorum::PutOptions;
pub(crate) use gramme_ring::change::Rank;

pub(crate) const KEYSPACE: Keyspace = Keyspace::new([5; 32]);

impl Bench {
    /// Every other node answers this start's hello, and remembers nothing of it.
    pub(crate) fn prove(&mut self) {
        for node in 2..=self.nodes {
            self.greet(NodeId(node), None, WALL + self.now);
        }
        self.commit_all();
        self.sent.clear();
        self.syncs.clear();
    }

    /// A hello that answers this start's.
    pub(crate) fn greet(&mut self, from: NodeId, heard: Option<Standing>, wall: u64) {
        let (properties, answers) = (self.digest(), self.replica.boot());
        let answers_losses = self.replica.stats().losses;
        let delivered = Delivered { until: wall / 1_000, but: Vec::new() };
        let hello = Hello { properties, heard, answers, answers_losses, wall, delivered, ..greeting() };
        self.step(Input::Message { from, id: RequestId(1), message: PeerMessage::Hello(Box::new(hello)) });
    }

    pub(crate) fn digest(&mut self) -> u64 {
        let (mut effects, now) = (Vec::new(), Now { monotonic: Instant(self.now), wall: WALL + self.now });
        let request = ClientRequest::Status;
        self.replica.turn(0).step(now, Input::Client { ticket: Ticket(99), request }, &mut effects);
        let status = effects.into_iter().find_map(|effect| match effect {
            Effect::Reply { response: Response::Status(status), .. } => Some(status.properties),
            _ => None,
        });
        status.expect("a status")
    }

    /// The newest thing that this node says of itself to `node`.
    pub(crate) fn says(&mut self, node: NodeId) -> Hello {
        self.step(Input::PeerUp(node));
        let sent = std::mem::take(&mut self.sent);
        let hello = sent.into_iter().rev().find_map(|(to, _, message)| match message {
            PeerMessage::Hello(hello) if to == node => Some(*hello),
            _ => None,
        });
        hello.expect("a hello")
    }

    /// What another node remembers that was told this.
    pub(crate) fn remembered(&self, of: &Hello, more: u64) -> Standing {
        let (start, position, boot) = (of.point.start, of.point.position + more, of.boot);
        let mut bytes = b"standing".to_vec();
        [ME.0, start, position, boot].iter().for_each(|number| bytes.extend(number.to_le_bytes()));
        Standing { point: Point { start, position }, boot, seal: KEYSPACE.hash(&bytes).0 }
    }

    pub(crate) fn step(&mut self, input: Input) {
        let mut effects = Vec::new();
        let now =
            Now { monotonic: Instant(self.now), wall: (WALL + self.now).saturating_add_signed(self.skew) };
        self.replica.turn(0).step(now, input, &mut effects);
        self.perform(effects);
    }

    pub(crate) fn perform(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                // It has tests of its own.
                Effect::Send { message: PeerMessage::Gossip(_), .. }
                | Effect::Addresses { .. }
                | Effect::Accounts(_) => {}
                Effect::Send { to, id, message, .. } => self.sent.push((to, id, message)),
                Effect::Reply { ticket, response } => self.replies.push((ticket, response)),
                Effect::Load { load, place } if self.stuck.contains(&place.key) => {
                    self.waiting.push((load, place));
                }
                Effect::Load { load, place } => {
                    let result = Ok(self.stored(&place).cloned());
                    self.step(Input::Loaded { load, result });
                }
                Effect::Scan { scan, rows, after, limit } => {
                    self.range_scans += u32::from(matches!(rows, Rows::Range { .. }));
                    let page = self.page(rows, after.as_ref(), limit);
                    self.step(Input::Scanned { scan, result: Ok(page) });
                }
                Effect::Commit { changes, sync, .. } => {
                    self.pending.push(changes);
                    self.syncs.push(sync);
                }
                Effect::Pass { .. } => panic!("there is one lane"),
                Effect::SetTimer(at) => self.timer = at.0,
                Effect::Damaged(partition) => self.damaged.push(partition),
                Effect::Fatal(why) => panic!("{why}"),
                Effect::Removed { .. } => panic!("nobody removes it"),
                Effect::ForeignLayout => panic!("a foreign layout came"),
            }
        }
    }

    /// The disk has read the rows that it was stuck with.
    pub(crate) fn end_loads(&mut self) {
        for (load, place) in std::mem::take(&mut self.waiting) {
            let result = Ok(self.stored(&place).cloned());
            self.step(Input::Loaded { load, result });
        }
    }

    /// A row, as the disk has it.
    fn stored(&self, place: &Place) -> Option<&Bytes> {
        match place.space {
            Space::Data => self.objects.get(&place.key),
            Space::Hints(_) => self.hints.get(place),
        }
    }

    /// Rows in their order, as the disk has them.
    fn page(&self, rows: Rows, after: Option<&Place>, limit: usize) -> Page {
        let (partition, hashes) = match rows {
            Rows::Range { partition, first, last } => (partition, first..=last),
            Rows::Hints(target, _) => return self.hint_page(target, after),
            Rows::Group { .. } => panic!("pages of groups are tested in the simulator"),
        };
        let there = self.objects.iter().map(|(key, stored)| (key, Some(stored.clone())));
        let rows = there.chain(self.removed.iter().map(|key| (key, None))).map(|(key, stored)| {
            let hash = KEYSPACE.hash(key.placed_by());
            let partition = self.replica.layout().partition_of(hash);
            (Place { space: Space::Data, partition, hash, key: key.clone() }, stored)
        });
        let is_there = |place: &Place| {
            let is_after = after.is_none_or(|after| place > after);
            place.partition == partition && hashes.contains(&place.hash.0) && is_after
        };
        let mut rows: Vec<_> = rows.filter(|(place, _)| is_there(place)).collect();
        rows.sort_by(|(one, _), (other, _)| one.cmp(other));
        let has_more = rows.len() > limit;
        rows.truncate(limit);
        let next = rows.last().filter(|_| has_more).map(|(place, _)| place.clone());
        Page { rows: rows.into_iter().filter_map(|(place, stored)| Some((place, stored?))).collect(), next }
    }

    /// All that is kept for a node, at once.
    fn hint_page(&self, target: NodeId, after: Option<&Place>) -> Page {
        let rows = self.hints.iter().filter(|(place, _)| place.space == Space::Hints(target));
        let rows = rows.filter(|(place, _)| after.is_none_or(|after| *place > after));
        Page { rows: rows.map(|(place, stored)| (place.clone(), stored.clone())).collect(), next: None }
    }

    /// A partition that this node owns.
    pub(crate) fn owned(&self) -> PartitionId {
        let layout = self.replica.layout();
        let all = (0..1 << layout.depth()).map(|prefix| PartitionId { prefix, depth: layout.depth() });
        all.into_iter().find(|&id| layout.owners(id).any(|owner| owner == ME)).expect("one of ours")
    }

    /// Lets everything that was handed to the disk become durable.
    pub(crate) fn commit_all(&mut self) {
        for change in std::mem::take(&mut self.pending).into_iter().inspect(|_| self.committed += 1).flatten()
        {
            match change {
                Change::Object { place, object, .. } if place.space == Space::Data => {
                    self.removed.remove(&place.key);
                    self.objects.insert(place.key, object);
                }
                Change::Object { place, object, .. } => drop(self.hints.insert(place, object)),
                Change::Removed { place } if place.space == Space::Data => {
                    self.objects.remove(&place.key);
                    self.removed.insert(place.key);
                }
                Change::Removed { place } => drop(self.hints.remove(&place)),
                Change::Meta { name, value } => drop(self.disk.meta.insert(name, value)),
                Change::Partition { partition, total, record } => {
                    let row = self.disk.partitions.entry(partition).or_default();
                    let leaves = std::mem::take(&mut row.leaves);
                    *row = RecoveredPartition { total, record, leaves, ..RecoveredPartition::default() };
                }
                Change::Split { partition } => {
                    let row = self.disk.partitions.entry(partition).or_default();
                    let leaves = std::mem::take(&mut row.leaves);
                    *row = RecoveredPartition { leaves, ..RecoveredPartition::default() };
                }
                Change::Note { partition, total, note } => {
                    let row = self.disk.partitions.entry(partition).or_default();
                    row.total = total;
                    row.notes.push(note);
                }
                Change::Leaf { partition, number, leaf } => {
                    self.disk.partitions.entry(partition).or_default().leaves.insert(number, leaf);
                }
            }
        }
        self.disk.position = self.base + self.committed;
        self.step(Input::Committed {
            written: Sequence(self.committed),
            synced: Sequence(self.committed),
            log: self.committed,
        });
    }

    /// Under which number it has sent its last message of this name.
    pub(crate) fn last_id(&self, name: &str) -> RequestId {
        let of_name = self.sent.iter().rev().find(|(.., message)| message.name() == name);
        of_name.map(|(_, id, _)| *id).expect("a message of this name")
    }

    /// Connects it to all others.
    pub(crate) fn connect(&mut self) {
        (2..=self.nodes).for_each(|node| self.step(Input::PeerUp(NodeId(node))));
        self.sent.clear();
    }

    /// Only written, not synced.
    pub(crate) fn write_all(&mut self) {
        let written = self.committed + self.pending.len() as u64;
        self.step(Input::Committed {
            written: Sequence(written),
            synced: Sequence(self.committed),
            log: self.committed,
        });
    }

    pub(crate) fn put(&mut self, ticket: u64, put: ClientPut) {
        self.step(Input::Client { ticket: Ticket(ticket), request: ClientRequest::Put(Box::new(put)) });
    }

    pub(crate) fn get(&mut self, ticket: u64) {
        let request = get_of(key());
        self.step(Input::Client { ticket: Ticket(ticket), request });
    }

    /// Another coordinator's write arrives.
    pub(crate) fn write_from(&mut self, from: NodeId, dot: Dot, read: Context) {
        self.write_at(Durability::Synced, from, dot, read);
    }

    pub(crate) fn write_at(&mut self, durability: Durability, from: NodeId, dot: Dot, read: Context) {
        let (header, seat, object) = (self.header(), Seat::default(), tombstone(dot, &read));
        let write = Write { header, key: key(), seat, durability, dot, object };
        self.step(Input::Message { from, id: RequestId(77), message: PeerMessage::Write(write) });
    }

    /// A read repair arrives, which nobody waits for.
    pub(crate) fn repair_from(&mut self, from: NodeId, dot: Dot) {
        let header = self.header();
        let (seat, object) = (Seat::default(), tombstone(dot, &Context::new()));
        let repair = Repair { header, key: key(), seat, object };
        self.step(Input::Message { from, id: RequestId(78), message: PeerMessage::Repair(repair) });
    }

    pub(crate) fn partition_of(&self, key: &Key) -> PartitionId {
        self.replica.layout().partition_of(KEYSPACE.hash(key.placed_by()))
    }

    /// The layout that follows ours when a partition begins to move to these owners.
    pub(crate) fn moved(&self, partition: PartitionId, to: Vec<NodeId>) -> Layout {
        self.after(vec![(partition.prefix, Move::Begin(to))])
    }

    /// The same when it moves to its own owners in another order.
    pub(crate) fn turned(&self, partition: PartitionId) -> Layout {
        let mut to: Vec<NodeId> = self.replica.layout().owners(partition).collect();
        to.rotate_left(1);
        self.moved(partition, to)
    }

    pub(crate) fn after(&self, moves: Vec<(u32, Move)>) -> Layout {
        let layout = self.replica.layout();
        layout.after(&Step { moves, ..layout.step() }).expect("it follows")
    }

    pub(crate) fn tell_layout(&mut self, from: NodeId, layout: Layout) {
        let message = PeerMessage::NewLayout(Box::new(NewLayout { layout }));
        self.step(Input::Message { from, id: RequestId(0), message });
    }

    /// The header of another coordinator's request.
    pub(crate) fn header(&self) -> RequestHeader {
        RequestHeader {
            epoch: Rank::new(1, 1),
            partition: self.partition(),
            point: Point { start: 0, position: 0 },
        }
    }

    pub(crate) fn partition(&self) -> PartitionId {
        self.partition_of(&key())
    }

    /// The writes that were sent since the last time, with whom and under which number.
    pub(crate) fn writes(&mut self) -> Vec<(NodeId, RequestId, Write)> {
        let sent = std::mem::take(&mut self.sent);
        let writes = sent.into_iter().filter_map(|(to, id, message)| match message {
            PeerMessage::Write(write) => Some((to, id, write)),
            _ => None,
        });
        writes.collect()
    }

    pub(crate) fn acknowledge(&mut self, from: NodeId, id: RequestId, status: Status) {
        let reply = WriteReply {
            header: header(status),
            seat: Seat::default(),
            covered: Vec::new(),
            object: Bytes::new(),
        };
        self.step(Input::Message { from, id, message: PeerMessage::WriteReply(reply) });
    }

    pub(crate) fn owners_of(&self, key: &Key) -> Vec<NodeId> {
        let layout = self.replica.layout();
        layout.owners(layout.partition_of(KEYSPACE.hash(key.placed_by()))).collect()
    }

    /// A key that this node does not own.
    pub(crate) fn foreign_key(&self) -> Key {
        let mut keys =
            (0..).map(|number| Key::new("default", "b", format!("{number}")).expect("valid parts"));
        keys.find(|key| !self.owners_of(key).contains(&ME)).expect("a key of others")
    }

    /// The only answer that was given since the last time.
    pub(crate) fn answer(&mut self) -> Response {
        assert_eq!(self.replies.len(), 1, "{:?}", self.replies);
        self.replies.pop().expect("an answer").1
    }
}

pub(crate) fn tombstone(dot: Dot, read: &Context) -> Bytes {
    let sibling = Sibling {
        stamp: Stamp::at_millis(WALL / 1_000),
        write_id: 1,
        expires: None,
        content: None,
        past: Default::default(),
    };
    Object::from_write(read, dot, sibling).encode().into()
}

pub(crate) fn header(status: Status) -> ReplyHeader {
    ReplyHeader {
        status,
        epoch: Rank::new(1, 1),
        tenure: Tenure::default(),
        life: 0,
        known: Vec::new(),
        point: Point { start: 0, position: 0 },
    }
}

/// What a reader asks that wants to know what became of versions.
pub(crate) fn ask(dots: Vec<Dot>) -> Option<Box<Asked>> {
    Some(Box::new(Asked { span: None, dots, session: Context::new() }))
}

pub(crate) fn key() -> Key {
    Key::new("default", "b", "k").expect("valid parts")
}

/// A read that one answer is enough for.
pub(crate) fn get_of(key: Key) -> ClientRequest {
    get_at(key, Threshold::One)
}

pub(crate) fn get_at(key: Key, r: Threshold) -> ClientRequest {
    let options = GetOptions { r, timeout: 1_000, ..GetOptions::default() };
    ClientRequest::Get(ClientGet::new(key, options))
}

pub(crate) fn client_put(value: &str) -> ClientPut {
    let content = Some(Content::from_body(value.as_bytes()));
    ClientPut { options: options(), ..ClientPut::new(key(), content) }
}

/// A delete of what this node's own copy shows.
pub(crate) fn client_delete(key: Key) -> ClientPut {
    let reading = GetOptions { r: Threshold::One, timeout: 1_000, ..GetOptions::default() };
    ClientPut { reading, options: options(), ..ClientPut::new(key, None) }
}

/// What each put asks for that says no more.
pub(crate) fn options() -> PutOptions {
    PutOptions { timeout: 1_000, ..PutOptions::default() }
}

pub(crate) fn greeting() -> Hello {
    Hello {
        versions: (gramme_wire::OLDEST, gramme_wire::VERSION),
        boot: 7,
        process: 7,
        wall: WALL,
        layout: Rank::new(1, 1),
        layout_digest: 0,
        properties: 0,
        keys: 0,
        bytes: 0,
        room: Room::Enough,
        lineage: vec![Start { id: 77, end: u64::MAX }],
        point: Point { start: 77, position: 5 },
        heard: None,
        answers: 0,
        losses: 0,
        answers_losses: 0,
        counts: true,
        uncounted: Vec::new(),
        keeps_for: Vec::new(),
        delivered: Delivered::default(),
        hold: (0, false),
        has_lost_votes: false,
        is_open: true,
        pardons: false,
    }
}

impl Bench {
    /// A read repair brings a state, which becomes durable.
    pub(crate) fn repair(&mut self, object: Bytes) {
        let repair = Repair { header: self.header(), key: key(), seat: Seat::default(), object };
        self.step(Input::Message { from: B, id: RequestId(78), message: PeerMessage::Repair(repair) });
        self.commit_all();
    }

    /// Another coordinator's write of a value arrives.
    pub(crate) fn value_from(&mut self, from: NodeId, dot: Dot) {
        let object = crate::peers::value(dot).encode().into();
        let (header, seat) = (self.header(), Seat::default());
        let write = Write { header, key: key(), seat, durability: Durability::Synced, dot, object };
        self.step(Input::Message { from, id: RequestId(77), message: PeerMessage::Write(write) });
    }

    pub(crate) fn scope(bucket: &str) -> Scope {
        Scope { bucket_type: "default".to_owned(), bucket: Some(Bytes::copy_from_slice(bucket.as_bytes())) }
    }

    /// A client changes a bucket's property.
    pub(crate) fn change(&mut self, ticket: u64, bucket: &str, max_siblings: u32) {
        let patch = PropertiesPatch { max_siblings: Some(max_siblings), ..PropertiesPatch::default() };
        let (scope, change) = (Self::scope(bucket), PropertiesChange::Set(patch));
        let request = ClientRequest::SetProperties { scope, change, timeout: 1_000 };
        self.step(Input::Client { ticket: Ticket(ticket), request });
    }

    pub(crate) fn max_siblings(&mut self, bucket: &str) -> u32 {
        self.replies.clear();
        self.step(Input::Client {
            ticket: Ticket(90),
            request: ClientRequest::Properties(Self::scope(bucket)),
        });
        let Response::Properties(Ok(properties)) = self.answer() else { panic!("no properties") };
        properties.max_siblings
    }

    /// The records that were sent to `node`, and forgotten.
    pub(crate) fn records_to(&mut self, node: NodeId) -> Vec<(RequestId, PeerMessage)> {
        let sent = std::mem::take(&mut self.sent);
        let records =
            sent.into_iter().filter(|(to, _, message)| *to == node && message.name() == "Properties");
        records.map(|(_, id, message)| (id, message)).collect()
    }
}
