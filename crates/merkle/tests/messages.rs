//! Tests of serialized requests and responses, including malformed ones.
#![cfg(feature = "serde")]

use gramme_merkle::{DiffError, DiffRequest, DiffResponse, Tree, TreeDiff};
use serde_json::{from_str, to_string};

const ROOT_REQUEST: &str = r#"{"bits":4,"level":0,"prefixes":[0]}"#;

fn parse_request(level: u8, prefixes: &[u32]) -> serde_json::Result<DiffRequest> {
    from_str(&format!(r#"{{"bits":4,"level":{level},"prefixes":{prefixes:?}}}"#))
}

fn root_response(sums: usize) -> String {
    format!(r#"{{"request":{ROOT_REQUEST},"sums":{:?}}}"#, vec![[0_u8; 24]; sums]).replace(' ', "")
}

/// Peers may run different releases, so the format must not change.
#[test]
fn format_is_stable() {
    let tree = Tree::new(4);
    let diff = TreeDiff::new(&tree);
    let request = diff.next_request().expect("first request");
    assert_eq!(to_string(request).expect("serialize"), ROOT_REQUEST);
    assert_eq!(to_string(&tree.respond(request).expect("respond")).expect("serialize"), root_response(1));
    let error = Tree::new(5).respond(request).expect_err("different depths");
    assert_eq!(to_string(&error).expect("serialize"), r#"{"DepthMismatch":{"requester":4,"responder":5}}"#);
}

#[test]
fn largest_messages_round_trip() {
    let ours = Tree::new(9);
    let mut theirs = Tree::new(9);
    for key in 0..8_000_u32 {
        theirs.add(&key.to_le_bytes(), b"1");
    }
    let mut diff = TreeDiff::new(&ours);
    let mut leaves = 0;
    let mut largest = 0;
    while let Some(request) = diff.next_request() {
        let request: DiffRequest = from_str(&to_string(request).expect("serialize")).expect("deserialize");
        largest = request.subtree_count().max(largest);
        let result: Result<DiffResponse, DiffError> =
            from_str(&to_string(&theirs.respond(&request)).expect("serialize")).expect("deserialize");
        leaves += diff.handle_response(&ours, &result.expect("valid request")).expect("valid response").len();
    }
    assert_eq!((leaves, largest), (512, 256));
}

#[test]
fn malformed_request_is_rejected() {
    let cases: [(u8, &[u32]); 7] =
        [(5, &[0]), (255, &[0]), (4, &[16]), (4, &[u32::MAX]), (0, &[0, 0]), (4, &[99, 1]), (4, &[])];
    for (level, prefixes) in cases {
        let request = parse_request(level, prefixes).expect("deserialize");
        assert_eq!(Tree::new(4).respond(&request), Err(DiffError::Malformed), "{request:?}");
    }
}

#[test]
fn response_with_wrong_number_of_sums_is_rejected_and_changes_nothing() {
    let tree = Tree::new(4);
    let mut diff = TreeDiff::new(&tree);
    for (sums, expected) in [(0, Err(DiffError::Malformed)), (2, Err(DiffError::Malformed)), (1, Ok(0))] {
        let response: DiffResponse = from_str(&root_response(sums)).expect("deserialize");
        assert_eq!(diff.handle_response(&tree, &response).map(|leaves| leaves.len()), expected);
    }
    assert_eq!(diff.next_request(), None);
}

#[test]
fn oversized_message_is_not_deserialized() {
    let request = parse_request(4, &[0; 257]).expect_err("too many subtrees");
    let response = from_str::<DiffResponse>(&root_response(257)).expect_err("too many sums");
    for error in [request, response] {
        assert!(error.to_string().contains("at most 256 items"), "{error}");
    }
}
