//! A get: asks all, answers at R, collects late replies, and lists repairs.
//!
//! A fallback has only the writes since it began to stand in for an owner. So an empty answer is only given if an owner has
//! replied that the key has no versions.
//!
//! If an owner lacks a version that another one returns, it has not seen it yet, or has seen it replaced. The replacement
//! may be forgotten by now: a tombstone and its context are reclaimed once every owner has seen them. A slow reply would
//! then bring a deleted value back. So before the client is answered, each owner is asked once for the fate of the versions
//! that it lacks. A version that the owner has seen and does not hold was replaced, perhaps a moment ago. So the versions
//! that the owner holds now become part of the answer. They cause no further questions. The other replies are older, and no
//! owner can have forgotten a version that this one had not seen, unless it has expired.
//!
//! Only one owner has to send a large value. The others may withhold it, and only list their versions. If no reply contains
//! the value, it is requested from one of them, for the client or for a repair.

mod types;
mod values;

use std::sync::Arc;

use gramme_base::planted;
use gramme_object::Object;
use gramme_ring::NodeId;
use gramme_vclock::{Context, Dot};

use crate::tracker::{Heard, Member, Roll};
use crate::{Failure, Seat, Sets, Shortfall};
use types::{Answer, Patience};
use values::is_hollow;

pub use types::{Beside, GetReply, GetRequest, GetVerdict, Question, Repair};

impl GetRequest {
    /// A get over these sets. Each must reach its own R, and `primaries` owners must answer.
    #[must_use]
    pub fn new(sets: &Sets, primaries: u8) -> Self {
        let (session, fresh) = (Context::new(), Vec::new());
        Self { primaries, roll: Roll::new(sets), session, fresh, patience: Patience::New, is_over: false }
    }

    /// Sets how many more fallbacks may stand in for owners. The default is none.
    pub fn allow_fallbacks(&mut self, count: u8) {
        self.roll.allow_spares(count);
    }

    /// Requires that the answer contains each version in `session`, or its replacement.
    pub fn require(&mut self, session: Context) {
        self.session = session;
    }

    /// Adds a node whose reply may satisfy the session, but does not count. Returns false if it was already asked.
    pub fn add_witness(&mut self, node: NodeId) -> bool {
        self.roll.add_witness(node)
    }

    /// No further fallback is available. Fails the request if it needed one.
    pub fn on_no_fallback(&mut self) -> GetVerdict {
        self.roll.allow_spares(0);
        self.verdict()
    }

    /// The next seat that needs a fallback, if one may still be added.
    #[must_use]
    pub fn vacant(&self) -> Option<Seat> {
        self.roll.vacant(is_gone)
    }

    /// The seat for which a replica is asked.
    #[must_use]
    pub fn seat_of(&self, node: NodeId) -> Option<Seat> {
        self.roll.seat_of(node)
    }

    /// Assigns a fallback to a seat, to be asked like an owner. Returns false if the node is an owner, already has a seat of
    /// this set, or exceeds the limit of fallbacks.
    pub fn substitute(&mut self, seat: Seat, node: NodeId) -> bool {
        self.roll.substitute(seat, node)
    }

    /// Owners that have answered with a copy that counts.
    #[must_use]
    pub fn owners_heard(&self) -> u8 {
        // At most as many as there are slots.
        self.owners(counts) as u8
    }

    /// Whether the client has its answer.
    #[must_use]
    pub const fn is_answered(&self) -> bool {
        self.roll.answered
    }

    /// The replicas to ask, each once.
    pub fn members(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.roll.nodes()
    }

    /// Whether this replica is an owner, not a fallback or a witness.
    #[must_use]
    pub fn is_owner(&self, node: NodeId) -> bool {
        self.roll.members.iter().any(|member| member.node == node && member.is_owner)
    }

    /// Whether no reply and no answer to a question is outstanding.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.roll.is_complete() && !self.is_asking() && (!self.is_fetching() || self.has_values())
    }

    /// Whether this replica's reply is outstanding.
    #[must_use]
    pub fn awaits(&self, node: NodeId) -> bool {
        self.roll.awaits(node)
    }

    /// Takes a reply. Ignores a second reply of a replica, and one of a node that was not asked.
    pub fn on_reply(&mut self, from: NodeId, reply: GetReply) -> GetVerdict {
        self.on_reply_with(from, reply, Beside::default())
    }

    /// The same for a reply with additional parts.
    pub fn on_reply_with(&mut self, from: NodeId, reply: GetReply, beside: Beside) -> GetVerdict {
        let heard = match reply {
            GetReply::Object(object) => Heard::Answer(Answer::new(object, None, beside)),
            GetReply::Uncounted(object, why) => Heard::Answer(Answer::new(object, Some(why), beside)),
            GetReply::Failed(failure) => Heard::Failure(failure),
        };
        if self.roll.hear(from, heard) { self.verdict() } else { GetVerdict::Wait }
    }

    /// An owner's answer to a question about versions: its present versions, and those in question that it has seen and no
    /// longer holds. Used even if the owner's copy does not count.
    pub fn on_covered(&mut self, from: NodeId, reply: GetReply, covered: &[Dot]) -> GetVerdict {
        self.on_told(from, reply, covered, false)
    }

    fn on_told(&mut self, from: NodeId, reply: GetReply, covered: &[Dot], is_for_values: bool) -> GetVerdict {
        let covered = if planted!(ReadUncovered) { &[] } else { covered };
        let before = self.merged();
        let Some(member) = self.roll.members.iter_mut().find(|member| member.node == from) else {
            return GetVerdict::Wait;
        };
        match &mut member.heard {
            Some(Heard::Answer(answer)) if answer.owes(is_for_values) => match reply {
                // Without this answer its first reply does not count either.
                GetReply::Failed(failure) => give_up(member, failure),
                GetReply::Object(object) => answer.take(&object, covered, None, is_for_values),
                GetReply::Uncounted(object, why) => answer.take(&object, covered, Some(why), is_for_values),
            },
            _ => return GetVerdict::Wait,
        }
        let new = self.objects().flat_map(|object| object.versions().dots());
        let new: Vec<Dot> = new.filter(|dot| !before.context().covers(*dot)).collect();
        self.fresh.extend(new);
        self.give_up_hollow(from);
        self.verdict()
    }

    fn answer_mut(&mut self, node: NodeId) -> Option<&mut Answer> {
        let member = self.roll.members.iter_mut().find(|member| member.node == node)?;
        match &mut member.heard {
            Some(Heard::Answer(answer)) => Some(answer),
            _ => None,
        }
    }

    /// Discounts a replica's copy. Its versions stay in the answer, but it no longer counts towards R.
    pub fn discount(&mut self, node: NodeId, why: Failure) -> GetVerdict {
        match self.answer_mut(node).filter(|answer| answer.uncounted.is_none()) {
            Some(answer) => answer.uncounted = Some(why),
            None => return GetVerdict::Wait,
        }
        self.verdict()
    }

    /// The deadline has passed. Replicas that have not answered are silent.
    pub fn on_deadline(&mut self) -> GetVerdict {
        self.roll.on_deadline();
        self.is_over = true;
        self.give_up_asked();
        self.verdict()
    }

    /// Gives up open questions, except for values that another replica has sent.
    fn give_up_asked(&mut self) {
        let has_values = self.has_values();
        let is_missed = |member: &&mut Member<Answer>| is_asked(member) || is_hollow(member) && !has_values;
        for member in self.roll.members.iter_mut().filter(is_missed) {
            give_up(member, Failure::Silent);
        }
    }

    /// A repair for each owner whose versions differ from the merged replies.
    #[must_use]
    pub fn repairs(&self) -> Vec<Repair> {
        // Almost always all agree, and nothing is built. If a value is missing, the repair is left to anti-entropy.
        if self.do_agree() || !self.has_values() {
            return Vec::new();
        }
        let merged = self.merged();
        let lacks = |object: &Object| !object.versions().dots().eq(merged.versions().dots());
        let repair = |(member, answer): (&Member<Answer>, &Answer)| {
            let (node, seat) = (member.node, self.roll.seat_of(member.node).unwrap_or_default());
            (member.is_owner && lacks(&answer.object)).then(|| Repair { node, seat, object: merged.clone() })
        };
        self.answers().filter_map(repair).collect()
    }

    fn verdict(&mut self) -> GetVerdict {
        if self.roll.answered {
            return self.verdict_after();
        }
        while self.is_satisfied() {
            let questions = self.questions();
            let has_questions = !questions.is_empty();
            if has_questions && !self.is_over {
                return GetVerdict::Ask(questions);
            }
            if !has_questions {
                if self.is_asking() {
                    return GetVerdict::Wait;
                }
                if self.has_values() {
                    self.roll.answered = true;
                    return GetVerdict::Answer(self.merged());
                }
                if self.is_fetching() && !self.is_over {
                    return GetVerdict::Wait;
                }
                if let Some(wait) = self.wait_for_value() {
                    return wait;
                }
                let questions = self.value_questions();
                if !self.is_over {
                    return GetVerdict::AskValues(questions);
                }
            }
            self.give_up_asked();
        }
        if self.is_hopeless() {
            self.roll.answered = true;
            return GetVerdict::Fail(self.shortfall());
        }
        if self.is_complete() && !self.has_session() {
            return GetVerdict::Behind;
        }
        GetVerdict::Wait
    }

    /// The client has its answer, but a repair may still need a value.
    fn verdict_after(&mut self) -> GetVerdict {
        if !self.is_complete() {
            return GetVerdict::Wait;
        }
        if self.is_over || self.do_agree() || self.has_values() {
            return GetVerdict::Finished;
        }
        GetVerdict::AskValues(self.value_questions())
    }

    /// Whether the replies contain each version that the session has read or written, or its replacement.
    fn has_session(&self) -> bool {
        if self.session.is_empty() {
            return true;
        }
        let mut has = Context::new();
        for (_, answer) in self.answers() {
            has.join(&answer.object.context().part_of(&self.session));
            answer.seen.iter().for_each(|seen| has.join(seen));
        }
        has.includes(&self.session) || planted!(ForgetSession)
    }

    /// Whether a question about versions has no answer yet.
    fn is_asking(&self) -> bool {
        self.roll.members.iter().any(is_asked)
    }

    /// Whether all replies so far have the same versions.
    fn do_agree(&self) -> bool {
        let mut objects = self.objects();
        let Some(first) = objects.next() else { return true };
        objects.all(|object| object.versions().dots().eq(first.versions().dots()))
    }

    /// The questions that owners must still be asked, each version once.
    fn questions(&mut self) -> Vec<Question> {
        if self.do_agree() {
            return Vec::new();
        }
        let merged = self.merged();
        let mut questions = Vec::new();
        for member in self.roll.members.iter_mut().filter(|member| member.is_owner) {
            let Some(Heard::Answer(answer)) = &mut member.heard else { continue };
            let is_known = |dot: &Dot| answer.object.versions().is_live(*dot) || self.fresh.contains(dot);
            let is_open = |dot: &Dot| !is_known(dot) && !answer.asked.contains(dot);
            let dots: Vec<Dot> = merged.versions().dots().filter(is_open).collect();
            if !dots.is_empty() {
                answer.asked.extend(&dots);
                answer.open = answer.open.saturating_add(1);
                questions.push(Question { node: member.node, dots });
            }
        }
        questions
    }

    fn is_satisfied(&self) -> bool {
        let owners = self.owners(counts);
        let is_sure = owners > 0 || self.objects().any(|object| !object.versions().is_empty());
        self.roll.is_reached(|member| counts(member.heard.as_ref()))
            && self.roll.spans(|member| counts(member.heard.as_ref()))
            && owners >= usize::from(self.primaries)
            && is_sure
            && self.has_session()
    }

    fn is_hopeless(&self) -> bool {
        let owners = self.owners(|heard| heard.is_none() || counts(heard));
        let may = |member: &Member<Answer>| member.heard.is_none() || counts(member.heard.as_ref());
        !self.roll.is_within_reach(may, is_gone)
            || !self.roll.could_span(may, is_gone)
            || owners < usize::from(self.primaries)
            || owners == 0 && self.is_complete() && self.vacant().is_none()
    }

    fn owners(&self, counts: impl Fn(Option<&Heard<Answer>>) -> bool) -> usize {
        let owners = self.roll.members.iter().filter(|member| member.is_owner);
        owners.filter(|member| counts(member.heard.as_ref())).count()
    }

    fn answers(&self) -> impl Iterator<Item = (&Member<Answer>, &Answer)> {
        self.roll.members.iter().filter_map(|member| match &member.heard {
            Some(Heard::Answer(answer)) => Some((member, answer)),
            _ => None,
        })
    }

    fn objects(&self) -> impl Iterator<Item = &Object> {
        self.answers().map(|(_, answer)| &*answer.object)
    }

    fn merged(&self) -> Object {
        let mut objects = self.objects();
        let mut merged = objects.next().cloned().unwrap_or_default();
        // Equal states need no merging.
        objects.for_each(|object| {
            if *object != merged {
                merged.merge(object);
            }
        });
        // The context still covers these versions, so a repair drops them where they are live.
        if self.answers().any(|(_, answer)| !answer.dead.is_empty()) {
            let is_dead = |dot| self.answers().any(|(_, answer)| answer.dead.contains(&dot));
            merged.versions_mut().retain(|dot, _| !is_dead(dot));
        }
        merged
    }

    fn shortfall(&self) -> Shortfall {
        // If only fallbacks have answered, none of them counts as an answer.
        let has_owner = self.owners(counts) > 0;
        let mut shortfall = self.roll.shortfall(
            |member| counts(member.heard.as_ref()) && (has_owner || member.is_owner),
            |member| match &member.heard {
                Some(Heard::Answer(answer)) => Some(answer.uncounted.unwrap_or(Failure::NotOwner)),
                Some(Heard::Failure(failure)) => Some(*failure),
                None => None,
            },
        );
        shortfall.needed = shortfall.needed.max(self.primaries);
        shortfall
    }
}

impl Answer {
    fn new(object: Arc<Object>, uncounted: Option<Failure>, beside: Beside) -> Self {
        let Beside { seen, withheld } = beside;
        let seen = (!seen.is_empty()).then(|| Box::new(seen));
        Self { object, uncounted, seen, withheld, asked: Vec::new(), open: 0, fetching: 0, dead: Vec::new() }
    }

    /// Whether a question to it has no answer yet.
    const fn owes(&self, is_for_values: bool) -> bool {
        if is_for_values { self.fetching > 0 } else { self.open > 0 }
    }

    /// Takes the answer to an open question: what the replica holds now, with all values, and what it has seen replaced.
    fn take(&mut self, object: &Object, covered: &[Dot], uncounted: Option<Failure>, is_for_values: bool) {
        *(if is_for_values { &mut self.fetching } else { &mut self.open }) -= 1;
        self.dead.extend(covered);
        self.uncounted = self.uncounted.or(uncounted);
        let ours = Arc::make_mut(&mut self.object);
        ours.merge(object);
        ours.versions_mut().retain(|dot, _| !covered.contains(&dot));
        let versions = (self.object.versions(), object.versions());
        self.withheld.retain(|dot| versions.0.is_live(*dot) && !versions.1.is_live(*dot));
    }
}

fn is_asked(member: &Member<Answer>) -> bool {
    matches!(&member.heard, Some(Heard::Answer(answer)) if answer.open > 0)
}

/// Drops the reply of a replica that leaves a question open. Keeps it if it does not count and withholds no value.
fn give_up(member: &mut Member<Answer>, failure: Failure) {
    match &mut member.heard {
        Some(Heard::Answer(answer)) if answer.uncounted.is_some() && answer.withheld.is_empty() => {
            answer.open = 0;
        }
        heard => *heard = Some(Heard::Failure(failure)),
    }
}

fn is_gone(heard: &Heard<Answer>) -> bool {
    match heard {
        Heard::Answer(answer) => answer.uncounted.is_some(),
        Heard::Failure(failure) => failure.vacates(),
    }
}

fn counts(heard: Option<&Heard<Answer>>) -> bool {
    matches!(heard, Some(Heard::Answer(answer)) if answer.uncounted.is_none())
}
