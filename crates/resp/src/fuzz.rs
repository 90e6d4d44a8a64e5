//! What the fuzzer `fuzz/targets/resp.rs` calls. Not part of the crate's API.

use alloc::vec::Vec;

use crate::{Limits, Parser, Pattern, ProtocolError, Reply, Request, Version};

const LIMITS: Limits = Limits { argument: 40, request: 600, is_stranger: false };

/// Any bytes give the same requests in whatever pieces they arrive, and a command reads back as it is written.
pub fn requests(input: &[u8]) {
    let whole = read(input, usize::MAX, LIMITS);
    assert!([1, 3].iter().all(|piece| read(input, *piece, LIMITS) == whole));
    for request in whole {
        let Ok(Request::Command(arguments)) = &request else { continue };
        let (reply, mut out) =
            (Reply::Array(arguments.iter().cloned().map(Reply::Bulk).collect()), Vec::new());
        reply.encode(Version::Two, &mut out);
        assert!(out.len() <= reply.size());
        let _ = Pattern::new(arguments[0].clone()).map(|pattern| pattern.matches(input));
        assert_eq!(read(&out, usize::MAX, Limits { request: usize::MAX, ..LIMITS }), [request]);
    }
}

fn read(input: &[u8], piece: usize, limits: Limits) -> Vec<Result<Request, ProtocolError>> {
    let (mut parser, mut all) = (Parser::default(), Vec::new());
    for mut piece in input.chunks(piece) {
        while let Some(request) = parser.parse(&mut piece, limits).transpose() {
            all.push(request);
            if all.last().is_some_and(Result::is_err) {
                return all;
            }
        }
        assert!(piece.is_empty() && parser.memory() <= limits.request.saturating_add(2 * input.len()));
    }
    all
}

#[cfg(test)]
mod tests {
    proptest::proptest! {
        #[test]
        fn pieces_make_no_difference(input in r#"(\*[0-3]\r\n(\$1\r\n[a*]\r\n|\$0\r\n\r\n|\$[2-9]\r\na{2,4}\r\n){0,3}|[a "'\\x4\[*]{0,9}\r?\n){0,6}"#) {
            super::requests(input.as_bytes());
        }
    }
}
