//! Tests of object encoding, merging and conflict resolution.

use bytes::Bytes;
use gramme_base::Codec;
use gramme_object::{
    Content, ContentError, DecodeError, Key, KeyError, Object, Sibling, Timestamp, clock_bytes, limits,
};
use gramme_vclock::{Actor, Context, Dot};
use proptest::prelude::*;

fn sibling(millis: u64, body: &str) -> Sibling {
    let content = Content::new(&[(b"content-type", b"text/plain")], body.as_bytes())
        .expect("headers are within the limit");
    Sibling {
        timestamp: Timestamp::from_millis(millis),
        write_id: 7,
        expires_at_ms: None,
        content: Some(content),
        origin: Default::default(),
        strict: None,
    }
}

fn tombstone(millis: u64) -> Sibling {
    Sibling {
        timestamp: Timestamp::from_millis(millis),
        write_id: 8,
        expires_at_ms: None,
        content: None,
        origin: Default::default(),
        strict: None,
    }
}

fn two_siblings() -> Object {
    let mut object = Object::from_write(&Context::new(), Dot::new(Actor(1), 5), sibling(1, "old"));
    let read = object.context().clone();
    object.merge(&Object::from_write(&read, Dot::new(Actor(1), 6), sibling(20, "left")));
    object.merge(&Object::from_write(&read, Dot::new(Actor(2), 1), tombstone(10)));
    object
}

/// Pins the on-disk encoding. Any change requires a new format version.
#[test]
fn object_encoding_matches_golden_file() {
    let hex: String = two_siblings().encode().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("golden/object-1.hex").trim());
    let bytes: Vec<u8> =
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex")).collect();
    assert_eq!(Object::decode(&bytes.into()), Ok(two_siblings()));
}

/// Returns an object with one value that will expire and one that has expired and was purged.
fn expiring() -> Object {
    let expires = |sibling: Sibling, at| Sibling { expires_at_ms: Some(at), ..sibling };
    let mut object =
        Object::from_write(&Context::new(), Dot::new(Actor(1), 1), expires(sibling(1, "soon"), 5_000));
    object.merge(&Object::from_write(&Context::new(), Dot::new(Actor(2), 1), expires(tombstone(2), 4_000)));
    object
}

/// A purged value keeps its expiry time, because its Merkle digest must not change.
#[test]
fn expiring_object_encoding_matches_golden_file() {
    let hex: String = expiring().encode().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("golden/expiring-1.hex").trim());
    assert_eq!(Object::decode(&expiring().encode().into()), Ok(expiring()));
    let mut bytes = Vec::new();
    for number in [1_u64, 1, 5_000, 2, 1, 4_000] {
        bytes.extend(number.to_le_bytes());
    }
    assert_eq!(clock_bytes(&expiring())[..], bytes[..]);
    assert_eq!(clock_bytes(&expiring().purged_at(5_000))[..], bytes[..]);
}

#[test]
fn purged_value_stays_purged_in_either_merge_order() {
    let original = expiring();
    assert_eq!(original.next_expiry(), Some(5_000));
    assert_eq!(original.clone().purged_at(4_999), original);
    let purged = original.clone().purged_at(5_000);
    assert!(!purged.has_value() && purged.next_expiry().is_none());
    for (mut one, other) in [(original.clone(), &purged), (purged.clone(), &original)] {
        one.merge(other);
        assert_eq!(one, purged);
    }
}

/// Replicas converge even if the invariant that a dot identifies one value is violated.
#[test]
fn merge_is_commutative_with_different_values_for_one_dot() {
    let with_version = |expires_at_ms, body| {
        let sibling = Sibling { expires_at_ms, ..sibling(1, body) };
        Object::from_write(&Context::new(), Dot::new(Actor(1), 1), sibling)
    };
    let all = [
        with_version(None, "a"),
        with_version(None, "b"),
        with_version(Some(5), "a"),
        with_version(Some(6), "a"),
        with_version(Some(6), "a").purged_at(9),
    ];
    for (one, other) in all.iter().flat_map(|one| all.iter().map(move |other| (one, other))) {
        let mut left = one.clone();
        let mut right = other.clone();
        left.merge(other);
        right.merge(one);
        assert_eq!(left, right);
    }
}

#[test]
fn encode_allocates_exact_capacity() {
    for object in [Object::default(), two_siblings(), expiring()] {
        let encoded = object.encode();
        assert_eq!(encoded.capacity(), encoded.len());
    }
}

#[test]
fn sharing_moves_values_into_encoding() {
    let mut origin = Context::new();
    origin.insert(Dot::new(Actor(8), 3));
    let touch = Sibling { origin: Some(Box::new(origin)), expires_at_ms: Some(5), ..sibling(1, "touched") };
    let mut mixed = two_siblings();
    mixed.versions_mut().put(&Context::new(), Dot::new(Actor(0), 1), touch);
    for object in [Object::default(), two_siblings(), expiring(), mixed] {
        let encoded = Bytes::from(object.encode());
        let shared = object.sharing(&encoded);
        assert_eq!((&shared, &object.sharing(&encoded.slice(9..))), (&object, &object));
        for content in shared.siblings().iter().filter_map(|(_, sibling)| sibling.content.as_ref()) {
            assert!(encoded.as_ptr_range().contains(&content.as_bytes().as_ptr()));
        }
    }
}

/// Pins the input of Merkle digests. A change makes equal replicas on different releases appear to differ.
#[test]
fn clock_bytes_contain_only_live_dots() {
    let mut bytes = Vec::new();
    for number in [1_u64, 6, 2, 1] {
        bytes.extend(number.to_le_bytes());
    }
    assert_eq!(clock_bytes(&two_siblings())[..], bytes[..]);
    assert_eq!(clock_bytes(&Object::default())[..], []);
}

#[test]
fn oversized_headers_are_rejected_with_size() {
    let encoded = |length: usize| {
        let parts = [&[1, 0, 1, 0], &b"n"[..], &(length as u16).to_le_bytes(), &vec![b'v'; length]];
        Content::from_bytes(parts.concat().into())
    };
    let fitting = limits::MAX_HEADER_BYTES - 5;
    assert!(encoded(fitting).is_ok());
    assert_eq!(encoded(fitting + 1), Err(ContentError::HeadersTooLarge(limits::MAX_HEADER_BYTES + 1)));
}

#[test]
fn object_without_siblings_round_trips() {
    let mut object = two_siblings();
    object.versions_mut().retain(|_, _| false);
    assert!(!object.has_value() && !object.context().is_empty());
    assert_eq!(Object::decode(&object.encode().into()), Ok(object));
}

#[test]
fn lww_resolution_keeps_full_context() {
    let object = two_siblings();
    let read = object.resolve_lww(1 << 40);
    assert_eq!(read.siblings().len(), 1);
    assert_eq!(read.siblings()[0].1.content.as_ref().map(Content::body), Some(Bytes::from("left")));
    assert_eq!(read.context(), object.context());
}

/// A timestamp beyond the maximum skew wins only if there is no other version.
///
/// The local clock stops advancing to remote timestamps at half that skew.
#[test]
fn timestamp_beyond_max_skew_loses_lww() {
    let now = 1_000_000;
    let max_skew = Timestamp::MAX_SKEW_MS;
    let bounds = |millis| {
        (Timestamp::from_millis(millis).is_ahead(now), Timestamp::from_millis(millis).exceeds_max_skew(now))
    };
    assert_eq!(bounds(now + max_skew / 2), (false, false));
    assert_eq!(bounds(now + max_skew / 2 + 1), (true, false));
    assert_eq!(bounds(now + max_skew), (true, false));
    assert_eq!(bounds(now + max_skew + 1), (true, true));
    let written = |actor, millis, body| {
        Object::from_write(&Context::new(), Dot::new(Actor(actor), 1), sibling(millis, body))
    };
    let mut object = written(1, now + max_skew + 1, "runaway");
    let visible_body =
        |object: &Object| object.resolve_lww(now).siblings()[0].1.content.as_ref().map(Content::body);
    assert_eq!(visible_body(&object), Some(Bytes::from("runaway")));
    object.merge(&written(2, now, "believed"));
    assert_eq!(visible_body(&object), Some(Bytes::from("believed")));
}

#[test]
fn decode_detects_bit_flips_and_truncation() {
    let original = two_siblings().encode();
    for at in 0..original.len() {
        let mut flipped = original.clone();
        flipped[at] ^= 0x10;
        assert!(Object::decode(&flipped.into()).is_err(), "byte {at}");
        assert!(Object::decode(&original[..at].to_vec().into()).is_err(), "truncated at {at}");
    }
}

#[test]
fn decode_reports_unsupported_format_version() {
    let mut bytes = two_siblings().encode();
    bytes[0] = 9;
    let end = bytes.len() - 4;
    let checksum = crc32fast::hash(&bytes[..end]).to_le_bytes();
    bytes[end..].copy_from_slice(&checksum);
    assert_eq!(Object::decode(&bytes.into()), Err(DecodeError::UnsupportedVersion(9)));
}

#[test]
fn unknown_flag_is_corruption_only_with_invalid_checksum() {
    let object = two_siblings();
    let sibling_flags = 2 + object.context().encoded_len() + 4 + 16;
    for at in [0, 1, sibling_flags] {
        let mut bytes = object.encode();
        bytes[at] |= 0x80;
        assert_eq!(Object::decode(&bytes.clone().into()), Err(DecodeError::Checksum));
        bytes.truncate(bytes.len() - 4);
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        assert!(Object::decode(&bytes.into()).is_err_and(|error| !error.is_corruption()), "byte {at}");
    }
}

#[test]
fn key_encoding_is_unambiguous() {
    let key = Key::new("default", b"a/b", b"c\0\xff").expect("valid key");
    assert_eq!(
        (format!("{key}"), format!("{key:?}")),
        (r"a/b/c\x00\xff".into(), r"default/a/b/c\x00\xff".into())
    );
    assert_eq!((key.bucket_type(), key.bucket(), key.key()), ("default", &b"a/b"[..], &b"c\0\xff"[..]));
    assert_ne!(Key::new("t", "ab", "c"), Key::new("t", "a", "bc"));
    assert_eq!(Key::from_bytes(key.as_bytes().clone()), Ok(key));
    assert_eq!(Key::new("t", "", "k"), Err(KeyError::Bucket(0)));
    assert_eq!(Key::new("t", "b", vec![0; 1_025]), Err(KeyError::Key(1_025)));
}

#[test]
fn only_metadata_headers_may_have_reserved_prefix() {
    let is_stored = |name: &str| Content::new(&[(name.as_bytes(), b"v")], b"").is_ok();
    for name in ["x-gramme-index-email", "X-Riak-Index-email_bin", "x-gramme-expires", "x-riak-metadata"] {
        assert!(!is_stored(name), "{name}");
    }
    for name in ["x-gramme-meta-index", "X-Riak-Meta-Color", "x-grammes", "x"] {
        assert!(is_stored(name), "{name}");
    }
}

#[test]
fn headers_are_returned_in_order() {
    let content =
        Content::new(&[(b"Content-Type", b"a"), (b"x", b"")], b"body").expect("headers are within the limit");
    assert_eq!(content.headers().collect::<Vec<_>>(), [(&b"Content-Type"[..], &b"a"[..]), (b"x", b"")]);
    assert_eq!((content.header(b"content-type"), content.body()), (Some(&b"a"[..]), Bytes::from("body")));
    assert!(Content::new(&[(b"x", &[0; 20_000])], b"").is_err());
}

proptest! {
    #[test]
    fn decoders_do_not_panic_on_arbitrary_bytes(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let mut checksummed = bytes.clone();
        checksummed.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
        if let Ok(object) = Object::decode(&checksummed.clone().into()) {
            prop_assert_eq!(object.encode(), checksummed);
        }
        let _ = Key::from_bytes(bytes.clone().into());
        if let Ok(content) = Content::from_bytes(bytes.into()) {
            prop_assert!(content.headers().count() < 70_000);
        }
    }

    /// Decoding never panics if a byte is overwritten and the checksum is recomputed.
    #[test]
    fn decode_does_not_panic_on_corruption_with_valid_checksum(at in 0..200_usize, byte in any::<u8>()) {
        let object = if at % 2 == 0 { two_siblings() } else { expiring() };
        let mut bytes = object.encode();
        let end = bytes.len() - 4;
        bytes[at % end] = byte;
        let checksum = crc32fast::hash(&bytes[..end]).to_le_bytes();
        bytes[end..].copy_from_slice(&checksum);
        if let Ok(object) = Object::decode(&bytes.clone().into()) {
            prop_assert_eq!(object.encode(), bytes);
        }
    }
}

/// Pins the limits, which are documented and which existing stored objects were validated against.
#[test]
fn limits_match_documentation() {
    assert_eq!(
        (limits::MAX_NAME_BYTES, limits::MAX_BUCKET_TYPE_BYTES, limits::MAX_HEADER_BYTES),
        (1_024, 255, 16_384)
    );
    assert_eq!((limits::DEFAULT_MAX_VALUE_BYTES, limits::MAX_VALUE_BYTES), (1_048_576, 16_777_216));
    assert_eq!(
        (limits::MAX_OBJECT_BYTES, limits::MAX_STORED_OBJECT_BYTES, limits::DEFAULT_MAX_SIBLINGS),
        (33_554_432, 63_963_136, 100)
    );
}

/// A key may live much longer than the message that it was decoded from.
#[test]
fn decoded_key_does_not_retain_large_message_buffer() {
    let key = Key::new("default", "b", "k").expect("valid key");
    let mut message = Vec::new();
    key.encode_to(&mut message);
    message.resize(1 << 20, 0);
    let mut rest = Bytes::from(message);
    let original = rest.as_ptr_range();
    let parsed = Key::decode_from(&mut rest).expect("decode key");
    assert_eq!(parsed, key);
    assert!(!original.contains(&parsed.as_bytes().as_ptr()));
}
