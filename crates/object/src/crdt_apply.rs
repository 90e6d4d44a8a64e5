//! A write to a key with data types: joins all versions, runs the commands, and leaves one version in their place.

use gramme_base::planted;

use crate::command::Draft;
use crate::crdt_state::{Author, Table};
use crate::{
    Change, Command, Minted, Mutated, Mutation, Object, Refusal, Replies, Resolution, Sibling, Stamp, Time,
    limits, write_id,
};

/// The circumstances of a write at its coordinator.
#[derive(Clone, Copy, Debug)]
pub struct Occasion {
    pub time: Time,
    /// The dot is spent only if the key changes.
    pub minted: Minted,
    pub knows: Knows,
    /// The time up to which all writes of the key have reached this node, in milliseconds since 1970. 0 if unknown.
    pub settled: u64,
    /// The bucket's lifetime of new keys, in seconds. 0 for ever.
    pub ttl: u32,
    /// The largest hash or set, in bytes.
    pub limit: usize,
}

/// What a coordinator's state of a key includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Knows {
    /// Perhaps nothing: it is a fallback, or the partition is on its way to it.
    Little,
    /// Every write, unless one is under way or a message was lost.
    OwnCopy,
    /// What R replicas have just shown.
    Quorum,
}

/// The outcome of [`Object::run`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "the large one is the usual one")]
pub enum Ran {
    /// This state may be outdated in a way that matters. Read the key from R owners, and run the write again.
    Unread,
    /// The commands leave the key as it is.
    Unchanged(Replies),
    Changed(Mutated, Replies),
}

impl Object {
    /// [`Self::mutate`] for a key with data types. A put, a delete and a touch are commands like the others.
    ///
    /// # Errors
    /// [`Refusal`] says why none of the commands has run.
    pub fn run(&self, mutation: &Mutation, occasion: Occasion) -> Result<Ran, Refusal> {
        let Occasion { time, minted, knows, settled, ttl, limit } = occasion;
        let commands = match &mutation.change {
            Change::Put(content) => &[Command::set(content.clone(), mutation.expiry)],
            Change::Delete => &[Command::Delete],
            Change::Touch => &[Command::expire(mutation.expiry)],
            Change::Commands(commands) => &commands[..],
        };
        self.check(mutation, occasion)?;
        let next = self.newest_stamp().next(0);
        let stamp = if next.is_runaway(time.now) { minted.stamp } else { minted.stamp.max(next) };
        let by = Author { actor: minted.dot.actor, stamp };
        let overwrites = commands
            .first()
            .is_some_and(|first| matches!(first, Command::Set { .. }) && !first.depends_on_value());
        // Where no version is, all older writes have ended. Another owner may not have forgotten them yet.
        let floor = Stamp::at_millis(if planted!(TableNoEnd) { 0 } else { settled.min(time.now) });
        let mut table = if overwrites { None } else { self.table() }.unwrap_or_else(|| Table::above(floor));
        table.lower(stamp);
        // Another owner may have given the key more time.
        let has_lapsed = table.has_lapsed(stamp.millis()) && !planted!(TableTrustLapse);
        // By a slow clock, a deadline could lie before elements that it is meant to end.
        let now = if planted!(TableByClock) { time.now } else { stamp.millis() };
        let mut draft = Draft { table, by, ttl, now, is_changed: false };
        let replies: Replies = commands.iter().map(|command| draft.run(command)).collect();
        if mutation.has_expiry_for_commands() && replies.iter().any(Result::is_ok) {
            let _ = draft.run(&Command::expire(mutation.expiry));
        }
        let is_behind = mutation.read.as_ref().is_some_and(|read| !self.context().includes(read));
        let is_blind = knows == Knows::Little && !overwrites;
        if knows != Knows::Quorum
            && (has_lapsed || is_behind || is_blind || replies.iter().any(Result::is_err))
        {
            return Ok(Ran::Unread);
        }
        if !draft.is_changed {
            return if mutation.change == Change::Touch {
                Err(Refusal::Absent)
            } else {
                Ok(Ran::Unchanged(replies))
            };
        }
        let (content, expires) = draft.table.into_version(by);
        let bytes = content.as_ref().map_or(0, |content| content.body().len());
        // Merges grow a key beyond the limit, and a restore must be able to put such a key back.
        let limit = if commands.first() == Some(&Command::Delete) {
            limits::MAX_VALUE.max(limit + 1_024)
        } else {
            limit
        };
        if bytes > limit && commands.iter().any(Command::adds) {
            return Err(Refusal::TooLarge { limit: limit as u64 });
        }
        let sibling =
            Sibling { stamp, write_id: write_id(minted.random, false), expires, content, past: None };
        // A version replaces exactly those that it contains, whatever its writer has read.
        let read = self.context().clone();
        let (state, sent) = self.written(&read, minted.dot, sibling);
        debug_assert!(state.siblings().len() == 1 && sent.is_none());
        Ok(Ran::Changed(Mutated { dot: minted.dot, read, state, sent }, replies))
    }

    /// Checks the conditions and limits that concern the whole write.
    fn check(&self, mutation: &Mutation, Occasion { time, ttl, .. }: Occasion) -> Result<(), Refusal> {
        if mutation.condition.is_of_write() {
            let shown = self.clone().shown(Resolution::Join, time).ok_or(Refusal::Clock)?;
            mutation.condition.check_write(&shown)?;
        }
        match &mutation.change {
            Change::Commands(commands) if commands.len() > limits::COMMANDS => Err(Refusal::TooManyCommands),
            Change::Put(_) | Change::Touch
                if mutation.expiry.instant(ttl, time.now).is_some_and(|at| at <= time.now) =>
            {
                Err(Refusal::ExpiresAtOnce)
            }
            _ => Ok(()),
        }
    }
}
