//! A Redis connection that sends binary arguments and preserves the exact type of each reply.

use std::fmt;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use anyhow::{Context, ensure};

use crate::cluster::dev::WAIT_TIMEOUT;

/// A RESP reply with its type byte. The elements of a map alternate between keys and values.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Frame {
    /// A null, with the line that encodes it.
    Null(String),
    Scalar(u8, Vec<u8>),
    Aggregate(u8, Vec<Frame>),
}

impl Frame {
    pub(super) const fn is_error(&self) -> bool {
        matches!(self, Self::Scalar(b'-', _))
    }

    pub(super) fn integer(&self) -> Option<i64> {
        let Self::Scalar(b':', digits) = self else { return None };
        std::str::from_utf8(digits).ok()?.parse().ok()
    }

    /// Returns all bulk strings in the reply.
    pub(super) fn strings(&self) -> Vec<Vec<u8>> {
        match self {
            Self::Scalar(b'$', bytes) => vec![bytes.clone()],
            Self::Aggregate(_, elements) => elements.iter().flat_map(Self::strings).collect(),
            _ => Vec::new(),
        }
    }
}

impl fmt::Display for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null(line) => f.write_str(line),
            Self::Scalar(b'$', bytes) => write!(f, "\"{}\"", bytes.escape_ascii()),
            Self::Scalar(kind, bytes) => write!(f, "{}{}", char::from(*kind), bytes.escape_ascii()),
            Self::Aggregate(kind, elements) => {
                let elements: Vec<String> = elements.iter().map(ToString::to_string).collect();
                write!(f, "{}[{}]", char::from(*kind), elements.join(", "))
            }
        }
    }
}

pub(super) struct Connection(BufReader<TcpStream>);

impl Connection {
    /// Connects to a server, and selects the given version of the protocol.
    pub(super) fn open(address: &str, version: u8) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        let mut connection = Self(BufReader::new(stream));
        let reply = connection.call(&[b"HELLO".to_vec(), version.to_string().into_bytes()])?;
        ensure!(!reply.is_error(), "HELLO {version} failed: {reply}");
        Ok(connection)
    }

    pub(super) fn call(&mut self, words: &[Vec<u8>]) -> anyhow::Result<Frame> {
        let mut request = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            write!(request, "${}\r\n", word.len())?;
            request.extend_from_slice(word);
            request.extend_from_slice(b"\r\n");
        }
        self.0.get_mut().write_all(&request)?;
        self.read()
    }

    fn read(&mut self) -> anyhow::Result<Frame> {
        let mut line = Vec::new();
        self.0.read_until(b'\n', &mut line)?;
        let line = line.strip_suffix(b"\r\n").context("the server closed the connection")?;
        let (&kind, rest) = line.split_first().context("the reply is an empty line")?;
        let length = std::str::from_utf8(rest).ok().and_then(|digits| digits.parse::<usize>().ok());
        Ok(match (kind, length) {
            (b'_' | b'$' | b'*', None) => Frame::Null(line.escape_ascii().to_string()),
            (b'$' | b'=', Some(length)) => {
                let mut bytes = vec![0; length + 2];
                self.0.read_exact(&mut bytes)?;
                bytes.truncate(length);
                Frame::Scalar(kind, bytes)
            }
            (b'*' | b'~' | b'%', Some(length)) => {
                let count = if kind == b'%' { 2 * length } else { length };
                Frame::Aggregate(kind, (0..count).map(|_| self.read()).collect::<anyhow::Result<_>>()?)
            }
            _ => Frame::Scalar(kind, rest.to_vec()),
        })
    }
}
