//! The environment of every part: configuration, time, randomness, counters, timers, the journal, and the effects of this step.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use gramme_admission::Pace;
use gramme_api::{MOST_LANES, Machine, Response, Stats, is_within, lane_of};
use gramme_base::planted;
use gramme_object::Stamp;
use gramme_ring::{NodeId, PartitionId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Class, Room, Status};
use rand::RngExt;
use rand::rngs::ChaCha8Rng;

use crate::config::{Bounds, Config};
use crate::io::{Change, Effect, Input, Notice, Now, Ticket};
use crate::commit_tracker::Journal;
use crate::ids::{Instant, RequestId, Sequence};
use crate::timers::{Timer, Timers};
use crate::ops::{Caller, Covered, Done, Level, Waiter, Writer, done};

const LANES: u64 = MOST_LANES as u64;
/// Time to live of an answer to another node, in microseconds.
const ANSWER_TTL: u64 = 10_000_000;

/// What a lane leaves for the whole node.
#[derive(Debug)]
pub enum Task {
    Input(Input),
    Done(Done),
    Timer(Timer),
}

/// The environment of a step.
#[derive(Debug)]
pub struct Cx {
    /// The lane's part of the ring. Its prefix is the number of the lane.
    pub part: PartitionId,
    pub config: Arc<Config>,
    /// The lane's share of the node's bounds.
    pub bounds: Bounds,
    pub now: Now,
    /// The number of this start: a time, later than that of any earlier start. Data loss also begins a new one.
    pub boot: u64,
    /// `boot` as the process began.
    pub process: u64,
    pub stats: Stats,
    /// How fast background work goes.
    pub pace: Pace,
    pub timers: Timers,
    pub journal: Journal,
    /// What the disk has room for.
    pub room: Room,
    pub machine: Machine,
    /// The latest stamp given out or seen.
    pub stamp: Stamp,
    /// Submission time of the oldest foreground batch not yet durable, sampled at the start of the step.
    pub owed_since: Option<Instant>,
    /// Client requests that are not answered yet.
    pub open_tickets: usize,
    /// Finished reads and writes, to be handed to the requests that wait for them.
    pub done: VecDeque<Done>,
    /// Replicas that lack something. The lane compares with them soon.
    pub lacking: Vec<NodeId>,
    /// How far each start of other nodes was heard to be, since the whole node has last noted it.
    pub heard: BTreeMap<(NodeId, u64), u64>,
    pub tasks: VecDeque<Task>,
    pub out: Vec<Effect>,
    /// Messages from this node to itself.
    pub own: VecDeque<(RequestId, PeerMessage)>,
    pub rng: ChaCha8Rng,
    pub next_number: u64,
}

/// The lane that a message is for, of 2^`bits`: that of its partition, or of the request that it answers.
pub fn lane_for(bits: u8, id: RequestId, message: &PeerMessage) -> usize {
    match message.request() {
        _ if bits == 0 => 0,
        Some(header) => lane_of(header.partition, bits),
        // Answers to the whole node. Any other lane would pass them to lane 0, and get them back for ever.
        None if matches!(message, PeerMessage::PropertiesReply(_) | PeerMessage::Progress(_)) => 0,
        // An earlier start may have had more lanes.
        None if message.is_reply() => ((id.0 + u64::from(planted!(WrongLane))) % (1 << bits)) as usize,
        None => 0,
    }
}

impl Cx {
    /// The environment of a lane, in the start that `boot` names.
    pub fn new(part: PartitionId, config: Arc<Config>, now: Now, boot: u64, mut rng: ChaCha8Rng) -> Self {
        Self {
            part,
            pace: Pace::new(config.background),
            bounds: config.bounds.share(part.depth),
            config,
            now,
            boot,
            process: boot,
            stats: Stats::default(),
            timers: Timers::default(),
            journal: Journal::default(),
            room: Room::Enough,
            machine: Machine::default(),
            stamp: Stamp::default(),
            owed_since: None,
            open_tickets: 0,
            done: VecDeque::new(),
            lacking: Vec::new(),
            heard: BTreeMap::new(),
            tasks: VecDeque::new(),
            out: Vec::new(),
            own: VecDeque::new(),
            next_number: rng.random::<u64>() / LANES * LANES + u64::from(part.prefix),
            rng,
        }
    }

    /// Begins a step. Another thread may have looked at its clock later.
    pub fn begin(&mut self, now: Now) {
        self.now = Now { monotonic: self.now.monotonic.max(now.monotonic), ..now };
        self.owed_since = self.journal.oldest();
    }

    /// The lane's number.
    pub const fn lane(&self) -> usize {
        self.part.prefix as usize
    }

    /// Whether a partition lies in the lane's part of the ring.
    pub fn has(&self, partition: PartitionId) -> bool {
        is_within(partition, self.part)
    }

    /// The lane's share of the limit of concurrent client requests.
    pub fn max_requests(&self) -> usize {
        self.config.max_requests.div_ceil(1 << self.part.depth.saturating_sub(1))
    }

    /// This node.
    pub fn me(&self) -> NodeId {
        self.config.node
    }

    pub fn random(&mut self) -> u64 {
        self.rng.random()
    }

    /// A number that no other request of this node has, in this start or an earlier one. It names the lane.
    pub const fn next_request(&mut self) -> RequestId {
        RequestId(self.next_number())
    }

    /// The same for work of this node.
    pub const fn next_number(&mut self) -> u64 {
        self.next_number = self.next_number.wrapping_add(LANES);
        self.next_number
    }

    /// The monotonic time at which a timeout in milliseconds ends.
    pub fn after(&self, millis: u32) -> Instant {
        self.now.monotonic + u64::from(millis) * 1_000
    }

    /// Leaves something for the whole node. Thousands of requests may note the same about one peer.
    pub fn notice(&mut self, notice: Notice) {
        let is_same = |task: &Task| matches!(task, Task::Input(Input::Notice(other)) if *other == notice);
        if !self.tasks.iter().any(is_same) {
            self.leave(Input::Notice(notice));
        }
    }

    /// Leaves an input for the whole node.
    pub fn leave(&mut self, input: Input) {
        self.tasks.push_back(Task::Input(input));
    }

    /// A replica lacks something.
    pub fn note_lacking(&mut self, peer: NodeId) {
        if !self.lacking.contains(&peer) {
            self.lacking.push(peer);
        }
    }

    /// `ttl` is in microseconds; 0 means that the message never expires. A message to this node arrives at the end of the step.
    pub fn send(&mut self, to: NodeId, id: RequestId, ttl: u64, message: PeerMessage) {
        match to == self.me() {
            true => self.own.push_back((id, message)),
            false => self.out.push(Effect::Send { to, id, ttl, message }),
        }
    }

    /// Answers another node's request, or one of this node itself.
    pub fn answer(&mut self, caller: Caller, message: PeerMessage) {
        self.send(caller.node, caller.id, ANSWER_TTL, message);
    }

    pub fn reply(&mut self, ticket: Ticket, response: Response) {
        // Each ticket is answered once.
        debug_assert!(self.open_tickets > 0, "{ticket:?} is answered, and nothing is open");
        self.open_tickets = self.open_tickets.saturating_sub(1);
        self.out.push(Effect::Reply { ticket, response });
    }

    // Stamps.

    /// Keeps our stamps ahead of every plausible stamp. A runaway stamp may arrive by repair and is stored, but does not
    /// advance our own.
    pub fn observe(&mut self, stamp: Stamp, wall_millis: u64) {
        if !stamp.is_ahead(wall_millis) {
            self.stamp = self.stamp.max(stamp);
        }
    }

    /// A stamp after all that were seen, unless those are too far ahead of the clock.
    pub fn next_stamp(&mut self, wall_millis: u64) -> Stamp {
        let next = self.stamp.next(wall_millis);
        self.stamp = if next.is_ahead(wall_millis) { Stamp::at_millis(wall_millis) } else { next };
        self.stamp
    }

    // The disk.

    /// Whether the disk has room for a write, with or without a value.
    pub fn has_room_for(&self, has_value: bool) -> bool {
        self.room == Room::Enough || self.room == Room::Low && !has_value
    }

    /// Hands a batch to the disk and returns its number.
    pub fn commit(&mut self, changes: Vec<Change>, level: Level, class: Class) -> Sequence {
        let began = (class == Class::Foreground).then_some(self.now.monotonic);
        let sequence = self.journal.add(&changes, level, began);
        (self.stats.staged_bytes, self.stats.staged_batches) = self.journal.staged();
        let (lane, sync) = (self.lane(), level == Level::Synced);
        self.out.push(Effect::Commit { lane, sequence, changes, sync, class });
        sequence
    }

    /// Commits rows that are not objects, and tells the writer when they are durable.
    pub fn commit_and_tell(&mut self, rows: Vec<Change>, level: Level, writer: Writer) {
        let sequence = self.commit(rows, level, Class::Foreground);
        self.tell_when_durable(sequence, level, writer, done(level), Covered::default());
    }

    /// A batch that is durable to `level` only when everything before it is: the last one, or a new empty one
    /// that asks for a sync.
    pub fn barrier(&mut self, level: Level) -> Sequence {
        let (last, is_durable) = self.journal.last(level);
        if is_durable || level == Level::Written {
            return last;
        }
        self.commit(Vec::new(), level, Class::Foreground)
    }

    /// Tells the writer when all that is staged now is durable.
    pub fn confirm(&mut self, writer: Writer, level: Level) {
        let sequence = self.barrier(level);
        self.tell_when_durable(sequence, level, writer, done(level), Covered::default());
    }

    pub fn on_committed(&mut self, written: Sequence, synced: Sequence) {
        let now = self.now.monotonic;
        self.journal.on_committed(written, synced, |began| self.pace.note(now.since(began)));
        (self.stats.staged_bytes, self.stats.staged_batches) = self.journal.staged();
    }

    // Telling writers.

    pub fn tell_when_durable(
        &mut self,
        sequence: Sequence,
        level: Level,
        writer: Writer,
        status: Status,
        covered: Covered,
    ) {
        if self.journal.is_durable(sequence, level) {
            self.tell_covered(writer, status, covered);
        } else if !matches!(writer, Writer::Nobody) {
            self.journal.wait(sequence, level, Waiter::Write(writer, status, covered));
        }
    }

    pub fn tell(&mut self, writer: Writer, status: Status) {
        self.tell_covered(writer, status, Covered::default());
    }

    pub fn tell_covered(&mut self, writer: Writer, status: Status, covered: Covered) {
        if !matches!(writer, Writer::Nobody) {
            self.done.push_back(Done::Written { writer, status, covered });
        }
    }
}

#[cfg(test)]
mod tests {
    use gramme_wire::peer::PropertiesReply;

    use super::*;

    #[test]
    fn an_answer_to_the_whole_node_stays_in_its_lane_whatever_its_number() {
        let answer = PeerMessage::PropertiesReply(PropertiesReply { held: Vec::new() });
        assert!((0..LANES).all(|id| lane_for(2, RequestId(id), &answer) == 0));
    }
}
