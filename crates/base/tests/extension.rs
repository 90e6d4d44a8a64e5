//! Tests that two releases can exchange values after one of them has added fields and variants.

use gramme_base::{ClusterVersion, Codec, DecodeError, enums, structs};

#[derive(Debug, PartialEq)]
struct OldOptions {
    w: u8,
}

#[derive(Debug, PartialEq)]
struct NewOptions {
    w: u8,
    urgent: bool,
    label: Option<u16>,
}

structs! {
    OldOptions { w: u8; }
    NewOptions { w: u8; urgent: bool => TEST_NEXT, label: Option<u16> => TEST_NEXT }
}

#[derive(Debug, PartialEq)]
enum OldCommand {
    Put(OldOptions),
}

#[derive(Debug, PartialEq)]
enum NewCommand {
    Put(NewOptions),
    Rename,
}

enums! {
    OldCommand { Put(options) = 1 }
    NewCommand { Put(options) = 1, Rename = 2 => TEST_NEXT }
}

/// In both messages, the options are nested in a list and followed by another field.
type OldMessage = (Vec<OldCommand>, u8);
type NewMessage = (Vec<NewCommand>, u8);

fn new_message(urgent: bool, label: Option<u16>) -> NewMessage {
    (vec![NewCommand::Put(NewOptions { w: 3, urgent, label })], 9)
}

#[test]
fn nested_struct_with_added_fields_keeps_old_encoding_by_default() {
    let old: OldMessage = (vec![OldCommand::Put(OldOptions { w: 3 })], 9);
    let new = new_message(false, None);
    assert_eq!(new.to_bytes(), old.to_bytes());
    assert_eq!(new.required_version(), ClusterVersion::FIRST);
    assert_eq!(NewMessage::decode_exact(old.to_bytes()), Ok(new));
}

#[test]
fn unknown_field_or_variant_is_unsupported() {
    for new in [new_message(true, None), new_message(false, Some(0)), (vec![NewCommand::Rename], 9)] {
        assert_eq!(new.required_version(), ClusterVersion::TEST_NEXT);
        assert_eq!(OldMessage::decode_exact(new.to_bytes()), Err(DecodeError::NEWER));
        assert_eq!(NewMessage::decode_exact(new.to_bytes()), Ok(new));
    }
}

#[test]
fn section_ends_with_last_field_that_is_set() {
    let encode = |urgent, label| NewOptions { w: 3, urgent, label }.to_bytes();
    assert_eq!(encode(false, None), [3, 0].as_slice());
    assert_eq!(encode(true, None), [3, 1, 1].as_slice());
    assert_eq!(encode(false, Some(7)), [3, 2, 0, 1, 7, 0].as_slice());
    assert_eq!(NewOptions::decode_exact(vec![3, 1, 0].into()), Err(DecodeError::Malformed));
    assert_eq!(NewOptions::decode_exact(vec![3].into()), Err(DecodeError::Truncated));
}
