//! Entry point for the fuzzer `fuzz/targets/storage.rs`. Not used by the crate itself.
use bytes::Bytes;

use crate::batch::WriteBatch;
use crate::{directory, manifest, rows};

/// A fuzzing entry point that decodes arbitrary input as each of the store's on-disk formats: batch, log
/// frames, manifest, identity file and rows.
pub fn files(input: &[u8]) {
    let bytes = Bytes::copy_from_slice(input);
    if let Ok(batch) = WriteBatch::decode(&bytes) {
        let mut out = Vec::new();
        batch.encode(&mut out);
        assert_eq!(WriteBatch::decode(&out.into()), Ok(batch));
    }
    gramme_log::raw::fuzz(&bytes);
    manifest::fuzz(&bytes);
    directory::fuzz(&bytes);
    let _ = rows::verify_checksum(b"name", &bytes);
    let _ = rows::decode_partition(bytes);
}

#[cfg(test)]
mod tests {
    extern crate std;

    /// Replays the fuzzer's corpus as an ordinary test.
    #[test]
    fn fuzz_corpus_does_not_panic() {
        let corpus = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/corpus/storage");
        for entry in std::fs::read_dir(corpus).expect("a corpus") {
            super::files(&std::fs::read(entry.expect("an entry").path()).expect("an input"));
        }
    }
}
