//! A minimal Redis client that returns raw RESP replies, with `|` in place of each CRLF.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use anyhow::ensure;

use crate::cluster::dev::WAIT_TIMEOUT;

pub(super) struct RawClient(BufReader<TcpStream>);

impl RawClient {
    pub(super) fn connect(address: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.set_write_timeout(Some(WAIT_TIMEOUT))?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Sends one command per line of `commands`, in a single write. `_SP_` stands for a space within an
    /// argument.
    pub(super) fn send(&mut self, commands: &str) -> anyhow::Result<()> {
        let mut out = String::new();
        for command in commands.lines() {
            out += &format!("*{}\r\n", command.split(' ').count());
            let words = command.split(' ').map(|word| word.replace("_SP_", " "));
            words.for_each(|word| out += &format!("${}\r\n{word}\r\n", word.len()));
        }
        Ok(self.0.get_mut().write_all(out.as_bytes())?)
    }

    pub(super) fn reply(&mut self) -> anyhow::Result<String> {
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
    pub(super) fn query(&mut self, commands: &str) -> anyhow::Result<String> {
        self.send(commands)?;
        commands.lines().map(|_| self.reply()).collect()
    }

    /// Sends commands and checks that their concatenated replies start with `expected`.
    pub(super) fn expect(&mut self, commands: &str, expected: &str) -> anyhow::Result<()> {
        let replies = self.query(commands)?;
        ensure!(
            replies.starts_with(expected),
            "{commands:.200}: got {replies:.400}, expected {expected:.200}"
        );
        Ok(())
    }
}
