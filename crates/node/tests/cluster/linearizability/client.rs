//! Sends register operations over Redis or HTTP, and classifies the responses.

use std::io::ErrorKind;

use gramme_testkit::Endpoint;
use gramme_testkit::http::{HttpClient, HttpResponse};
use gramme_testkit::redis::RawClient;

use super::history::{Outcome, Request};

/// The script with which most Redis libraries release a lock.
const RELEASE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

/// A client of one node. Both interfaces address the same keys.
pub(super) enum Client {
    Redis {
        address: Endpoint,
        connection: Option<RawClient>,
    },
    Http {
        http: HttpClient,
        bucket_type: &'static str,
        /// The `ETag` of the last read. A swap must expect the value of that read.
        tag: String,
    },
}

impl Client {
    pub(super) fn redis(address: &Endpoint) -> Self {
        Self::Redis { address: address.to_owned(), connection: None }
    }

    pub(super) const fn http(http: HttpClient, bucket_type: &'static str) -> Self {
        Self::Http { http, bucket_type, tag: String::new() }
    }

    pub(super) const fn interface(&self) -> &'static str {
        match self {
            Self::Redis { .. } => "Redis",
            Self::Http { .. } => "HTTP",
        }
    }

    /// Sends a request once. A failed read is always `Rejected`, because it cannot change the key.
    pub(super) fn send(&mut self, key: &str, request: Request) -> Outcome {
        let outcome = match self {
            Self::Redis { address, connection } => send_redis(address, connection, key, request),
            Self::Http { http, bucket_type, tag } => send_http(
                http,
                &format!("/types/{bucket_type}/buckets/0/keys/{key}?timeout=1500"),
                tag,
                request,
            ),
        };
        if request == Request::Read && outcome == Outcome::Unknown { Outcome::Rejected } else { outcome }
    }
}

fn send_redis(
    address: &Endpoint,
    connection: &mut Option<RawClient>,
    key: &str,
    request: Request,
) -> Outcome {
    let Some(mut client) = connection.take().or_else(|| RawClient::connect(address).ok()) else {
        return Outcome::Rejected;
    };
    let command = match request {
        Request::Read => format!("GET {key}"),
        Request::Write(value) => format!("SET {key} {value}"),
        Request::Delete => format!("DEL {key}"),
        Request::Swap { expected: None, new: Some(new) } => format!("SET {key} {new} NX"),
        Request::Swap { expected: Some(old), new: Some(new) } => format!("SET {key} {new} IFEQ {old}"),
        Request::Swap { expected: Some(old), new: None } if rand::random() => format!("DELIFEQ {key} {old}"),
        Request::Swap { expected: Some(old), new: None } => {
            format!("EVAL {} 1 {key} {old}", RELEASE.replace(' ', "_SP_"))
        }
        Request::Swap { expected: None, new: None } => return Outcome::Rejected,
    };
    let Some(reply) = client.query(&command).ok().filter(|reply| reply.ends_with('|')) else {
        return Outcome::Unknown;
    };
    *connection = Some(client);
    match (request, reply.as_str()) {
        (Request::Read, "$-1|") | (Request::Delete, ":0|") => Outcome::Found(None),
        (Request::Read, bulk) if bulk.starts_with('$') => found(bulk.split('|').nth(1).unwrap_or_default()),
        (_, "+OK|" | ":1|") => Outcome::Applied,
        (_, "$-1|" | ":0|") => Outcome::Mismatch,
        (_, error) if error.starts_with("-TRYAGAIN") => Outcome::Rejected,
        _ => Outcome::Unknown,
    }
}

fn send_http(http: &HttpClient, path: &str, tag: &mut String, request: Request) -> Outcome {
    let (condition, new) = match request {
        Request::Read | Request::Delete => (None, None),
        Request::Write(value) => (None, Some(value)),
        Request::Swap { expected: None, new } => (Some(("if-none-match", "*")), new),
        Request::Swap { expected: Some(_), new } => (Some(("if-match", tag.as_str())), new),
    };
    let sent = match new {
        Some(value) => http.put(path, condition.as_slice(), value.to_string().as_bytes()),
        None if request == Request::Read => http.get(path),
        None => http.send("DELETE", path, condition.as_slice(), b""),
    };
    let response = match sent {
        Ok(response) => response,
        Err(error) => {
            return match error.downcast_ref::<ureq::Error>() {
                Some(ureq::Error::Io(io)) if io.kind() == ErrorKind::ConnectionRefused => Outcome::Rejected,
                _ => Outcome::Unknown,
            };
        }
    };
    match (request, response.status) {
        (Request::Read, 200) => {
            response.header("etag").unwrap_or_default().clone_into(tag);
            found(&String::from_utf8_lossy(&response.body))
        }
        (Request::Read | Request::Delete, 404) => Outcome::Found(None),
        (Request::Swap { .. }, 404 | 412) => Outcome::Mismatch,
        (_, 204) => Outcome::Applied,
        _ if changed_nothing(&response) => Outcome::Rejected,
        _ => Outcome::Unknown,
    }
}

/// Returns the outcome of a read. Text that is not a number becomes a value that no client has written.
fn found(text: &str) -> Outcome {
    Outcome::Found(Some(text.parse().unwrap_or(u64::MAX)))
}

/// Returns `true` if an error response promises that the request has no effect.
fn changed_nothing(response: &HttpResponse) -> bool {
    let body = response.json().unwrap_or_default();
    (400..500).contains(&response.status)
        || body["error"] == "no-coordinator"
        || body["detail"]["may_be_stored"] == false
}
