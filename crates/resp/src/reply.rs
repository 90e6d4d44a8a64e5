//! Redis replies and their encoding in RESP2 and RESP3.
//!
//! RESP2 has fewer types, so RESP3-only types are encoded there as arrays and bulk strings.

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;

/// The RESP version that a client has selected with `HELLO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    #[default]
    Resp2 = 2,
    Resp3 = 3,
}

/// A reply to a Redis command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    SimpleString(&'static str),
    /// An error, consisting of an uppercase code and a message. Line breaks are encoded as spaces.
    Error(String),
    Integer(i64),
    /// A simple string that is not known at compile time. Line breaks are encoded as spaces.
    Status(String),
    /// A floating-point number, already formatted. RESP2 encodes it as a bulk string.
    Double(String),
    /// A boolean. RESP2 encodes it as the integer 0 or 1.
    Boolean(bool),
    BulkString(Bytes),
    /// Human-readable text that may span several lines.
    VerbatimString(String),
    Null,
    Array(Vec<Self>),
    /// The header of an array. The given number of replies must follow as its elements.
    ArrayHeader(usize),
    Map(Vec<(Self, Self)>),
    /// An array of two-element arrays. RESP2 encodes it as one flat array.
    Pairs(Vec<(Self, Self)>),
    Set(Vec<Self>),
    Push(Vec<Self>),
    /// A complete reply that is already encoded in the client's protocol version.
    Encoded(Bytes),
    /// The null of a command that otherwise replies with an array. It differs from [`Self::Null`] only in RESP2.
    NullArray,
}

impl Reply {
    /// The simple string reply `+OK`.
    pub const OK: Self = Self::SimpleString("OK");

    /// Creates a bulk string reply.
    pub fn bulk(bytes: impl Into<Bytes>) -> Self {
        Self::BulkString(bytes.into())
    }

    /// Creates a floating-point reply, formatted as in Redis 7.2.
    #[must_use]
    pub fn double(number: f64) -> Self {
        Self::Double(crate::double::to_text(number))
    }

    /// Returns the reply's size in memory in bytes, which is also an upper bound on its encoded length.
    #[must_use]
    pub fn size(&self) -> usize {
        let own = match self {
            Self::Integer(_) | Self::Null | Self::NullArray | Self::ArrayHeader(_) => 0,
            Self::SimpleString(text) => text.len(),
            Self::Error(text) | Self::VerbatimString(text) => text.len(),
            Self::Status(text) | Self::Double(text) => text.len(),
            Self::Boolean(_) => 0,
            Self::BulkString(bytes) | Self::Encoded(bytes) => bytes.len(),
            Self::Array(items) | Self::Set(items) | Self::Push(items) => items.iter().map(Self::size).sum(),
            Self::Map(pairs) | Self::Pairs(pairs) => {
                pairs.iter().map(|(name, value)| name.size() + value.size()).sum()
            }
        };
        own + size_of::<Self>().max(32)
    }

    /// Appends the reply's encoding in the given protocol version to `out`.
    pub fn encode(&self, version: Version, out: &mut Vec<u8>) {
        let mut list = |kind, items: &[Self]| {
            number(kind, items.len(), out);
            for item in items {
                item.encode(version, out);
            }
        };
        match (self, version) {
            (Self::Set(items), Version::Resp3) => list(b'~', items),
            (Self::Push(items), Version::Resp3) => list(b'>', items),
            (Self::Array(items) | Self::Set(items) | Self::Push(items), _) => list(b'*', items),
            (Self::SimpleString(text), _) => line(b'+', text, out),
            (Self::Error(text), _) => line(b'-', text, out),
            (Self::Integer(integer), _) => number(b':', *integer, out),
            (Self::Status(text), _) => line(b'+', text, out),
            (Self::Double(text), Version::Resp2) => bulk(b'$', b"", text.as_bytes(), out),
            (Self::Double(text), Version::Resp3) => line(b',', text, out),
            (Self::Boolean(truth), Version::Resp2) => number(b':', u8::from(*truth), out),
            (Self::Boolean(truth), Version::Resp3) => line(b'#', if *truth { "t" } else { "f" }, out),
            (Self::BulkString(bytes), _) => bulk(b'$', b"", bytes, out),
            (Self::VerbatimString(text), Version::Resp2) => bulk(b'$', b"", text.as_bytes(), out),
            (Self::VerbatimString(text), Version::Resp3) => bulk(b'=', b"txt:", text.as_bytes(), out),
            (Self::Null, Version::Resp2) => number(b'$', -1, out),
            (Self::NullArray, Version::Resp2) => number(b'*', -1, out),
            (Self::Null | Self::NullArray, Version::Resp3) => line(b'_', "", out),
            (Self::Encoded(bytes), _) => out.extend_from_slice(bytes),
            (Self::ArrayHeader(count), _) => number(b'*', *count, out),
            (Self::Pairs(pairs), Version::Resp3) => {
                number(b'*', pairs.len(), out);
                for (first, second) in pairs {
                    number(b'*', 2, out);
                    first.encode(version, out);
                    second.encode(version, out);
                }
            }
            (Self::Map(pairs) | Self::Pairs(pairs), _) => {
                let (kind, each) = if version == Version::Resp2 { (b'*', 2) } else { (b'%', 1) };
                number(kind, each * pairs.len(), out);
                for item in pairs.iter().flat_map(|(name, value)| [name, value]) {
                    item.encode(version, out);
                }
            }
        }
    }
}

impl From<Option<Bytes>> for Reply {
    fn from(bytes: Option<Bytes>) -> Self {
        bytes.map_or(Self::Null, Self::BulkString)
    }
}

impl From<usize> for Reply {
    fn from(count: usize) -> Self {
        Self::Integer(count as i64)
    }
}

impl From<bool> for Reply {
    fn from(truth: bool) -> Self {
        Self::Integer(truth.into())
    }
}

fn line(kind: u8, text: &str, out: &mut Vec<u8>) {
    out.push(kind);
    out.extend(text.bytes().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }));
    out.extend_from_slice(b"\r\n");
}

fn number(kind: u8, number: impl itoa::Integer, out: &mut Vec<u8>) {
    line(kind, itoa::Buffer::new().format(number), out);
}

fn bulk(kind: u8, format: &[u8], bytes: &[u8], out: &mut Vec<u8>) {
    number(kind, format.len() + bytes.len(), out);
    for part in &[format, bytes, b"\r\n"] {
        out.extend_from_slice(part);
    }
}
