//! Golden tests that pin the encoding of contexts and seen-sets, which other records embed.

use gramme_base::DecodeError;
use gramme_vclock::{Actor, Context, Dot, SeenSet};

const CONTEXT: &str = "01000000 0a00000000000000 1100000000000000 \
                       02000000 0a00000000000000 1300000000000000 0b00000000000000 0100000000000000";
const SEEN: &str = "02000000 \
    0a00000000000000 00 0300000000000000 01000000 0600000000000000 0800000000000000 \
    0b00000000000000 01 0000000000000000 00000000";

fn bytes(hex: &str) -> Vec<u8> {
    let digits: String = hex.split_whitespace().collect();
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hex digits");
    (0..digits.len()).step_by(2).map(byte).collect()
}

#[test]
fn context_encoding_matches_golden_bytes() {
    let mut context: Context = [Dot::new(Actor(10), 19), Dot::new(Actor(11), 1)].into_iter().collect();
    context.advance(Actor(10), 17);
    let mut encoded = Vec::new();
    context.encode(&mut encoded);
    assert_eq!(encoded, bytes(CONTEXT));
    assert_eq!(Context::decode(&mut bytes(CONTEXT).as_slice()), Ok(context));
}

#[test]
fn seen_set_encoding_matches_golden_bytes() {
    let mut seen = SeenSet::new();
    seen.insert_range(Actor(10), 1, 3);
    seen.insert_range(Actor(10), 6, 8);
    seen.retire(Actor(11));
    let mut encoded = Vec::new();
    seen.encode(&mut encoded);
    assert_eq!(encoded, bytes(SEEN));
    assert_eq!(SeenSet::decode(&mut bytes(SEEN).as_slice()), Ok(seen));
}

/// `docs/capacity-planning.md` derives its estimates from these sizes.
#[test]
fn seen_set_grows_by_21_bytes_per_actor_and_16_per_gap() {
    let encoded_len = |seen: &SeenSet| {
        let mut encoded = Vec::new();
        seen.encode(&mut encoded);
        encoded.len()
    };
    let mut seen = SeenSet::new();
    for actor in 1..=240 {
        seen.insert_range(Actor(actor), 1, 1 << 40);
    }
    assert_eq!(encoded_len(&seen), 4 + 240 * 21);
    seen.insert(Dot::new(Actor(1), 1 << 41));
    seen.retire(Actor(1));
    assert_eq!(encoded_len(&seen), 4 + 240 * 21 + 16);
}

#[test]
fn length_beyond_input_is_rejected_without_allocation() {
    let huge = [0xff; 4];
    assert_eq!(Context::decode(&mut huge.as_slice()), Err(DecodeError::Truncated));
    assert_eq!(SeenSet::decode(&mut huge.as_slice()), Err(DecodeError::Truncated));
}

#[test]
fn extra_dot_covered_by_vector_is_rejected() {
    let mut under = bytes(CONTEXT);
    under[32] = 0x10;
    assert_eq!(Context::decode(&mut under.as_slice()), Err(DecodeError::Malformed));
}
