//! The definition of a load, which is one row of the tables in [`loads`](super::loads).

use super::fixture::{Fixture, Shape};
use super::native::Call;
use crate::bench::load::EmptyReplies;

/// The separator of the commands or HTTP requests in a template.
pub(super) const SEPARATOR: &str = "; ";

/// A request on one of the interfaces. [`Operation`](super::operation::Operation) defines the placeholders of the templates.
#[derive(Clone, Copy)]
pub(super) enum Action {
    /// Redis commands that are sent together.
    Redis(&'static str),
    /// Redis commands that are sent one at a time on a new connection.
    Connect(&'static str),
    /// The names of the commands with which a message reaches one subscriber at each node.
    Publish { subscribe: &'static str, publish: &'static str },
    /// HTTP requests in the format of [`http::send`](super::http::send).
    Http(&'static str),
    /// The name and the code of a call of the Rust client.
    Native(&'static str, fn(&Call) -> anyhow::Result<()>),
    /// The arguments of `gramme`.
    Cli(&'static str),
}

impl Action {
    /// Returns `true` if servers other than Gramme can run the action.
    pub(super) const fn is_redis(self) -> bool {
        match self {
            Self::Redis(_) | Self::Connect(_) | Self::Publish { .. } => true,
            Self::Http(_) | Self::Native(..) | Self::Cli(_) => false,
        }
    }

    /// Returns the name of each command, HTTP method or function that the action uses.
    pub(super) fn commands(self) -> Vec<&'static str> {
        match self {
            Self::Redis(template) | Self::Connect(template) | Self::Http(template) | Self::Cli(template) => {
                template.split(SEPARATOR).filter_map(|command| command.split(' ').next()).collect()
            }
            Self::Publish { publish, .. } => vec![publish],
            Self::Native(name, _) => vec![name],
        }
    }
}

/// The amount of a fixture's value that a load needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// The same amount at both sizes, so the cost should not grow with the size.
    Part,
    Whole,
}

/// The writes that restore a fixture after a slice. They are not timed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Undo {
    Nothing,
    /// Redis commands that run once for each timed operation, with the same values of the placeholders.
    Commands(&'static str),
    /// The fixture's own write, for each key that the slice has used.
    Refill,
}

/// The states of the cache in which a load is measured.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CacheStates {
    Both,
    OnlyCached,
}

/// An action, and the way in which clients send it.
#[derive(Clone, Copy)]
pub(super) struct Traffic {
    pub(super) action: Action,
    pub(super) clients: usize,
    /// The number of operations in one request. Only [`Action::Redis`] can have more than one.
    pub(super) depth: usize,
    pub(super) empty_replies: EmptyReplies,
}

impl Traffic {
    /// Creates the traffic that prepares or restores keys of `fixture`.
    pub(super) const fn untimed(fixture: Fixture, action: Action) -> Self {
        let clients = if fixture.shape().is_bulky() { 8 } else { 32 };
        Self { action, clients, depth: 1, empty_replies: EmptyReplies::Accepted }
    }
}

/// A request that is timed, and the keys that it needs.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) scope: Scope,
    pub(super) fixture: Fixture,
    pub(super) traffic: Traffic,
    pub(super) undo: Undo,
    pub(super) cache_states: CacheStates,
    /// The number of consecutive keys that one operation uses.
    pub(super) width: usize,
    /// The words that distinguish the load's name from others with the same commands.
    note: &'static str,
}

impl Load {
    pub(super) const fn new(scope: Scope, fixture: Fixture, action: Action) -> Self {
        let clients = match (action, fixture.shape(), scope) {
            (_, Shape::Database, _) => 1,
            (Action::Cli(_), ..) => 3,
            (_, shape, Scope::Whole) if shape.is_bulky() => 4,
            (Action::Connect(_) | Action::Publish { .. }, ..) => 8,
            (Action::Http(_) | Action::Native(..), ..) => 16,
            (Action::Redis(_), ..) => 50,
        };
        let traffic = Traffic { action, clients, depth: 1, empty_replies: EmptyReplies::Rejected };
        let cache_states =
            if fixture.shape().has_keys() { CacheStates::Both } else { CacheStates::OnlyCached };
        Self { scope, fixture, traffic, undo: Undo::Nothing, cache_states, width: 1, note: "" }
    }

    pub(super) const fn note(self, note: &'static str) -> Self {
        Self { note, ..self }
    }

    pub(super) const fn undo(self, commands: &'static str) -> Self {
        Self { undo: Undo::Commands(commands), ..self }
    }

    pub(super) const fn refill(self) -> Self {
        Self { undo: Undo::Refill, ..self }
    }

    pub(super) const fn only_cached(self) -> Self {
        Self { cache_states: CacheStates::OnlyCached, ..self }
    }

    /// Sets the number of keys that `$keys`, `$pairs`, `$other` or a query uses.
    pub(super) const fn keys(self, width: usize) -> Self {
        Self { width, ..self }
    }

    pub(super) const fn clients(self, clients: usize) -> Self {
        Self { traffic: Traffic { clients, ..self.traffic }, ..self }
    }

    pub(super) const fn pipeline(self, depth: usize) -> Self {
        Self { traffic: Traffic { depth, ..self.traffic }, ..self }
    }

    /// Accepts replies of null, 0 or no elements, which otherwise show that the load has found nothing to work on.
    pub(super) const fn may_be_empty(self) -> Self {
        Self { traffic: Traffic { empty_replies: EmptyReplies::Accepted, ..self.traffic }, ..self }
    }

    pub(super) const fn keys_per_request(&self) -> usize {
        self.width * self.traffic.depth
    }

    pub(super) fn name(&self) -> String {
        let interface = match self.traffic.action {
            Action::Redis(_) | Action::Connect(_) | Action::Publish { .. } => "",
            Action::Http(_) => "HTTP",
            Action::Native(..) => "Rust",
            Action::Cli(_) => "CLI",
        };
        let name = format!("{interface} {} {}", self.traffic.action.commands().join(" "), self.note);
        match self.traffic.depth {
            1 => name.trim().to_owned(),
            depth => format!("{} in a pipeline of {depth}", name.trim()),
        }
    }

    /// Returns `true` if the name contains `words` as whole words, in any case.
    pub(super) fn has_in_name(&self, words: &str) -> bool {
        format!(" {} ", self.name()).to_lowercase().contains(&format!(" {} ", words.trim().to_lowercase()))
    }
}
