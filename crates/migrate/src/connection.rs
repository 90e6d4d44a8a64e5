//! A connection that sends pipelines and reconnects, and the rules for retries.
//!
//! All commands of a migration can be repeated, so a write with an unknown outcome is simply sent again.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use gramme_base::Backoff;
use gramme_transport::rustls;
use redis::{Pipeline, RedisError, RedisResult, ServerError, Value, cmd};

use crate::server::Server;
use crate::socket::Socket;
use crate::state::State;

/// The time for which transient errors are retried without any progress.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_BACKOFF: Backoff<Duration> = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// The error codes after which a retry can succeed. `WRONGTYPE` means that a key has just changed its type.
const TRANSIENT_CODES: [&str; 6] = ["TRYAGAIN", "UNAVAILABLE", "LOADING", "BUSY", "MASTERDOWN", "WRONGTYPE"];

/// The reason that a step of a migration failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// A retry can succeed.
    Transient(String),
    /// The migration must stop.
    Fatal(anyhow::Error),
}

/// A connection to a server that is opened on demand, and reopened at the next node after a failure.
pub(crate) struct Connection<'a> {
    pub(crate) server: &'a Server,
    /// The index of the node to use, modulo the number of nodes.
    node: usize,
    /// The open connection and its selected database.
    open: Option<(Socket, u32)>,
}

impl<'a> Connection<'a> {
    pub(crate) const fn new(server: &'a Server, node: usize) -> Self {
        Self { server, node, open: None }
    }

    /// Sends a pipeline to a database, and returns one reply for each command. A reply can be an error.
    pub(crate) fn send(&mut self, database: u32, pipeline: &Pipeline) -> Result<Vec<Value>, Failure> {
        if pipeline.is_empty() {
            return Ok(Vec::new());
        }
        let server = self.server;
        let failure = |error: RedisError| match is_transient(&error) {
            true => Failure::Transient(format!("{}: {error}", server.name)),
            false => Failure::Fatal(anyhow!("{}: {error}", server.name)),
        };
        // After an error, the connection may have unread replies. It is therefore put back only on success.
        let (mut connection, selected) = match self.open.take() {
            Some(open) => open,
            None => {
                self.node += 1;
                let mut connection =
                    server.clients[self.node % server.clients.len()].open().map_err(failure)?;
                let info: String = connection.query(cmd("INFO").arg("server")).map_err(failure)?;
                server.check_same_process(&State::new(info)).map_err(Failure::Fatal)?;
                (connection, 0)
            }
        };
        if selected != database {
            connection.query::<()>(cmd("SELECT").arg(database)).map_err(failure)?;
        }
        connection.send(&pipeline.get_packed_pipeline()).map_err(failure)?;
        let replies: RedisResult<Vec<Value>> = (0..pipeline.len()).map(|_| connection.receive()).collect();
        let replies = replies.map_err(failure)?;
        self.open = Some((connection, database));
        Ok(replies)
    }

    /// Converts an error reply to a failure. After a transient one, the next pipeline goes to another node.
    pub(crate) fn fail(&mut self, error: &ServerError) -> Failure {
        let message = format!("{}: {}", self.server.name, describe(error));
        if !TRANSIENT_CODES.contains(&error.code()) {
            return Failure::Fatal(anyhow!(message));
        }
        self.open = None;
        Failure::Transient(message)
    }

    /// Returns the failure for a reply that is an error or has the wrong type.
    pub(crate) fn unexpected(&mut self, reply: &Value) -> Failure {
        match reply {
            Value::ServerError(error) => self.fail(error),
            _ => Failure::Fatal(anyhow!("{} sent a reply of an unexpected type", self.server.name)),
        }
    }
}

/// Returns `true` if a retry can succeed after `error`.
fn is_transient(error: &RedisError) -> bool {
    match error.code() {
        Some(code) => TRANSIENT_CODES.contains(&code),
        None => !matches!(tls_error(error), Some(rustls::Error::InvalidCertificate(_))),
    }
}

/// Returns the TLS error that has caused `error`. rustls wraps it in an I/O error, and the `redis` crate that in an `Arc`.
fn tls_error(error: &RedisError) -> Option<&rustls::Error> {
    let cause = error.source()?.downcast_ref::<Arc<dyn Error + Send + Sync>>()?;
    cause.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref()
}

/// The retries of a step that has failed.
#[derive(Default)]
pub(crate) struct Retries {
    /// The time of the first failure, and the next delay.
    state: Option<(Instant, Backoff<Duration>)>,
}

impl Retries {
    /// Waits before a retry. Returns an error if the failure is fatal or has lasted too long.
    pub(crate) fn wait(&mut self, failure: Failure) -> anyhow::Result<()> {
        let (since, backoff) = self.state.get_or_insert_with(|| (Instant::now(), RETRY_BACKOFF));
        match failure {
            Failure::Fatal(error) => Err(error),
            Failure::Transient(message) if since.elapsed() > RETRY_TIMEOUT => {
                Err(anyhow!("{message} (retried for {} seconds)", RETRY_TIMEOUT.as_secs()))
            }
            Failure::Transient(_) => {
                std::thread::sleep(backoff.advance());
                Ok(())
            }
        }
    }
}

/// Returns the first error among `replies`, including the replies inside that of `EXEC`.
pub(crate) fn first_error(replies: &[Value]) -> Option<&ServerError> {
    replies.iter().find_map(|reply| match reply {
        Value::ServerError(error) => Some(error),
        Value::Array(inner) => first_error(inner),
        _ => None,
    })
}

pub(crate) fn describe(error: &ServerError) -> String {
    format!("{} {}", error.code(), error.details().unwrap_or_default())
}

/// Returns the number in an integer reply or a string reply.
pub(crate) fn integer(reply: &Value) -> Option<i64> {
    match reply {
        Value::Int(number) => Some(*number),
        Value::BulkString(text) => std::str::from_utf8(text).ok()?.parse().ok(),
        _ => None,
    }
}

/// Converts the reply to `TIME` to Unix time in milliseconds.
pub(crate) fn time_ms(reply: &Value) -> Option<i64> {
    let Value::Array(parts) = reply else { return None };
    integer(parts.first()?)?.checked_mul(1_000)?.checked_add(integer(parts.get(1)?)? / 1_000)
}

/// Returns the strings of a string reply or an array reply. A null reply has none.
pub(crate) fn strings(reply: Value) -> Option<Vec<Vec<u8>>> {
    let string = |reply| if let Value::BulkString(bytes) = reply { Some(bytes) } else { None };
    match reply {
        Value::Nil => Some(Vec::new()),
        Value::Array(items) => items.into_iter().map(string).collect(),
        other => string(other).map(|bytes| vec![bytes]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_certificate_is_not_retried() {
        let rejected = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        assert!(!is_transient(&io::Error::new(io::ErrorKind::InvalidData, rejected).into()));
        assert!(is_transient(&io::Error::from(io::ErrorKind::ConnectionReset).into()));
    }
}
