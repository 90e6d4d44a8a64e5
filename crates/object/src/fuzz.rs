//! Entry points for the fuzz target `fuzz/targets/object.rs`. Not part of the crate's API.
use bytes::Bytes;

use crate::{Content, Key, Object, StoredObject};

/// Checks that arbitrary input either fails to decode as an object or re-encodes to the same bytes.
///
/// The check is repeated with a valid checksum appended, to reach the code after checksum verification.
pub fn objects(input: &[u8]) {
    read(Bytes::copy_from_slice(input));
    read([input, &crc32fast::hash(input).to_le_bytes()].concat().into());
    let _ = Content::from_bytes(Bytes::copy_from_slice(input));
    let (head, layer) = input.split_at(input.len() / 2);
    let _ = StoredObject::from_rows(Bytes::copy_from_slice(head), vec![Bytes::copy_from_slice(layer)]);
    let _ = Key::from_bytes(Bytes::copy_from_slice(input));
}

fn read(bytes: Bytes) {
    if let Ok(object) = Object::decode(&bytes) {
        assert_eq!(object.encode(), bytes);
        assert_eq!(object.encoded_len(), bytes.len());
        // The format can hold versions that every merge removes.
        let mut merged = object.clone();
        let mut expected = object.clone();
        expected.drop_obsolete_touches();
        expected.keep_highest_rank();
        merged.merge(&object);
        assert_eq!(merged, expected);
        let _ = object.gc_crdt(1);
        let _ = object.has_consistent_order();
        let visible = object
            .visible(crate::ConflictResolution::CrdtMerge, crate::TimeBounds::exact(1))
            .unwrap_or_default();
        for content in visible.contents() {
            drop(content.value());
        }
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    /// Runs the saved fuzzing corpus as a regression test.
    #[test]
    fn fuzz_corpus_does_not_panic() {
        let corpus = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/corpus/object");
        for entry in std::fs::read_dir(corpus).expect("read corpus directory") {
            super::objects(
                &std::fs::read(entry.expect("read directory entry").path()).expect("read corpus file"),
            );
        }
    }
}
