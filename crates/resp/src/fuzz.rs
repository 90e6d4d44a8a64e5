//! The entry point of the fuzzer `fuzz/targets/resp.rs`. Not part of the crate's public API.

use alloc::vec::Vec;

use crate::{Limits, Parser, Pattern, ProtocolError, Reply, Request, Version};

const LIMITS: Limits = Limits { max_argument_bytes: 40, max_request_bytes: 600, is_unauthenticated: false };

/// Fuzzes the Redis protocol parser, asserting that results are independent of input chunking and that each
/// parsed command survives an encoding round trip.
pub fn requests(input: &[u8]) {
    let unchunked = read(input, usize::MAX, LIMITS);
    assert!([1, 3].iter().all(|chunk| read(input, *chunk, LIMITS) == unchunked));
    for request in unchunked {
        let Ok(Request::Command(arguments)) = &request else { continue };
        let reply = Reply::Array(arguments.iter().cloned().map(Reply::BulkString).collect());
        let mut out = Vec::new();
        reply.encode(Version::Resp2, &mut out);
        assert!(out.len() <= reply.size());
        let _ = Pattern::new(arguments[0].clone()).map(|pattern| pattern.matches(input));
        assert_eq!(read(&out, usize::MAX, Limits { max_request_bytes: usize::MAX, ..LIMITS }), [request]);
    }
}

fn read(input: &[u8], chunk: usize, limits: Limits) -> Vec<Result<Request, ProtocolError>> {
    let mut parser = Parser::default();
    let mut all = Vec::new();
    for mut chunk in input.chunks(chunk) {
        while let Some(request) = parser.parse(&mut chunk, limits).transpose() {
            all.push(request);
            if all.last().is_some_and(Result::is_err) {
                return all;
            }
        }
        assert!(
            chunk.is_empty() && parser.memory() <= limits.max_request_bytes.saturating_add(2 * input.len())
        );
    }
    all
}

#[cfg(test)]
mod tests {
    proptest::proptest! {
        #[test]
        fn parsing_is_independent_of_chunk_size(input in r#"(\*[0-3]\r\n(\$1\r\n[a*]\r\n|\$0\r\n\r\n|\$[2-9]\r\na{2,4}\r\n){0,3}|[a "'\\x4\[*]{0,9}\r?\n){0,6}"#) {
            super::requests(input.as_bytes());
        }
    }
}
