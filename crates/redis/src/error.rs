//! Maps errors to Redis error replies, with the prefixes that Redis clients act on.
//!
//! Clients automatically retry a command after `TRYAGAIN`, so that prefix is used only for commands that
//! changed nothing. A write that may be stored fails with `UNAVAILABLE`, which no client retries. Otherwise,
//! an increment could be applied twice.
//!
//! phpredis returns `false` instead of throwing for `ERR` and a few other prefixes. An application does not
//! expect that from a command that Redis would accept, so such commands fail with prefixes of their own.

use std::fmt::Display;

use gramme_base::ClusterVersion;
use gramme_config::config::AUDIT_TARGET;
use gramme_object::MutationError;
use gramme_quorum::{PutError, ReplicaError, RetryClass};
use gramme_redis_data::error::TOO_LARGE_CODE;
pub(crate) use gramme_redis_data::error::{
    Outcome, arity, coded, error, escape_truncated, not_an_integer, syntax,
};
use gramme_resp::Reply;
use gramme_runtime::access::AuthError;
use gramme_runtime::metrics::Rejection;
use gramme_runtime::requests::RequestError;

use crate::server::Server;
use crate::session::Session;

const TRY_AGAIN_CODE: &str = "TRYAGAIN";
const UNAVAILABLE_CODE: &str = "UNAVAILABLE";

pub(crate) fn try_again(text: impl Display) -> Reply {
    coded(TRY_AGAIN_CODE, text)
}

pub(crate) fn out_of_memory() -> Reply {
    try_again("the node's memory for requests and replies is in use; try again later")
}

/// Counts a request of `client` that exceeds a size limit, and returns its permanent error.
pub(crate) fn too_large(server: &Server, client: &dyn Display, text: impl Display) -> Reply {
    server.handle.shared.rejections.record(Rejection::TooLarge, client);
    coded(TOO_LARGE_CODE, text)
}

/// Counts a request of `client` that needs more memory than one command may use, and returns its permanent error.
pub(crate) fn exceeds_memory_limit(server: &Server, client: &dyn Display) -> Reply {
    let limit = server.handle.shared.memory.max_request_bytes();
    let text = format!(
        "a command, transaction or pipeline and its replies must fit in {limit} bytes, a limit that follows \
         from the node's memory and max_value_bytes (docs/limits.md); split it into smaller ones"
    );
    too_large(server, client, text)
}

pub(crate) fn reply_out_of_memory() -> Reply {
    coded(UNAVAILABLE_CODE, "the write was applied, but the node has no memory for its reply")
}

pub(crate) fn needs_upgrade(required: ClusterVersion) -> Reply {
    from_request_error(&RequestError::Put(PutError::NeedsUpgrade(required)))
}

pub(crate) fn strict_write_withheld() -> Reply {
    coded(
        UNAVAILABLE_CODE,
        "this write to a strict key was not started, because an earlier write of the same command or transaction has \
         an unknown outcome; check that write, and then send this one again",
    )
}

/// Returns the error of a command or transaction that has stored some of its keys, or may have, and then `failed`.
pub(crate) fn partly_applied(failed: &RequestError) -> Reply {
    let cause = match failed {
        RequestError::Put(error) => error.code(),
        _ => "shutting-down",
    };
    coded(
        UNAVAILABLE_CODE,
        format_args!(
            "a key could not be stored ({cause}), but others may be; data that was to move may be in both keys"
        ),
    )
}

pub(crate) fn abandoned() -> Reply {
    coded(
        UNAVAILABLE_CODE,
        "the command was stopped because the client closed its side of the connection; a flush may have deleted some keys",
    )
}

/// Changes a `TRYAGAIN` error to `UNAVAILABLE`, so that the client does not retry a pipeline in which another
/// write may be stored.
pub(crate) fn forbid_retry(reply: &mut Reply) {
    if let Reply::Error(text) = reply
        && let Some(reason) = text.strip_prefix(TRY_AGAIN_CODE)
    {
        *text = format!("{UNAVAILABLE_CODE}{reason}; other writes in the same pipeline may be stored");
    }
}

/// Returns `true` if a failed request may still have been applied.
pub(crate) fn may_be_stored(request_error: &RequestError) -> bool {
    match request_error {
        RequestError::Put(error) => error.retry_class() == RetryClass::Indeterminate,
        other => matches!(other, RequestError::ShuttingDown { is_write: true }),
    }
}

/// Returns `true` if a put changed nothing because every node that could coordinate it lacked disk space.
pub(crate) fn is_disk_full(error: &PutError) -> bool {
    match error {
        PutError::NoCoordinator(all) => {
            all.failed.iter().all(|(_, reason)| *reason == ReplicaError::DiskFull)
        }
        other => matches!(other, PutError::DiskFull),
    }
}

pub(crate) fn from_request_error(request_error: &RequestError) -> Reply {
    let code = |retry_class| match retry_class {
        RetryClass::Overloaded | RetryClass::Retryable => TRY_AGAIN_CODE,
        RetryClass::Indeterminate => UNAVAILABLE_CODE,
        RetryClass::InvalidRequest => "REJECTED",
    };
    match request_error {
        RequestError::Put(full) if is_disk_full(full) => coded("OOM", full),
        RequestError::Put(
            large
            @ PutError::Rejected(MutationError::TooLarge { .. } | MutationError::RepliesTooLarge { .. }),
        ) => coded(TOO_LARGE_CODE, large),
        // Only `EXEC` after `WATCH` has a precondition.
        RequestError::Put(PutError::Rejected(MutationError::PreconditionFailed(_))) => Reply::NullArray,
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

/// Converts an authentication or authorization error to a reply.
///
/// Invalid secrets and missing permissions are recorded in the audit log.
pub(crate) fn from_auth_error(session: &mut Session, command: &str, auth_error: &AuthError) -> Reply {
    // Many clients try a command before they log in.
    if !matches!(auth_error, AuthError::NoSecret | AuthError::UsersUnknown)
        && !std::mem::replace(&mut session.has_auth_failure, true)
    {
        tracing::warn!(target: AUDIT_TARGET, peer = %session.peer.ip(), command, "audit: denied: {auth_error}");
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
