//! Tests for malformed and oversized requests, inline commands and glob patterns.

use gramme_resp::{Limits, Parser, Pattern, Reply, Request, Version};

const LIMITS: Limits = Limits { max_argument_bytes: 8, max_request_bytes: 200, is_unauthenticated: false };

fn read(input: &str, limits: Limits) -> Result<Vec<Request>, String> {
    let mut parser = Parser::default();
    let mut input = input.as_bytes();
    let all = std::iter::from_fn(|| parser.parse(&mut input, limits).transpose());
    all.collect::<Result<_, _>>().map_err(|error| error.to_string())
}

fn command(words: &[&'static str]) -> Request {
    Request::Command(words.iter().map(|word| (*word).into()).collect())
}

#[test]
fn malformed_requests_return_redis_errors() {
    let long = "1".repeat(70_000);
    for (input, error) in [
        ("*x\r\n", "invalid multibulk length"),
        ("*2147483648\r\n", "invalid multibulk length"),
        ("*1\r\n$-1\r\n", "invalid bulk length"),
        ("*1\r\n$134217729\r\n", "invalid bulk length"),
        ("*1\r\n$1\r\nab\r\n", "invalid bulk length"),
        ("*1\r\nx\r\n", "expected '$', got 'x'"),
        (&format!("*{long}"), "too big mbulk count string"),
        (&format!("*1\r\n${long}"), "too big bulk count string"),
        (&long, "too big inline request"),
        ("get \"a\n", "unbalanced quotes in request"),
        ("get 'a'b\n", "unbalanced quotes in request"),
        ("*11\r\n", "unauthenticated multibulk length"),
        ("*1\r\n$16385\r\n", "unauthenticated bulk length"),
    ] {
        assert_eq!(read(input, Limits { is_unauthenticated: true, ..LIMITS }), Err(error.to_owned()));
    }
}

#[test]
fn inline_commands_are_split_and_empty_requests_skipped() {
    let typed = read("*0\r\n*-1\r\n\r\n set \"a\\x41\\n b\" 'it\\'s' \"\"\n", LIMITS);
    assert_eq!(typed, Ok(vec![command(&["set", "aA\n b", "it's", ""])]));
}

#[test]
fn request_after_oversized_request_is_parsed() {
    let input = format!("*2\r\n$9\r\nflush\r\nal\r\n$1\r\na\r\n*4\r\n{}ping\r\n", "$1\r\na\r\n".repeat(4));
    assert_eq!(
        read(&input, LIMITS),
        Ok(vec![Request::ArgumentTooLarge, Request::TooLarge, command(&["ping"])])
    );
}

#[test]
fn declared_lengths_allocate_no_memory() {
    let mut parser = Parser::default();
    let limits = Limits { max_argument_bytes: 1 << 30, max_request_bytes: 1 << 30, ..LIMITS };
    assert_eq!(parser.parse(&mut &b"*1000000\r\n$100000000\r\nabc"[..], limits), Ok(None));
    assert!(parser.memory() < 10);
}

#[test]
fn request_can_be_discarded_at_any_byte() {
    let input = b"*2\r\n$3\r\nget\r\n$1\r\na\r\n";
    for at in 4..input.len() {
        let mut parser = Parser::default();
        let (mut first, mut rest) = input.split_at(at);
        assert_eq!(parser.parse(&mut first, LIMITS), Ok(None));
        parser.discard();
        assert_eq!((parser.parse(&mut rest, LIMITS), rest.len()), (Ok(Some(Request::Discarded)), 0));
    }
}

#[test]
fn error_text_cannot_inject_second_reply() {
    let mut out = Vec::new();
    Reply::Error("ERR a\r\n+OK".to_owned()).encode(Version::Resp2, &mut out);
    assert_eq!(out, b"-ERR a  +OK\r\n");
}

#[test]
fn patterns_match_whole_names() {
    let many = "a".repeat(1_000);
    for (pattern, matched, other) in [
        ("a*", "a", "ba"),
        ("*ab", "aab", "aba"),
        ("a?c", "abc", "ac"),
        ("[^a-c]x", "dx", "bx"),
        ("[c-a\\]]", "]", "d"),
        ("\\*", "*", "a"),
        ("", "", "a"),
        ("*a*a*a*a*a*a*a*a*b", "aaaaaaaab", &many),
    ] {
        let pattern = Pattern::new(pattern.into()).expect("short");
        assert!(pattern.matches(matched.as_bytes()) && !pattern.matches(other.as_bytes()), "{pattern:?}");
    }
    assert!(Pattern::new(format!("*{many}").into()).is_err());
}
