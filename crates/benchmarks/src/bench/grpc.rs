//! A blocking client for the `Txn` method of etcd's gRPC API.
//!
//! A gRPC library would add an asynchronous runtime and a code generator to every build of xtask. One small
//! request at a time needs little of HTTP/2 (RFC 9113): it never exhausts a flow control window, and a call has
//! succeeded if its response has a message, so headers need no decoding.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use gramme_testkit::WAIT_TIMEOUT;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// The headers of the first request in HPACK, which adds all but the method and the scheme to the server's table.
const FIRST_HEADERS: &[u8] =
    b"\x83\x86\x44\x14/etcdserverpb.KV/Txn\x41\x04etcd\x5f\x10application/grpc\x40\x02te\x08trailers";
/// The same headers as indexes into that table.
const LATER_HEADERS: &[u8] = b"\x83\x86\xc1\xc0\xbf\xbe";

/// A connection to one member of an etcd cluster.
pub(super) struct EtcdClient {
    socket: BufReader<TcpStream>,
    next_stream: u32,
    /// The frames to send with the next request.
    unsent: Vec<u8>,
}

impl EtcdClient {
    pub(super) fn connect(address: &str) -> anyhow::Result<Self> {
        Self::with_timeout(address, WAIT_TIMEOUT)
    }

    /// Opens a connection whose calls fail if the member sends nothing for `timeout`.
    pub(super) fn with_timeout(address: &str, timeout: Duration) -> anyhow::Result<Self> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(timeout))?;
        let unsent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        let mut client = Self { socket: BufReader::new(socket), next_stream: 1, unsent };
        client.queue(SETTINGS, 0, 0, &[]);
        client.queue(WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes());
        Ok(client)
    }

    /// Returns the value of a key, with a linearizable read.
    pub(super) fn get(&mut self, key: &str) -> anyhow::Result<Option<String>> {
        // TxnRequest.success, RequestOp.request_range, RangeRequest.key
        let response = self.call(&field(2, &field(1, &field(1, key.as_bytes()))))?;
        // TxnResponse.responses, ResponseOp.response_range, RangeResponse.kvs, KeyValue.value
        let value = [3, 1, 2, 5].into_iter().try_fold(response.as_slice(), find_field);
        Ok(value.map(|value| String::from_utf8_lossy(value).into_owned()))
    }

    /// Stores `new` if the key has the value `expected`, or is missing if that is `None`. Returns whether it did.
    pub(super) fn swap(&mut self, key: &str, expected: Option<&str>, new: &str) -> anyhow::Result<bool> {
        // Compare.target = VALUE with Compare.value, or the default target with Compare.version = 0
        let condition = expected
            .map_or_else(|| vec![4 << 3, 0], |old| [vec![2 << 3, 3], field(7, old.as_bytes())].concat());
        let compare = [field(3, key.as_bytes()), condition].concat();
        let put = [field(1, key.as_bytes()), field(2, new.as_bytes())].concat();
        // TxnRequest.compare, and TxnRequest.success with RequestOp.request_put
        let response = self.call(&[field(1, &compare), field(2, &field(2, &put))].concat())?;
        // TxnResponse.succeeded is omitted if it is false.
        Ok(find_field(&response, 2).is_some())
    }

    /// Sends a `TxnRequest`, and returns the `TxnResponse`.
    fn call(&mut self, request: &[u8]) -> anyhow::Result<Vec<u8>> {
        let stream = self.next_stream;
        self.next_stream += 2;
        self.queue(HEADERS, END_HEADERS, stream, if stream == 1 { FIRST_HEADERS } else { LATER_HEADERS });
        let mut message = vec![0];
        message.extend((request.len() as u32).to_be_bytes());
        message.extend(request);
        self.queue(DATA, END_STREAM, stream, &message);
        self.flush()?;
        let mut response = Vec::new();
        loop {
            let mut header = [0; 9];
            self.socket.read_exact(&mut header)?;
            let [high, middle, low, kind, flags, id @ ..] = header;
            let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
            self.socket.read_exact(&mut payload)?;
            let is_current = u32::from_be_bytes(id) == stream;
            match kind {
                DATA if is_current => response.append(&mut payload),
                HEADERS if is_current && flags & END_STREAM != 0 => break,
                RST_STREAM if is_current => bail!("etcd reset the stream"),
                GOAWAY => bail!("etcd closed the connection"),
                PING if flags & ACK == 0 => self.queue(PING, ACK, 0, &payload),
                SETTINGS if flags & ACK == 0 => {
                    self.queue(SETTINGS, ACK, 0, &[]);
                    // etcd waits for this before it hands a new connection to its gRPC server.
                    self.flush()?;
                }
                _ => {}
            }
        }
        ensure!(!response.is_empty(), "etcd returned an error");
        Ok(response.get(5..).context("the gRPC message is truncated")?.to_vec())
    }

    fn queue(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.unsent.extend(&(payload.len() as u32).to_be_bytes()[1..]);
        self.unsent.extend([kind, flags]);
        self.unsent.extend(stream.to_be_bytes());
        self.unsent.extend(payload);
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.socket.get_mut().write_all(&std::mem::take(&mut self.unsent))
    }
}

/// Encodes a length-delimited Protocol Buffers field whose number is below 16.
fn field(number: u8, content: &[u8]) -> Vec<u8> {
    let mut encoded = vec![(number << 3) | 2];
    let mut length = content.len();
    while length >= 0x80 {
        encoded.push(length as u8 | 0x80);
        length >>= 7;
    }
    encoded.push(length as u8);
    encoded.extend(content);
    encoded
}

/// Returns the content of the first field with the given number. The content of an integer field is empty.
fn find_field(mut message: &[u8], number: usize) -> Option<&[u8]> {
    loop {
        let tag = take_varint(&mut message)?;
        let value = take_varint(&mut message)?;
        let (content, rest) = message.split_at_checked(if tag & 7 == 2 { value } else { 0 })?;
        if tag >> 3 == number {
            return Some(content);
        }
        message = rest;
    }
}

fn take_varint(bytes: &mut &[u8]) -> Option<usize> {
    let (varint, rest) = bytes.split_at(bytes.iter().position(|byte| *byte < 0x80)? + 1);
    *bytes = rest;
    Some(varint.iter().rev().fold(0, |value, byte| (value << 7) | usize::from(byte & 0x7f)))
}
