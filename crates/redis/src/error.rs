//! Failures, in the words on which Redis clients act.
//!
//! Clients repeat a command by themselves after `TRYAGAIN`. So that word is only for commands that have changed nothing. A write
//! that may be stored fails with `UNAVAILABLE`, which no client knows: an increment would otherwise count twice.

use std::fmt::Display;

use gramme_config::config::AUDIT_TARGET;
use gramme_object::CommandError;
use gramme_quorum::{PutError, ReplicaError, RetryClass};
use gramme_resp::Reply;
use gramme_runtime::access::AuthError;
use gramme_runtime::requests::RequestError;

use crate::session::Session;

const TRY_AGAIN_CODE: &str = "TRYAGAIN";
const UNAVAILABLE_CODE: &str = "UNAVAILABLE";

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

pub(crate) fn not_an_integer() -> Reply {
    error("value is not an integer or out of range")
}

pub(crate) fn wrong_type() -> Reply {
    coded("WRONGTYPE", "Operation against a key holding the wrong kind of value")
}

pub(crate) fn try_again(text: impl Display) -> Reply {
    coded(TRY_AGAIN_CODE, text)
}

pub(crate) fn out_of_memory() -> Reply {
    try_again("too much of the node's memory for requests and replies is taken: ask for less at once")
}

pub(crate) fn reply_out_of_memory() -> Reply {
    coded(UNAVAILABLE_CODE, "the write is done, but the node has no memory for its reply")
}

/// Keeps a client from repeating a pipeline of which another command may be stored.
pub(crate) fn forbid_retry(reply: &mut Reply) {
    if let Reply::Error(text) = reply
        && let Some(reason) = text.strip_prefix(TRY_AGAIN_CODE)
    {
        *text = format!("{UNAVAILABLE_CODE}{reason}; other writes that came with it may be stored");
    }
}

/// A client's bytes within an error.
pub(crate) fn escape_truncated(bytes: &[u8]) -> impl Display {
    bytes[..bytes.len().min(128)].escape_ascii()
}

pub(crate) fn from_command_error(command_error: CommandError) -> Reply {
    match command_error {
        CommandError::WrongType => wrong_type(),
        CommandError::NotAnInteger => not_an_integer(),
        CommandError::Overflow => error("increment or decrement would overflow"),
    }
}

/// Whether a failed request may have changed something.
pub(crate) fn may_be_stored(request_error: &RequestError) -> bool {
    match request_error {
        RequestError::Put(error) => error.retry_class() == RetryClass::Indeterminate,
        other => matches!(other, RequestError::ShuttingDown { is_write: true }),
    }
}

pub(crate) fn from_request_error(request_error: &RequestError) -> Reply {
    let code = |retry_class| match retry_class {
        RetryClass::Overloaded | RetryClass::Retryable => TRY_AGAIN_CODE,
        RetryClass::Indeterminate => UNAVAILABLE_CODE,
        RetryClass::InvalidRequest => "ERR",
    };
    match request_error {
        RequestError::Put(full @ PutError::DiskFull) => coded("OOM", full),
        RequestError::Put(full @ PutError::NoCoordinator(all))
            if all.failed.iter().all(|(_, reason)| *reason == ReplicaError::DiskFull) =>
        {
            coded("OOM", full)
        }
        RequestError::Put(error) => coded(code(error.retry_class()), error),
        RequestError::Get(error) => coded(code(error.retry_class()), error),
        RequestError::ShuttingDown { is_write: true } => {
            coded(UNAVAILABLE_CODE, "the node is shutting down; the write may be stored")
        }
        RequestError::ShuttingDown { is_write: false } => try_again("the node is shutting down"),
        RequestError::Precondition(_) | RequestError::UnknownPartition | RequestError::MalformedRow(_) => {
            error(format_args!("{request_error:?}"))
        }
    }
}

/// The reply to a command that is not allowed. Wrong secrets and missing rights go into the audit log.
pub(crate) fn from_auth_error(session: &mut Session, command: &str, auth_error: &AuthError) -> Reply {
    // Many clients try a command before they log in.
    if !matches!(auth_error, AuthError::NoSecret | AuthError::UsersUnknown)
        && !std::mem::replace(&mut session.has_auth_failure, true)
    {
        tracing::warn!(target: AUDIT_TARGET, peer = %session.peer.ip(), command, "audit: refused: {auth_error}");
    }
    match (auth_error, command) {
        (AuthError::UsersUnknown, _) => try_again(auth_error),
        (AuthError::NoUsers | AuthError::FirstUser, _) => coded("DENIED", auth_error),
        (AuthError::WrongSecret, "auth") => {
            coded("WRONGPASS", "invalid username-password pair or user is disabled.")
        }
        (AuthError::NoSecret | AuthError::WrongSecret, "hello") => coded(
            "NOAUTH",
            "HELLO must be called with the client already authenticated, otherwise the HELLO AUTH <user> <pass> option can be \
             used to authenticate the client and select the RESP protocol version at the same time",
        ),
        (AuthError::NoSecret | AuthError::WrongSecret, _) => coded("NOAUTH", "Authentication required."),
        (AuthError::Role { .. }, _) => coded(
            "NOPERM",
            format_args!("this user has no permissions to run the '{command}' command: {auth_error}"),
        ),
    }
}
