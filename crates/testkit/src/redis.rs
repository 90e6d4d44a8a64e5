//! A minimal Redis client that returns raw RESP replies, with `|` in place of each CRLF.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Barrier;

use anyhow::ensure;

use crate::cluster::dev::WAIT_TIMEOUT;

pub(crate) struct RawClient(BufReader<TcpStream>);

impl RawClient {
    pub(crate) fn connect(address: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.set_write_timeout(Some(WAIT_TIMEOUT))?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Sends one command per line of `commands`, in a single write. `_SP_` stands for a space within an
    /// argument.
    pub(crate) fn send(&mut self, commands: &str) -> anyhow::Result<()> {
        let mut out = String::new();
        for command in commands.lines() {
            out += &format!("*{}\r\n", command.split(' ').count());
            let words = command.split(' ').map(|word| word.replace("_SP_", " "));
            words.for_each(|word| out += &format!("${}\r\n{word}\r\n", word.len()));
        }
        Ok(self.0.get_mut().write_all(out.as_bytes())?)
    }

    pub(crate) fn reply(&mut self) -> anyhow::Result<String> {
        let mut reply = String::new();
        if self.0.read_line(&mut reply)? == 0 {
            return Ok("<CLOSED>".to_owned());
        }
        match (reply.as_bytes()[0], reply[1..].trim().parse::<u64>()) {
            (b'$' | b'=', Ok(length)) => drop(self.0.by_ref().take(length + 2).read_to_string(&mut reply)?),
            (kind @ (b'*' | b'~' | b'>' | b'%'), Ok(count)) => {
                for _ in 0..count << u8::from(kind == b'%') {
                    reply += &self.reply()?;
                }
            }
            _ => {}
        }
        Ok(reply.replace("\r\n", "|"))
    }

    /// Sends commands, and returns all their replies.
    pub(crate) fn query(&mut self, commands: &str) -> anyhow::Result<String> {
        self.send(commands)?;
        commands.lines().map(|_| self.reply()).collect()
    }

    /// Sends commands and checks that their concatenated replies start with `expected`.
    pub(crate) fn expect(&mut self, commands: &str, expected: &str) -> anyhow::Result<()> {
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
pub(crate) fn concurrently<C: Send, T: Send>(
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
