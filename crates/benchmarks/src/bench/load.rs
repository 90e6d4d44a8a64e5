//! A load generator for the Redis protocol that serves many connections with one thread.
//!
//! It shares the machine with the servers, and is usually built without optimization. It therefore sends encoded requests,
//! only finds the end of each reply, and sleeps in `poll` between events.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use gramme_testkit::WAIT_TIMEOUT;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// The time for which an open loop sleeps if no reply arrives. A shorter one would cost too much CPU time.
const MIN_SLEEP: Duration = Duration::from_millis(1);

/// The replies that contain nothing: 0, null and an array without elements.
const EMPTY_REPLIES: [&[u8]; 4] = [b":0\r\n", b"$-1\r\n", b"*-1\r\n", b"*0\r\n"];

/// The treatment of [`EMPTY_REPLIES`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EmptyReplies {
    Accepted,
    /// An empty reply is an error, because the command has found nothing to read or remove.
    Rejected,
}

/// One or more encoded commands that are sent together.
pub(super) struct Request {
    pub(super) encoded: String,
    pub(super) replies: usize,
    pub(super) empty_replies: EmptyReplies,
}

impl Request {
    /// Encodes one command.
    pub(super) fn new(words: &[&str]) -> Self {
        let mut request = Self { encoded: String::new(), replies: 0, empty_replies: EmptyReplies::Accepted };
        request.push(words);
        request
    }

    /// Appends a command.
    pub(super) fn push(&mut self, words: &[impl AsRef<str>]) {
        let _ = write!(self.encoded, "*{}\r\n", words.len());
        for word in words {
            let word: &str = word.as_ref();
            let _ = write!(self.encoded, "${}\r\n{word}\r\n", word.len());
        }
        self.replies += 1;
    }
}

/// The outcome of a request.
pub(super) struct Completion {
    pub(super) started_at: Instant,
    pub(super) latency: Duration,
    /// The first error among the replies.
    pub(super) error: Option<String>,
}

/// A connection with a request in flight.
struct Busy {
    stream: TcpStream,
    input: Vec<u8>,
    replies: usize,
    empty_replies: EmptyReplies,
    started_at: Instant,
}

impl Busy {
    /// Returns the outcome of the request, or `None` if a reply is incomplete.
    fn completion(&self) -> Option<Completion> {
        let mut rest = &self.input[..];
        let mut error = None;
        for _ in 0..self.replies {
            let (reply, later) = rest.split_at(reply_length(rest)?);
            error = error.or_else(|| self.error_in(reply));
            rest = later;
        }
        Some(Completion { started_at: self.started_at, latency: self.started_at.elapsed(), error })
    }

    fn error_in(&self, reply: &[u8]) -> Option<String> {
        let text = |reply: &[u8]| String::from_utf8_lossy(reply).trim_end().to_owned();
        if self.empty_replies == EmptyReplies::Rejected && EMPTY_REPLIES.contains(&reply) {
            return Some(format!("the reply {} is empty", text(reply)));
        }
        first_error(reply).map(text)
    }
}

/// Returns the first error in a complete reply. The reply to `EXEC` contains the errors of its commands.
fn first_error(reply: &[u8]) -> Option<&[u8]> {
    if !reply.starts_with(b"*") {
        return reply.starts_with(b"-").then_some(reply);
    }
    let mut rest = &reply[reply.iter().position(|byte| *byte == b'\n')? + 1..];
    loop {
        let (element, later) = rest.split_at(reply_length(rest)?);
        if let Some(error) = first_error(element) {
            return Some(error);
        }
        rest = later;
    }
}

/// Returns the length of the first RESP2 reply in `input`, or `None` if it is incomplete.
fn reply_length(input: &[u8]) -> Option<usize> {
    let line = input.iter().position(|byte| *byte == b'\n')? + 1;
    let count = input.get(1..line).and_then(|digits| std::str::from_utf8(digits).ok());
    match (input[0], count.and_then(|digits| digits.trim_end().parse::<usize>().ok())) {
        (b'$', Some(bytes)) => Some(line + bytes + 2).filter(|length| *length <= input.len()),
        (b'*', Some(count)) => (0..count).try_fold(line, |at, _| Some(at + reply_length(&input[at..])?)),
        _ => Some(line),
    }
}

/// Connections that each have at most one request in flight, and are used in turn.
pub(super) struct Connections {
    idle: VecDeque<TcpStream>,
    busy: Vec<Busy>,
    buffer: Vec<u8>,
}

impl Connections {
    /// Opens `count` connections, divided evenly among `addresses`, and waits until all are accepted.
    pub(super) fn open(addresses: &[&str], count: usize) -> anyhow::Result<Self> {
        let mut idle = VecDeque::new();
        for address in addresses.iter().cycle().take(count) {
            let mut stream = TcpStream::connect(*address)?;
            let mut pong = [0; 7];
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
            stream.set_write_timeout(Some(WAIT_TIMEOUT))?;
            stream.write_all(b"*1\r\n$4\r\nPING\r\n")?;
            stream.read_exact(&mut pong)?;
            ensure!(pong == *b"+PONG\r\n", "{address} rejected a connection");
            idle.push_back(stream);
        }
        Ok(Self { idle, busy: Vec::new(), buffer: vec![0; 16 << 10] })
    }

    pub(super) fn has_idle(&self) -> bool {
        !self.idle.is_empty()
    }

    /// Sends a request whose latency counts from `started_at`. Fails if no connection is idle.
    pub(super) fn send(&mut self, request: &Request, started_at: Instant) -> anyhow::Result<()> {
        let Some(mut stream) = self.idle.pop_front() else { bail!("no connection is idle") };
        stream.write_all(request.encoded.as_bytes())?;
        let Request { replies, empty_replies, .. } = *request;
        self.busy.push(Busy { stream, input: Vec::new(), replies, empty_replies, started_at });
        Ok(())
    }

    /// Waits up to `timeout` for input, and returns the requests that it completes.
    pub(super) fn receive(&mut self, timeout: Duration) -> anyhow::Result<Vec<Completion>> {
        let mut polled: Vec<PollFd<'_>> =
            self.busy.iter().map(|busy| PollFd::new(&busy.stream, PollFlags::IN)).collect();
        if poll(&mut polled, Some(&Timespec::try_from(timeout)?))? == 0 {
            let is_stuck = self.busy.iter().any(|busy| busy.started_at.elapsed() > WAIT_TIMEOUT);
            ensure!(!is_stuck, "a request got no reply within {WAIT_TIMEOUT:?}");
        }
        // In descending order, a removal does not move a connection that is still to be read.
        let ready: Vec<usize> =
            (0..polled.len()).rev().filter(|at| !polled[*at].revents().is_empty()).collect();
        let mut completions = Vec::new();
        for at in ready {
            let busy = &mut self.busy[at];
            let bytes = busy.stream.read(&mut self.buffer)?;
            ensure!(bytes > 0, "the server closed a connection");
            busy.input.extend_from_slice(&self.buffer[..bytes]);
            if let Some(completion) = busy.completion() {
                completions.push(completion);
                self.idle.push_back(self.busy.swap_remove(at).stream);
            }
        }
        Ok(completions)
    }

    /// Sends a request whenever a connection is idle, and returns the latencies. Fails if a reply is an error.
    ///
    /// `next` returns the request with the given number, or `None` if there are no more.
    pub(super) fn run_closed_loop(
        &mut self,
        next: impl Fn(usize) -> Option<Request>,
    ) -> anyhow::Result<Vec<Duration>> {
        let mut sent = 0;
        let mut latencies = Vec::new();
        loop {
            while self.has_idle() {
                let Some(request) = next(sent) else { break };
                self.send(&request, Instant::now())?;
                sent += 1;
            }
            if self.busy.is_empty() {
                return Ok(latencies);
            }
            for completion in self.receive(WAIT_TIMEOUT)? {
                if let Some(error) = completion.error {
                    bail!("a request failed: {error}");
                }
                latencies.push(completion.latency);
            }
        }
    }

    /// Sends `rate` requests per second, each when it is due or as soon as a connection is idle.
    ///
    /// `next` returns the request with the given number, or `None` if there are no more.
    pub(super) fn run_open_loop(
        &mut self,
        rate: u32,
        started_at: Instant,
        next: impl Fn(u32) -> Option<Request>,
    ) -> anyhow::Result<Vec<Completion>> {
        let due_at = |number: u32| started_at + Duration::from_secs(1) / rate * number;
        let mut sent = 0;
        let mut completions = Vec::new();
        loop {
            while self.has_idle() && due_at(sent) <= Instant::now() {
                match next(sent) {
                    Some(request) => self.send(&request, due_at(sent))?,
                    None if self.busy.is_empty() => return Ok(completions),
                    None => break,
                }
                sent += 1;
            }
            let timeout = if self.has_idle() { MIN_SLEEP } else { Duration::from_secs(1) };
            completions.extend(self.receive(timeout)?);
        }
    }
}

/// Returns the median, 99th and 99.9th percentile and the maximum of one or more latencies, in milliseconds.
pub(super) fn quantiles<'a>(completions: impl Iterator<Item = &'a Completion>) -> [f64; 4] {
    let mut micros: Vec<u64> = completions.map(|done| done.latency.as_micros() as u64).collect();
    let last = micros.len() - 1;
    [500, 990, 999, 1_000]
        .map(|per_mille: usize| *micros.select_nth_unstable(last * per_mille / 1_000).1 as f64 / 1e3)
}

/// Returns `length` random lowercase letters, which a storage engine cannot compress much.
pub(super) fn random_letters(length: usize) -> String {
    (0..length).map(|_| char::from(rand::random_range(b'a'..=b'z'))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_inside_arrays_are_found() {
        assert_eq!(first_error(b"*2\r\n:1\r\n*1\r\n-ERR no\r\n"), Some(&b"-ERR no\r\n"[..]));
        assert_eq!(first_error(b"*2\r\n:-1\r\n$4\r\n-ERR\r\n"), None);
        assert_eq!(first_error(b"*-1\r\n"), None);
    }

    #[test]
    fn a_reply_ends_at_its_last_byte() {
        for reply in ["+OK\r\n", ":12\r\n", "$-1\r\n", "$2\r\n\r\n\r\n", "*0\r\n", "*2\r\n$1\r\na\r\n:1\r\n"]
        {
            assert_eq!(reply_length(format!("{reply}+OK\r\n").as_bytes()), Some(reply.len()));
            assert!((0..reply.len()).all(|end| reply_length(&reply.as_bytes()[..end]).is_none()), "{reply}");
        }
    }
}
