//! The commands that read and write a key of each type, and the limits that Gramme places on it.

use gramme_object::limits::{MAX_EXPIRY_MS, MAX_NAME_BYTES};
use redis::{Pipeline, Value};

use crate::connection::{integer, strings, time_ms};

/// The memory that a node needs for each argument of a command in addition to its content, in bytes.
const ARGUMENT_OVERHEAD_BYTES: usize = 64;
/// An upper bound on a node's memory for the transaction that replaces a key, without the elements, in bytes.
const TRANSACTION_OVERHEAD_BYTES: usize = 8 << 10;

/// A data type that both Redis and Gramme have. A counter is a string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    String,
    Hash,
    Set,
    SortedSet,
}

impl Kind {
    /// Parses the reply to `TYPE`.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        match name {
            "string" => Some(Self::String),
            "hash" => Some(Self::Hash),
            "set" => Some(Self::Set),
            "zset" => Some(Self::SortedSet),
            _ => None,
        }
    }

    /// Returns the command that counts the bytes of a string or the elements of a collection.
    pub(crate) const fn length_command(self) -> &'static str {
        match self {
            Self::String => "STRLEN",
            Self::Hash => "HLEN",
            Self::Set => "SCARD",
            Self::SortedSet => "ZCARD",
        }
    }

    /// Returns the size in Gramme of a value with this length, without the names and values of its elements.
    pub(crate) const fn min_bytes(self, length: usize) -> usize {
        length.saturating_mul(match self {
            Self::String => 1,
            Self::Hash => 16,
            Self::Set => 15,
            Self::SortedSet => 24,
        })
    }

    /// Appends a transaction that reads the value and the expiry time of a key.
    pub(crate) fn read(self, name: &[u8], has_absolute_expiry: bool, pipeline: &mut Pipeline) {
        pipeline.cmd("MULTI");
        match self {
            Self::String => pipeline.cmd("GET").arg(name),
            Self::Hash => pipeline.cmd("HGETALL").arg(name),
            Self::Set => pipeline.cmd("SMEMBERS").arg(name),
            Self::SortedSet => pipeline.cmd("ZRANGE").arg(name).arg(0).arg(-1).arg("WITHSCORES"),
        };
        if has_absolute_expiry {
            pipeline.cmd("PEXPIRETIME").arg(name);
        } else {
            pipeline.cmd("PTTL").arg(name).cmd("TIME");
        }
        pipeline.cmd("EXEC");
    }
}

/// The size limits of a Gramme cluster, in bytes.
#[derive(Clone, Copy)]
pub(crate) struct SizeLimits {
    /// The limit for a string, and for each field, value or member of a collection.
    pub(crate) value_bytes: usize,
    pub(crate) collection_bytes: usize,
    /// The limit for the memory of one transaction.
    pub(crate) request_bytes: usize,
}

impl SizeLimits {
    /// Returns the reason that Gramme cannot store a key that needs at least `bytes`, if there is one.
    pub(crate) fn obstacle(self, kind: Kind, bytes: usize) -> Option<String> {
        let (name, limit) = match kind {
            Kind::String => ("max_value_bytes", self.value_bytes),
            Kind::Hash | Kind::Set | Kind::SortedSet => ("the limit for a collection", self.collection_bytes),
        };
        (bytes > limit).then(|| format!("it needs at least {bytes} bytes, but {name} is {limit}"))
    }
}

/// The contents of a key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Contents {
    pub(crate) kind: Kind,
    /// The string, the members of a set, or each field or member followed by its value or score. Empty if the key
    /// does not exist.
    pub(crate) items: Vec<Vec<u8>>,
    /// The expiry as Unix time in milliseconds, on the destination's clock.
    pub(crate) expires_at_ms: Option<i64>,
}

impl Contents {
    /// Parses the reply to the `EXEC` of [`Kind::read`]. Returns `None` if it is malformed.
    pub(crate) fn parse(kind: Kind, reply: Value, clock_offset_ms: i64) -> Option<Self> {
        let Value::Array(replies) = reply else { return None };
        let mut replies = replies.into_iter();
        let mut items = strings(replies.next()?)?;
        let expiry = integer(&replies.next()?)?;
        let origin = replies.next().map_or(Some(0), |time| time_ms(&time))?;
        // Redis 6 can expire a key between two commands of a transaction.
        if expiry == -2 {
            items.clear();
        }
        let expires_at_ms =
            (expiry >= 0).then(|| expiry.saturating_add(origin).saturating_add(clock_offset_ms).max(1));
        Some(Self { kind, items, expires_at_ms })
    }

    /// Returns the reason that Gramme cannot store these contents, if there is one.
    pub(crate) fn obstacle(&self, limits: SizeLimits) -> Option<String> {
        let count = self.items.len();
        let all = self.items.iter().map(Vec::len);
        let bytes = match self.kind {
            Kind::String => all.sum(),
            Kind::Hash => all.sum::<usize>() + self.kind.min_bytes(count / 2),
            Kind::Set => all.sum::<usize>() + self.kind.min_bytes(count),
            Kind::SortedSet => all.step_by(2).sum::<usize>() + self.kind.min_bytes(count / 2),
        };
        let longest = self.items.iter().map(Vec::len).max().unwrap_or(0);
        if let Some(reason) =
            limits.obstacle(self.kind, bytes).or_else(|| limits.obstacle(Kind::String, longest))
        {
            return Some(reason);
        }
        let arguments: usize = self.items.iter().map(|item| item.len() + ARGUMENT_OVERHEAD_BYTES).sum();
        let memory = arguments + TRANSACTION_OVERHEAD_BYTES;
        let limit = limits.request_bytes;
        if memory > limit {
            return Some(format!(
                "writing it needs {memory} bytes of memory, but a node allows {limit} for one command"
            ));
        }
        let is_too_late = self.expires_at_ms.is_some_and(|at| at.unsigned_abs() > MAX_EXPIRY_MS);
        is_too_late.then(|| "it expires after the year 9999".to_owned())
    }

    /// Appends the commands that atomically replace the key `name`. Gramme runs them as one put.
    pub(crate) fn write(&self, name: &[u8], has_absolute_expiry: bool, pipeline: &mut Pipeline) {
        if self.kind == Kind::String && (has_absolute_expiry || self.expires_at_ms.is_none()) {
            pipeline.cmd("SET").arg(name).arg(&self.items);
            if let Some(at) = self.expires_at_ms {
                pipeline.arg("PXAT").arg(at);
            }
            return;
        }
        pipeline.cmd("MULTI").cmd("DEL").arg(name);
        match self.kind {
            Kind::String => pipeline.cmd("SET").arg(name).arg(&self.items),
            Kind::Hash => pipeline.cmd("HSET").arg(name).arg(&self.items),
            Kind::Set => pipeline.cmd("SADD").arg(name).arg(&self.items),
            // `ZADD` takes each score before its member.
            Kind::SortedSet => {
                pipeline.cmd("ZADD").arg(name).arg(self.items.iter().rev().collect::<Vec<_>>())
            }
        };
        if let Some(at) = self.expires_at_ms {
            pipeline.cmd("PEXPIREAT").arg(name).arg(at);
        }
        pipeline.cmd("EXEC");
    }
}

/// Returns the reason that Gramme cannot store a key with this name in this database, if there is one.
pub(crate) fn name_obstacle(database: u32, name: &[u8]) -> Option<String> {
    if database as usize >= gramme_api::REDIS_DATABASES.len() {
        return Some("Gramme has only the databases 0 to 15".to_owned());
    }
    (!(1..=MAX_NAME_BYTES).contains(&name.len()))
        .then(|| format!("its name has {} bytes, but must have 1 to {MAX_NAME_BYTES}", name.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bulk(text: &str) -> Value {
        Value::BulkString(text.into())
    }

    fn expiry(replies: &[Value], clock_offset_ms: i64) -> Option<i64> {
        let reply = Value::Array([&[bulk("v")][..], replies].concat());
        Contents::parse(Kind::String, reply, clock_offset_ms).expect("a valid reply").expires_at_ms
    }

    #[test]
    fn expiry_is_absolute_on_clock_of_destination() {
        let time = Value::Array(vec![bulk("100"), bulk("2000")]);
        assert_eq!(expiry(&[Value::Int(5_000)], -300), Some(4_700));
        assert_eq!(expiry(&[Value::Int(5_000), time.clone()], 1), Some(105_003));
        assert_eq!(expiry(&[Value::Int(-1), time], 300), None);
    }

    #[test]
    fn key_that_expires_while_it_is_read_is_missing() {
        let contents = Contents::parse(Kind::String, Value::Array(vec![bulk("v"), Value::Int(-2)]), 0);
        assert!(contents.expect("a valid reply").items.is_empty());
    }

    #[test]
    fn size_includes_overhead_of_elements() {
        let hash =
            Contents { kind: Kind::Hash, items: vec![b"f".to_vec(), b"v".to_vec()], expires_at_ms: None };
        let fits = |value_bytes, collection_bytes| {
            hash.obstacle(SizeLimits { value_bytes, collection_bytes, request_bytes: usize::MAX }).is_none()
        };
        assert!(fits(1, 18) && !fits(1, 17) && !fits(0, 18));
    }

    #[test]
    fn collection_is_replaced_in_one_transaction() {
        let items = vec![b"member".to_vec(), b"1.5".to_vec()];
        let mut pipeline = Pipeline::new();
        Contents { kind: Kind::SortedSet, items, expires_at_ms: Some(9) }.write(b"k", true, &mut pipeline);
        let sent = String::from_utf8(pipeline.get_packed_pipeline()).expect("text");
        let words: Vec<_> = sent.lines().filter(|line| !line.starts_with(['*', '$'])).collect();
        assert_eq!(words.join(" "), "MULTI DEL k ZADD k 1.5 member PEXPIREAT k 9 EXEC");
    }
}
