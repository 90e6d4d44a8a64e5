//! Failures, in the words on which Redis clients act.
//!
//! Clients repeat a command by themselves after `TRYAGAIN`. So that word is only for commands that have changed nothing. A write
//! that may be stored fails with `UNAVAILABLE`, which no client knows: an increment would otherwise count twice.

use std::fmt::Display;

use gramme_config::config::AUDIT;
use gramme_object::CommandError;
use gramme_quorum::{Blame, Failure, PutError};
use gramme_resp::Reply;
use gramme_runtime::access::Denied;
use gramme_runtime::requests::Failed;

use crate::session::Session;

const AGAIN: &str = "TRYAGAIN";
const UNSURE: &str = "UNAVAILABLE";

/// A reply, or the error that takes its place.
pub(crate) type Outcome<T = Reply> = Result<T, Reply>;

pub(crate) fn coded(code: &str, text: impl Display) -> Reply {
    Reply::Error(format!("{code} {text}"))
}

pub(crate) fn error(text: impl Display) -> Reply {
    coded("ERR", text)
}

pub(crate) fn syntax() -> Reply {
    error("syntax error")
}

pub(crate) fn arity(name: impl Display) -> Reply {
    error(format_args!("wrong number of arguments for '{name}' command"))
}

pub(crate) fn no_integer() -> Reply {
    error("value is not an integer or out of range")
}

pub(crate) fn wrong_type() -> Reply {
    coded("WRONGTYPE", "Operation against a key holding the wrong kind of value")
}

pub(crate) fn again(text: impl Display) -> Reply {
    coded(AGAIN, text)
}

pub(crate) fn no_room() -> Reply {
    again("too much of the node's memory for requests and replies is taken: ask for less at once")
}

pub(crate) fn done_without_room() -> Reply {
    coded(UNSURE, "the write is done, but the node has no memory for its reply")
}

/// Keeps a client from repeating a pipeline of which another command may be stored.
pub(crate) fn forbid_retry(reply: &mut Reply) {
    if let Reply::Error(text) = reply
        && let Some(why) = text.strip_prefix(AGAIN)
    {
        *text = format!("{UNSURE}{why}; other writes that came with it may be stored");
    }
}

/// A client's bytes within an error.
pub(crate) fn shown(bytes: &[u8]) -> impl Display {
    bytes[..bytes.len().min(128)].escape_ascii()
}

pub(crate) fn of_command(refused: CommandError) -> Reply {
    match refused {
        CommandError::WrongType => wrong_type(),
        CommandError::NotAnInteger => no_integer(),
        CommandError::Overflow => error("increment or decrement would overflow"),
    }
}

/// Whether a failed request may have changed something.
pub(crate) fn may_be_stored(failed: &Failed) -> bool {
    match failed {
        Failed::Put(error) => error.blame() == Blame::Unsure,
        other => matches!(other, Failed::GoingDown { is_write: true }),
    }
}

pub(crate) fn of_request(failed: &Failed) -> Reply {
    let code = |blame| match blame {
        Blame::Busy | Blame::Unable => AGAIN,
        Blame::Unsure => UNSURE,
        Blame::Request => "ERR",
    };
    match failed {
        Failed::Put(full @ PutError::WriteStopped) => coded("OOM", full),
        Failed::Put(full @ PutError::NoCoordinator(all))
            if all.failed.iter().all(|(_, why)| *why == Failure::WriteStopped) =>
        {
            coded("OOM", full)
        }
        Failed::Put(error) => coded(code(error.blame()), error),
        Failed::Get(error) => coded(code(error.blame()), error),
        Failed::GoingDown { is_write: true } => {
            coded(UNSURE, "the node is shutting down; the write may be stored")
        }
        Failed::GoingDown { is_write: false } => again("the node is shutting down"),
        Failed::Condition(_) | Failed::Partition | Failed::Row(_) => error(format_args!("{failed:?}")),
    }
}

/// The reply to a command that is not allowed. Wrong secrets and missing rights go into the audit log.
pub(crate) fn of_denied(session: &mut Session, command: &str, denied: &Denied) -> Reply {
    // Many clients try a command before they log in.
    if !matches!(denied, Denied::NoSecret | Denied::Unknown)
        && !std::mem::replace(&mut session.was_refused, true)
    {
        tracing::warn!(target: AUDIT, peer = %session.peer.ip(), command, "audit: refused: {denied}");
    }
    match (denied, command) {
        (Denied::Unknown, _) => again(denied),
        (Denied::NoUsers | Denied::FirstUser, _) => coded("DENIED", denied),
        (Denied::WrongSecret, "auth") => {
            coded("WRONGPASS", "invalid username-password pair or user is disabled.")
        }
        (Denied::NoSecret | Denied::WrongSecret, "hello") => coded(
            "NOAUTH",
            "HELLO must be called with the client already authenticated, otherwise the HELLO AUTH <user> <pass> option can be \
             used to authenticate the client and select the RESP protocol version at the same time",
        ),
        (Denied::NoSecret | Denied::WrongSecret, _) => coded("NOAUTH", "Authentication required."),
        (Denied::Role { .. }, _) => coded(
            "NOPERM",
            format_args!("this user has no permissions to run the '{command}' command: {denied}"),
        ),
    }
}
