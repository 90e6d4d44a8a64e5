//! A minimal Redis client that returns RESP replies as a [`Frame`], or as text with `|` in place of each CRLF.

use std::fmt::{self, Write as _};
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::sync::Barrier;

use anyhow::{Context, ensure};

use crate::http::{HttpClient, JSON};
use crate::{Endpoint, Stream};

/// A RESP reply with its type byte. The elements of a map alternate between keys and values.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Frame {
    /// A null, with the line that encodes it.
    Null(String),
    Scalar(u8, Vec<u8>),
    Aggregate(u8, Vec<Frame>),
}

impl Frame {
    /// Returns `true` if the reply is an error.
    pub const fn is_error(&self) -> bool {
        matches!(self, Self::Scalar(b'-', _))
    }

    /// Returns the value of an integer reply.
    pub fn integer(&self) -> Option<i64> {
        let Self::Scalar(b':', digits) = self else { return None };
        std::str::from_utf8(digits).ok()?.parse().ok()
    }

    /// Returns all bulk strings in the reply.
    pub fn strings(&self) -> Vec<Vec<u8>> {
        match self {
            Self::Scalar(b'$', bytes) => vec![bytes.clone()],
            Self::Aggregate(_, elements) => elements.iter().flat_map(Self::strings).collect(),
            _ => Vec::new(),
        }
    }

    /// Appends the reply's encoding to `out`.
    fn encode(&self, out: &mut String) -> anyhow::Result<()> {
        match self {
            Self::Null(line) => write!(out, "{line}\r\n")?,
            Self::Scalar(kind @ (b'$' | b'='), bytes) => {
                write!(out, "{}{}\r\n{}\r\n", char::from(*kind), bytes.len(), str::from_utf8(bytes)?)?;
            }
            Self::Scalar(kind, bytes) => write!(out, "{}{}\r\n", char::from(*kind), str::from_utf8(bytes)?)?,
            Self::Aggregate(kind, elements) => {
                let length = if *kind == b'%' { elements.len() / 2 } else { elements.len() };
                write!(out, "{}{length}\r\n", char::from(*kind))?;
                elements.iter().try_for_each(|element| element.encode(out))?;
            }
        }
        Ok(())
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

/// A connection to a Redis port.
pub struct RawClient(BufReader<Stream>);

impl RawClient {
    /// Connects, and authenticates if the endpoint has a secret.
    pub fn connect(endpoint: impl Into<Endpoint>) -> anyhow::Result<Self> {
        let endpoint = endpoint.into();
        let mut client = Self(BufReader::new(endpoint.connect()?));
        if let Some(secret) = &endpoint.secret {
            client.expect(&format!("AUTH {secret}"), "+OK")?;
        }
        Ok(client)
    }

    /// Sends one command per line of `commands`, in a single write. `_SP_` stands for a space within an
    /// argument.
    pub fn send(&mut self, commands: &str) -> anyhow::Result<()> {
        let mut out = String::new();
        for command in commands.lines() {
            out += &format!("*{}\r\n", command.split(' ').count());
            let words = command.split(' ').map(|word| word.replace("_SP_", " "));
            for word in words {
                out += &format!("${}\r\n{word}\r\n", word.len());
            }
        }
        Ok(self.0.get_mut().write_all(out.as_bytes())?)
    }

    /// Reads the next reply.
    pub fn reply(&mut self) -> anyhow::Result<String> {
        if self.0.fill_buf()?.is_empty() {
            return Ok("<CLOSED>".to_owned());
        }
        let mut reply = String::new();
        self.read()?.encode(&mut reply)?;
        Ok(reply.replace("\r\n", "|"))
    }

    /// Waits until the node closes the connection. Fails if it sends a reply instead.
    pub fn wait_until_closed(mut self) -> anyhow::Result<()> {
        match self.0.fill_buf() {
            Ok(reply) => ensure!(reply.is_empty(), "the node has replied {}", reply.escape_ascii()),
            Err(error) => ensure!(
                !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
                "the connection is open"
            ),
        }
        Ok(())
    }

    /// Sends a command with binary arguments, and returns its reply.
    pub fn call(&mut self, words: &[Vec<u8>]) -> anyhow::Result<Frame> {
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
                ensure!(bytes.split_off(length) == b"\r\n", "a bulk string does not end with CRLF");
                Frame::Scalar(kind, bytes)
            }
            (b'*' | b'~' | b'>' | b'%', Some(length)) => {
                let count = if kind == b'%' { 2 * length } else { length };
                Frame::Aggregate(kind, (0..count).map(|_| self.read()).collect::<anyhow::Result<_>>()?)
            }
            _ => Frame::Scalar(kind, rest.to_vec()),
        })
    }

    /// Sends commands, and returns all their replies.
    pub fn query(&mut self, commands: &str) -> anyhow::Result<String> {
        self.send(commands)?;
        commands.lines().map(|_| self.reply()).collect()
    }

    /// Sends a command whose words are separated by spaces, and returns the bulk strings in its reply. Fails on an error.
    pub fn strings(&mut self, command: &str) -> anyhow::Result<Vec<String>> {
        self.send(command)?;
        let reply = self.read()?;
        ensure!(!reply.is_error(), "{command:.200}: {reply}");
        Ok(reply.strings().into_iter().map(String::from_utf8).collect::<Result<_, _>>()?)
    }

    /// Runs a complete iteration of a command such as `SSCAN key`, and returns the strings of all pages.
    pub fn scan(&mut self, command: &str, options: &str) -> anyhow::Result<Vec<String>> {
        let mut cursor = "0".to_owned();
        let mut found = Vec::new();
        loop {
            let mut page = self.strings(&format!("{command} {cursor} {options}"))?.into_iter();
            cursor = page.next().context("the reply has no cursor")?;
            found.extend(page);
            if cursor == "0" {
                return Ok(found);
            }
        }
    }

    /// Sends commands and checks that their concatenated replies start with `expected`.
    pub fn expect(&mut self, commands: &str, expected: &str) -> anyhow::Result<()> {
        let replies = self.query(commands)?;
        ensure!(
            replies.starts_with(expected),
            "{commands:.200}: got {replies:.400}, expected {expected:.200}"
        );
        Ok(())
    }
}

/// Calls `task` with each client on a separate thread, starting all at the same time. Returns the results in
/// order.
pub fn concurrently<C: Send, T: Send>(
    clients: impl IntoIterator<Item = C>,
    task: impl Fn(C) -> anyhow::Result<T> + Sync,
) -> anyhow::Result<Vec<T>> {
    let clients: Vec<C> = clients.into_iter().collect();
    let barrier = Barrier::new(clients.len());
    let run = &|client: C| {
        barrier.wait();
        task(client)
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = clients.into_iter().map(|client| scope.spawn(move || run(client))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

/// Makes the keys of database 0 that match any of the space-separated `patterns` strict.
pub fn set_strict_keys(node: &HttpClient, patterns: &str) -> anyhow::Result<()> {
    let body = serde_json::json!({ "props": { "strict_keys": patterns } }).to_string();
    node.send("PUT", "/types/redis/buckets/0/props", JSON, body.as_bytes())?.assert_status(204).map(drop)
}

/// Connects to a node and subscribes to `channel`.
pub fn subscribe(address: impl Into<Endpoint>, channel: &str) -> anyhow::Result<RawClient> {
    let mut client = RawClient::connect(address)?;
    client.expect(&format!("SUBSCRIBE {channel}"), "*3|$9|subscribe|")?;
    Ok(client)
}

/// Receives the next message, and returns its payload.
pub fn receive(subscriber: &mut RawClient) -> anyhow::Result<String> {
    let message = subscriber.reply()?;
    ensure!(message.contains("message|"), "expected a message, got {message}");
    message.rsplit('|').nth(1).map(str::to_owned).context("the message is empty")
}
